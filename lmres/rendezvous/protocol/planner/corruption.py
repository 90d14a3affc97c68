"""Convert mismatches between replicas into evidence of silent data corruption.

The vaults find the mismatches (``lmres.gemini.protocol.certify``); in quorum mode the workers report them.
``lmres.scout.corruption.blame`` names the ranks at fault, and this module finds their nodes and chooses the reaction.

======= ======================================================== ====================================================
check   finding                                                  reaction
======= ======================================================== ====================================================
state   replicas have different parameters or optimizer state    restore the newest snapshot on which they agree,
                                                                 or the anchor if their replays also disagree
replay  replicas recomputed a module and got different results   restore the newest snapshot certified by replay
once    a computation gave two results, but this did not recur   log an event; no rank is blamed
again   all replicas agree after repeating the steps, so the     replace their nodes if standbys are available
        ranks that differed the first time were wrong
======= ======================================================== ====================================================

The nodes of the blamed ranks are also replaced. After a tie, no node gets a strike or is quarantined. If the tie was in
a replay, a standby takes the higher of the replicas' slots as a tiebreaker, and the finding ``cleared`` blames the node
that it replaced. Without a standby, a blamed node keeps its slot once. The second time it is unfit (``blame.py``).

A state that may be corrupt is never restored. Without a certified one, the run returns to the checkpoint from which the
job began, or starts the program without a snapshot (``may_start_over``). Otherwise it ends with its state in files.

If the policy says ``report``, all findings only produce events.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import msgspec

from lmres.link.messages import ReplicasDiverged
from lmres.policy.schema import Policy
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, Plan
from lmres.rendezvous.protocol.planner.resume import Checkpointing, ResumePoint, newest_trusted
from lmres.rendezvous.protocol.records import Member, UserCheckpointUse
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.corruption.blame import blame, other_ranks
from lmres.scout.corruption.consensus import Groups
from lmres.scout.hangs.localize import Suspect
from lmres.system.formatting import format_ranks

MAX_REPEATED_MS = 1_800_000
"""How much training a run without any checkpoint repeats from step 0, rather than end because its state is suspect."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CorruptionEvidence:
    """A corruption finding for the agent to publish. The fields have the same meaning as in ``Evidence``."""

    cause: Cause
    reaction: Literal["recover", "replace", "report"]
    evict: bool = False
    attributed: bool = False
    trusted: tuple[int, int] | None = None


def comparison_disabled_reason(policy: Policy) -> str:
    """Return why a run with this policy cannot compare its replicas, or an empty string."""
    if policy.mode == "quorum":
        if policy.quorum.world == "dynamic":
            return "the program manages its own training state (quorum.world: dynamic)"
        return ""
    if Checkpointing.from_policy(policy).enabled:
        return ""
    return "snapshots are disabled (see checkpoint.enabled in the policy)"


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultDifference:
    """A vault's report of a mismatch between replicas.

    Attributes:
        check: The kind of finding; see the module docstring.
        step: The step at which the replicas were compared.
        groups: The compared ranks, grouped by identical results.
        ranks: The ranks whose results were wrong or not reproducible.
        what: The module that was replayed.
        then: The origin of the generation in which the mismatch was first seen.
        trusted: The newest snapshot key (step, origin) that may be restored, or None if none is known to be good.
    """

    check: str
    step: int
    groups: Groups = ()
    ranks: tuple[int, ...] = ()
    what: str = ""
    then: int | None = None
    trusted: tuple[int, int] | None = None


def evidence_from_vault(
    event: Mapping[str, object], *, view: StoreView, plan: Plan, reporter: Member, local_world_size: int, replace: bool
) -> tuple[CorruptionEvidence, ...]:
    """Convert a vault's mismatch report into evidence, blaming the faulty nodes if they can be identified.

    Args:
        event: The vault's event, with the fields of ``VaultDifference``.
        view: The records read from the store.
        plan: The plan of the generation that the event refers to.
        reporter: The agent that publishes the evidence.
        local_world_size: The number of workers per node.
        replace: Whether the policy allows recovering and replacing nodes. If False, findings are only reported.

    Returns:
        One item per faulty node, or a single unattributed item. Empty if there is nothing to act on.
    """
    difference = msgspec.convert(event, VaultDifference)
    if difference.check == "once":
        subject = _describe_subject(difference.check, difference.what)
        cause = _unattributed_cause(reporter, _describe_transient(difference.ranks, subject), difference.step)
        return (CorruptionEvidence(cause=cause, reaction="report"),)

    finding = _Finding(difference, view, plan, local_world_size)
    if difference.check == "again":
        causes = _causes_after_repeat(finding)
    elif difference.check == "cleared":
        causes = _causes_after_tiebreak(finding)
    else:
        return _evidence_of_mismatch(finding, reporter, may_replace=replace)
    return tuple(
        CorruptionEvidence(cause=cause, reaction="replace" if replace else "report", attributed=True)
        for cause in causes
    )


@dataclass(frozen=True, slots=True)
class _Finding:
    """A vault's report, with what is needed to find the nodes of its ranks. See ``evidence_from_vault``."""

    difference: VaultDifference
    view: StoreView
    plan: Plan
    local_world_size: int

    @property
    def previous_plan(self) -> Plan | None:
        return self.view.get(Plan, self.plan.from_generation)

    def swapped_ranks(self) -> Sequence[int]:
        """Return the ranks that ``plan`` has moved to a standby, to break a tie between mismatching replicas."""
        replaced = _replaced_for_tiebreak(self.plan, self.previous_plan)
        if replaced is None:
            return ()
        return range(replaced.slot * self.local_world_size, (replaced.slot + 1) * self.local_world_size)

    def cause(self, rank: int, fault_plan: Plan, detail: str) -> Cause:
        """Blame a rank, and the node on which it ran in ``fault_plan``."""
        slot, local_rank = divmod(rank, self.local_world_size)
        node = fault_plan.active[slot]
        step = self.difference.step
        return self.view.make_cause(node, "silent_corruption", detail, rank=rank, local_rank=local_rank, step=step)


def _causes_after_repeat(finding: _Finding) -> list[Cause]:
    """Blame the nodes on which the ranks ran when they differed. A node that has left since cannot be replaced."""
    difference = finding.difference
    correct_ranks = other_ranks(difference.groups, difference.ranks)
    detail = (
        f"had different parameters or optimizer state than {format_ranks(correct_ranks)};"
        " when the steps were repeated, the difference disappeared"
    )
    fault_plan = next((p for p in finding.view.plans_after(0) if p.origin == difference.then), finding.plan)
    return [
        finding.cause(rank, fault_plan, detail)
        for rank in _one_per_node(difference.ranks, fault_plan, finding.local_world_size)
        if fault_plan.active[rank // finding.local_world_size] in finding.plan.active
    ]


def _causes_after_tiebreak(finding: _Finding) -> list[Cause]:
    """Blame the node that was replaced to break a tie, if any, because the mismatch has left with it."""
    previous_plan = finding.previous_plan
    replaced = _replaced_for_tiebreak(finding.plan, previous_plan)
    if previous_plan is None or replaced is None:
        return []
    subject = _describe_subject(finding.difference.check, finding.difference.what)
    detail = f"differed in {subject}; the difference disappeared after another node replaced {replaced.node_id}"
    return [finding.cause(replaced.slot * finding.local_world_size, previous_plan, detail)]


def _evidence_of_mismatch(finding: _Finding, reporter: Member, *, may_replace: bool) -> tuple[CorruptionEvidence, ...]:
    """Return the evidence for a mismatch of states or of replays, which restores the newest trusted state."""
    difference = finding.difference
    plan = finding.plan
    is_replay = difference.check == "replay"
    if is_replay:
        verdict = blame(difference.groups, swapped=finding.swapped_ranks())
    else:
        verdict = blame(difference.groups, nonfinite=difference.ranks)

    subject = _describe_subject(difference.check, difference.what, difference.ranks)
    reaction: Literal["recover", "report"] = "recover" if may_replace else "report"
    trusted = difference.trusted or _start_of_job(finding.view)
    if not verdict.attributed:
        needs_tiebreak = is_replay and may_replace
        suspects = _suspects(difference.groups, plan, finding.local_world_size) if needs_tiebreak else ()
        detail = _describe_tie(difference.groups, subject, difference.step)
        cause = _unattributed_cause(reporter, detail, difference.step, suspects)
        return (CorruptionEvidence(cause=cause, reaction=reaction, evict=needs_tiebreak, trusted=trusted),)

    detail = f"differs from {format_ranks(verdict.right)} in {subject}"
    faulty_ranks = _one_per_node(verdict.wrong, plan, finding.local_world_size)
    causes = (finding.cause(rank, plan, detail) for rank in faulty_ranks)
    return tuple(
        CorruptionEvidence(cause=cause, reaction=reaction, evict=may_replace, attributed=True, trusted=trusted)
        for cause in causes
    )


def _start_of_job(view: StoreView) -> tuple[int, int] | None:
    """Return the key of the checkpoint from which this job began, or None if it began the training."""
    first_plan = view.get(Plan, 1)
    if first_plan is None or not first_plan.recovery_step:
        return None
    return first_plan.recovery_step, first_plan.recovery_origin


def may_be_corrupt(view: StoreView, newest: Plan, cause: Cause | None, state: ResumePoint | None) -> bool:
    """Return whether the state that would be restored after corruption is not known to precede the fault.

    Args:
        view: The records read from the store.
        newest: The newest committed plan.
        cause: The first cause of the failure, if any.
        state: What the next generation could restore.
    """
    if cause is None or cause.failure_class != "silent_corruption" or newest.group is not None:
        return False
    return state is not None and state.step > 0 and (state.is_suspect or newest_trusted(view, newest) is None)


def is_young(view: StoreView, run_ms: int) -> bool:
    """Return whether the training has begun in this job, and so recently that repeating it costs little."""
    first_plan = view.get(Plan, 1)
    return first_plan is not None and not first_plan.recovery_step and run_ms <= MAX_REPEATED_MS


def may_start_over(view: StoreView, run_ms: int) -> bool:
    """Return whether the program may start without a snapshot, because it is young or has its own checkpoints."""
    has_checkpoints = any(view.get(UserCheckpointUse, use) is not None for use in ("saved", "loaded"))
    return has_checkpoints or is_young(view, run_ms)


def evidence_from_worker(
    difference: ReplicasDiverged, reporter: Member, *, rank: int, local_rank: int, pid: int
) -> CorruptionEvidence:
    """Convert a local worker's mismatch report into evidence. A worker never accuses another rank.

    Args:
        difference: The worker's report.
        reporter: The worker's agent, which publishes the evidence.
        rank: The worker's rank.
        local_rank: The worker's local rank.
        pid: The worker's process id.
    """
    subject = _describe_subject(difference.check, difference.what)
    reaction: Literal["recover", "report"] = "recover" if difference.leaves else "report"
    if difference.check == "once":
        return CorruptionEvidence(
            cause=_unattributed_cause(reporter, _describe_transient((difference.rank,), subject), difference.step),
            reaction="report",
        )
    verdict = blame(difference.groups)
    if not verdict.attributed:
        return CorruptionEvidence(
            cause=_unattributed_cause(
                reporter, _describe_tie(difference.groups, subject, difference.step), difference.step
            ),
            reaction=reaction,
        )
    cause = _unattributed_cause(reporter, f"differs from {format_ranks(verdict.right)} in {subject}", difference.step)
    cause = replace(
        cause, node_id=reporter.node_id, incarnation=reporter.incarnation, rank=rank, local_rank=local_rank, pid=pid
    )
    return CorruptionEvidence(cause=cause, reaction=reaction, evict=difference.leaves, attributed=True)


def _suspects(groups: Sequence[Sequence[int]], plan: Plan, local_world_size: int) -> tuple[Suspect, ...]:
    """Return the ranks of all groups, with the nodes on which they run."""
    node_by_slot = {node.slot: node.node_id for node in plan.active}
    suspects = []
    for group in groups:
        for rank in group:
            slot = rank // local_world_size
            if slot in node_by_slot:
                suspects.append(Suspect(node_id=node_by_slot[slot], rank=rank))
    return tuple(suspects)


def _describe_transient(affected_ranks: Sequence[int], subject: str) -> str:
    return (
        f"{format_ranks(affected_ranks)} got two different results in {subject}, "
        "but the mismatch did not recur; no rank is blamed"
    )


def _describe_tie(groups: Sequence[Sequence[int]], subject: str, step: int) -> str:
    sides = " against ".join(map(format_ranks, groups))
    return f"mismatch of {sides} in {subject}, after step {step}: cannot determine which is wrong"


def _replaced_for_tiebreak(plan: Plan, previous_plan: Plan | None) -> ActiveNode | None:
    """Return the node that ``plan`` replaced to break a tie between two mismatching replicas, or None."""
    if previous_plan is None or plan.failure_class != "silent_corruption" or plan.verdict != "inconclusive":
        return None
    changed = [old for old, new in zip(previous_plan.active, plan.active, strict=False) if old != new]
    if len(changed) != 1:
        return None
    return changed[0]


def _describe_subject(check: str, part: str, nonfinite_ranks: Sequence[int] = ()) -> str:
    """Describe the values that were compared, for use in a message."""
    if check in ("state", "again"):
        if nonfinite_ranks:
            return "non-finite parameters"
        return "parameters or optimizer state"
    module_name, _, _ = part.partition("|")
    return f"the output of {module_name} for the same inputs"


def _one_per_node(faulty_ranks: tuple[int, ...], plan: Plan, local_world_size: int) -> list[int]:
    """Return the lowest faulty rank of each node."""
    lowest_by_slot: dict[int, int] = {}
    for rank in sorted(faulty_ranks):
        slot = rank // local_world_size
        if slot < len(plan.active):
            lowest_by_slot.setdefault(slot, rank)
    return list(lowest_by_slot.values())


def _unattributed_cause(reporter: Member, detail: str, step: int, suspects: tuple[Suspect, ...] = ()) -> Cause:
    """Build a ``silent_corruption`` cause that blames no node.

    Args:
        reporter: The agent that publishes the evidence.
        detail: A description of the mismatch.
        step: The step at which the mismatch was found.
        suspects: The mismatching ranks, if a tiebreaker is needed.
    """
    return Cause(
        failure_class="silent_corruption",
        node_id="",
        incarnation="",
        host=reporter.host,
        detail=detail,
        step=step,
        suspects=suspects,
    )
