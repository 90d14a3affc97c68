"""Accept or roll back a new code version.

The workers take no snapshot before the last step of a trial, so the snapshot of the previous version survives. The
trial stays *open* until a decider writes ``UpdateAccepted`` or commits the next plan. Each of these writes requires the
other's key to be unchanged, so a version is never both accepted and rolled back.

The code follows the snapshot: a plan that ends an open trial returns to the previous version, unless it restores a
snapshot that the new version made. Such a plan charges no restart and no strike, and starts no failure streak.
"""

from dataclasses import replace

from lmres.link.attempts import is_last_attempt
from lmres.rendezvous.protocol.plan import Cause, Fallback, Plan
from lmres.rendezvous.protocol.planner import fallback
from lmres.rendezvous.protocol.planner.blame import ObservedFault
from lmres.rendezvous.protocol.planner.decisions import PlannerContext, Wait
from lmres.rendezvous.protocol.planner.planning import with_plan_id
from lmres.rendezvous.protocol.planner.resume import ResumePoint, next_suspect_ranges
from lmres.rendezvous.protocol.records import Done, Evidence, TrialReport, UpdateAccepted
from lmres.rendezvous.protocol.view import StoreView

MAX_SETTINGS = 50
"""The maximum number of applied or overridden settings in a record."""


def acceptance(view: StoreView, newest: Plan, problem: str = "") -> UpdateAccepted:
    """Build the record that ends the open trial, with the changed settings that the nodes have reported."""
    reports = view.by_node(TrialReport, newest.generation).values()
    applied = dict.fromkeys(line for report in reports for line in report.applied)
    overridden = dict.fromkeys(line for report in reports for line in report.overridden)
    not_restored = dict.fromkeys(line for report in reports for line in report.not_restored or ())
    return UpdateAccepted(
        generation=newest.generation,
        applied=tuple(applied)[:MAX_SETTINGS],
        overridden=tuple(overridden)[:MAX_SETTINGS],
        problem=problem,
        not_restored=tuple(not_restored)[:MAX_SETTINGS] or None,
    )


def accept_or_wait(view: StoreView, newest: Plan) -> Wait:
    """Return the ``Wait`` of an open trial. It carries ``UpdateAccepted`` once all nodes have passed or finished.

    A program that finishes early cannot be rolled back, but has passed only if the update was the fix of its failure.
    """
    assert newest.trial is not None
    reason = f"code version {newest.code_version.number} is on trial until step {newest.trial.until_step}"
    passed = {report.node_id for _, report in view.scan(TrialReport, newest.generation) if report.has_passed}
    waiting = {node.node_id for node in newest.active if node.node_id} - passed
    if waiting <= view.by_node(Done, newest.generation).keys() and not reported_faults(view, newest):
        has_ended = not passed and not newest.trial.follows_wait
        return Wait(reason=reason, record=replace(acceptance(view, newest), has_ended=has_ended or None))
    return Wait(reason=reason)


def reported_faults(view: StoreView, newest: Plan) -> list[ObservedFault]:
    """Return the findings that fail a trial, although they would not stop the workers at another time."""
    faults = []
    for stored, report in view.scan(TrialReport, newest.generation):
        if report.problem:
            cause = Cause(
                failure_class="hang" if report.is_overdue else "unknown",
                node_id="",
                incarnation="",
                host="",
                detail=report.problem,
            )
            faults.append(ObservedFault("primary", stored.revision, cause, attributed=False))

    if not any(fault.is_left_to_program for fault in newest.troubles):
        for stored, evidence in view.scan(Evidence, newest.generation):
            trouble = evidence.cause.trouble
            if evidence.reaction == "report" and trouble is not None and trouble.kind == "nonfinite":
                faults.append(ObservedFault("primary", stored.revision, evidence.cause, attributed=False))
    return faults


def may_retry(newest: Plan, cause: Cause | None) -> bool:
    """Return whether another resume strategy may avoid this failure, so that the new version gets another attempt."""
    if cause is None or cause.exception is None or not newest.recovery_step:
        return False
    type_name = cause.exception.type_name
    if type_name in (fallback.RESUME_ERROR, fallback.VERIFICATION_FAILED):
        return not is_last_attempt(newest.fallback.failures)
    # The warm-up iteration may have provoked the program's exception. The second strategy omits that iteration.
    is_during_resume = cause.on_way_back and not cause.in_set_up and not cause.after_loop
    return is_during_resume and not type_name.startswith("lmres.") and not newest.fallback.failures


def retried(plan: Plan, newest: Plan) -> Plan:
    """Make a restart plan repeat the trial of ``newest`` with the next resume strategy."""
    strategy = Fallback(
        failures=newest.fallback.failures + 1,
        hides_checkpoints=fallback.blames_user_checkpoint(plan.cause),
        own_failure=newest.fallback.own_failure,
    )
    return _uncounted(replace(plan, trial=newest.trial, fallback=strategy, steps_made=newest.steps_made), newest)


def _uncounted(plan: Plan, newest: Plan) -> Plan:
    """Leave a trial's failure out of the run's failure rate."""
    return replace(plan, run_failures=newest.run_failures, failed_at_ms=newest.failed_at_ms)


def may_repeat(newest: Plan, cause: Cause | None) -> bool:
    """Return whether a fix's trial starts again on other nodes, because a node was lost or (no cause) preempted."""
    assert newest.trial is not None
    return newest.trial.follows_wait and (cause is None or cause.failure_class == "node_lost")


def repeated(plan: Plan, newest: Plan) -> Plan:
    """Make a plan repeat the trial of ``newest`` with the same resume strategy."""
    return replace(plan, code=newest.code, trial=newest.trial, fallback=newest.fallback, steps_made=newest.steps_made)


def state_before(context: PlannerContext, newest: Plan) -> ResumePoint | None:
    """Return the snapshot from which the trial of ``newest`` started, or None if it cannot be restored any more."""
    state = context.resume_point(without_update(newest), newest.active)
    restored = (newest.recovery_step, newest.recovery_origin)
    if state is None or not state.step or (state.step, state.from_origin) != restored:
        return None
    return replace(state, newest_key=restored)


def without_update(newest: Plan) -> Plan:
    """Return a trial's plan as the base of a rollback: with the previous version, and its own snapshots excluded."""
    assert newest.trial is not None
    restored = (newest.recovery_step, newest.recovery_origin)
    return replace(newest, code=newest.trial.previous, doubts=next_suspect_ranges(newest, restored))


def rolled_back(plan: Plan, newest: Plan) -> Plan:
    """Make a plan return from the trial of ``newest`` to the previous code version."""
    assert newest.trial is not None
    previous = newest.trial.previous
    rejected = newest.code_version
    last_step = max(newest.trial.until_step, plan.steps_made)  # the workers train on until their snapshot is safe
    plan = replace(
        plan,
        code=previous,
        rejected_code=replace(rejected, arguments=None),
        rejected_until_step=max(last_step, newest.rejected_until_step or 0),
        reason=f"{plan.reason}; code version {rejected.number} is rolled back to version {previous.number}",
        steps_made=min(plan.steps_made, newest.recovery_step),
    )
    return with_plan_id(plan if plan.failure_class == "node_lost" else _uncounted(plan, newest))


def follow_snapshot(plan: Plan, newest: Plan) -> Plan:
    """Give the plan that follows an open trial the code version of the snapshot that it restores or persists."""
    origin = plan.recovery_origin
    if plan.action == "stop" and plan.set_aside is not None and not origin:
        _, origin = plan.set_aside
    if plan.trial is not None or origin == newest.origin:
        return plan
    return rolled_back(plan, newest)
