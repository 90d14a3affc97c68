"""Respond to a failure whose first cause is known: charge a node, choose the resume strategy, or stop the run."""

from dataclasses import replace

from lmres.errors import ExitCode
from lmres.link.messages import NumericalFault
from lmres.rendezvous.protocol.plan import Cause, FailureStreak, Fallback, Outage, Plan
from lmres.rendezvous.protocol.planner import (
    blame,
    early_restarts,
    fallback,
    growth,
    mismatched_hosts,
    network,
    numerical_faults,
    planning,
    saved_size,
    vacancies,
)
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision
from lmres.rendezvous.protocol.planner.final_files import with_state_preserved
from lmres.rendezvous.protocol.planner.planning import RecoveryCase
from lmres.rendezvous.protocol.planner.rules import RecoveryRules
from lmres.rendezvous.protocol.planner.spares import healthy_standbys
from lmres.rendezvous.protocol.planner.state_waits import wait_if_state_lost
from lmres.system.formatting import pluralize


def handle_numerical_fault(rules: RecoveryRules, newest: Plan, case: RecoveryCase, fault: NumericalFault) -> Decision:
    """Roll back or stop the run after non-finite values or a loss spike, as ``numerical_faults.respond`` chooses.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        fault: The numerical fault that a worker reported.
    """
    lost = frozenset(v.node.node_id for v in case.vacancies if v.hard)
    origin = blame.charged_node(case.first_fault, newest, lost)
    has_standby = len(healthy_standbys(rules.view)) > len(case.vacancies)
    if origin is not None and has_standby and numerical_faults.recurs_on_node(newest, fault, origin.node_id):
        vacant = [*case.vacancies, vacancies.evict_for_nan(origin, rules.policy)]
        case = replace(case, vacancies=vacancies.merge_by_slot(vacant), remark=numerical_faults.STANDBY_MESSAGE)
        return rules.fill_slots(newest, case)

    restore_step = case.state.step if case.state is not None else 0
    response = numerical_faults.respond(newest, fault, rules.policy, restore_step)
    newest = response.base_plan
    first_fault = case.first_fault
    policy = rules.policy
    if response.is_recurrence:
        newest = numerical_faults.without_blame(newest)
    if response.stops_run:
        assert case.cause is not None
        reason = f"{case.cause.headline()}; {response.description}"
        plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, ExitCode.NO_PROGRESS, case)
        return Commit(
            plan=with_state_preserved(rules, newest, plan, case.state, rules.steps_made(newest, first_fault)),
            settle="brief",
            failure=reason,
        )

    charged = origin if response.is_new else None
    if charged is not None and has_standby and newest.group is None:
        case = replace(case, suspected_node=charged.node_id)
    strikes = blame.next_strikes(newest, first_fault, charged, case.streak, case.run_ms, policy)
    vacant = list(case.vacancies)
    if charged is not None:
        vacant += vacancies.evict_for_strikes(charged, strikes, policy)
    case = replace(case, strikes=strikes, vacancies=vacancies.merge_by_slot(vacant), remark=response.description)
    return rules.fill_slots(newest, case)


def handle_failure(rules: RecoveryRules, newest: Plan, case: RecoveryCase) -> Decision:
    """Attribute a failure to the program, a node or the network, and plan the restart.

    This chooses the resume strategy and the restart delay, or stops the run if the failure has recurred too often.
    Replacements without a failure also take this path.
    """
    view = rules.view
    policy = rules.policy
    generation_ms = rules.observed.generation_ms
    first_fault = case.first_fault
    cause = case.cause
    state = case.state
    restore_step = state.step if state is not None else 0

    streak = blame.next_streak(newest, first_fault, case.is_conclusive, generation_ms, restore_step)
    if cause and blame.recurs_across_nodes(cause, newest, streak):
        newest = vacancies.without_strike_quarantine(newest)
    if cause is not None and cause.places:
        newest = early_restarts.with_hang(newest, cause, case.run_ms)
    reverted = growth.slots_to_revert(rules, newest, case)
    if not reverted and (decision := saved_size.restore(rules, newest, case)) is not None:
        return decision
    is_network = network.is_at_fault(view, newest, first_fault, streak)
    outage = network.next_outage(newest, restore_step, cause, generation_ms, is_network=is_network)
    low_progress_count = 0 if is_network else fallback.next_low_progress_count(newest, cause)
    mismatched = mismatched_hosts.slots_to_vacate(view, newest, cause)
    if not mismatched:
        case = replace(case, remark=mismatched_hosts.describe_mismatches(view, newest, cause))

    failed_host_check = newest.checks_hosts and first_fault is not None and not first_fault.fit
    is_avoided = reverted or mismatched or failed_host_check  # the next plan removes the cause
    has_progress = restore_step > newest.recovery_step
    if is_avoided or (is_network and has_progress) or (cause is not None and cause.is_early):
        choice = fallback.reset_fallback(newest)
    elif is_network or fallback.is_quorum_restart(newest, cause):
        choice = fallback.same_fallback(newest)
    elif state is None:
        choice = fallback.FallbackChoice(fallback=Fallback(), streak=streak)
    else:
        key = (restore_step, state.from_origin)
        choice = fallback.next_fallback(
            newest, cause, streak, key, limit=policy.no_progress_limit, exact=rules.checkpointing.exact
        )

    if is_network and first_fault is not None and first_fault.is_network and not is_avoided:
        choice = fallback.with_streak(choice, streak)

    pause_ms = 0
    if outage is not None:
        if is_network:
            pause_ms = network.backoff_ms(outage)
        outage = replace(outage, pause_ms=pause_ms)
    if cause is not None and choice.is_counted and streak.count > 1 and not fallback.is_external(cause):
        # The cause may be transient. Add a delay, so that this attempt and the next one do not use up the failure
        # limit faster with warm starts than they would with cold starts.
        pause_ms = max(0, min(2 * (cause.cold_start_ms - generation_ms), network.MAX_BACKOFF_MS))

    if cause is not None:
        counted_streak = streak if choice.is_counted else None
        counted_outage = outage if is_network else None
        if ending := _check_progress_limits(rules, cause, counted_streak, counted_outage, low_progress_count):
            reason, code = ending
            return _stop_without_progress(rules, newest, replace(case, streak=streak), reason, code)

    case = replace(
        case,
        vacancies=[*case.vacancies, *mismatched],
        reverted=reverted,
        checks_hosts=rules.is_monitored
        and network.needs_host_check(newest, first_fault, conclusive=case.is_conclusive),
        streak=choice.streak,
        fallback=choice.fallback,
        low_progress_count=low_progress_count,
        outage=outage,
        pause_ms=pause_ms,
    )
    is_leak = cause is not None and cause.has_leaked and has_progress
    case = _with_strikes(rules, newest, case, streak, may_charge=choice.is_counted and not is_leak)
    return rules.fill_slots(newest, case)


def _with_strikes(
    rules: RecoveryRules, newest: Plan, case: RecoveryCase, streak: FailureStreak, *, may_charge: bool
) -> RecoveryCase:
    """Update the strikes, and vacate the slot of a faulty node that has too many strikes or no restarts left.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        streak: The failure streak, including this failure.
        may_charge: Whether this failure may cost its node a restart and a strike.
    """
    charged = None
    exit_status = case.cause.exit_status if case.cause is not None else None
    is_planned_exit = exit_status == ExitCode.INFRASTRUCTURE_LOST and rules.do_all_groups_restart
    if may_charge and not is_planned_exit:
        lost = frozenset(v.node.node_id for v in case.vacancies if v.hard)
        charged = blame.charged_node(case.first_fault, newest, lost)
    node_to_strike = charged if case.is_conclusive else None
    strikes = blame.next_strikes(newest, case.first_fault, node_to_strike, streak, case.run_ms, rules.policy)
    if charged is not None and case.cause is not None and blame.is_verdict(case.cause):
        evictions = vacancies.evict_for_strikes(charged, strikes, rules.policy)
        charged = None
    else:
        evictions = vacancies.evict_if_over_limit(rules.view, newest, charged, strikes, rules.policy)
    return replace(
        case, charged=charged, strikes=strikes, vacancies=vacancies.merge_by_slot([*case.vacancies, *evictions])
    )


def _stop_without_progress(
    rules: RecoveryRules, newest: Plan, case: RecoveryCase, reason: str, code: ExitCode
) -> Decision:
    """Stop a run that keeps failing.

    If all steps would be lost, first wait for missing inventories, because an unreported snapshot may show progress.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        reason: The stop plan's reason.
        code: The run's exit code.
    """
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, code, case)
    steps_made = rules.steps_made(newest, case.first_fault)
    if wait := wait_if_state_lost(rules, newest, case.state, steps_made, has_failed=True):
        return wait
    return Commit(
        plan=with_state_preserved(rules, newest, plan, case.state, steps_made), settle="brief", failure=reason
    )


def _check_progress_limits(
    rules: RecoveryRules, cause: Cause, streak: FailureStreak | None, outage: Outage | None, low_progress_count: int
) -> tuple[str, ExitCode] | None:
    """Check whether the run has failed too often without making progress.

    Args:
        rules: The planner's inputs.
        cause: The first cause of the failure.
        streak: The failure streak, or None if this failure does not count against the program or a node.
        outage: The ongoing outage, or None if this is not a network failure.
        low_progress_count: The number of consecutive restarts that each gained only a step or two.

    Returns:
        The reason and the exit code for stopping the run, or None if it may restart.
    """
    is_replica = rules.view.group is not None
    if fallback.is_call_error(cause) or (is_replica and fallback.is_unsupported(cause)):
        return fallback.full_headline(cause), ExitCode.BAD_CONFIGURATION
    if rules.donors and fallback.is_rejected(cause):  # each heal would stall the other replicas, and end alike
        return f"the replica stays out of the training: {fallback.full_headline(cause)}", ExitCode.TRAINING_FAILED
    limit = rules.policy.no_progress_limit
    if outage is not None:
        reason = network.give_up_reason(rules.view, outage, min_failures=limit)
        if reason:
            return f"{reason}: {cause.headline()}", ExitCode.INFRASTRUCTURE_LOST

    if streak is not None and fallback.has_no_progress(cause, streak, limit=limit):
        reason = f"the same failure occurred {pluralize(streak.count, 'time')} in a row without a new step"
    elif is_replica and fallback.is_desync(cause) and low_progress_count + 1 >= max(2, limit):
        reason = f"the replica's collectives differed from those of the others {low_progress_count + 1} times in a row"
    elif low_progress_count >= limit * fallback.LOW_PROGRESS_LIMIT_FACTOR:
        reason = f"{low_progress_count} restarts in a row each advanced training by only a step or two"
    else:
        return None
    return f"{reason}: {cause.headline()}", fallback.exit_code_for(cause, ExitCode.NO_PROGRESS)
