"""A connected epoch: the groups that its members share, and what they report to each other there."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist

from lmres.quorum.collectives.entry import EntryAgreement
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.epoch import HeldState, MemberProgress, PreCopy
from lmres.rendezvous.protocol.records import Epoch

MAX_GROUPS = 64
"""Process groups of the program."""


@dataclass(slots=True)
class ConnectedEpoch:
    """``control`` joins all members. ``present``: the members that take part in collectives, by index. The program's
    groups are connected when they are first used."""

    epoch: Epoch
    store: dist.Store
    """Python must keep it alive, because gloo holds only its C++ part."""
    control: GlooGroup
    present: tuple[int, ...]
    groups: dict[int, GlooGroup] = field(default_factory=dict)
    takes_part: bool = True
    """Whether this process is present. If not, the others need its connections nevertheless."""
    is_skipped: bool = False
    """Whether a member was skipping a step when they met."""
    entry: EntryAgreement | None = None
    refusal: str = ""
    """Why this process gives its state to no newcomer here, once it has said so."""

    def cut(self) -> None:
        self.close_entry()
        for group in [self.control, *self.groups.values()]:
            group.cut()

    def close_entry(self) -> None:
        if self.entry is not None:
            self.entry.close()

    def leave(self) -> None:
        self.cut()
        for group in [self.control, *self.groups.values()]:
            group.leave()

    def free(self) -> None:
        """See ``GlooGroup.free``."""
        for group in [self.control, *self.groups.values()]:
            group.free()
        if isinstance(self.store, RunStore):
            self.store.close()


@dataclass(frozen=True, slots=True)
class ReconfigurationResult:
    """How a reconfiguration has ended for this process. ``has_joined``: it takes part, or has got what brings it
    nearer. ``place``: the progress of the member whose state it continues from."""

    has_joined: bool
    received: Any = None
    place: MemberProgress | None = None


def exchange(
    control: GlooGroup, mine: MemberProgress, meanwhile: Callable[[], None] | None = None
) -> tuple[MemberProgress, ...]:
    """Return the progress of all members. Raises GroupBroken. ``meanwhile``: see ``GlooGroup.wait``."""
    counts = [mine.batches, mine.missed, *mine.finished, *([0] * (MAX_GROUPS - len(mine.finished)))]
    place = mine.holds, mine.can_give, mine.step, mine.is_in_loop
    row = torch.tensor(
        [*place, mine.is_far, mine.precopy, mine.compares_every, mine.patience_ms, *counts],
        dtype=torch.int64,
        device="cpu",  # the program may have made a GPU the default
    )
    everyone = [torch.zeros_like(row) for _ in range(control.size)]
    control.wait([control.start("allgather", [everyone], [row])], meanwhile=meanwhile)
    return tuple(
        MemberProgress(
            holds=HeldState(holds),
            can_give=bool(can_give),
            step=step,
            is_in_loop=bool(is_in_loop),
            is_far=bool(is_far),
            precopy=PreCopy(precopy),
            compares_every=every,
            patience_ms=patience,
            batches=counts[0],
            missed=counts[1],
            finished=tuple(counts[2:]),
        )
        for holds, can_give, step, is_in_loop, is_far, precopy, every, patience, *counts in torch.stack(
            everyone
        ).tolist()
    )
