"""Watch this node's health: run the checks every ``interval_s``, log changes, and keep the record for the other agents.

The agent waits for the first round, for a limited time, so that an unhealthy host is known before it gets a slot. If
the watch itself fails, this is reported once, the last verdict stays, and the next generation starts the watch again.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time

from lmres.rendezvous.agent.context import AgentContext, now_ms, start_thread
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.records import HostHealth
from lmres.scout.health import rdma
from lmres.scout.health.probes.run import CheckedHost, Checks
from lmres.scout.health.verdict import HealthMessage, HealthVerdict, Judge, Reading

log = logging.getLogger("lmres")

FIRST_S = 10.0
CLOSE_S = 2.0


class HealthMonitor:
    """The thread that checks this host, and its last verdict."""

    def __init__(self, context: AgentContext, worker_group: WorkerGroup) -> None:
        self._context = context
        self._worker_group = worker_group
        self._settings = context.policy.detection.health
        self._verdict = HealthVerdict()
        self._pair_fault = ""
        self._was_unfit = False
        self._generation = 0
        self.host = CheckedHost(
            folder=context.state_dir,
            address=lambda: context.me.address,
            environ={
                "LMRES_RUN_ID": context.run_id,
                "LMRES_NODE_ID": context.me.node_id,
                "LMRES_STATE_DIR": str(context.state_dir),
            },
            on_spawn=context.guardian.register,
            on_gone=context.guardian.unregister,
            is_busy=lambda: worker_group.alive,
        )
        self._checks: Checks | None = None
        self._first_round = threading.Event()
        self._closing = threading.Event()
        self._thread = threading.Thread()

    @property
    def record(self) -> HostHealth | None:
        """The record for the other agents; None while the host has always been fit."""
        if not self._was_unfit:
            return None
        me, reason = self._context.me, self._verdict.reason or self._pair_fault
        return HostHealth(node_id=me.node_id, incarnation=me.incarnation, fit=not reason, reason=reason)

    @property
    def port_fault(self) -> str:
        """Why this host is unfit, if an RDMA port is among the reasons; else ""."""
        return self._verdict.reason if rdma.CHECK in self._verdict.failed else ""

    def set_pair_fault(self, fault: str) -> None:
        """Add the verdict of a check with other hosts: what is wrong with this one, or ""."""
        if fault and not self._pair_fault:
            log.warning("this host is unfit for training: %s", fault)
            self._was_unfit = True
        self._pair_fault = fault

    def start(self) -> None:
        """Start the checks. Returns after the first round, or after ``FIRST_S``; the host then counts as fit."""
        self._thread = start_thread("lmres-health", self._run, self._fail)
        self._first_round.wait(FIRST_S)

    def follow(self, generation: int) -> None:
        """Start a failed watch again, once in each new generation."""
        if generation > self._generation:
            self._generation = generation
            if not self._thread.is_alive():
                self._thread = start_thread("lmres-health", self._run, self._fail)

    def close(self) -> None:
        self._closing.set()
        if self._checks is not None:
            self._checks.stop()
        if self._thread.is_alive():
            self._thread.join(CLOSE_S)

    # -- the thread ---------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        self._checks = Checks(self._settings, self.host)
        judge, interval_s, is_first, due_s = Judge(), self._settings.interval_s, True, 0.0
        with contextlib.closing(self._checks) as checks:
            while not self._closing.wait(due_s - time.monotonic()):
                due_s = time.monotonic() + interval_s
                readings = checks.read(FIRST_S if is_first else interval_s)
                if self._closing.is_set():
                    return
                if is_first:
                    self._report_armed(readings)
                self._judge(judge, readings, is_first=is_first)
                is_first = False
                self._first_round.set()

    def _report_armed(self, readings: list[Reading]) -> None:
        checks = sorted(r.check for r in readings if r.status != "skipped")
        without = "; ".join(f"without {r.check} ({r.found})" for r in readings if r.status == "skipped")
        reason = f"every {self._settings.interval_s:g} s{without and f', {without}'}"
        self._emit("protection_armed", adapter="health", parts=checks, reason=reason)
        log.debug("health of this host: checking %s %s", ", ".join(checks), reason)

    def _judge(self, judge: Judge, readings: list[Reading], *, is_first: bool) -> None:
        """Judge readings. Checks skipped at first were reported already, except for the site's command."""
        verdict, messages = judge.take(readings, now_ms())
        for message in messages:
            if not is_first or message.kind != "skipped" or message.check == "command":
                self._report(message)
        if verdict == self._verdict:
            return
        self._verdict = verdict
        self._was_unfit = self._was_unfit or not verdict.fit
        if verdict.fit:
            log.info("this host is fit for training again")
        else:
            log.warning("this host is unfit for training: %s", verdict.reason)
        self._context.poke()

    def _report(self, message: HealthMessage) -> None:
        if message.kind == "warning":
            log.warning("health of this host: %s", message.text)
            self._emit("health_warning", check=message.check, detail=message.text)
            return
        is_off = message.kind == "skipped"
        state = "is not checked" if is_off else "is checked again"
        log.warning("health of this host: %s %s: %s", message.check, state, message.text)
        event = "protection_off" if is_off else "protection_armed"
        self._emit(event, adapter="health", parts=[message.check], reason=message.text)

    def _fail(self, error: BaseException) -> None:
        log.warning("the health of this host is no longer checked: the watch failed", exc_info=error)
        self._emit("protection_off", adapter="health", parts=["health"], reason=repr(error))
        self._first_round.set()

    def _emit(self, event: str, **fields: object) -> None:
        self._context.events.emit(event, self._worker_group.generation, **fields)
