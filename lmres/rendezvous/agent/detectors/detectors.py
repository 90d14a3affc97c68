"""All parts of a node that find failures without a crash, and pass them on as evidence.

- ``HangMonitor``: hangs and paces, from the workers' progress pages.
- ``SlowRanks`` and ``SlowReplicas``: stragglers in ``mode: restart`` and in ``mode: quorum``.
- ``RoundTrips``: measures the links to other hosts, for both.
- ``HealthMonitor``: the health of the host. ``PairChecks``: what it shows in a check with other hosts.
- The vaults: states or results that differ between replicas (``lmres.rendezvous.protocol.planner.corruption``).

Without a policy, or with ``detection.enabled: false``, all methods do nothing.
"""

from __future__ import annotations

import logging
import queue
from collections.abc import Mapping
from typing import Any

from lmres.link.environment import WATCH_VARIABLE
from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.rendezvous.agent.detectors.hang_monitor import HangMonitor
from lmres.rendezvous.agent.detectors.health_monitor import HealthMonitor
from lmres.rendezvous.agent.detectors.pair_checks import PairChecks
from lmres.rendezvous.agent.detectors.round_trips import RoundTrips
from lmres.rendezvous.agent.detectors.stragglers import SlowReplicas
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import corruption
from lmres.rendezvous.protocol.rounds import Checked, Outcome
from lmres.scout.hangs.report import RankPace
from lmres.scout.hangs.timeout import History

log = logging.getLogger("lmres")

CLOSE_S = 2.0


class Detectors:
    """The detectors of one agent, which the control thread drives as one."""

    def __init__(self, context: AgentContext, worker_group: WorkerGroup) -> None:
        self._context = context
        self._policy = context.policy
        self._agent = context.agent
        self._worker_group = worker_group
        self._corruption: queue.SimpleQueue[tuple[int, Mapping[str, Any]]] = queue.SimpleQueue()
        self._judge_works = True
        self._on = context.attach and context.policy.detection.enabled
        self._health_monitor = HealthMonitor(context, worker_group) if self._on else None
        self._pair_checks: PairChecks | None = None
        if self._health_monitor is not None and "network" in context.policy.detection.health.checks:
            self._pair_checks = PairChecks(context, worker_group, self._health_monitor)
        self._hang_monitor: HangMonitor | None = None
        self._slow_replicas = SlowReplicas(context, worker_group) if self._on and context.is_replica else None
        self._history = History()
        self.round_trips = RoundTrips()

    def start(self) -> None:
        """Start the health checks. Returns after the first check of the host, or after a limited time."""
        if self._on and (why := corruption.why_not_compared(self._policy)):
            reason = f"replicas are not compared, because {why}"
            self._context.events.emit("protection_off", 0, adapter="corruption", parts=["corruption"], reason=reason)
        if self._health_monitor is not None:
            self._health_monitor.start()
        if self._on:
            self.round_trips.start()

    def worker_env(self) -> dict[str, str]:
        return {WATCH_VARIABLE: "1"} if self._on else {}

    def begin(self, plan: Plan, slot: int) -> None:
        """Watch the next workers, which belong to this plan."""
        if not self._on:
            return
        if self._hang_monitor is not None:
            self._hang_monitor.close()
        ranks = len(plan.active) * self._context.local_world_size
        restores = plan.recovery_step > 0 or (self._context.is_replica and plan.from_generation > 0)
        self._hang_monitor = HangMonitor(
            self._context,
            self._worker_group,
            plan.generation,
            slot=slot,
            ranks=ranks,
            history=self._history,
            restores=restores,
            hands_off=plan.fallback.hands_off,
        )
        self._hang_monitor.start()

    def follow(self, outcome: Outcome) -> None:
        """Pass on the result of a round. Called by the control thread."""
        self._judge_corruption()
        if self._on:
            self.round_trips.follow(self._agent.me, self._agent.cache.peers())
        plan = outcome.plan
        if self._health_monitor is not None and plan is not None:
            self._health_monitor.follow(plan.generation)
        if self._pair_checks is not None:
            self._pair_checks.follow(outcome)
        if self._slow_replicas is not None:
            self._slow_replicas.look(now_ms())
        if self._hang_monitor is not None:
            self._hang_monitor.follow(outcome)

    def report_corruption(self, found: Mapping[str, Any]) -> None:
        """Accept a report of this node's vault that replicas differ. Called in the vault's thread.

        The control thread judges it after the next round, because only that thread may use the records.
        """
        self._corruption.put((now_ms(), found))
        self._context.poke()

    def _judge_corruption(self) -> None:
        while not self._corruption.empty():
            at_ms, found = self._corruption.get()
            try:
                self._add_charges(found, at_ms)
            except Exception as error:  # an unexpected report must not end the agent
                log.warning("a corruption report of the vault could not be processed: %r", found, exc_info=True)
                if self._judge_works:
                    self._judge_works = False
                    self._context.events.emit(
                        "protection_off",
                        self._worker_group.generation,
                        adapter="corruption",
                        parts=["corruption"],
                        reason=f"a corruption report of the vault could not be processed: {error!r}",
                    )

    def _add_charges(self, found: Mapping[str, Any], at_ms: int) -> None:
        view, worker_group = self._agent.own, self._worker_group
        plan = view.newest_plan()
        if plan is None or plan.generation != worker_group.generation or plan.origin != found["origin"]:
            return  # the report belongs to an older generation
        charges = corruption.charges(
            found,
            view=view,
            plan=plan,
            me=self._agent.me,
            local_world_size=self._context.local_world_size,
            replace=self._policy.detection.corruption.action == "replace",
        )
        for charge in charges:
            worker_group.faults.add_charge(charge, at_ms)

    def look(self, generation: int) -> None:
        """Another agent asked for a report on our workers."""
        if self._hang_monitor is not None:
            self._hang_monitor.look(generation)

    @property
    def facts(self) -> tuple[object, ...]:
        """Records for the other agents."""
        health = self._health_monitor.record if self._health_monitor is not None else None
        hang_report = self._hang_monitor.alarm.report if self._hang_monitor is not None else None
        pairs = self._pair_checks.facts if self._pair_checks is not None else ()
        return tuple(fact for fact in (health, hang_report, *pairs) if fact is not None)

    @property
    def checked(self) -> Checked | None:
        return self._pair_checks.state if self._pair_checks is not None else None

    @property
    def paces(self) -> tuple[RankPace, ...]:
        return self._hang_monitor.paces if self._hang_monitor is not None else ()

    def close(self) -> None:
        self.round_trips.close()
        if self._pair_checks is not None:
            self._pair_checks.close()
        if self._hang_monitor is not None:
            self._hang_monitor.close(CLOSE_S)
        if self._health_monitor is not None:
            self._health_monitor.close()
