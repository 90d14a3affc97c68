"""Decide how the trial of a code version ends after a failure, and how a wait for an update ends.

``trials.py`` and ``update_wait.py`` define these two states, and build their plans.
"""

from dataclasses import replace

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import fallback, planning, preemption, trials, update_wait, updates
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.final_files import with_state_preserved
from lmres.rendezvous.protocol.planner.planning import RecoveryCase, with_plan_id, with_resume_point
from lmres.rendezvous.protocol.planner.rules import RecoveryRules
from lmres.rendezvous.protocol.planner.shutdown import plan_shutdown, wait_to_leave
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges
from lmres.rendezvous.protocol.records import AwaitingUpdate


def end_trial(rules: RecoveryRules, newest: Plan, case: RecoveryCase) -> Decision:
    """Retry, roll back or accept a code version whose trial was interrupted by a failure or a preemption."""
    view = rules.view
    trial = newest.trial
    assert trial is not None
    if wait := rules.wait_for_inventories(rules.observed.silent - {n.node_id for n in newest.active}):
        return wait

    base = trials.without_update(newest)
    old_state = rules.resume_point(base, newest.active)
    restored = (newest.recovery_step, newest.recovery_origin)
    can_return = old_state is not None and (old_state.step, old_state.from_origin) == restored
    state = case.state
    if state is not None and state.from_origin == newest.origin:
        has_passed = state.step >= trial.until_step and not trials.reported_faults(view, newest)
        if has_passed or not can_return:
            problem = ""
            if not has_passed and case.cause is not None and not fallback.is_external(case.cause):
                problem = case.cause.headline()
            record = trials.acceptance(view, newest, problem)
            return Wait(reason="the new code version has taken a snapshot", freeze=True, record=record)
    elif can_return and not any(v.hard for v in case.vacancies) and trials.may_retry(newest, case.cause):
        plan = trials.retried(planning.recovery_plan(view, newest, case, newest.active, SlotChanges()), newest)
        return Commit(plan=with_plan_id(with_resume_point(plan, state)), settle="brief")

    case = replace(case, state=old_state)
    earlier_wait = view.get(AwaitingUpdate)
    if trial.follows_wait and earlier_wait is not None:
        return update_wait.repeat_trial(rules, newest, case) or update_wait.wait_again(rules, base, case, earlier_wait)
    return rules.fill_slots(base, case)


def decide_update_wait(rules: RecoveryRules, newest: Plan, awaited: AwaitingUpdate) -> Decision:
    """Start the update for which the run is waiting, or end the run on a shutdown or after the timeout."""
    view = rules.view
    observed = rules.observed
    # No worker restores the state on a standby during the wait, so it is saved if all active nodes are preempted.
    shutdown = preemption.pending_shutdown(view, newest, spare=0, phase=observed.leaving, others_wait=True)
    if shutdown is not None:
        if wait := wait_to_leave(rules, newest, shutdown, pause=False):
            return replace(wait, freeze=True)
        shutdown = update_wait.keeping_state(view, shutdown)
        return plan_shutdown(rules, newest, shutdown, pause=False)

    if not observed.update_wait_over and (replacement := update_wait.wait_on_standbys(rules, newest, awaited)):
        return replacement
    if (request := updates.pending_update(view)) is not None:
        return update_wait.continue_with_update(rules, newest, awaited, request)
    if not observed.update_wait_over:
        return update_wait.keep_waiting(rules, awaited)
    if wait := rules.wait_for_inventories(observed.silent):
        return wait

    reason = f"{awaited.reason}; no update fixed this within {rules.policy.wait_for_update_s:g} s"
    plan = planning.stop_plan(newest, observed.generation_ms, reason, ExitCode(awaited.exit_code))
    if awaited.cause is not None:
        plan = replace(plan, cause=awaited.cause, failure_class=awaited.cause.failure_class)
    state = rules.resume_point(newest, newest.active)
    return Commit(plan=with_state_preserved(rules, newest, plan, state, awaited.step), settle="now")
