"""A sum over the replicas that sends one byte for each number.

Each member gets one share of all tensors, adds those in float32, and sends the sum to all. Both ways each block of
numbers has its own scale. So a number is rounded twice, each time by at most 1/254 of the largest one in its block. All
members read the same bytes at the end, and so have the same result. A block with a number that is not finite has none
that is.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
import torch.nn.functional as F

from lmres.quorum.collectives.device import overwrite
from lmres.quorum.collectives.gloo import GlooGroup

BLOCK = 256
_LARGEST = 127


class QuantizedSum:
    """One such sum, whose first exchange starts at once. The tensor stays as it is until ``write``. All calls raise
    GroupBroken."""

    def __init__(self, tensor: torch.Tensor, group: GlooGroup) -> None:
        self._tensor, self._group = tensor, group
        numbers = tensor.detach().reshape(-1)
        sent = _quantized(F.pad(numbers, (0, -len(numbers) % (BLOCK * group.size))).view(-1, BLOCK))
        self._blocks = torch.empty_like(sent)
        self.started = group.start("alltoall_base", self._blocks, sent, [], [], dist.AllToAllOptions())

    def share(self) -> dist.Work:
        """Start the second exchange, once the first one is over."""
        size = self._group.size
        own = _quantized(_numbers(self._blocks).view(size, -1, BLOCK).sum(0))
        return self._group.start("allgather", [list(self._blocks.view(size, *own.shape))], [own])

    def write(self) -> None:
        """Put the sum into the tensor, once the second exchange is over."""
        overwrite(self._tensor, _numbers(self._blocks).view(-1)[: self._tensor.numel()].view(self._tensor.shape))


def _quantized(blocks: torch.Tensor) -> torch.Tensor:
    """Return a row of bytes for each block: its numbers, then the four of its scale."""
    scales = blocks.abs().amax(1, keepdim=True).float() / _LARGEST
    rounded = (blocks / scales).nan_to_num_(0.0).round_().clamp_(-_LARGEST, _LARGEST).to(torch.int8)
    return torch.cat([rounded, scales.view(torch.int8)], 1)


def _numbers(rows: torch.Tensor) -> torch.Tensor:
    return rows[:, :BLOCK] * rows[:, BLOCK:].contiguous().view(torch.float32)
