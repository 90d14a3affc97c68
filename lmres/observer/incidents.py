"""The incidents of a run: what failed, the evidence, the recovery plan, and how long the recovery took.

This module builds incidents from store records, and ``events`` builds them from the agents' event files. Both first
create a ``pending_incident`` from the evidence, and then complete it through ``with_plan``.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from typing import Literal

import msgspec

from lmres.observer.clocks import RunClocks
from lmres.observer.run import (
    decision_reason,
    ended_without_step,
    forecast_decisions,
    is_plan_due,
    recovery_reports,
    replica_state,
    run_state,
)
from lmres.rendezvous.phases import START_PART_ADVICE, merge_start_parts
from lmres.rendezvous.protocol.events import evidence_fields
from lmres.rendezvous.protocol.groups import group_view, group_views
from lmres.rendezvous.protocol.levels import RESTORED_LEVELS, VERIFICATION_KINDS, least_exact
from lmres.rendezvous.protocol.plan import Cause, Plan, Quarantined
from lmres.rendezvous.protocol.planner.decisions import Commit, Wait
from lmres.rendezvous.protocol.records import Evidence, Gone, LastOutput
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.hangs.report import HangReport, WorkerObservation
from lmres.system.stacks import program_frame

PENDING = "pending"
"""The value of ``Incident.action`` until a plan is committed."""

RecoveryOutcome = Literal["recovered", "restarted", "no_progress", "failed"]

MAX_MS = 10**12
"""Durations are clamped to this value, because a corrupted record can contain any number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramException:
    """An exception raised by the training program, with the last lines of its traceback."""

    type: str
    message: str
    last_lines: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """One piece of evidence in an incident.

    Attributes:
        headline: A one-line description of the fault.
        reporter: The node that reported the fault. Empty if the fault is known only from the plan.
        weight: ``primary`` for a likely root cause, ``secondary`` for a consequence of another failure, and otherwise
            ``ambiguous`` or ``unknown``.
        exit_status: The exit code of the process, or the negated signal number.
        output: The last lines that a crashed worker printed.
        first: Whether the plan names this fault as the cause of the incident.
        at_s: Seconds since the earliest evidence, or None if the clocks are not comparable.
    """

    failure_class: str
    headline: str
    reporter: str = ""
    weight: str = "unknown"
    node_id: str | None = None
    rank: int | None = None
    host: str | None = None
    pid: int | None = None
    exit_status: int | None = None
    step: int | None = None
    exception: ProgramException | None = None
    output: tuple[str, ...] = ()
    first: bool = False
    at_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerActivity:
    """What a worker was doing when a fault was reported.

    Attributes:
        phase_s: The time that the worker had spent in ``phase``.
        state: The process state from ``/proc/PID/stat``.
        last: A description of the last collective that the worker entered.
        stack: The main thread's stack, outermost frame first. Empty if the program had already ended, for example with
            an exception.
    """

    rank: int
    node_id: str
    step: int | None
    phase: str
    phase_s: float | None
    state: str
    last: str
    stack: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SlotChange:
    """The node that holds a slot before and after a plan. An empty string means vacant, and None means unknown."""

    slot: int
    before: str | None
    after: str


@dataclass(frozen=True, slots=True, kw_only=True)
class NodePhases:
    """One node's report on a recovery. See ``Recovered`` for the fields that are not listed here.

    Attributes:
        phases: The duration of each recovery phase in seconds.
        at_s: Seconds from the earliest evidence to the end of the recovery. Set only when built from a
            ``recovery_completed`` event.
    """

    node_id: str
    phases: dict[str, float | None]
    at_s: float | None = None
    level: str = ""
    reason: str = ""
    steps_lost: int | None = None
    healed_from: int | None = None
    verified: str = "none"
    start_parts: dict[str, float] | None = None
    step_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LargestPart:
    """The slowest part of the workers' startup, with advice on how to shorten it."""

    part: str
    time_s: float
    advice: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Incident:
    """A failure or a planned restart, together with its evidence, its plan and the outcome of the recovery.

    Attributes:
        id: The generation that the plan starts.
        action: The plan's action, or ``PENDING``.
        cause: The headline of the first cause, or the reason if there is no such evidence.
        reason: The planner's explanation of the plan, or of why there is no plan yet.
        plan_at_s: Seconds from the earliest evidence to the plan. Set only when built from events.
        total_s: The time from the failure to the first step of the new workers, on the slowest node.
        cost_s: ``total_s`` plus the usual duration of the other repeated steps. None if one of these is not known.
        moves: The node in each affected slot, before and after the plan.
        quarantined: The nodes that this plan newly quarantined.
        charged: The nodes on which the restart counts against ``--max-restarts``.
        phases: Each node's recovery report.
        run_s: Seconds from the start of the run to the plan. None if built from events that lack the first plan.
        time: The Unix time of the plan, if it is known.
        failure_time: The Unix time at which training was interrupted, if it is known. This is the time to display.
        replica: In quorum mode, the replica group that the plan applies to, or None if it applies to all.
        rank0_output: The last lines that rank 0 printed.
        result: ``recovered`` if the workers restored the training state, ``restarted`` if they train without it,
            ``no_progress`` if they restored it but failed again before a new step, and ``failed`` if the next plan came
            before they completed any step. None until one of these is known.
        level: The lowest resume level of all nodes.
        level_reason: Why the level is not ``exact``.
        steps_lost: The steps lost since the last failure of a generation that trained, so failed recovery attempts are
            included.
        healed_from: The replica group that donated the training state.
        newcomers: The nodes that were added, if the incident is a scale-up rather than a failure.
        verified: What all nodes compared with the run before the failure: ``weights``, ``batches`` or ``none``. None
            until a node has reported.
        decision: The reason without the text that repeats the evidence, for views that show both.
        recovery_step: The step that the plan restores, or None without a plan.
        code_version: The number of the code version that runs after the plan, or None without a plan.
        update: Whether the plan starts that version because of ``lmres update``.
        changed: The files that the update changes.
        rejected_version: The number of the code version that the plan rolls back.
        job: The number of the job, if it is not the run's newest.
        is_job_lost: Whether this stands for the end of a job that has recorded none. Its time is that of the job's last
            record.
        least_steps_lost: For a lost job, a lower bound for the lost steps, if one is known.
    """

    id: int
    action: str
    failure_class: str
    cause: str
    reason: str
    evidence: tuple[Observation, ...]
    workers: tuple[WorkerActivity, ...]
    verdict: str | None = None
    plan_id: str | None = None
    plan_at_s: float | None = None
    total_s: float | None = None
    moves: tuple[SlotChange, ...] = ()
    standby: tuple[str, ...] = ()
    quarantined: tuple[Quarantined, ...] = ()
    charged: tuple[str, ...] = ()
    dismissed: dict[str, str] = field(default_factory=dict)
    exit_code: int | None = None
    phases: tuple[NodePhases, ...] = ()
    run_s: float | None = None
    time: float | None = None
    replica: int | None = None
    rank0_output: tuple[str, ...] = ()
    result: RecoveryOutcome | None = None
    level: str | None = None
    level_reason: str = ""
    steps_lost: int | None = None
    rehearsal: bool = False
    rollback: bool = False
    healed_from: int | None = None
    newcomers: tuple[str, ...] = ()
    verified: str | None = None
    largest_part: LargestPart | None = None
    decision: str = ""
    recovery_step: int | None = None
    code_version: int | None = None
    update: bool = False
    changed: tuple[str, ...] = ()
    rejected_version: int | None = None
    job: int | None = None
    failure_time: float | None = None
    cost_s: float | None = None
    is_job_lost: bool = False
    least_steps_lost: int | None = None

    @property
    def kind(self) -> str:
        """The category to display: the failure class, or the kind of a planned restart, such as ``update``."""
        if self.is_job_lost:
            return "job_lost"
        if self.action == "stop" and self.failure_class == "none":
            return "stop"
        if self.newcomers:
            return "growth"
        if self.rehearsal:
            return "rehearsal"
        if self.rollback:
            return "rollback"
        if self.rejected_version is not None:
            return "update_rolled_back"
        if self.update:
            return "update" if self.failure_class == "none" else "update_retried"
        return self.failure_class

    @property
    def name(self) -> str:
        """The id to display, which is ``REPLICA.ID`` for a single replica group, and ``JOB:ID`` in an earlier job."""
        name = str(self.id) if self.replica is None else f"{self.replica}.{self.id}"
        return name if self.job is None else f"{self.job}:{name}"

    @property
    def starts_workers(self) -> bool:
        return self.action not in ("stop", PENDING) and all(move.after for move in self.moves)


def pending_incident(
    generation: int,
    reason: str,
    evidence: tuple[Observation, ...],
    worker_observations: Iterable[tuple[str, WorkerObservation]],
    output: tuple[str, ...],
    replica: int | None,
) -> Incident:
    """Create an incident that has evidence but no plan yet.

    Args:
        generation: The generation that the incident's plan will start.
        reason: The plan's reason, or why there is no plan.
        evidence: The reported faults. Without any, the incident is classified as a drain.
        worker_observations: What the workers were doing, as ``(node id, observation)`` pairs.
        output: The last lines that rank 0 printed.
        replica: The affected replica group, or None for the whole run.
    """
    if evidence:
        first_cause = next((observation for observation in evidence if observation.first), evidence[0])
        failure_class = first_cause.failure_class
        cause = first_cause.headline
    else:
        failure_class = "drain"
        cause = reason

    workers = [_worker_activity(node_id, observation) for node_id, observation in worker_observations]
    workers.sort(key=lambda worker: worker.rank)
    return Incident(
        id=generation,
        action=PENDING,
        failure_class=failure_class,
        cause=cause,
        reason=reason,
        evidence=evidence,
        workers=tuple(workers),
        rank0_output=output,
        replica=replica,
        decision=_strip_evidence(reason, evidence),
    )


def _strip_evidence(reason: str, evidence: Iterable[Observation]) -> str:
    """Remove from a plan's reason what the evidence already says.

    A reason names a failure by its headline, or by the headline's detail in parentheses. This function depends on the
    format of ``Cause.headline``.
    """
    for observation in evidence:
        headline = observation.headline
        if not headline:
            continue
        _location, _, detail_and_step = headline.partition("): ")
        detail = re.sub(r"(; last seen at| after) step \d+$", "", detail_and_step)
        reason = reason.replace(f" ({headline})", "")
        reason = reason.replace(f" ({detail})", "")
        reason = reason.replace(f"{headline}; ", "", 1)
        reason = reason.replace(headline, "see the evidence")
    return reason


def with_plan(
    pending: Incident,
    plan: Plan,
    previous_plan: Plan | None,
    phases: tuple[NodePhases, ...],
    slots: Collection[int],
    *,
    has_failed: bool,
    next_plan: Plan | None,
) -> Incident:
    """Complete a pending incident with its plan and the outcome of the recovery.

    The caller sets the timestamps, because store records and events provide different ones.

    Args:
        pending: The result of ``pending_incident``.
        plan: The committed plan.
        previous_plan: The preceding plan, or None if unknown.
        phases: The recovery reports received so far.
        slots: The slots of the replica group that the plan applies to. Empty means all slots.
        has_failed: Whether the plan's generation ended without completing a step.
        next_plan: The following plan, or None if there is none or the run has replica groups.
    """
    active = [node for node in plan.active if node.slot in slots or not slots]
    worst = least_exact(phases)
    result: RecoveryOutcome | None = None
    level = None
    level_reason = ""
    if worst is not None:
        # An unknown level counts as a recovery, unless a reason says that the workers have reported no resume.
        if worst.level in RESTORED_LEVELS or not (worst.level or worst.reason):
            result = "no_progress" if _failed_before_new_step(plan, next_plan) else "recovered"
        else:
            result = "restarted"
        level = worst.level or None
        level_reason = worst.reason
    elif has_failed and all(node.node_id for node in active):
        result = "failed"

    previous_nodes: dict[int, str] = {}
    already_quarantined: set[str] = set()
    if previous_plan is not None:
        previous_nodes = {node.slot: node.node_id for node in previous_plan.active}
        already_quarantined = {node.node_id for node in previous_plan.quarantined}
    moves = (SlotChange(slot=node.slot, before=previous_nodes.get(node.slot), after=node.node_id) for node in active)

    totals_s = (node.phases.get("total_s") for node in phases)
    total_s = max((total_s for total_s in totals_s if total_s is not None), default=None)  # all wait for the slowest
    steps_lost = max((node.steps_lost for node in phases if node.steps_lost is not None), default=None)
    verified = (node.verified if node.verified in VERIFICATION_KINDS else "none" for node in phases)
    return replace(
        pending,
        action=plan.action,
        failure_class=plan.failure_class,
        cause=next((observation.headline for observation in pending.evidence if observation.first), plan.reason),
        verdict=plan.verdict,
        plan_id=plan.plan_id,
        total_s=total_s,
        cost_s=_cost_s(total_s, steps_lost, phases),
        moves=tuple(moves),
        standby=plan.standby,
        quarantined=tuple(node for node in plan.quarantined if node.node_id not in already_quarantined),
        charged=plan.charged,
        dismissed=plan.dismissed,
        exit_code=plan.exit_code,
        phases=phases,
        rehearsal=plan.rehearsal,
        rollback=bool(plan.rollback),
        healed_from=next((node.healed_from for node in phases if node.healed_from is not None), None),
        newcomers=plan.newcomers,
        result=result,
        level=level,
        level_reason=level_reason,
        steps_lost=steps_lost,
        verified=max(verified, key=VERIFICATION_KINDS.index, default=None),
        largest_part=_largest_start_part(phases),
        recovery_step=plan.recovery_step,
        code_version=plan.code_version.number,
        update=plan.trial is not None,
        changed=plan.code_version.changed if plan.trial is not None else (),
        rejected_version=plan.rejected_code.number if plan.rejected_code is not None else None,
    )


def _failed_before_new_step(plan: Plan, next_plan: Plan | None) -> bool:
    """Return whether the workers that ``plan`` has restarted after a failure failed again, without getting further."""
    if next_plan is None or {plan.failure_class, next_plan.failure_class} & {"none", "drain"}:
        return False
    return 0 < next_plan.steps_made <= plan.steps_made


def _cost_s(total_s: float | None, steps_lost: int | None, phases: Iterable[NodePhases]) -> float | None:
    """Return the time from a failure until training is back at the step of that failure. ``total_s`` has one step."""
    if total_s is None or steps_lost is None or steps_lost <= 1:
        return total_s
    step_s = max((node.step_s or 0.0 for node in phases), default=0.0)
    return round(min(total_s + min(steps_lost - 1, MAX_MS) * step_s, MAX_MS / 1000), 3) if step_s > 0 else None


def with_times(incident: Incident, plan_time: float | None, assumed_delay_s: float) -> Incident:
    """Set the times of an incident's plan and of its failure.

    Args:
        incident: The result of ``with_plan``.
        plan_time: The Unix time of the plan, if it is known.
        assumed_delay_s: The time from the failure to the plan, for use until the nodes have reported it. Their reports
            also include any wait for a standby.
    """
    if plan_time is None:
        return incident
    delays_s = ((node.phases.get("detect_s") or 0.0) + (node.phases.get("decide_s") or 0.0) for node in incident.phases)
    return replace(incident, time=plan_time, failure_time=round(plan_time - max(delays_s, default=assumed_delay_s), 3))


def _largest_start_part(phases: Iterable[NodePhases]) -> LargestPart | None:
    durations_s = merge_start_parts(node.start_parts or {} for node in phases)
    if not durations_s:
        return None
    part = max(durations_s, key=durations_s.__getitem__)
    return LargestPart(part=part, time_s=durations_s[part], advice=START_PART_ADVICE[part])


def _worker_activity(node_id: str, observation: WorkerObservation) -> WorkerActivity:
    last_per_group = (group.recent[-1] for group in observation.groups if group.recent)
    collective = max(last_per_group, key=lambda collective: collective.step, default=None)
    last_collective = ""
    if collective is not None:
        last_collective = f"{collective.op} number {collective.number} {collective.shape}".rstrip()

    step = None
    phase = ""
    phase_s = None
    if not observation.blind:
        step = observation.step
        phase = observation.phase
        phase_s = min(observation.phase_ms, MAX_MS) / 1000

    return WorkerActivity(
        rank=observation.rank,
        node_id=node_id,
        step=step,
        phase=phase,
        phase_s=phase_s,
        state=observation.state,
        last=last_collective,
        stack=observation.stack if program_frame(observation.stack) else (),
    )


# -- Incidents from store records --------------------------------------------------------------------------------------


def incidents_of_run(view: StoreView) -> list[Incident]:
    """Build the incidents from a run's store records, oldest first. The newest ones may not have a plan yet."""

    def build_incidents() -> list[Incident]:
        oldest_generation = max(1, view.removed_generation)
        incidents = [
            _planned_incident(view, plan) for plan in view.plans_after(0) if plan.from_generation >= oldest_generation
        ]
        for group_records in group_views(view):
            pending = _unplanned_incident(view, group_records)
            if pending is not None:
                incidents.append(pending)
        return incidents

    return list(view.memoize("incidents", build_incidents))


def on_displayed_clock(incidents: Iterable[Incident], clocks: RunClocks) -> list[Incident]:
    """Convert the times of incidents from the run's reference clock to the displayed clock."""

    def convert(time: float | None) -> float | None:
        return None if time is None else time - clocks.reference_ahead_s

    return [replace(each, time=convert(each.time), failure_time=convert(each.failure_time)) for each in incidents]


def _planned_incident(view: StoreView, plan: Plan) -> Incident:
    parts = plan.parts or (plan,)
    part = next((candidate for candidate in parts if candidate.cause == plan.cause), parts[0])
    group_records = group_view(view, part.group)
    replica = part.group if len(parts) == 1 else None
    slots: Collection[int] = ()
    if replica is not None:
        slots = range(part.first_slot, part.first_slot + len(part.active))

    reports = recovery_reports(view, plan.generation)
    phases = tuple(msgspec.convert(report, NodePhases, from_attributes=True) for report in reports)
    plan_revision = view.revision_of(Plan, plan.generation)
    pending = _incident_from_records(
        group_records, part.from_generation, plan.cause, plan_revision, plan.generation, plan.reason, replica
    )

    previous_plan = view.get(Plan, plan.from_generation)
    has_failed = ended_without_step(group_records, plan.generation)
    next_plan = None if plan.parts else view.get(Plan, plan.generation + 1)
    incident = with_plan(pending, plan, previous_plan, phases, slots, has_failed=has_failed, next_plan=next_plan)
    detect_ms = plan.cause.detect_ms if plan.cause is not None else None
    incident = with_times(incident, plan.time, min(max(0, detect_ms or 0), MAX_MS) / 1000)
    return replace(incident, run_s=min(part.run_ms, MAX_MS) / 1000)


def removed_incident_count(view: StoreView) -> int:
    """Return the number of older incidents that were deleted from the store."""
    return max(0, view.removed_generation - 1)


def _unplanned_incident(view: StoreView, group_records: StoreView) -> Incident | None:
    """Return the group's incident that still awaits a plan, if any. A lost replica may never get a plan."""
    decisions = forecast_decisions(view)
    generation = group_records.generation
    decision = decisions.get(group_records.group)
    is_lost = group_records.group is not None and replica_state(view, group_records) == "lost"
    needs_plan = any(evidence.reaction != "report" for evidence in group_records.evidence(generation))
    is_waiting = isinstance(decision, Wait) and (decision.for_standby or needs_plan)
    is_ending = run_state(view).name == "stopping" and not needs_plan
    expects_plan = (is_waiting or is_plan_due(decision)) and not is_ending
    is_open = bool(generation) and not view.is_over and expects_plan
    if not is_lost and not is_open:
        return None

    cause = None
    if isinstance(decision, Commit):
        cause = decision.plan.cause
    reason = decision_reason(decision) or decision_reason(decisions[None]) or "the run ends without this replica"
    return _incident_from_records(
        group_records, generation, cause, view.revision, view.generation + 1, reason, group_records.group
    )


def _incident_from_records(
    view: StoreView,
    generation: int,
    cause: Cause | None,
    max_revision: int,
    incident_id: int,
    reason: str,
    replica: int | None,
) -> Incident:
    """Build a pending incident from a generation's evidence and lost nodes, in order of arrival at the store.

    Args:
        view: The records of the affected worker group.
        generation: The generation that the incident ended.
        cause: The cause named by the plan, if any.
        max_revision: Nodes that were lost after this store revision are ignored.
        incident_id: The generation that the incident's plan starts.
        reason: The plan's reason, or why there is no plan.
        replica: The affected replica group, or None for the whole run.
    """
    evidence = sorted(view.scan(Evidence, generation), key=lambda pair: pair[0].create_revision)
    # Only evidence from the first reporter's host gets a time offset, because hosts' clocks are not comparable.
    boot_id = next((report.boot_id for _, report in evidence), "")
    start_ms = min((report.at_ms for _, report in evidence if report.boot_id == boot_id), default=0)

    by_revision: list[tuple[int, Observation]] = []
    for entry, report in evidence:
        at_s = None
        if boot_id and report.boot_id == boot_id:
            at_s = min(report.at_ms - start_ms, MAX_MS) / 1000
        observation = _observation(report.cause, report.reporter, report.weight, first=report.cause == cause, at_s=at_s)
        by_revision.append((entry.create_revision, observation))

    plan = view.get(Plan, generation)
    if plan is not None:
        for node in plan.active:
            gone = view.get(Gone, node.node_id)
            revision = view.revision_of(Gone, node.node_id)
            if gone is not None and gone.incarnation == node.incarnation and revision <= max_revision:
                is_cause = cause is not None and cause.rank is None and cause.incarnation == node.incarnation
                by_revision.append((revision, _observation(view.gone_cause(gone), gone.by, "primary", first=is_cause)))

    if cause is not None and not any(observation.first for _, observation in by_revision):
        # The node rejoined and left again, which overwrote its Gone record. Use the cause stored in the plan.
        by_revision.append((max_revision, _observation(cause, "", "primary", first=True)))

    by_revision.sort(key=lambda pair: pair[0])
    observations = tuple(observation for _, observation in by_revision)
    hang_reports = view.by_node(HangReport, generation).values()
    workers = ((report.node_id, worker) for report in hang_reports for worker in report.workers)
    output = next((record.lines for record in view.by_node(LastOutput, generation).values()), ())
    return pending_incident(incident_id, reason, observations, workers, output, replica)


def _observation(cause: Cause, reporter: str, weight: str, *, first: bool, at_s: float | None = None) -> Observation:
    """Convert a stored ``Cause`` to an ``Observation``.

    Args:
        cause: The fault.
        reporter: The node that reported the fault, or an empty string.
        weight: See ``Observation.weight``.
        first: Whether the plan names this fault as the cause of the incident.
        at_s: Seconds since the earliest evidence, if known.
    """
    fields = {
        **evidence_fields(cause, weight, reporter),
        "failure_class": cause.failure_class,
        "headline": cause.headline(),
        "node_id": cause.node_id,
        "rank": cause.rank,
        "first": first,
        "at_s": at_s,
    }
    return msgspec.convert(fields, Observation)
