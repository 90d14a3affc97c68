"""What depends on this agent's own clock: how long something has lasted, and how long the agent has waited.

``decide`` receives these times as facts (``ClockObservations``). Waits for other nodes do not count the time in which
this agent could not read the store (``LeaseTable.online_ms``).
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from lmres.rendezvous.protocol.control_cycle import AgentSettings
from lmres.rendezvous.protocol.groups import group_view
from lmres.rendezvous.protocol.pausing import pause_timeout_ms
from lmres.rendezvous.protocol.plan import Outage, Plan
from lmres.rendezvous.protocol.planner import elastic, growth, network
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Wait
from lmres.rendezvous.protocol.planner.hang_reports import (
    HANG_REPORT_TIMEOUT_MS,
    min_report_revision,
    nodes_without_report,
)
from lmres.rendezvous.protocol.planner.preemption import Phase
from lmres.rendezvous.protocol.planner.resume import INVENTORY_TIMEOUT_MS, unreported_nodes
from lmres.rendezvous.protocol.planner.vacancies import healthy_standbys
from lmres.rendezvous.protocol.records import Epoch, Ready
from lmres.rendezvous.protocol.store_cache import StoreCache
from lmres.rendezvous.protocol.view import StoreView

BRIEF_EVIDENCE_WAIT_MS = 20
"""The wait after a clear cause. It is usually enough to see failures that belong together, so that one plan covers
them."""
HEALTHY_NODES_WAIT_MS = 30_000
"""How long the first start waits for healthy nodes if there are enough nodes but some are unhealthy."""
REPLACEMENT_RETRY_MS = 60_000
"""The pause before a replacement is tried again that would have lost too many steps."""
RECONNECT_WINDOW_MS = 120_000
"""Replicas that can not connect commit their next epoch within this time."""
COMMIT_STAGGER_MS = 150
MAX_STAGGER_INDEX = 10


@dataclass(slots=True)
class _GenerationTimers:
    """When this agent first saw or awaited something in one generation. A new plan ends every wait.

    Attributes:
        number: of the generation.
        plan_ms: its plan was read.
        formed_ms: its group has formed.
        evidence_ms: the first evidence of a failure was read.
        proposed_ms: the next plan was first proposed.
        no_standby_ms: training waits for a standby.
        pausing_ms: the workers are asked to pause, after ``beyond`` further steps.
        unknown_ms: it is not known whether there is a state.
        files_ms: the same, but only a steady decision ends this wait.
        abandoned: a replacement that was given up, and when.
        holdings_ms: by node id and incarnation, the report of a vault is awaited.
        reports_ms: by node id, a report on the workers is awaited.
    """

    generation: int
    plan_ms: int
    formed_ms: int | None = None
    evidence_ms: int | None = None
    proposed_ms: int | None = None
    no_standby_ms: int | None = None
    pause_requested_ms: int | None = None
    extra_steps: int = 0
    state_unknown_ms: int | None = None
    checkpoints_unknown_ms: int | None = None
    abandoned_replacement: tuple[str, int] = ("", 0)
    inventory_requested_ms: dict[tuple[str, str], int] = field(default_factory=dict)
    inspection_requested_ms: dict[str, int] = field(default_factory=dict)


@dataclass(slots=True)
class DecisionTimers:
    """One agent's memory of when it saw what, for one ``group`` or for the whole run."""

    settings: AgentSettings
    cache: StoreCache
    group: int | None = None
    _timers: _GenerationTimers = field(default_factory=lambda: _GenerationTimers(generation=0, plan_ms=0))
    _started_ms: int | None = None
    _enough_nodes_ms: int | None = None
    """Since when there are enough nodes for the first start, whatever their health."""
    _standbys_seen_ms: dict[tuple[str, int], int] = field(default_factory=dict)
    """By incarnation and last declined growth, since when a standby is healthy."""
    _last_epoch: tuple[object, int, int] = (None, 0, 0)
    """The replicas and the newest step, the number of their epoch, and when the agent first saw that."""
    _reconnects: Outage | None = None

    @property
    def view(self) -> StoreView:
        return group_view(self.cache.view, self.group)

    def record_start(self, now_ms: int) -> None:
        """Remember when the first round began."""
        if self._started_ms is None:
            self._started_ms = now_ms

    def record_evidence(self, now_ms: int) -> None:
        """Remember when this agent first saw evidence of a failure in this generation, together with the leases.

        Evidence that is read later in a round may be newer than the heartbeats that the next round reads.
        """
        self.record_plan(now_ms)
        if self._timers.evidence_ms is None and self.view.has_failed():
            self._timers.evidence_ms = now_ms

    def record_plan(self, now_ms: int) -> None:
        """Remember when the newest plan and its formation were first seen."""
        generation = self.view.generation
        if self._timers.generation != generation:
            self._timers = _GenerationTimers(generation=generation, plan_ms=self.cache.leases.online_ms(now_ms))
        if self._timers.formed_ms is None and self.view.formed(generation) is not None:
            self._timers.formed_ms = now_ms

    def is_start_delayed(self, plan: Plan, now_ms: int) -> bool:
        """Return whether the pause still lasts that the newest plan wants before its workers start."""
        if not plan.pause_ms:
            return False
        self.record_plan(now_ms)
        return self.cache.leases.online_ms(now_ms) - self._timers.plan_ms < plan.pause_ms

    # -- before a decision --------------------------------------------------------------------------------------------

    def clock_readings(self, now_ms: int, preemption_phase: Phase) -> ClockObservations:
        """Return the times as the facts of a decision. ``leaving``: as in ``ClockObservations``."""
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
        half_join_ms = settings.join_timeout_ms // 2  # so a wait for better nodes never ends an agent
        order_timed_out = timed_out(self._enough_nodes_ms, settings.order_wait_ms) or timed_out(
            self._started_ms, half_join_ms
        )

        # A run that has trained waits longer for a state than a new job, because its end would lose what is in memory.
        if plan is None:
            state_timeout_ms = settings.files_timeout_ms
        else:
            state_timeout_ms = settings.join_timeout_ms

        generation_ms = 0
        if timers.formed_ms is not None:
            generation_ms = now_ms - timers.formed_ms

        watched = cache.watched_members() if self.group is None else view.live_members()
        silent = frozenset(member.node_id for member in watched if leases.is_silent(member.node_id, now_ms))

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

        return ClockObservations(
            unconfirmed=self._unconfirmed_nodes(plan),
            late=self._late_nodes(online_ms),
            silent=silent,
            unreadable=frozenset(
                node_id for node_id in view.unreadable_members() if leases.may_be_alive(node_id, now_ms)
            ),
            generation_ms=generation_ms,
            wait_over=timed_out(timers.no_standby_ms, settings.join_timeout_ms),
            pause_overdue=self._is_pause_overdue(online_ms, generation_ms),
            step=self._newest_step(),
            abandoned=abandoned,
            leaving=preemption_phase,
            inspections_overdue=inspections_overdue,
            holdings_overdue=inventories_overdue,
            state_overdue=timed_out(timers.state_unknown_ms, state_timeout_ms),
            files_overdue=timed_out(timers.checkpoints_unknown_ms, settings.files_timeout_ms),
            healthy_overdue=plan is None and timed_out(self._enough_nodes_ms, min(HEALTHY_NODES_WAIT_MS, half_join_ms)),
            awaits_order=self._enough_nodes_ms is not None and not order_timed_out,
            standby_ms=self._update_standby_waits(online_ms),
            reconnects=self._count_reconnects(online_ms) if self.group is None else None,
        )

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
        """Count the epochs of the same replicas that have followed each other closely, without a step."""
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
        """Return how long each standby of a group that has shrunk has waited. A declined growth starts that anew."""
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
        """Return nodes that are alive but do not become ready, as when their old workers can not be killed."""
        view = self.view
        plan = view.newest_plan()
        if plan is None or plan.action == "stop" or view.formed(plan.generation) is not None:
            return frozenset()
        delay_ms = network.HOST_CHECK_TIMEOUT_MS if plan.checks_hosts else plan.pause_ms
        if online_ms - self._timers.plan_ms < self.settings.form_timeout_ms + delay_ms:
            return frozenset()
        ready = view.by_node(Ready, plan.generation)
        return frozenset(node.node_id for node in plan.active if node.node_id not in ready)

    def _is_pause_overdue(self, online_ms: int, generation_ms: int) -> bool:
        """Return whether the time limit for pausing the workers is over."""
        plan = self.view.newest_plan()
        if plan is None or self._timers.pause_requested_ms is None:
            return False

        steps = self._newest_step() - plan.recovery_step
        vault_summaries = self.cache.leases.vault_summaries(node.node_id for node in plan.active)
        paused_ms = online_ms - self._timers.pause_requested_ms
        training_ms = max(0, generation_ms - paused_ms)
        return paused_ms >= pause_timeout_ms(training_ms, steps, vault_summaries, self._timers.extra_steps)

    def _newest_step(self) -> int:
        """Return the newest step in the leases of the active nodes, 0 if none reports one."""
        plan = self.view.newest_plan()
        if plan is None:
            return 0
        leases = self.cache.leases
        return max((leases.last_seen(node.node_id).lease.step or 0 for node in plan.active), default=0)

    # -- after a decision ---------------------------------------------------------------------------------------------

    def record_pause(self, now_ms: int, *, requested: bool, extra_steps: int = 0) -> None:
        if requested:
            self._timers.extra_steps = max(extra_steps, self._timers.extra_steps)
        else:
            self._timers.extra_steps = 0
        self._timers.pause_requested_ms = _update_start_time(
            self._timers.pause_requested_ms, requested, self.cache.leases.online_ms(now_ms)
        )

    def record_inspection_requests(self, node_ids: Iterable[str], now_ms: int) -> None:
        """Remember since when the decision waits for reports on the workers of the ``asked`` nodes.

        An agent that missed the deadline is skipped until it reports, even if new alarms arrive.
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
        """The nodes that were asked, and have not reported on their workers yet."""
        return self._timers.inspection_requested_ms.keys()

    def record_wait(self, wait: Wait, now_ms: int) -> bool:
        """Remember since when the decision waits, and for what. Return whether the first start has taken too long."""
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
        if wait.is_steady or wait.for_state:  # it is steady again after a rollback that was declined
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
        """Return how long this agent waits for more evidence before it commits the plan. 0 or less: it commits now.

        The time starts with the first proposal for this generation, so that new evidence can not delay a plan for ever.
        After a clear cause it starts with the first evidence, because the wait for the vaults' reports counts too.
        Deciders that are earlier in the order commit first.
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
    """Return when a condition began, None if it does not last. ``since_ms``: the previous result."""
    if not is_active:
        return None
    return now_ms if since_ms is None else since_ms
