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
            groups = len(plan.generations)
        else:
            groups = 0
        return [self.timing(group) for group in (None, *range(groups))]

    def obey(self, now_ms: int) -> None:
        """Take over what the deciders ask for."""
        view = self._cache.view
        plan = self._cache.view.newest_plan()
        calls = (standing_call(view, node_id) for node_id in self._cache.deciders())
        self.call = view.derived("call", lambda: _merged(list(calls), view.generation))
        self.timing(None).note_pause(now_ms, wanted=self.call.pause)
        if plan is not None and (view.stop_request() or view.derived("leaving", lambda: told_to_leave(view, plan))):
            self._notices.phase(view, plan, now_ms)  # the grace runs already if the deciders go first

    def decide(self, now_ms: int) -> Decisions:
        """Return the decisions for the run and its groups, and set ``call``."""
        view = self._cache.view
        settings = self._settings
        decisions = self._steady.get(view.version) or decide_run(
            view,
            settings.quorum,
            settings.recovery,
            partial(self._observed, now_ms, self._notices.phase(view, view.newest_plan(), now_ms)),
            settings.checkpointing,
            watched=settings.watched,
        )
        of_run = decisions[None]
        self._steady = {view.version: decisions} if isinstance(of_run, Wait) and of_run.is_steady else {}
        self.call = self._call_for_run(decisions, now_ms)
        return decisions

    def _observed(self, now_ms: int, leaving: Phase, group: int | None) -> ClockFacts:
        return self.timing(group).observed(now_ms, leaving)

    def _call_for_run(self, decisions: Decisions, now_ms: int) -> Call:
        """Return what the decisions need from the hosts, also if another agent commits the plan."""
        view = self._cache.view
        plan = self._cache.view.newest_plan()
        me = self._cache.me
        of_run = decisions[None]
        wait = of_run if isinstance(of_run, Wait) else Wait(reason="")
        is_paused = plan is not None and not isinstance(of_run, Finished) and of_run.pause
        for timing in self.timings() if plan is not None else ():
            timing.note_pause(now_ms, wanted=is_paused, beyond=wait.beyond)
        calls = {group: self._call_for_group(group, decision, now_ms) for group, decision in decisions.items()}
        return replace(
            calls.pop(None),
            node_id=me.node_id,
            incarnation=me.incarnation,
            pause=is_paused,
            target=target(view, plan) if plan is not None and (is_paused or wait.going) else 0,
            pause_at=wait.pause_at,
            beyond=wait.beyond or None,
            going=wait.going,
            parts=tuple(call for call in calls.values() if call.freeze or call.look_since),
        )

    def _call_for_group(self, group: int | None, decision: Decision, now_ms: int) -> Call:
        timing = self.timing(group)
        wait = decision if isinstance(decision, Wait) else Wait(reason="")
        timing.note_asked(wait.uninspected, now_ms)
        view = timing.view
        plan = timing.view.newest_plan()
        needs_vaults = wait.freeze or (isinstance(decision, Commit) and decision.plan.action != "stop")
        return Call(
            generation=view.generation,
            freeze=needs_vaults and self._settings.checkpointing.enabled,
            look_since=wanted_since(view, plan) if plan is not None and timing.awaited_reports else 0,
            group=group,
            takes=wait.takes,
        )

    def carry_out(self, decisions: Decisions, now_ms: int, clock_s: float | None) -> Requests:
        """Write what this round's decisions say, and publish the call if any agent needs it. ``clock_s``: the host's
        Unix time, which a plan keeps for display."""
        cache = self._cache
        version = self._cache.view.version
        for group, decision in decisions.items():
            if cache.view.version is not version:
                break  # a write has brought news, which the other decisions do not know
            next_plan = (cache.keys.of(Plan, cache.view.generation + 1),)
            match decision:
                case Wait():
                    if decision.record is not None:
                        yield from cache.compare_and_set(decision.record, unless_changed=next_plan)
                    if decision.leave is not None and (epoch := cache.view.get(Epoch)) is not None:
                        asked = asked_to_leave(epoch, decision.leave.group)
                        yield from cache.compare_and_set(asked, decision.leave, unless_changed=next_plan)
                    if decision.reason and self.timing(group).note_wait(decision, now_ms) and group is None:
                        self.gave_up = f"no group within join_timeout: {decision.reason}"
                case Commit() if self._schedule_commit(self.timing(group), decision, now_ms):
                    yield from self._commit(decision, clock_s)
                case Finished():
                    yield from cache.compare_and_set(decision, unless_changed=next_plan)
        view = cache.view
        has_followers = len(view.live_members()) > len(cache.deciders())
        is_current = self.call.generation == view.generation and not view.is_over
        if has_followers and is_current and self.call != standing_call(view, cache.me.node_id):
            yield from cache.publish(self.call)

    def _schedule_commit(self, timing: Timing, decision: Commit, now_ms: int) -> bool:
        """Schedule a round for the time at which the plan may be committed. Return whether that time has come."""
        left_ms = timing.left_ms(decision, now_ms)
        self.commit_in_ms = max(1, min(left_ms, self.commit_in_ms or left_ms))
        return left_ms <= 0

    def _commit(self, decision: Commit, clock_s: float | None) -> Requests:
        """Commit the plan, unless the run has finished or the request for it was declined."""
        cache = self._cache
        plan = replace(decision.plan, time=clock_s)
        excluded = [cache.keys.of(Finished)]
        if decision.request is not None:
            excluded.append(cache.keys.of_record(decision.request.declined("")))
        records = (plan, roster_of(cache.view, plan)) if plan.generation == 1 else (plan,)
        yield from cache.compare_and_set(*records, unless_changed=tuple(excluded))


def standing_call(view: View, node_id: str) -> Call:
    """Return what this decider asks for now. Without a valid record, that is nothing."""
    call = view.get(Call, node_id)
    member = view.member(node_id)
    incarnation = member.incarnation if member is not None else ""
    if call is not None and (call.generation, call.incarnation) == (view.generation, incarnation):
        return call
    return Call(node_id=node_id, incarnation=incarnation, generation=view.generation)


def _merged(calls: Sequence[Call], generation: int, group: int | None = None) -> Call:
    parts: dict[tuple[int, int | None], list[Call]] = {}
    for part in (part for call in calls for part in call.parts):
        parts.setdefault((part.generation, part.group), []).append(part)
    return Call(
        generation=generation,
        group=group,
        parts=tuple(_merged(found, *key) for key, found in parts.items()),
        takes=tuple(sorted({node_id for call in calls for node_id in call.takes})),
        freeze=any(call.freeze for call in calls),
        look_since=max((call.look_since for call in calls), default=0),
        pause=any(call.pause for call in calls),
        target=max((call.target for call in calls), default=0),
        pause_at=next((call.pause_at for call in calls if call.pause_at is not None), None),
        beyond=max((call.beyond or 0 for call in calls), default=0) or None,
        going=tuple(sorted({node_id for call in calls for node_id in call.going})),
    )


def must_inspect(view: View, plan: Plan, me: Member, call: Call) -> bool:
    """Return whether this active node still owes the report on its workers."""
    report = view.get(HangReport, plan.generation, me.node_id)
    is_mine = report is not None and report.incarnation == me.incarnation
    has_reported = is_mine and view.revision_of(HangReport, plan.generation, me.node_id) >= call.look_since
    return call.look_since > 0 and not has_reported and view.get(Done, plan.generation, me.node_id) is None
