"""Decide whether a running generation needs a recovery, and collect the evidence for it.

A node is blamed only on primary evidence, or on ambiguous evidence once every other active node has sent a heartbeat. A
broken connection alone is blamed on neither a node nor the program (``network.py``).

If nothing is wrong, a planned restart may be due: a rollback, a rehearsal or a growth attempt (``restarts.py``), or a
code update (``updates.py``).
"""

from dataclasses import dataclass, replace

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
from lmres.rendezvous.protocol.planner.planning import RecoveryCase
from lmres.rendezvous.protocol.planner.rules import RecoveryRules
from lmres.rendezvous.protocol.planner.spares import healthy_standbys
from lmres.rendezvous.protocol.planner.update_outcomes import end_trial
from lmres.rendezvous.protocol.planner.vacancies import Vacancy
from lmres.rendezvous.protocol.records import Rehearsal, Rollback


@dataclass(frozen=True, slots=True, kw_only=True)
class _Problems:
    """What is wrong with the current generation.

    Attributes:
        faults: The observed faults.
        vacant: All slots that need another node.
        to_fill: The vacant slots that are a reason to restart.
        has_alarm: Whether an agent has raised a hang alarm on which the run must act.
    """

    faults: list[blame.ObservedFault]
    vacant: list[Vacancy]
    to_fill: list[Vacancy]
    has_alarm: bool

    @property
    def is_empty(self) -> bool:
        return not (self.faults or self.to_fill or self.has_alarm)


def recover(rules: RecoveryRules, newest: Plan, done: frozenset[str]) -> Decision:
    """Check the current generation for faults and vacancies, and plan a recovery if there are any.

    Before planning, wait for the hang reports, heartbeats and inventories that the plan depends on.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        done: The nodes whose workers have all exited with code 0.
    """
    view = rules.view
    newest = numerical_faults.with_retry_outcome(view, newest)
    is_trial = view.open_trial() is not None
    problems = _find_problems(rules, newest, done, is_trial=is_trial)
    checked = _check_alarm(rules, newest, problems)
    if isinstance(checked, Wait):
        return checked
    problems = checked

    if is_trial:  # planned restarts wait for the end of the trial
        problems = replace(problems, to_fill=[v for v in problems.to_fill if v.hard or v.is_leaving])
        if problems.is_empty:
            return trials.accept_or_wait(view, newest)
    elif (requested := _plan_requested_restart(rules, newest, problems)) is not None:
        return requested
    if problems.is_empty:
        return _decide_healthy(rules, newest)

    diagnosed = _add_hang_diagnosis(rules, newest, problems)
    if isinstance(diagnosed, Wait):
        return diagnosed
    if wait := _wait_for_heartbeats(rules, newest, diagnosed):
        return wait
    case = _build_case(rules, newest, diagnosed)
    if isinstance(case, Wait):
        return case

    if is_trial:
        return end_trial(rules, newest, case)
    if case.first_fault is not None and case.first_fault.cause.trouble:
        return handle_numerical_fault(rules, newest, case, case.first_fault.cause.trouble)
    return handle_failure(rules, newest, case)


def _find_problems(rules: RecoveryRules, newest: Plan, done: frozenset[str], *, is_trial: bool) -> _Problems:
    """Collect the faults, the vacant slots and the hang alarm from the records.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        done: The nodes whose workers have all exited with code 0.
        is_trial: Whether a new code version is on trial.
    """
    view = rules.view
    faults = blame.observed_faults(view, newest, done) + blame.late_node_faults(view, newest, rules.observed.late)
    if is_trial:
        faults += trials.reported_faults(view, newest)
    vacant = vacancies.find_vacancies(view, newest, faults)
    return _Problems(
        faults=faults,
        vacant=vacant,
        to_fill=[v for v in vacant if v.node.node_id not in done],
        has_alarm=rules.is_monitored and hang_reports.first_alarm_revision(view, newest) is not None,
    )


def _check_alarm(rules: RecoveryRules, newest: Plan, problems: _Problems) -> Wait | _Problems:
    """Drop a hang alarm that is only reported, and wait if it is too early to act on one."""
    if not problems.has_alarm:
        return problems
    if hang_reports.is_report_only(rules.view, newest):
        problems = replace(problems, has_alarm=False)
        if problems.is_empty and isinstance(asked := diagnose_hang(rules, newest, is_ambiguous=False), Wait):
            return asked  # the report needs the stacks of all workers
    elif rules.observed.awaited and not problems.faults:
        names = format_names(sorted(rules.observed.awaited))
        return Wait(reason=f"waiting for a heartbeat from {names}: there is no snapshot yet")
    return problems


def _plan_requested_restart(rules: RecoveryRules, newest: Plan, problems: _Problems) -> Decision | None:
    """Plan the rollback or the code update that an operator has requested, unless a failure comes first."""
    view = rules.view
    has_failed = problems.faults or problems.has_alarm or any(v.hard for v in problems.to_fill)
    if has_failed or view.formed(newest.generation) is None:
        return None
    if (request := restarts.pending_request(view, Rollback)) is not None:
        return restarts.roll_back(rules, newest, request)

    update = updates.pending_update(view)
    is_leaving = any(v.is_leaving for v in problems.to_fill)
    if update is not None and not is_leaving and rules.observed.step > newest.recovery_step:
        return updates.update(rules, newest, update)
    return None


def _add_hang_diagnosis(rules: RecoveryRules, newest: Plan, problems: _Problems) -> Wait | _Problems:
    """Add the fault that the workers' progress reports show, if there is only an alarm or ambiguous evidence."""
    first_fault = blame.first_cause(problems.faults)
    is_ambiguous = first_fault is not None and first_fault.weight != "primary"
    is_needed = (problems.has_alarm and first_fault is None) or (rules.is_monitored and is_ambiguous)
    if not is_needed:
        return problems

    hang_faults = diagnose_hang(rules, newest, is_ambiguous=is_ambiguous)
    if isinstance(hang_faults, Wait):
        return hang_faults
    faults = problems.faults + hang_faults
    if not faults and not problems.to_fill:
        return Wait(reason="training is running; a rank is slow, but is not considered hung")
    return replace(problems, faults=faults)


def _wait_for_heartbeats(rules: RecoveryRules, newest: Plan, problems: _Problems) -> Wait | None:
    """Wait for the nodes that may have been lost too, so that one failure results in one plan."""
    observed = rules.observed
    first_fault = blame.first_cause(problems.faults)
    unconfirmed = observed.unconfirmed - {v.node.node_id for v in problems.vacant if v.hard}
    if first_fault is not None and first_fault.weight != "primary" and unconfirmed:
        names = format_names(sorted(unconfirmed))
        return Wait(reason=f"a worker lost the connection to a peer; waiting for a heartbeat from {names}", freeze=True)
    if silent_neighbours := vacancies.silent_neighbours(rules.view, newest, problems.to_fill, observed.silent):
        reason = (
            f"a node was lost; waiting for a heartbeat from {', '.join(silent_neighbours)}, in the same failure domain"
        )
        return Wait(reason=reason, freeze=True)
    return None


def _build_case(rules: RecoveryRules, newest: Plan, problems: _Problems) -> Wait | RecoveryCase:
    """Combine the evidence with the resume point, after waiting for the inventories on which that depends."""
    faults = problems.faults
    # The evidence is not final if it consists only of late nodes, which may still become ready.
    is_final = any(w.fit or w.slot is not None for w in faults)
    if is_final:
        silent_standbys = rules.observed.silent - {n.node_id for n in newest.active}
        if wait := rules.wait_for_inventories(silent_standbys):
            return wait
    state = rules.resume_point(newest, newest.active)
    if is_final and (wait := rules.wait_for_checkpoint_scan(newest, state)):
        return wait

    first_fault = blame.first_cause(faults)
    case = planning.case_without_failure(newest, rules.observed.generation_ms, state, problems.vacant)
    return replace(
        case, first_fault=first_fault, is_final=is_final, is_conclusive=blame.is_conclusive(first_fault, faults)
    )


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
        is_undersized and healthy_standbys(view) and not growth.blocked_reason(view, newest, policy, checkpointing)
    )
    has_stepped = is_formed and observed.step > newest.recovery_step
    if may_grow and has_stepped:
        attempt = growth.due_attempt(view, newest, policy, observed.standby_ms, observed.silent)
    else:
        attempt = None

    is_pending = not is_formed or rehearsal_step is not None or restarts.pending_request(view, Rehearsal) is not None
    is_pending = is_pending or updates.pending_update(view) is not None
    is_steady = not (is_pending or may_grow or view.decode_errors or preemption.preempted_nodes(view, newest))
    reason = "training is running"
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
