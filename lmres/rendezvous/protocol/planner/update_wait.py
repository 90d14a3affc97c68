"""Keep a run that would end with exit code 76 waiting for ``lmres update`` (``recovery.wait_for_update_s``).

A decider writes ``AwaitingUpdate`` instead of the stop plan. The agents stop their workers and keep their vaults
frozen. Faults cause no plan during the wait, and lost nodes are replaced when the update starts. The trial of that
update extends past the failing step. If the trial fails, its rollback is committed together with a new
``AwaitingUpdate``, so the previous version does not run again.
"""

from dataclasses import replace

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import planning, restarts, updates, vacancies
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.records import AwaitingUpdate, Update


def wait_instead_of_ending(context: PlannerContext, decision: Decision) -> Decision:
    """Replace a decision that ends the run with exit code 76 with the start of the wait, if the policy asks for it."""
    if not isinstance(decision, Commit) or decision.plan.exit_code != ExitCode.NO_PROGRESS:
        return decision
    plan = decision.plan
    if plan.action != "stop" or not context.policy.wait_for_update_s or context.view.awaited_update() is not None:
        return decision

    failed_step = (plan.cause.step or 0) if plan.cause is not None else 0
    awaited = AwaitingUpdate(
        generation=context.view.generation,
        reason=decision.failure or plan.reason,
        cause=plan.cause,
        step=max(context.observed.step, failed_step),
    )
    return replace(keep_waiting(context, awaited), record=awaited)


def keep_waiting(context: PlannerContext, awaited: AwaitingUpdate) -> Wait:
    """Return the decision of a run that has no update to start yet."""
    reason = f"{awaited.reason}; waiting up to {context.policy.wait_for_update_s:g} s for lmres update"
    return Wait(reason=reason, freeze=True)


def continue_with_update(context: PlannerContext, newest: Plan, awaited: AwaitingUpdate, request: Update) -> Decision:
    """Plan the trial of a new code version for a waiting run, or answer the request without a restart.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        awaited: The record of the wait.
        request: The pending update.
    """
    view = context.view
    observed = context.observed
    waiting = keep_waiting(context, awaited)
    staged = updates.staged_changes(context, newest, request)
    if isinstance(staged, Wait):
        return replace(waiting, record=staged.record)
    if wait := context.wait_for_inventories():
        return wait

    vacant = vacancies.find_vacancies(view, newest, [])
    slots = vacancies.assign_standbys(view, newest, vacant, observed.silent)
    if slots.empty:
        problem = f"{slots.empty[0].reason}, and no standby is available; start another agent, and try again"
        return replace(waiting, record=request.declined(problem))
    active = slots.nodes_after(newest)
    state = context.resume_point(newest, active)
    if state is not None and state.is_lost:
        return replace(waiting, record=request.declined(f"the state cannot be restored: {state.description}"))

    step = state.step if state is not None else 0
    case = planning.case_without_failure(newest, 0, state, vacant)
    case = replace(case, remark=updates.describe(request))
    plan = planning.recovery_plan(view, newest, case, active, slots)
    plan = replace(plan, steps_made=max(step, awaited.step), troubles=())
    if state is not None and state.newest_key != (state.step, state.from_origin):
        plan = replace(plan, set_aside=state.newest_key)
    plan = updates.with_trial(plan, newest, request, staged, step)
    assert plan.trial is not None
    plan = replace(plan, trial=replace(plan.trial, follows_wait=True))
    return replace(restarts.commit(request, plan, state), pause=False)


def wait_again(context: PlannerContext, newest: Plan, case: planning.RecoveryCase, earlier: AwaitingUpdate) -> Commit:
    """Roll back an update that was meant to end a wait, without starting any worker.

    Args:
        context: The planner's inputs.
        newest: The base plan of the rollback (see ``trials.without_update``).
        case: The failure of the trial.
        earlier: The record of the wait before the trial.
    """
    case = replace(case, remark="the run waits for another update")
    plan = planning.recovery_plan(context.view, newest, case, newest.active, vacancies.SlotChanges())
    plan = replace(planning.with_resume_point(plan, case.state), reason=plan.reason)
    return Commit(plan=plan, settle="brief", awaited=replace(earlier, generation=plan.generation))
