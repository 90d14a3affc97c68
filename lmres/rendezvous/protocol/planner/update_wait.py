"""Keep a run that a bug would end waiting for ``lmres update`` (``recovery.wait_for_update_s``).

A decider writes ``AwaitingUpdate`` instead of the stop plan. The agents stop their workers and keep their vaults
frozen. Lost nodes are replaced when the update starts, or at once if no active node is left. The trial of that update
extends past the failing step. If the trial fails, its rollback is committed together with a new ``AwaitingUpdate``,
so the previous version does not run again.
"""

from dataclasses import replace

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import (
    blame,
    fallback,
    planning,
    preemption,
    restarts,
    trials,
    updates,
    vacancies,
)
from lmres.rendezvous.protocol.planner.assignment import assign_standbys
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.records import AwaitingUpdate, Update
from lmres.rendezvous.protocol.view import StoreView


def starts_wait(context: PlannerContext, commit: Commit) -> bool:
    """Return whether the run waits for an update instead of committing this plan.

    It does so for exit code 76, and for an exception of the program that finds no restart left.
    """
    plan = commit.plan
    if plan.action != "stop" or not context.policy.wait_for_update_s or context.view.awaited_update() is not None:
        return False
    if commit.is_out_of_restarts and plan.exit_code == ExitCode.TRAINING_FAILED:
        return plan.cause is not None and plan.cause.exception is not None and not fallback.is_external(plan.cause)
    return plan.exit_code == ExitCode.NO_PROGRESS


def replaces_fallback(context: PlannerContext, case: planning.RecoveryCase) -> bool:
    """Return whether the run keeps its snapshot for a fix, although the program has failed after each restore."""
    cause = case.cause
    if not context.policy.wait_for_update_s or cause is None or fallback.is_external(cause):
        return False
    is_program_failure = fallback.exit_code_for(cause, ExitCode.NO_PROGRESS) == ExitCode.NO_PROGRESS
    return is_program_failure and fallback.failed_after_restore(cause, case.streak)


def wait_instead_of_ending(context: PlannerContext, decision: Decision) -> Decision:
    """Replace a decision that ends the run because of a bug with the start of the wait, if the policy asks for it."""
    if not isinstance(decision, Commit) or not starts_wait(context, decision):
        return decision

    plan = decision.plan
    assert plan.exit_code is not None
    failed_step = (plan.cause.step or 0) if plan.cause is not None else 0
    awaited = AwaitingUpdate(
        generation=context.view.generation,
        reason=decision.failure or plan.reason,
        cause=plan.cause,
        step=max(context.observed.step, failed_step),
        exit_code=plan.exit_code,
    )
    return replace(keep_waiting(context, awaited), record=awaited)


def keep_waiting(context: PlannerContext, awaited: AwaitingUpdate) -> Wait:
    """Return the decision of a run that has no update to start yet."""
    reason = f"{awaited.reason}; waiting up to {context.policy.wait_for_update_s:g} s for lmres update"
    return Wait(reason=reason, freeze=True)


def keeping_state(view: StoreView, shutdown: preemption.Shutdown) -> preemption.Shutdown:
    """Make a shutdown set the state aside, as the failure would have done without the wait."""
    stop = view.stop_request()
    return replace(shutdown, sets_aside=stop is None or not stop.discard)


def wait_on_standbys(context: PlannerContext, newest: Plan, awaited: AwaitingUpdate) -> Commit | None:
    """Give the slots to standbys if all active nodes are lost, because only a node with a slot can stage an update."""
    view = context.view
    if any(view.is_live(node.node_id, node.incarnation) for node in newest.active):
        return None
    if context.wait_for_inventories(context.observed.silent):
        return None
    case = planning.case_without_failure(newest, 0, None, vacancies.find_vacancies(view, newest, []))
    loss = blame.node_loss_fault(view, newest.active[0])
    plan = _replacement_plan(context, newest, replace(case, first_fault=loss, remark="the run waits for an update"))
    if plan is None or not plan.recovery_step:
        return None
    return Commit(
        plan=planning.with_plan_id(plan), settle="window", awaited=replace(awaited, generation=plan.generation)
    )


def _replacement_plan(context: PlannerContext, newest: Plan, case: planning.RecoveryCase) -> Plan | None:
    """Plan to fill the vacant slots. Returns None if there are too few standbys, or if the state is lost."""
    slots = assign_standbys(context.view, newest, case.vacancies, context.observed.silent)
    if slots.empty or not slots.filled:
        return None
    active = slots.nodes_after(newest)
    state = context.resume_point(newest, active)
    if state is not None and (state.is_lost or state.step < newest.recovery_step):
        return None
    return planning.with_resume_point(planning.recovery_plan(context.view, newest, case, active, slots), state)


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
    slots = assign_standbys(view, newest, vacant, observed.silent)
    if slots.empty:  # Never shrink: if the workers refused to reshard, the smaller run could not use its state.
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


def repeat_trial(context: PlannerContext, newest: Plan, case: planning.RecoveryCase) -> Commit | None:
    """Repeat the trial of a fix that has lost a node, if a standby can take over."""
    if not trials.may_repeat(newest, case.cause):
        return None
    plan = _replacement_plan(context, trials.without_update(newest), case)
    if plan is None:
        return None
    return Commit(plan=planning.with_plan_id(trials.repeated(plan, newest)), settle="brief")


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
