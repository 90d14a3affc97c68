"""A checkpoint transport that sends a state dict through a process group."""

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
    """Transfers a state dict with a process group's ``send`` and ``recv``.

    Both sides block, so the sender and the receiver must make their calls at about the same time.

    Args:
        pg: A configured process group that supports CPU tensors. A ``Manager`` connects the groups from
            ``lmres.quorum.process_group`` automatically.
        timeout: The timeout for each chunk of a transfer. The ``timeout`` of a method covers the whole transfer.
        device: The device on which to place received tensors.
        state_dict: A function that returns a state dict to receive into. A tensor is updated in place if its key, shape
            and dtype match.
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
        self._state_dict_fn = state_dict

    def metadata(self) -> str:
        return "<n/a>"

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: T, timeout: timedelta) -> None:
        """Send a state dict to each receiver in turn, blocking until all transfers have finished.

        Args:
            dst_ranks: The receivers' ranks in the process group.
            step: The step of the state.
            state_dict: The state to send.
            timeout: The timeout for all transfers together.
        """
        packed = transport.pack((step, state_dict))
        link = _ProcessGroupLink(self.pg, timeout, self._timeout)
        for rank in dst_ranks:
            transport.send(link, rank, packed)

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> T:
        """Receive a state dict from another rank of the process group.

        Args:
            src_rank: The sender's rank in the process group.
            metadata: Ignored.
            step: The expected step.
            timeout: The timeout for the whole transfer.

        Raises:
            RuntimeError: If the sender sent the state of a different step.
        """
        received_step, state = transport.receive(_ProcessGroupLink(self.pg, timeout, self._timeout), src_rank)
        if received_step != step:
            raise RuntimeError(f"rank {src_rank} sent the state of step {received_step}, but step {step} was requested")

        if self._state_dict_fn is not None:
            destinations = dict(pytree.tree_leaves_with_path(self._state_dict_fn()))
        else:
            destinations = {}

        def move_to_destination(path: object, leaf: object) -> object:
            if not isinstance(leaf, torch.Tensor):
                return leaf
            destination: torch.Tensor = destinations.get(path)
            if type(destination) is type(leaf) and (destination.shape, destination.dtype) == (leaf.shape, leaf.dtype):
                return destination.detach().copy_(leaf)
            return leaf.to(self._device)

        if destinations or torch.device(self._device).type != "cpu":
            state = pytree.tree_map_with_path(move_to_destination, state)
        return state  # type: ignore[no-any-return]


class _ProcessGroupLink:
    """A ``ByteLink`` over a process group, with one timeout for the whole transfer and another for each chunk."""

    def __init__(self, pg: dist.ProcessGroup, total_timeout: timedelta, chunk_timeout: timedelta | None) -> None:
        self._pg = pg
        self._deadline_s = time.monotonic() + total_timeout.total_seconds()
        self._chunk_timeout = chunk_timeout or total_timeout

    def start(self, collective: str, *args: object) -> dist.Work:
        return getattr(self._pg, collective)(*args)

    def wait(self, works: Sequence[dist.Work], limit: TimeLimit) -> None:
        for work in works:
            remaining_s = max(0.001, self._deadline_s - time.monotonic())
            work.wait(min(self._chunk_timeout, timedelta(seconds=remaining_s)))
