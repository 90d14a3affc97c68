"""Hand the log and the state of an unchanged program to new replicas (``receiver.py``)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from lmres.adapters.capture.image import in_pieces, plan_layout
from lmres.adapters.capture.state import ProgramSnapshot
from lmres.adapters.resume.interfaces import ReplicaEngine
from lmres.adapters.resume.journal import JournalReader, Mark
from lmres.adapters.resume.jump import lent_position
from lmres.adapters.resume.position import Counted
from lmres.gemini.client.mapped import Restored
from lmres.quorum.collectives.copies import equalize_copies
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.gradients import ddp_modules
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.transport import Joined
from lmres.quorum.epoch import MemberProgress
from lmres.quorum.healing.digests import digests, large_tensors, without_items
from lmres.quorum.healing.precopy import PreCopySender


class ForNewcomer(NamedTuple):
    """``mark``: the sender's present step, which is not in its ``log`` yet. ``image``: its state, None if the newcomer
    is far behind. ``unordered``: the groups of DDP modules that have not ordered their buckets yet. ``counted``: its
    counters, in the first answer. ``equal``: the tensors that the image lacks, because the newcomer has them.
    ``position``: where the newcomer's framework may jump to, in the first answer."""

    mark: Mark
    log: torch.Tensor
    image: tuple[Any, ...] | None
    unordered: list[int]
    counted: Counted | None = None
    equal: frozenset[str] = frozenset()
    position: dict[str, Any] | None = None


def give(engine: ReplicaEngine, replicas: Replicas, *before: Callable[[int], None]) -> None:
    """Let this program hand its state to newcomers, between two steps. ``before`` are called there first."""
    sender = HealSender(engine, replicas, before)
    replicas.state, replicas.on_link = sender.state, sender.begin_precopy
    replicas.on_reconfiguration = sender.at_reconfiguration
    engine.replicate(sender.at_boundary, sender.before_change)


class HealSender:
    """What a program that trains does for newcomers."""

    def __init__(self, engine: ReplicaEngine, replicas: Replicas, before: Sequence[Callable[[int], None]]) -> None:
        self._engine, self._replicas, self._before = engine, replicas, before
        self._arguments: tuple[Any, Any] = ((), {})
        self._sender: PreCopySender | None = None
        self._digested: tuple[ProgramSnapshot, dict[str, str]] | None = None
        """The state in the present reconfiguration, with its digests."""

    def at_boundary(self, step: int, arguments: tuple[Any, Any]) -> None:
        self._arguments, self._replicas.first_results = arguments, None
        for call in self._before:
            call(step)
        if self._sender is not None:
            self._sender.at_boundary(step)
            if self._sender.is_over:  # it may hold an update
                self._sender = None
        if self._engine.checkpointer is not None:
            self._replicas.at_boundary(step)
        else:
            self._replicas.refuse("its protection is off (its event protection_off has the reason)")
        self._digested = None

    def before_change(self, optimizer: Any) -> None:
        self._replicas.can_give, self._replicas.first_results, self._digested = False, None, None
        if self._replicas.local is not None and optimizer is not None:  # first, because a pre-copy sends them
            equalize_copies(each.grad for group in optimizer.param_groups for each in group["params"])
        if self._sender is not None and optimizer is not None:
            self._sender.before_step(optimizer)

    def begin_precopy(self, link: GlooGroup) -> None:
        self._sender = PreCopySender(self._engine, self._replicas, link)

    def at_reconfiguration(self, epoch: int) -> None:
        self._digested = None
        sender = self._sender
        if sender is not None:
            with sender.guarded():
                sender.at_reconfiguration(epoch)
                if sender.is_complete and self._replicas.can_give:  # while the newcomer makes its last optimizer step
                    self.digests()

    def digests(self) -> dict[str, str]:
        """Return those of the state in the present reconfiguration."""
        if self._digested is None:
            snapshot = self._snapshot()
            self._digested = snapshot, digests(large_tensors(snapshot))
        return self._digested[1]

    def _snapshot(self) -> ProgramSnapshot:
        assert self._engine.checkpointer is not None
        return self._digested[0] if self._digested is not None else self._engine.checkpointer.snapshot(self._arguments)

    def state(self, newcomer: MemberProgress, far: bool) -> object:
        """Return the log that a newcomer lacks, and unless it is ``far`` behind the state too."""
        checkpointer, journal = self._engine.checkpointer, self._engine.journal
        assert checkpointer is not None and journal is not None
        start = journal.start
        if newcomer.log_bytes > 0:  # it may have the first part from a replica that read values of other sizes
            start = journal.start_of(newcomer.step, start + newcomer.log_bytes)
        checkpointer.log_late(0)
        mine = self.digests() if newcomer.digests else {}
        image, equal = None, frozenset(name for name, _ in mine.items() & newcomer.digests.items())
        if not far:
            snapshot = without_items(self._snapshot(), equal)
            image = tuple(map(Joined, in_pieces(snapshot, plan_layout(snapshot))))
        return ForNewcomer(
            mark=Mark(self._replicas.step, checkpointer.fingerprint(), self._engine.iterators, 0, 0),
            log=_as_tensor(journal.memory[start : journal.length]),
            image=image,
            unordered=[group for group, ddp in ddp_modules().items() if not ddp._has_rebuilt_buckets],
            counted=checkpointer.counted() if newcomer.log_bytes == 0 else None,
            equal=equal,
            position=lent_position(self._engine) if newcomer.log_bytes == 0 else None,
        )


def stored_state(stored: Restored, log: memoryview, newcomer: MemberProgress, far: bool) -> object:
    """Return what another replica needs to continue from a stored state."""
    start = JournalReader(log, stored.log_length).start
    text, own, shared = map(_as_tensor, (log[start : stored.log_length], stored.own, stored.shared))
    return ForNewcomer(Mark(stored.step, 0, 0, 0, 0), text, (own, shared), [])


def _as_tensor(memory: memoryview | bytes | bytearray) -> torch.Tensor:
    """Return a copy of these bytes."""
    return torch.frombuffer(bytearray(memory), dtype=torch.uint8) if memory else torch.empty(0, device="cpu")
