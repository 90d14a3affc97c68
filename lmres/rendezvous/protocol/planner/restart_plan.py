"""Choose the snapshot from which the workers restart, and build the plan."""

from dataclasses import replace

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import (
    corruption,
    planning,
    restart_budget,
    restarts,
)
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.planner.final_files import key_to_set_aside
from lmres.rendezvous.protocol.planner.planning import RecoveryCase, with_plan_id, with_resume_point
from lmres.rendezvous.protocol.planner.recovery_stops import (
    SUSPECT_STATE,
    stop_if_out_of_restarts,
    stop_instead_of_fallback,
    stop_with_suspect_state,
)
from lmres.rendezvous.protocol.planner.resume import (
    is_from_previous_job,
)
from lmres.rendezvous.protocol.planner.state_waits import wait_if_state_lost
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges
from lmres.system.formatting import pluralize

MIN_LOST_WORK_MS = 10_000
"""A generation with no snapshot and no known step count is assumed to have lost work if it ran at least this long."""


def defer_replacement(context: PlannerContext, newest: Plan, slots: SlotChanges, steps_made: int) -> Wait | None:
    """Postpone replacing a node that still trains if there is no standby, or if a restart would lose too many steps.

    Nothing has failed, so the replacement is not urgent. Returns None if it can proceed.
    """
    if slots.empty or not slots.filled:
        vacancy = (slots.kept or slots.empty)[0]
        return Wait(reason=f"{vacancy.reason}; training continues until a standby joins")

    if not slots.is_requested and not context.checkpointing.enabled and steps_made:
        obstacle = _describe_lost_steps(steps_made)
    elif not any(v.is_leaving for v in slots.filled) and (problem := restarts.resume_problem(context.view, newest)):
        obstacle = problem
    elif context.observed.abandoned == slots.signature:
        obstacle = "too many steps would be lost"
    else:
        return None
    return Wait(reason=f"{slots.filled[0].reason}; training continues without replacing the node, because {obstacle}")


def plan_restart(
    context: PlannerContext, newest: Plan, case: RecoveryCase, slots: SlotChanges, steps_made: int, *, pause: bool
) -> Decision:
    """Choose the snapshot to restore, and build the plan that restarts the workers.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        slots: The assignment of standbys to the vacant slots.
        steps_made: The number of steps that the run has completed.
        pause: Whether the workers stay paused until the plan is committed.

    Returns:
        A ``Commit`` with the recovery plan, or with a stop plan if the run must not continue without a snapshot. A
        ``Wait`` if inventories are missing, or if an optional replacement would lose the training state.
    """
    active = slots.nodes_after(newest)
    resume_failed = bool(case.fallback.reason)
    drops_state = bool(slots.empty) and not context.may_reshard(newest)
    if drops_state and not resume_failed:
        reason = f"snapshots from {pluralize(len(newest.active), 'node')} cannot be resharded to {len(active)}"
        case = replace(case, fallback=replace(case.fallback, reason=reason, direct=False, failures=0, own_failure=""))

    if active == newest.active or drops_state:
        state = case.state
    else:
        state = context.resume_point(newest, active)
    newest_state = state.newest_key if state is not None else None
    if wait := wait_if_state_lost(context, newest, state, steps_made, has_failed=case.first_fault is not None):
        return wait

    is_optional = case.first_fault is None and newest.group is None  # a replica group leaves only if it has a donor
    if state is not None and state.is_lost and not case.fallback.reason:
        if is_optional:
            reason = (
                f"{slots.filled[0].reason}; training continues without replacing the node, because {state.description}"
            )
            return Wait(reason=reason, abandoned=slots.signature)
        case = replace(case, fallback=replace(case.fallback, reason=state.description))
    if corruption.may_be_corrupt(context.view, newest, case.cause, state):
        if not corruption.may_start_over(context.view, case.run_ms):
            return stop_with_suspect_state(context, newest, case, steps_made)
        case = replace(case, fallback=replace(case.fallback, reason=SUSPECT_STATE, direct=False, failures=0))
        state = context.resume_point(newest, active, without_snapshot=True)
        if corruption.is_young(context.view, case.run_ms):
            newest_state = None  # it is undone like the steps after a certified snapshot
    elif case.fallback.reason:
        stop = stop_instead_of_fallback(
            context, newest, case, steps_made, resume_failed=resume_failed, shrinks=bool(slots.empty)
        )
        if stop is not None:
            return stop
        state = context.resume_point(newest, active, without_snapshot=True)

    if state is None or not state.step:
        if (budget_stop := stop_if_out_of_restarts(context, newest, case, steps_made)) is not None:
            return budget_stop
        if restart_budget.is_counted(context, newest, case):
            newest = replace(newest, restarts_without_state=(newest.restarts_without_state or 0) + 1)
        if is_optional and not slots.is_requested and steps_made:
            reason = (
                f"{slots.filled[0].reason}; training continues without replacing the node, "
                f"because {_describe_lost_steps(steps_made)}"
            )
            return Wait(reason=reason, abandoned=slots.signature)
        if state is not None:
            begins_again = steps_made > 0 or context.observed.generation_ms >= MIN_LOST_WORK_MS
            case = replace(case, fallback=replace(case.fallback, begins_again=begins_again, steps_made=steps_made))

    plan = planning.recovery_plan(context.view, newest, case, active, slots)
    is_new_job = (
        state is not None and state.step > 0 and is_from_previous_job(context.view, newest, max(steps_made, state.step))
    )
    plan = replace(plan, steps_made=steps_made, set_aside=key_to_set_aside(newest_state, state), is_new_job=is_new_job)
    return Commit(
        plan=with_plan_id(with_resume_point(plan, state)),
        settle=planning.evidence_wait(context.view, case, slots),
        pause=pause,
    )


def _describe_lost_steps(steps_made: int) -> str:
    return f"there is no snapshot and {pluralize(steps_made, 'step')} would be repeated"
