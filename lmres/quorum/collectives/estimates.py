"""Estimate the result of a reduction while replicas are missing.

A missing replica contributes the mean of the live replicas to a sum. So ``sum / world_size`` and ``sum / count`` are
both means over the live data, and a loss that is divided by a summed count keeps the scale of its gradient. Every other
reduction covers only the live replicas.
"""

from enum import IntEnum
from typing import Protocol

import torch
import torch.distributed as dist

from lmres.quorum.collectives.device import writable

SUM = "sum"
GATHER = "gather"
BARRIER = "barrier"
BROADCAST = "broadcast"
_OTHER_REDUCTIONS = (
    (dist.ReduceOp.MIN, "minimum"),
    (dist.ReduceOp.MAX, "maximum"),
    (dist.ReduceOp.PRODUCT, "product"),
    (dist.ReduceOp.BAND, "bitwise and"),
    (dist.ReduceOp.BOR, "bitwise or"),
    (dist.ReduceOp.BXOR, "bitwise xor"),
)


class Need(IntEnum):
    """One rank's vote on the replicas that a collective needs. The highest vote decides.

    A rank that has just started is not sure, because it has yet to see what belongs to every step. A single rank's
    certainty suffices for ``ALL``, because some programs evaluate only on rank 0.
    """

    PROBABLY_LIVE = 0
    PROBABLY_ALL = 1
    LIVE = 2
    ALL = 3


class EstimatePolicy(Protocol):
    """Decides which of the program's collectives may be estimated, and reports the estimates.

    Attributes:
        may_wait: Whether some collectives need all replicas. It is the same on all replicas.
    """

    may_wait: bool

    def record_call(self, kind: str, gathered: torch.Tensor | None) -> Need:
        """Record the collective that is starting, and return this rank's vote.

        Args:
            kind: The name of the collective or of its result, such as ``BARRIER`` or ``SUM``.
            gathered: This rank's part if the collective is a gather, and otherwise None.
        """

    def describe_call(self) -> str:
        """Return the source line of the current collective."""

    def report(self, kind: str, slots: tuple[int, ...]) -> None:
        """Report that only the replicas in ``slots`` have contributed to the current collective."""


def reduction_kind(op: dist.ReduceOp) -> str:
    """Return the name of a reduction's result, such as ``SUM`` or "maximum"."""
    return next((name for other_op, name in _OTHER_REDUCTIONS if op == other_op), SUM)


def extrapolate_sum(tensor: torch.Tensor, live: int, replicas: int) -> None:
    """Turn the sum over ``live`` replicas into the estimate for all ``replicas``, in place.

    An integer is rounded to the nearest value, and halves are rounded up. A sum of booleans is a logical or, and stays
    as it is. If all replicas have contributed the same whole number, the result is exact.
    """
    if live >= replicas or tensor.dtype is torch.bool:
        return
    with writable(tensor) as memory:
        values = memory._values() if memory.is_sparse else memory
        if values.is_floating_point() or values.is_complex():
            values.div_(live).mul_(replicas)  # the quotient of the two counts would not be exact
            return
        # Floating point would lose the low digits of a large count.
        total = values.long()
        rounded_rest = (2 * replicas * (total % live) + live) // (2 * live)
        values.copy_(total // live * replicas + rounded_rest)
