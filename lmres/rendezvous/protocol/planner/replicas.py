"""Plan for all replica groups of a run.

``decide.py`` decides for a single group. This module adds the rules between groups for ``mode: quorum``:

- Each group restarts independently, without stopping the others. A standby goes to only one group, and groups with a
  missing node have priority.
- To replace a node that has not failed, its group leaves the quorum at a step boundary, and only while another group
  has the training state.
- After a drain or a preemption, a group leaves even without a standby, provided that ``min_replicas`` other groups are
  training. So does a straggler's group, which would slow down all groups, unless it contains rank 0: that may be the
  only rank that saves the program's results.
- A slot may stay empty. The wait for a standby times out only while training cannot continue without that slot, as
  before an evaluation.
- If a group fails permanently, its faulty node is dismissed. The run stops if too few other groups are training, or if
  the failure affects them too. Mismatched collectives, for example, are a bug that the remaining groups may share.
- One group that completes the program is enough for success, and a group that rejoins afterwards does not train. If the
  late group had final work to do, because it contains rank 0 or failed by its own fault, all groups restart together.
- If rank 0 cannot return, or none of the groups that completed the training can, the run writes its state to files and
  stops with an exit code that asks for a new job.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from lmres.errors import ExitCode
from lmres.policy.schema import Quorum, Recovery
from lmres.rendezvous.protocol.groups import (
    all_nodes_reported,
    all_slots_live,
    group_of,
    group_view,
    group_views,
    training_groups,
)
from lmres.rendezvous.protocol.plan import Plan, format_names
from lmres.rendezvous.protocol.planner import (
    fallback,
    local_files,
    network,
    preemption,
    replica_updates,
    restarts,
    saves,
    signals,
    update_wait,
    updates,
)
from lmres.rendezvous.protocol.planner.decide import decide
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.fallback import is_state_mismatch
from lmres.rendezvous.protocol.planner.final_files import plan_final_checkpoint, success_record
from lmres.rendezvous.protocol.planner.planning import (
    active_nodes,
    case_without_failure,
    merge_group_plans,
)
from lmres.rendezvous.protocol.planner.recovery import recover
from lmres.rendezvous.protocol.planner.replica_rules import (
    FROZEN,
    Decisions,
    RunRules,
    count_complete_groups,
    fail_run,
    has_leave_request,
    merge_decisions,
    newest_plan,
    plan_group_shutdowns,
    vacate_slots,
    wait_for_all,
)
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.planner.shutdown import may_pause, wait_to_leave
from lmres.rendezvous.protocol.planner.spares import spare_count
from lmres.rendezvous.protocol.planner.start import plan_start, select_initial_nodes
from lmres.rendezvous.protocol.planner.start_errors import refuse_to_resume
from lmres.rendezvous.protocol.planner.vacancies import Vacancy, empty_slot
from lmres.rendezvous.protocol.records import Done, Epoch, LeaveRequest, Rehearsal, Stepped
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import pluralize

_RUN_WIDE_FAILURES = ("collective_desync", "bad_numbers")
"""Failure classes that stop the whole run if they stop one replica group."""


def decide_run(
    view: StoreView,
    quorum: Quorum | None,
    policy: Recovery,
    observed: Callable[[int | None], ClockObservations],
    checkpointing: Checkpointing,
    *,
    is_monitored: bool = False,
) -> Decisions:
    """Decide what the run and each of its replica groups do next. Agents call this in both modes.

    Args:
        view: The records of the whole run.
        quorum: The ``quorum`` section of the policy, or None in ``mode: restart``, where the run is a single group.
        policy: The ``recovery`` section of the policy.
        observed: Returns this agent's clock observations for a group number, or for the whole run if given None.
        checkpointing: The run's snapshot and checkpoint settings.
        is_monitored: Whether agents can report what their workers are doing.

    Returns:
        The decisions for the run and its groups. Each ``Commit`` holds a plan for the whole run, so at most one of them
        can be committed.
    """
    config = view.config
    newest = view.newest_plan()
    run_observed = observed(None)
    is_over = view.is_over or (newest is None and view.stop_request() is not None)
    if quorum is None or config is None or is_over:
        return {None: decide(view, policy, run_observed, checkpointing, watched=is_monitored)}

    run = RunRules(
        view, config, policy, run_observed, checkpointing, is_monitored, quorum=quorum, observations_for=observed
    )
    if newest is None:
        return _decide_start(run)
    has_parts = all(group.newest_plan() for group in group_views(view))
    if not has_parts or any(n.node_id in run_observed.unreadable for n in newest.active):
        return {
            None: Wait(reason="unreadable decision or registration in the store; waiting for an agent to repair it")
        }

    if (awaited := view.awaited_update()) is not None:
        return replica_updates.decide_update_wait(run, newest, awaited)
    decisions = _decide_running(run, newest)
    return {**decisions, None: update_wait.wait_instead_of_ending(run, decisions[None])}


def _decide_running(run: RunRules, newest: Plan) -> Decisions:
    """Decide whether a run that has started ends, changes its code version, recovers some groups, or continues."""
    view = run.view
    is_trial = view.open_trial() is not None
    if is_trial:
        progress = replica_updates.trial_progress(run, newest)
        if progress.record is not None:
            return {None: progress}
    if ending := _decide_shutdown(run, newest):
        return ending
    if is_trial:
        return replica_updates.decide_trial(run, newest)
    if ending := _decide_finish(run, newest):
        return ending
    if run.observed.reconnects:
        reason = network.give_up_reason(view, run.observed.reconnects, min_failures=run.policy.no_progress_limit)
        if reason:  # the host checks found no faulty host
            return fail_run(run, f"{reason}: the replicas cannot connect to each other")

    delivery = signals.deliver(run, newest)
    if delivery is not None:
        return {None: delivery}
    recovery = _recover(run, newest)
    request = updates.pending_update(view)
    if request is None:
        if training_groups(view) and not any(isinstance(decision, Commit) for decision in recovery.values()):
            recovery[None] = saves.with_requested_save(run, newest, recovery[None])
        return recovery
    return replica_updates.update(run, newest, request, recovery)


def _decide_start(run: RunRules) -> Decisions:
    """Divide the nodes into replica groups, wait for each group's inventories, and plan the first generation."""
    config = run.config
    group_size = run.quorum.replica_nodes
    selection = select_initial_nodes(replace(run, checkpointing=Checkpointing()))
    if isinstance(selection, Wait):
        return {None: selection}
    ready, reason = selection

    slot_count = config.min_nodes if run.quorum.world == "fixed" else config.max_nodes
    groups = range(slot_count // group_size)
    filled_groups = min(len(groups), len(ready) // group_size)
    empty = tuple(map(empty_slot, range(group_size)))
    active = dict.fromkeys(groups, empty)
    for group in range(filled_groups):
        active[group] = active_nodes(ready[group * group_size : (group + 1) * group_size])

    rules = {}
    group_waits = {}
    for group in groups:
        node_ids = tuple(node.node_id for node in active[group] if node.node_id)
        rules[group] = run.for_group(group).with_claimed_nodes(node_ids)
        wait = rules[group].wait_for_inventories() or FROZEN
        group_waits[group] = replace(wait, claimed_nodes=node_ids)
    if waits := wait_for_all(group_waits):
        return waits

    states = (rules[group].resume_point(None, active[group]) for group in groups)
    has_state = any(state is not None and state.step for state in states)
    directory = run.checkpointing.directory
    moved = [h.node_id for group in groups for h in rules[group].reports.inventories if h.has_first_replica]
    if moved and directory and not has_state and not rules[0].reports.index.has_files:
        return {None: refuse_to_resume(rules[0], local_files.describe_moved_replica(moved[0], directory))}

    standby = tuple(m.node_id for m in ready[filled_groups * group_size :])
    decisions = {}
    for group in groups:
        group_rules = replace(rules[group], any_group_has_state=has_state)
        decisions[group] = plan_start(group_rules, active[group], standby, reason)
    return merge_decisions(run, decisions)


def _decide_shutdown(run: RunRules, newest: Plan) -> Decisions | None:
    """Handle a stop request or a preemption for the whole run.

    Returns None if there is neither, or if the affected groups can leave while the other groups keep training.
    """
    view = run.view
    staying = run.staying_groups()
    spare = spare_count(view) if staying else 0
    others_wait = run.policy.on_no_standby != "fail"
    shutdown = preemption.pending_shutdown(
        view, newest, spare=spare, phase=run.observed.leaving, others_wait=others_wait
    )
    if shutdown is None:
        return None
    if shutdown.nodes and not shutdown.stops_run and len(staying) >= run.quorum.min_replicas:
        return None

    pause = bool(training_groups(view)) and view.open_trial() is None and may_pause(run, newest, shutdown)
    if wait := wait_to_leave(run, newest, shutdown, pause=pause):
        return {None: wait}
    return merge_decisions(run, plan_group_shutdowns(run, shutdown), pause=pause)


def _decide_finish(run: RunRules, newest: Plan) -> Decisions | None:
    """Determine the outcome once every replica group has either exited with code 0 or lacks the nodes to start.

    Returns:
        Decisions that end the run or restart all groups to repeat the end of the program. None if the run is not ready
        to finish.
    """
    views = group_views(run.view)
    epoch = run.view.get(Epoch)
    ended = [n for n, view in enumerate(views) if all_nodes_reported(view, Done)]
    absent = [n for n, view in enumerate(views) if n not in ended and not all_slots_live(view)]
    finished = epoch.finished if epoch is not None else ()  # after restoring the final step, none is left to run
    stepless = [n for n in ended if not all_nodes_reported(views[n], Stepped)]
    late = [n for n in stepless if n not in finished]
    has_result = len(late) < len(ended)
    is_last = has_result or not absent or epoch is None or epoch.is_training_finished
    if not ended or len(ended) + len(absent) < len(views) or not is_last:
        return None

    if finished and not has_result:  # the groups that exited relied on finished groups, which are now lost
        if any(spare_count(views[n]) >= run.quorum.replica_nodes for n in absent):
            return None
        problem = f"replica {format_names(sorted(finished))} completed the training"
        return fail_run(run, f"{problem}, but was lost before the end of the program, so the job must be restarted")

    is_fixed = run.quorum.world == "fixed"
    causes = {n: newest_plan(views[n]).cause for n in stepless}
    final_step = max(done.step or 0 for n in ended for done in views[n].by_node(Done, views[n].generation).values())
    for n, cause in causes.items():  # a restart of all groups gives it the others' position, which is behind the loop
        if cause and cause.failure_class == "collective_desync" and (cause.step or 0) >= final_step:
            problem = f"the other replicas finished the program while replica {n} was still training: {cause.detail}"
            return fail_run(run, problem, ExitCode.NO_PROGRESS)

    if has_result and is_fixed and run.checkpointing.enabled:
        if absent == [0] and spare_count(views[0]) >= run.quorum.replica_nodes:
            return None
        # A group that failed by its own fault may have final work that the other groups did not do. Exit status 0 means
        # that a signal interrupted training, and that signal may have ended all groups.
        failed = {n for n, c in causes.items() if c and (c.exit_status == 0 or not fallback.is_external(c))}
        must_repeat = [n for n in late if n == 0 or n in failed]
        if must_repeat and all(map(all_slots_live, views)):
            problem = (
                f"replica {format_names(must_repeat)} rejoined too late to run the end of the program, "
                "so all replicas restart to repeat that part"
            )
            return _restart_together(run, ended, problem)

    completed = ended
    if has_result:
        completed = [group for group in ended if group not in late]
    reason = f"{len(completed)} of {pluralize(len(views), 'replica')} ended the program with exit code 0"
    missed_end = sorted((*late, *absent))
    if has_result and is_fixed and missed_end:
        names = format_names(missed_end)
        reason += f"; replica {names} missed the end, and did not do its final work"
        if 0 in missed_end:
            return fail_run(run, f"{reason}. That includes rank 0, so the job must be restarted")
    restored_step = max(newest_plan(views[n]).recovery_step for n in ended)  # no step may have been left to run
    return _succeed(run, newest, completed, reason, final_step or restored_step)


def _restart_together(run: RunRules, groups: list[int], reason: str) -> Decisions:
    """Restart these groups with a single plan. No two of them take the same standby."""
    decisions = dict[int, Decision]()
    taken = frozenset[str]()
    for group in groups:
        decisions[group] = replace(run.for_group(group), taken=taken).restart_workers(reason)
        taken |= _claimed_standbys(run, decisions[group])
    return merge_decisions(run, decisions)


def _succeed(run: RunRules, newest: Plan, groups: list[int], reason: str, step: int) -> Decisions:
    """Finish the run successfully, and persist its final snapshots.

    Args:
        run: The planner's inputs for the whole run.
        newest: The newest committed plan.
        groups: The replica groups that completed the program, whose snapshots are persisted.
        reason: The description of the run's result.
        step: The last step that was completed, or 0 if it is unknown.
    """
    views = group_views(run.view)
    outcomes = {group: plan_final_checkpoint(run.for_group(group), newest_plan(views[group])) for group in groups}
    if waits := wait_for_all(outcomes):
        return waits

    parts = {group: outcome for group, outcome in outcomes.items() if isinstance(outcome, Plan)}
    plan = None
    if parts:
        lead = min(parts)
        plan = replace(merge_group_plans(run.view, parts, lead), reason=parts[lead].reason)
    return {None: replace(success_record(newest, reason, plan), step=step or None)}


def _recover(run: RunRules, newest: Plan) -> Decisions:
    """Decide for each replica group separately, giving groups with missing nodes the first pick of standbys.

    If a group fails permanently, dismiss its faulty nodes or stop the whole run.
    """
    views = group_views(run.view)
    taken = frozenset(newest.dismissed)
    decisions: Decisions = {}
    for group in sorted(range(len(views)), key=lambda n: all_slots_live(views[n])):
        decision = _decide_group(run, group, taken)
        if isinstance(decision, Commit) and decision.plan.action == "stop":
            ends_all = run.policy.on_no_standby == "fail" or decision.plan.failure_class in _RUN_WIDE_FAILURES
            is_refused = newest_plan(views[group]).is_new_job and is_state_mismatch(decision.plan.cause)
            # A fix could not start without rank 0, so all groups wait for it.
            awaits_fix = group == 0 and run.quorum.world == "fixed" and update_wait.starts_wait(run, decision)
            ends_all |= run.awaits_all_groups and decision.plan.exit_code == ExitCode.INFRASTRUCTURE_LOST
            if ends_all or is_refused or awaits_fix or len(run.for_group(group).donors) < run.quorum.min_replicas:
                code = ExitCode(decision.plan.exit_code or ExitCode.TRAINING_FAILED)
                shutdown = preemption.Shutdown(reason=f"replica {group} failed", stops_run=True, exit_code=code)
                return merge_decisions(run, {**plan_group_shutdowns(run, shutdown), group: decision}, lead=group)
            # Wait for the full evidence window, because other groups may fail in the same way.
            decision = Commit(plan=_dismissal_plan(views[group], decision.plan), settle="window")

        taken |= _claimed_standbys(run, decision)
        if isinstance(decision, Commit):
            step = run.observed.step if run.for_group(group).donors else None
            decision = replace(
                decision, plan=merge_group_plans(run.view, {group: decision.plan}, group, heal_step=step)
            )
        decisions[group] = decision

    is_steady = not run.view.decode_errors and all(isinstance(d, Wait) and d.is_steady for d in decisions.values())
    replica_count = pluralize(len(views), "replica is training", "replicas are training")
    wait = Wait(reason=f"{len(training_groups(run.view))} of {replica_count}", is_steady=is_steady)
    return {None: _with_rehearsal(run, newest, wait), **decisions}


def _claimed_standbys(run: RunRules, decision: Decision) -> set[str]:
    """Return the standbys that a group's decision uses or reserves."""
    if isinstance(decision, Commit):
        return {n.node_id for n in decision.plan.active if group_of(run.view, n.node_id) is None}
    if isinstance(decision, Wait):
        return set(decision.claimed_nodes)
    return set()


def _with_rehearsal(run: RunRules, newest: Plan, wait: Wait) -> Wait:
    """Start a due rehearsal by asking the highest-numbered training group to leave the quorum and rejoin.

    The rehearsal is postponed while another group is leaving or joining, and declined if too few groups would remain.
    The group keeps the run's code version, because it trains with the other groups again.
    """
    view = run.view
    staying = run.staying_groups()
    min_replicas = run.quorum.min_replicas
    rehearsal_step = restarts.scheduled_rehearsal_step(view, newest, run.policy.rehearse_at_step)
    request = restarts.due_rehearsal(view, newest, rehearsal_step, run.observed.step)
    if request is None or len(staying) < count_complete_groups(view):
        is_pending = rehearsal_step is not None or restarts.pending_request(view, Rehearsal) is not None
        return replace(wait, is_steady=wait.is_steady and not is_pending)
    if request.from_disk:
        reason = "in quorum mode only one replica restarts, so it cannot run other files; use lmres update"
        return Wait(reason=wait.reason, record=request.declined(reason))
    if len(staying) <= min_replicas:
        reason = (
            f"too few replicas are training ({len(staying)}) for one to leave; quorum.min_replicas is {min_replicas}"
        )
        return Wait(reason=wait.reason, record=request.declined(reason))

    description = f"a rehearsal ({request.reason})"
    group = staying[-1]
    return Wait(
        reason=description,
        leave_request=LeaveRequest(generation=newest.generations[group], group=group, rehearsal=description),
    )


def _decide_group(run: RunRules, group: int, taken: frozenset[str]) -> Decision:
    """Decide what one replica group does next, without using the standbys in ``taken``."""
    view = group_view(run.view, group)
    epoch = run.view.get(Epoch)
    cached: list[Wait] = view.memoize("steady", list)  # lets a large run skip groups whose records are unchanged
    if cached:
        return cached[0]

    rules = replace(run.for_group(group), taken=taken)
    newest = newest_plan(view)
    if all_nodes_reported(view, Done):
        if all_nodes_reported(view, Stepped) or epoch is None or epoch.is_training_finished:
            return Wait(reason=f"replica {group} finished the program")
        return rules.restart_workers("the replica exited assuming that training was complete, but the others restart")
    leave_request = view.get(LeaveRequest, newest.generation, group)
    if leave_request is not None and not rules.is_in_quorum:
        reason = leave_request.rehearsal or "the replica left the quorum, but its node is no longer being replaced"
        return rules.restart_workers(reason, is_rehearsal=bool(leave_request.rehearsal))

    decision = recover(rules, newest, frozenset(view.by_node(Done, newest.generation)))
    if isinstance(decision, Wait) and decision.is_steady and not has_leave_request(view):
        cached.append(decision)
    return decision


def _dismissal_plan(view: StoreView, stop: Plan) -> Plan:
    """Convert a replica group's stop plan into a plan that dismisses only the faulty node.

    If no node is blamed, all nodes of the group are dismissed. They exit with the reason and the exit code of ``stop``.
    """
    newest = newest_plan(view)
    nodes = [n for n in newest.active if n.node_id]
    faulty = [n for n in nodes if stop.cause is not None and n.node_id == stop.cause.node_id]
    if faulty:
        nodes = faulty

    reason, _, _ = stop.reason.partition("; the state of step")
    dismissals = tuple(Vacancy(n, reason, hard=True, dismissed=True) for n in nodes)
    plan = vacate_slots(view, newest, case_without_failure(newest, 0, None, []), dismissals)
    return replace(plan, failure_class=stop.failure_class, cause=stop.cause, exit_code=stop.exit_code)
