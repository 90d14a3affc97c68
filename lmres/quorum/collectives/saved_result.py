"""Keep the result of a process group's last collective unit, which a lagging replica may request.

The result is kept in host memory. Reading from the GPU later could deadlock, because the GPU may be waiting for another
rank of this replica, which in turn waits for the lagging replica.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import torch

from lmres.quorum.collectives.buffers import allocate_like
from lmres.quorum.collectives.device import HostCopy, is_plain_cpu_tensor

_BufferPool: TypeAlias = dict[object, deque[torch.Tensor]]
"""Unused buffers, by shape, dtype and layout."""


@dataclass(frozen=True, slots=True)
class _StagedResult:
    """A result that remains in the staging buffer in which it was reduced. It is scaled only if it is requested."""

    buffer: torch.Tensor
    factor: float

    def values(self) -> torch.Tensor:
        if self.factor == 1.0:
            return self.buffer
        return self.buffer * self.factor


class SavedResult:
    """The result of the last unit, and the staging buffers for the next unit.

    An output that is a staging buffer is kept as it is. Any other output is copied, because the program may change it.
    """

    def __init__(self) -> None:
        self._entries: list[HostCopy | _StagedResult] = []
        self._reserved: list[torch.Tensor] = []
        self._staged: dict[int, torch.Tensor] = {}
        """The staging buffers of the current unit, by ``id``."""
        self._spares: _BufferPool = {}
        """The staging buffers of the unit before the last one."""

    def values(self) -> list[torch.Tensor]:
        """Return the result of the last unit."""
        return [entry.values() for entry in self._entries]

    def value(self, index: int) -> torch.Tensor:
        """Return one tensor of the result. The caller must not change it, nor read it after the next unit."""
        return self._entries[index].values()

    def reserve(self, outputs: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Allocate the buffers for copies of these CPU outputs ahead of the next unit, and return them."""
        self._reserved = [torch.empty_like(output) for output in outputs]
        return self._reserved

    def staging_buffer(self, like: torch.Tensor) -> torch.Tensor:
        """Return a CPU buffer for an output of the current unit. The caller must not change it after the unit."""
        buffer = _take_like(self._spares, like)
        if buffer is None:
            buffer = allocate_like(like)
        self._staged[id(buffer)] = buffer
        return buffer

    def is_staged(self, tensor: torch.Tensor) -> bool:
        return id(tensor) in self._staged

    def replace(self, outputs: Sequence[torch.Tensor], factors: Mapping[int, float]) -> None:
        """Save the result of the unit that just finished, and recycle the buffers of the previous result.

        Args:
            outputs: The tensors that the unit wrote.
            factors: The factors by which some CPU outputs have yet to be multiplied, by index.
        """
        self._spares = _group_by_spec(entry.buffer for entry in self._entries if isinstance(entry, _StagedResult))
        old_copies = (entry.values() for entry in self._entries if isinstance(entry, HostCopy))
        reusable = _group_by_spec([*self._reserved, *old_copies])
        buffers = [None if self.is_staged(output) else _take_like(reusable, output) for output in outputs]
        # Free the buffers that do not fit before allocating new ones.
        reusable.clear()
        self._reserved = []
        self._entries = []

        for index, (output, buffer) in enumerate(zip(outputs, buffers, strict=True)):
            factor = factors.get(index, 1.0)
            if self.is_staged(output):
                self._entries.append(_StagedResult(output, factor))
            elif buffer is None and is_plain_cpu_tensor(output):
                self._entries.append(HostCopy(output, allocate_like(output), factor))
            else:
                self._entries.append(HostCopy(output, buffer, factor))
        self._staged.clear()


def _spec(tensor: torch.Tensor) -> object:
    return tensor.shape, tensor.dtype, tensor.layout


def _group_by_spec(tensors: Iterable[torch.Tensor]) -> _BufferPool:
    pool: _BufferPool = {}
    for tensor in tensors:
        pool.setdefault(_spec(tensor), deque()).append(tensor)
    return pool


def _take_like(pool: _BufferPool, tensor: torch.Tensor) -> torch.Tensor | None:
    buffers = pool.get(_spec(tensor))
    return buffers.popleft() if buffers else None
