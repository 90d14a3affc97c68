"""Detect parameter writes that bypass autograd's version counters, by sampling values between optimizer steps.

Writes through ``.data`` or NumPy do not increment a tensor's version counter. However, training does not update
parameters between optimizer steps, and a memory fault affects a single location. If several parameters change in that
gap, the program must have written them.

Samples on a GPU are copied asynchronously and compared once they reach the host. Samples on the CPU are read
directly from memory, which is several times faster than a torch operation for each parameter.
"""

from __future__ import annotations

import functools
import operator
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

import torch

from lmres.adapters.capture.async_reads import AsyncRead
from lmres.adapters.capture.tensors import as_bytes, plain_tensor_ops, readonly_view

SAMPLED_TENSORS = 8
SAMPLED_ELEMENTS = 64
_WORD_FORMATS: dict[int, Literal["B", "H", "I", "Q"]] = {1: "B", 2: "H", 4: "I", 8: "Q", 16: "Q"}
"""The ``memoryview`` format in which the elements of each size are read."""
_is_cpu = operator.attrgetter("is_cpu")
_nbytes = operator.attrgetter("nbytes")


@dataclass(slots=True)
class _Sample:
    """Sampled elements of several parameters.

    Attributes:
        values: The concatenated elements, or their pending copy from the GPU.
        sizes: The number of bytes in ``values`` that belong to each parameter.
    """

    values: bytes | AsyncRead
    sizes: list[int]

    @property
    def is_ready(self) -> bool:
        return not isinstance(self.values, AsyncRead) or self.values.is_ready

    def read(self) -> bytes:
        if isinstance(self.values, bytes):
            return self.values
        with torch._C.DisableTorchFunction():
            return as_bytes(self.values.wait())


class RewriteCounter:
    """Counts the gaps between two optimizer steps in which at least two of the sampled parameters have changed."""

    def __init__(self) -> None:
        self._parameters: list[torch.Tensor] = []
        self._gap_start: _Sample | None = None
        self._pending: deque[tuple[_Sample, _Sample]] = deque()
        self._count = 0
        self._host_views: list[memoryview] = []
        """Views of the sampled elements on the CPU. They do not own their memory, so check ``_host_extents`` first."""
        self._host_extents: list[int] = []
        """The addresses and the sizes of the parameters when ``_host_views`` was built."""

    def watch(self, parameters: Sequence[torch.Tensor]) -> None:
        """Replace the sampled parameters with an evenly spaced subset of ``parameters``."""
        with torch._C.DisableTorchFunction():
            # Tied weights count once.
            by_address = {parameter.data_ptr(): parameter for parameter in parameters if _can_sample(parameter)}
        distinct = list(by_address.values())
        count = min(SAMPLED_TENSORS, len(distinct))
        self._parameters = [distinct[index * len(distinct) // count] for index in range(count)]
        self._gap_start = None

    def begin_gap(self) -> None:
        """Copy a few elements of each watched parameter, if they can be sampled. Call this after an update.

        No tensor view is cached, because a program that replaces ``.data`` expects the old memory to be freed.
        """
        self._gap_start = None
        parameters = self._parameters
        if len(parameters) < 2:
            return

        try:
            with plain_tensor_ops() if torch._C._len_torch_dispatch_stack() else torch._C.DisableTorchFunction():
                if not all(map(_is_cpu, parameters)):
                    counts, strides = _sample_layout(tuple(map(torch.Tensor.numel, parameters)))
                    detached = map(torch.Tensor.detach, parameters)
                    values = torch.cat(list(map(torch.Tensor.as_strided, detached, counts, strides)))
                    if values.is_cuda:
                        sizes = list(map(values.element_size().__mul__, map(sum, counts)))
                        self._gap_start = _Sample(AsyncRead(values), sizes)
                    return
                extents = [*map(torch.Tensor.data_ptr, parameters), *map(_nbytes, parameters)]
            if extents != self._host_extents:
                with plain_tensor_ops():
                    self._host_views = [_host_view(parameter) for parameter in parameters]
                self._host_extents = extents
        except RuntimeError:  # the program has freed parameters, or has them on several devices
            return

        pieces = list(map(memoryview.tobytes, self._host_views))
        self._gap_start = _Sample(b"".join(pieces), list(map(len, pieces)))

    def end_gap(self) -> None:
        """Sample the parameters again, for a comparison with the start of the gap. Call this before an update."""
        before = self._gap_start
        if before is None:
            return
        self.begin_gap()
        after, self._gap_start = self._gap_start, None
        if after is not None and after.values != before.values:
            self._pending.append((before, after))

    def compare_arrived(self) -> None:
        """Compare the samples that have reached the host."""
        while self._pending:
            before, after = self._pending[0]
            if not (before.is_ready and after.is_ready):
                return
            self._pending.popleft()
            if _is_rewritten(before, after):
                self._count += 1

    def deferred_count(self) -> Callable[[], int]:
        """Record the current count without blocking. Return a function that retrieves it and may block on the GPU."""
        count = self._count
        gaps = [*self._pending, *self._sample_current_gap()]
        return lambda: count + sum(1 for gap in gaps if _is_rewritten(*gap))

    def _sample_current_gap(self) -> list[tuple[_Sample, _Sample]]:
        """Return ``[(sample after the last update, new sample)]``, or an empty list if there is nothing to compare."""
        before = self._gap_start
        if before is None:
            return []
        self.begin_gap()
        current, self._gap_start = self._gap_start, before
        if current is None or current.values == before.values:
            return []
        return [(before, current)]


def _host_view(parameter: torch.Tensor) -> memoryview:
    """Return a view of evenly spaced elements that does not keep the parameter's memory alive.

    Raises:
        RuntimeError: The parameter's storage is too small, because the program has freed it.
    """
    flat = parameter.as_strided((parameter.numel(),), (1,))
    words = readonly_view(flat).cast(_WORD_FORMATS[flat.element_size()])
    stride = max(1, len(words) // SAMPLED_ELEMENTS)
    return words[::stride][:SAMPLED_ELEMENTS]


def _can_sample(parameter: torch.Tensor) -> bool:
    return bool(parameter.requires_grad and parameter.layout is torch.strided and parameter.numel())


@functools.lru_cache(maxsize=1)
def _sample_layout(sizes: tuple[int, ...]) -> tuple[list[tuple[int]], list[tuple[int]]]:
    """Return the shapes and strides of views with evenly spaced elements, given each tensor's number of elements."""
    return [(min(size, SAMPLED_ELEMENTS),) for size in sizes], [(max(1, size // SAMPLED_ELEMENTS),) for size in sizes]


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
