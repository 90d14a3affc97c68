"""Decide which ranks are at fault for a mismatch that is corruption.

Ranks with non-finite values are wrong if a replica is finite. Otherwise the ranks that a strict majority outvotes are
wrong. Without a majority, nobody is blamed until a repetition breaks the tie:

- After a mismatch of states, the steps are repeated. The ranks that reproduce their digests were right.
- A faulty device computes wrong results again. So after a mismatch in a replay, a standby takes the slot of one of the
  replicas. If the mismatch recurs, the node that stayed is faulty. If the module passes ``PASSES_TO_CLEAR`` times, the
  replaced node was faulty.
"""

from collections.abc import Collection, Hashable, Mapping

from lmres.scout.corruption.consensus import Groups, MajorityVote, majority_vote

PASSES_TO_CLEAR = 2


def blame(groups: Groups, *, nonfinite: tuple[int, ...] = (), swapped: Collection[int] = ()) -> MajorityVote:
    """Name the ranks that are wrong and those that are right. Both are empty for a tie.

    Args:
        groups: The compared ranks, grouped by identical results.
        nonfinite: The ranks whose values are not finite.
        swapped: The ranks that have moved to a standby to break an earlier tie.
    """
    if nonfinite and (finite := other_ranks(groups, nonfinite)):
        return MajorityVote(wrong=nonfinite, right=finite)
    vote = majority_vote(groups)
    if vote.attributed:
        return vote

    new_sides = [side for side in groups if any(rank in swapped for rank in side)]
    old_sides = [side for side in groups if side not in new_sides]
    if len(new_sides) == len(old_sides) == 1:
        return MajorityVote(wrong=old_sides[0], right=new_sides[0])
    return vote


def blame_after_repeat(first: Mapping[int, Hashable], repeated: Mapping[int, Collection[Hashable]]) -> tuple[int, ...]:
    """Return the ranks that were wrong in a tie, now that the replicas agree at the same step.

    Args:
        first: The digest of each rank in the tie.
        repeated: The digests that identify each rank's state after the repetition.

    Returns:
        The ranks whose digests have changed. Empty if a rank has not reported, or if all digests have changed, as in
        nondeterministic training.
    """
    if not first.keys() <= repeated.keys():
        return ()
    changed = tuple(rank for rank in sorted(first) if first[rank] not in repeated[rank])
    if len(changed) == len(first):
        return ()
    return changed


def other_ranks(groups: Groups, ranks: Collection[int]) -> tuple[int, ...]:
    """Return the compared ranks that are not among ``ranks``, in ascending order."""
    return tuple(sorted(rank for group in groups for rank in group if rank not in ranks))
