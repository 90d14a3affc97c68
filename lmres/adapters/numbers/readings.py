"""Read the loss of each backward and a few parameters after each update, without waiting for a device."""

import contextlib
import functools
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


class Readings:
    """Hands each value to its function when it has arrived, in the order in which they were asked for."""

    def __init__(self, objects: ProgramObjects) -> None:
        self._objects = objects
        self._waiting: deque[tuple[Arriving | torch.Tensor, Callable[[torch.Tensor], None]]] = deque()
        self._sample: list[tuple[torch.Tensor, int, torch.Tensor]] = []
        """Each sampled parameter, its address, and the view of its elements."""
        self._before: list[float] = []

    def read_loss(self, tensor: torch.Tensor, then: Callable[[float], None]) -> None:
        """Read a scalar from which a backward begins, without the factor of a gradient scaler."""
        scales = (getattr(scaler, "_scale", None) for scaler in self._objects.scalers)
        with quiet(), contextlib.suppress(CaptureError):  # a tensor without values, or of an unknown class
            loss = local(tensor, "the loss")
            scale = next((each for each in scales if each is not None and each.device == loss.device), None)
            self._read(loss if scale is None else loss / scale, lambda value: then(scalar(value)))

    def read_update(self, then: Callable[[float], None]) -> None:
        """Read how far the sample has moved since the last call, as the root of the mean square. 0 if that is not
        known, and NaN if the sample is not finite."""
        with quiet():
            if not self._sample or any(part.data_ptr() != address for part, address, _ in self._sample):
                self._choose()
            views = [view for _, _, view in self._sample]
            self._read(
                torch.cat(views) if views else torch.zeros(1, device="cpu"), functools.partial(self._moved, then)
            )

    def poll(self, *, waits: bool = False) -> None:
        while self._waiting and (waits or not isinstance(first := self._waiting[0][0], Arriving) or first.is_there):
            value, then = self._waiting.popleft()
            then(value.wait() if isinstance(value, Arriving) else value)

    def forget(self) -> None:
        """Release the program's tensors. Any thread may call it."""
        self._sample, self._before = [], []

    def first_not_finite(self) -> str:
        """Return the name of the first parameter that is not finite, or "". It reads them all, and waits."""
        with quiet():
            return next((name for name, _, part in self._parameters() if not is_finite(part)), "")

    def _read(self, tensor: torch.Tensor, then: Callable[[torch.Tensor], None]) -> None:
        self._waiting.append((Arriving(tensor) if tensor.is_cuda else tensor, then))
        self.poll()

    def _moved(self, then: Callable[[float], None], values: torch.Tensor) -> None:
        before, now = self._before, values.tolist()
        self._before, distance = now, math.dist(before if len(before) == len(now) else now, now)
        if not math.isfinite(distance):
            distance = 0.0 if all(map(math.isfinite, now)) else math.nan
        then(distance / math.sqrt(len(now)))

    def _choose(self) -> None:
        parts = [part for _, tensor, part in self._parameters() if tensor.requires_grad and part.is_floating_point()]
        parts = [part for part in parts if part.numel() and part.element_size() > 1 and part.is_contiguous()]
        parts = [part for part in parts if part.device == parts[0].device]
        chosen = parts[:: -max(1, len(parts) // TENSORS)][:TENSORS]  # from the end: most rows of an embedding rest
        self._sample = [(part, part.data_ptr(), part.view(-1)[part.numel() // 2 :][:ELEMENTS]) for part in chosen]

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
