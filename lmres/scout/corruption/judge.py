"""Decide whether a mismatch between replicas is silent data corruption.

Every check asks ``judge``: the state check and the replay check of the vaults, and both checks of quorum mode. A check
passes the evidence that it has, and a rule whose evidence is missing does not apply.

A mismatch that the program itself causes is not corruption. It is attributed to the program in these cases, and the
first that applies is given as the cause:

============= ==========================================================================================================
shards        Several shards differ from their replicas at once. A hardware fault on one rank stays within its shard,
              whereas a norm that each replica sums in a different order changes all shards.
actions       The program's actions since the replicas last agreed explain it (see ``program_changes``).
all_differ    Three or more replicas all differ from each other.
reproduced    The same ranks differ in the same way when the steps are repeated. If training is nondeterministic, so
              that every rank's digest has changed, it is enough that the same ranks differ at the same step.
moved         An outvoted rank has differed before, on another node.
never_agreed  There is no majority, and the replicas have never agreed.
============= ==========================================================================================================

If replicas agreed before a restart and differ at the first comparison after it, the resume has caused the mismatch.
``shards``, ``all_differ`` and ``reproduced`` then do not apply. Non-finite values on only some replicas are not excused
by the first three cases.
"""

from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple, TypeAlias, TypeVar

from lmres.scout.corruption.consensus import Groups, group_by_value, majority_vote
from lmres.scout.corruption.program_changes import ProgramChanges, explain_difference

NOT_FINITE = "not finite"
"""The digest of a rank whose parameters are not finite."""

Digests: TypeAlias = Mapping[int, Hashable]
"""What each rank has computed."""
ProgramCause = Literal["shards", "actions", "all_differ", "reproduced", "moved", "never_agreed"]
_Key = TypeVar("_Key", bound=tuple[int, int])


class Mismatch(NamedTuple):
    """The evidence about replicas whose digests differ.

    Attributes:
        digests: The digest of each replica.
        other_shards: The digests of the other shards whose replicas differ at the same step.
        changes: The program's actions on each replica since the replicas last agreed.
        exempt: The ranks whose differences are already attributed to the program. They do not vote.
        moved: The ranks that have been outvoted before, when they ran on another node.
        has_agreed: Whether these replicas have ever agreed.
        follows_resume: Whether the replicas agreed before a restart, and have not been compared since.
        attempts: The digests of the mismatches that earlier generations found at the same step.
        may_be_second_fault: Whether a first mismatch at an earlier step was deferred. If that was another fault, it has
            changed all digests too, so only identical digests count as a reproduction.
        unrepeated: The digests of the previous generation's mismatch, if it was at a later step that will be repeated.
    """

    digests: Digests
    other_shards: Sequence[Digests] = ()
    changes: Collection[ProgramChanges] = ()
    exempt: Collection[int] = ()
    moved: Collection[int] = ()
    has_agreed: bool = True
    follows_resume: bool = False
    attempts: Sequence[Digests] = ()
    may_be_second_fault: bool = False
    unrepeated: Digests | None = None


class Verdict(NamedTuple):
    """The judgement of a mismatch.

    Attributes:
        result: ``corruption``, or ``program`` if the program causes the mismatch. ``deferred`` if the repetition of a
            later step will tell, and ``equal`` if only exempt ranks differ.
        groups: The voting ranks, grouped by digest, with the largest group first.
        outvoted: The ranks outside a strict majority. Empty if there is no majority.
        cause: For ``program``, the rule that applies.
        action: For the cause ``actions``, a description of what the program did.
    """

    result: Literal["corruption", "program", "deferred", "equal"]
    groups: Groups
    outvoted: tuple[int, ...] = ()
    cause: ProgramCause | None = None
    action: str = ""


def judge(mismatch: Mismatch) -> Verdict:
    """Decide whether a mismatch is corruption. ``blame`` says who is at fault if it is."""
    groups = group_by_value({rank: digest for rank, digest in mismatch.digests.items() if rank not in mismatch.exempt})
    outvoted = majority_vote(groups).wrong

    if not _has_nonfinite(mismatch.digests, *mismatch.other_shards):
        if mismatch.other_shards and not mismatch.follows_resume:
            return Verdict("program", groups, outvoted, "shards")
        if mismatch.changes and (action := explain_difference(mismatch.changes)):
            return Verdict("program", groups, outvoted, "actions", action)
    if len(groups) < 2:
        return Verdict("equal", groups)
    if cause := _cause_from_pattern(mismatch, groups, outvoted):
        return Verdict("program", groups, outvoted, cause)
    if _awaits_repeat(mismatch, groups):
        return Verdict("deferred", groups, outvoted)
    return Verdict("corruption", groups, outvoted)


def _cause_from_pattern(mismatch: Mismatch, groups: Groups, outvoted: tuple[int, ...]) -> ProgramCause | None:
    """Return why the ranks that differ, now and earlier, point to the program. None if they do not."""
    if not mismatch.follows_resume:
        if len(groups) > 2 and len(groups[0]) == 1 and not _has_nonfinite(mismatch.digests):
            return "all_differ"
        if any(_reproduces(mismatch, groups, attempt) for attempt in mismatch.attempts):
            return "reproduced"
    if any(rank in mismatch.moved for rank in outvoted):
        return "moved"
    if not outvoted and not mismatch.has_agreed:
        return "never_agreed"
    return None


def _reproduces(mismatch: Mismatch, groups: Groups, attempt: Digests) -> bool:
    """Return whether two executions of a step show the same mismatch.

    If only some digests have changed, training is deterministic and those ranks compute unreliably.
    """
    if attempt == mismatch.digests:
        return True
    if mismatch.may_be_second_fault or group_by_value(attempt) != groups:
        return False
    return all(attempt[rank] != digest for rank, digest in mismatch.digests.items())


def _awaits_repeat(mismatch: Mismatch, groups: Groups) -> bool:
    """Return whether the same ranks differed in the previous generation, at a step that is not yet repeated.

    Only that step can show whether the mismatch is reproducible, so restarting before it would lose the answer. The
    workers capture it again regardless of the snapshot interval.
    """
    if mismatch.unrepeated is None or mismatch.follows_resume or _has_nonfinite(mismatch.unrepeated, mismatch.digests):
        return False
    return group_by_value(mismatch.unrepeated) == groups


def _has_nonfinite(*shards: Digests) -> bool:
    return any(NOT_FINITE in digests.values() for digests in shards)


def trusted_after_state_mismatch(
    safe: _Key, anchor: _Key, *, has_held_pass: bool, pending_replays: Iterable[Digests]
) -> _Key:
    """Choose the state to restore after replicas have differed in their state: the replay check overrules the other.

    The replicas agree at the safe key even if a wrong gradient was averaged into it. The anchor is therefore chosen if
    a replay, which might have revealed such a fault, has a disagreement that will now never be resolved.

    Args:
        safe: The newest key that the state check has accepted.
        anchor: The newest key that the replay check has certified.
        has_held_pass: Whether the replicas could not be compared in a replay after the safe key.
        pending_replays: The replicas' results in each replay that has not been compared yet.
    """
    if has_held_pass or any(len(group_by_value(results)) > 1 for results in pending_replays):
        return min(safe, anchor)
    return safe
