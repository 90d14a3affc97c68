"""Build ``Plan`` records: the slot assignment, the snapshot to restore, and the reason shown to the user.

``recovery.py`` analyzes the failure. The only decision made here is how long to wait for more evidence.
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.groups import group_view
from lmres.rendezvous.protocol.plan import (
    Action,
    ActiveNode,
    Cause,
    FailureStreak,
    Fallback,
    Outage,
    Plan,
    Quarantined,
    Strike,
    format_names,
)
from lmres.rendezvous.protocol.planner import network, numerical_faults
from lmres.rendezvous.protocol.planner.blame import ObservedFault
from lmres.rendezvous.protocol.planner.fallback import is_reshard_refusal, is_verification_failure
from lmres.rendezvous.protocol.planner.resume import ResumePoint
from lmres.rendezvous.protocol.planner.spares import readmit_advice
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges, Vacancy, active_node, nodes_to_replace
from lmres.rendezvous.protocol.records import Member
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.failures import failure_traits

EvidenceWait = Literal["now", "brief", "window"]
"""How long to wait for more evidence before a commit: not at all, briefly, or for ``recovery.evidence_window_s``."""

RECENT_FAILURES = 5
"""A plan has the times of so many failures, from which the workers measure their current rate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryCase:
    """The planner's findings about one recovery, from which the next plan is built.

    Attributes:
        strikes: The strikes to store in the next plan.
        streak: The failure streak to store in the next plan.
        run_ms: The total duration of all generations so far.
        vacancies: The slots whose nodes must or should be replaced.
        state: What the nodes of the newest plan could restore, or None if snapshots are disabled.
        fallback: The next generation's resume strategy.
        first_fault: The first cause of the failure, or None if nothing failed.
        is_final: Whether the evidence requires a new plan, regardless of what is reported later.
        is_conclusive: Whether ``first_fault`` is known to be the cause.
        charged: The node whose worker was at fault, and which uses up one of torchrun's restarts.
        reverted: The slots to remove because the group failed right after growing.
        outage: The network failures since the last progress.
        pause_ms: The delay before the workers restart.
        checks_hosts: Whether the hosts run pairwise network checks first.
        low_progress_count: The number of consecutive restarts that each gained only a step or two.
        suspected_node: The value of ``Plan.suspected_node``.
        remark: An additional clause for the plan's reason.
    """

    strikes: tuple[Strike, ...]
    streak: FailureStreak
    run_ms: int
    vacancies: list[Vacancy]
    state: ResumePoint | None
    fallback: Fallback
    first_fault: ObservedFault | None = None
    is_final: bool = True
    is_conclusive: bool = True
    charged: ActiveNode | None = None
    reverted: tuple[Vacancy, ...] = ()
    outage: Outage | None = None
    pause_ms: int = 0
    checks_hosts: bool = False
    low_progress_count: int = 0
    suspected_node: str | None = None
    remark: str = ""

    @property
    def cause(self) -> Cause | None:
        return self.first_fault.cause if self.first_fault is not None else None


def case_without_failure(
    newest: Plan, generation_ms: int, state: ResumePoint | None, vacancies: list[Vacancy]
) -> RecoveryCase:
    """Create the ``RecoveryCase`` for a restart in which nothing has failed.

    Args:
        newest: The newest committed plan.
        generation_ms: How long the current generation has lasted.
        state: The resume point, or None if snapshots are disabled.
        vacancies: The slots whose nodes must or should be replaced.
    """
    run_ms = newest.run_ms + generation_ms
    fallback = Fallback(own_failure=newest.fallback.own_failure)
    return RecoveryCase(
        strikes=newest.strikes,
        streak=FailureStreak(),
        run_ms=run_ms,
        vacancies=vacancies,
        state=state,
        fallback=fallback,
    )


def recovery_plan(
    view: StoreView, newest: Plan, case: RecoveryCase, active: tuple[ActiveNode, ...], slots: SlotChanges
) -> Plan:
    """Build the next ``restart``, ``replace`` or ``shrink`` plan, still without a resume point and a plan id.

    Args:
        view: The records read from the store.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        active: The active nodes of the next generation.
        slots: The assignment of standbys to the vacant slots. The run continues without the slots that stay empty.
    """
    generation = newest.generation + 1
    vacated = (*slots.filled, *slots.empty, *slots.reverted)
    quarantined = _next_quarantined(view, newest, slots)
    quarantined_ids = {q.node_id for q in quarantined}
    dismissed = {v.node.node_id: v.reason for v in slots.filled if v.dismissed}
    unavailable = {*quarantined_ids, *dismissed, *(n.node_id for n in active)}
    is_refused = is_reshard_refusal(case.cause)
    blamed = (name for name, why in nodes_to_replace(view, newest).items() if why.failure_class == "silent_corruption")
    corrupt_nodes = {*(newest.corrupt_nodes or ()), *blamed}

    charged: tuple[str, ...] = ()
    if case.charged is not None and all(v.node.slot != case.charged.slot for v in vacated):
        charged = (case.charged.node_id,)

    cause = case.cause
    run_failures = newest.run_failures or 0
    failed_at_ms = newest.failed_at_ms
    if cause is not None:
        failure_class = cause.failure_class
        if failure_traits(failure_class).simulated_as:
            run_failures += 1
            failed_at_ms = (*(failed_at_ms or ()), case.run_ms)[-RECENT_FAILURES:]
    elif vacated:
        failure_class = vacated[0].failure_class
        cause = vacated[0].cause
    else:  # a planned restart, such as a rehearsal
        failure_class = "none"

    return Plan(
        generation=generation,
        from_generation=newest.generation,
        action=_action(slots),
        failure_class=failure_class,
        active=active,
        standby=tuple(m.node_id for m in view.usable_members() if m.node_id not in unavailable),
        quarantined=tuple(quarantined),
        reason=_reason(view, case, slots),
        recovery_source={str(n.slot): "none" for n in active},
        verdict="attributed" if case.is_conclusive else "inconclusive",
        cause=cause,
        charged=charged,
        dismissed=dismissed,
        strikes=tuple(s for s in case.strikes if s.node_id not in quarantined_ids),
        streak=case.streak,
        run_ms=case.run_ms,
        origin=newest.origin + 1,
        fallback=case.fallback,
        reshard_refused=newest.reshard_refused or (is_refused and not slots.reverted) or None,
        growth_refused=newest.growth_refused or (is_refused and bool(slots.reverted)) or None,
        outage=case.outage,
        pause_ms=case.pause_ms,
        checks_hosts=case.checks_hosts or None,
        crawls=case.low_progress_count or None,
        run_failures=run_failures or None,
        failed_at_ms=failed_at_ms,
        restarts_without_state=newest.restarts_without_state,
        skipped=newest.skipped,
        troubles=newest.troubles,
        suspected_node=case.suspected_node,
        corrupt_nodes=tuple(sorted(corrupt_nodes - quarantined_ids)) or None,
        early_restarts=newest.early_restarts,
        code=newest.code,
        rejected_until_step=newest.rejected_until_step,
    )


def _action(slots: SlotChanges) -> Action:
    if slots.empty or slots.reverted:
        return "shrink"
    if slots.filled:
        return "replace"
    return "restart"


def _next_quarantined(view: StoreView, newest: Plan, slots: SlotChanges) -> list[Quarantined]:
    """Return the quarantined nodes of the plan that follows ``newest``."""
    generation = newest.generation + 1
    faulty = nodes_to_replace(view, newest)
    recalled = {member.node_id for member in slots.chosen.values()}.intersection(view.reserve_ids())
    quarantined = [q for q in newest.quarantined if _is_still_quarantined(view, q) and q.node_id not in recalled]
    quarantined += [
        Quarantined(
            node_id=v.node.node_id,
            generation=generation,
            reason=v.reason,
            is_reserve=v.is_reserve,
            is_for_strikes=v.is_for_strikes,
        )
        for v in (*slots.filled, *slots.empty, *slots.reverted)
        if v.quarantine
    ]
    quarantined = [replace(q, is_reserve=False) if q.node_id in faulty else q for q in quarantined]

    handled = {q.node_id for q in quarantined} | {n.node_id for n in newest.active}
    for node_id, cause in sorted(faulty.items()):
        if node_id not in handled:  # blamed after another node had taken its slot
            reason = f"{node_id} was at fault ({cause.headline()})"
            quarantined.append(Quarantined(node_id=node_id, generation=generation, reason=reason))
    return quarantined


def _reason(view: StoreView, case: RecoveryCase, slots: SlotChanges) -> str:
    """Describe the failure, the slot changes and any restart delay, for the plan's reason.

    Args:
        view: The records read from the store.
        case: The recovery that is being planned.
        slots: The assignment of standbys to the vacant slots.
    """
    parts = []
    if case.cause and case.cause.headline() not in case.fallback.reason:
        parts.append(case.cause.headline())
    if case.remark:
        parts.append(case.remark)

    for v in slots.filled:
        replacement = slots.chosen[v.node.slot].node_id
        if v.node.node_id == replacement:
            parts.append(f"{replacement} has joined again, and keeps its place")
        elif v.node.node_id:
            parts.append(f"{replacement} takes the place of {v.node.node_id}: {v.reason}")
        else:
            parts.append(f"{replacement} fills a vacant place")
        if replacement in view.reserve_ids():
            parts.append(f"{replacement} was quarantined only for crashes or hangs, and there is no standby")
    has_one_node = view.config is not None and view.config.max_nodes == 1  # then no standby can ever join
    if not has_one_node:
        for v in slots.kept:
            parts.append(f"{v.node.node_id} keeps its place because there is no standby: {v.reason}")
    for v in slots.empty:
        parts.append(f"the remaining nodes continue without {v.node.node_id}, because there is no standby: {v.reason}")
    if slots.empty:
        parts[-1] += readmit_advice(view)
    if slots.reverted:
        names = format_names([v.node.node_id for v in slots.reverted])
        parts.append(f"the group failed after growing, so the remaining nodes continue without {names}")
        parts += [v.reason for v in slots.reverted if v.reason]

    if case.checks_hosts:
        parts.append("no faulty host was identified, so the hosts run pairwise network checks first")
    if case.pause_ms:
        if case.outage and case.outage.pause_ms and not case.fallback.hands_off:
            delay_reason = network.describe_outage(case.outage)
        else:
            delay_reason = "the failure recurred"
        parts.append(f"{delay_reason}, so the restart is delayed by {round(case.pause_ms / 1000, 1):g} s")
    return "; ".join(dict.fromkeys(parts))


def evidence_wait(view: StoreView, case: RecoveryCase, slots: SlotChanges) -> EvidenceWait:
    """Choose how long to delay the commit for more evidence, or for a standby if a slot is empty.

    A returning node may register just after another standby. The full window therefore also applies if a lost node's
    slot would go to a different node that joined after the loss.
    """
    if slots.empty or (case.first_fault is not None and case.first_fault.weight != "primary"):
        return "window"
    for vacancy in slots.filled:
        member = slots.chosen[vacancy.node.slot]
        joined_after_loss = view.revision_of(Member, member.node_id) > vacancy.since_revision > 0
        if joined_after_loss and member.node_id != vacancy.node.node_id:
            return "window"
    if case.cause is not None and case.cause.rank is not None:
        return "brief"
    return "now"


def _is_still_quarantined(view: StoreView, entry: Quarantined) -> bool:
    override = view.node_override(entry.node_id)
    is_readmitted = override is not None and override.kind == "readmit" and override.generation >= entry.generation
    return not is_readmitted


def active_nodes(members: list[Member]) -> tuple[ActiveNode, ...]:
    """Assign consecutive slots to the members, starting at 0."""
    return tuple(active_node(slot, member) for slot, member in enumerate(members))


def stop_plan(newest: Plan, generation_ms: int, reason: str, code: ExitCode, case: RecoveryCase | None = None) -> Plan:
    """Build the plan that stops the run.

    Args:
        newest: The newest committed plan.
        generation_ms: How long the current generation has lasted.
        reason: Why the run stops.
        code: The run's exit code.
        case: The failure that stops the run, or None if nothing failed.
    """
    cause = None
    streak = newest.streak
    if case is not None:
        cause = case.cause
        streak = case.streak

    plan = Plan(
        generation=newest.generation + 1,
        from_generation=newest.generation,
        action="stop",
        failure_class=cause.failure_class if cause is not None else "none",
        active=newest.active,
        quarantined=newest.quarantined,
        reason=reason,
        verdict="attributed" if case is None or case.is_conclusive else "inconclusive",
        cause=cause,
        strikes=newest.strikes,
        streak=streak,
        run_ms=newest.run_ms + generation_ms,
        origin=newest.origin + 1,
        exit_code=int(code),
        reshard_refused=newest.reshard_refused,
        skipped=newest.skipped,
        code=newest.code,
    )
    return with_plan_id(plan)


def merge_group_plans(view: StoreView, parts: Mapping[int, Plan], lead: int, *, heal_step: int | None = None) -> Plan:
    """Combine the plans of one or more replica groups into a plan for the whole run.

    Args:
        view: The records of the whole run.
        parts: The new plan of each affected group, by group number. Other groups keep their current plans.
        lead: The group whose action, cause and reason the combined plan adopts.
        heal_step: The current step of the groups that keep training and will heal the restarted ones, if any.
    """
    newest = view.newest_plan()
    lead_plan = parts[lead]
    generation = view.generation + 1
    group_size = len(lead_plan.active)
    if newest is None:
        generations = (generation,) * len(parts)
        nodes: dict[int, ActiveNode] = {}
        already_quarantined: tuple[Quarantined, ...] = ()
        skipped_ranges = []
    else:
        generations = tuple(generation if group in parts else old for group, old in enumerate(newest.generations))
        nodes = dict(enumerate(newest.active))
        already_quarantined = newest.quarantined
        skipped_ranges = list(newest.skipped)
    for part in parts.values():
        skipped_ranges += part.skipped
    skipped = numerical_faults.merge_step_ranges(skipped_ranges)

    group_plans = []
    sources = dict[str, str]()
    writers = dict[str, str]()
    for group, part in sorted(parts.items()):
        previous = group_view(view, group).newest_plan()
        starts = 0
        if previous is not None:
            starts = previous.starts or 0
        does_start = part.action != "stop" and all(n.node_id for n in part.active)
        if does_start:
            starts += 1
        group_plans.append(
            replace(
                part, generation=generation, group=group, starts=starts, skipped=skipped, standby=(), quarantined=()
            )
        )

        first_slot = group * group_size
        nodes |= {first_slot + n.slot: replace(n, slot=first_slot + n.slot) for n in part.active}
        heals = heal_step and does_start
        for local_slot, source in part.recovery_source.items():
            sources[str(first_slot + int(local_slot))] = "replica" if heals else source
        writers |= {f"{group}.{rank}": node_id for rank, node_id in part.writers.items()}

    active_ids = {n.node_id for n in nodes.values()}
    quarantined = _merge_quarantines(parts.values(), active_ids)
    for node_id, entry in quarantined.items():
        if entry not in already_quarantined:
            quarantined[node_id] = replace(entry, generation=generation)
    unavailable = active_ids.union(quarantined)

    reason = lead_plan.reason
    if len(parts) == 1 and newest is not None:
        reason = f"replica {lead}: {reason}"
    plan = Plan(
        generation=generation,
        from_generation=view.generation,
        action=lead_plan.action,
        failure_class=lead_plan.failure_class,
        active=tuple(nodes[slot] for slot in range(len(generations) * group_size)),
        standby=tuple(
            node_id
            for node_id in lead_plan.standby
            if node_id not in unavailable and view.preemption_notice(node_id) is None
        ),
        quarantined=tuple(quarantined.values()),
        reason=reason,
        recovery_step=heal_step or lead_plan.recovery_step,
        recovery_source=sources,
        trust=lead_plan.trust,
        verdict=lead_plan.verdict,
        cause=lead_plan.cause,
        charged=lead_plan.charged,
        dismissed=lead_plan.dismissed,
        exit_code=lead_plan.exit_code,
        steps_made=heal_step or lead_plan.steps_made,
        rehearsal=lead_plan.rehearsal,
        skipped=skipped,
        writers=writers,
        parts=tuple(group_plans),
        generations=generations,
        code=lead_plan.code,
        trial=lead_plan.trial,
        rejected_code=lead_plan.rejected_code,
    )
    return with_plan_id(plan)


def _merge_quarantines(parts: Iterable[Plan], active: Collection[str]) -> dict[str, Quarantined]:
    """Merge the quarantine lists of several replica groups, by node id.

    The lists can disagree: only one group may know that a reserve was blamed for a fault or was given a slot.
    """
    by_node: dict[str, Quarantined] = {}
    for part in parts:
        for entry in part.quarantined:
            if not entry.is_reserve:
                by_node[entry.node_id] = entry
            elif entry.node_id not in active:
                by_node.setdefault(entry.node_id, entry)
    return by_node


def with_plan_id(plan: Plan) -> Plan:
    """Return the plan with an id derived from its generation and a hash of its contents."""
    digest = hashlib.sha256(encode(plan).encode()).hexdigest()[:10]
    return replace(plan, plan_id=f"g{plan.generation}-{digest}")


def describe_set_aside(key: tuple[int, int]) -> str:
    step, _ = key
    return f"the state of step {step} is set aside in files"


def with_resume_point(plan: Plan, state: ResumePoint | None) -> Plan:
    """Add the snapshot to restore to a plan, and describe the resume in the plan's reason."""
    if state is None:
        return plan

    fallback = plan.fallback
    parts = []
    if plan.reason:
        parts.append(plan.reason)
    if fallback.reason:
        parts.append(fallback.reason)
        parts.append(
            f"the program starts without a snapshot, from its own newest checkpoint if any{state.unreported_note}"
        )
    else:
        parts.append(state.description)
        if state.is_finished:
            parts.append(
                "training already finished at that step, so only the code after the training loop runs, "
                "unless the loop was extended"
            )
        if fallback.failures and state.step:
            if is_verification_failure(plan.cause):
                strategy = "with a different resume strategy"
            elif fallback.direct:
                strategy = "at the first forward pass, without seeking the saved position in the training loop"
            else:
                strategy = "with a less strict search for the training loop"
            times = "twice" if fallback.failures > 1 else "once"
            parts.append(f"the resume failed {times} and is retried {strategy}")
    if plan.set_aside is not None:
        parts.append(describe_set_aside(plan.set_aside))
    if fallback.hands_off:
        parts.append(fallback.hands_off_text)

    return replace(
        plan,
        recovery_step=state.step,
        recovery_origin=state.from_origin,
        recovery_source=state.source,
        recovery_topology=state.topology or None,
        holders=state.holders,
        is_finished=state.is_finished or None,
        trust=state.trust,
        origin=state.origin,
        doubts=state.suspect_ranges,
        reason="; ".join(parts),
    )
