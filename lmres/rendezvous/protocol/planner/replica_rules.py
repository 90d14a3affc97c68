"""The planner's inputs in ``mode: quorum``, and the functions that combine the replica groups' decisions.

``replicas.py`` states the rules between groups, and ``replica_updates.py`` those for code updates.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TypeAlias

from lmres.errors import ExitCode
from lmres.policy.schema import Quorum
from lmres.rendezvous.protocol.groups import (
    all_slots_live,
    group_view,
    group_views,
    training_groups,
)
from lmres.rendezvous.protocol.plan import ActiveNode, Plan, format_names
from lmres.rendezvous.protocol.planner import blame, preemption, trials
from lmres.rendezvous.protocol.planner.assignment import assign_standbys
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.no_standby import STANDBY_WAIT, handle_no_standby
from lmres.rendezvous.protocol.planner.planning import (
    RecoveryCase,
    case_without_failure,
    merge_group_plans,
    recovery_plan,
)
from lmres.rendezvous.protocol.planner.recovery import recover
from lmres.rendezvous.protocol.planner.restart_plan import plan_restart
from lmres.rendezvous.protocol.planner.resume import ResumePoint
from lmres.rendezvous.protocol.planner.rules import RecoveryRules
from lmres.rendezvous.protocol.planner.shutdown import plan_shutdown
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges, Vacancy, find_vacancies
from lmres.rendezvous.protocol.records import Done, Epoch, Finished, LeaveRequest, TrainingStarted
from lmres.rendezvous.protocol.view import StoreView

Decisions: TypeAlias = dict[int | None, Decision]
"""Decisions by replica group number, with the decision for the whole run under the key None.

A ``Wait`` with an empty reason marks a group that is ready and is waiting for the other groups.
"""
FROZEN = Wait(reason="", freeze=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRules(RecoveryRules):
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

    @property
    def awaits_all_groups(self) -> bool:
        """Whether the training groups wait for the missing ones."""
        started = self.view.get(TrainingStarted)
        return started is not None and started.awaits_all

    def for_group(self, group: int) -> GroupRules:
        """Return the planner's inputs restricted to one replica group."""
        view = group_view(self.view, group)
        observed = self.observations_for(group)
        policy = replace(self.policy, rehearse_at_step=None)
        return GroupRules(
            view, self.config, policy, observed, self.checkpointing, self.is_monitored, run=self, group=group
        )

    def all_groups(self) -> list[GroupRules]:
        """Return the planner's inputs for each replica group."""
        return [self.for_group(group) for group in range(len(group_views(self.view)))]

    def staying_groups(self) -> tuple[int, ...]:
        """Return the training groups that have neither a leave request nor a preempted node."""

        def stays(replica_view: StoreView) -> bool:
            return not has_leave_request(replica_view) and not preemption.preempted_nodes(
                replica_view, newest_plan(replica_view)
            )

        view = self.view
        return view.memoize(
            "staying", lambda: tuple(group for group in training_groups(view) if stays(group_view(view, group)))
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupRules(RecoveryRules):
    """The planner's inputs and rules for one replica group, which other groups can heal.

    Attributes:
        run: The planner's inputs for the whole run.
        group: The number of this group.
        taken: The standbys that other groups have claimed.
        any_group_has_state: At the start of a job, whether any group has found a checkpoint to restore.
    """

    run: RunRules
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
            other.reports.index.copies or newest_plan(other.view).recovery_step for other in self._other_groups()
        )

    @property
    def do_all_groups_restart(self) -> bool:
        started = self.run.view.get(TrainingStarted)
        return started is not None and not started.has_begun

    def wait_for_other_groups(self) -> Wait | None:
        failed = (other for other in self._other_groups() if other.view.failures(other.view.generation))
        if any(other.wait_for_inventories(other.observed.silent) for other in failed):
            return Wait(reason="waiting for the other replicas to report their snapshots", freeze=True)
        return None

    def _other_groups(self) -> list[GroupRules]:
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
            if not self.any_group_has_state:
                return state
            return replace(state, is_lost=state.is_lost and state.has_topology_mismatch, incomplete=())

        can_heal = self.donors and not any(failure.cause.trouble for failure in self.view.failures(newest.generation))
        if can_heal:
            description = f"receives the training state from a healthy replica ({format_names(self.donors)})"
        elif state.step:
            description = f"resumes from the newest snapshot of any replica (this replica has step {state.step})"
        else:
            description = "resumes from the newest snapshot of any replica (this replica has none)"
        return replace(state, is_lost=False, description=description)

    def with_claimed_nodes(self, nodes: tuple[str, ...]) -> GroupRules:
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
            return Commit(plan=vacate_slots(self.view, newest, case, leaving), settle="now")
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
        complete_groups = run_view.memoize("complete", lambda: count_complete_groups(run_view))
        started = run_view.get(TrainingStarted) or TrainingStarted(has_begun=False)
        is_awaited = self.group in started.groups or not started.groups
        begins_together = quorum.world == "fixed" and not started.has_begun and is_awaited
        others_train = complete_groups >= quorum.min_replicas and not (begins_together or self.run.awaits_all_groups)
        if isinstance(decision, Wait) and decision.for_standby and others_train:
            reason = decision.reason.replace(STANDBY_WAIT, f"{STANDBY_WAIT}, while the other replicas continue")
            return replace(decision, reason=reason, for_standby=False)
        return decision

    def restart_workers(self, reason: str, *, is_rehearsal: bool = False) -> Decision:
        """Plan the restart of a group whose workers exited or left the quorum without a failure."""
        newest = newest_plan(self.view)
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


def newest_plan(view: StoreView) -> Plan:
    newest = view.newest_plan()
    assert newest is not None
    return newest


def count_complete_groups(view: StoreView) -> int:
    """Count the replica groups that have a live node in every slot."""
    return sum(1 for group in group_views(view) if all_slots_live(group))


def has_leave_request(view: StoreView) -> bool:
    """Return whether the view's replica group was asked to leave the quorum in its current generation."""
    return view.group is not None and view.get(LeaveRequest, view.generation, view.group) is not None


def vacate_slots(view: StoreView, newest: Plan, case: RecoveryCase, vacancies: tuple[Vacancy, ...]) -> Plan:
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


def wait_for_all(outcomes: Mapping[int, Decision | Plan | None], *, pause: bool = False) -> Decisions | None:
    """Make all groups wait if any of them is waiting; otherwise return None. Ready groups keep their vaults frozen."""
    waits: dict[int | None, Wait] = {
        group: outcome if isinstance(outcome, Wait) else FROZEN for group, outcome in outcomes.items()
    }
    reason = next((wait.reason for wait in waits.values() if wait.reason), "")
    if not reason:
        return None
    return {None: Wait(reason=reason, pause=pause), **waits}


def merge_decisions(
    run: RunRules, decisions: Mapping[int, Decision], *, lead: int | None = None, pause: bool = False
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
    if waits := wait_for_all(decisions, pause=pause):
        return waits

    commits = {group: d for group, d in decisions.items() if isinstance(d, Commit)}
    if lead is None:
        lead = max(commits, key=lambda group: commits[group].plan.recovery_step)
    plan = merge_group_plans(run.view, {group: d.plan for group, d in commits.items()}, lead)
    if plan.action == "stop":  # every agent reports how many replicas trained these steps
        plan = replace(plan, steps_made=max(plan.steps_made, run.observed.step or 0))
    return {None: replace(commits[lead], plan=plan, pause=pause), **dict.fromkeys(commits, FROZEN)}


def plan_group_shutdowns(run: RunRules, shutdown: preemption.Shutdown) -> dict[int, Decision]:
    """Plan the shutdown of every replica group, and return the decisions by group number."""
    decisions = {}
    for rules in run.all_groups():
        newest = newest_plan(rules.view)
        decision = plan_shutdown(rules, newest, shutdown, pause=False, trial=run.view.open_trial())
        if isinstance(decision, Commit) and run.view.open_trial() is not None:
            decision = replace(decision, plan=trials.follow_snapshot(decision.plan, newest))
        decisions[rules.group] = decision
    return decisions


def fail_run(run: RunRules, reason: str, code: ExitCode = ExitCode.INFRASTRUCTURE_LOST) -> Decisions:
    """Stop the run with an error although no worker has failed, and write its newest snapshots to files."""
    shutdown = preemption.Shutdown(reason=reason, stops_run=True, exit_code=code)
    return merge_decisions(run, plan_group_shutdowns(run, shutdown))
