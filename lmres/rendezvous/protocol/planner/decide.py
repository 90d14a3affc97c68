"""Turn the records into the next plan and its reason. All agents get the same result from the same records.

``decide`` is called after every change. It returns one of

- ``Wait``: there is nothing to do, or something is missing (the reason says what);
- ``Commit``: this plan should be committed; ``settle`` says how long to wait for more evidence first;
- ``Finished``: every slot has ended with exit code 0, or the run can not start.

It checks in this order: Is the run over? Has every slot succeeded? Which slots are vacant (``vacancies.py``)? What was
the first cause (``blame.py``)? Which state can be restored (``resume.py``)? Does the same failure keep coming back?
Which standbys take the vacant slots? If nothing is wrong: Is a rollback, a rehearsal or a growth due (``restarts.py``)?

A node is blamed only on primary evidence, or on ambiguous evidence after every other active node has sent a heartbeat.
A broken connection alone blames no node, nor the program (``network.py``).

These are the rules for one group of workers. In ``mode: quorum`` they apply to each replica (``replicas.py``).
"""

from collections.abc import Collection, Sequence
from dataclasses import replace

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import group_shape
from lmres.link.messages import Trouble
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, Fallback, Outage, Plan, Streak, some_names
from lmres.rendezvous.protocol.planner import (
    blame,
    elastic,
    fallback,
    growth,
    hang_reports,
    network,
    numbers,
    odd_hosts,
    ordering,
    planning,
    preemption,
    restart_budget,
    restarts,
    signals,
    vacancies,
)
from lmres.rendezvous.protocol.planner.decisions import ClockFacts, Commit, Decision, Facts, Wait
from lmres.rendezvous.protocol.planner.planning import Case, Settle, named, resumed
from lmres.rendezvous.protocol.planner.resume import Checkpointing, Resume, is_inherited, unknown, unreported
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges, Vacancy
from lmres.rendezvous.protocol.records import Done, Finished, Member, OwnCheckpoint, Rehearsal, Rollback
from lmres.rendezvous.protocol.view import View
from lmres.system.words import counted

_OFF = Checkpointing()
SHORT_MS = 10_000
"""Where its steps are not known, a generation without a state counts as a loss if it ran at least this long."""
STANDBY_WAIT = "waiting for a standby to join"
_MAX_NAMED = 3


def decide(
    view: View, policy: Recovery, observed: ClockFacts, checkpointing: Checkpointing = _OFF, *, watched: bool = False
) -> Decision:
    """Return the next step for these records. Raises nothing; unreadable records count as absent.

    ``watched``: agents can report what their workers are doing.
    """
    config = view.config
    newest = view.newest_plan()
    if config is None:
        return Wait(reason="the run has no configuration yet")
    if view.finished is not None:
        return Wait(reason="the run is over", freeze=view.finished.files is not None)
    rules = RecoveryRules(view, config, policy, observed, checkpointing, watched)
    if newest is None:
        return _start(rules)
    if newest.action == "stop":
        return Wait(reason=f"the run was stopped: {newest.reason}")
    unclear = ", ".join(n.node_id for n in newest.active if n.node_id in observed.unreadable)
    if unclear:  # a live agent repairs its registration with its next heartbeat
        return Wait(reason=f"the registration of {unclear} can not be read; waiting to see whether it is alive")
    spare = vacancies.spare_count(view)
    others_wait = policy.on_no_standby != "fail"
    shutdown = preemption.shutdown(view, newest, spare=spare, phase=observed.leaving, others_wait=others_wait)
    done = view.by_node(Done, newest.generation)
    if shutdown is not None:
        has_use = observed.step > newest.recovery_step and not blame.witnesses(view, newest, frozenset(done))
        pause = has_use and may_pause(rules, newest, shutdown)
        return wait_to_leave(rules, newest, shutdown, pause=pause) or last_plan(rules, newest, shutdown, pause=pause)
    if all(n.node_id in done and done[n.node_id].incarnation == n.incarnation for n in newest.active):
        reason = f"{counted(len(newest.active), 'node')} of generation {newest.generation} ended with exit code 0"
        files = final_files(rules, newest)
        if isinstance(files, Wait):
            return files
        return succeeded(newest, reason, files)
    return signals.deliver(rules, newest) or recover(rules, newest, frozenset(done))


class RecoveryRules(Facts):
    """The facts, with the rules that may end the run or fill its slots."""

    def wait_for_state(self, newest: Plan | None, needed: Collection[str] | None = None) -> Decision | None:
        """Return a ``Wait``, and in the end a stop, if a node may have a state that is not known.

        ``needed``: only these nodes count.
        """
        found = unknown(self.view, self.known)
        names = sorted(n for n in found if needed is None or n in needed)
        if not names:
            return None
        what = "; ".join(f"{n} {found[n]}" for n in names[:_MAX_NAMED])
        what += f"; and {counted(len(names) - _MAX_NAMED, 'more node')}" if len(names) > _MAX_NAMED else ""
        place = f" in {self.checkpointing.directory}" if newest is None else ""
        if not self.observed.state_overdue:
            reason = f"waiting to learn which state there is{place}: {what}"
            return Wait(reason=reason, for_state=True, freeze=True, unreported=unreported(self.view))
        reason = f"it is still not known which state there is{place}: {what}; start the job again when that is repaired"
        if newest is None:
            return _never_started(f"{reason}; {_anew(self)}", ExitCode.INFRASTRUCTURE_LOST)
        plan = planning.stop_plan(newest, self.observed.generation_ms, reason, ExitCode.INFRASTRUCTURE_LOST)
        return Commit(plan=_keeping(self, newest, plan, self.resume(newest, newest.active), 0), settle="now")

    def wait_if_lost(self, newest: Plan, state: Resume | None, made: int, *, has_failed: bool) -> Decision | None:
        """Wait until every report is there if ``state`` would lose all steps. ``has_failed``: training has stopped."""
        if state is None or state.step or not (state.lost or made) or self.donors:
            return None
        return self.wait_for_holdings() or (self.wait_for_state(newest) if has_failed else None)

    def fill(self, newest: Plan, case: Case) -> Decision:
        """Decide what happens to the vacant slots, and wait for what the plan needs."""
        view = self.view
        silent = self.observed.silent
        made = self.made(newest, case.first)
        pause = False
        slots = vacancies.assign(view, newest, () if case.undone else case.vacancies, silent)
        slots = replace(slots, undone=case.undone)
        remaining = len(newest.active) - len(slots.empty)
        can_shrink = self.policy.on_no_standby == "shrink" and elastic.may_shrink_to(self.config, remaining)
        if case.first is None:
            if (waits := _put_off(self, slots, made)) is not None:
                return waits
            pause = self.checkpointing.enabled and pausing.is_possible(view, newest)
            if pause and (waits := self.wait_for_pause(newest, slots.filled[0].reason)) is not None:
                return waits
        elif slots.empty and (not can_shrink or any(v.dismissed for v in slots.empty)):
            return no_standby(newest, self, case, slots.empty, made)
        used = {n.node_id for n in newest.active} | {m.node_id for m in slots.chosen.values()}
        waits = self.wait_for_holdings(silent - used)
        if waits:
            return replace(waits, pause=pause)
        return restart(self, newest, case, slots, made, pause=pause)


def final_files(rules: RecoveryRules, newest: Plan) -> Wait | Plan | None:
    """Return the orders that write the state of workers that have ended well. None: there is no directory or no state.

    The files are marked as finished only if they have the last step, and the program has not stopped itself.
    """
    if rules.checkpointing.directory is None:
        return None
    if (waits := rules.wait_for_holdings(rules.observed.silent)) is not None:
        return waits
    state = rules.resume(newest, newest.active)
    if state is None or not state.step:
        return None
    ends = rules.view.by_node(Done, newest.generation).values()
    made = max([state.step, *(done.step or 0 for done in ends)])
    plan = planning.stop_plan(newest, rules.observed.generation_ms, "", ExitCode.SUCCEEDED)
    plan = _with_files(rules, newest, plan, state, made)
    if any(done.has_stopped_itself for done in ends):
        reason = f"{plan.reason}; the program has stopped itself, and the next job continues it"
        return replace(plan, reason=reason, has_stopped_itself=True)
    return replace(plan, is_finished=plan.recovery_step == made or None)


def succeeded(newest: Plan, reason: str, files: Plan | None) -> Finished:
    reason += files.reason if files is not None else ""
    return Finished(outcome="succeeded", exit_code=0, reason=reason, generation=newest.generation, files=files)


def _never_started(reason: str, code: ExitCode) -> Finished:
    return Finished(outcome="failed", exit_code=int(code), reason=reason, generation=0)


def _anew(rules: RecoveryRules) -> str:
    directory = rules.checkpointing.directory
    option = "--id" if rules.config.is_of_prefix else "--rdzv-id"
    ways = f"use another {option} or checkpoint.durable.directory, or move the run's folder out of {directory}"
    return f"to start anew or from the program's own checkpoint, {ways}"


def _refusal(rules: RecoveryRules, why: str) -> str:
    """Return the last message of a new job that can not continue from the files under its id."""
    return f"the job can not continue from the files under its id, which are untouched; {_anew(rules)}. Cause: {why}"


def _start(rules: RecoveryRules) -> Decision:
    if (stop := rules.view.stop_request()) is not None:
        if stop.store_host:
            return _never_started(f"the run has not started: {stop.reason}", ExitCode.INFRASTRUCTURE_LOST)
        return _never_started(f"stopped by the operator before it started: {stop.reason}", ExitCode.TRAINING_FAILED)
    found = first_nodes(rules)
    if isinstance(found, Wait):
        return found
    ready, reason = found
    size = elastic.group_size(rules.config, len(ready))
    return first_plan(rules, planning.active_nodes(ready[:size]), tuple(m.node_id for m in ready[size:]), reason)


def first_nodes(rules: RecoveryRules) -> Wait | tuple[list[Member], str]:
    """Return the nodes in the order in which they get the slots of the first plan, and its reason."""
    view = rules.view
    min_nodes = elastic.nodes_needed(rules.config)
    usable = view.usable()
    ready = [m for m in usable if view.unfit_reason(m.node_id) is None]
    unhealthy = [m for m in usable if view.unfit_reason(m.node_id) is not None]
    reason = f"{counted(len(ready), 'node has', 'nodes have')} joined, {counted(min_nodes, 'is', 'are')} needed"
    if len(ready) < min_nodes:
        names = some_names([m.node_id for m in ready]) or "none"
        reason = f"{len(ready)} of {counted(min_nodes, 'node has', 'nodes have')} joined ({names})"
        reason += "".join(f"; {m.node_id} is unhealthy ({view.unfit_reason(m.node_id)})" for m in unhealthy)
        has_room = len(usable) < rules.config.max_nodes  # else no healthy node can join
        if len(usable) < min_nodes or (has_room and not rules.observed.healthy_overdue):
            return Wait(reason=reason, freeze=True)
        # Training on unhealthy nodes is better than not training.
        reason += "; no healthy node has joined, so the run starts with these"
    if (waits := rules.wait_for_holdings()) is not None:
        return waits
    if rules.observed.awaits_order and ordering.may_change(view.live_members(), rules.config):
        if rules.config.elastic is not None:
            return Wait(reason=f"{reason}; waiting for more nodes until last_call_timeout", freeze=True)
        return Wait(reason=f"{reason}; waiting a moment for nodes that may come before them", freeze=True)
    needed = max(0, min_nodes - len(ready))
    first = ordering.first_slots(ready + unhealthy[:needed], rules.config)
    return first + (unhealthy[needed:] if needed else []), reason


def first_plan(rules: RecoveryRules, active: tuple[ActiveNode, ...], standby: tuple[str, ...], reason: str) -> Decision:
    """Start these nodes, from the files of an earlier job if there are any."""
    state = rules.resume(None, active)
    fallback = Fallback()
    if state is not None and rules.checkpointing.directory is not None:
        if unreadable := rules.known.stock.unreadable:
            node_id = min(unreadable)
            return _never_started(_refusal(rules, f"on {node_id}, {unreadable[node_id]}"), ExitCode.BAD_CONFIGURATION)
        # A node with a slot must read its state there. A standby matters only if no other node has found one.
        if waits := rules.wait_for_state(None, {n.node_id for n in active} if state.step else None):
            return waits
    if state is not None and state.refused and rules.policy.on_no_standby == "shrink":
        state = rules.resume(None, active, by_itself=True)
        reason_to_begin = "the states in files are of a group of another size, and stay there"
        fallback = Fallback(reason=reason_to_begin, begins_again=True)
    if state is not None and state.lost:
        return _never_started(_refusal(rules, state.words), ExitCode.BAD_CONFIGURATION)
    if skipped := numbers.joined(each for held in rules.known.held for each in held.skipped):
        reason += f"; {numbers.left_out(skipped)}, as the files skipped-FIRST-LAST in the run's folder say"
    plan = Plan(
        generation=1,
        from_generation=0,
        action="start",
        active=active,
        standby=standby,
        reason=reason,
        recovery_source={str(n.slot): "none" for n in active},
        origin=1,
        fallback=fallback,
        is_new_job=state is not None and state.step > 0,
        skipped=skipped,
    )
    return Commit(plan=named(resumed(plan, state)), settle="now")


def may_pause(rules: RecoveryRules, newest: Plan, shutdown: preemption.Shutdown) -> bool:
    """Return whether the workers can still pause at one step whose state is kept. Then no step is lost."""
    has_time = rules.observed.leaving in ("gather", "pause")
    return has_time and shutdown.keeps_state(rules.checkpointing) and pausing.is_possible(rules.view, newest)


def wait_to_leave(rules: RecoveryRules, newest: Plan, shutdown: preemption.Shutdown, *, pause: bool) -> Wait | None:
    """Decide for nodes that leave without a replacement. None: the last plan is due."""
    if shutdown.gathering:
        return Wait(reason=shutdown.reason)
    moving = rules.wait_for_pause(newest, shutdown.reason) if pause else None
    if moving is not None or shutdown.whole:
        return moving
    reason = f"{shutdown.reason}; not enough standbys are there to take over"
    return Wait(reason=reason, pause=pause, going=shutdown.nodes)


def last_plan(rules: RecoveryRules, newest: Plan, shutdown: preemption.Shutdown, *, pause: bool) -> Decision:
    """Stop the workers for good, and order the newest state to be written. ``pause``: they are paused until then."""
    observed = rules.observed
    kept = rules.checkpointing
    made = rules.made(newest, None)
    plan = planning.stop_plan(newest, observed.generation_ms, shutdown.reason, shutdown.exit_code)
    if not shutdown.keeps_state(kept):
        return Commit(plan=named(replace(plan, reason=plan.reason + preemption.loss_notice(made))), settle="now")
    if observed.leaving != "over":
        waits = rules.wait_for_holdings(observed.silent)
    else:
        waits = None
    state = None if waits else rules.resume(newest, newest.active)
    if state is not None and state.is_doubted and observed.leaving != "over":  # the next job would continue from it
        waits = rules.wait_for_files(newest, state)
    if waits is not None:
        return replace(waits, pause=pause)
    plan = _keeping(rules, newest, plan, state, made, is_asked=True)
    if kept.directory is None and plan.set_aside is None:
        plan = named(replace(plan, reason=plan.reason + preemption.loss_notice(made)))
    return Commit(plan=plan, settle="now", pause=pause)


def _keeping(
    rules: RecoveryRules, newest: Plan, plan: Plan, state: Resume | None, made: int, *, is_asked: bool = False
) -> Plan:
    """Return the stop plan with the orders that keep the newest state. ``is_asked``: say so even if there is none.

    The state from which the next run continues goes to the directory. Without a directory it is set aside. So is a
    newer one that is banned, and one that only a silent node could complete.
    """
    if state is None:
        return plan
    newest_state = state.newest or (rules.known.newest_in_part() if state.silence else None)
    has_directory = rules.checkpointing.directory is not None
    if has_directory and (is_asked or (state.step and not is_inherited(rules.view, newest, made))):
        plan = _with_files(rules, newest, plan, state, made)
    aside = _unless_kept(newest_state, state if has_directory else None)
    if aside is not None:
        notice = planning.aside_notice(aside) + ("" if state.newest else ", as far as the nodes have it")
        plan = replace(plan, set_aside=aside, reason=f"{plan.reason}; {notice}")
    return named(plan)


def _unless_kept(newest: tuple[int, int] | None, kept: Resume | None) -> tuple[int, int] | None:
    """Return the state to set aside: the newest one, unless the run continues from it."""
    if kept is not None and newest == (kept.step, kept.from_origin):
        return None
    return newest


def _with_files(rules: RecoveryRules, newest: Plan, plan: Plan, state: Resume, made: int) -> Plan:
    """Return the stop plan with the order to write this state to files, from which the next run continues."""
    directory = rules.checkpointing.directory
    size = rules.config.local_world_size
    assert directory is not None
    old = group_shape(state.topology)
    ranks = old.world_size if old is not None else len(newest.active) * size
    homes = {rank: newest.active[rank // size % len(newest.active)].node_id for rank in range(ranks)}
    held = rules.known.held
    silent = sorted(set(unreported(rules.view)).intersection(homes.values()))
    return preemption.with_files(plan, state, held, homes=homes, silent=silent, directory=directory, made=made)


def _run_on(rules: RecoveryRules, newest: Plan) -> Decision:
    """Decide for a generation in which nothing is wrong."""
    view = rules.view
    seen = rules.observed
    policy = rules.policy
    kept = rules.checkpointing
    at_step = restarts.appointment(view, newest, policy.rehearse_at_step)
    if (request := restarts.due_rehearsal(view, newest, at_step, seen.step)) is not None:
        return restarts.rehearse(rules, newest, request)
    is_small = growth.lacking(view, newest) > 0
    is_formed = view.formed(newest.generation) is not None
    if is_small and (attempt := growth.requested(view, newest)) is not None:
        return growth.grow(rules, newest, attempt)
    may_grow = is_small and vacancies.candidates(view) and not growth.obstacle(view, newest, policy, kept)
    has_stepped = is_formed and seen.step > newest.recovery_step
    if may_grow and has_stepped:
        attempt = growth.due(view, newest, policy, seen.standby_ms, seen.silent)
    else:
        attempt = None
    is_open = not is_formed or at_step is not None or restarts.requested(view, Rehearsal) is not None
    is_steady = not (is_open or may_grow or view.problems or preemption.told_to_leave(view, newest))
    reason = f"generation {newest.generation} is running"
    pause_at = at_step if kept.enabled else None
    if pause_at is not None and newest.group is None:
        beyond = pausing.REHEARSED_STEPS
    else:
        beyond = 0
    return Wait(reason=reason, pause_at=pause_at, beyond=beyond, record=attempt, is_steady=is_steady)


def recover(rules: RecoveryRules, newest: Plan, done: frozenset[str]) -> Decision:
    """Find out what has failed, if anything, and wait for the reports that a plan needs. ``done``: nodes that ended."""
    view = rules.view
    observed = rules.observed
    newest = numbers.with_outcome_of_repeat(view, newest)
    found = blame.witnesses(view, newest, done) + blame.late_witnesses(view, newest, observed.late)
    vacant = vacancies.missing(view, newest, found)
    needed = [v for v in vacant if v.node.node_id not in done]
    has_alarm = rules.watched and hang_reports.alarmed(view, newest) is not None
    if view.formed(newest.generation) is not None:
        request = restarts.requested(view, Rollback)
    else:
        request = None
    if request is not None and not found and not has_alarm and not any(v.hard for v in needed):
        return restarts.roll_back(rules, newest, request)
    if not found and not needed and not has_alarm:
        return _run_on(rules, newest)
    first = blame.first_cause(found)
    is_vague = first is not None and first.weight != "primary"
    if (has_alarm and first is None) or (rules.watched and is_vague):
        seen = _look(rules, newest, is_vague=is_vague)
        if isinstance(seen, Wait):
            return seen
        found += seen
        first = blame.first_cause(found)
        if not found and not needed:
            return Wait(reason=f"generation {newest.generation} is running; a rank is slow, and may be")
    unheard = observed.unconfirmed - {v.node.node_id for v in vacant if v.hard}
    if first is not None and first.weight != "primary" and unheard:
        names = some_names(sorted(unheard))
        return Wait(reason=f"a worker lost the connection to a peer; waiting for a heartbeat of {names}", freeze=True)
    if fading := vacancies.silent_neighbours(view, newest, needed, observed.silent):
        reason = f"a node is lost; waiting for a heartbeat of {', '.join(fading)}, in the same failure domain"
        return Wait(reason=reason, freeze=True)
    final = any(w.fit or w.slot is not None for w in found)  # otherwise all are late nodes, which may become ready
    if final and (waits := rules.wait_for_holdings(observed.silent - {n.node_id for n in newest.active})):
        return waits
    state = rules.resume(newest, newest.active)
    if final and (waits := rules.wait_for_files(newest, state)):
        return waits
    case = planning.calm_case(newest, observed.generation_ms, state, vacant)
    case = replace(case, first=first, final=final, clear=blame.is_clear(first, found))
    trouble = first and first.cause.trouble
    if trouble:
        return _judge_numbers(rules, newest, case, trouble)
    return _judge(rules, newest, case)


def _judge_numbers(rules: RecoveryRules, newest: Plan, case: Case, trouble: Trouble) -> Decision:
    """Go back for bad numbers, or end the run (``numbers.py``)."""
    found = numbers.answer(newest, trouble, rules.policy, case.state.step if case.state is not None else 0)
    newest = found.before
    first = case.first
    policy = rules.policy
    if found.is_again:
        newest = numbers.without_blame(newest)
    if found.ends:
        reason = f"{case.cause and case.cause.headline()}; {found.words}"
        plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, ExitCode.NO_PROGRESS, case)
        return Commit(plan=_keeping(rules, newest, plan, case.state, rules.made(newest, first)), settle="brief")
    lost = frozenset(v.node.node_id for v in case.vacancies if v.hard)
    node = blame.charged_node(first, newest, lost) if found.is_new else None
    strikes = blame.next_strikes(newest, first, node, case.streak, case.run_ms, policy)
    vacant = vacancies.merged([*case.vacancies, *(vacancies.struck_out(node, strikes, policy) if node else ())])
    return rules.fill(newest, replace(case, strikes=strikes, vacancies=vacant, remark=found.words))


def _judge(rules: RecoveryRules, newest: Plan, case: Case) -> Decision:
    """Count the failure against the program, a node or the network. End the run if it has come too often."""
    view = rules.view
    policy = rules.policy
    lasted_ms = rules.observed.generation_ms
    first = case.first
    cause = case.cause
    state = case.state
    vacant = case.vacancies
    step = state.step if state is not None else 0
    streak = blame.next_streak(newest, first, case.clear, lasted_ms, step)
    if cause and blame.follows_the_step(cause, newest, streak):
        newest = vacancies.without_cleared(newest)
    undone = growth.undone(rules, newest, case)
    is_network = network.is_at_fault(view, newest, first, streak)
    outage = network.next_outage(newest, step, cause, lasted_ms, is_network=is_network)
    crawls = 0 if is_network else fallback.next_crawls(newest, cause)
    misfits = odd_hosts.misfits(view, newest, cause)
    vacant = [*vacant, *misfits]
    if not misfits:
        case = replace(case, remark=odd_hosts.remark(view, newest, cause))
    is_avoided = undone or misfits or (newest.checks_hosts and first is not None and not first.fit)  # by the next plan
    if is_avoided or (is_network and step > newest.recovery_step):
        choice = fallback.uncounted(newest)
    elif is_network or fallback.is_consequence(newest, cause):
        choice = fallback.same_fallback(newest)
    elif state is None:
        choice = fallback.FallbackChoice(fallback=Fallback(), streak=streak)
    else:
        limit = policy.no_progress_limit
        exact = rules.checkpointing.exact
        choice = fallback.next_fallback(newest, cause, streak, (step, state.from_origin), limit=limit, exact=exact)
    pause_ms = network.pause_ms(outage) if is_network and outage is not None else 0
    outage = outage and replace(outage, pause_ms=pause_ms)
    if cause is not None and choice.is_counted and streak.count > 1 and not fallback.is_from_outside(cause):
        # Its cause may pass by itself, so this warm attempt and the next must not end sooner than cold ones would.
        pause_ms = max(0, min(2 * (cause.cold_start_ms - lasted_ms), network.LONGEST_PAUSE_MS))
    counts = (streak if choice.is_counted else None, outage if is_network else None, crawls)
    if cause is not None and (end := _no_progress(rules, cause, *counts)):
        plan = planning.stop_plan(newest, lasted_ms, *end, replace(case, streak=streak))
        made = rules.made(newest, first)
        undecided = rules.wait_if_lost(newest, state, made, has_failed=True)  # an unknown state may be progress
        return undecided or Commit(plan=_keeping(rules, newest, plan, state, made), settle="brief")
    lost = frozenset(v.node.node_id for v in vacant if v.hard)
    is_leak = cause is not None and cause.has_leaked and step > newest.recovery_step
    if choice.is_counted and not is_leak:
        charged = blame.charged_node(first, newest, lost)
    else:
        charged = None
    strikes = blame.next_strikes(newest, first, charged if case.clear else None, streak, case.run_ms, policy)
    vacant = vacancies.merged([*vacant, *vacancies.struck(view, newest, charged, strikes, policy)])
    checks_hosts = rules.watched and network.needs_check(newest, first, clear=case.clear)
    case = replace(case, charged=charged, strikes=strikes, vacancies=vacant, undone=undone, checks_hosts=checks_hosts)
    case = replace(case, streak=choice.streak, fallback=choice.fallback, crawls=crawls)
    return rules.fill(newest, replace(case, outage=outage, pause_ms=pause_ms))


def _no_progress(
    rules: RecoveryRules, cause: Cause, streak: Streak | None, outage: Outage | None, crawls: int
) -> tuple[str, ExitCode] | None:
    """Return the reason and the exit code if this failure has come too often. It is counted in one of the three."""
    limit = rules.policy.no_progress_limit
    if outage is not None and (reason := network.hopeless(rules.view, outage, least=limit)):
        return f"{reason}: {cause.headline()}", ExitCode.INFRASTRUCTURE_LOST
    if streak is not None and fallback.has_no_progress(cause, streak, limit=limit):
        reason = f"the same failure {counted(streak.count, 'time')} in a row without a new step"
    elif crawls >= limit * fallback.CRAWL_FACTOR:
        reason = f"{crawls} restarts in a row have each gained only a step or two"
    else:
        return None
    return f"{reason}: {cause.headline()}", fallback.code_for(cause, ExitCode.NO_PROGRESS)


def _look(rules: RecoveryRules, newest: Plan, *, is_vague: bool) -> Wait | list[blame.FaultWitness]:
    """Find the cause in the workers' own progress marks, after an alarm or after vague evidence (``is_vague``).

    An alarm alone does not freeze the vaults, because it may be withdrawn.
    """
    view = rules.view
    overdue = rules.observed.inspections_overdue
    if names := tuple(n for n in hang_reports.uninspected(view, newest) if n not in overdue):
        if is_vague:
            what = "workers lost the connection to a peer"
        else:
            what = "a worker makes no progress"
        reason = f"{what}; waiting for reports on the workers of {some_names(names)}"
        return Wait(reason=reason, freeze=is_vague, uninspected=names)
    found = hang_reports.localized(view, newest)
    is_desync = found.failure_class == "collective_desync" and not found.excused
    if is_vague and not is_desync:
        behind = hang_reports.timed_out(view, newest)
    else:
        behind = found
    if behind is None or behind.excused:
        return []
    return [hang_reports.witness(view, newest, behind)]


def _put_off(rules: RecoveryRules, slots: SlotChanges, made: int) -> Wait | None:
    """Return a ``Wait`` if nodes that still train are not replaced now. Nothing has failed, so there is no hurry."""
    if slots.empty or not slots.filled:
        wanted = (slots.kept or slots.empty)[0]
        return Wait(reason=f"{wanted.reason}; training goes on until a standby joins")
    why = ""
    if not slots.is_wanted and not rules.checkpointing.enabled and made:
        why = _all_lost(made)
    elif rules.observed.abandoned == slots.wish:
        why = "too much would be lost"
    if not why:
        return None
    return Wait(reason=f"{slots.filled[0].reason}; training goes on, because {why}")


def restart(rules: RecoveryRules, newest: Plan, case: Case, slots: SlotChanges, made: int, *, pause: bool) -> Decision:
    """Decide which state the workers restore, and commit the plan. ``made``: the steps that the run has made."""
    active = slots.nodes_after(newest)
    has_failed = bool(case.fallback.reason)
    drops_state = bool(slots.empty) and not rules.reshards(newest)
    if drops_state and not has_failed:
        reason = f"the captured states fit a group of {counted(len(newest.active), 'node')}, not of {len(active)}"
        case = replace(case, fallback=Fallback(reason=reason, hands_off=case.fallback.hands_off))
    if active == newest.active or drops_state:
        state = case.state
    else:
        state = rules.resume(newest, active)
    newest_state = state.newest if state is not None else None
    if waits := rules.wait_if_lost(newest, state, made, has_failed=case.first is not None):
        return waits
    is_optional = case.first is None and newest.group is None  # a replica leaves only if others have the state
    if state is not None and state.lost and not case.fallback.reason:
        if is_optional:
            reason = f"{slots.filled[0].reason}; training goes on, because {state.words}"
            return Wait(reason=reason, abandoned=slots.wish)
        case = replace(case, fallback=replace(case.fallback, reason=state.words))
    if case.fallback.reason:
        end = _end_instead(rules, newest, case, made, has_failed=has_failed, shrinks=bool(slots.empty))
        if end is not None:
            return end
        state = rules.resume(newest, active, by_itself=True)
    if state is None or not state.step:
        if (end_of_budget := _end_without_state(rules, newest, case, made)) is not None:
            return end_of_budget
        if restart_budget.is_counted(rules, newest, case):
            newest = replace(newest, restarts_without_state=(newest.restarts_without_state or 0) + 1)
        if is_optional and not slots.is_wanted and made:
            reason = f"{slots.filled[0].reason}; training goes on, because {_all_lost(made)}"
            return Wait(reason=reason, abandoned=slots.wish)
        if state is not None:
            again = made > 0 or rules.observed.generation_ms >= SHORT_MS
            case = replace(case, fallback=replace(case.fallback, begins_again=again, steps_made=made))
    plan = planning.recovery_plan(rules.view, newest, case, active, slots)
    is_new_job = state is not None and state.step > 0 and is_inherited(rules.view, newest, max(made, state.step))
    plan = replace(plan, steps_made=made, set_aside=_unless_kept(newest_state, state), is_new_job=is_new_job)
    return Commit(plan=named(resumed(plan, state)), settle=planning.settle_time(rules.view, case, slots), pause=pause)


def _end_without_state(rules: RecoveryRules, newest: Plan, case: Case, made: int) -> Decision | None:
    """End the run if it may not start its program from the beginning again. Return None if it may."""
    reason = restart_budget.refusal(rules, newest, case)
    if not reason:
        return None
    if (waits := rules.wait_for_other_groups()) is not None:
        return waits
    code = fallback.code_for(case.cause, ExitCode.TRAINING_FAILED)
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, code, case)
    return Commit(plan=_keeping(rules, newest, plan, case.state, made), settle="window")


def _all_lost(made: int) -> str:
    return f"no state is kept: {counted(made, 'step')} would be made again"


def _end_instead(
    rules: RecoveryRules, newest: Plan, case: Case, made: int, *, has_failed: bool, shrinks: bool
) -> Commit | None:
    """Return the last plan of a run that may not go on without its state. ``has_failed``: the resume has."""
    cause = case.cause
    reason = case.fallback.reason
    exact = rules.checkpointing.exact
    if fallback.is_refusal(cause):
        is_by_policy = rules.policy.on_no_standby == "shrink"
    else:
        is_by_policy = shrinks and not has_failed
    is_inherited_state = is_inherited(rules.view, newest, made)
    is_new_job = is_inherited_state and not is_by_policy
    code = fallback.ending_code(cause if has_failed else None, case.streak, exact=exact, is_new_job=is_new_job)
    is_held = case.state is not None and case.state.step > 0 and not rules.donors and not is_inherited_state
    # A program that has started again has shown whether it loads what it saves.
    has_own = rules.view.get(OwnCheckpoint, "loaded" if has_failed and not is_by_policy else "saved") is not None
    if code is None and is_held and not has_own:
        code = fallback.code_with_state(cause if has_failed else None)
        reason += "; the run ends rather than train again from step 0"
    if code is None:
        return None
    if code == ExitCode.TRAINING_FAILED:
        reason += f"; the run is ended after step {made}, because workers.resume is exact"
    is_refused = code == ExitCode.BAD_CONFIGURATION and is_new_job  # it has no state but those files
    reason = _refusal(rules, reason) if is_refused else reason
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, code, case)
    return Commit(plan=plan if is_refused else _keeping(rules, newest, plan, case.state, made), settle="window")


def no_standby(newest: Plan, rules: RecoveryRules, case: Case, empty: Sequence[Vacancy], made: int) -> Decision:
    """Wait for a standby, or end the run. The newest state is then written to files."""
    what = "; ".join(v.reason for v in empty)
    cause = case.cause
    code = fallback.code_for(cause, ExitCode.TRAINING_FAILED)
    settle: Settle = "window"
    if any(v.dismissed for v in empty):
        reason = f"{what}, and no standby is there to take over"
        settle = "brief"
    elif rules.policy.on_no_standby == "fail":
        reason = f"{what}; no standby is there and recovery.on_no_standby is fail"
    elif rules.observed.wait_over:
        reason = f"{what}; no standby came within join_timeout"
        code = ExitCode.INFRASTRUCTURE_LOST
        settle = "now"
    else:
        state = case.state
        had_no_state = state is None or not (state.step or state.lost or state.silence)
        if case.final and had_no_state and (end := _end_without_state(rules, newest, case, made)) is not None:
            return end  # a standby would not help
        advice = vacancies.readmit_advice(rules.view)
        reason = f"{what}; {STANDBY_WAIT}{advice}"
        return Wait(reason=reason, for_standby=True, needs_operator=bool(advice), freeze=case.final)
    if cause is not None and cause.exception is not None and code != ExitCode.TRAINING_FAILED:
        reason += f"; first cause: {cause.headline()}"  # torch prints no summary of it
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, code, case)
    waits = rules.wait_for_holdings(rules.observed.silent) if made else None
    return waits or Commit(plan=_keeping(rules, newest, plan, case.state, made, is_asked=made > 0), settle=settle)
