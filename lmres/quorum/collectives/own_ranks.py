"""Collectives among the ranks of one replica."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.units import ProgramPresence

_MAXIMUM = gloo.reducing(dist.ReduceOp.MAX)


class OwnRanks:
    """``local``: their group, None if this process is the only one. ``meet_if_over`` enters a newer epoch if a member
    has left the current one."""

    def __init__(self, local: GlooGroup | None, presence: ProgramPresence, meet_if_over: Callable[[], None]) -> None:
        self._local, self._presence, self._meet_if_over = local, presence, meet_if_over

    def run(self, collective: str, *calls: tuple[Any, ...], group: GlooGroup | None = None) -> None:
        """Run collectives of the ranks of this replica, or those in ``group``, one for each of ``calls``, which are the
        arguments. Another rank may come late because it needs a result from its partner in another replica, whose own
        ranks wait for a result from here. So meet the others meanwhile."""
        group = group or self._local
        assert group is not None
        works = [group.start(collective, *arguments) for arguments in calls]  # NCCL may connect: a thread stands in
        with self._presence:
            group.wait(works, meanwhile=self._meet_if_over)

    def max_of(self, *values: int, meets: bool = True, waits: bool = True) -> list[int]:
        """Return the maximum of each value over the ranks of this replica. All must call this.

        ``meets``: see ``run``; a newcomer does not. Without that and ``waits``, this rank only gives its values.
        """
        if self._local is None:
            return list(values)
        found = torch.tensor(values, dtype=torch.int64, device="cpu")
        if meets:
            self.run("allreduce", ([found], _MAXIMUM))
        else:
            work = self._local.start("allreduce", [found], _MAXIMUM)
            if not waits:
                return list(values)
            self._local.wait([work])
        return list(found.tolist())

    def for_all(self, *facts: bool) -> list[bool]:
        """Return which facts are true on all ranks of this new replica. All must call this. A rank where none is true
        knows the answer, and does not wait for the others."""
        are_false = self.max_of(*(not fact for fact in facts), meets=False, waits=any(facts))
        return [not is_false for is_false in are_false]
