"""Vote on the digests of a lane in quorum mode, and decide which replicas must leave the quorum.

Each check has a *subject*: the training state, or one replayed part of the model. A mismatch that ``judge`` attributes
to the program evicts no replica. Neither does a rank that differs again after it was evicted for that subject, if its
node cannot be the cause (``RankEviction``).
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from lmres.scout.corruption.consensus import Groups
from lmres.scout.corruption.judge import Mismatch, judge
from lmres.scout.corruption.program_changes import ProgramChanges


class Ballot(NamedTuple):
    """One rank's vote on one subject.

    The last five fields are the rank's ``ProgramChanges`` since the replicas last agreed.

    Attributes:
        comparison_key: Only ballots with equal keys are compared. 0 if the rank has nothing to compare.
        digest: The rank's digest of the subject.
        was_equal: Whether this process has seen the replicas agree on the subject.
        is_exempt: Whether a mismatch of this rank is attributed to the program (see ``RankEviction``).
    """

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
    """The outcome of a vote, from the point of view of one replica.

    Attributes:
        result: ``alone`` if no other ballot is comparable, ``equal`` if the digests match, and ``program`` if the
            mismatch is attributed to the program. ``majority`` and ``tie`` are unexplained mismatches.
        groups: The slots, grouped by equal digests.
        outvoted: The slots outside the majority.
        was_equal: For an unexplained mismatch, whether the replicas have agreed on the subject before.
    """

    result: Literal["alone", "equal", "program", "majority", "tie"]
    groups: Groups = ()
    outvoted: tuple[int, ...] = ()
    was_equal: bool = False

    @property
    def voters(self) -> tuple[int, ...]:
        return tuple(sorted(slot for group in self.groups for slot in group))

    @property
    def blames_nodes(self) -> bool:
        """Whether the nodes of the outvoted slots are suspects. They are not if the replicas have never agreed."""
        return bool(self.outvoted) and self.was_equal


def tally(ballots: Mapping[int, Ballot], slot: int) -> Tally:
    """Count the ballots of a lane, keyed by slot, and return the outcome for the replica in ``slot``."""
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

    exempt = {peer for peer, ballot in peers.items() if ballot.is_exempt}
    if slot in exempt or len(peers) - len(exempt) == 1:
        return Tally(result="program")
    was_equal = any(ballot.was_equal for ballot in peers.values())
    mismatch = Mismatch(
        digests={peer: ballot.digest for peer, ballot in peers.items()},
        changes=[ballot.changes for ballot in peers.values()],
        exempt=exempt,
        has_agreed=was_equal,
    )
    verdict = judge(mismatch)
    groups = tuple(sorted(verdict.groups))
    if verdict.result == "program":
        return Tally(result="program")
    if verdict.result == "equal":
        return Tally(result="equal", groups=groups)
    if verdict.outvoted:
        return Tally(result="majority", groups=groups, outvoted=verdict.outvoted, was_equal=was_equal)
    return Tally(result="tie", groups=groups, was_equal=was_equal)


def awaits_tiebreaker(outcome: Tally, *, is_replay: bool, lane_size: int) -> bool:
    """Return whether a replica that has just joined can break a tie when the same part is replayed again."""
    return is_replay and outcome.result == "tie" and len(outcome.voters) < lane_size


def slots_to_evict(outcome: Tally, *, can_roll_back: bool, is_replay: bool = False) -> tuple[int, ...]:
    """Return the slots that must discard their state, so that all remaining replicas agree.

    If there is a majority, these are the outvoted slots. A tie between states evicts all voters if they can roll back.
    Otherwise the largest group keeps its state, because restarting the program from the beginning would lose all work.
    A tie between replays evicts nobody, because the states are equal.

    Args:
        outcome: The result of the vote.
        can_roll_back: Whether every voter has stored a state on which the replicas agreed.
        is_replay: Whether the subject is a replayed part of the model.
    """
    if outcome.result != "tie" or is_replay:
        return outcome.outvoted
    survivors = () if can_roll_back else max(outcome.groups, key=len)
    return tuple(slot for slot in outcome.voters if slot not in survivors)


class RankEviction(NamedTuple):
    """Records that a rank was evicted for a mismatch, and has not matched its lane at that step or later.

    Attributes:
        step: The step of the mismatch.
        node_id: The node that was blamed. Empty after a tie, or if the replicas had never agreed.
    """

    step: int
    node_id: str

    def exempts(self, node_id: str) -> bool:
        """Return whether another mismatch of this rank, now on ``node_id``, is attributed to the program."""
        return self.node_id != node_id
