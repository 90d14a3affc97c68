"""Read the loss of each backward and a few parameters after each update, without waiting for a device."""

import contextlib
import functools
import math
from collections import deque
from collections.abc import Callable

import torch

from lmres.adapters.capture.arriving import Arriving
from lmres.adapters.capture.tensors import local, quiet, scalar
from lmres.adapters.numbers.inspection import parameters, running_variances
from lmres.adapters.program.registry import ProgramObjects
from lmres.adapters.spi.registry import framework_of
from lmres.errors import CaptureError

TENSORS, ELEMENTS = 4, 64
"""The sample. Neighbouring elements of few tensors take one quick operation."""


class Readings:
    """Hands each value to its function when it has arrived, in the order in which they were asked for.

    ``is_accepted``: returns whether a tensor may have non-finite values. Such a tensor is not sampled.
    """

    def __init__(self, objects: ProgramObjects, is_accepted: Callable[[torch.Tensor], bool]) -> None:
        self._objects = objects
        self._is_accepted = is_accepted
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
            if scale is None:
                self._read([loss], lambda value: then(scalar(value)))
            elif isinstance(scale, torch.Tensor) and scale.is_cuda and scale.device == loss.device:
                self._read([loss, scale], lambda values: then(scalar(values[0] / values[1])))
            else:
                factor = float(scale)
                self._read([loss], lambda value: then(scalar(value / factor)))

    def read_update(self, then: Callable[[float], None]) -> None:
        """Read how far the sample has moved since the last call, as the root of the mean square. 0 if that is not
        known, and NaN if the sample is not finite."""
        with quiet():
            if not self._sample or any(part.data_ptr() != address for part, address, _ in self._sample):
                self._choose()
            views = [view for _, _, view in self._sample]
            if views:
                values = torch.cat(self._variances + views)
            else:
                values = torch.zeros(1, device="cpu")
            self._read([values], functools.partial(self._moved, then, len(self._variances)))

    def poll(self, *, waits: bool = False) -> None:
        while self._waiting and (waits or not isinstance(first := self._waiting[0][0], Arriving) or first.is_there):
            value, then = self._waiting.popleft()
            then(value.wait() if isinstance(value, Arriving) else value)

    def forget(self) -> None:
        """Release the program's tensors. Any thread may call it."""
        self._sample = []
        self._before = []
        self._variances = []

    def _read(self, tensors: list[torch.Tensor], then: Callable[[torch.Tensor], None]) -> None:
        """Hand one tensor to ``then``, or the concatenation of several on one GPU."""
        self._waiting.append((Arriving(*tensors) if tensors[0].is_cuda else tensors[0], then))
        self.poll()

    def _moved(self, then: Callable[[float], None], variances: int, values: torch.Tensor) -> None:
        read = values.tolist()
        before = self._before
        now = read[variances:]
        self._before, distance = now, math.dist(before if len(before) == len(now) else now, now)
        if not math.isfinite(distance):
            distance = 0.0 if all(map(math.isfinite, now)) else math.nan
        then(math.nan if any(map(math.isnan, read[:variances])) else distance / math.sqrt(len(now)))

    def _choose(self) -> None:
        trained = [(tensor, part) for _, tensor, part in parameters(self._objects) if tensor.requires_grad]
        parts = [part for tensor, part in trained if part.is_floating_point() and not self._is_accepted(tensor)]
        parts = [part for part in parts if part.numel() and part.element_size() > 1 and part.is_contiguous()]
        parts = [part for part in parts if part.device == parts[0].device]
        chosen = parts[:: -max(1, len(parts) // TENSORS)][:TENSORS]  # from the end: most rows of an embedding rest
        self._sample = [(part, part.data_ptr(), part.view(-1)[part.numel() // 2 :][:ELEMENTS]) for part in chosen]
        last = (
            each
            for root in self._objects.roots
            for _, each in running_variances(root)[-1:]
            if not self._is_accepted(each)
        )
        self._variances = [each.detach()[:1] for each in last if chosen and each.device == chosen[0].device]
