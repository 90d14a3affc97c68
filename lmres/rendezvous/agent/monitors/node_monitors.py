"""Run this node's detectors for failures that do not crash a worker, and submit their findings as evidence.

- ``HangMonitor`` detects hangs and measures step times, from the workers' progress pages.
- ``RankStragglerMonitor`` detects stragglers in restart mode, and ``ReplicaStragglerMonitor`` in quorum mode.
- ``RoundTripMonitor`` measures the network latency to other hosts, for both straggler monitors.
- ``HealthMonitor`` checks this host locally, and ``PairChecks`` checks it together with other hosts.
- The vaults detect states or results that differ between replicas (``lmres.rendezvous.protocol.planner.corruption``).

Detection is disabled without a policy, or with ``detection.enabled: false``.
"""

import logging
import queue

import msgspec

from lmres.gemini import vault_events
from lmres.link.settings import WatchSettings
from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.rendezvous.agent.monitors.hang_monitor import HangMonitor
from lmres.rendezvous.agent.monitors.health_monitor import HealthMonitor, PairChecks
from lmres.rendezvous.agent.monitors.stragglers import ReplicaStragglerMonitor, RoundTripMonitor
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.control_cycle import CycleOutcome, HostCheckStatus
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import corruption
from lmres.rendezvous.protocol.records import VaultSummary
from lmres.scout.hangs.in_force import HangTimeouts
from lmres.scout.hangs.report import RankTiming
from lmres.scout.hangs.timeout import StallHistory

log = logging.getLogger("lmres")

CLOSE_TIMEOUT_S = 2.0

RECURRENCE_STEPS = 10
"""How many steps past an unexplained hang the workers count their collectives."""


class NodeMonitors:
    """The single interface through which the control loop drives all detectors of an agent."""

    def __init__(self, context: AgentContext, worker_group: WorkerGroup) -> None:
        self._context = context
        self._worker_group = worker_group
        self.is_enabled = context.attaches_to_workers and context.policy.detection.enabled
        self._corruption_events: queue.SimpleQueue[tuple[int, vault_events.CorruptionFound]] = queue.SimpleQueue()
        self._corruption_handling_ok = True
        self._health_monitor = HealthMonitor(context, worker_group)
        self._pair_checks = PairChecks(context, worker_group, self._health_monitor)
        self._checks_pairs = self.is_enabled and "network" in context.policy.detection.health.checks
        self._hang_monitor: HangMonitor | None = None
        self._replica_stragglers = ReplicaStragglerMonitor(context, worker_group)
        self._history = StallHistory()
        self.round_trips = RoundTripMonitor()

    def start(self) -> None:
        """Start the health and latency monitors. Blocks until the first health check finishes or times out."""
        if not self.is_enabled:
            return
        if reason := corruption.comparison_disabled_reason(self._context.policy):
            self._report_off(0, f"replicas are not compared, because {reason}")
        self._health_monitor.start()
        self.round_trips.start()

    def _report_off(self, generation: int, reason: str) -> None:
        self._context.events.emit(
            "protection_off", generation, adapter="corruption", parts=["corruption"], reason=reason
        )

    def watch_settings(self, plan: Plan) -> WatchSettings:
        """Return the settings with which the plan's workers record their progress."""
        policy = self._context.policy
        is_unexplained = plan.failure_class in ("hang", "collective_desync") and plan.verdict != "attributed"
        return WatchSettings(
            counts_always=policy.detection.record_collectives == "always",
            counts_until_step=plan.steps_made + RECURRENCE_STEPS if is_unexplained else 0,
            straggler_windows=policy.detection.straggler.windows,
            overhead_budget=policy.checkpoint.budget,
            is_of_replica=self._context.is_quorum_mode,
        )

    def begin_generation(self, plan: Plan, slot: int) -> None:
        """Replace the hang monitor with a new monitor for the plan's workers."""
        if self._hang_monitor is not None:
            self._hang_monitor.close()
        if self.is_enabled:
            self._hang_monitor = HangMonitor(self._context, self._worker_group, plan, slot, self._history)
            self._hang_monitor.start()

    def on_cycle(self, outcome: CycleOutcome, vault: VaultSummary | None) -> None:
        """Forward the outcome of a control cycle to the detectors. Runs in the control thread."""
        self.process_corruption_events()
        if not self.is_enabled:
            return
        self.round_trips.set_members(self._context.me, self._context.agent.cache.peers())
        if outcome.plan is not None:
            self._health_monitor.restart_if_failed(outcome.plan.generation)
        if self._checks_pairs:
            self._pair_checks.on_cycle(outcome)
        if self._context.is_quorum_mode:
            self._replica_stragglers.check(now_ms())
        if self._hang_monitor is not None:
            self._hang_monitor.on_cycle(outcome, vault)

    def report_corruption(self, event: vault_events.CorruptionFound) -> None:
        """Queue the local vault's report that replicas differ. Runs in the vault client's thread.

        The control thread processes the report after the next cycle, because only that thread may use the records.
        """
        self._corruption_events.put((now_ms(), event))
        self._context.wake()

    def process_corruption_events(self) -> None:
        """Convert the queued corruption reports of the current generation into evidence."""
        context = self._context
        generation = self._worker_group.generation
        while not self._corruption_events.empty():
            at_ms, event = self._corruption_events.get()
            view = context.agent.group_records
            try:
                plan = view.newest_plan()
                if plan is None or plan.generation != generation or plan.origin != event.origin:
                    continue  # The report belongs to an older generation.
                charges = corruption.evidence_from_vault(
                    msgspec.to_builtins(event),
                    view=view,
                    plan=plan,
                    reporter=context.me,
                    local_world_size=context.local_world_size,
                    replace=context.policy.reactions.corruption == "replace",
                )
                for charge in charges:
                    self._worker_group.faults.add(charge.cause, at_ms, charge=charge)
            except Exception as error:  # An unexpected report must not terminate the agent.
                log.warning(
                    "failed to process a corruption report from the vault; ignoring it: %r", event, exc_info=True
                )
                if self._corruption_handling_ok:
                    self._corruption_handling_ok = False
                    self._report_off(generation, f"failed to process a corruption report from the vault: {error!r}")

    def request_hang_report(self, generation: int) -> None:
        """Request a hang report on the local workers, on behalf of another agent."""
        if self._hang_monitor is not None:
            self._hang_monitor.request_report(generation)

    @property
    def reports(self) -> tuple[object, ...]:
        """The records to publish about host health, hangs and pair checks."""
        hang_report = None
        if self._hang_monitor is not None:
            hang_report = self._hang_monitor.alarm.report
        records = (self._health_monitor.record, hang_report, *self._pair_checks.reports)
        return tuple(record for record in records if record is not None)

    @property
    def host_check(self) -> HostCheckStatus | None:
        """The status of this host's checks with other hosts, or None if these checks are disabled."""
        if not self._checks_pairs:
            return None
        return self._pair_checks.state

    @property
    def paces(self) -> tuple[RankTiming, ...]:
        """The cumulative step timings of the local ranks."""
        if self._hang_monitor is None:
            return ()
        return self._hang_monitor.paces

    @property
    def hang_timeouts(self) -> HangTimeouts | None:
        """The hang timeouts of the local workers, or None if these are not watched."""
        if self._hang_monitor is None or self._worker_group.stopping:
            return None
        return self._hang_monitor.timeouts

    def close(self) -> None:
        self.round_trips.close()
        self._pair_checks.close()
        if self._hang_monitor is not None:
            self._hang_monitor.close(CLOSE_TIMEOUT_S)
        self._health_monitor.close()
