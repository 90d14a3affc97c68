"""Vote on the digests of a lane in quorum mode.

Each check has a *subject*: the training state, or one replayed part of the model. A mismatch is attributed to the
program instead of corruption, and evicts no replica, if any of these holds:

- The program's changes since the replicas were last equal explain it (``ProgramChanges``).
- Three or more replicas all differ from each other.
- There is no majority, and the replicas have never agreed on the subject.
- A rank differs again after it was evicted for that subject, and its node cannot be the cause (``RankEviction``).
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from lmres.scout.corruption.consensus import majority_vote
from lmres.scout.corruption.program_changes import ProgramChanges, explain_difference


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
    groups: tuple[tuple[int, ...], ...] = ()
    outvoted: tuple[int, ...] = ()
    was_equal: bool = False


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
    """Return the slots that must discard their state, so that all remaining replicas agree.

    If there is a majority, these are the outvoted slots. A tie evicts all voters if they can roll back. Otherwise the
    largest group keeps its state, because restarting the program from the beginning would lose all work.

    Args:
        outcome: The result of the vote.
        can_roll_back: Whether every voter has stored a state on which the replicas agreed.
    """
    if outcome.result != "tie":
        return outcome.outvoted
    survivors = () if can_roll_back else max(outcome.groups, key=len)
    voters = sorted(slot for group in outcome.groups for slot in group)
    return tuple(slot for slot in voters if slot not in survivors)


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
