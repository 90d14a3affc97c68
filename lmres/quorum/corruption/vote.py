"""Decide what the digests of a lane mean, and how often its ranks compare them. Pure.

A check has a *subject*: the state, or one part of the model that is replayed. A difference is taken for the program's
own, and has no effect, if

- what the program has done since the replicas were last equal explains it (``ProgramChanges``);
- three or more replicas all differ from each other;
- no majority exists, and the replicas have never agreed on the subject;
- a rank differs again although it was removed for that, and its node cannot be the cause (``RankEviction``).
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from lmres.gemini.protocol.program_changes import ProgramChanges, explain_difference
from lmres.scout.consensus import majority_vote

STATE_BUDGET_SHARE = 0.5
REPLAY_BUDGET_SHARE = 0.25
"""The parts of the overhead budget for digests and for replays. Snapshots take a tenth."""


class Ballot(NamedTuple):
    """What one rank has found. Only ballots of the same ``kind`` are compared; 0: this rank has nothing to compare.
    ``was_equal``: this process has seen the replicas agree on the subject.
    ``is_exempt``: see ``RankEviction``. The other fields are the ``ProgramChanges`` since they last agreed."""

    comparison_key: int = 0
    digest: int = 0
    was_equal: int = False
    is_exempt: int = False
    writes: int = 0
    large_writes: int = 0
    rates: int = 0
    updates: int = 0
    rewrites: int = 0

    @property
    def changes(self) -> ProgramChanges:
        return ProgramChanges(self.writes, self.large_writes, self.rates, self.updates, self.rewrites)


@dataclass(frozen=True, slots=True, kw_only=True)
class Tally:
    """The result for one replica. ``alone``: no other one is comparable. ``program``: the program makes the difference.

    ``groups``: the slots that agree with each other. ``wrong``: those outside of the majority."""

    result: Literal["alone", "equal", "program", "majority", "tie"]
    groups: tuple[tuple[int, ...], ...] = ()
    outvoted: tuple[int, ...] = ()
    was_equal: bool = False


def tally(ballots: Mapping[int, Ballot], slot: int) -> Tally:
    """Return what the ballots of a lane, by slot, mean for the replica in ``slot``."""
    local_ballot = ballots[slot]
    if not local_ballot.comparison_key:
        return Tally(result="alone")
    peers = {
        peer: ballot for peer, ballot in sorted(ballots.items()) if ballot.comparison_key == local_ballot.comparison_key
    }
    if len(peers) < 2:
        return Tally(result="alone")
    if len({ballot.digest for ballot in peers.values()}) == 1:
        return Tally(result="equal", groups=(tuple(peers),))
    if explain_difference([ballot.changes for ballot in peers.values()]):
        return Tally(result="program")

    slots_by_digest: dict[int, list[int]] = {}
    for peer, ballot in peers.items():
        if not ballot.is_exempt:
            slots_by_digest.setdefault(ballot.digest, []).append(peer)
    groups = tuple(map(tuple, slots_by_digest.values()))
    num_voters = sum(map(len, slots_by_digest.values()))
    all_differ = num_voters > 2 and len(groups) == num_voters
    if local_ballot.is_exempt or num_voters == 1 or all_differ:
        return Tally(result="program")
    if len(groups) == 1:
        return Tally(result="equal", groups=groups)

    was_equal = any(ballot.was_equal for ballot in peers.values())
    outvoted = majority_vote(groups).wrong
    if outvoted:
        return Tally(result="majority", groups=groups, outvoted=outvoted, was_equal=was_equal)
    if was_equal:
        return Tally(result="tie", groups=groups, was_equal=True)
    return Tally(result="program")


def slots_to_evict(outcome: Tally, *, can_roll_back: bool) -> tuple[int, ...]:
    """Return the slots that give up their state, so that the run has one result again.

    In a tie all do, if each has stored a state on which they agreed. Otherwise the largest group keeps its state: to
    begin the program again would lose all work."""
    if outcome.result != "tie":
        return outcome.outvoted
    survivors = () if can_roll_back else max(outcome.groups, key=len)
    voters = sorted(slot for group in outcome.groups for slot in group)
    return tuple(slot for slot in voters if slot not in survivors)


class RankEviction(NamedTuple):
    """A rank was removed for a difference after ``step``, and has not agreed at a later step since. ``node_id``: the
    node that was accused; empty in a tie, and if the replicas had never agreed."""

    step: int
    node_id: str

    def exempts(self, node_id: str) -> bool:
        """Return whether the program is the cause if the rank differs again on this node."""
        return self.node_id != node_id


def interval_within_budget(cost_s: float, step_s: float, budget: float, min_interval: int) -> int:
    """Return the shortest interval of at least ``least`` steps in which work of ``cost_s`` takes at most ``share`` of
    the time. It is a power of two, as that of the snapshots, so each snapshot is compared."""
    affordable_interval = cost_s / (budget * step_s)
    interval = max(affordable_interval, min_interval, 1)
    return 1 << math.ceil(math.log2(interval))
