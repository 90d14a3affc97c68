"""Plan a shutdown: pause the workers at a common step, and stop the run with its newest snapshot saved.

``preemption.py`` determines whether a shutdown is pending.
"""

from dataclasses import replace

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import Plan, UpdateTrial
from lmres.rendezvous.protocol.planner import planning, preemption, trials, update_wait
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.final_files import with_state_preserved
from lmres.rendezvous.protocol.planner.planning import with_plan_id
from lmres.rendezvous.protocol.planner.rules import RecoveryRules


def may_pause(rules: RecoveryRules, newest: Plan, shutdown: preemption.Shutdown) -> bool:
    """Return whether the workers can still pause and save a common step, so that the shutdown loses no steps."""
    has_time = rules.observed.leaving in ("gather", "pause")
    return has_time and shutdown.keeps_state(rules.checkpointing) and pausing.can_pause(rules.view, newest)


def wait_to_leave(rules: RecoveryRules, newest: Plan, shutdown: preemption.Shutdown, *, pause: bool) -> Wait | None:
    """Handle the stages of a shutdown that need no plan.

    Wait until it is known whether the whole job is terminating, and until the workers have paused. If only some nodes
    are leaving, then allow them to exit.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        shutdown: The pending shutdown.
        pause: Whether the workers should pause at a common step first.

    Returns:
        A ``Wait``, or None if the stop plan is due.
    """
    if shutdown.is_undecided:
        return Wait(reason=shutdown.reason)
    if pause:
        wait = rules.wait_for_pause(newest, shutdown.reason)
        if wait is not None:
            return wait
    if shutdown.stops_run:
        return None
    reason = f"{shutdown.reason}; not enough standbys are available to take over"
    return Wait(reason=reason, pause=pause, may_exit=shutdown.nodes)


def plan_shutdown(
    rules: RecoveryRules, newest: Plan, shutdown: preemption.Shutdown, *, pause: bool, trial: UpdateTrial | None = None
) -> Decision:
    """Build the stop plan for a shutdown, and have the newest snapshot written to files if it is to be kept.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        shutdown: The pending shutdown, which provides the reason and the exit code.
        pause: Whether the workers stay paused until the plan is committed.
        trial: The run's open trial, if any. The snapshot from before that trial is preferred.

    Returns:
        A ``Commit``, or a ``Wait`` for inventories while the grace period allows it.
    """
    observed = rules.observed
    checkpointing = rules.checkpointing
    steps_made = rules.steps_made(newest, None)
    plan = planning.stop_plan(newest, observed.generation_ms, shutdown.reason, shutdown.exit_code)
    if trial is not None and trial.follows_wait:
        shutdown = update_wait.keeping_state(rules.view, shutdown)
    if not shutdown.keeps_state(checkpointing):
        lost = preemption.describe_lost_progress(steps_made, rules.config.option_names)
        plan = replace(plan, reason=plan.reason + lost)
        return Commit(plan=with_plan_id(plan), settle="now")

    has_time = observed.leaving != "over"
    if has_time:
        wait = rules.wait_for_inventories(observed.silent)
        if wait is not None:
            return replace(wait, pause=pause)
    state = rules.resume_point(newest, newest.active)
    if trial is not None:
        state = trials.state_before(rules, newest) or state
    if state is not None and state.is_suspect and has_time:  # the next job would resume from a suspect step
        wait = rules.wait_for_checkpoint_scan(newest, state)
        if wait is not None:
            return replace(wait, pause=pause)

    plan = with_state_preserved(rules, newest, plan, state, steps_made, is_requested=True)
    if checkpointing.directory is None and plan.set_aside is None:
        lost = preemption.describe_lost_progress(steps_made, rules.config.option_names)
        plan = with_plan_id(replace(plan, reason=plan.reason + lost))
    return Commit(plan=plan, settle="now", pause=pause)
