"""Decide for all groups of a run. ``decide.py`` has the rules for one group; here are those between groups.

- A group starts again by itself, and no other is stopped for that. A standby goes to one group, a broken one first.
- A group whose node is only to be replaced leaves between two steps, and only while another has the training state.
  If a person or a scheduler asked for it, it also leaves without a standby, as long as ``min_replicas`` others train.
  So does a slow one, which all would wait for, unless it has rank 0: only that rank may save the program's results.
- A slot may stay empty. The wait for a standby has a limit only while the training needs that slot.
- A group that fails for good gives up its node. That ends the run only if too few others train, or if it calls other
  collectives than they do: then the program is wrong, and it may be wrong in those that are left.
- The run succeeds with one result. A group that comes after the others have finished does not train. If it had work to
  do at the end, because it has rank 0 or has failed by its own fault, all groups start again together. If
  rank 0 can not come back, or none of those that have finished, the run ends with its state in files, and asks for a
  new job.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TypeAlias

from lmres.errors import ExitCode
from lmres.policy.schema import Quorum, Recovery
from lmres.rendezvous.protocol.groups import group_of, group_view, group_views, have_all, is_complete, training
from lmres.rendezvous.protocol.plan import ActiveNode, Plan, some_names
from lmres.rendezvous.protocol.planner import blame, fallback, network, preemption, restarts, signals
from lmres.rendezvous.protocol.planner.decide import (
    STANDBY_WAIT,
    RecoveryRules,
    decide,
    final_files,
    first_nodes,
    first_plan,
    last_plan,
    may_pause,
    no_standby,
    recover,
    restart,
    succeeded,
    wait_to_leave,
)
from lmres.rendezvous.protocol.planner.decisions import ClockFacts, Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.fallback import is_mismatch
from lmres.rendezvous.protocol.planner.planning import Case, active_nodes, calm_case, recovery_plan, run_plan
from lmres.rendezvous.protocol.planner.resume import Checkpointing, Resume
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges, Vacancy, assign, empty_slot, missing, spare_count
from lmres.rendezvous.protocol.records import Begun, Done, Epoch, Finished, LeaveRequest, Rehearsal, Stepped
from lmres.rendezvous.protocol.view import View
from lmres.system.words import counted

Decisions: TypeAlias = dict[int | None, Decision]
"""The decision for the whole run under None, and what each group needs under its number. A ``Wait`` without a reason
stands for a group that has decided, and waits for the others."""
_OF_ALL = ("collective_desync", "bad_numbers")
"""If one of these ends a group, the others cannot go on either."""
_FROZEN = Wait(reason="", freeze=True)


def decide_run(
    view: View,
    quorum: Quorum | None,
    policy: Recovery,
    observed: Callable[[int | None], ClockFacts],
    checkpointing: Checkpointing,
    *,
    watched: bool = False,
) -> Decisions:
    """Return the next steps for these records. ``quorum``: None in ``mode: restart``, whose run is one group.

    ``observed`` returns what this agent's clock knows of a group, or of the run. Each ``Commit`` has a plan of the
    whole run, so at most one of them can be committed.
    """
    config = view.config
    newest = view.newest_plan()
    run_observed = observed(None)
    is_over = view.is_over or (newest is None and view.stop_request() is not None)
    if quorum is None or config is None or is_over:
        return {None: decide(view, policy, run_observed, checkpointing, watched=watched)}

    run = _Run(view, config, policy, run_observed, checkpointing, watched, quorum=quorum, observed_of=observed)
    if newest is None:
        return _start(run)
    has_parts = all(group.newest_plan() for group in group_views(view))
    if not has_parts or any(n.node_id in run_observed.unreadable for n in newest.active):
        return {None: Wait(reason="unreadable plan or registration in the store; waiting for an agent to repair it")}

    if ending := _shut_down(run, newest):
        return ending
    if ending := _finish(run, newest):
        return ending
    if run_observed.reconnects:
        reason = network.hopeless(view, run_observed.reconnects, least=policy.no_progress_limit)
        if reason:  # the checks of the hosts have named none
            return _fail(run, f"{reason}: the replicas cannot connect to each other")

    delivery = signals.deliver(run, newest)
    if delivery is not None:
        return {None: delivery}
    return _recover(run, newest)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Run(RecoveryRules):
    """The rules with the records of the whole run. ``observed_of`` returns what the clock knows of a group."""

    quorum: Quorum
    observed_of: Callable[[int | None], ClockFacts]

    @property
    def is_pause_overdue(self) -> bool:
        return all(self.observed_of(n).pause_overdue for n in training(self.view))

    def of(self, group: int) -> _GroupRules:
        view = group_view(self.view, group)
        observed = self.observed_of(group)
        policy = replace(self.policy, rehearse_at_step=None)
        return _GroupRules(view, self.config, policy, observed, self.checkpointing, self.watched, run=self, group=group)

    def staying(self) -> tuple[int, ...]:
        """Return the groups that train, and were neither asked to leave nor told to end."""

        def stays(replica_view: View) -> bool:
            return not was_asked(replica_view) and not preemption.told_to_leave(replica_view, _head(replica_view))

        view = self.view
        return view.derived(
            "staying", lambda: tuple(group for group in training(view) if stays(group_view(view, group)))
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class _GroupRules(RecoveryRules):
    """``taken``: the standbys that other groups get. ``has_twin``: in a new job, another group has found a state."""

    run: _Run
    group: int
    taken: frozenset[str] = frozenset()
    has_twin: bool = False

    @property
    def donors(self) -> tuple[int, ...]:
        return tuple(group for group in self.run.staying() if group != self.group)

    @property
    def has_state_elsewhere(self) -> bool:
        if self.donors:
            return True
        return any(other.known.stock.copies or _head(other.view).recovery_step for other in self._other_groups())

    def wait_for_other_groups(self) -> Wait | None:
        failed = (other for other in self._other_groups() if other.view.failures(other.view.generation))
        if any(other.wait_for_holdings(other.observed.silent) for other in failed):
            return Wait(reason="waiting for the other replicas to report their snapshots", freeze=True)
        return None

    def _other_groups(self) -> list[_GroupRules]:
        return [self.run.of(group) for group in range(len(group_views(self.run.view))) if group != self.group]

    @property
    def is_member(self) -> bool:
        epoch = self.run.view.get(Epoch)
        return epoch is not None and self.group in epoch.slots

    def resume(self, newest: Plan | None, active: tuple[ActiveNode, ...], *, by_itself: bool = False) -> Resume | None:
        """Return what the group's own vaults offer. That is used only if no replica has a newer state."""
        state = RecoveryRules.resume(self, newest, active, by_itself=by_itself)
        if state is None or (len(group_views(self.run.view)) == 1 and newest is not None):
            return state
        if newest is None:
            return replace(state, lost=state.lost and (state.refused or not self.has_twin))

        can_heal = self.donors and not any(failure.cause.trouble for failure in self.view.failures(newest.generation))
        if can_heal:
            description = f"receives the training state from a healthy replica ({some_names(self.donors)})"
        elif state.step:
            description = f"resumes from the newest snapshot of any replica (this replica has step {state.step})"
        else:
            description = "resumes from the newest snapshot of any replica (this replica has none)"
        return replace(state, lost=False, words=description)

    def taking(self, nodes: tuple[str, ...]) -> _GroupRules:
        """Return the rules for which the vaults of these nodes must report what they have for this group, too."""
        return replace(self, view=self.view.with_keepers(self.run.view.live_among(nodes)))

    def fill(self, newest: Plan, case: Case, *, has_ended: bool = False) -> Decision:
        """``has_ended``: the workers do not train any more, although nothing has failed."""
        slots = assign(self.view, newest, case.vacancies, self.observed.silent, self.taken, self.run.view)
        has_all_nodes = all(n.node_id for n in newest.active)
        is_training = case.first is None and not has_ended

        may_stop = self.policy.on_no_standby != "fail"
        may_leave = may_stop and (case.first is None or not has_all_nodes)
        if has_ended and may_leave and not self.donors:
            may_leave = False  # an empty slot would hold up the start of all
        is_dispensable = self.group != 0 or self.run.quorum.world == "dynamic"
        leave_classes = ("drain", "straggler") if is_dispensable else ("drain",)
        leaving = tuple(v for v in slots.kept if may_leave and v.failure_class in leave_classes)
        if may_stop and self.view.formed(newest.generation):  # the others would wait for the workers of an unfit node
            unfit = (v for v in slots.empty if v.quarantine)
            leaving += tuple(v for v in unfit if self.view.is_live(v.node.node_id, v.node.incarnation))

        if is_training and has_all_nodes:
            wait = self._let_leave(newest, slots, leaving)
            if wait is not None:
                return wait
        if leaving:
            return Commit(plan=_vacated(self.view, newest, case, leaving), settle="now")
        if slots.empty:
            return self._do_without(newest, case, slots)
        return self._restart_with_standbys(newest, case, slots)

    def _restart_with_standbys(self, newest: Plan, case: Case, slots: SlotChanges) -> Decision:
        """Restart this group once its nodes and the standbys that it takes have reported their inventories."""
        standbys = tuple(m.node_id for m in slots.chosen.values())
        rules = self.taking(standbys)
        used = {*standbys, *(n.node_id for n in newest.active)}
        decision: Decision | None = rules.wait_for_holdings(self.observed.silent - used)
        if decision is None:
            decision = restart(rules, newest, case, slots, self.made(newest, case.first), pause=False)
        if isinstance(decision, Wait) and decision.freeze:
            return replace(decision, takes=standbys)
        return decision

    def _let_leave(self, newest: Plan, slots: SlotChanges, going: tuple[Vacancy, ...]) -> Wait | None:
        """Return a ``Wait`` while the workers train. Nothing has failed, so they leave between two steps."""
        vacancies = (*going, *slots.filled, *slots.kept, *slots.empty)
        reason = vacancies[0].reason
        if was_asked(self.view):
            if not self.is_member:
                return None
            return Wait(reason=f"{reason}; its replica leaves the quorum at a step boundary")

        min_donors = self.run.quorum.min_replicas if going else 1
        if not (going or slots.filled) or self.view.by_node(Done, newest.generation):
            return Wait(reason=f"{reason}; training continues until a standby joins")
        if len(self.donors) < min_donors:
            if min_donors == 1:
                condition = "another replica has"
            else:
                condition = f"a standby joins or {min_donors} other replicas have"
            return Wait(reason=f"{reason}; training continues until {condition} the training state")

        if not self.is_member:
            return None
        request = LeaveRequest(generation=newest.generation, group=self.group)
        return Wait(reason=f"{reason}; its replica leaves the quorum at a step boundary", leave=request)

    def _do_without(self, newest: Plan, case: Case, slots: SlotChanges) -> Decision:
        """Wait for a standby. A slot that a plan has left empty is no failure."""
        if any(v.node.node_id for v in slots.empty):
            policy = self.policy
        else:
            policy = replace(self.policy, on_no_standby="wait")
        decision = no_standby(newest, replace(self, policy=policy), case, slots.empty, self.made(newest, case.first))

        run_view = self.run.view
        quorum = self.run.quorum
        complete_groups = run_view.derived("complete", lambda: _count_complete_groups(run_view))
        begins_together = quorum.world == "fixed" and run_view.get(Begun) != Begun(has_begun=True)
        others_train = complete_groups >= quorum.min_replicas and not begins_together
        if isinstance(decision, Wait) and decision.for_standby and others_train:
            reason = decision.reason.replace(STANDBY_WAIT, f"{STANDBY_WAIT}, while the other replicas continue")
            return replace(decision, reason=reason, for_standby=False)
        return decision

    def start_again(self, why: str, *, is_rehearsal: bool = False) -> Decision:
        """Decide for workers that have ended or left without a failure."""
        newest = _head(self.view)
        if blame.witnesses(self.view, newest, frozenset()):
            return recover(self, newest, frozenset())
        if (wait := self.wait_for_holdings(self.observed.silent)) is not None:
            return wait

        state = self.resume(newest, newest.active)
        vacant = missing(self.view, newest, [])
        case = calm_case(newest, self.observed.generation_ms, state, vacant)
        decision = self.fill(newest, replace(case, streak=newest.streak), has_ended=True)
        if isinstance(decision, Commit) and decision.plan.action == "restart":
            full_reason = f"{why}; {decision.plan.reason}".strip("; ")
            return replace(decision, plan=replace(decision.plan, reason=full_reason, rehearsal=is_rehearsal))
        return decision


def _head(own: View) -> Plan:
    newest = own.newest_plan()
    assert newest is not None
    return newest


def _count_complete_groups(view: View) -> int:
    return sum(1 for group in group_views(view) if is_complete(group))


def was_asked(own: View) -> bool:
    return own.group is not None and own.get(LeaveRequest, own.generation, own.group) is not None


def _vacated(own: View, newest: Plan, case: Case, vacancies: tuple[Vacancy, ...]) -> Plan:
    """Return the part that stops the workers of a group and leaves these slots empty."""
    slots = SlotChanges(empty=vacancies)
    plan = recovery_plan(own, newest, case, slots.nodes_after(newest), slots)
    return replace(plan, doubts=newest.doubts, dismissed={v.node.node_id: v.reason for v in vacancies if v.dismissed})


def _wait_for_all(found: Mapping[int, Decision | Plan | None], *, pause: bool = False) -> Decisions | None:
    """Return the waits if one of these groups waits. The vaults of the others stay frozen until it has decided."""
    waits: dict[int | None, Wait] = {
        group: outcome if isinstance(outcome, Wait) else _FROZEN for group, outcome in found.items()
    }
    reason = next((wait.reason for wait in waits.values() if wait.reason), "")
    if not reason:
        return None
    return {None: Wait(reason=reason, pause=pause), **waits}


def _together(run: _Run, found: Mapping[int, Decision], *, lead: int | None = None, pause: bool = False) -> Decisions:
    """Return one plan for all these groups, once each has decided.

    ``lead``: the group whose reason counts; by default one with the newest state.
    """
    for decision in found.values():
        if isinstance(decision, Finished):
            return {None: decision}
    if waits := _wait_for_all(found, pause=pause):
        return waits

    commits = {group: d for group, d in found.items() if isinstance(d, Commit)}
    if lead is None:
        lead = max(commits, key=lambda group: commits[group].plan.recovery_step)
    plan = run_plan(run.view, {group: d.plan for group, d in commits.items()}, lead)
    return {None: Commit(plan=plan, settle=commits[lead].settle, pause=pause), **dict.fromkeys(commits, _FROZEN)}


def _start(run: _Run) -> Decisions:
    """Give all slots out, and let the vaults of each group look for its files."""
    config = run.config
    group_size = run.quorum.replica_nodes
    selection = first_nodes(replace(run, checkpointing=Checkpointing()))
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
        rules[group] = run.of(group).taking(node_ids)
        wait = rules[group].wait_for_holdings() or _FROZEN
        group_waits[group] = replace(wait, takes=node_ids)
    if waits := _wait_for_all(group_waits):
        return waits

    states = (rules[group].resume(None, active[group]) for group in groups)
    has_state = any(state is not None and state.step for state in states)
    standby = tuple(m.node_id for m in ready[filled_groups * group_size :])
    decisions = {}
    for group in groups:
        group_rules = replace(rules[group], has_twin=has_state)
        decisions[group] = first_plan(group_rules, active[group], standby, reason)
    return _together(run, decisions)


def _shut_down(run: _Run, newest: Plan) -> Decisions | None:
    """Decide for nodes that were told to end, unless their groups can leave while the others go on."""
    view = run.view
    staying = run.staying()
    spare = spare_count(view) if staying else 0
    others_wait = run.policy.on_no_standby != "fail"
    shutdown = preemption.shutdown(view, newest, spare=spare, phase=run.observed.leaving, others_wait=others_wait)
    if shutdown is None:
        return None
    if shutdown.nodes and not shutdown.whole and len(staying) >= run.quorum.min_replicas:
        return None

    pause = bool(training(view)) and may_pause(run, newest, shutdown)
    if wait := wait_to_leave(run, newest, shutdown, pause=pause):
        return {None: wait}
    return _together(run, _last_parts(run, shutdown), pause=pause)


def _last_parts(run: _Run, shutdown: preemption.Shutdown) -> dict[int, Decision]:
    all_rules = map(run.of, range(len(group_views(run.view))))
    return {rules.group: last_plan(rules, _head(rules.view), shutdown, pause=False) for rules in all_rules}


def _finish(run: _Run, newest: Plan) -> Decisions | None:
    """Decide for a run in which the workers of each group have ended with exit code 0, or can not start."""
    views = group_views(run.view)
    epoch = run.view.get(Epoch)
    ended = [n for n, view in enumerate(views) if have_all(view, Done)]
    absent = [n for n, view in enumerate(views) if n not in ended and not is_complete(view)]
    finished = epoch.finished if epoch is not None else ()  # from the final state, no step is left to make
    late = [n for n in ended if not have_all(views[n], Stepped) and n not in finished]
    has_result = len(late) < len(ended)
    is_last = has_result or not absent or epoch is None or epoch.is_last
    if not ended or len(ended) + len(absent) < len(views) or not is_last:
        return None

    if finished and not has_result:  # those that have ended relied on these
        if any(spare_count(views[n]) >= run.quorum.replica_nodes for n in absent):
            return None
        problem = f"replica {some_names(sorted(finished))} completed the training"
        return _fail(run, f"{problem}, but was lost before the end of the program, so the job must be restarted")

    is_fixed = run.quorum.world == "fixed"
    causes = {n: _head(views[n]).cause for n in late}
    final_step = max(done.step or 0 for n in ended for done in views[n].by_node(Done, views[n].generation).values())
    for n, cause in causes.items():
        if has_result and cause and cause.failure_class == "collective_desync" and (cause.step or 0) >= final_step:
            problem = f"the other replicas finished the program while replica {n} was still training: {cause.detail}"
            return _fail(run, problem, ExitCode.NO_PROGRESS)

    if has_result and is_fixed and run.checkpointing.enabled:
        if absent == [0] and spare_count(views[0]) >= run.quorum.replica_nodes:
            return None
        # The end of the others may not be that of a replica that has failed by itself. A signal may have ended all.
        failed = {n for n, c in causes.items() if c and (c.exit_status == 0 or not fallback.is_from_outside(c))}
        must_repeat = [n for n in late if n == 0 or n in failed]
        if must_repeat and all(map(is_complete, views)):
            problem = (
                f"replica {some_names(must_repeat)} rejoined too late to run the end of the program, "
                "so all replicas restart to repeat that part"
            )
            return _restart_together(run, ended, problem)

    completed = ended
    if has_result:
        completed = [group for group in ended if group not in late]
    reason = f"{len(completed)} of {counted(len(views), 'replica')} ended the program with exit code 0"
    missed_end = sorted((*late, *absent))
    if has_result and is_fixed and missed_end:
        names = some_names(missed_end)
        reason += (
            f"; replica {names} missed the end of the program, so any final work specific to its ranks was not done"
        )
        if 0 in missed_end:
            return _fail(run, f"{reason}. That includes rank 0, so the job must be restarted")
    return _succeed(run, newest, completed, reason)


def _restart_together(run: _Run, groups: list[int], reason: str) -> Decisions:
    """Restart these groups with a single plan. No two of them take the same standby."""
    decisions = dict[int, Decision]()
    taken = frozenset[str]()
    for group in groups:
        decisions[group] = replace(run.of(group), taken=taken).start_again(reason)
        taken |= _taken_by(run, decisions[group])
    return _together(run, decisions)


def _succeed(run: _Run, newest: Plan, groups: list[int], reason: str) -> Decisions:
    """Finish the run successfully, and persist the final snapshots of these groups."""
    views = group_views(run.view)
    outcomes = {group: final_files(run.of(group), _head(views[group])) for group in groups}
    if waits := _wait_for_all(outcomes):
        return waits

    parts = {group: outcome for group, outcome in outcomes.items() if isinstance(outcome, Plan)}
    plan = None
    if parts:
        lead = min(parts)
        plan = replace(run_plan(run.view, parts, lead), reason=parts[lead].reason)
    return {None: succeeded(newest, reason, plan)}


def _fail(run: _Run, reason: str, code: ExitCode = ExitCode.INFRASTRUCTURE_LOST) -> Decisions:
    """End a run that is no success although no worker has failed. Its state goes to files."""
    shutdown = preemption.Shutdown(reason=reason, whole=True, exit_code=code, sets_aside=True)
    return _together(run, _last_parts(run, shutdown))


def _recover(run: _Run, newest: Plan) -> Decisions:
    views = group_views(run.view)
    taken = frozenset(newest.dismissed)
    decisions: Decisions = {}
    for group in sorted(range(len(views)), key=lambda n: is_complete(views[n])):
        decision = _of_group(run, group, taken)
        if isinstance(decision, Commit) and decision.plan.action == "stop":
            ends_all = run.policy.on_no_standby == "fail" or decision.plan.failure_class in _OF_ALL
            is_refused = _head(views[group]).is_new_job and is_mismatch(decision.plan.cause)
            if ends_all or is_refused or len(run.of(group).donors) < run.quorum.min_replicas:
                code = ExitCode(decision.plan.exit_code or ExitCode.TRAINING_FAILED)
                shutdown = preemption.Shutdown(reason=f"replica {group} failed", whole=True, exit_code=code)
                return _together(run, {**_last_parts(run, shutdown), group: decision}, lead=group)
            decision = Commit(plan=_given_up(views[group], decision.plan), settle="window")  # others may fail alike

        taken |= _taken_by(run, decision)
        if isinstance(decision, Commit):
            step = run.observed.step if run.of(group).donors else None
            decision = replace(decision, plan=run_plan(run.view, {group: decision.plan}, group, joins_at=step))
        decisions[group] = decision

    is_steady = not run.view.problems and all(isinstance(d, Wait) and d.is_steady for d in decisions.values())
    replica_count = counted(len(views), "replica is training", "replicas are training")
    wait = Wait(reason=f"{len(training(run.view))} of {replica_count}", is_steady=is_steady)
    return {None: _with_rehearsal(run, newest, wait), **decisions}


def _taken_by(run: _Run, decision: Decision) -> set[str]:
    """Return the standbys that a group gets by this decision."""
    if isinstance(decision, Commit):
        return {n.node_id for n in decision.plan.active if group_of(run.view, n.node_id) is None}
    if isinstance(decision, Wait):
        return set(decision.takes)
    return set()


def _with_rehearsal(run: _Run, newest: Plan, wait: Wait) -> Wait:
    """Ask the last replica to leave and come back, if a rehearsal is due and no other is on its way."""
    view = run.view
    staying = run.staying()
    min_replicas = run.quorum.min_replicas
    rehearsal_step = restarts.appointment(view, newest, run.policy.rehearse_at_step)
    request = restarts.due_rehearsal(view, newest, rehearsal_step, run.observed.step)
    if request is None or len(staying) < _count_complete_groups(view):
        is_pending = rehearsal_step is not None or restarts.requested(view, Rehearsal) is not None
        return replace(wait, is_steady=wait.is_steady and not is_pending)
    if len(staying) <= min_replicas:
        reason = (
            f"too few replicas are training ({len(staying)}) for one to leave; quorum.min_replicas is {min_replicas}"
        )
        return Wait(reason=wait.reason, record=request.declined(reason))

    description = f"a rehearsal ({request.reason})"
    group = staying[-1]
    return Wait(
        reason=description, leave=LeaveRequest(generation=newest.generations[group], group=group, rehearsal=description)
    )


def _of_group(run: _Run, group: int, taken: frozenset[str]) -> Decision:
    view = group_view(run.view, group)
    epoch = run.view.get(Epoch)
    cached: list[Wait] = view.derived("steady", list)  # so a large run decides only for the groups that have news
    if cached:
        return cached[0]

    rules = replace(run.of(group), taken=taken)
    newest = _head(view)
    if have_all(view, Done):
        if have_all(view, Stepped) or epoch is None or epoch.is_last:
            return Wait(reason=f"replica {group} finished the program")
        return rules.start_again("the replica exited assuming that training was complete, but the others restart")
    leave_request = view.get(LeaveRequest, newest.generation, group)
    if leave_request is not None and not rules.is_member:
        reason = leave_request.rehearsal or "the replica left the quorum, but its node is no longer being replaced"
        return rules.start_again(reason, is_rehearsal=bool(leave_request.rehearsal))

    decision = recover(rules, newest, frozenset(view.by_node(Done, newest.generation)))
    if isinstance(decision, Wait) and decision.is_steady and not was_asked(view):
        cached.append(decision)
    return decision


def _given_up(own: View, stop: Plan) -> Plan:
    """Return the part that ends the node at fault, or all of this group, with the reason and the code of ``stop``."""
    newest = _head(own)
    nodes = [n for n in newest.active if n.node_id]
    faulty = [n for n in nodes if stop.cause is not None and n.node_id == stop.cause.node_id]
    if faulty:
        nodes = faulty

    reason, _, _ = stop.reason.partition("; the state of step")
    dismissals = tuple(Vacancy(n, reason, hard=True, dismissed=True) for n in nodes)
    plan = _vacated(own, newest, calm_case(newest, 0, None, []), dismissals)
    return replace(plan, failure_class=stop.failure_class, cause=stop.cause, exit_code=stop.exit_code)
