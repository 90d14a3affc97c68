"""Scan models and optimizers for unexpected non-finite values.

Many healthy programs hold non-finite values: ``-inf`` in the bias of impossible outputs, the optimizer state that
weight decay derives from that bias, or uninitialized memory in an unused parameter. Once a finding is *accepted*, the
tensor may keep that number of non-finite elements. NaN and infinity are counted together, because an update can turn
one into the other.

A scan reads every tensor and synchronizes with the device, so it never runs in ordinary steps.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import torch

from lmres.adapters.capture.collect import MASKED_PARAMETER_IDS
from lmres.adapters.capture.program import named_tensors, sharded_parameters
from lmres.adapters.capture.subclasses import primary_tensor
from lmres.adapters.capture.tensors import is_finite, plain_tensor_ops, scalar
from lmres.adapters.spi.registry import framework_of
from lmres.adapters.steps.registry import ProgramObjects
from lmres.errors import CaptureError

PARAMETER = "parameter"
VARIANCE = "running variance"


@dataclass(frozen=True, slots=True, kw_only=True)
class NonFiniteTensor:
    """A finding of a scan: a tensor with more non-finite elements than were accepted.

    Attributes:
        name: The tensor's description in messages.
        owner_id: The id of the buffer or parameter. For optimizer state, the id of its parameter.
        role: ``PARAMETER``, ``VARIANCE``, or "state" followed by the key of the optimizer state.
        count: The number of non-finite elements on this rank.
        has_nan: Whether any element is NaN.
    """

    name: str
    owner_id: int
    role: str
    count: int
    has_nan: bool

    @property
    def may_be_mask(self) -> bool:
        """Whether the tensor could be an intentional mask, that is, a parameter with infinities but no NaN."""
        return self.role == PARAMETER and not self.has_nan


class TensorInspector:
    """Scans the program's tensors for non-finite values, and tracks which of them are accepted as harmless.

    Args:
        objects: The program's models and optimizers.
        on_accept: Called whenever a finding is accepted or revoked.
    """

    def __init__(self, objects: ProgramObjects, on_accept: Callable[[], None]) -> None:
        self._objects = objects
        self._on_accept = on_accept
        self._accepted: dict[tuple[int, str], int] = {}

    @property
    def has_accepted(self) -> bool:
        return bool(self._accepted)

    @property
    def has_models(self) -> bool:
        """Whether the program still holds a model."""
        return len(self._objects.roots) > 0

    def is_accepted(self, tensor: torch.Tensor) -> bool:
        """Return whether this parameter or running variance may have non-finite elements."""
        return (id(tensor), PARAMETER) in self._accepted or (id(tensor), VARIANCE) in self._accepted

    def accept(self, findings: Iterable[NonFiniteTensor]) -> None:
        """Treat these non-finite values as harmless, and exempt their parameters from the snapshot finiteness check."""
        for finding in findings:
            self._accepted[finding.owner_id, finding.role] = finding.count
            if finding.role == PARAMETER:
                MASKED_PARAMETER_IDS.add(finding.owner_id)
            self._on_accept()

    def revoke(self, findings: Iterable[NonFiniteTensor]) -> None:
        """Undo ``accept``."""
        for finding in findings:
            self._accepted.pop((finding.owner_id, finding.role), None)
            if finding.role == PARAMETER:
                MASKED_PARAMETER_IDS.discard(finding.owner_id)
            self._on_accept()

    def scan(self) -> list[NonFiniteTensor]:
        """Return the tensors with unaccepted non-finite values: parameters, optimizer state, then running variances."""
        with plain_tensor_ops():
            all_parameters = list(iter_parameters(self._objects))
            results = [
                self._examine(f"the parameter {name}", tensor, PARAMETER, shard)
                for name, tensor, shard in all_parameters
            ]

            nonfinite_ids = {finding.owner_id for finding in results if finding is not None}
            for name, tensor, _ in all_parameters:
                if id(tensor) not in nonfinite_ids and not self.is_accepted(tensor):
                    results.extend(self._examine_state(name, tensor))

            for root in self._objects.roots:
                for name, variance in running_variances(root):
                    finding = self._examine(f"the buffer {name}", variance, VARIANCE, variance)
                    if finding is not None and finding.has_nan:
                        results.append(finding)
        return [finding for finding in results if finding is not None]

    def local_values(self, finding: NonFiniteTensor) -> torch.Tensor | None:
        """Return this rank's shard of the parameter that ``finding`` refers to, or None if it is not a parameter."""
        if finding.role != PARAMETER:
            return None
        with plain_tensor_ops():
            return next(
                (shard for _, tensor, shard in iter_parameters(self._objects) if id(tensor) == finding.owner_id), None
            )

    def _examine_state(self, name: str, parameter: torch.Tensor) -> Iterator[NonFiniteTensor | None]:
        """Check each optimizer state tensor of a parameter, yielding a finding or None.

        The state matters because an infinite Adam moment stays infinite and freezes its parameter.
        """
        for optimizer in self._objects.optimizers:
            state = optimizer.state.get(parameter)
            if not isinstance(state, dict):
                continue
            for key, value in state.items():
                if isinstance(value, torch.Tensor) and value.layout == torch.strided:
                    with contextlib.suppress(CaptureError):
                        shard = primary_tensor(value, name)
                        yield self._examine(f"the optimizer's {key} for {name}", parameter, f"state {key}", shard)

    def _examine(self, name: str, owner: torch.Tensor, role: str, values: torch.Tensor) -> NonFiniteTensor | None:
        """Return a finding if a tensor has more non-finite elements than were accepted, and None otherwise.

        Args:
            name: The tensor's description in messages.
            owner: The parameter or buffer that the values belong to.
            role: The kind of tensor, as in ``NonFiniteTensor.role``.
            values: The rank-local values to check.
        """
        count = count_nonfinite(values)
        if count <= self._accepted.get((id(owner), role), 0):
            return None
        has_nan = bool(scalar(_upcast_float8(values).isnan().any()))
        return NonFiniteTensor(name=name, owner_id=id(owner), role=role, count=count, has_nan=has_nan)


def count_nonfinite(values: torch.Tensor) -> int:
    """Return the number of elements that are NaN or infinite. Waits for the device."""
    with plain_tensor_ops():
        if is_finite(values):
            return 0
        return int(values.numel() - scalar(_upcast_float8(values).isfinite().count_nonzero()))


def has_nan(roots: Iterable[torch.nn.Module]) -> bool:
    """Return whether a parameter of these models is NaN on this rank. Waits for the device."""
    models = list(roots)
    with plain_tensor_ops():
        shards = sharded_parameters(models)
        named_parameters = [entry for model in models for entry in _named_parameters(model, shards).items()]
        local_tensors = (primary_tensor(tensor, name) for name, tensor in named_parameters)
        return any(not is_finite(values) and scalar(_upcast_float8(values).isnan().any()) for values in local_tensors)


def _named_parameters(model: torch.nn.Module, shards: dict[int, torch.Tensor]) -> dict[str, torch.Tensor]:
    by_name, _ = named_tensors(model, shards)
    return by_name


def _upcast_float8(values: torch.Tensor) -> torch.Tensor:
    """Convert a float8 tensor to bfloat16, because torch supports few operations on float8."""
    if values.element_size() == 1:
        return values.bfloat16()
    return values


def running_variances(root: torch.nn.Module) -> list[tuple[str, torch.Tensor]]:
    """Return the running variances of a model's normalization layers, by name."""
    _, buffers = named_tensors(framework_of(root).inner(root), {})
    return [
        (name, buffer)
        for name, buffer in buffers.items()
        if name.endswith("running_var") and type(buffer) is torch.Tensor
    ]


def iter_parameters(objects: ProgramObjects) -> Iterator[tuple[str, torch.Tensor, torch.Tensor]]:
    """Yield (name, tensor, rank-local values) for each model parameter, then for the optimizers' parameter copies.

    For a sharded parameter that is currently gathered, the yielded tensor is its shard.
    """
    roots = list(objects.roots)
    shards = sharded_parameters(roots)
    models = (framework_of(root).inner(root) for root in roots)
    named_parameters = [entry for model in models for entry in _named_parameters(model, shards).items()]
    named_parameters += [
        (f"{index} of the optimizer", parameter) for index, parameter in enumerate(objects.parameters(()))
    ]

    seen: set[int] = set()
    for name, parameter in named_parameters:
        tensor = shards.get(id(parameter), parameter)
        if id(tensor) not in seen:
            seen.add(id(tensor))
            with contextlib.suppress(CaptureError):  # snapshots fail with the same error and report it
                yield name, tensor, primary_tensor(tensor, name)
