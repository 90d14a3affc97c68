"""Decide whether a running generation needs a recovery, and collect the evidence for it.

A node is blamed only on primary evidence, or on ambiguous evidence once every other active node has sent a heartbeat. A
broken connection alone is blamed on neither a node nor the program (``network.py``).

If nothing is wrong, a planned restart may be due: a rollback, a rehearsal or a growth attempt (``restarts.py``), or a
code update (``updates.py``).
"""

from dataclasses import replace

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import Plan, format_names
from lmres.rendezvous.protocol.planner import (
    blame,
    growth,
    hang_reports,
    numerical_faults,
    planning,
    preemption,
    restarts,
    trials,
    updates,
    vacancies,
)
from lmres.rendezvous.protocol.planner.decisions import Decision, Wait
from lmres.rendezvous.protocol.planner.failures import handle_failure, handle_numerical_fault
from lmres.rendezvous.protocol.planner.rules import RecoveryRules
from lmres.rendezvous.protocol.planner.update_outcomes import end_trial
from lmres.rendezvous.protocol.records import Rehearsal, Rollback


def recover(rules: RecoveryRules, newest: Plan, done: frozenset[str]) -> Decision:
    """Check the current generation for faults and vacancies, and plan a recovery if there are any.

    Before planning, wait for the hang reports, heartbeats and inventories that the plan depends on.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        done: The nodes whose workers have all exited with code 0.
    """
    view = rules.view
    observed = rules.observed
    newest = numerical_faults.with_retry_outcome(view, newest)
    faults = blame.observed_faults(view, newest, done) + blame.late_node_faults(view, newest, observed.late)
    is_trial = view.open_trial() is not None
    if is_trial:
        faults += trials.reported_faults(view, newest)
    vacant = vacancies.find_vacancies(view, newest, faults)
    to_fill = [v for v in vacant if v.node.node_id not in done]
    has_alarm = rules.is_monitored and hang_reports.first_alarm_revision(view, newest) is not None

    if has_alarm and hang_reports.is_report_only(view, newest):
        has_alarm = False
        if not faults and not to_fill and isinstance(asked := diagnose_hang(rules, newest, is_ambiguous=False), Wait):
            return asked  # the report needs the stacks of all workers
    if has_alarm and observed.awaited and not faults:
        return Wait(
            reason=f"waiting for a heartbeat from {format_names(sorted(observed.awaited))}: there is no snapshot yet"
        )
    if is_trial:  # planned restarts wait for the end of the trial
        to_fill = [v for v in to_fill if v.hard or v.is_leaving]
        if not faults and not to_fill and not has_alarm:
            return trials.accept_or_wait(view, newest)
    elif view.formed(newest.generation) is not None:
        request = restarts.pending_request(view, Rollback)
        if request is not None and not faults and not has_alarm and not any(v.hard for v in to_fill):
            return restarts.roll_back(rules, newest, request)
        update = updates.pending_update(view)
        is_disturbed = faults or has_alarm or any(v.hard or v.is_leaving for v in to_fill)
        if update is not None and not is_disturbed and observed.step > newest.recovery_step:
            return updates.update(rules, newest, update)
    if not faults and not to_fill and not has_alarm:
        return _decide_healthy(rules, newest)

    first_fault = blame.first_cause(faults)
    is_ambiguous = first_fault is not None and first_fault.weight != "primary"
    if (has_alarm and first_fault is None) or (rules.is_monitored and is_ambiguous):
        hang_faults = diagnose_hang(rules, newest, is_ambiguous=is_ambiguous)
        if isinstance(hang_faults, Wait):
            return hang_faults
        faults += hang_faults
        first_fault = blame.first_cause(faults)
        if not faults and not to_fill:
            return Wait(reason=f"generation {newest.generation} is running; a rank is slow, but is not considered hung")

    unconfirmed = observed.unconfirmed - {v.node.node_id for v in vacant if v.hard}
    if first_fault is not None and first_fault.weight != "primary" and unconfirmed:
        names = format_names(sorted(unconfirmed))
        return Wait(reason=f"a worker lost the connection to a peer; waiting for a heartbeat from {names}", freeze=True)
    if silent_neighbours := vacancies.silent_neighbours(view, newest, to_fill, observed.silent):
        reason = (
            f"a node was lost; waiting for a heartbeat from {', '.join(silent_neighbours)}, in the same failure domain"
        )
        return Wait(reason=reason, freeze=True)

    # The evidence is not final if it consists only of late nodes, which may still become ready.
    is_final = any(w.fit or w.slot is not None for w in faults)
    if is_final:
        silent_standbys = observed.silent - {n.node_id for n in newest.active}
        if wait := rules.wait_for_inventories(silent_standbys):
            return wait
    state = rules.resume_point(newest, newest.active)
    if is_final:
        wait = rules.wait_for_checkpoint_scan(newest, state)
        if wait is not None:
            return wait

    case = planning.case_without_failure(newest, observed.generation_ms, state, vacant)
    case = replace(
        case, first_fault=first_fault, is_final=is_final, is_conclusive=blame.is_conclusive(first_fault, faults)
    )
    if is_trial:
        return end_trial(rules, newest, case)
    if first_fault is not None and first_fault.cause.trouble:
        return handle_numerical_fault(rules, newest, case, first_fault.cause.trouble)
    return handle_failure(rules, newest, case)


def _decide_healthy(rules: RecoveryRules, newest: Plan) -> Decision:
    """Keep a generation without faults running, unless a rehearsal or a growth attempt is due."""
    view = rules.view
    observed = rules.observed
    policy = rules.policy
    checkpointing = rules.checkpointing
    rehearsal_step = restarts.scheduled_rehearsal_step(view, newest, policy.rehearse_at_step)
    if (request := restarts.due_rehearsal(view, newest, rehearsal_step, observed.step)) is not None:
        return restarts.rehearse(rules, newest, request)

    is_undersized = growth.missing_node_count(view, newest) > 0
    is_formed = view.formed(newest.generation) is not None
    if is_undersized:
        attempt = growth.pending_attempt(view, newest)
        if attempt is not None:
            return growth.grow(rules, newest, attempt)
    may_grow = (
        is_undersized
        and vacancies.healthy_standbys(view)
        and not growth.blocked_reason(view, newest, policy, checkpointing)
    )
    has_stepped = is_formed and observed.step > newest.recovery_step
    if may_grow and has_stepped:
        attempt = growth.due_attempt(view, newest, policy, observed.standby_ms, observed.silent)
    else:
        attempt = None

    is_pending = not is_formed or rehearsal_step is not None or restarts.pending_request(view, Rehearsal) is not None
    is_pending = is_pending or updates.pending_update(view) is not None
    is_steady = not (is_pending or may_grow or view.decode_errors or preemption.preempted_nodes(view, newest))
    reason = f"generation {newest.generation} is running"
    pause_at = rehearsal_step if checkpointing.enabled else None
    if pause_at is not None and newest.group is None:
        extra_steps = pausing.REHEARSED_STEPS
    else:
        extra_steps = 0
    return Wait(reason=reason, pause_at=pause_at, extra_steps=extra_steps, record=attempt, is_steady=is_steady)


def diagnose_hang(rules: RecoveryRules, newest: Plan, *, is_ambiguous: bool) -> Wait | list[blame.ObservedFault]:
    """Find the cause of a hang alarm or an ambiguous failure from the workers' progress reports.

    An alarm alone does not freeze the vaults, because it may be withdrawn.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        is_ambiguous: Whether workers have already failed, but without primary evidence.

    Returns:
        A ``Wait`` for missing reports, or a list with the diagnosed fault. The list is empty if no rank is considered
        hung.
    """
    view = rules.view
    overdue = rules.observed.inspections_overdue
    names = tuple(n for n in hang_reports.nodes_without_report(view, newest) if n not in overdue)
    if names:
        if is_ambiguous:
            symptom = "workers lost the connection to a peer"
        else:
            symptom = "a worker is making no progress"
        reason = f"{symptom}; waiting for worker status reports from {format_names(names)}"
        return Wait(reason=reason, freeze=is_ambiguous, uninspected=names)

    localized = hang_reports.diagnose(view, newest)
    is_desync = localized.failure_class == "collective_desync" and not localized.tolerated
    if is_ambiguous and not is_desync:
        diagnosis = hang_reports.diagnose_timeout(view, newest)
    else:
        diagnosis = localized
    if diagnosis is None or diagnosis.tolerated:
        return []
    return [hang_reports.to_fault(view, newest, diagnosis)]
