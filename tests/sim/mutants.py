"""Bugs planted on purpose, each as a patch of the shipped code. The simulator must find every one of them.

A bug that the simulator does not find shows a hole in its faults or its invariants, not that the code is right.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest import mock

from lmres.gemini.files import layout
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.rendezvous.protocol import pausing, peer_loss, preemption_state
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.control_cycle import StopWorkers
from lmres.rendezvous.protocol.decider import Decider
from lmres.rendezvous.protocol.joining import RunJoiner
from lmres.rendezvous.protocol.leases import LeaseTable, ObservedLease
from lmres.rendezvous.protocol.planner import (
    blame,
    decisions,
    fallback,
    final_files,
    hang_reports,
    ordering,
    planning,
    preemption,
    recovery,
    restart_plan,
    state_waits,
    vacancies,
)
from lmres.rendezvous.protocol.planner import decide as deciding
from lmres.rendezvous.protocol.planner import resume as resuming
from lmres.rendezvous.protocol.records import Done, Evidence, Finished, Formed, Ready
from lmres.rendezvous.protocol.store_cache import StoreCache
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.hangs.localize import Suspect, localize
from lmres.scout.hangs.report import HangReport
from lmres.store.api import Compare, Get, Txn

Patch = Callable[[], Any]
_observe, _seen, _choose = LeaseTable.observe, LeaseTable.last_seen, resuming.choose_restore_step
_localize, _witnesses = localize, blame.observed_faults
_run_on = recovery._decide_healthy
_shutdown, _with_files = preemption.pending_shutdown, preemption.with_checkpoint
_create, _decide, _observed, _outcome = (
    StoreCache.compare_and_set,
    deciding.decide,
    Decider._clock_readings,
    Agent._build_outcome,
)


def _replaced(owner: object, name: str, new: object) -> Patch:
    return lambda: mock.patch.object(owner, name, new)


# -- the store's guards -----------------------------------------------------------------------------------------------


def _create_blindly(self: StoreCache, *records: object, unless_changed: tuple[str, ...] = ()) -> Any:
    return (yield from self.write(*map(self.put_op, records)))


def _create_after_look(self: StoreCache, *records: object, unless_changed: tuple[str, ...] = ()) -> Any:
    """Looks whether the key is free, then writes it: two requests instead of one."""
    key = self.keys.record_key(records[0])
    known = self.view.mod_revision(key)
    result = yield Txn(success=(Get(key=key),))
    if any(e.mod_revision != known for e in result.reads[0]):
        return False
    return (yield from self.write(*map(self.put_op, records)))


def _create_alone(self: StoreCache, *records: object, unless_changed: tuple[str, ...] = ()) -> Any:
    return (yield from _create(self, *records))


def _without_compares(method: Callable[..., Any]) -> Callable[..., Any]:
    """The same requests, done in any case."""

    def blindly(*args: Any, **kwargs: Any) -> Any:
        steps, result = method(*args, **kwargs), None
        while True:
            try:
                txn = steps.send(result)
            except StopIteration as stop:
                return stop.value
            result = yield Txn(success=txn.success, failure=txn.failure)

    return blindly


def _unfenced(self: StoreCache) -> Compare:
    return Compare(key="/never", mod_revision=0)


# -- time -------------------------------------------------------------------------------------------------------------


def _forgive_nothing(self: LeaseTable, now_ms: int) -> None:
    self._last_read_ms = now_ms


def _half_timeout(self: LeaseTable, node_id: str, now_ms: int) -> bool:
    return self.silence_ms(node_id, now_ms) >= self.timeout_ms // 2


def _moved(self: LeaseTable, node_id: str) -> ObservedLease:
    found = _seen(self, node_id)
    return replace(found, heartbeat_ms=found.timeout_start_ms)


def _torn_lease_skipped(self: LeaseTable, entries: Any, now_ms: int) -> None:
    """Keeps the revision of the last whole lease, so that a member with a torn one can never be given up."""
    whole = [(n, e) for n, e in entries if e.value.endswith("}") and '"Lease"' in e.value and "counter" in e.value]
    _observe(self, whole, now_ms)


# -- the control cycle ------------------------------------------------------------------------------------------------


def _form_early(self: Agent, head: Any) -> Any:
    first = self.view.by_node(Ready, head.generation).get(self.me.node_id)
    if first is not None:
        formed = Formed(generation=head.generation, master_address=first.address, master_port=first.master_port)
        yield from self.cache.compare_and_set(formed)


def _all_confirmed(self: Decider, *when: Any) -> Any:
    return replace(_observed(self, *when), unconfirmed=frozenset())


def _all_charged(self: Agent, inputs: Any) -> Any:
    return replace(_outcome(self, inputs), uses_restart=True)


def _lost_keep_working(self: Agent, inputs: Any) -> Any:
    outcome = _outcome(self, inputs)
    if self.pending_exit is not None or self.cache.registered:
        return outcome
    return replace(outcome, commands=tuple(order for order in outcome.commands if not isinstance(order, StopWorkers)))


def _act_on_proposal(self: Decider, timing: Any, decision: Any, now_ms: int) -> bool:
    """Follows its own proposal without committing it."""
    self._cache.view._newest_plan = decision.plan
    return False


def _name_always_free(self: RunJoiner, inputs: Any) -> Any:
    yield from ()
    return True


# -- decisions --------------------------------------------------------------------------------------------------------


def _finish_early(view: Any, policy: Any, observed: Any, checkpointing: Any, **more: Any) -> Any:
    head = view.newest_plan()
    if head is not None and head.action != "stop" and view.finished is None and view.by_node(Done, head.generation):
        return Finished(outcome="succeeded", exit_code=0, reason="one has ended well", generation=head.generation)
    return _decide(view, policy, observed, checkpointing, **more)


def _standby_counts(view: Any, policy: Any, observed: Any, checkpointing: Any, **more: Any) -> Any:
    decision, head = _decide(view, policy, observed, checkpointing, **more), view.newest_plan()
    if isinstance(decision, deciding.Wait) and head is not None and head.action != "stop" and view.finished is None:
        standby = tuple(m.node_id for m in view.standbys())
        if set(standby) - set(head.standby) and not decision.for_standby:
            plan = replace(
                head,
                generation=head.generation + 1,
                from_generation=head.generation,
                action="restart",
                reason="a node has come",
                standby=standby,
                charged=(),
                dismissed={},
            )
            return deciding.Commit(plan=plan, settle="now")
    return decision


def _slots_by_name(view: Any, policy: Any, observed: Any, checkpointing: Any, **more: Any) -> Any:
    decision = _decide(view, policy, observed, checkpointing, **more)
    if isinstance(decision, deciding.Commit) and decision.plan.action in ("restart", "replace"):
        nodes = sorted(decision.plan.active, key=lambda n: n.node_id)
        active = tuple(replace(n, slot=i) for i, n in enumerate(nodes))
        return replace(decision, plan=replace(decision.plan, active=active))
    return decision


def _blame_anybody(first: Any, head: Any, missing: Any) -> Any:
    if first is None or first.cause.rank is None:
        return None
    return next((n for n in head.active if n.node_id == first.cause.node_id), None)


# -- states -----------------------------------------------------------------------------------------------------------


def _choose_the_last_but_one(holdings: Any, **what: Any) -> Any:
    found = _choose(holdings, **what)
    if not hasattr(found, "step"):
        return found
    older = _choose(holdings, **{**what, "banned": what["banned"] | {(found.step, found.origin)}})
    return older if hasattr(older, "step") else found


def _choose_banned(holdings: Any, **what: Any) -> Any:
    return _choose(holdings, **{**what, "banned": frozenset()})


def _choose_half(holdings: Any, **what: Any) -> Any:
    """Is content with the snapshots of some ranks."""
    return _choose(holdings, **{**what, "slots": dict(list(what["slots"].items())[:1])})


def _give_up_at_once(holdings: Any, **what: Any) -> Any:
    """Only own memory counts."""
    found = _choose(holdings, **what)
    lost = hasattr(found, "step") and set(found.source.values()) != {"local"}
    return resuming.NothingToRestore(reason="it is not here", is_state_lost=True) if lost else found


def _own_buffer_only(self: GroupVerdict, held: Any) -> bool:
    """The safe snapshot itself may be written over."""
    return held is None or self.is_aborted(held) or (self.safe is not None and held <= self.safe)


# -- witnesses --------------------------------------------------------------------------------------------------------


def _left_without_lease(
    self: peer_loss.PeerLossTracker, view: StoreView, leases: LeaseTable, member: Any, now_ms: int
) -> Any:
    """Two notes, and the lease is not looked at."""
    notes = peer_loss._reports_since_heartbeat(view, leases, member.node_id)
    return 0 if len(notes) >= peer_loss.needed_witnesses(view) else None


def _notes_outlive_heartbeats(view: StoreView, leases: LeaseTable, node_id: str) -> Any:
    return view.peer_losses().get(node_id, {})


# -- hangs and suspect steps ------------------------------------------------------------------------------------------


def _alarmed_for_ever(view: StoreView, head: Any) -> int | None:
    """Whoever has ever told of its workers stands for an alarm: also who has withdrawn it."""
    told = view.by_node(HangReport, head.generation)
    names = [n.node_id for n in head.active if n.node_id in told]
    return min((view.revision_of(HangReport, head.generation, name) for name in names), default=None)


def _who_waits_is_blamed(sights: Any, **more: Any) -> Any:
    """Who raised the alarm."""
    sights = list(sights)
    found = _localize(sights, **more)
    first = next((s for s in sights if s.alarm and s.workers), None)
    if first is None:
        return found
    return replace(found, suspects=(Suspect(node_id=first.node_id, rank=first.workers[0].rank),), verdict="attributed")


def _doubts_are_clear(sights: Any, **more: Any) -> Any:
    """Of several suspects the first is it."""
    found = _localize(sights, **more)
    return replace(found, verdict="attributed", suspects=found.suspects[:1])


def _reports_are_witnesses(view: StoreView, head: Any, done: Any) -> Any:
    """Whatever the reaction is, it is a failure."""
    with mock.patch.object(Evidence, "reaction", "recover"):
        return _witnesses(view, head, done)


def _anybody_is_replaced(view: StoreView, head: Any) -> Any:
    """Also for evidence that does not know who it is."""
    told = view.evidence(head.generation)
    return {e.cause.node_id: e.cause for e in told if e.reaction == "replace" or e.evict}


def _slow_ones_have_failed(view: StoreView, head: Any, done: Any) -> Any:
    told = [e for e in view.evidence(head.generation) if e.reaction == "replace" and e.attributed]
    return _witnesses(view, head, done) + [
        blame.ObservedFault(weight="primary", revision=0, cause=e.cause) for e in told
    ]


# -- leaving ----------------------------------------------------------------------------------------------------------


def _one_ends_the_job(view: StoreView, head: Any, **settings: Any) -> Any:
    found = _shutdown(view, head, **settings)
    return replace(found, stops_run=True) if found is not None and not found.is_undecided else found


def _writer_forgotten(*args: Any, **settings: Any) -> Any:
    """The last rank's snapshot is written by nobody."""
    plan = _with_files(*args, **settings)
    return replace(plan, writers=dict(list(plan.writers.items())[:-1]))


# -- the fallback -----------------------------------------------------------------------------------------------------


def _rehearse_anywhere(rules: Any, head: Any) -> Any:
    """Restarts from the newest captured step, without a pause."""
    state = rules.resume_point(head, head.active)
    with (
        mock.patch.object(pausing, "unpaused_nodes", lambda view, head: ()),
        mock.patch.object(pausing, "target_step", lambda view, head: state.step if state is not None else 0),
    ):
        return _run_on(rules, head)


@contextmanager
def _nothing_set_aside() -> Iterator[None]:
    """Neither a stop plan nor a restart sets a snapshot aside."""
    with (
        mock.patch.object(final_files, "key_to_set_aside", lambda newest, state: None),
        mock.patch.object(restart_plan, "key_to_set_aside", lambda newest, state: None),
    ):
        yield


MUTANTS: dict[str, Patch] = {
    # the commit is no compare-and-set, or takes two requests
    "plan_without_compare": _replaced(StoreCache, "compare_and_set", _create_blindly),
    "plan_after_separate_look": _replaced(StoreCache, "compare_and_set", _create_after_look),
    # a run may both succeed and stop
    "end_and_plan_not_exclusive": _replaced(StoreCache, "compare_and_set", _create_alone),
    # an agent is declared lost although it has just sent a heartbeat
    "give_up_without_compare": _replaced(StoreCache, "declare_lost", _without_compares(StoreCache.declare_lost)),
    # the last agent deletes a joining agent's registration
    "wipe_without_door": _replaced(StoreCache, "delete_run", _without_compares(StoreCache.delete_run)),
    # writes do not compare the registration
    "displaced_agent_writes": _replaced(StoreCache, "_registration_compare", _unfenced),
    # time in which the decider could not read counts against others
    "no_gap_forgiveness": _replaced(LeaseTable, "_discount_read_gap", _forgive_nothing),
    # the same for the time that a group may take to form
    "late_on_plain_clock": _replaced(LeaseTable, "online_ms", lambda self, now_ms: now_ms),
    # leases end early
    "lease_over_at_half_time": _replaced(LeaseTable, "is_expired", _half_timeout),
    # a dead member with a torn lease is never declared lost
    "torn_lease_skipped": _replaced(LeaseTable, "observe", _torn_lease_skipped),
    # unclear evidence does not wait for the other nodes
    "heard_is_forgiven": _replaced(LeaseTable, "last_seen", _moved),
    "vague_evidence_at_once": _replaced(Decider, "_clock_readings", _all_confirmed),
    # a node is charged for a consequence
    "broken_connection_blames": _replaced(blame, "charged_node", _blame_anybody),
    # all nodes spend torch's restarts
    "everybody_charged": _replaced(Agent, "_build_outcome", _all_charged),
    # a group starts while old workers run
    "formed_before_all_ready": _replaced(Agent, "_publish_formed", _form_early),
    # an agent that was declared lost does not stop its workers
    "lost_agent_keeps_workers": _replaced(Agent, "_build_outcome", _lost_keep_working),
    # an agent that was declared lost returns with the same incarnation
    "same_incarnation_again": lambda: mock.patch("lmres.rendezvous.protocol.joining.replace", lambda me, **_: me),
    # an agent follows a plan before its commit
    "acts_on_own_proposal": _replaced(Decider, "_schedule_commit", _act_on_proposal),
    # two agents have one name
    "name_never_taken": _replaced(RunJoiner, "_claim_node_id", _name_always_free),
    # the next plan forgets the quarantined nodes
    "quarantine_forgotten": _replaced(planning, "_is_still_quarantined", lambda view, item: False),
    # a record under the key of another one is accepted
    "foreign_records_believed": _replaced(StoreView, "_matches_key", lambda self, record, key: True),
    # the run succeeds before all slots have ended
    "success_of_one": lambda: mock.patch("lmres.rendezvous.protocol.planner.replicas.decide", _finish_early),
    # a new standby restarts the group
    "standby_makes_a_plan": lambda: mock.patch("lmres.rendezvous.protocol.planner.replicas.decide", _standby_counts),
    # each plan assigns all slots again
    "slots_by_name": lambda: mock.patch("lmres.rendezvous.protocol.planner.replicas.decide", _slots_by_name),
    # the first to register get the first slots
    "slots_by_arrival": _replaced(ordering, "first_slots", lambda members, config: list(members)),
    # a plan is made before all vaults have reported, or from old reports
    "holdings_not_waited_for": _replaced(decisions, "unreported_nodes", lambda view, but: ()),
    "holdings_of_any_generation": _replaced(resuming, "_is_fresh", lambda *_: True),
    # a newer state is overlooked
    "newest_state_passed_over": _replaced(resuming, "choose_restore_step", _choose_the_last_but_one),
    "copies_elsewhere_overlooked": _replaced(resuming, "choose_restore_step", _give_up_at_once),
    # a plan names a state that not all ranks can get, or that has failed before
    "state_of_some_ranks": _replaced(resuming, "choose_restore_step", _choose_half),
    "banned_state_taken": _replaced(resuming, "choose_restore_step", _choose_banned),
    # closed connections declare a live agent lost
    "one_witness_is_enough": _replaced(peer_loss, "needed_witnesses", lambda view: 1),
    "lease_is_not_asked": _replaced(peer_loss.PeerLossTracker, "_time_until_lost_ms", _left_without_lease),
    "notes_outlive_heartbeats": _replaced(peer_loss, "_reports_since_heartbeat", _notes_outlive_heartbeats),
    # closed connections have no effect
    "witnesses_are_not_heard": _replaced(peer_loss.PeerLossTracker, "witnesses_if_lost", lambda *_: None),
    # a vault overwrites the safe snapshot
    "safe_snapshot_overwritten": _replaced(GroupVerdict, "is_reusable", _own_buffer_only),
    # a withdrawn alarm still counts
    "withdrawn_alarm_counts": _replaced(hang_reports, "first_alarm_revision", _alarmed_for_ever),
    # the rank that raised the alarm is blamed, or the first of several suspects
    "waiting_rank_is_blamed": _replaced(hang_reports, "localize", _who_waits_is_blamed),
    "unclear_hang_is_blamed": _replaced(hang_reports, "localize", _doubts_are_clear),
    # a finding that is only reported counts as a failure
    "reports_are_witnesses": _replaced(blame, "observed_faults", _reports_are_witnesses),
    # a slow rank counts as a failed one
    "slow_ones_have_failed": _replaced(blame, "observed_faults", _slow_ones_have_failed),
    # an unclear finding quarantines a node that it mentions
    "unclear_finding_evicts": _replaced(vacancies, "nodes_to_replace", _anybody_is_replaced),
    # the health of a standby is ignored
    "unfit_standby_chosen": _replaced(StoreView, "unhealthy_reason", lambda self, node_id, **_: None),
    # the state of a suspect step is restored, at once or by a later plan
    "trust_is_not_asked": _replaced(decisions, "newest_trusted", lambda view, head: None),
    "doubts_are_forgotten": _replaced(resuming, "next_suspect_ranges", lambda head, trusted: ()),
    # a signal to one node ends the whole job
    "one_ends_the_job": _replaced(preemption, "pending_shutdown", _one_ends_the_job),
    # no node writes the last rank's snapshot
    "writer_forgotten": _replaced(preemption, "with_checkpoint", _writer_forgotten),
    # agents end while vaults still write
    "files_not_waited_for": _replaced(preemption_state, "pending_writers", lambda view, head: ()),
    # a plan that no failure forces does not wait for the pause
    "workers_not_paused": _replaced(pausing, "unpaused_nodes", lambda view, head: ()),
    # a rehearsal restores the newest captured step
    "rehearsal_without_pause": _replaced(recovery, "_decide_healthy", _rehearse_anywhere),
    # a failed resume counts as a failure of the program
    "resume_tried_for_ever": _replaced(fallback, "resume_failed", lambda *_, **__: False),
    # a state is given up after one failed resume, or without a copy
    "state_given_up_at_once": _replaced(fallback, "MAX_FAILURES", 1),
    "state_not_set_aside": _nothing_set_aside,
    # a node that has not reported counts as one without a state
    "silence_means_no_state": _replaced(state_waits, "incomplete_inventories", lambda view, known: {}),
    # pruning removes the files of other lineages
    "any_history_pruned": _replaced(layout, "_may_remove", lambda *_: True),
}
"""The patch of each planted bug, by its name."""


@contextmanager
def planted(name: str | None) -> Iterator[None]:
    if name is None:
        yield
        return
    with MUTANTS[name]():
        yield


FIRST_SEEDS = {
    "newest_state_passed_over": 1,
    "files_not_waited_for": 30,
    "any_history_pruned": 759,
    "banned_state_taken": 59,
    "broken_connection_blames": 56,
    "copies_elsewhere_overlooked": 28,
    "displaced_agent_writes": 222,
    "doubts_are_forgotten": 17,
    "end_and_plan_not_exclusive": 1402,
    "foreign_records_believed": 127,
    "formed_before_all_ready": 1,
    "give_up_without_compare": 51,
    "heard_is_forgiven": 322,
    "holdings_of_any_generation": 57,
    "late_on_plain_clock": 119,
    "lease_is_not_asked": 4,
    "lease_over_at_half_time": 1,
    "lost_agent_keeps_workers": 253,
    "name_never_taken": 4,
    "no_gap_forgiveness": 44,
    "notes_outlive_heartbeats": 21,
    "one_ends_the_job": 36,
    "one_witness_is_enough": 20,
    "plan_after_separate_look": 46,
    "plan_without_compare": 3,
    "quarantine_forgotten": 22,
    "rehearsal_without_pause": 171,
    "reports_are_witnesses": 20,
    "resume_tried_for_ever": 48,
    "safe_snapshot_overwritten": 501,
    "same_incarnation_again": 175,
    "silence_means_no_state": 158,
    "slots_by_arrival": 1001,
    "slots_by_name": 1,
    "slow_ones_have_failed": 20,
    "state_given_up_at_once": 48,
    "state_not_set_aside": 147,
    "state_of_some_ranks": 1,
    "torn_lease_skipped": 60,
    "trust_is_not_asked": 17,
    "unclear_finding_evicts": 39,
    "unclear_hang_is_blamed": 44,
    "unfit_standby_chosen": 46,
    "vague_evidence_at_once": 55,
    "waiting_rank_is_blamed": 19,
    "wipe_without_door": 709,
    "withdrawn_alarm_counts": 79,
    "witnesses_are_not_heard": 237,
    "workers_not_paused": 34,
    "writer_forgotten": 94,
}
"""Where the search begins, to save time: the seed that found the bug when this was written, if not among the first."""
