"""Read the loss of each backward and a few parameters after each update, without waiting for a device."""

import contextlib
import functools
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterator

import torch

from lmres.adapters.capture.arriving import Arriving
from lmres.adapters.capture.program import named_tensors, sharded_parameters
from lmres.adapters.capture.subclasses import first_part
from lmres.adapters.capture.tensors import is_finite, local, quiet, scalar
from lmres.adapters.program.registry import ProgramObjects
from lmres.adapters.spi.registry import framework_of
from lmres.errors import CaptureError

TENSORS, ELEMENTS = 4, 64
"""The sample. Neighbouring elements of few tensors take one quick operation."""


def _variances(root: torch.nn.Module) -> list[tuple[str, torch.Tensor]]:
    buffers = named_tensors(framework_of(root).inner(root), {})[1].items()
    return [(name, each) for name, each in buffers if name.endswith("running_var") and type(each) is torch.Tensor]


class Readings:
    """Hands each value to its function when it has arrived, in the order in which they were asked for."""

    def __init__(self, objects: ProgramObjects) -> None:
        self._objects = objects
        self._waiting: deque[tuple[Arriving | torch.Tensor, Callable[[torch.Tensor], None]]] = deque()
        self._sample: list[tuple[torch.Tensor, int, torch.Tensor]] = []
        """Each sampled parameter, its address, and the view of its elements."""
        self._before: list[float] = []
        self._variances: list[torch.Tensor] = []
        """One running variance of each model. A batch with NaN ruins it, even if the program skips the update."""

    def read_loss(self, tensor: torch.Tensor, then: Callable[[float], None]) -> None:
        """Read a scalar from which a backward begins, without the factor of a gradient scaler."""
        with quiet(), contextlib.suppress(CaptureError):  # a tensor without values, or of an unknown class
            loss = local(tensor, "the loss")
            scales = [getattr(scaler, "_scale", None) for scaler in self._objects.scalers]
            scales = [each for each in scales if each is not None and each.device == loss.device]
            scales += [framework_of(root).loss_scale(root) for root in self._objects.roots]
            scale = next((each for each in scales if each is not None), None)
            self._read(loss if scale is None else loss / scale, lambda value: then(scalar(value)))

    def read_update(self, then: Callable[[float], None]) -> None:
        """Read how far the sample has moved since the last call, as the root of the mean square. 0 if that is not
        known, and NaN if the sample is not finite."""
        with quiet():
            if not self._sample or any(part.data_ptr() != address for part, address, _ in self._sample):
                self._choose()
            views = [view for _, _, view in self._sample]
            values = torch.cat(self._variances + views) if views else torch.zeros(1, device="cpu")
            self._read(values, functools.partial(self._moved, then, len(self._variances)))

    def poll(self, *, waits: bool = False) -> None:
        while self._waiting and (waits or not isinstance(first := self._waiting[0][0], Arriving) or first.is_there):
            value, then = self._waiting.popleft()
            then(value.wait() if isinstance(value, Arriving) else value)

    def forget(self) -> None:
        """Release the program's tensors. Any thread may call it."""
        self._sample, self._before, self._variances = [], [], []

    def first_not_finite(self, *, states: bool) -> str:
        """Name the first trained parameter that is not finite, else nothing. ``states``: frozen ones and the state of
        the optimizers count too. It reads them all, and waits."""
        with quiet():
            parts = ((name, part) for name, tensor, part in self._parameters() if states or tensor.requires_grad)
            found = itertools.chain(((f"the parameter {n}", p) for n, p in parts), self._states() if states else ())
            return next((name for name, part in found if not is_finite(part)), "")

    def masks(self) -> set[int]:
        """Return the ids of the frozen parameters that are not finite. It waits."""
        with quiet():
            return {id(each) for _, each, part in self._parameters() if not each.requires_grad and not is_finite(part)}

    def first_ruined_variance(self) -> str:
        with quiet():
            found = (pair for root in self._objects.roots for pair in _variances(root))
            return next((f"the buffer {name}" for name, each in found if scalar(each.isnan().any())), "")

    def _read(self, tensor: torch.Tensor, then: Callable[[torch.Tensor], None]) -> None:
        self._waiting.append((Arriving(tensor) if tensor.is_cuda else tensor, then))
        self.poll()

    def _moved(self, then: Callable[[float], None], variances: int, values: torch.Tensor) -> None:
        read = values.tolist()
        before, now = self._before, read[variances:]
        self._before, distance = now, math.dist(before if len(before) == len(now) else now, now)
        if not math.isfinite(distance):
            distance = 0.0 if all(map(math.isfinite, now)) else math.nan
        then(math.nan if any(map(math.isnan, read[:variances])) else distance / math.sqrt(len(now)))

    def _choose(self) -> None:
        parts = [part for _, tensor, part in self._parameters() if tensor.requires_grad and part.is_floating_point()]
        parts = [part for part in parts if part.numel() and part.element_size() > 1 and part.is_contiguous()]
        parts = [part for part in parts if part.device == parts[0].device]
        chosen = parts[:: -max(1, len(parts) // TENSORS)][:TENSORS]  # from the end: most rows of an embedding rest
        self._sample = [(part, part.data_ptr(), part.view(-1)[part.numel() // 2 :][:ELEMENTS]) for part in chosen]
        last = (each for root in self._objects.roots for _, each in _variances(root)[-1:])
        self._variances = [each.detach()[:1] for each in last if chosen and each.device == chosen[0].device]

    def _states(self) -> Iterator[tuple[str, torch.Tensor]]:
        """An infinite moment of Adam stays so, and its parameter never moves again."""
        for name, parameter, _ in self._parameters():
            states = (optimizer.state.get(parameter) for optimizer in self._objects.optimizers)
            for key, value in (pair for state in states if isinstance(state, dict) for pair in state.items()):
                if isinstance(value, torch.Tensor) and value.layout == torch.strided:
                    with contextlib.suppress(CaptureError):
                        yield f"the optimizer's {key} for {name}", first_part(value, name)

    def _parameters(self) -> Iterator[tuple[str, torch.Tensor, torch.Tensor]]:
        """Yield the name, the tensor and this rank's part: of the models, then of the optimizers' own copies."""
        roots, seen = list(self._objects.roots), set[int]()
        shards = sharded_parameters(roots)
        inner = (framework_of(root).inner(root) for root in roots)
        named = [pair for model in inner for pair in named_tensors(model, {})[0].items()]
        named += [(f"{at} of the optimizer", each) for at, each in enumerate(self._objects.parameters(()))]
        for name, tensor in named:
            if id(tensor) not in seen:
                seen.add(id(tensor))
                with contextlib.suppress(CaptureError):  # then there are no snapshots either, which is reported
                    yield name, tensor, first_part(shards.get(id(tensor), tensor), name)
