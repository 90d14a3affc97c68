"""The timers behind the planner's timeouts, measured on this agent's clock.

The planner is a pure function, so it receives elapsed times and expired deadlines as ``ClockObservations``. Timeouts
for other nodes exclude the time during which this agent could not read the store (see ``LeaseTable.online_ms``).
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from lmres.rendezvous.protocol.control_cycle import AgentSettings
from lmres.rendezvous.protocol.exiting import is_exiting
from lmres.rendezvous.protocol.groups import group_view
from lmres.rendezvous.protocol.pausing import is_worth_waiting, pause_timeout_ms
from lmres.rendezvous.protocol.plan import Outage, Plan
from lmres.rendezvous.protocol.planner import elastic, growth, network, updates
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Wait
from lmres.rendezvous.protocol.planner.hang_reports import (
    HANG_REPORT_TIMEOUT_MS,
    first_alarm_revision,
    min_report_revision,
    nodes_without_report,
)
from lmres.rendezvous.protocol.planner.preemption import Phase, preempted_nodes
from lmres.rendezvous.protocol.planner.resume import INVENTORY_TIMEOUT_MS, unreported_nodes
from lmres.rendezvous.protocol.planner.spares import healthy_standbys
from lmres.rendezvous.protocol.records import Epoch, Ready
from lmres.rendezvous.protocol.store_cache import StoreCache
from lmres.rendezvous.protocol.view import StoreView

BRIEF_EVIDENCE_WAIT_MS = 20
"""How long to wait for more evidence when the cause is clear. Usually enough for one plan to cover related faults."""
HEALTHY_NODES_WAIT_MS = 30_000
"""How long the first start waits for healthy nodes if there are enough nodes but some are unhealthy."""
REPLACEMENT_RETRY_MS = 60_000
"""The delay before retrying a node replacement that was abandoned because it would have lost too many steps."""
RECONNECT_WINDOW_MS = 120_000
"""Replicas that cannot connect to each other commit their next membership epoch within this time."""
COMMIT_STAGGER_MS = 150
MAX_STAGGER_INDEX = 10


@dataclass(slots=True)
class _GenerationTimers:
    """The start times of one generation's timers. A new plan resets all of them.

    Attributes:
        generation: The generation that the timers belong to.
        plan_ms: When this agent first read the plan.
        formed_ms: When this agent first saw that the worker group had formed.
        evidence_ms: When this agent first read evidence of a failure.
        proposed_ms: When the planner first proposed the next plan.
        no_standby_ms: When training began to wait for a standby.
        pause_requested_ms: When the workers were asked to pause.
        step_at_pause_timeout: The newest step when that pause timed out.
        extra_steps: The number of steps that workers run between their snapshot and the requested pause.
        state_unknown_ms: When the planner began waiting to learn whether there is any state to restore.
        checkpoints_unknown_ms: Like ``state_unknown_ms``, but reset only by a steady decision (``Wait.is_steady``).
        abandoned_replacement: The latest abandoned node replacement, and when it was abandoned.
        inventory_requested_ms: When each pending inventory was requested, by node id and incarnation.
        inspection_requested_ms: When each pending ``HangReport`` was requested, by node id.
        staging_ms: When the nodes could begin to stage the pending update, by the number of the request.
        update_wait_ms: When this agent first saw that the run waits for an update.
        returned_ms: When each active node was first seen with a new incarnation.
        exiting_ms: When an active node last reported that its old workers are still releasing their memory.
    """

    generation: int
    plan_ms: int
    formed_ms: int | None = None
    evidence_ms: int | None = None
    proposed_ms: int | None = None
    no_standby_ms: int | None = None
    pause_requested_ms: int | None = None
    step_at_pause_timeout: int | None = None
    extra_steps: int = 0
    state_unknown_ms: int | None = None
    checkpoints_unknown_ms: int | None = None
    abandoned_replacement: tuple[str, int] = ("", 0)
    inventory_requested_ms: dict[tuple[str, str], int] = field(default_factory=dict)
    inspection_requested_ms: dict[str, int] = field(default_factory=dict)
    staging_ms: dict[int, int] = field(default_factory=dict)
    update_wait_ms: int | None = None
    returned_ms: dict[str, int] = field(default_factory=dict)
    exiting_ms: int = 0


@dataclass(slots=True)
class DecisionTimers:
    """Tracks the planner's timers for one replica group, or for the whole run if ``group`` is None."""

    settings: AgentSettings
    cache: StoreCache
    group: int | None = None
    _timers: _GenerationTimers = field(default_factory=lambda: _GenerationTimers(generation=0, plan_ms=0))
    _started_ms: int | None = None
    _enough_nodes_ms: int | None = None
    """When the run reached enough nodes for its first plan, regardless of their health."""
    _standbys_seen_ms: dict[tuple[str, int], int] = field(default_factory=dict)
    """When each standby was first seen healthy, keyed by its incarnation and the last declined growth attempt."""
    _last_epoch: tuple[object, int, int] = (None, 0, 0)
    """The last observed (members, newest step) pair, its epoch number, and when this agent first saw it."""
    _reconnects: Outage | None = None

    @property
    def view(self) -> StoreView:
        return group_view(self.cache.view, self.group)

    def record_start(self, now_ms: int) -> None:
        """Record the time of the agent's first control cycle."""
        if self._started_ms is None:
            self._started_ms = now_ms

    def record_evidence(self, now_ms: int) -> None:
        """Record when this agent first saw evidence of a failure in this generation.

        Call this only right after reading the leases. Evidence that is read later in a cycle may be newer than the
        heartbeats that the next cycle reads.
        """
        self.record_plan(now_ms)
        if self._timers.evidence_ms is None and self.view.has_failed():
            self._timers.evidence_ms = now_ms

    def record_plan(self, now_ms: int) -> None:
        """Reset the timers if there is a new plan, and record when its worker group forms."""
        generation = self.view.generation
        if self._timers.generation != generation:
            self._timers = _GenerationTimers(generation=generation, plan_ms=self.cache.leases.online_ms(now_ms))
        if self._timers.formed_ms is None and self.view.formed(generation) is not None:
            self._timers.formed_ms = now_ms
        if self._timers.update_wait_ms is None and self.cache.view.awaited_update() is not None:
            self._timers.update_wait_ms = now_ms

    def is_start_delayed(self, plan: Plan, now_ms: int) -> bool:
        """Return whether the newest plan's start delay (``Plan.pause_ms``) has yet to elapse."""
        if not plan.pause_ms:
            return False
        self.record_plan(now_ms)
        return self.cache.leases.online_ms(now_ms) - self._timers.plan_ms < plan.pause_ms

    # -- before a decision --------------------------------------------------------------------------------------------

    def clock_readings(self, now_ms: int, preemption_phase: Phase) -> ClockObservations:
        """Evaluate all timers at ``now_ms`` and return the results as input for the planner."""
        cache = self.cache
        leases = cache.leases
        settings = self.settings
        timers = self._timers
        view = self.view
        online_ms = leases.online_ms(now_ms)
        plan = view.newest_plan()

        def timed_out(since_ms: int | None, limit_ms: int) -> bool:
            return since_ms is not None and online_ms - since_ms >= limit_ms

        if plan is None:
            has_enough_nodes = len(view.usable_members()) >= elastic.nodes_needed(settings.config)
            self._enough_nodes_ms = _update_start_time(self._enough_nodes_ms, has_enough_nodes, online_ms)
        half_join_ms = settings.join_timeout_ms // 2  # waiting for better nodes must not cause a join timeout
        may_delay_start = self._enough_nodes_ms is not None and not timed_out(self._started_ms, half_join_ms)

        # A run that has trained waits longer than a new job, because giving up would lose its in-memory snapshots.
        if plan is None:
            state_timeout_ms = settings.files_timeout_ms
        else:
            state_timeout_ms = settings.join_timeout_ms

        generation_ms = 0
        if timers.formed_ms is not None:
            generation_ms = now_ms - timers.formed_ms

        watched = cache.watched_members() if self.group is None else view.live_members()
        silent = frozenset(member.node_id for member in watched if leases.is_silent(member.node_id, now_ms))

        awaited = leases.awaited_nodes(now_ms) if silent else frozenset()
        if plan is not None and first_alarm_revision(view, plan) is not None:
            awaited |= leases.reconnecting_nodes(now_ms)

        abandoned, abandoned_ms = timers.abandoned_replacement
        if timed_out(abandoned_ms, REPLACEMENT_RETRY_MS):
            abandoned = ""

        inspections_overdue = frozenset(
            node_id
            for node_id, since_ms in timers.inspection_requested_ms.items()
            if timed_out(since_ms, HANG_REPORT_TIMEOUT_MS)
        )
        inventories_overdue = frozenset(
            node_id
            for (node_id, incarnation), since_ms in timers.inventory_requested_ms.items()
            if timed_out(since_ms, INVENTORY_TIMEOUT_MS) and cache.view.is_live(node_id, incarnation)
        )

        active = [node.node_id for node in plan.active] if plan is not None else []
        return ClockObservations(
            unconfirmed=self._unconfirmed_nodes(plan),
            late=self._late_nodes(online_ms),
            silent=silent,
            awaited=awaited,
            unreadable=frozenset(
                node_id for node_id in view.unreadable_members() if leases.may_be_alive(node_id, now_ms)
            ),
            generation_ms=generation_ms,
            wait_over=timed_out(timers.no_standby_ms, settings.join_timeout_ms),
            waited_ms=0 if timers.no_standby_ms is None else online_ms - timers.no_standby_ms,
            is_returning=self._is_returning(online_ms),
            safe_step=max((each.safe_step or 0 for each in leases.vault_summaries(active)), default=0),
            pause_overdue=self._is_pause_overdue(online_ms, generation_ms, preemption_phase),
            step=self._newest_step(),
            abandoned=abandoned,
            leaving=preemption_phase,
            inspections_overdue=inspections_overdue,
            holdings_overdue=inventories_overdue,
            state_overdue=timed_out(timers.state_unknown_ms, state_timeout_ms),
            files_overdue=timed_out(timers.checkpoints_unknown_ms, settings.files_timeout_ms),
            healthy_overdue=plan is None and timed_out(self._enough_nodes_ms, min(HEALTHY_NODES_WAIT_MS, half_join_ms)),
            awaits_order=may_delay_start and not timed_out(self._enough_nodes_ms, settings.order_wait_ms),
            awaits_substitute=may_delay_start and not timed_out(self._enough_nodes_ms, settings.substitute_wait_ms),
            standby_ms=self._update_standby_waits(online_ms),
            reconnects=self._count_reconnects(online_ms) if self.group is None else None,
            staging_overdue=timed_out(self._staging_start_ms(online_ms), updates.STAGING_TIMEOUT_MS),
            update_wait_over=self._is_update_wait_over(now_ms),
        )

    def _staging_start_ms(self, online_ms: int) -> int | None:
        """Return since when the pending update could be staged. Nodes first let their workers complete a step."""
        view = self.view
        plan = view.newest_plan()
        request = updates.pending_update(view)
        if plan is None or request is None:
            return None
        if self._newest_step() > plan.recovery_step or view.awaited_update() is not None:
            return self._timers.staging_ms.setdefault(request.number, online_ms)
        self._timers.staging_ms.clear()
        return None

    def _is_update_wait_over(self, now_ms: int) -> bool:
        since_ms = self._timers.update_wait_ms
        return since_ms is not None and now_ms - since_ms >= 1000 * self.settings.recovery.wait_for_update_s

    def _unconfirmed_nodes(self, plan: Plan | None) -> frozenset[str]:
        """Return the other active nodes, except those that sent a heartbeat after the first evidence of a failure."""
        if plan is None:
            return frozenset()

        excluded = (self.cache.me.node_id, "")  # "" is an empty slot
        node_ids = [node.node_id for node in plan.active if node.node_id not in excluded]
        evidence_ms = self._timers.evidence_ms
        if evidence_ms is not None:
            leases = self.cache.leases
            node_ids = [node_id for node_id in node_ids if leases.last_seen(node_id).heartbeat_ms <= evidence_ms]
        return frozenset(node_ids)

    def _count_reconnects(self, online_ms: int) -> Outage | None:
        """Count the membership epochs that the same replicas committed in quick succession without taking a step."""
        epoch = self.view.get(Epoch)
        if epoch is None:
            return None

        previous_state, previous_number, since_ms = self._last_epoch
        state = (epoch.members, self._newest_step())
        elapsed_ms = online_ms - since_ms
        outage = self._reconnects
        if state != previous_state or elapsed_ms > RECONNECT_WINDOW_MS:
            self._reconnects = None
        elif epoch.number == previous_number:
            return outage
        elif outage is None:
            self._reconnects = Outage(failures=1)
        else:
            self._reconnects = Outage(failures=outage.failures + 1, lasted_ms=outage.lasted_ms + elapsed_ms)

        self._last_epoch = (state, epoch.number, online_ms)
        return self._reconnects

    def _update_standby_waits(self, online_ms: int) -> dict[str, int]:
        """Return how long each healthy standby has waited to join a shrunken group. A declined growth resets this."""
        view = self.view
        plan = view.newest_plan()
        first_seen_ms = self._standbys_seen_ms
        key_by_node = {}
        if plan is not None and growth.missing_node_count(view, plan):
            key_by_node = {
                member.node_id: (member.incarnation, growth.last_declined_attempt(view, plan))
                for member in healthy_standbys(view)
            }
        self._standbys_seen_ms = {key: first_seen_ms.get(key, online_ms) for key in key_by_node.values()}
        return {node_id: online_ms - self._standbys_seen_ms[key] for node_id, key in key_by_node.items()}

    def _late_nodes(self, online_ms: int) -> frozenset[str]:
        """Return the active nodes that were not ready in time, for example because old workers cannot be killed.

        The time does not run while old workers are exiting. Their own agent limits that wait.
        """
        view = self.view
        plan = view.newest_plan()
        if plan is None or plan.action == "stop" or view.formed(plan.generation) is not None:
            return frozenset()
        timers = self._timers
        if any(is_exiting(self.cache, node) for node in plan.active):
            timers.exiting_ms = online_ms
        delay_ms = network.HOST_CHECK_TIMEOUT_MS if plan.checks_hosts else plan.pause_ms
        if online_ms - max(timers.plan_ms, timers.exiting_ms) < self.settings.form_timeout_ms + delay_ms:
            return frozenset()
        ready = view.by_node(Ready, plan.generation)
        return frozenset(node.node_id for node in plan.active if node.node_id not in ready)

    def _is_pause_overdue(self, online_ms: int, generation_ms: int, preemption_phase: Phase) -> bool:
        """Return whether the requested pause has timed out."""
        plan = self.view.newest_plan()
        if plan is None or self._timers.pause_requested_ms is None:
            return False

        step = self._newest_step()
        vault_summaries = list(self.cache.leases.vault_summaries(node.node_id for node in plan.active))
        paused_ms = online_ms - self._timers.pause_requested_ms
        training_ms = max(0, generation_ms - paused_ms)
        steps = step - plan.recovery_step
        if paused_ms < pause_timeout_ms(training_ms, steps, vault_summaries, self._timers.extra_steps):
            return False

        if self._timers.step_at_pause_timeout is None:
            self._timers.step_at_pause_timeout = step
        may_wait = self._is_shutting_down() and preemption_phase in ("gather", "pause")
        if not may_wait or first_alarm_revision(self.view, plan) is not None:
            return True
        return not is_worth_waiting(paused_ms, step, self._timers.step_at_pause_timeout, vault_summaries)

    def _is_shutting_down(self) -> bool:
        """Return whether nodes are preempted, or the operator stops the run and wants its state."""
        view = self.cache.view
        plan = view.newest_plan()
        if (stop := view.stop_request()) is not None:
            return not stop.discard
        return plan is not None and bool(preempted_nodes(view, plan))

    def _newest_step(self) -> int:
        """Return the newest step in the leases of the active nodes, 0 if none reports one."""
        plan = self.view.newest_plan()
        if plan is None:
            return 0
        leases = self.cache.leases
        return max((leases.last_seen(node.node_id).lease.step or 0 for node in plan.active), default=0)

    # -- after a decision ---------------------------------------------------------------------------------------------

    def record_pause(self, now_ms: int, *, requested: bool, extra_steps: int = 0) -> None:
        """Keep the pause timer running while a pause is requested, and reset it otherwise."""
        if requested:
            self._timers.extra_steps = max(extra_steps, self._timers.extra_steps)
        else:
            self._timers.extra_steps = 0
            self._timers.step_at_pause_timeout = None
        self._timers.pause_requested_ms = _update_start_time(
            self._timers.pause_requested_ms, requested, self.cache.leases.online_ms(now_ms)
        )

    def record_inspection_requests(self, node_ids: Iterable[str], now_ms: int) -> None:
        """Start a timer for each node whose ``HangReport`` is awaited, and drop the timers of nodes that reported.

        A node that missed its deadline stays overdue until it reports, even if new alarms arrive.
        """
        view = self.view
        plan = view.newest_plan()
        timers = self._timers
        if plan is not None and timers.inspection_requested_ms:
            pending = nodes_without_report(view, plan) if min_report_revision(view, plan) else ()
            timers.inspection_requested_ms = {
                node_id: timers.inspection_requested_ms[node_id]
                for node_id in pending
                if node_id in timers.inspection_requested_ms
            }

        for node_id in node_ids:
            timers.inspection_requested_ms.setdefault(node_id, self.cache.leases.online_ms(now_ms))

    @property
    def pending_inspections(self) -> Collection[str]:
        """The nodes whose requested ``HangReport`` has not arrived yet."""
        return self._timers.inspection_requested_ms.keys()

    def _is_returning(self, online_ms: int) -> bool:
        plan = self.view.newest_plan()
        returned_ms = self._timers.returned_ms
        for node in plan.active if plan is not None else ():
            member = self.cache.view.member(node.node_id)
            if member is not None and member.incarnation != node.incarnation:
                returned_ms.setdefault(node.node_id, online_ms)
        return any(online_ms - since_ms < self.cache.leases.timeout_ms for since_ms in returned_ms.values())

    def record_wait(self, wait: Wait, now_ms: int) -> bool:
        """Start or reset the timers according to what the planner is waiting for.

        Returns:
            Whether ``join_timeout`` has expired without a first plan.
        """
        view = self.view
        timers = self._timers
        online_ms = self.cache.leases.online_ms(now_ms)

        timers.proposed_ms = None
        if wait.abandoned:
            timers.abandoned_replacement = (wait.abandoned, online_ms)
        if wait.for_standby or not wait.unreported:
            timers.no_standby_ms = _update_start_time(timers.no_standby_ms, wait.for_standby, online_ms)
        timers.state_unknown_ms = _update_start_time(
            timers.state_unknown_ms, wait.for_state or bool(wait.unreported), online_ms
        )
        if wait.is_steady or wait.for_state:  # the decision becomes steady again after a declined rollback
            timers.checkpoints_unknown_ms = _update_start_time(
                timers.checkpoints_unknown_ms, not wait.is_steady, online_ms
            )

        pending = set(wait.claimed_nodes)
        if wait.freeze:  # without a freeze no node has to report
            pending.update(unreported_nodes(view))
        timers.inventory_requested_ms = {
            (node_id, incarnation): since_ms
            for (node_id, incarnation), since_ms in timers.inventory_requested_ms.items()
            if node_id in pending
        }
        for member in self.cache.view.live_among(wait.unreported):
            timers.inventory_requested_ms.setdefault((member.node_id, member.incarnation), online_ms)

        waited_ms = online_ms - (self._started_ms or 0)
        return view.newest_plan() is None and waited_ms >= self.settings.join_timeout_ms

    def commit_delay_ms(self, decision: Commit, now_ms: int) -> int:
        """Return the remaining time before this agent may commit a proposed plan. Zero or less means now.

        The delay allows more evidence to arrive. It is measured from the first proposal in this generation, so that new
        evidence cannot postpone a plan indefinitely. If the cause is clear, it is measured from the first evidence,
        because the time spent waiting for inventories counts too. Deciders are staggered, so that those earlier in the
        order commit first.
        """
        timers = self._timers
        if timers.proposed_ms is None:
            timers.proposed_ms = now_ms

        window_ms = round(self.settings.recovery.evidence_window_s * 1000)
        waits_ms = {"now": 0, "brief": min(BRIEF_EVIDENCE_WAIT_MS, window_ms), "window": window_ms}
        evidence_wait_ms = waits_ms[decision.settle]
        if decision.settle == "brief" and timers.evidence_ms is not None:
            already_waited_ms = max(0, timers.proposed_ms - timers.evidence_ms)
            evidence_wait_ms = max(0, evidence_wait_ms - already_waited_ms)

        decider_index = self.cache.decider_index() or 0
        stagger_ms = COMMIT_STAGGER_MS * min(decider_index, MAX_STAGGER_INDEX)
        elapsed_ms = now_ms - timers.proposed_ms
        return evidence_wait_ms + stagger_ms - elapsed_ms


def _update_start_time(since_ms: int | None, is_active: bool, now_ms: int) -> int | None:
    """Start a timer, or keep its start time ``since_ms``, while ``is_active`` is true. Otherwise return None."""
    if not is_active:
        return None
    return now_ms if since_ms is None else since_ms
