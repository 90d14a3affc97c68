"""Run the planner, commit its decisions, and tell the other agents what those decisions require.

Only the deciders read the reports of all agents (see ``store_cache.py``), so only they know that a new plan is being
prepared. Each decider publishes what it needs from the nodes as a ``DeciderRequest``. The other agents follow the union
of these requests, so the death of one decider causes no delay. A request is valid only in its generation, and only
while its writer is a decider.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from lmres.rendezvous.protocol.control_cycle import AgentSettings, StoreRequests
from lmres.rendezvous.protocol.copy_holders import with_copy_holders
from lmres.rendezvous.protocol.groups import with_leave_request
from lmres.rendezvous.protocol.pausing import target_step
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.hang_reports import min_report_revision
from lmres.rendezvous.protocol.planner.preemption import Phase, PreemptionTimer, has_notice, preempted_nodes
from lmres.rendezvous.protocol.planner.replica_rules import Decisions
from lmres.rendezvous.protocol.planner.replicas import decide_run
from lmres.rendezvous.protocol.records import DeciderRequest, Done, Epoch, Finished, Member, UpdateAccepted
from lmres.rendezvous.protocol.roster import build_roster
from lmres.rendezvous.protocol.store_cache import StoreCache
from lmres.rendezvous.protocol.timing import DecisionTimers
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.hangs.report import HangReport


class Decider:
    """Makes and commits decisions while the agent is a decider, and otherwise tracks the deciders' requests.

    Attributes:
        request: What the current cycle's decisions require from every node.
        commit_in_ms: The time until a proposed plan may be committed, or None if this cycle proposed no plan.
        join_failure: Why no first plan was committed within ``join_timeout``, or an empty string.
    """

    def __init__(self, settings: AgentSettings, cache: StoreCache) -> None:
        self.request = DeciderRequest(generation=0)
        self.commit_in_ms: int | None = None
        self.join_failure = ""
        self._settings = settings
        self._cache = cache
        self._notices = PreemptionTimer()
        self._timings: dict[int | None, DecisionTimers] = {}
        self._cached_decisions: dict[object, Decisions] = {}
        """The latest decisions, keyed by ``StoreView.version``. Cached only if they do not depend on any timer."""

    def timing(self, group: int | None) -> DecisionTimers:
        """Return the timers of a replica group, or of the whole run if ``group`` is None."""
        if group not in self._timings:
            self._timings[group] = DecisionTimers(settings=self._settings, cache=self._cache, group=group)
        return self._timings[group]

    def timings(self) -> list[DecisionTimers]:
        """Return the run's timers and, if this agent is a decider, the timers of each replica group."""
        plan = self._cache.view.newest_plan()
        if plan is not None and self._cache.decider_index() is not None:
            group_count = len(plan.generations)
        else:
            group_count = 0
        return [self.timing(group) for group in (None, *range(group_count))]

    def follow_deciders(self, now_ms: int) -> None:
        """Set ``request`` to the union of the deciders' requests, and keep the pause and preemption timers current."""
        view = self._cache.view
        plan = view.newest_plan()
        requests = (current_request(view, node_id) for node_id in self._cache.deciders())
        self.request = view.memoize("call", lambda: _merge_requests(list(requests), view.generation))
        self.timing(None).record_pause(now_ms, requested=self.request.pause)

        if plan is None:
            return
        self._notices.record_going(view, self.request.going, now_ms)
        if view.stop_request() or view.memoize("leaving", lambda: preempted_nodes(view, plan)):
            self._notices.phase(view, plan, now_ms)  # start the grace timer now, in case the deciders exit first

    def decide(self, now_ms: int) -> Decisions:
        """Run the planner, update ``request``, and return the decisions for the run and each replica group."""
        view = self._cache.view
        settings = self._settings
        decisions = self._cached_decisions.get(view.version)
        if not decisions:
            preemption_phase = self._notices.phase(view, view.newest_plan(), now_ms)
            decisions = decide_run(
                view,
                settings.quorum,
                settings.recovery,
                partial(self._clock_readings, now_ms, preemption_phase),
                settings.checkpointing,
                is_monitored=settings.can_inspect_workers,
            )

        run_decision = decisions[None]
        if isinstance(run_decision, Wait) and run_decision.is_steady:
            self._cached_decisions = {view.version: decisions}
        else:
            self._cached_decisions = {}

        self.request = self._build_run_request(decisions, now_ms)
        return decisions

    def _clock_readings(self, now_ms: int, preemption_phase: Phase, group: int | None) -> ClockObservations:
        return self.timing(group).clock_readings(now_ms, preemption_phase)

    def _build_run_request(self, decisions: Decisions, now_ms: int) -> DeciderRequest:
        """Build the request for what the decisions need from the nodes, regardless of which agent commits the plan."""
        view = self._cache.view
        plan = view.newest_plan()
        me = self._cache.me
        run_decision = decisions[None]
        wait = run_decision if isinstance(run_decision, Wait) else Wait(reason="")

        should_pause = False
        if plan is not None:
            should_pause = not isinstance(run_decision, Finished) and run_decision.pause
            for timing in self.timings():
                timing.record_pause(now_ms, requested=should_pause, extra_steps=wait.extra_steps)

        requests = {group: self._build_group_request(group, decision, now_ms) for group, decision in decisions.items()}
        run_request = requests.pop(None)

        pause_step = 0
        if plan is not None and (should_pause or wait.may_exit):
            pause_step = target_step(view, plan)

        return replace(
            run_request,
            node_id=me.node_id,
            incarnation=me.incarnation,
            pause=should_pause,
            target=pause_step,
            pause_at=wait.pause_at,
            beyond=wait.extra_steps or None,
            going=wait.may_exit,
            parts=tuple(
                request for request in requests.values() if request.freeze or request.look_since or request.evicted
            ),
        )

    def _build_group_request(self, group: int | None, decision: Decision, now_ms: int) -> DeciderRequest:
        timing = self.timing(group)
        wait = decision if isinstance(decision, Wait) else Wait(reason="")
        timing.record_inspection_requests(wait.uninspected, now_ms)

        view = timing.view
        plan = view.newest_plan()
        inspect_since = 0
        if plan is not None and timing.pending_inspections:
            inspect_since = min_report_revision(view, plan)

        needs_inventories = wait.freeze or (isinstance(decision, Commit) and decision.plan.action != "stop")
        return DeciderRequest(
            generation=view.generation,
            freeze=needs_inventories and self._settings.checkpointing.enabled,
            look_since=inspect_since,
            group=group,
            takes=wait.claimed_nodes,
            evicted=wait.evicted,
        )

    def execute(self, decisions: Decisions, now_ms: int, clock_s: float | None) -> StoreRequests:
        """Write the decisions to the store, and publish ``request`` if some agents are not deciders.

        Args:
            decisions: The result of ``decide`` in this cycle.
            now_ms: The time on the agent's monotonic clock.
            clock_s: The Unix time on the run's reference clock, which is stored in a committed plan for display.
        """
        cache = self._cache
        version = cache.view.version
        for group, decision in decisions.items():
            if cache.view.version is not version:
                break  # a write changed the view, so the remaining decisions are stale
            conflicting_keys = (cache.keys.key(Plan, cache.view.generation + 1),)
            match decision:
                case Wait():
                    yield from self._write_wait_records(decision, unless_changed=conflicting_keys)
                    if decision.reason:
                        join_timed_out = self.timing(group).record_wait(decision, now_ms)
                        if join_timed_out and group is None:
                            self.join_failure = f"no worker group formed within join_timeout: {decision.reason}"
                case Commit(plan=plan) if plan.action != "stop" and cache.leases.cut_off_ms(now_ms):
                    pass  # the group may be training without the store
                case Commit() if self._schedule_commit(self.timing(group), decision, now_ms):
                    yield from self._commit(decision, clock_s)
                case Finished():
                    yield from cache.compare_and_set(decision, unless_changed=conflicting_keys)

        view = cache.view
        has_followers = len(view.live_members()) > len(cache.deciders())
        is_current = self.request.generation == view.generation and not view.is_over
        if has_followers and is_current and self.request != current_request(view, cache.me.node_id):
            yield from cache.publish(self.request)

    def _write_wait_records(self, wait: Wait, *, unless_changed: tuple[str, ...]) -> StoreRequests:
        """Write any records that are attached to a ``Wait`` decision."""
        cache = self._cache
        if wait.record is not None:
            yield from cache.compare_and_set(wait.record, unless_changed=unless_changed)

        if wait.leave_request is not None:
            epoch = cache.view.get(Epoch)
            if epoch is not None:
                next_epoch = with_leave_request(epoch, wait.leave_request.group)
                yield from cache.compare_and_set(next_epoch, wait.leave_request, unless_changed=unless_changed)

    def _schedule_commit(self, timing: DecisionTimers, decision: Commit, now_ms: int) -> bool:
        """Schedule a control cycle for when the plan may be committed, and return whether it may be committed now."""
        delay_ms = timing.commit_delay_ms(decision, now_ms)
        self.commit_in_ms = max(1, min(delay_ms, self.commit_in_ms or delay_ms))
        return delay_ms <= 0

    def _commit(self, decision: Commit, clock_s: float | None) -> StoreRequests:
        """Commit the plan, unless the run has finished, its request was declined, or a trial has ended meanwhile."""
        cache = self._cache
        plan = replace(decision.plan, time=clock_s)
        if self._settings.checkpointing.enabled:
            plan = with_copy_holders(cache.view, plan, self._settings.checkpointing.replicas)
        if plan.action == "stop" and has_notice(cache.view, plan):
            plan = replace(plan, is_preempted=True)
        conflicting_keys = [cache.keys.key(Finished)]
        if decision.request is not None:
            conflicting_keys.append(cache.keys.record_key(decision.request.declined("")))
        if cache.view.open_trial() is not None:
            conflicting_keys.append(cache.keys.key(UpdateAccepted, cache.view.generation))

        records: list[object] = [plan]
        if decision.awaited is not None:
            records.append(decision.awaited)
        if plan.generation == 1:
            records.append(build_roster(cache.view, plan))
        yield from cache.compare_and_set(*records, unless_changed=tuple(conflicting_keys))


def current_request(view: StoreView, node_id: str) -> DeciderRequest:
    """Return a decider's request, or an empty request if its record is missing or stale."""
    request = view.get(DeciderRequest, node_id)
    member = view.member(node_id)
    incarnation = member.incarnation if member is not None else ""
    if request is not None and request.generation == view.generation and request.incarnation == incarnation:
        return request
    return DeciderRequest(node_id=node_id, incarnation=incarnation, generation=view.generation)


def _merge_requests(requests: Sequence[DeciderRequest], generation: int, group: int | None = None) -> DeciderRequest:
    """Combine several deciders' requests into one that contains everything that any of them asks for."""
    parts: dict[tuple[int, int | None], list[DeciderRequest]] = {}
    for request in requests:
        for part in request.parts:
            parts.setdefault((part.generation, part.group), []).append(part)
    merged_parts = tuple(
        _merge_requests(group_requests, part_generation, part_group)
        for (part_generation, part_group), group_requests in parts.items()
    )

    return DeciderRequest(
        generation=generation,
        group=group,
        parts=merged_parts,
        takes=tuple(sorted({node_id for request in requests for node_id in request.takes})),
        freeze=any(request.freeze for request in requests),
        look_since=max((request.look_since for request in requests), default=0),
        pause=any(request.pause for request in requests),
        target=max((request.target for request in requests), default=0),
        pause_at=next((request.pause_at for request in requests if request.pause_at is not None), None),
        beyond=max((request.beyond or 0 for request in requests), default=0) or None,
        going=tuple(sorted({node_id for request in requests for node_id in request.going})),
        evicted=tuple(sorted({node_id for request in requests for node_id in request.evicted})),
    )


def must_inspect(view: StoreView, plan: Plan, me: Member, request: DeciderRequest) -> bool:
    """Return whether this active node still has to publish a ``HangReport`` for the deciders.

    Args:
        view: The records of the node's group.
        plan: The group's newest plan.
        me: This agent's registration.
        request: The deciders' request for the group.
    """
    report = view.get(HangReport, plan.generation, me.node_id)
    is_current = report is not None and report.incarnation == me.incarnation
    has_reported = is_current and view.revision_of(HangReport, plan.generation, me.node_id) >= request.look_since
    return request.look_since > 0 and not has_reported and view.get(Done, plan.generation, me.node_id) is None
