"""Detect parameter writes that bypass autograd's version counters, by sampling values between optimizer steps.

Writes through ``.data`` or NumPy do not increment a tensor's version counter. However, training does not update
parameters between optimizer steps, and a memory fault affects a single location. If several parameters change in that
gap, the program must have written them.

Samples on a GPU are copied asynchronously and compared once they reach the host.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from lmres.adapters.capture.async_reads import AsyncRead
from lmres.adapters.capture.tensors import as_bytes, plain_tensor_ops

SAMPLED_TENSORS = 8
SAMPLED_ELEMENTS = 64


@dataclass(frozen=True, slots=True)
class _Sample:
    """Sampled elements of several parameters.

    Attributes:
        values: The concatenated elements, or their pending copy from the GPU.
        sizes: The number of bytes in ``values`` that belong to each parameter.
    """

    values: torch.Tensor | AsyncRead
    sizes: list[int]

    @property
    def is_ready(self) -> bool:
        return not isinstance(self.values, AsyncRead) or self.values.is_ready

    def read(self) -> bytes:
        with torch._C.DisableTorchFunction():
            return as_bytes(self.values.wait() if isinstance(self.values, AsyncRead) else self.values)


class RewriteCounter:
    """Counts the gaps between two optimizer steps in which at least two of the sampled parameters have changed."""

    def __init__(self) -> None:
        self._parameters: list[torch.Tensor] = []
        self._post_update_sample: _Sample | None = None
        self._pending: deque[tuple[_Sample, _Sample]] = deque()
        self._count = 0

    def watch(self, parameters: Sequence[torch.Tensor]) -> None:
        """Replace the sampled parameters with an evenly spaced subset of ``parameters``."""
        with torch._C.DisableTorchFunction():
            # Tied weights count once.
            by_address = {parameter.data_ptr(): parameter for parameter in parameters if _can_sample(parameter)}
        distinct = list(by_address.values())
        count = min(SAMPLED_TENSORS, len(distinct))
        self._parameters = [distinct[index * len(distinct) // count] for index in range(count)]
        self._post_update_sample = None

    def after_update(self) -> None:
        self._post_update_sample = self._take_sample()

    def before_update(self) -> None:
        self._pending.extend(self._sample_current_gap())
        self._post_update_sample = None
        while self._pending and all(sample.is_ready for sample in self._pending[0]):
            if _is_rewritten(*self._pending.popleft()):
                self._count += 1

    def deferred_count(self) -> Callable[[], int]:
        """Record the current count without blocking. Return a function that retrieves it and may block on the GPU."""
        count = self._count
        gaps = [*self._pending, *self._sample_current_gap()]
        return lambda: count + sum(1 for gap in gaps if _is_rewritten(*gap))

    def _sample_current_gap(self) -> list[tuple[_Sample, _Sample]]:
        """Return ``[(sample after the last update, new sample)]``, or an empty list if either sample is unavailable."""
        before = self._post_update_sample
        if before is None:
            return []
        current = self._take_sample()
        if current is None:
            return []
        return [(before, current)]

    def _take_sample(self) -> _Sample | None:
        """Copy a few elements of each watched parameter. Return None if they cannot be sampled.

        The views are not cached, because a program that replaces ``.data`` expects the old memory to be freed.
        """
        parameters = self._parameters
        if len(parameters) < 2:
            return None

        with plain_tensor_ops():
            try:
                views = [_strided_sample(parameter) for parameter in parameters]
                values = torch.cat(views)
            except RuntimeError:  # the program has freed parameters, or has them on several devices
                return None
            sizes = [view.numel() * values.element_size() for view in views]
            if values.is_cuda:
                return _Sample(AsyncRead(values), sizes)
            return _Sample(values, sizes) if values.is_cpu else None


def _can_sample(parameter: torch.Tensor) -> bool:
    return bool(parameter.requires_grad and parameter.layout is torch.strided and parameter.numel())


def _strided_sample(parameter: torch.Tensor) -> torch.Tensor:
    """Return a view of evenly spaced elements, in the order of the tensor's memory."""
    elements = parameter.numel()
    count = min(elements, SAMPLED_ELEMENTS)
    stride = max(1, elements // SAMPLED_ELEMENTS)
    return parameter.as_strided((count,), (stride,))


def _is_rewritten(before: _Sample, after: _Sample) -> bool:
    """Return whether at least two parameters differ between the samples."""
    old = before.read()
    new = after.read()
    if old == new or before.sizes != after.sizes:
        return False

    changed_count = 0
    start = 0
    for size in before.sizes:
        end = start + size
        if old[start:end] != new[start:end]:
            changed_count += 1
        start = end
    return changed_count > 1
