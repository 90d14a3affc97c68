"""Tell the program's engine which other replicas are training."""

from collections.abc import Callable

from lmres.quorum.collectives.replicas import QuorumSession


class LanePeers:
    """The ``Peers`` of one rank, which documents the methods.

    Args:
        replicas: This process's quorum session.
        on_change: Called when the number of replicas has changed. With unequal shards, that changes a loss which the
            program has summed, or divided by a summed count.
    """

    def __init__(self, replicas: QuorumSession, on_change: Callable[[], None]) -> None:
        self._replicas = replicas
        self._on_change = on_change
        self._slots: tuple[int, ...] = ()

    def next_rank(self) -> int | None:
        replicas = self._replicas
        others = [slot for slot in replicas.slots if slot != replicas.slot]
        if not others:
            return None
        next_slot = min(others, key=lambda slot: (slot - replicas.slot) % replicas.config.num_slots)
        return next_slot * replicas.ranks.size + replicas.rank

    def is_complete(self) -> bool:
        return len(self._replicas.slots) == self._replicas.config.num_slots

    def on_step_boundary(self, step: int) -> None:
        slots = self._replicas.slots
        if slots != self._slots and (self._slots or self._replicas.was_healed):
            self._on_change()
        self._slots = slots
