"""Compute the decisions of one agent, commit them, and pass on what they ask of every host.

Only the deciders read the reports of all agents (``store_cache.py``), so only they know that a plan is coming. Each
publishes what its decision needs (``Call``). Any other agent does what at least one decider asks for, so a decider that
has just died delays nothing. A call counts only in its generation, and only while its writer is a decider.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from lmres.rendezvous.protocol.groups import asked_to_leave
from lmres.rendezvous.protocol.pausing import target
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.decisions import ClockFacts, Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.hang_reports import wanted_since
from lmres.rendezvous.protocol.planner.preemption import Notices, Phase, told_to_leave
from lmres.rendezvous.protocol.planner.replicas import Decisions, decide_run
from lmres.rendezvous.protocol.records import Call, Done, Epoch, Finished, Member
from lmres.rendezvous.protocol.roster import roster_of
from lmres.rendezvous.protocol.rounds import AgentSettings, Requests
from lmres.rendezvous.protocol.store_cache import StoreCache
from lmres.rendezvous.protocol.timing import Timing
from lmres.rendezvous.protocol.view import View
from lmres.scout.hangs.report import HangReport


class Decider:
    """The part of an agent that decides, or else follows the calls of those that do.

    Attributes:
        call: what the decisions of this round ask of every host.
        commit_in_ms: the time until a proposed plan may be committed, None if this round has proposed none.
        gave_up: why the first plan has not come within ``join_timeout``, or an empty text.
    """

    def __init__(self, settings: AgentSettings, cache: StoreCache) -> None:
        self.call = Call(generation=0)
        self.commit_in_ms: int | None = None
        self.gave_up = ""
        self._settings = settings
        self._cache = cache
        self._notices = Notices()
        self._timings: dict[int | None, Timing] = {}
        self._steady: dict[object, Decisions] = {}
        """The last decisions by the version of the view, if only a change of the records can change them."""

    def timing(self, group: int | None) -> Timing:
        """Return the timing of a group, or of the whole run for None."""
        if group not in self._timings:
            self._timings[group] = Timing(settings=self._settings, cache=self._cache, group=group)
        return self._timings[group]

    def timings(self) -> list[Timing]:
        """Return the timing of the run, and that of each group if this agent decides."""
        plan = self._cache.view.newest_plan()
        if plan is not None and self._cache.decider_index() is not None:
            group_count = len(plan.generations)
        else:
            group_count = 0
        return [self.timing(group) for group in (None, *range(group_count))]

    def obey(self, now_ms: int) -> None:
        """Take over what the deciders ask for."""
        view = self._cache.view
        plan = view.newest_plan()
        requests = (standing_call(view, node_id) for node_id in self._cache.deciders())
        self.call = view.derived("call", lambda: _merged(list(requests), view.generation))
        self.timing(None).note_pause(now_ms, wanted=self.call.pause)

        if plan is None:
            return
        if view.stop_request() or view.derived("leaving", lambda: told_to_leave(view, plan)):
            self._notices.phase(view, plan, now_ms)  # the grace runs already if the deciders go first

    def decide(self, now_ms: int) -> Decisions:
        """Return the decisions for the run and its groups, and set ``call``."""
        view = self._cache.view
        settings = self._settings
        decisions = self._steady.get(view.version)
        if not decisions:
            preemption_phase = self._notices.phase(view, view.newest_plan(), now_ms)
            decisions = decide_run(
                view,
                settings.quorum,
                settings.recovery,
                partial(self._observed, now_ms, preemption_phase),
                settings.checkpointing,
                watched=settings.watched,
            )

        run_decision = decisions[None]
        if isinstance(run_decision, Wait) and run_decision.is_steady:
            self._steady = {view.version: decisions}
        else:
            self._steady = {}

        self.call = self._call_for_run(decisions, now_ms)
        return decisions

    def _observed(self, now_ms: int, leaving: Phase, group: int | None) -> ClockFacts:
        return self.timing(group).observed(now_ms, leaving)

    def _call_for_run(self, decisions: Decisions, now_ms: int) -> Call:
        """Return what the decisions need from the hosts, also if another agent commits the plan."""
        view = self._cache.view
        plan = view.newest_plan()
        me = self._cache.me
        run_decision = decisions[None]
        wait = run_decision if isinstance(run_decision, Wait) else Wait(reason="")

        should_pause = False
        if plan is not None:
            should_pause = not isinstance(run_decision, Finished) and run_decision.pause
            for timing in self.timings():
                timing.note_pause(now_ms, wanted=should_pause, beyond=wait.beyond)

        requests = {group: self._call_for_group(group, decision, now_ms) for group, decision in decisions.items()}
        run_request = requests.pop(None)

        pause_step = 0
        if plan is not None and (should_pause or wait.going):
            pause_step = target(view, plan)

        return replace(
            run_request,
            node_id=me.node_id,
            incarnation=me.incarnation,
            pause=should_pause,
            target=pause_step,
            pause_at=wait.pause_at,
            beyond=wait.beyond or None,
            going=wait.going,
            parts=tuple(request for request in requests.values() if request.freeze or request.look_since),
        )

    def _call_for_group(self, group: int | None, decision: Decision, now_ms: int) -> Call:
        timing = self.timing(group)
        wait = decision if isinstance(decision, Wait) else Wait(reason="")
        timing.note_asked(wait.uninspected, now_ms)

        view = timing.view
        plan = view.newest_plan()
        inspect_since = 0
        if plan is not None and timing.awaited_reports:
            inspect_since = wanted_since(view, plan)

        needs_inventories = wait.freeze or (isinstance(decision, Commit) and decision.plan.action != "stop")
        return Call(
            generation=view.generation,
            freeze=needs_inventories and self._settings.checkpointing.enabled,
            look_since=inspect_since,
            group=group,
            takes=wait.takes,
        )

    def carry_out(self, decisions: Decisions, now_ms: int, clock_s: float | None) -> Requests:
        """Write what this round's decisions say, and publish the call if any agent needs it. ``clock_s``: the host's
        Unix time, which a plan keeps for display."""
        cache = self._cache
        version = cache.view.version
        for group, decision in decisions.items():
            if cache.view.version is not version:
                break  # a write has brought news, which the other decisions do not know
            conflicting_keys = (cache.keys.of(Plan, cache.view.generation + 1),)
            match decision:
                case Wait():
                    yield from self._write_wait_records(decision, unless_changed=conflicting_keys)
                    if decision.reason:
                        join_timed_out = self.timing(group).note_wait(decision, now_ms)
                        if join_timed_out and group is None:
                            self.gave_up = f"no worker group formed within join_timeout: {decision.reason}"
                case Commit() if self._schedule_commit(self.timing(group), decision, now_ms):
                    yield from self._commit(decision, clock_s)
                case Finished():
                    yield from cache.compare_and_set(decision, unless_changed=conflicting_keys)

        view = cache.view
        has_followers = len(view.live_members()) > len(cache.deciders())
        is_current = self.call.generation == view.generation and not view.is_over
        if has_followers and is_current and self.call != standing_call(view, cache.me.node_id):
            yield from cache.publish(self.call)

    def _write_wait_records(self, wait: Wait, *, unless_changed: tuple[str, ...]) -> Requests:
        """Write the records that a decision to wait carries."""
        cache = self._cache
        if wait.record is not None:
            yield from cache.compare_and_set(wait.record, unless_changed=unless_changed)

        if wait.leave is not None:
            epoch = cache.view.get(Epoch)
            if epoch is not None:
                next_epoch = asked_to_leave(epoch, wait.leave.group)
                yield from cache.compare_and_set(next_epoch, wait.leave, unless_changed=unless_changed)

    def _schedule_commit(self, timing: Timing, decision: Commit, now_ms: int) -> bool:
        """Schedule a round for the time at which the plan may be committed. Return whether that time has come."""
        delay_ms = timing.left_ms(decision, now_ms)
        self.commit_in_ms = max(1, min(delay_ms, self.commit_in_ms or delay_ms))
        return delay_ms <= 0

    def _commit(self, decision: Commit, clock_s: float | None) -> Requests:
        """Commit the plan, unless the run has finished or the request for it was declined."""
        cache = self._cache
        plan = replace(decision.plan, time=clock_s)
        conflicting_keys = [cache.keys.of(Finished)]
        if decision.request is not None:
            conflicting_keys.append(cache.keys.of_record(decision.request.declined("")))

        records: list[object] = [plan]
        if plan.generation == 1:
            records.append(roster_of(cache.view, plan))
        yield from cache.compare_and_set(*records, unless_changed=tuple(conflicting_keys))


def standing_call(view: View, node_id: str) -> Call:
    """Return what this decider asks for now. Without a valid record, that is nothing."""
    request = view.get(Call, node_id)
    member = view.member(node_id)
    incarnation = member.incarnation if member is not None else ""
    if request is not None and request.generation == view.generation and request.incarnation == incarnation:
        return request
    return Call(node_id=node_id, incarnation=incarnation, generation=view.generation)


def _merged(calls: Sequence[Call], generation: int, group: int | None = None) -> Call:
    parts: dict[tuple[int, int | None], list[Call]] = {}
    for request in calls:
        for part in request.parts:
            parts.setdefault((part.generation, part.group), []).append(part)
    merged_parts = tuple(
        _merged(group_requests, part_generation, part_group)
        for (part_generation, part_group), group_requests in parts.items()
    )

    return Call(
        generation=generation,
        group=group,
        parts=merged_parts,
        takes=tuple(sorted({node_id for request in calls for node_id in request.takes})),
        freeze=any(request.freeze for request in calls),
        look_since=max((request.look_since for request in calls), default=0),
        pause=any(request.pause for request in calls),
        target=max((request.target for request in calls), default=0),
        pause_at=next((request.pause_at for request in calls if request.pause_at is not None), None),
        beyond=max((request.beyond or 0 for request in calls), default=0) or None,
        going=tuple(sorted({node_id for request in calls for node_id in request.going})),
    )


def must_inspect(view: View, plan: Plan, me: Member, call: Call) -> bool:
    """Return whether this active node still owes the report on its workers."""
    report = view.get(HangReport, plan.generation, me.node_id)
    is_current = report is not None and report.incarnation == me.incarnation
    has_reported = is_current and view.revision_of(HangReport, plan.generation, me.node_id) >= call.look_since
    return call.look_since > 0 and not has_reported and view.get(Done, plan.generation, me.node_id) is None
