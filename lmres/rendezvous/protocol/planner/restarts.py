"""Plan restarts without a failure: rehearsals, rollbacks, and the steps that they share with ``growth.py``.

Each restart begins with a request in the store (``RestartRequest``). A decider answers with either a plan or a record
that declines the request, in which case the workers continue. Each of the two writes is conditional on the other's key,
so only one can succeed.

A *rehearsal* tests the resume before it is needed. It is requested by the operator or by ``recovery.rehearse_at_step``.
All workers capture the same step (``pausing``) and run a few more. The plan restores the captured step, so the extra
steps are repeated and verified. In ``mode: quorum``, one replica group leaves and rejoins instead (``replicas.py``).

A *rollback* returns the run to an older step, for example after a loss spike. The workers are not paused first, because
their further steps are discarded anyway, and a state with NaN cannot be captured. The plan sets the newest snapshot
aside in files, and excludes all snapshots after the target step with a ``SuspectStepRange``, which later plans inherit.
A new job does not see these plans, so the vault of slot 0 also marks the affected checkpoints as banned
(``gemini.vault.persisting``).
"""

from dataclasses import replace
from typing import TypeVar

from lmres.gemini.protocol.inventory import SnapshotKey, newest_first
from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import ActiveNode, CodeVersion, Plan, format_names
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.planner.numerical_faults import describe_skipped, merge_step_ranges
from lmres.rendezvous.protocol.planner.planning import (
    case_without_failure,
    recovery_plan,
    with_plan_id,
    with_resume_point,
)
from lmres.rendezvous.protocol.planner.resume import Checkpointing, InventoryReports, ResumePoint, choose_resume_point
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges
from lmres.rendezvous.protocol.records import (
    Done,
    Rehearsal,
    RehearsalDeclined,
    RestartRequest,
    ResumeWarning,
    Rollback,
    Update,
)
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import pluralize

Request = TypeVar("Request", Rehearsal, Rollback)
POLICY_REHEARSAL_NUMBER = 0
"""The request number of the ``recovery.rehearse_at_step`` rehearsal. The operator's requests are numbered from 1."""
_MAX_LISTED = 20
_AWAITS_UPDATE = "the run is waiting for lmres update"


def pending_request(view: StoreView, kind: type[Request]) -> Request | None:
    """Return the operator's open request of this kind, or None. A decline or a newer plan closes a request."""
    request = view.get(kind)
    if request is None or request.generation != view.generation or decline_reason(view, request) is not None:
        return None
    return request


def decline_reason(view: StoreView, request: Rehearsal | Rollback) -> str | None:
    """Return why the request was declined, or None if it was not."""
    record_type = type(request.declined(""))
    declined = view.get(record_type, request.number)
    if declined is None:
        return None
    return declined.reason


def next_version_number(view: StoreView, newest: Plan) -> int:
    """Return a code version number that no plan has used, not even for a version that was rolled back."""
    number = newest.code_version.number + 1
    last_update = view.get(Update)
    if last_update is None:
        return number
    next_plan = view.get(Plan, last_update.generation + 1)  # may have been pruned
    is_unused = last_update.generation == newest.generation or (next_plan is not None and next_plan.trial is None)
    return max(number, last_update.version if is_unused else last_update.version + 1)


def version_from_disk(view: StoreView, newest: Plan, step: int) -> CodeVersion:
    """Return a code version that no node has staged, so that the workers read the files on disk."""
    return CodeVersion(
        number=next_version_number(view, newest), from_step=step, arguments=newest.code_version.arguments
    )


def resume_problem(view: StoreView, newest: Plan) -> str:
    """Return the workers' warning that the run could not continue from a snapshot, or an empty string."""
    warnings = view.by_node(ResumeWarning, newest.generation).values()
    return next((record.warning for record in warnings if record.is_blocking), "")


def pause_blocked_reason(view: StoreView, newest: Plan, checkpointing: Checkpointing) -> str:
    """Return why the workers cannot pause and restart without losing steps, or an empty string if they can."""
    if not checkpointing.enabled:
        return "the state is not protected: no policy is given, or it sets checkpoint.enabled: false"
    if view.awaited_update() is not None:
        return _AWAITS_UPDATE
    if newest.fallback.stays_unprotected:
        return "the state is not protected: the workers run without lmres, because the same failure kept recurring"
    if view.by_node(Done, newest.generation):
        return "the program has already ended on some nodes"
    return pausing.failure_reason(view, newest) or resume_problem(view, newest)


def paused_state(
    context: PlannerContext, newest: Plan, active: tuple[ActiveNode, ...], purpose: str
) -> ResumePoint | Wait | str:
    """Pause all workers at the same step, and find the resume point for exactly that step.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        active: The active nodes of the next generation.
        purpose: Why the workers pause, for status messages.

    Returns:
        The resume point, a ``Wait`` for the pause or the inventories, or a string that explains why the restart must be
        declined.
    """
    if unpaused := pausing.unpaused_nodes(context.view, newest):
        if wait := context.wait_for_pause(newest, purpose):
            return wait
        return f"the workers on {format_names(unpaused)} did not pause and take a snapshot in time"
    silent_standbys = context.observed.silent - {n.node_id for n in newest.active}
    if wait := context.wait_for_inventories(silent_standbys):
        return replace(wait, pause=True)

    step = pausing.target_step(context.view, newest)
    state = context.resume_point(newest, active)
    if state is None or state.step != step:
        return f"the state is not protected: step {step} could not be restored by all ranks"
    return state


def planned_restart(
    context: PlannerContext, newest: Plan, active: tuple[ActiveNode, ...], state: ResumePoint, reason: str
) -> Plan:
    """Build the plan for a restart without a failure. ``commit`` adds the resume point and the plan id.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        active: The active nodes of the next generation.
        state: The snapshot to restore.
        reason: Why the workers restart.
    """
    case = case_without_failure(newest, context.observed.generation_ms, state, [])
    plan = recovery_plan(context.view, newest, case, active, SlotChanges())
    return replace(plan, reason=reason, steps_made=state.step)


def commit(request: RestartRequest, plan: Plan, state: ResumePoint | None) -> Commit:
    """Return the decision that fulfills a restart request with this plan and resume point.

    The workers stay paused until the commit, except in a rollback, which never pauses them.
    """
    return Commit(
        plan=with_plan_id(with_resume_point(plan, state)), settle="now", pause=not plan.rollback, request=request
    )


def decline(context: PlannerContext, newest: Plan, request: RestartRequest, reason: str) -> Wait:
    """Return a ``Wait`` with the record that declines a restart request.

    Paused workers stay paused until the record is written, because another decider may still commit a plan first.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        request: The request to decline.
        reason: Why the restart is not possible.
    """
    is_paused = not isinstance(request, Rollback) and pausing.max_step_limit(context.view, newest) > 0
    return Wait(reason="training is running", pause=is_paused, record=request.declined(reason))


# -- rehearsals --------------------------------------------------------------------------------------------------------


def scheduled_rehearsal_step(view: StoreView, newest: Plan, at_step: int | None) -> int | None:
    """Return ``at_step`` if the rehearsal that the policy schedules for that step is still pending, otherwise None.

    It happens at most once per run, and is skipped if the run has already restarted or resumed at or after that step.
    """
    if (
        at_step is None
        or newest.recovery_step >= at_step
        or view.get(RehearsalDeclined, POLICY_REHEARSAL_NUMBER) is not None
    ):
        return None
    if any(max(plan.steps_made, plan.recovery_step) >= at_step for plan in view.plans_after(0)):
        return None
    return at_step


def due_rehearsal(view: StoreView, newest: Plan, at_step: int | None, step: int) -> Rehearsal | None:
    """Return the requested or scheduled rehearsal that should run now, or None.

    Args:
        view: The records read from the store.
        newest: The newest committed plan.
        at_step: The step of the policy's pending rehearsal, if any.
        step: The newest step that the workers have completed.
    """
    if view.formed(newest.generation) is None and not newest.parts:
        return None
    request = pending_request(view, Rehearsal)
    if request is not None and step > newest.recovery_step:
        return request
    if at_step is not None and max(step, pausing.max_step_limit(view, newest)) >= at_step:
        reason = f"recovery.rehearse_at_step is {at_step}"
        return Rehearsal(number=POLICY_REHEARSAL_NUMBER, generation=newest.generation, reason=reason)
    return None


def rehearse(context: PlannerContext, newest: Plan, request: Rehearsal) -> Decision:
    """Have the workers capture a step, run a few more, and restart from the snapshot; or decline the rehearsal."""
    if problem := pause_blocked_reason(context.view, newest, context.checkpointing):
        return decline(context, newest, request, problem)

    reason = f"a rehearsal ({request.reason})"
    pause_result = paused_state(context, newest, newest.active, reason)
    if isinstance(pause_result, str):
        return decline(context, newest, request, pause_result)
    if isinstance(pause_result, Wait):
        return replace(pause_result, extra_steps=pausing.REHEARSED_STEPS)
    plan = planned_restart(context, newest, newest.active, pause_result, reason)
    plan = replace(plan, rehearsal=True, steps_made=pause_result.step + pausing.REHEARSED_STEPS)
    if request.from_disk:
        plan = replace(plan, code=version_from_disk(context.view, newest, pause_result.step))
    return commit(request, plan, pause_result)


# -- rollbacks ---------------------------------------------------------------------------------------------------------


def roll_back(context: PlannerContext, newest: Plan, request: Rollback) -> Decision:
    """Plan a restart from the step that the operator requested, or decline if that step cannot be restored."""
    view = context.view
    observed = context.observed
    reason = f"a rollback to step {request.step} ({request.reason})"
    if problem := rollback_blocked_reason(view, newest, context.checkpointing):
        return decline(context, newest, request, problem)
    silent_standbys = observed.silent - {n.node_id for n in newest.active}
    if wait := context.wait_for_inventories(silent_standbys):
        return wait

    reports = context.reports
    latest = context.resume_point(newest, newest.active)
    reshards = context.may_reshard(newest)
    problems = _rollback_candidates(newest, reports)
    # If the step was executed more than once, use the snapshot with the latest origin.
    key = max((k for k, problem in problems.items() if k.step == request.step and not problem), default=None)
    state = None
    if key is not None:
        state = choose_resume_point(
            view, context.config, newest, newest.active, reports, trusted=key, may_reshard=reshards, is_requested=True
        )
    if key is None or latest is None or state is None or (state.step, state.from_origin) != key:
        if (reports.is_partial or reports.index.unlisted) and not observed.files_overdue:
            return Wait(reason=f"{reason}; waiting for the list of checkpoints", for_state=True, freeze=True)
        return decline(context, newest, request, _cannot_roll_back_message(problems, request.step, reports))

    if request.skip:
        step_range = (key.step + 1, key.step + request.skip)
        newest = replace(newest, skipped=merge_step_ranges((*newest.skipped, step_range)))
        reason = f"{reason}; {describe_skipped((step_range,))}"
    plan = planned_restart(context, newest, newest.active, state, reason)
    steps_made = max(context.steps_made(newest, None), latest.step, key.step)
    set_aside = None
    if latest.newest_key not in (None, key):
        set_aside = latest.newest_key
    elif latest.from_origin > key.origin:
        set_aside = (latest.step, latest.from_origin)
    plan = replace(plan, rollback=True, steps_made=steps_made, set_aside=set_aside)
    if request.from_disk:
        plan = replace(plan, code=version_from_disk(view, newest, key.step))
    state = replace(
        state, description=f"resumes at step {key.step}, and abandons all later states{state.unreported_note}"
    )
    return commit(request, plan, state)


def rollback_blocked_reason(view: StoreView, newest: Plan, checkpointing: Checkpointing) -> str:
    """Return why the run cannot roll back to any step, or an empty string if rollbacks are possible."""
    if view.awaited_update() is not None:
        return _AWAITS_UPDATE
    if newest.generations:
        return (
            "in mode: quorum each replica keeps its own snapshots, so the replicas cannot roll back together;"
            " stop the job, run lmres rollback STEP --checkpoints DIR, and restart the job"
        )
    if not checkpointing.enabled:
        return "no snapshots are taken: no policy is given, or it sets checkpoint.enabled: false"
    if view.by_node(Done, newest.generation):
        return "the program has already ended on some nodes"
    return ""


def _unusable_reason(key: SnapshotKey, newest: Plan, reports: InventoryReports, lineage: int) -> str:
    """Return why the run cannot roll back to a snapshot, or an empty string if it can.

    Args:
        key: The snapshot to check.
        newest: The newest committed plan.
        reports: The inventories that the vaults have reported.
        lineage: The lineage of the current training.
    """
    copies = reports.index.copies[key]
    if any(suspect_range.covers(key) for suspect_range in newest.doubts) or any(copy.is_banned for copy in copies):
        return "an earlier rollback or recovery discarded it"
    if all(copy.lineage != lineage for copy in copies):
        return "it belongs to a different training run with the same id"
    if not all(copy.finite for copy in copies):
        return "it contains non-finite values"
    ranks = {copy.rank for copy in copies}
    if any(copy.for_all or len(ranks) >= copy.world_size for copy in copies):
        return ""
    return "not all ranks have it"


def _rollback_candidates(newest: Plan, reports: InventoryReports) -> dict[SnapshotKey, str]:
    """Map each reported snapshot key, newest first, to the reason why it is unusable, or to an empty string."""
    index = reports.index
    keys = newest_first(index.samples)
    restored_key = (newest.recovery_step, newest.recovery_origin)
    current = next((key for key in keys if key.origin == newest.origin or key == restored_key), None)
    # With no snapshot from this generation, the checkpoints are known to be from its lineage only if it restored one.
    if current is None and newest.recovery_step:
        current = next(iter(keys), None)

    if current is not None:
        lineage = index.copies[current][0].lineage
    else:
        lineage = newest.origin
    return {key: _unusable_reason(key, newest, reports, lineage) for key in keys}


def _cannot_roll_back_message(problems: dict[SnapshotKey, str], step: int, reports: InventoryReports) -> str:
    """Explain why the run cannot roll back to ``step``, and list the steps that are available."""
    problem = next((problem for key, problem in problems.items() if key.step == step), None)
    if problem is None:
        message = f"step {step} has no snapshot or checkpoint"
    else:
        problem = problem or "not all ranks have it"
        message = f"step {step} cannot be restored, because {problem}"
    if reports.index.unlisted:
        node_id, error = next(iter(reports.index.unlisted.items()))
        message += f"; {node_id} has not read the checkpoint directory ({error})"

    steps = sorted({key.step for key, problem in problems.items() if not problem and key.step != step}, reverse=True)
    if not steps:
        return f"{message}; no other step is available"
    message += f"; available steps: {', '.join(map(str, steps[:_MAX_LISTED]))}"
    if len(steps) > _MAX_LISTED:
        message += f" and {pluralize(len(steps) - _MAX_LISTED, 'older one')}"
    return message
