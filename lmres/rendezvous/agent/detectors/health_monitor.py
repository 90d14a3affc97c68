"""Watch this node's health: run the checks every ``interval_s``, log changes, and keep the record for the other agents.

The agent waits for the first round, for a limited time, so that an unhealthy host is known before it gets a slot. If
the watch itself fails, this is reported once, the last result stays, and the next generation starts the watch again.

``PairChecks`` decides when this host is checked with others (``lmres.scout.health.pairs``), and reports the verdict.

- A standby asks two hosts to be its partners, at once and then now and then. Their GPUs train, so they use gloo. If it
  fails, it is unhealthy until it passes.
- A node that gets a slot and has not passed does the same before it is ready.
- In a plan with ``checks_hosts`` all nodes form one ring, and use their GPUs. Fewer than three each ask for partners.
- In ``mode: quorum`` the workers outlive a broken link, and connect again and again. Then each node asks for partners.

A node that fails with a slot reports that as evidence, and does not become ready. But if only its links have failed,
and the run can not do without it, its workers try again: the link may be back by then.
"""

import contextlib
import logging
import threading
import time
import zlib

from lmres.rendezvous.agent.context import AgentContext, now_ms, start_thread
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.network import CHECK_MS
from lmres.rendezvous.protocol.planner.vacancies import candidates
from lmres.rendezvous.protocol.records import Epoch, HostHealth
from lmres.rendezvous.protocol.rounds import Checked, Outcome
from lmres.scout.health import rdma
from lmres.scout.health.pairs import PairCheck
from lmres.scout.health.probes.ring import RingCheck
from lmres.scout.health.probes.run import CheckedHost, Checks
from lmres.scout.health.rules import Fitness, HealthMessage, Judge, Reading

log = logging.getLogger("lmres")

FIRST_S = 10.0
CLOSE_S = 2.0
OF_PLAN = "+plan"
"""Stands for the node that has asked, in the ring of a plan. No node has such an id."""
RECHECK_INTERVALS = 120
"""Health intervals until a standby is checked again after it passed."""
RETRY_INTERVALS = 12
"""Health intervals until a standby is checked again after a failed or inconclusive check."""
NEWCOMER_MS = 60_000
"""A node takes its slot unchecked after this time, which is less than the others wait for it."""
RECONNECTS = 2
MAX_SERVED = 4
"""Checks of other nodes in which this one takes part at the same time."""


class HealthMonitor:
    """The thread that checks this host, and its last result."""

    def __init__(self, context: AgentContext, worker_group: WorkerGroup) -> None:
        self._context = context
        self._worker_group = worker_group
        self._settings = context.policy.detection.health
        self._fitness = Fitness()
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
        me = self._context.me
        reason = self._fitness.reason or self._pair_fault
        return HostHealth(node_id=me.node_id, incarnation=me.incarnation, fit=not reason, reason=reason)

    @property
    def port_fault(self) -> str:
        """Why this host is unfit, if an RDMA port is among the reasons; else ""."""
        if rdma.CHECK in self._fitness.failed:
            return self._fitness.reason
        return ""

    def set_pair_fault(self, fault: str) -> None:
        """Add the verdict of a check with other hosts: what is wrong with this one, or ""."""
        if fault and not self._pair_fault:
            log.warning("this host is unhealthy: %s", fault)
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
        judge = Judge()
        interval_s = self._settings.interval_s
        is_first = True
        due_s = 0.0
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
        checks = sorted(reading.check for reading in readings if reading.status != "skipped")
        skipped = [reading for reading in readings if reading.status == "skipped"]
        reason = f"every {self._settings.interval_s:g} s"
        if skipped:
            reason += ", " + "; ".join(f"without {reading.check} ({reading.found})" for reading in skipped)
        self._emit("protection_armed", adapter="health", parts=checks, reason=reason)
        log.debug("health of this host: checking %s %s", ", ".join(checks), reason)

    def _judge(self, judge: Judge, readings: list[Reading], *, is_first: bool) -> None:
        """Judge readings. Checks skipped at first were reported already, except for the site's command."""
        fitness, messages = judge.take(readings, now_ms())
        for message in messages:
            if not is_first or message.kind != "skipped" or message.check == "command":
                self._report(message)
        if fitness == self._fitness:
            return

        self._fitness = fitness
        if fitness.fit:
            log.info("this host is healthy again")
        else:
            self._was_unfit = True
            log.warning("this host is unhealthy: %s", fitness.reason)
        self._context.poke()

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

    def _fail(self, error: BaseException) -> None:
        log.warning(
            "the health monitor failed; this host is no longer checked until the next restart of the workers",
            exc_info=error,
        )
        self._emit("protection_off", adapter="health", parts=["health"], reason=repr(error))
        self._first_round.set()

    def _emit(self, event: str, **fields: object) -> None:
        self._context.events.emit(event, self._worker_group.generation, **fields)


class PairChecks:
    """The checks with other hosts in which this one takes part. Only the control thread uses it."""

    def __init__(self, context: AgentContext, workers: WorkerGroup, health: HealthMonitor) -> None:
        self._context = context
        self._agent = context.agent
        self._workers = workers
        self._health = health
        self._host = health.host
        self._own: RingCheck | None = None
        self._records: dict[str, RingCheck] = {}
        """The last check in which this host has taken part, by the node that has asked for it."""
        self._count = 0
        self._due_ms = 0
        self._is_trusted = False
        self._cleared = 0
        self._check_generation = 0
        """The generation whose start waits for this node's check."""
        self._check_deadline_ms = 0
        self._failed_in = 0
        self._last_progress: object = None
        """The replicas and this node's step."""
        self._stalled_since_epoch = 0
        """The epoch since which ``_last_progress`` is unchanged."""

    @property
    def facts(self) -> tuple[PairCheck, ...]:
        return tuple(check.record for check in self._records.values())

    @property
    def state(self) -> Checked:
        running = [check for check in self._records.values() if not check.record.is_done]
        pairs = tuple((check.record.node_id, partner) for check in running for partner in check.partners)
        return Checked(is_trusted=self._is_trusted, generation=self._cleared, wanted=pairs)

    def follow(self, outcome: Outcome) -> None:
        view = self._agent.view
        plan = outcome.plan
        if plan is None or outcome.standing == "ended":
            self.close(0)
            return

        self._serve_others()
        self._cancel_if_partner_lost()
        if outcome.slot is not None and plan.generation not in (self._cleared, self._failed_in):
            self._before_start(plan)
        elif outcome.slot is not None:
            self._beside_workers(plan.generation)
        else:
            self._as_standby(is_standby=outcome.standing == "standby")
        for requester, check in self._records.items():
            check.see(view.get(PairCheck, requester, partner) for partner in check.partners)

    def close(self, wait_s: float = CLOSE_S) -> None:
        for check in self._records.values():
            check.cancel(wait_s)

    def _cancel_if_partner_lost(self) -> None:
        check = self._own
        if check is None or not check.record.ring or check.record.is_done:  # the ring of a plan ends with that plan
            return
        if len(self._agent.view.live_among(check.partners)) < len(check.partners):
            self._drop_own()

    def _serve_others(self) -> None:
        view = self._agent.view
        node_id = self._agent.me.node_id
        requests = view.derived("pair checks", self._asking)
        for requester in self._records.keys() - {node_id, OF_PLAN}:
            if requester not in requests or requests[requester].token != self._records[requester].record.token:
                self._records.pop(requester).cancel()

        running = [check for check in self._records.values() if not check.record.is_done]
        capacity = max(0, MAX_SERVED - len(running))
        new_requesters = sorted(requests.keys() - self._records.keys())
        for requester in new_requesters[:capacity]:
            request = requests[requester]
            record = PairCheck(node_id=requester, by=node_id, token=request.token)
            self._records[requester] = RingCheck(record, request.ring, self._host, gpus=None, poke=self._context.poke)

    def _asking(self) -> dict[str, PairCheck]:
        """Return the open requests of other nodes for this one as their partner."""
        view = self._agent.view
        node_id = self._agent.me.node_id
        requests = {}
        for _, check in view.under(PairCheck):
            if check.by == node_id or node_id not in check.ring or check.is_done:
                continue
            has_started = check.partner or check.results  # its product may take long
            if has_started and view.live_among([check.node_id]):
                requests[check.node_id] = check
        return requests

    def _as_standby(self, *, is_standby: bool) -> None:
        check = self._own
        if check is not None and check.record.node_id == OF_PLAN:
            self._drop_own()
        elif check is not None and check.record.is_done:
            self._conclude(check)
            if check.fault is not None:
                self._health.set_pair_fault(check.fault)
            interval_s = self._context.policy.detection.health.interval_s
            has_passed = check.fault == ""
            intervals = RECHECK_INTERVALS if has_passed else RETRY_INTERVALS
            self._due_ms = now_ms() + round(1000 * interval_s * intervals)

        if self._own is None and is_standby and now_ms() >= self._due_ms:
            self._ask_for_partners()

    def _before_start(self, plan: Plan) -> None:
        generation = plan.generation
        if not plan.from_generation:  # nothing is checked before the first start
            self._is_trusted = True
        if self.state.allows(plan):
            self._clear(generation)
            return

        if self._check_generation != generation:
            self._check_generation = generation
            if plan.checks_hosts:
                self._check_deadline_ms = now_ms() + CHECK_MS - NEWCOMER_MS
            else:
                self._check_deadline_ms = now_ms() + NEWCOMER_MS
            if plan.checks_hosts or (self._own is not None and self._own.record.node_id == OF_PLAN):
                self._drop_own()

        if now_ms() >= self._check_deadline_ms:
            self._clear(generation)
        elif self._own is not None and self._own.record.is_done:
            may_shrink = self._context.is_replica or self._context.policy.recovery.on_no_standby == "shrink"
            can_be_spared = may_shrink or candidates(self._agent.own)
            is_needed = self._is_trusted and not self._own.record.product and not can_be_spared
            fault = self._conclude(self._own) or ""
            if fault and not is_needed:
                self._report(fault, generation)
            else:
                self._clear(generation, fault)
        elif self._own is None and not self._workers.alive:
            if plan.checks_hosts and len(plan.active) > 2:
                self._begin(OF_PLAN, plan.plan_id, tuple(node.node_id for node in plan.active))
            else:
                self._ask_for_partners()

    def _beside_workers(self, generation: int) -> None:
        """Check this host if the same replicas keep connecting without a step."""
        epoch = self._agent.view.get(Epoch)
        check = self._own
        if epoch is None or generation == self._failed_in:
            return

        incarnations = tuple(member.life for member in epoch.members)
        progress = (incarnations, self._workers.step)
        if progress != self._last_progress or check is not None:
            self._last_progress = progress
            self._stalled_since_epoch = epoch.number

        fault = None
        if check is not None and check.record.is_done:
            fault = self._conclude(check)
        if fault:
            self._report(fault, generation)
        elif epoch.number >= self._stalled_since_epoch + RECONNECTS and self._workers.alive:
            if self._health.port_fault and candidates(self._agent.own):  # no step comes after which it could leave
                self._report(self._health.port_fault, generation)
            else:
                self._ask_for_partners()

    def _report(self, fault: str, generation: int) -> None:
        self._failed_in = generation
        self._workers.faults.add(self._context.cause("node_unhealthy", fault), generation=generation, fit=False)

    def _clear(self, generation: int, fault: str = "") -> None:
        """Let the workers start. The next time that this node is a standby, it is checked at once."""
        self._drop_own()
        self._cleared = generation
        self._is_trusted = True
        self._due_ms = 0
        self._health.set_pair_fault(fault)
        self._context.poke()

    def _conclude(self, own: RingCheck) -> str | None:
        self._own = None
        self._is_trusted = not own.fault

        pairs = []
        for partner, result in own.record.results.items():
            backend = "nccl" if result.devices else "gloo"
            pairs.append(
                {"partner": partner, "backend": backend, "bytes_per_s": result.bytes_per_s, "error": result.error}
            )
        if own.fault is None:
            verdict = "inconclusive"
        elif own.fault:
            verdict = "failed"
        else:
            verdict = "passed"
        generation = self._agent.generation
        self._context.events.emit("host_checked", generation, verdict=verdict, reason=own.fault or "", pairs=pairs)
        self._context.poke()
        return own.fault

    def _drop_own(self) -> None:
        if self._own is not None:
            self._own.cancel()
        self._own = None

    def _ask_for_partners(self) -> None:
        """Only deciders read such a request. Nodes with a slot come first, since their links are known to work."""
        view = self._agent.view
        me = self._agent.me
        plan = view.newest_plan()
        self._count += 1
        token = f"{me.incarnation}.{self._count}"

        active = set()
        if plan is not None:
            active = {node.node_id for node in plan.active}
        other_deciders = (node_id for node_id in self._agent.cache.deciders() if node_id != me.node_id)
        usable = [
            node_id
            for node_id in other_deciders
            if view.unfit_reason(node_id) is None and view.quarantine_reason(node_id) is None
        ]
        usable.sort(key=lambda node_id: (node_id not in active, zlib.crc32(f"{node_id} {token}".encode())))
        self._begin(me.node_id, token, (me.node_id, *usable[:2]))

    def _begin(self, asker: str, token: str, ring: tuple[str, ...]) -> None:
        is_plan_check = asker == OF_PLAN
        record = PairCheck(node_id=asker, by=self._agent.me.node_id, token=token, ring=() if is_plan_check else ring)
        free_gpus = 0 if self._workers.alive else self._context.local_world_size
        self._own = RingCheck(
            record, ring, self._host, gpus=free_gpus, shares_gpus=is_plan_check, poke=self._context.poke
        )
        self._records[asker] = self._own
