"""Collectives among the ranks of one replica."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import torch
import torch.distributed as dist

from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken, reducing
from lmres.quorum.collectives.units import ProgramPresence
from lmres.system.time_limit import TimeLimit

_MAXIMUM = reducing(dist.ReduceOp.MAX)


class OwnRanks:
    """The ranks of this process's replica.

    Args:
        group: Joins them. None if this process is the only one.
        presence: Entered while the program waits for them.
        meet_if_over: Enters a newer epoch if a member has left the current one.
    """

    def __init__(self, group: GlooGroup | None, presence: ProgramPresence, meet_if_over: Callable[[], None]) -> None:
        self.group, self.size = group, 1 if group is None else group.size
        self._presence, self._meet_if_over = presence, meet_if_over

    def run(self, collective: str, *calls: tuple[object, ...], group: GlooGroup | None = None) -> None:
        """Run collectives of the ranks of this replica, or those in ``group``, one for each of ``calls``, which are the
        arguments. Another rank may come late because it needs a result from its partner in another replica, whose own
        ranks wait for a result from here. So meet the others meanwhile."""
        group = group or self.group
        assert group is not None
        works = [group.start(collective, *arguments) for arguments in calls]  # NCCL may connect: a thread stands in
        with self._presence:
            group.wait(works, meanwhile=self._meet_if_over)

    def max_of(self, *values: int, meets: bool = True, waits: bool = True) -> list[int]:
        """Return the maximum of each value over the ranks of this replica. All must call this.

        ``meets``: meet the other replicas meanwhile, as ``run`` does; a newcomer must not. Without that and ``waits``,
        this rank only gives its values.
        """
        if self.group is None:
            return list(values)
        found = torch.tensor(values, dtype=torch.int64, device="cpu")
        if meets:
            self.run("allreduce", ([found], _MAXIMUM))
        else:
            work = self.group.start("allreduce", [found], _MAXIMUM)
            if not waits:
                return list(values)
            self.group.wait([work])
        return list(found.tolist())

    def for_all(self, *facts: bool) -> list[bool]:
        """Return which facts are true on all ranks of this new replica. All must call this. A rank where none is true
        knows the answer, and does not wait for the others."""
        are_false = self.max_of(*(not fact for fact in facts), meets=False, waits=any(facts))
        return [not is_false for is_false in are_false]

    def await_leaving(self, limit: TimeLimit) -> None:
        """Wait until all ranks are ready to leave, because the replica leaves as soon as one of them does."""
        if self.group is not None:
            with contextlib.suppress(GroupBroken):
                self.group.run("barrier", limit=limit)
