"""What NCCL's kernels compute. They run in the thread of a stream, on the host's view of device memory.

Each collective is one exchange in which every rank hears from every other one. So it ends only if all have started it.
Ranks are reduced in their order: all get the same bits, in each run.
"""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from .links import Links

Tensors = Sequence[torch.Tensor]
_REDUCE = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
}


class Reducer(NamedTuple):
    """A ``ReduceOp``, by its name."""

    name: str

    @staticmethod
    def of(operation: Any) -> Reducer:
        """``operation``: Python's, or what the dispatcher has."""
        is_boxed = isinstance(operation, torch.ScriptObject)
        name = (dist.ReduceOp.RedOpType(operation.op()) if is_boxed else operation.op).name
        if name == "PREMUL_SUM":
            raise NotImplementedError("the simulated NCCL has no PREMUL_SUM: torch does not show its factor to Python")
        if name not in _REDUCE:
            raise ValueError(f"Cannot use ReduceOp.{name} with NCCL")
        return Reducer(name)

    def __call__(self, values: Tensors) -> torch.Tensor:
        result = functools.reduce(_REDUCE[self.name], values)
        return result / len(values) if self.name == "AVG" else result


def _bytes(tensor: torch.Tensor | None) -> bytes:
    if tensor is None:
        return b""
    dense = tensor.contiguous()
    return ctypes.string_at(dense.data_ptr(), dense.nbytes)


def _like(data: bytes, tensor: torch.Tensor) -> torch.Tensor:
    result = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    ctypes.memmove(result.data_ptr(), data, len(data))
    return result


def _hang(links: Links) -> None:
    """Wait for the abort. NCCL does not check that ranks agree, and a hang is the usual result."""
    links.take(links.rank, "never")


def exchange(
    links: Links, name: str, parts: Sequence[torch.Tensor | None], expected: Sequence[torch.Tensor | None]
) -> list[Any]:
    """Send one part to each rank. Return what each has sent, with the type and shape of ``expected``."""
    for peer, part in enumerate(parts):
        links.put(peer, "collective", (name, _bytes(part)))
    received = []
    for peer, like in enumerate(expected):
        theirs, data = links.take(peer, "collective")
        if theirs != name or len(data) != (0 if like is None else like.nbytes):
            _hang(links)
        received.append(None if like is None else _like(data, like))
    return received


def move(links: Links, name: str, parts: Sequence[torch.Tensor | None], outputs: Sequence[torch.Tensor | None]) -> None:
    """Send one part to each rank, and write what each sends into its output."""
    for output, values in zip(outputs, exchange(links, name, parts, outputs), strict=True):
        if output is not None:
            output.copy_(values)


def reduce(
    links: Links,
    name: str,
    parts: Sequence[torch.Tensor | None],
    output: torch.Tensor | None,
    reducer: Callable[[Tensors], torch.Tensor],
) -> None:
    """Send one part to each rank, and reduce what all send into ``output``."""
    received = exchange(links, name, parts, [output] * links.size)
    if output is not None:
        output.copy_(reducer(received))


def transfer(
    links: Links, sends: Sequence[tuple[int, torch.Tensor]], recvs: Sequence[tuple[int, torch.Tensor]]
) -> None:
    """Send and receive, each given with its peer. A send ends when its peer has received it."""
    for peer, tensor in sends:
        links.put(peer, "data", _bytes(tensor))
    for peer, tensor in recvs:
        data = links.take(peer, "data")
        if len(data) != tensor.nbytes:
            _hang(links)
        tensor.copy_(_like(data, tensor))
        links.put(peer, "receipt", None)
    for peer, _ in sends:
        links.take(peer, "receipt")


def spoil(outputs: Tensors) -> None:
    """Leave what an aborted kernel may leave."""
    for output in outputs:
        output.fill_(float("nan") if output.is_floating_point() else 1)
