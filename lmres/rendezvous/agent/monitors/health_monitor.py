"""Check this host's health, both locally and together with other hosts.

``HealthMonitor`` runs the local checks every ``interval_s``, logs changes, and maintains the ``HostHealth`` report. The
agent waits for the first result, with a timeout, so that an unhealthy host is known before it gets a slot. If the
monitor fails, this is reported once, its last result stays in effect, and the next generation restarts it.

``PairChecks`` schedules the checks with other hosts (``lmres.scout.health.pairs``) and reports their verdicts:

- A standby requests a check with two partners, immediately and then periodically. The check uses Gloo, because the
  partners' GPUs are training. After a failure, the standby is unhealthy until it passes.
- A node that gets a slot without having passed runs the same check before it becomes ready.
- If a plan sets ``checks_hosts``, all its nodes form one ring and use their GPUs. With fewer than three nodes, each
  node requests partners instead.
- In quorum mode, workers survive a broken link and keep reconnecting. Each node then requests a check.

An active node that fails a check publishes evidence and does not become ready. However, if only its links failed and
the run cannot spare the node, its workers start anyway, since the links may have recovered by then.
"""

import contextlib
import logging
import threading
import time
import zlib
from dataclasses import replace

from lmres.rendezvous.agent.context import AgentContext, now_ms, start_thread
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.control_cycle import CycleOutcome, HostCheckStatus
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.network import HOST_CHECK_TIMEOUT_MS
from lmres.rendezvous.protocol.planner.spares import healthy_standbys
from lmres.rendezvous.protocol.records import Epoch, HostHealth
from lmres.scout.health import rdma
from lmres.scout.health.pairs import PairCheck
from lmres.scout.health.probes.ring import RingCheck
from lmres.scout.health.probes.run import CheckedHost, HealthCheckRunner
from lmres.scout.health.rules import HealthMessage, HealthTracker, HealthVerdict, Reading

log = logging.getLogger("lmres")

FIRST_CHECK_TIMEOUT_S = 10.0
CLOSE_TIMEOUT_S = 2.0
PLAN_REQUESTER = "+plan"
"""The requester id of a check that a plan demands. It cannot collide with a node id."""
RECHECK_INTERVALS = 120
"""Health intervals until a standby is checked again after it passed."""
RETRY_INTERVALS = 12
"""Health intervals until a standby is checked again after a failed or inconclusive check."""
NEW_NODE_CHECK_TIMEOUT_MS = 60_000
"""Time after which a new node takes its slot unchecked. Shorter than the time that the other agents wait for it."""
RECONNECTS_BEFORE_CHECK = 2
MAX_CONCURRENT_CHECKS = 4
"""Number of running checks at which this node stops accepting the requests of other nodes."""


class HealthMonitor:
    """Runs this host's periodic health checks in a background thread, and holds the latest verdict."""

    def __init__(self, context: AgentContext, worker_group: WorkerGroup) -> None:
        self._context = context
        self._worker_group = worker_group
        self._settings = context.policy.detection.health
        self._health = HealthVerdict()
        self._pair_fault = ""
        self._was_unhealthy = False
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
            on_exit=context.guardian.unregister,
            is_busy=lambda: worker_group.alive,
        )
        self._checks: HealthCheckRunner | None = None
        self._first_check_done = threading.Event()
        self._closing = threading.Event()
        self._thread = threading.Thread()

    @property
    def record(self) -> HostHealth | None:
        """The health report to publish, or None if this host has never been unhealthy."""
        if not self._was_unhealthy:
            return None
        me = self._context.me
        reason = self._health.reason or self._pair_fault
        health = HostHealth(node_id=me.node_id, incarnation=me.incarnation, fit=not reason, reason=reason)
        return replace(health, is_report_only=self._context.policy.only_reports or None)

    @property
    def port_fault(self) -> str:
        """The reason why this host is unhealthy if the RDMA port check has failed, and otherwise an empty string."""
        if rdma.CHECK in self._health.failed:
            return self._health.reason
        return ""

    def set_pair_fault(self, fault: str) -> None:
        """Record the fault that a check with other hosts has found on this host. An empty string clears it."""
        if fault and not self._pair_fault:
            log.warning("this host is unhealthy: %s", fault)
            self._was_unhealthy = True
        self._pair_fault = fault

    def start(self) -> None:
        """Start the checks and wait for the first result. After ``FIRST_CHECK_TIMEOUT_S``, assume a healthy host."""
        self._thread = start_thread("lmres-health", self._run, self._on_error)
        self._first_check_done.wait(FIRST_CHECK_TIMEOUT_S)

    def restart_if_failed(self, generation: int) -> None:
        """Restart the monitor thread if it has died, at most once per generation."""
        if generation > self._generation:
            self._generation = generation
            if not self._thread.is_alive():
                self._thread = start_thread("lmres-health", self._run, self._on_error)

    def close(self) -> None:
        self._closing.set()
        if self._checks is not None:
            self._checks.stop()
        if self._thread.is_alive():
            self._thread.join(CLOSE_TIMEOUT_S)

    # -- monitor thread ------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        self._checks = HealthCheckRunner(self._settings, self.host)
        judge = HealthTracker()
        interval_s = self._settings.interval_s
        is_first = True
        due_s = 0.0
        with contextlib.closing(self._checks) as checks:
            while not self._closing.wait(due_s - time.monotonic()):
                due_s = time.monotonic() + interval_s
                readings = checks.read(FIRST_CHECK_TIMEOUT_S if is_first else interval_s)
                if self._closing.is_set():
                    return
                if is_first:
                    self._report_enabled_checks(readings)
                self._evaluate(judge, readings, is_first=is_first)
                is_first = False
                self._first_check_done.set()

    def _report_enabled_checks(self, readings: list[Reading]) -> None:
        checks = sorted(reading.check for reading in readings if reading.status != "skipped")
        skipped = [reading for reading in readings if reading.status == "skipped"]
        reason = f"every {self._settings.interval_s:g} s"
        if skipped:
            reason += ", " + "; ".join(f"without {reading.check} ({reading.summary})" for reading in skipped)
        self._emit("protection_armed", adapter="health", parts=checks, reason=reason)
        log.debug("health of this host: checking %s %s", ", ".join(checks), reason)

    def _evaluate(self, evaluator: HealthTracker, readings: list[Reading], *, is_first: bool) -> None:
        """Update the health verdict from new readings, and report any changes.

        ``_report_enabled_checks`` covers the initially skipped checks. Only a skipped custom command is reported again.
        """
        fitness, messages = evaluator.update(readings, now_ms())
        for message in messages:
            if not is_first or message.kind != "skipped" or message.check == "command":
                self._report(message)
        if fitness == self._health:
            return

        self._health = fitness
        if fitness.is_healthy:
            log.info("this host is healthy again")
        else:
            self._was_unhealthy = True
            log.warning("this host is unhealthy: %s", fitness.reason)
        self._context.wake()

    def _report(self, message: HealthMessage) -> None:
        if message.kind == "warning":
            log.warning("health of this host: %s", message.text)
            self._emit("health_warning", check=message.check, detail=message.text)
        elif message.kind == "skipped":
            log.warning("health of this host: %s is not checked: %s", message.check, message.text)
            self._emit("protection_off", adapter="health", parts=[message.check], reason=message.text)
        else:
            log.warning("health of this host: %s is checked again: %s", message.check, message.text)
            self._emit("protection_armed", adapter="health", parts=[message.check], reason=message.text)

    def _on_error(self, error: BaseException) -> None:
        log.warning(
            "the health monitor failed; this host is no longer checked until the next restart of the workers",
            exc_info=error,
        )
        self._emit("protection_off", adapter="health", parts=["health"], reason=repr(error))
        self._first_check_done.set()

    def _emit(self, event: str, **fields: object) -> None:
        self._context.events.emit(event, self._worker_group.generation, **fields)


class PairChecks:
    """Schedules this host's checks with other hosts, and serves their requests. Used only by the control thread."""

    def __init__(self, context: AgentContext, workers: WorkerGroup, health: HealthMonitor) -> None:
        self._context = context
        self._agent = context.agent
        self._workers = workers
        self._health = health
        self._host = health.host
        self._local_check: RingCheck | None = None
        self._checks: dict[str, RingCheck] = {}
        """The latest check in which this host has participated, by requester."""
        self._request_count = 0
        self._due_ms = 0
        self._is_trusted = False
        self._cleared_generation = 0
        self._check_generation = 0
        """The generation whose start waits for this node's check."""
        self._check_deadline_ms = 0
        self._failed_generation = 0
        self._last_progress: object = None
        """The incarnations in the quorum and this node's step, as last observed."""
        self._stalled_since_epoch = 0
        """The epoch since which ``_last_progress`` is unchanged."""

    @property
    def reports(self) -> tuple[PairCheck, ...]:
        return tuple(check.record for check in self._checks.values())

    @property
    def state(self) -> HostCheckStatus:
        running = [check for check in self._checks.values() if not check.record.is_done]
        pairs = tuple((check.record.node_id, partner) for check in running for partner in check.partners)
        return HostCheckStatus(is_trusted=self._is_trusted, generation=self._cleared_generation, needed_pairs=pairs)

    def on_cycle(self, outcome: CycleOutcome) -> None:
        """Serve the requests of other nodes, and start or advance this node's check as its role requires."""
        view = self._agent.view
        plan = outcome.plan
        if plan is None or outcome.status == "ended":
            self.close(0)
            return

        self._serve_requests()
        self._cancel_if_partner_lost()
        if outcome.slot is not None and plan.generation not in (self._cleared_generation, self._failed_generation):
            self._check_before_start(plan)
        elif outcome.slot is not None:
            self._check_while_training(plan.generation)
        else:
            self._check_while_idle(is_standby=outcome.status == "standby")
        for requester, check in self._checks.items():
            check.update_partners(view.get(PairCheck, requester, partner) for partner in check.partners)

    def close(self, wait_s: float = CLOSE_TIMEOUT_S) -> None:
        for check in self._checks.values():
            check.cancel(wait_s)

    def _cancel_if_partner_lost(self) -> None:
        check = self._local_check
        # A plan's check has no ``ring`` in its record, and ends together with that plan.
        if check is None or not check.record.ring or check.record.is_done:
            return
        if len(self._agent.view.live_among(check.partners)) < len(check.partners):
            self._cancel_local_check()

    def _serve_requests(self) -> None:
        """Cancel the checks whose requests are obsolete, and join newly requested checks as capacity allows."""
        view = self._agent.view
        node_id = self._agent.me.node_id
        requests = view.memoize("pair checks", self._open_requests)
        for requester in self._checks.keys() - {node_id, PLAN_REQUESTER}:
            if requester not in requests or requests[requester].token != self._checks[requester].record.token:
                self._checks.pop(requester).cancel()

        running = [check for check in self._checks.values() if not check.record.is_done]
        capacity = max(0, MAX_CONCURRENT_CHECKS - len(running))
        new_requesters = sorted(requests.keys() - self._checks.keys())
        for requester in new_requesters[:capacity]:
            request = requests[requester]
            record = PairCheck(node_id=requester, by=node_id, token=request.token)
            self._checks[requester] = RingCheck(
                record, request.ring, self._host, gpus=None, on_change=self._context.wake
            )

    def _open_requests(self) -> dict[str, PairCheck]:
        """Return the unfinished checks of other nodes that need this node as a partner, by requester."""
        view = self._agent.view
        node_id = self._agent.me.node_id
        requests = {}
        for _, check in view.scan(PairCheck):
            if check.by == node_id or node_id not in check.ring or check.is_done:
                continue
            # Join only after the requester's matrix product test, which may take long.
            has_started = check.partner or check.results
            if has_started and view.live_among([check.node_id]):
                requests[check.node_id] = check
        return requests

    def _check_while_idle(self, *, is_standby: bool) -> None:
        """Apply the verdict of a finished check on a node without a slot, and start a standby's next check when due."""
        check = self._local_check
        if check is not None and check.record.node_id == PLAN_REQUESTER:
            self._cancel_local_check()
        elif check is not None and check.record.is_done:
            self._finish_check(check)
            if check.fault is not None:
                self._health.set_pair_fault(check.fault)
            interval_s = self._context.policy.detection.health.interval_s
            has_passed = check.fault == ""
            intervals = RECHECK_INTERVALS if has_passed else RETRY_INTERVALS
            self._due_ms = now_ms() + round(1000 * interval_s * intervals)

        if self._local_check is None and is_standby and now_ms() >= self._due_ms:
            self._request_check()

    def _check_before_start(self, plan: Plan) -> None:
        """Advance the check that must precede the start of the plan's workers, if any, and act on its verdict."""
        generation = plan.generation
        if not plan.from_generation:  # No check precedes the run's first start.
            self._is_trusted = True
        if self.state.allows(plan):
            self._allow_start(generation)
            return

        if self._check_generation != generation:
            self._check_generation = generation
            if plan.checks_hosts:
                self._check_deadline_ms = now_ms() + HOST_CHECK_TIMEOUT_MS - NEW_NODE_CHECK_TIMEOUT_MS
            else:
                self._check_deadline_ms = now_ms() + NEW_NODE_CHECK_TIMEOUT_MS
            if plan.checks_hosts or (
                self._local_check is not None and self._local_check.record.node_id == PLAN_REQUESTER
            ):
                self._cancel_local_check()

        if now_ms() >= self._check_deadline_ms:
            self._allow_start(generation)
        elif self._local_check is not None and self._local_check.record.is_done:
            may_shrink = self._context.is_quorum_mode or self._context.policy.recovery.on_no_standby == "shrink"
            can_be_spared = may_shrink or healthy_standbys(self._agent.group_records)
            is_needed = self._is_trusted and not self._local_check.record.product and not can_be_spared
            fault = self._finish_check(self._local_check) or ""
            if fault and not is_needed:
                self._report_fault(fault, generation)
            else:
                self._allow_start(generation, fault)
        elif self._local_check is None and not self._workers.alive:
            if plan.checks_hosts and len(plan.active) > 2:
                self._start_check(PLAN_REQUESTER, plan.plan_id, tuple(node.node_id for node in plan.active))
            else:
                self._request_check()

    def _check_while_training(self, generation: int) -> None:
        """Check this host if the same replicas keep reconnecting without completing a step."""
        epoch = self._agent.view.get(Epoch)
        check = self._local_check
        if epoch is None or generation == self._failed_generation:
            return

        incarnations = tuple(member.life for member in epoch.members)
        progress = (incarnations, self._workers.step)
        if progress != self._last_progress or check is not None:
            self._last_progress = progress
            self._stalled_since_epoch = epoch.number

        fault = None
        if check is not None and check.record.is_done:
            fault = self._finish_check(check)
        if fault:
            self._report_fault(fault, generation)
        elif epoch.number >= self._stalled_since_epoch + RECONNECTS_BEFORE_CHECK and self._workers.alive:
            # Report a failed port as a fault now, because no step boundary will come at which this node could leave.
            if self._health.port_fault and healthy_standbys(self._agent.group_records):
                self._report_fault(self._health.port_fault, generation)
            else:
                self._request_check()

    def _report_fault(self, fault: str, generation: int) -> None:
        if self._context.policy.only_reports:
            self._allow_start(generation, fault)
            return
        self._failed_generation = generation
        self._workers.faults.add(
            self._context.make_cause("node_unhealthy", fault), generation=generation, is_healthy=False
        )

    def _allow_start(self, generation: int, fault: str = "") -> None:
        """Let the workers start, and schedule an immediate check for the next time that this node is a standby."""
        self._cancel_local_check()
        self._cleared_generation = generation
        self._is_trusted = True
        self._due_ms = 0
        self._health.set_pair_fault(fault)
        self._context.wake()

    def _finish_check(self, check: RingCheck) -> str | None:
        """Emit a finished check's verdict. Return the fault, an empty string if it passed, or None if inconclusive."""
        self._local_check = None
        self._is_trusted = not check.fault

        pairs = []
        for partner, result in check.record.results.items():
            backend = "nccl" if result.devices else "gloo"
            pairs.append(
                {"partner": partner, "backend": backend, "bytes_per_s": result.bytes_per_s, "error": result.error}
            )
        if check.fault is None:
            verdict = "inconclusive"
        elif check.fault:
            verdict = "failed"
        else:
            verdict = "passed"
        generation = self._agent.generation
        self._context.events.emit("host_checked", generation, verdict=verdict, reason=check.fault or "", pairs=pairs)
        self._context.wake()
        return check.fault

    def _cancel_local_check(self) -> None:
        if self._local_check is not None:
            self._local_check.cancel()
        self._local_check = None

    def _request_check(self) -> None:
        """Start a check of this host with up to two healthy partners.

        The partners must be deciders, because only deciders read the request. Active nodes are preferred, because their
        links are known to work.
        """
        view = self._agent.view
        me = self._agent.me
        plan = view.newest_plan()
        self._request_count += 1
        token = f"{me.incarnation}.{self._request_count}"

        active = set()
        if plan is not None:
            active = {node.node_id for node in plan.active}
        other_deciders = (node_id for node_id in self._agent.cache.deciders() if node_id != me.node_id)
        usable = [
            node_id
            for node_id in other_deciders
            if view.unhealthy_reason(node_id) is None and view.quarantine_reason(node_id) is None
        ]
        usable.sort(key=lambda node_id: (node_id not in active, zlib.crc32(f"{node_id} {token}".encode())))
        self._start_check(me.node_id, token, (me.node_id, *usable[:2]))

    def _start_check(self, requester: str, token: str, ring: tuple[str, ...]) -> None:
        is_plan_check = requester == PLAN_REQUESTER
        record = PairCheck(
            node_id=requester, by=self._agent.me.node_id, token=token, ring=() if is_plan_check else ring
        )
        free_gpus = 0 if self._workers.alive else self._context.local_world_size
        self._local_check = RingCheck(
            record, ring, self._host, gpus=free_gpus, shares_gpus=is_plan_check, on_change=self._context.wake
        )
        self._checks[requester] = self._local_check
