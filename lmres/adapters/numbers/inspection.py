"""Find the values of a model and its optimizers that are not finite, apart from those that the program trains with.

Many healthy programs hold such values: ``-inf`` in the bias of impossible outputs, the optimizer state that weight
decay derives from it, or uninitialized memory in a parameter that is never used. Once a finding is *accepted*, the
tensor may keep that number of non-finite elements. NaN and infinity count alike, because an update can turn one into
the other. An inspection reads every tensor and waits for the device, so ordinary steps never run one.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import torch

from lmres.adapters.capture.collect import MASKED_PARAMETER_IDS
from lmres.adapters.capture.program import named_tensors, sharded_parameters
from lmres.adapters.capture.subclasses import primary_tensor
from lmres.adapters.capture.tensors import is_finite, plain_tensor_ops, scalar
from lmres.adapters.program.registry import ProgramObjects
from lmres.adapters.spi.registry import framework_of
from lmres.errors import CaptureError

PARAMETER = "parameter"
VARIANCE = "running variance"


@dataclass(frozen=True, slots=True, kw_only=True)
class NonFiniteTensor:
    """A tensor with more non-finite elements than were accepted.

    Attributes:
        name: The tensor's description in messages.
        owner: The id of the buffer or parameter. For optimizer state, that of its parameter.
        role: ``PARAMETER``, ``VARIANCE``, or the key of the optimizer state.
        count: The number of non-finite elements on this rank.
        has_nan: Whether one of them is NaN.
    """

    name: str
    owner_id: int
    role: str
    count: int
    has_nan: bool

    @property
    def may_be_mask(self) -> bool:
        """Whether it is a parameter that is infinite but not NaN, as programs set it on purpose."""
        return self.role == PARAMETER and not self.has_nan


class TensorInspector:
    """Inspects the program's tensors. ``on_accept`` is called when the set of accepted tensors has changed."""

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
        """Allow these values from now on. Snapshots no longer check the parameters among them."""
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
        """Return all findings: first parameters, then optimizer state, then running variances."""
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
        """Return this rank's part of the parameter of a finding, or None if the finding is of another tensor."""
        if finding.role != PARAMETER:
            return None
        with plain_tensor_ops():
            return next(
                (shard for _, tensor, shard in iter_parameters(self._objects) if id(tensor) == finding.owner_id), None
            )

    def _examine_state(self, name: str, parameter: torch.Tensor) -> Iterator[NonFiniteTensor | None]:
        """An infinite moment of Adam stays infinite, and its parameter never moves again."""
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
    """torch has few operations for float8."""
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
    """Yield the name, the tensor and this rank's part of each parameter: of the models, then the optimizers' copies.

    For a parameter that is gathered at the moment, the tensor is its shard.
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
            with contextlib.suppress(CaptureError):  # then there are no snapshots either, which is reported
                yield name, tensor, primary_tensor(tensor, name)
