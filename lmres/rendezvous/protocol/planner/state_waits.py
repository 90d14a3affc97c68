"""Wait for nodes that may hold a state which they have not reported, before the run goes on without it."""

from collections.abc import Collection

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.plan import Plan, format_names
from lmres.rendezvous.protocol.planner import (
    planning,
)
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.planner.final_files import with_state_preserved
from lmres.rendezvous.protocol.planner.resume import (
    ResumePoint,
    incomplete_inventories,
    unreported_nodes,
)
from lmres.rendezvous.protocol.planner.start_errors import fresh_start_advice, startup_failure
from lmres.system.formatting import pluralize

_MAX_NAMED = 3


def wait_for_state(
    context: PlannerContext, newest: Plan | None, needed: Collection[str] | None = None
) -> Decision | None:
    """Wait for nodes that may hold unreported snapshots or checkpoints, and stop the run on timeout.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan, or None before the first plan.
        needed: The nodes to wait for, or None for all nodes.

    Returns:
        None if these nodes' inventories are complete. Otherwise a ``Wait``, or the decision that ends the run.
    """
    pending = incomplete_inventories(context.view, context.reports)
    names = sorted(n for n in pending if needed is None or n in needed)
    if not names:
        return None

    details = "; ".join(f"{n} {pending[n]}" for n in names[:_MAX_NAMED])
    if len(names) > _MAX_NAMED:
        details += f"; and {pluralize(len(names) - _MAX_NAMED, 'more node')}"
    location = f" in {context.checkpointing.directory}" if newest is None else ""
    if not context.observed.state_overdue:
        reason = f"waiting for the list of restorable steps{location}: {details}"
        return Wait(reason=reason, for_state=True, freeze=True, unreported=unreported_nodes(context.view))
    reason = (
        f"timed out waiting for the list of restorable steps{location}: {details}; fix the problem and restart the job"
    )
    if newest is None:
        return startup_failure(f"{reason}; {fresh_start_advice(context)}", ExitCode.INFRASTRUCTURE_LOST)
    plan = planning.stop_plan(newest, context.observed.generation_ms, reason, ExitCode.INFRASTRUCTURE_LOST)
    state = context.resume_point(newest, newest.active)
    return Commit(plan=with_state_preserved(context, newest, plan, state, steps_made=0), settle="now")


def wait_if_state_lost(
    context: PlannerContext, newest: Plan, state: ResumePoint | None, steps_made: int, *, has_failed: bool
) -> Decision | None:
    """Wait for missing inventories before accepting that all training progress is lost.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        state: The resume point according to the inventories so far, or None if snapshots are disabled.
        steps_made: The number of steps that the run has completed.
        has_failed: Whether a failure has already stopped training. If so, also wait for overdue inventories, and
            stop the run if they never arrive.

    Returns:
        A decision to wait or to stop the run, or None if planning can proceed.
    """
    if state is None or state.step or not (state.is_lost or steps_made) or context.donors:
        return None
    if wait := context.wait_for_inventories():
        return wait
    if has_failed:
        return wait_for_state(context, newest)
    return None


def wait_for_silent_hosts(
    context: PlannerContext, newest: Plan, state: ResumePoint | None, steps_made: int
) -> Wait | None:
    """Wait for hosts that may only be cut off, if the newest safe snapshot cannot be restored without them.

    The wait lasts as long as repeating the lost steps would, or while such hosts return, up to ``join_timeout``.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        state: The resume point without these hosts, or None if snapshots are disabled.
        steps_made: The number of steps that the run has completed.
    """
    observed = context.observed
    if state is None or context.donors or observed.wait_over:
        return None
    gone = filter(None, (context.view.gone(node.node_id) for node in newest.active))
    silent = [each for each in gone if each.how == "lost" and each.quiet_ms and not each.witnesses]
    is_older = state.is_lost or state.step < max(observed.safe_step, newest.recovery_step)
    if not silent or not (is_older or len(silent) == len(newest.active) > 1):  # then no lease has the safe step
        return None

    steps_made = max(steps_made, *(each.step or 0 for each in silent))
    step_ms = (observed.generation_ms - observed.waited_ms) / max(1, steps_made - newest.recovery_step)
    if observed.waited_ms >= step_ms * (steps_made - state.step) and not observed.is_returning:
        return None
    names = format_names([each.node_id for each in silent])
    return Wait(reason=f"waiting for {names}, without which the newest state is lost", for_standby=True, freeze=True)
