"""Plan for all replica groups of a run.

``decide.py`` has the rules for a single group. This module adds the rules between groups for ``mode: quorum``:

- Each group restarts independently, without stopping the others. A standby goes to only one group, and groups with a
  missing node have priority.
- To replace a node that has not failed, its group leaves the quorum at a step boundary, and only while another group
  has the training state.
- After a drain or a preemption, a group leaves even without a standby, provided that ``min_replicas`` other groups are
  training. So does a straggler's group, which would slow down all groups, unless it contains rank 0: that may be the
  only rank that saves the program's results.
- A slot may stay empty. The wait for a standby times out only while training cannot continue without that slot.
- If a group fails permanently, its faulty node is dismissed. The run stops if too few other groups are training, or if
  the failure affects them too. Mismatched collectives, for example, are a bug that the remaining groups may share.
- One group that completes the program is enough for success, and a group that rejoins afterwards does not train. If the
  late group had final work to do, because it contains rank 0 or failed by its own fault, all groups restart together.
- If rank 0 cannot return, or none of the groups that completed the training can, the run writes its state to files and
  stops with an exit code that asks for a new job.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TypeAlias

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
from lmres.rendezvous.protocol.plan import ActiveNode, Plan, format_names
from lmres.rendezvous.protocol.planner import blame, fallback, network, preemption, restarts, signals
from lmres.rendezvous.protocol.planner.decide import (
    STANDBY_WAIT,
    RecoveryRules,
    decide,
    handle_no_standby,
    may_pause,
    plan_final_checkpoint,
    plan_restart,
    plan_shutdown,
    plan_start,
    recover,
    select_initial_nodes,
    success_record,
    wait_to_leave,
)
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.fallback import is_state_mismatch
from lmres.rendezvous.protocol.planner.planning import (
    RecoveryCase,
    active_nodes,
    case_without_failure,
    merge_group_plans,
    recovery_plan,
)
from lmres.rendezvous.protocol.planner.resume import Checkpointing, ResumePoint
from lmres.rendezvous.protocol.planner.vacancies import (
    SlotChanges,
    Vacancy,
    assign_standbys,
    empty_slot,
    find_vacancies,
    spare_count,
)
from lmres.rendezvous.protocol.records import Done, Epoch, Finished, LeaveRequest, Rehearsal, Stepped, TrainingStarted
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import pluralize

Decisions: TypeAlias = dict[int | None, Decision]
"""Decisions by replica group number, with the decision for the whole run under the key None.

A ``Wait`` with an empty reason marks a group that is ready and is waiting for the other groups.
"""
_RUN_WIDE_FAILURES = ("collective_desync", "bad_numbers")
"""Failure classes that stop the whole run if they stop one replica group."""
_FROZEN = Wait(reason="", freeze=True)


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

    run = _RunRules(
        view, config, policy, run_observed, checkpointing, is_monitored, quorum=quorum, observations_for=observed
    )
    if newest is None:
        return _decide_start(run)
    has_parts = all(group.newest_plan() for group in group_views(view))
    if not has_parts or any(n.node_id in run_observed.unreadable for n in newest.active):
        return {None: Wait(reason="unreadable plan or registration in the store; waiting for an agent to repair it")}

    if ending := _decide_shutdown(run, newest):
        return ending
    if ending := _decide_finish(run, newest):
        return ending
    if run_observed.reconnects:
        reason = network.give_up_reason(view, run_observed.reconnects, min_failures=policy.no_progress_limit)
        if reason:  # the host checks found no faulty host
            return _fail(run, f"{reason}: the replicas cannot connect to each other")

    delivery = signals.deliver(run, newest)
    if delivery is not None:
        return {None: delivery}
    return _recover(run, newest)


@dataclass(frozen=True, slots=True, kw_only=True)
class _RunRules(RecoveryRules):
    """The planner's inputs for a whole run in quorum mode.

    Attributes:
        quorum: The ``quorum`` section of the policy.
        observations_for: Returns this agent's clock observations for a replica group.
    """

    quorum: Quorum
    observations_for: Callable[[int | None], ClockObservations]

    @property
    def is_pause_overdue(self) -> bool:
        return all(self.observations_for(n).pause_overdue for n in training_groups(self.view))

    def for_group(self, group: int) -> _GroupRules:
        """Return the planner's inputs restricted to one replica group."""
        view = group_view(self.view, group)
        observed = self.observations_for(group)
        policy = replace(self.policy, rehearse_at_step=None)
        return _GroupRules(
            view, self.config, policy, observed, self.checkpointing, self.is_monitored, run=self, group=group
        )

    def staying_groups(self) -> tuple[int, ...]:
        """Return the training groups that have neither a leave request nor a preempted node."""

        def stays(replica_view: StoreView) -> bool:
            return not has_leave_request(replica_view) and not preemption.preempted_nodes(
                replica_view, _newest_plan(replica_view)
            )

        view = self.view
        return view.memoize(
            "staying", lambda: tuple(group for group in training_groups(view) if stays(group_view(view, group)))
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class _GroupRules(RecoveryRules):
    """The planner's inputs and rules for one replica group, which other groups can heal.

    Attributes:
        run: The planner's inputs for the whole run.
        group: The number of this group.
        taken: The standbys that other groups have claimed.
        any_group_has_state: At the start of a job, whether any group has found a checkpoint to restore.
    """

    run: _RunRules
    group: int
    taken: frozenset[str] = frozenset()
    any_group_has_state: bool = False

    @property
    def donors(self) -> tuple[int, ...]:
        return tuple(group for group in self.run.staying_groups() if group != self.group)

    @property
    def has_state_elsewhere(self) -> bool:
        if self.donors:
            return True
        return any(
            other.reports.index.copies or _newest_plan(other.view).recovery_step for other in self._other_groups()
        )

    def wait_for_other_groups(self) -> Wait | None:
        failed = (other for other in self._other_groups() if other.view.failures(other.view.generation))
        if any(other.wait_for_inventories(other.observed.silent) for other in failed):
            return Wait(reason="waiting for the other replicas to report their snapshots", freeze=True)
        return None

    def _other_groups(self) -> list[_GroupRules]:
        return [self.run.for_group(group) for group in range(len(group_views(self.run.view))) if group != self.group]

    @property
    def is_in_quorum(self) -> bool:
        epoch = self.run.view.get(Epoch)
        return epoch is not None and self.group in epoch.slots

    def resume_point(
        self, newest: Plan | None, active: tuple[ActiveNode, ...], *, without_snapshot: bool = False
    ) -> ResumePoint | None:
        """Choose a resume point from this group's vaults. It is used only if no other group has a newer state."""
        state = RecoveryRules.resume_point(self, newest, active, without_snapshot=without_snapshot)
        if state is None or (len(group_views(self.run.view)) == 1 and newest is not None):
            return state
        if newest is None:
            return replace(
                state, is_lost=state.is_lost and (state.has_topology_mismatch or not self.any_group_has_state)
            )

        can_heal = self.donors and not any(failure.cause.trouble for failure in self.view.failures(newest.generation))
        if can_heal:
            description = f"receives the training state from a healthy replica ({format_names(self.donors)})"
        elif state.step:
            description = f"resumes from the newest snapshot of any replica (this replica has step {state.step})"
        else:
            description = "resumes from the newest snapshot of any replica (this replica has none)"
        return replace(state, is_lost=False, description=description)

    def with_claimed_nodes(self, nodes: tuple[str, ...]) -> _GroupRules:
        """Return a copy that also expects the given nodes to report their inventories for this group."""
        return replace(self, view=self.view.with_vault_members(self.run.view.live_among(nodes)))

    def fill_slots(self, newest: Plan, case: RecoveryCase, *, has_ended: bool = False) -> Decision:
        """Assign standbys to this group's vacant slots and restart it, or leave the slots empty.

        A group that is still training is first asked to leave the quorum.

        Args:
            newest: The newest committed plan.
            case: The recovery that is being planned.
            has_ended: Whether the workers have already stopped training, although nothing has failed.
        """
        slots = assign_standbys(self.view, newest, case.vacancies, self.observed.silent, self.taken, self.run.view)
        has_all_nodes = all(n.node_id for n in newest.active)
        is_training = case.first_fault is None and not has_ended

        may_stop = self.policy.on_no_standby != "fail"
        may_leave = may_stop and (case.first_fault is None or not has_all_nodes)
        if has_ended and may_leave and not self.donors:
            may_leave = False  # an empty slot would block the restart of all groups
        is_dispensable = self.group != 0 or self.run.quorum.world == "dynamic"
        leave_classes = ("drain", "straggler") if is_dispensable else ("drain",)
        leaving = tuple(v for v in slots.kept if may_leave and v.failure_class in leave_classes)
        if may_stop and self.view.formed(newest.generation):  # an unfit node's workers would stall other groups
            unfit = (v for v in slots.empty if v.quarantine)
            leaving += tuple(v for v in unfit if self.view.is_live(v.node.node_id, v.node.incarnation))

        if is_training and has_all_nodes:
            wait = self._request_leave(newest, slots, leaving)
            if wait is not None:
                return wait
        if leaving:
            return Commit(plan=_vacate_slots(self.view, newest, case, leaving), settle="now")
        if slots.empty:
            return self._handle_empty_slots(newest, case, slots)
        return self._restart_with_standbys(newest, case, slots)

    def _restart_with_standbys(self, newest: Plan, case: RecoveryCase, slots: SlotChanges) -> Decision:
        """Restart this group once its nodes and the standbys that it takes have reported their inventories."""
        standbys = tuple(m.node_id for m in slots.chosen.values())
        rules = self.with_claimed_nodes(standbys)
        used = {*standbys, *(n.node_id for n in newest.active)}
        decision: Decision | None = rules.wait_for_inventories(self.observed.silent - used)
        if decision is None:
            decision = plan_restart(rules, newest, case, slots, self.steps_made(newest, case.first_fault), pause=False)
        if isinstance(decision, Wait) and decision.freeze:
            return replace(decision, claimed_nodes=standbys)
        return decision

    def _request_leave(self, newest: Plan, slots: SlotChanges, leaving: tuple[Vacancy, ...]) -> Wait | None:
        """Ask this group to leave the quorum at a step boundary, once the run can spare it.

        Args:
            newest: The newest committed plan.
            slots: The assignment of standbys to the vacant slots.
            leaving: The vacancies whose nodes should leave even without a replacement.

        Returns:
            A ``Wait`` while the workers are still training, or None once the group is out of the quorum.
        """
        vacancies = (*leaving, *slots.filled, *slots.kept, *slots.empty)
        reason = vacancies[0].reason
        if has_leave_request(self.view):
            if not self.is_in_quorum:
                return None
            return Wait(reason=f"{reason}; its replica leaves the quorum at a step boundary")

        min_donors = self.run.quorum.min_replicas if leaving else 1
        if not (leaving or slots.filled) or self.view.by_node(Done, newest.generation):
            return Wait(reason=f"{reason}; training continues until a standby joins")
        if len(self.donors) < min_donors:
            if min_donors == 1:
                condition = "another replica has"
            else:
                condition = f"a standby joins or {min_donors} other replicas have"
            return Wait(reason=f"{reason}; training continues until {condition} the training state")

        if not self.is_in_quorum:
            return None
        request = LeaveRequest(generation=newest.generation, group=self.group)
        return Wait(reason=f"{reason}; its replica leaves the quorum at a step boundary", leave_request=request)

    def _handle_empty_slots(self, newest: Plan, case: RecoveryCase, slots: SlotChanges) -> Decision:
        """Apply the no-standby policy to this group, without a timeout while enough other groups can train.

        A slot that an earlier plan left empty does not count as a failure.
        """
        if any(v.node.node_id for v in slots.empty):
            policy = self.policy
        else:
            policy = replace(self.policy, on_no_standby="wait")
        decision = handle_no_standby(
            newest, replace(self, policy=policy), case, slots.empty, self.steps_made(newest, case.first_fault)
        )

        run_view = self.run.view
        quorum = self.run.quorum
        complete_groups = run_view.memoize("complete", lambda: _count_complete_groups(run_view))
        begins_together = quorum.world == "fixed" and run_view.get(TrainingStarted) != TrainingStarted(has_begun=True)
        others_train = complete_groups >= quorum.min_replicas and not begins_together
        if isinstance(decision, Wait) and decision.for_standby and others_train:
            reason = decision.reason.replace(STANDBY_WAIT, f"{STANDBY_WAIT}, while the other replicas continue")
            return replace(decision, reason=reason, for_standby=False)
        return decision

    def restart_workers(self, reason: str, *, is_rehearsal: bool = False) -> Decision:
        """Plan the restart of a group whose workers exited or left the quorum without a failure."""
        newest = _newest_plan(self.view)
        if blame.observed_faults(self.view, newest, frozenset()):
            return recover(self, newest, frozenset())
        if (wait := self.wait_for_inventories(self.observed.silent)) is not None:
            return wait

        state = self.resume_point(newest, newest.active)
        vacant = find_vacancies(self.view, newest, [])
        case = case_without_failure(newest, self.observed.generation_ms, state, vacant)
        decision = self.fill_slots(newest, replace(case, streak=newest.streak), has_ended=True)
        if isinstance(decision, Commit) and decision.plan.action == "restart":
            full_reason = f"{reason}; {decision.plan.reason}".strip("; ")
            return replace(decision, plan=replace(decision.plan, reason=full_reason, rehearsal=is_rehearsal))
        return decision


def _newest_plan(view: StoreView) -> Plan:
    newest = view.newest_plan()
    assert newest is not None
    return newest


def _count_complete_groups(view: StoreView) -> int:
    """Count the replica groups that have a live node in every slot."""
    return sum(1 for group in group_views(view) if all_slots_live(group))


def has_leave_request(view: StoreView) -> bool:
    """Return whether the view's replica group was asked to leave the quorum in its current generation."""
    return view.group is not None and view.get(LeaveRequest, view.generation, view.group) is not None


def _vacate_slots(view: StoreView, newest: Plan, case: RecoveryCase, vacancies: tuple[Vacancy, ...]) -> Plan:
    """Build a replica group's plan that stops its workers and leaves the given slots empty.

    Args:
        view: The group's records.
        newest: The group's newest plan.
        case: The recovery that is being planned.
        vacancies: The slots to leave empty.
    """
    slots = SlotChanges(empty=vacancies)
    plan = recovery_plan(view, newest, case, slots.nodes_after(newest), slots)
    return replace(plan, doubts=newest.doubts, dismissed={v.node.node_id: v.reason for v in vacancies if v.dismissed})


def _wait_for_all(outcomes: Mapping[int, Decision | Plan | None], *, pause: bool = False) -> Decisions | None:
    """Make all groups wait if any of them is waiting; otherwise return None. Ready groups keep their vaults frozen."""
    waits: dict[int | None, Wait] = {
        group: outcome if isinstance(outcome, Wait) else _FROZEN for group, outcome in outcomes.items()
    }
    reason = next((wait.reason for wait in waits.values() if wait.reason), "")
    if not reason:
        return None
    return {None: Wait(reason=reason, pause=pause), **waits}


def _merge_decisions(
    run: _RunRules, decisions: Mapping[int, Decision], *, lead: int | None = None, pause: bool = False
) -> Decisions:
    """Combine the decisions of several replica groups into one commit, once no group is waiting.

    Args:
        run: The planner's inputs for the whole run.
        decisions: The decision of each group. A ``Finished`` from any group ends the run.
        lead: The group whose cause and reason the plan adopts. Defaults to the group that restores the highest step.
        pause: Whether the workers stay paused until the plan is committed.
    """
    for decision in decisions.values():
        if isinstance(decision, Finished):
            return {None: decision}
    if waits := _wait_for_all(decisions, pause=pause):
        return waits

    commits = {group: d for group, d in decisions.items() if isinstance(d, Commit)}
    if lead is None:
        lead = max(commits, key=lambda group: commits[group].plan.recovery_step)
    plan = merge_group_plans(run.view, {group: d.plan for group, d in commits.items()}, lead)
    return {None: Commit(plan=plan, settle=commits[lead].settle, pause=pause), **dict.fromkeys(commits, _FROZEN)}


def _decide_start(run: _RunRules) -> Decisions:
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
        wait = rules[group].wait_for_inventories() or _FROZEN
        group_waits[group] = replace(wait, claimed_nodes=node_ids)
    if waits := _wait_for_all(group_waits):
        return waits

    states = (rules[group].resume_point(None, active[group]) for group in groups)
    has_state = any(state is not None and state.step for state in states)
    standby = tuple(m.node_id for m in ready[filled_groups * group_size :])
    decisions = {}
    for group in groups:
        group_rules = replace(rules[group], any_group_has_state=has_state)
        decisions[group] = plan_start(group_rules, active[group], standby, reason)
    return _merge_decisions(run, decisions)


def _decide_shutdown(run: _RunRules, newest: Plan) -> Decisions | None:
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

    pause = bool(training_groups(view)) and may_pause(run, newest, shutdown)
    if wait := wait_to_leave(run, newest, shutdown, pause=pause):
        return {None: wait}
    return _merge_decisions(run, _plan_group_shutdowns(run, shutdown), pause=pause)


def _plan_group_shutdowns(run: _RunRules, shutdown: preemption.Shutdown) -> dict[int, Decision]:
    """Plan the shutdown of every replica group, and return the decisions by group number."""
    all_rules = map(run.for_group, range(len(group_views(run.view))))
    return {rules.group: plan_shutdown(rules, _newest_plan(rules.view), shutdown, pause=False) for rules in all_rules}


def _decide_finish(run: _RunRules, newest: Plan) -> Decisions | None:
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
    late = [n for n in ended if not all_nodes_reported(views[n], Stepped) and n not in finished]
    has_result = len(late) < len(ended)
    is_last = has_result or not absent or epoch is None or epoch.is_training_finished
    if not ended or len(ended) + len(absent) < len(views) or not is_last:
        return None

    if finished and not has_result:  # the groups that exited relied on finished groups, which are now lost
        if any(spare_count(views[n]) >= run.quorum.replica_nodes for n in absent):
            return None
        problem = f"replica {format_names(sorted(finished))} completed the training"
        return _fail(run, f"{problem}, but was lost before the end of the program, so the job must be restarted")

    is_fixed = run.quorum.world == "fixed"
    causes = {n: _newest_plan(views[n]).cause for n in late}
    final_step = max(done.step or 0 for n in ended for done in views[n].by_node(Done, views[n].generation).values())
    for n, cause in causes.items():
        if has_result and cause and cause.failure_class == "collective_desync" and (cause.step or 0) >= final_step:
            problem = f"the other replicas finished the program while replica {n} was still training: {cause.detail}"
            return _fail(run, problem, ExitCode.NO_PROGRESS)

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
        reason += (
            f"; replica {names} missed the end of the program, so any final work specific to its ranks was not done"
        )
        if 0 in missed_end:
            return _fail(run, f"{reason}. That includes rank 0, so the job must be restarted")
    return _succeed(run, newest, completed, reason)


def _restart_together(run: _RunRules, groups: list[int], reason: str) -> Decisions:
    """Restart these groups with a single plan. No two of them take the same standby."""
    decisions = dict[int, Decision]()
    taken = frozenset[str]()
    for group in groups:
        decisions[group] = replace(run.for_group(group), taken=taken).restart_workers(reason)
        taken |= _claimed_standbys(run, decisions[group])
    return _merge_decisions(run, decisions)


def _succeed(run: _RunRules, newest: Plan, groups: list[int], reason: str) -> Decisions:
    """Finish the run successfully, and persist its final snapshots.

    Args:
        run: The planner's inputs for the whole run.
        newest: The newest committed plan.
        groups: The replica groups that completed the program, whose snapshots are persisted.
        reason: The description of the run's result.
    """
    views = group_views(run.view)
    outcomes = {group: plan_final_checkpoint(run.for_group(group), _newest_plan(views[group])) for group in groups}
    if waits := _wait_for_all(outcomes):
        return waits

    parts = {group: outcome for group, outcome in outcomes.items() if isinstance(outcome, Plan)}
    plan = None
    if parts:
        lead = min(parts)
        plan = replace(merge_group_plans(run.view, parts, lead), reason=parts[lead].reason)
    return {None: success_record(newest, reason, plan)}


def _fail(run: _RunRules, reason: str, code: ExitCode = ExitCode.INFRASTRUCTURE_LOST) -> Decisions:
    """Stop the run with an error although no worker has failed, and write its newest snapshots to files."""
    shutdown = preemption.Shutdown(reason=reason, stops_run=True, exit_code=code, sets_aside=True)
    return _merge_decisions(run, _plan_group_shutdowns(run, shutdown))


def _recover(run: _RunRules, newest: Plan) -> Decisions:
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
            is_refused = _newest_plan(views[group]).is_new_job and is_state_mismatch(decision.plan.cause)
            if ends_all or is_refused or len(run.for_group(group).donors) < run.quorum.min_replicas:
                code = ExitCode(decision.plan.exit_code or ExitCode.TRAINING_FAILED)
                shutdown = preemption.Shutdown(reason=f"replica {group} failed", stops_run=True, exit_code=code)
                return _merge_decisions(run, {**_plan_group_shutdowns(run, shutdown), group: decision}, lead=group)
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


def _claimed_standbys(run: _RunRules, decision: Decision) -> set[str]:
    """Return the standbys that a group's decision uses or reserves."""
    if isinstance(decision, Commit):
        return {n.node_id for n in decision.plan.active if group_of(run.view, n.node_id) is None}
    if isinstance(decision, Wait):
        return set(decision.claimed_nodes)
    return set()


def _with_rehearsal(run: _RunRules, newest: Plan, wait: Wait) -> Wait:
    """Start a due rehearsal by asking the highest-numbered training group to leave the quorum and rejoin.

    The rehearsal is postponed while another group is leaving or joining, and declined if too few groups would remain.
    """
    view = run.view
    staying = run.staying_groups()
    min_replicas = run.quorum.min_replicas
    rehearsal_step = restarts.scheduled_rehearsal_step(view, newest, run.policy.rehearse_at_step)
    request = restarts.due_rehearsal(view, newest, rehearsal_step, run.observed.step)
    if request is None or len(staying) < _count_complete_groups(view):
        is_pending = rehearsal_step is not None or restarts.pending_request(view, Rehearsal) is not None
        return replace(wait, is_steady=wait.is_steady and not is_pending)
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


def _decide_group(run: _RunRules, group: int, taken: frozenset[str]) -> Decision:
    """Decide what one replica group does next, without using the standbys in ``taken``."""
    view = group_view(run.view, group)
    epoch = run.view.get(Epoch)
    cached: list[Wait] = view.memoize("steady", list)  # lets a large run skip groups whose records are unchanged
    if cached:
        return cached[0]

    rules = replace(run.for_group(group), taken=taken)
    newest = _newest_plan(view)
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
    newest = _newest_plan(view)
    nodes = [n for n in newest.active if n.node_id]
    faulty = [n for n in nodes if stop.cause is not None and n.node_id == stop.cause.node_id]
    if faulty:
        nodes = faulty

    reason, _, _ = stop.reason.partition("; the state of step")
    dismissals = tuple(Vacancy(n, reason, hard=True, dismissed=True) for n in nodes)
    plan = _vacate_slots(view, newest, case_without_failure(newest, 0, None, []), dismissals)
    return replace(plan, failure_class=stop.failure_class, cause=stop.cause, exit_code=stop.exit_code)
