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
    seen = observed(None)
    is_over = view.is_over or (newest is None and view.stop_request() is not None)
    if quorum is None or config is None or is_over:
        return {None: decide(view, policy, seen, checkpointing, watched=watched)}
    run = _Run(view, config, policy, seen, checkpointing, watched, quorum=quorum, observed_of=observed)
    if newest is None:
        return _start(run)
    has_parts = all(own.newest_plan() for own in group_views(view))
    if not has_parts or any(n.node_id in seen.unreadable for n in newest.active):
        return {None: Wait(reason="a plan or a registration can not be read; waiting for an agent to repair it")}
    if ending := _shut_down(run, newest) or _finish(run, newest):
        return ending
    if seen.reconnects and (reason := network.hopeless(view, seen.reconnects, least=policy.no_progress_limit)):
        return _fail(run, f"{reason}: the replicas can not connect")  # the checks of the hosts have named none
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
        own = group_view(self.view, group)
        seen = self.observed_of(group)
        policy = replace(self.policy, rehearse_at_step=None)
        return _GroupRules(own, self.config, policy, seen, self.checkpointing, self.watched, run=self, group=group)

    def staying(self) -> tuple[int, ...]:
        """Return the groups that train, and were neither asked to leave nor told to end."""

        def stays(own: View) -> bool:
            return not was_asked(own) and not preemption.told_to_leave(own, _head(own))

        view = self.view
        return view.derived("staying", lambda: tuple(n for n in training(view) if stays(group_view(view, n))))


@dataclass(frozen=True, slots=True, kw_only=True)
class _GroupRules(RecoveryRules):
    """``taken``: the standbys that other groups get. ``has_twin``: in a new job, another group has found a state."""

    run: _Run
    group: int
    taken: frozenset[str] = frozenset()
    has_twin: bool = False

    @property
    def donors(self) -> tuple[int, ...]:
        return tuple(n for n in self.run.staying() if n != self.group)

    @property
    def has_state_elsewhere(self) -> bool:
        if self.donors:
            return True
        return any(other.known.stock.copies or _head(other.view).recovery_step for other in self._other_groups())

    def wait_for_other_groups(self) -> Wait | None:
        failed = (other for other in self._other_groups() if other.view.failures(other.view.generation))
        if any(other.wait_for_holdings(other.observed.silent) for other in failed):
            return Wait(reason="waiting for reports on the saved state of the other replicas", freeze=True)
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
        if state.step:
            own = f"its own is of step {state.step}"
        else:
            own = "it has none of its own"
        words = f"gets the state from a replica that trains ({some_names(self.donors)})"
        is_given = self.donors and not any(each.cause.trouble for each in self.view.failures(newest.generation))
        return replace(state, lost=False, words=words if is_given else f"the newest stored state counts, and {own}")

    def taking(self, nodes: tuple[str, ...]) -> _GroupRules:
        """Return the rules for which the vaults of these nodes must report what they have for this group, too."""
        return replace(self, view=self.view.with_keepers(self.run.view.live_among(nodes)))

    def fill(self, newest: Plan, case: Case, *, has_ended: bool = False) -> Decision:
        """``has_ended``: the workers do not train any more, although nothing has failed."""
        slots = assign(self.view, newest, case.vacancies, self.observed.silent, self.taken, self.run.view)
        is_whole = all(n.node_id for n in newest.active)
        is_calm = case.first is None and not has_ended
        may_stop = self.policy.on_no_standby != "fail"
        may_go = may_stop and (case.first is None or not is_whole)
        may_go = may_go and not (has_ended and not self.donors)  # an empty slot would hold up the start of all
        is_dispensable = self.group != 0 or self.run.quorum.world == "dynamic"
        leaves_for = ("drain", "straggler") if is_dispensable else ("drain",)
        going = tuple(v for v in slots.kept if may_go and v.failure_class in leaves_for)
        if may_stop and self.view.formed(newest.generation):  # the others would wait for the workers of an unfit node
            unfit = (v for v in slots.empty if v.quarantine)
            going += tuple(v for v in unfit if self.view.is_live(v.node.node_id, v.node.incarnation))
        takes = () if going or slots.empty else tuple(m.node_id for m in slots.chosen.values())
        decision: Decision | None = self._let_leave(newest, slots, going) if is_calm and is_whole else None
        if decision is None and going:
            decision = Commit(plan=_vacated(self.view, newest, case, going), settle="now")
        elif decision is None and slots.empty:
            decision = self._do_without(newest, case, slots)
        elif decision is None:
            rules = self.taking(takes)
            used = {*takes, *(n.node_id for n in newest.active)}
            waits = rules.wait_for_holdings(self.observed.silent - used)
            decision = waits or restart(rules, newest, case, slots, self.made(newest, case.first), pause=False)
        return replace(decision, takes=takes) if isinstance(decision, Wait) and decision.freeze else decision

    def _let_leave(self, newest: Plan, slots: SlotChanges, going: tuple[Vacancy, ...]) -> Wait | None:
        """Return a ``Wait`` while the workers train. Nothing has failed, so they leave between two steps."""
        why = (*going, *slots.filled, *slots.kept, *slots.empty)[0].reason
        if was_asked(self.view):
            if not self.is_member:
                return None
            return Wait(reason=f"{why}; its replica leaves after a step")
        least = self.run.quorum.min_replicas if going else 1
        if not (going or slots.filled) or self.view.by_node(Done, newest.generation):
            return Wait(reason=f"{why}; training goes on until a standby joins")
        if len(self.donors) < least:
            if least == 1:
                others = "another replica has"
            else:
                others = f"a standby joins or {least} other replicas have"
            return Wait(reason=f"{why}; training goes on until {others} the training state")
        request = LeaveRequest(generation=newest.generation, group=self.group)
        if not self.is_member:
            return None
        return Wait(reason=f"{why}; its replica leaves after a step", leave=request)

    def _do_without(self, newest: Plan, case: Case, slots: SlotChanges) -> Decision:
        """Wait for a standby. A slot that a plan has left empty is no failure."""
        if any(v.node.node_id for v in slots.empty):
            policy = self.policy
        else:
            policy = replace(self.policy, on_no_standby="wait")
        decision = no_standby(newest, replace(self, policy=policy), case, slots.empty, self.made(newest, case.first))
        whole = self.run.view
        quorum = self.run.quorum
        complete = whole.derived("complete", lambda: sum(map(is_complete, group_views(whole))))
        begins_together = quorum.world == "fixed" and whole.get(Begun) != Begun(has_begun=True)
        others_train = complete >= quorum.min_replicas and not begins_together
        if isinstance(decision, Wait) and decision.for_standby and others_train:
            reason = decision.reason.replace(STANDBY_WAIT, f"{STANDBY_WAIT}, while the other replicas go on")
            return replace(decision, reason=reason, for_standby=False)
        return decision

    def start_again(self, why: str, *, is_rehearsal: bool = False) -> Decision:
        """Decide for workers that have ended or left without a failure."""
        newest = _head(self.view)
        if blame.witnesses(self.view, newest, frozenset()):
            return recover(self, newest, frozenset())
        if (waits := self.wait_for_holdings(self.observed.silent)) is not None:
            return waits
        state = self.resume(newest, newest.active)
        vacant = missing(self.view, newest, [])
        case = calm_case(newest, self.observed.generation_ms, state, vacant)
        decision = self.fill(newest, replace(case, streak=newest.streak), has_ended=True)
        if isinstance(decision, Commit) and decision.plan.action == "restart":
            reason = f"{why}; {decision.plan.reason}".strip("; ")
            return replace(decision, plan=replace(decision.plan, reason=reason, rehearsal=is_rehearsal))
        return decision


def _head(own: View) -> Plan:
    newest = own.newest_plan()
    assert newest is not None
    return newest


def was_asked(own: View) -> bool:
    return own.group is not None and own.get(LeaveRequest, own.generation, own.group) is not None


def _vacated(own: View, newest: Plan, case: Case, vacancies: tuple[Vacancy, ...]) -> Plan:
    """Return the part that stops the workers of a group and leaves these slots empty."""
    slots = SlotChanges(empty=vacancies)
    plan = recovery_plan(own, newest, case, slots.nodes_after(newest), slots)
    return replace(plan, doubts=newest.doubts, dismissed={v.node.node_id: v.reason for v in vacancies if v.dismissed})


def _wait_for_all(found: Mapping[int, Decision | Plan | None], *, pause: bool = False) -> Decisions | None:
    """Return the waits if one of these groups waits. The vaults of the others stay frozen until it has decided."""
    waits: dict[int | None, Wait] = {n: each if isinstance(each, Wait) else _FROZEN for n, each in found.items()}
    reason = next((wait.reason for wait in waits.values() if wait.reason), "")
    if not reason:
        return None
    return {None: Wait(reason=reason, pause=pause), **waits}


def _together(run: _Run, found: Mapping[int, Decision], *, lead: int | None = None, pause: bool = False) -> Decisions:
    """Return one plan for all these groups, once each has decided.

    ``lead``: the group whose reason counts; by default one with the newest state.
    """
    if (end := next((d for d in found.values() if isinstance(d, Finished)), None)) is not None:
        return {None: end}
    if waits := _wait_for_all(found, pause=pause):
        return waits
    commits = {n: d for n, d in found.items() if isinstance(d, Commit)}
    if lead is None:
        lead = max(commits, key=lambda n: commits[n].plan.recovery_step)
    plan = run_plan(run.view, {n: d.plan for n, d in commits.items()}, lead)
    return {None: Commit(plan=plan, settle=commits[lead].settle, pause=pause), **dict.fromkeys(commits, _FROZEN)}


def _start(run: _Run) -> Decisions:
    """Give all slots out, and let the vaults of each group look for its files."""
    config = run.config
    size = run.quorum.replica_nodes
    found = first_nodes(replace(run, checkpointing=Checkpointing()))
    if isinstance(found, Wait):
        return {None: found}
    ready, reason = found
    groups = (config.min_nodes if run.quorum.world == "fixed" else config.max_nodes) // size
    used = min(groups, len(ready) // size) * size
    empty = tuple(map(empty_slot, range(size)))
    active = {n: active_nodes(ready[:used][n * size : (n + 1) * size]) or empty for n in range(groups)}
    takes = {n: tuple(node.node_id for node in nodes if node.node_id) for n, nodes in active.items()}
    rules = {n: run.of(n).taking(takes[n]) for n in active}
    if waits := _wait_for_all({n: replace(rules[n].wait_for_holdings() or _FROZEN, takes=takes[n]) for n in rules}):
        return waits
    has_twin = any((state := each.resume(None, active[n])) and state.step for n, each in rules.items())
    standby = tuple(m.node_id for m in ready[used:])
    return _together(
        run, {n: first_plan(replace(rules[n], has_twin=has_twin), active[n], standby, reason) for n in rules}
    )


def _shut_down(run: _Run, newest: Plan) -> Decisions | None:
    """Decide for nodes that were told to end, unless their groups can leave while the others go on."""
    view = run.view
    staying = run.staying()
    spare = spare_count(view) if staying else 0
    others_wait = run.policy.on_no_standby != "fail"
    shutdown = preemption.shutdown(view, newest, spare=spare, phase=run.observed.leaving, others_wait=others_wait)
    if shutdown is None or (shutdown.nodes and not shutdown.whole and len(staying) >= run.quorum.min_replicas):
        return None
    pause = bool(training(view)) and may_pause(run, newest, shutdown)
    if wait := wait_to_leave(run, newest, shutdown, pause=pause):
        return {None: wait}
    return _together(run, _last_parts(run, shutdown), pause=pause)


def _last_parts(run: _Run, shutdown: preemption.Shutdown) -> dict[int, Decision]:
    rules = map(run.of, range(len(group_views(run.view))))
    return {each.group: last_plan(each, _head(each.view), shutdown, pause=False) for each in rules}


def _finish(run: _Run, newest: Plan) -> Decisions | None:
    """Decide for a run in which the workers of each group have ended with exit code 0, or can not start."""
    views = group_views(run.view)
    epoch = run.view.get(Epoch)
    ended = [n for n, own in enumerate(views) if have_all(own, Done)]
    absent = [n for n, own in enumerate(views) if n not in ended and not is_complete(own)]
    finished = epoch.finished if epoch is not None else ()  # from the final state, no step is left to make
    late = [n for n in ended if not have_all(views[n], Stepped) and n not in finished]
    has_result = len(late) < len(ended)
    is_last = has_result or not absent or epoch is None or epoch.is_last
    if not ended or len(ended) + len(absent) < len(views) or not is_last:
        return None
    if finished and not has_result:  # those that have ended relied on these
        if any(spare_count(views[n]) >= run.quorum.replica_nodes for n in absent):
            return None
        why = f"replica {some_names(sorted(finished))} completed the training"
        return _fail(run, f"{why}, but was lost before the end of the program, so the job must be started again")
    is_fixed = run.quorum.world == "fixed"
    causes = {n: _head(views[n]).cause for n in late}
    last = max(done.step or 0 for n in ended for done in views[n].by_node(Done, views[n].generation).values())
    for n, cause in causes.items():
        if has_result and cause and cause.failure_class == "collective_desync" and (cause.step or 0) >= last:
            why = f"the others have ended the program where replica {n} went on: {cause.detail}"
            return _fail(run, why, ExitCode.NO_PROGRESS)
    if has_result and is_fixed and run.checkpointing.enabled:
        if absent == [0] and spare_count(views[0]) >= run.quorum.replica_nodes:
            return None
        # The end of the others may not be that of a replica that has failed by itself. A signal may have ended all.
        failed = {n for n, c in causes.items() if c and (c.exit_status == 0 or not fallback.is_from_outside(c))}
        owing = [n for n in late if n == 0 or n in failed]
        if owing and all(map(is_complete, views)):
            why = f"replica {some_names(owing)} came back too late for the end of the program, so all repeat it"
            found = dict[int, Decision]()
            taken = frozenset[str]()
            for n in ended:
                found[n] = replace(run.of(n), taken=taken).start_again(why)
                taken |= _taken_by(run, found[n])
            return _together(run, found)
    replicas = counted(len(views), "replica")
    reason = f"{len(ended) - len(late) * has_result} of {replicas} ended the program with exit code 0"
    if has_result and is_fixed and (left_out := sorted((*late, *absent))):
        names = some_names(left_out)
        reason += f"; replica {names} was not there at the end, so what only its ranks do then is not done"
        if 0 in left_out:
            return _fail(run, f"{reason}. It has rank 0, so the job must be started again")
    files = {n: final_files(run.of(n), _head(views[n])) for n in ended if n not in late or not has_result}
    if waits := _wait_for_all(files):
        return waits
    parts = {n: each for n, each in files.items() if isinstance(each, Plan)}
    if parts:
        plan = replace(run_plan(run.view, parts, min(parts)), reason=parts[min(parts)].reason)
    else:
        plan = None
    return {None: succeeded(newest, reason, plan)}


def _fail(run: _Run, reason: str, code: ExitCode = ExitCode.INFRASTRUCTURE_LOST) -> Decisions:
    """End a run that is no success although no worker has failed. Its state goes to files."""
    end = preemption.Shutdown(reason=reason, whole=True, exit_code=code, sets_aside=True)
    return _together(run, _last_parts(run, end))


def _recover(run: _Run, newest: Plan) -> Decisions:
    views = group_views(run.view)
    taken = frozenset(newest.dismissed)
    found: Decisions = {}
    for group in sorted(range(len(views)), key=lambda n: is_complete(views[n])):
        decision = _of_group(run, group, taken)
        if isinstance(decision, Commit) and decision.plan.action == "stop":
            ends_all = run.policy.on_no_standby == "fail" or decision.plan.failure_class in _OF_ALL
            is_refused = _head(views[group]).is_new_job and is_mismatch(decision.plan.cause)
            if ends_all or is_refused or len(run.of(group).donors) < run.quorum.min_replicas:
                code = ExitCode(decision.plan.exit_code or ExitCode.TRAINING_FAILED)
                end = preemption.Shutdown(reason=f"replica {group} has failed", whole=True, exit_code=code)
                return _together(run, {**_last_parts(run, end), group: decision}, lead=group)
            decision = Commit(plan=_given_up(views[group], decision.plan), settle="window")  # others may fail alike
        taken |= _taken_by(run, decision)
        if isinstance(decision, Commit):
            step = run.observed.step if run.of(group).donors else None
            decision = replace(decision, plan=run_plan(run.view, {group: decision.plan}, group, joins_at=step))
        found[group] = decision
    is_steady = not run.view.problems and all(isinstance(d, Wait) and d.is_steady for d in found.values())
    train = counted(len(views), "replica trains", "replicas train")
    wait = Wait(reason=f"{len(training(run.view))} of {train}", is_steady=is_steady)
    return {None: _with_rehearsal(run, newest, wait), **found}


def _taken_by(run: _Run, decision: Decision) -> set[str]:
    """Return the standbys that a group gets by this decision."""
    if isinstance(decision, Commit):
        return {n.node_id for n in decision.plan.active if group_of(run.view, n.node_id) is None}
    return set(decision.takes if isinstance(decision, Wait) else ())


def _with_rehearsal(run: _Run, newest: Plan, wait: Wait) -> Wait:
    """Ask the last replica to leave and come back, if a rehearsal is due and no other is on its way."""
    view = run.view
    staying = run.staying()
    least = run.quorum.min_replicas
    at_step = restarts.appointment(view, newest, run.policy.rehearse_at_step)
    request = restarts.due_rehearsal(view, newest, at_step, run.observed.step)
    if request is None or len(staying) < sum(map(is_complete, group_views(view))):
        is_open = at_step is not None or restarts.requested(view, Rehearsal) is not None
        return replace(wait, is_steady=wait.is_steady and not is_open)
    if len(staying) <= least:
        reason = f"one replica must leave while {least} go on, but only {len(staying)} train"
        return Wait(reason=wait.reason, record=request.declined(reason))
    why = f"a rehearsal ({request.reason})"
    group = staying[-1]
    return Wait(reason=why, leave=LeaveRequest(generation=newest.generations[group], group=group, rehearsal=why))


def _of_group(run: _Run, group: int, taken: frozenset[str]) -> Decision:
    own = group_view(run.view, group)
    epoch = run.view.get(Epoch)
    steady: list[Wait] = own.derived("steady", list)  # so a large run decides only for the groups that have news
    if steady:
        return steady[0]
    rules = replace(run.of(group), taken=taken)
    newest = _head(own)
    if have_all(own, Done):
        if have_all(own, Stepped) or epoch is None or epoch.is_last:
            return Wait(reason=f"replica {group} has ended the program")
        return rules.start_again("it took the training for complete, but the others start again")
    if (asked := own.get(LeaveRequest, newest.generation, group)) is not None and not rules.is_member:
        why = asked.rehearsal or "it has left the training, and its node stays after all"
        return rules.start_again(why, is_rehearsal=bool(asked.rehearsal))
    decision = recover(rules, newest, frozenset(own.by_node(Done, newest.generation)))
    if isinstance(decision, Wait) and decision.is_steady and not was_asked(own):
        steady.append(decision)
    return decision


def _given_up(own: View, stop: Plan) -> Plan:
    """Return the part that ends the node at fault, or all of this group, with the reason and the code of ``stop``."""
    newest = _head(own)
    named = [n for n in newest.active if stop.cause is not None and n.node_id and n.node_id == stop.cause.node_id]
    reason = stop.reason.partition("; the state of step")[0]
    ending = tuple(Vacancy(n, reason, hard=True, dismissed=True) for n in named or newest.active if n.node_id)
    plan = _vacated(own, newest, calm_case(newest, 0, None, []), ending)
    return replace(plan, failure_class=stop.failure_class, cause=stop.cause, exit_code=stop.exit_code)
