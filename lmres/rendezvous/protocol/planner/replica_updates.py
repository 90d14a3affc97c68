"""Switch all replica groups to a new code version, or back to the previous one, with a single plan.

Such a plan has a sub-plan for every group. A group that lacks a node gets one with an empty slot, so it inherits the
run's version when it returns. An update waits for groups that are healing, and then all groups pause at the same step.

While the trial is open, no group recovers on its own: any failure ends the trial for all. The workers wait for each
other before they take the trial's snapshot (``lmres.quorum.versions``). One such snapshot therefore shows that all
groups have completed the trial, and until then each group still has the snapshot of the previous version.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import TypeAlias

from lmres.errors import ExitCode
from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.groups import all_slots_live, group_of
from lmres.rendezvous.protocol.plan import Plan, format_names
from lmres.rendezvous.protocol.planner import blame, hang_reports, preemption, restarts, trials, update_wait, updates
from lmres.rendezvous.protocol.planner.assignment import assign_standbys
from lmres.rendezvous.protocol.planner.decisions import Commit, Wait
from lmres.rendezvous.protocol.planner.planning import (
    case_without_failure,
    merge_group_plans,
    recovery_plan,
    with_resume_point,
)
from lmres.rendezvous.protocol.planner.recovery import diagnose_hang
from lmres.rendezvous.protocol.planner.replica_rules import (
    FROZEN,
    Decisions,
    GroupRules,
    RunRules,
    fail_run,
    merge_decisions,
    newest_plan,
    plan_group_shutdowns,
    vacate_slots,
    wait_for_all,
)
from lmres.rendezvous.protocol.planner.shutdown import wait_to_leave
from lmres.rendezvous.protocol.planner.vacancies import empty_slot, find_vacancies
from lmres.rendezvous.protocol.records import AwaitingUpdate, Done, Update

_Outcomes: TypeAlias = dict[int, Plan | Wait]
"""The next sub-plan of each replica group, or what the group is still waiting for."""


# -- starting a trial --------------------------------------------------------------------------------------------------


def update(run: RunRules, newest: Plan, request: Update, recovery: Decisions) -> Decisions:
    """Pause the training groups and restart them with the new code version, or answer without a restart.

    Args:
        run: The planner's inputs for the whole run.
        newest: The newest committed plan.
        request: The pending update.
        recovery: What the groups would do without the update. Recoveries take precedence.
    """
    waits = {group: wait for group, wait in recovery.items() if isinstance(wait, Wait)}
    if len(waits) < len(recovery) or any(wait.leave_request or wait.record for wait in waits.values()):
        return recovery

    reason = updates.describe(request)
    training = run.staying_groups()
    if any(rules.view.by_node(Done, rules.view.generation) for rules in run.all_groups()):
        return {**recovery, None: updates.decline(run, newest, request, "a replica has already ended the program")}
    starting = [
        rules.group
        for rules in run.all_groups()
        if waits[rules.group].claimed_nodes or (all_slots_live(rules.view) and rules.group not in training)
    ]
    if starting:
        return {**recovery, None: Wait(reason=f"{reason}; waiting for replica {format_names(starting)} to train")}

    staged = updates.staged_changes(run, _restricted_to(run, newest, training), request)
    if isinstance(staged, Wait):
        return {**recovery, None: staged}
    extra_steps = pausing.REHEARSED_STEPS if request.same else 0
    if wait := _wait_for_pause(run, newest, request, extra_steps):
        return {**recovery, None: wait}

    outcomes = _restart_all(run)
    if pending := wait_for_all(outcomes):
        return {**pending, None: Wait(reason=f"{reason}; listing the snapshots", pause=True, extra_steps=extra_steps)}
    parts = _sub_plans(outcomes)
    step = pausing.target_step(run.view, newest)
    if unsaved := [group for group in training if parts[group].recovery_step != step]:
        problem = f"the state is not protected: replica {format_names(unsaved)} could not restore step {step}"
        return {**recovery, None: updates.decline(run, newest, request, problem)}

    for group, part in parts.items():
        parts[group] = updates.with_trial(replace(part, steps_made=step + extra_steps), newest, request, staged, step)
    plan = _merge(run, _with_reason(parts, reason))
    return _with_frozen_vaults(run, Commit(plan=plan, settle="now", pause=True, request=request))


def _wait_for_pause(run: RunRules, newest: Plan, request: Update, extra_steps: int) -> Wait | None:
    """Return a ``Wait`` that pauses the training groups or declines the update, or None once all have paused.

    Args:
        run: The planner's inputs for the whole run.
        newest: The newest committed plan.
        request: The pending update.
        extra_steps: The number of steps that the workers run after the snapshot, for ``--same``.
    """
    reason = updates.describe(request)
    problem = _start_problem(run, run.staying_groups())
    problem = problem or restarts.pause_blocked_reason(run.view, newest, run.checkpointing)
    if problem:
        return updates.decline(run, newest, request, problem)

    is_pausing = any(pausing.max_step_limit(rules.view, newest_plan(rules.view)) for rules in run.all_groups())
    if not is_pausing and updates.is_near_kept_step(run, newest, extra_steps + updates.TRIAL_STEPS):
        return Wait(reason=f"{reason}; waiting for the next checkpoint of checkpoint.durable.keep_every")
    if wait := run.wait_for_pause(newest, reason):
        return replace(wait, extra_steps=extra_steps)
    if unpaused := pausing.unpaused_nodes(run.view, newest):
        problem = f"the workers on {format_names(unpaused)} did not pause and take a snapshot in time"
        return updates.decline(run, newest, request, problem)
    return None


def _start_problem(run: RunRules, groups: tuple[int, ...]) -> str:
    """Return why these groups cannot start a new code version without the remaining groups, or an empty string."""
    advice = "start or readmit an agent, and try again"
    if len(groups) < run.quorum.min_replicas:
        return (
            f"too few replicas have nodes ({len(groups)}; quorum.min_replicas is {run.quorum.min_replicas}); {advice}"
        )
    if run.quorum.world == "fixed" and 0 not in groups:
        return f"replica 0 lacks a node, but the setup of the new code needs rank 0; {advice}"
    return ""


# -- ending a trial ----------------------------------------------------------------------------------------------------


def decide_trial(run: RunRules, newest: Plan) -> Decisions:
    """Wait for the open trial. After a failure of any group, accept, repeat or roll back the update for all groups."""
    faults = trials.reported_faults(run.view, newest)
    inspections: Decisions = {}
    for rules in run.all_groups():
        part = newest_plan(rules.view)
        if not part.has_all_nodes:
            continue
        faults += _group_faults(rules)
        if run.is_monitored and hang_reports.first_alarm_revision(rules.view, part) is not None:
            diagnosis = diagnose_hang(rules, part, is_ambiguous=False)
            if isinstance(diagnosis, Wait):
                inspections[rules.group] = diagnosis
            else:
                faults += diagnosis

    fault = blame.first_cause(faults)
    if fault is None:
        return {None: trial_progress(run, newest), **inspections}
    inventories = {rules.group: rules.wait_for_inventories(_silent_standbys(rules)) for rules in run.all_groups()}
    if pending := wait_for_all(inventories):
        return pending
    if acceptance := _accept_after_failure(run, newest, fault):
        return _with_frozen_vaults(run, acceptance)

    has_lost_node = any(other.slot is not None or not other.fit for other in faults)
    if has_lost_node and run.policy.on_no_standby == "fail" and not run.view.standbys():
        reason = f"{fault.cause.headline()}; no standby is available and recovery.on_no_standby is fail"
        return fail_run(run, reason, ExitCode.TRAINING_FAILED)
    lead = max(newest.parts, key=lambda part: part.recovery_step)
    is_retry = not (has_lost_node or _captured_steps(run)) and trials.may_retry(lead, fault.cause)
    return _retry_or_roll_back(run, fault, is_retry=is_retry)


def trial_progress(run: RunRules, newest: Plan) -> Wait:
    """Return the ``Wait`` of the open trial, which accepts the update once all started groups have passed."""
    started = {part.group for part in newest.parts if part.has_all_nodes}
    return trials.accept_or_wait(run.view, _restricted_to(run, newest, started))


def _captured_steps(run: RunRules) -> list[int]:
    """Return the newest step of each group that has taken a snapshot in the open trial."""
    steps = []
    for rules in run.all_groups():
        part = newest_plan(rules.view)
        state = rules.resume_point(part, part.active)
        if state is not None and state.from_origin == part.origin:
            steps.append(state.step)
    return steps


def _accept_after_failure(run: RunRules, newest: Plan, fault: blame.ObservedFault) -> Wait | None:
    """Accept the new version if the trial was complete before the failure, or if the old snapshots are gone."""
    assert newest.trial is not None
    new_steps = _captured_steps(run)
    if not new_steps:
        return None
    old_steps = []
    for rules in run.all_groups():
        part = newest_plan(rules.view)
        old_state = rules.resume_point(trials.without_update(part), part.active)
        if old_state is not None:
            old_steps.append(old_state.step)

    has_passed = max(new_steps) >= newest.trial.until_step and not trials.reported_faults(run.view, newest)
    can_return = max(old_steps) == newest.recovery_step  # the groups resume from the newest snapshot of any group
    if can_return and not has_passed:
        return None
    record = trials.acceptance(run.view, newest, "" if has_passed else fault.cause.headline())
    return Wait(reason="the new code version has taken a snapshot", record=record)


def _retry_or_roll_back(run: RunRules, fault: blame.ObservedFault, *, is_retry: bool) -> Decisions:
    """Restart all groups from the snapshots that preceded the trial, without charging any node."""
    outcomes = _restart_all(run, fault, is_rollback=not is_retry)
    if pending := wait_for_all(outcomes):
        return pending

    trial = run.view.open_trial()
    assert trial is not None
    parts = _with_reason(_sub_plans(outcomes), fault.cause.headline())
    newest = newest_plan(run.view)
    is_replaced = all(parts[part.group or 0].has_all_nodes for part in newest.parts if part.has_all_nodes)
    has_state = max(part.recovery_step for part in parts.values()) == newest.recovery_step
    earlier_wait = None
    if is_retry:
        conclude = trials.retried
    elif is_replaced and has_state and trials.may_repeat(newest, fault.cause):
        conclude = trials.repeated
    else:
        conclude = trials.rolled_back
        earlier_wait = run.view.get(AwaitingUpdate) if trial.follows_wait else None
    for rules in run.all_groups():
        part = parts[rules.group]
        if earlier_wait is not None:
            part = replace(part, reason=f"{fault.cause.headline()}; the run waits for another update")
        parts[rules.group] = conclude(part, newest_plan(rules.view))

    commit = Commit(plan=_merge(run, parts), settle="brief" if fault.weight == "primary" else "window")
    if earlier_wait is not None:
        commit = replace(commit, awaited=replace(earlier_wait, generation=commit.plan.generation))
    return _with_frozen_vaults(run, commit)


# -- waiting for an update ---------------------------------------------------------------------------------------------


def decide_update_wait(run: RunRules, newest: Plan, awaited: AwaitingUpdate) -> Decisions:
    """Start the update for which the run is waiting, or end the run on a shutdown or after the timeout."""
    shutdown = preemption.pending_shutdown(run.view, newest, spare=0, phase=run.observed.leaving, others_wait=True)
    if shutdown is not None:
        if wait := wait_to_leave(run, newest, shutdown, pause=False):
            return _with_frozen_vaults(run, wait)
        shutdown = update_wait.keeping_state(run.view, shutdown)
        return merge_decisions(run, plan_group_shutdowns(run, shutdown))

    if (request := updates.pending_update(run.view)) is not None:
        return _continue_with_update(run, awaited, request)
    if not run.observed.update_wait_over:
        return _with_frozen_vaults(run, update_wait.keep_waiting(run, awaited))

    reason = f"{awaited.reason}; no update fixed this within {run.policy.wait_for_update_s:g} s"
    shutdown = preemption.Shutdown(reason=reason, stops_run=True, exit_code=ExitCode(awaited.exit_code))
    stops = plan_group_shutdowns(run, shutdown)
    for group, decision in stops.items():
        if isinstance(decision, Commit) and awaited.cause is not None:
            plan = replace(decision.plan, cause=awaited.cause, failure_class=awaited.cause.failure_class)
            stops[group] = replace(decision, plan=plan)
    return merge_decisions(run, stops)


def _continue_with_update(run: RunRules, awaited: AwaitingUpdate, request: Update) -> Decisions:
    """Start a trial from the newest snapshot of any group, or answer the request without a restart."""
    newest = newest_plan(run.view)
    waiting = update_wait.keep_waiting(run, awaited)
    staged = updates.staged_changes(run, newest, request)
    if isinstance(staged, Wait):
        return _with_frozen_vaults(run, replace(waiting, record=staged.record))
    outcomes = _restart_all(run)
    if pending := wait_for_all(outcomes):
        return pending

    parts = _sub_plans(outcomes)
    step = max(part.recovery_step for part in parts.values())
    problem = _start_problem(run, tuple(group for group, part in parts.items() if part.has_all_nodes))
    if not problem and not step and any(newest_plan(rules.view).recovery_step for rules in run.all_groups()):
        problem = "the state cannot be restored: no replica has a snapshot any more"
    if problem:
        return _with_frozen_vaults(run, replace(waiting, record=request.declined(problem)))

    for group, part in parts.items():
        restart = replace(part, steps_made=max(step, awaited.step), troubles=())
        restart = updates.with_trial(restart, newest, request, staged, step)
        assert restart.trial is not None
        parts[group] = replace(restart, trial=replace(restart.trial, follows_wait=True))
    plan = _merge(run, _with_reason(parts, updates.describe(request)))
    return _with_frozen_vaults(run, Commit(plan=plan, settle="now", request=request))


# -- one plan for all groups -------------------------------------------------------------------------------------------


def _restart_all(run: RunRules, fault: blame.ObservedFault | None = None, *, is_rollback: bool = False) -> _Outcomes:
    """Plan the restart of every group. Lost nodes are replaced, beginning with group 0, or their slots stay empty.

    Args:
        run: The planner's inputs for the whole run.
        fault: The failure that causes the restart, if any.
        is_rollback: Whether the snapshots of the open trial must not be restored.
    """
    outcomes: _Outcomes = {}
    taken = set(newest_plan(run.view).dismissed)
    for rules in run.all_groups():
        view = rules.view
        base = newest_plan(view)
        if is_rollback:
            base = trials.without_update(base)
        faults = _group_faults(rules) if fault is not None and base.has_all_nodes else []
        vacant = [vacancy for vacancy in find_vacancies(view, base, faults) if vacancy.hard]
        case = replace(case_without_failure(base, rules.observed.generation_ms, None, vacant), first_fault=fault)
        slots = assign_standbys(view, base, vacant, rules.observed.silent, taken, run.view)
        if slots.empty:
            outcomes[rules.group] = vacate_slots(view, base, case, tuple(vacant))
            continue

        standbys = tuple(member.node_id for member in slots.chosen.values())
        taken.update(standbys)
        claiming = rules.with_claimed_nodes(standbys)
        if wait := claiming.wait_for_inventories(_silent_standbys(rules).difference(standbys)):
            outcomes[rules.group] = replace(wait, claimed_nodes=standbys)
            continue
        active = slots.nodes_after(base)
        plan = recovery_plan(view, base, case, active, slots)
        plan = with_resume_point(plan, claiming.resume_point(base, active))
        outcomes[rules.group] = replace(plan, steps_made=plan.recovery_step)
    return outcomes


def _group_faults(rules: GroupRules) -> list[blame.ObservedFault]:
    view = rules.view
    part = newest_plan(view)
    done = frozenset(view.by_node(Done, part.generation))
    return blame.observed_faults(view, part, done) + blame.late_node_faults(view, part, rules.observed.late)


def _silent_standbys(rules: GroupRules) -> frozenset[str]:
    return rules.observed.silent - {node.node_id for node in newest_plan(rules.view).active}


def _restricted_to(run: RunRules, newest: Plan, groups: Collection[int | None]) -> Plan:
    """Return the run's plan with only the nodes of these groups, for the rules that expect a report from each node."""
    nodes = (node if group_of(run.view, node.node_id) in groups else empty_slot(node.slot) for node in newest.active)
    return replace(newest, active=tuple(nodes))


def _sub_plans(outcomes: _Outcomes) -> dict[int, Plan]:
    return {group: outcome for group, outcome in outcomes.items() if isinstance(outcome, Plan)}


def _with_reason(parts: Mapping[int, Plan], occasion: str) -> dict[int, Plan]:
    """Give all sub-plans the same reason, which says where the groups resume and which of them cannot start."""
    step = max(part.recovery_step for part in parts.values())
    reason = f"{occasion}; the replicas resume together at step {step}"
    if absent := [group for group, part in parts.items() if not part.has_all_nodes]:
        reason += f", without replica {format_names(absent)}, which lacks a node"
    return {group: replace(part, reason=reason) for group, part in parts.items()}


def _merge(run: RunRules, parts: Mapping[int, Plan]) -> Plan:
    lead = max(parts, key=lambda group: (parts[group].recovery_step, parts[group].has_all_nodes))
    return merge_group_plans(run.view, parts, lead)


def _with_frozen_vaults(run: RunRules, decision: Commit | Wait) -> Decisions:
    return {None: decision, **{rules.group: FROZEN for rules in run.all_groups()}}
