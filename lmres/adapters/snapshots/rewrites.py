"""Notice from a sample of their values that the program has rewritten several parameters between two optimizer steps.

A write through ``.data`` or NumPy raises no version counter. But between two optimizer steps nothing computes the
parameters, and a memory fault hits one place. So if several of them change in that time, the program has written them.

Samples on a GPU are copied asynchronously, and compared when they have arrived.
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
    """Some elements of several parameters. ``sizes``: how many bytes of ``values`` belong to each parameter."""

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
        """Sample some of these parameters from now on, spread over the model, and release the earlier ones."""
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
        """Return a function that gives the count as of now. Only that function may wait for a GPU."""
        count = self._count
        gaps = [*self._pending, *self._sample_current_gap()]
        return lambda: count + sum(1 for gap in gaps if _is_rewritten(*gap))

    def _sample_current_gap(self) -> list[tuple[_Sample, _Sample]]:
        """Return the sample after the last update together with a new one, if there are both."""
        before = self._post_update_sample
        if before is None:
            return []
        current = self._take_sample()
        if current is None:
            return []
        return [(before, current)]

    def _take_sample(self) -> _Sample | None:
        """Views are not kept: the program may replace ``.data``, and expects the old memory to be freed."""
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
