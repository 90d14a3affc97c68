"""Send a state through a process group."""

import time
from collections.abc import Callable, Sequence
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.utils import _pytree as pytree

from lmres.quorum.checkpointing.transport import CheckpointTransport, T
from lmres.quorum.collectives import transport
from lmres.system.time_limit import TimeLimit


class PGTransport(CheckpointTransport[T]):
    """Sends with ``send`` and ``recv``, so both sides must call at about the same time.

    Args:
        pg: A configured group that takes tensors of the CPU, such as one of ``lmres.quorum.process_group``. A
            ``Manager`` connects one of those itself.
        timeout: The most that one part of a state may take. That of each call is for the whole.
        device: Where the received tensors go.
        state_dict: Returns a state whose tensors get the received values, where key, shape and type are the same.
    """

    def __init__(
        self,
        pg: dist.ProcessGroup = None,
        timeout: timedelta | None = None,
        device: torch.device | str = "cpu",
        state_dict: Callable[[], object] | None = None,
    ) -> None:
        self.pg = pg
        self._timeout = timeout
        self._device = device
        self._own = state_dict

    def metadata(self) -> str:
        return "<n/a>"

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: T, timeout: timedelta) -> None:
        packed = transport.pack((step, state_dict))
        link = _Link(self.pg, timeout, self._timeout)
        for rank in dst_ranks:
            transport.send(link, rank, packed)

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> T:
        sent, state = transport.receive(_Link(self.pg, timeout, self._timeout), src_rank)
        if sent != step:
            raise RuntimeError(f"rank {src_rank} has sent the state of step {sent}, but step {step} was asked for")
        if self._own is not None:
            own = dict(pytree.tree_leaves_with_path(self._own()))
        else:
            own = {}

        def placed(path: object, found: object) -> object:
            if not isinstance(found, torch.Tensor):
                return found
            into: torch.Tensor = own.get(path)
            if type(into) is type(found) and (into.shape, into.dtype) == (found.shape, found.dtype):
                return into.detach().copy_(found)
            return found.to(self._device)

        if own or torch.device(self._device).type != "cpu":
            state = pytree.tree_map_with_path(placed, state)
        return state  # type: ignore[no-any-return]


class _Link:
    """A ``ByteLink`` over a process group, with a limit for the whole transfer and one for each part."""

    def __init__(self, pg: dist.ProcessGroup, whole: timedelta, part: timedelta | None) -> None:
        self._pg = pg
        self._end_s = time.monotonic() + whole.total_seconds()
        self._part = part or whole

    def start(self, collective: str, *args: object) -> dist.Work:
        return getattr(self._pg, collective)(*args)

    def wait(self, works: Sequence[dist.Work], limit: TimeLimit) -> None:
        for work in works:
            work.wait(min(self._part, timedelta(seconds=max(0.001, self._end_s - time.monotonic()))))
