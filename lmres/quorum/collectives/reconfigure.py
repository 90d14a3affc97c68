"""A connected epoch: the groups that its members share, and what they report to each other there."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field

import torch.distributed as dist

from lmres.quorum.collectives.entry import EntryAgreement
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.epoch import MemberProgress
from lmres.rendezvous.protocol.records import Epoch

_REFUSAL = "refusal"


@dataclass(slots=True)
class ConnectedEpoch:
    """An epoch whose members are connected. Members are given by their index.

    Attributes:
        epoch: The members.
        store: New to this epoch. Python must keep it alive, because gloo holds only its C++ part.
        control: The group of all members, in which they meet.
        present: The members that take part in collectives.
        groups: Those of the program, by their number. Each is connected when it is first used.
        takes_part: Whether this process is present. If not, the others need its connections nevertheless.
        entry: The step after which all ranks enter. None in the epoch of a process alone.
        refusal: Why this process gives its state to no newcomer in this epoch.
    """

    epoch: Epoch
    store: dist.Store
    control: GlooGroup
    present: tuple[int, ...]
    groups: dict[int, GlooGroup] = field(default_factory=dict)
    takes_part: bool = True
    entry: EntryAgreement | None = None
    refusal: str = ""

    @property
    def slots(self) -> tuple[int, ...]:
        """The slots of the present members."""
        return tuple(self.epoch.members[i].slot for i in self.present)

    def settle(self, present: tuple[int, ...]) -> None:
        """Note which members take part, as all have agreed."""
        self.present, self.takes_part = present, self.control.rank in present

    def stay_out(self) -> None:
        """Note that this process does not take part."""
        self.takes_part = False

    def exchange(self, mine: MemberProgress, meanwhile: Callable[[], None] | None = None) -> list[MemberProgress]:
        """Return the progress of all members. ``meanwhile`` is called again and again during the wait. Raises
        GroupBroken."""
        return [MemberProgress.of(row) for row in self.control.gather(mine.as_row(), meanwhile)]

    def refuse(self, why: str, in_thread: Callable[[Callable[[], None], str], None]) -> None:
        """Publish why this process gives its state to no newcomer."""

        def publish() -> None:
            with contextlib.suppress(RuntimeError):  # the epoch is over; the next one gets its own report
                self.store.set(_REFUSAL, why)

        self.refusal = why
        in_thread(publish, "lmres-refuse")

    def published_refusal(self) -> str:
        """Return why a member gives its state to no newcomer, or an empty string."""
        with contextlib.suppress(RuntimeError):  # the store is lost, which is reported elsewhere
            return str((self.store.find(_REFUSAL) or b"").decode())
        return ""

    def close_entry(self) -> None:
        if self.entry is not None:
            self.entry.close()

    def cut(self) -> None:
        """End all collectives of all members. Any thread may call it."""
        self.close_entry()
        for group in [self.control, *self.groups.values()]:
            group.cut()

    def leave(self) -> None:
        """Cut the groups, and wait until nothing writes to the tensors of their collectives."""
        self.cut()
        for group in [self.control, *self.groups.values()]:
            group.leave()

    def free(self) -> None:
        """Free the groups and the store, which takes 10 ms or more. Call ``leave`` before."""
        for group in [self.control, *self.groups.values()]:
            group.free()
        if isinstance(self.store, RunStore):
            self.store.close()
