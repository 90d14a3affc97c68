"""The threads of an agent, around the rounds of the protocol.

- The *control* thread runs one round after the other against the store and carries out the orders that result.
- The *watch* thread waits for changes in the store and wakes the control thread. It only saves time: without it, the
  control thread sees the changes with its next heartbeat.
- The *pulse* thread shows the guardian that this process is not frozen.
- The *neighbours* thread keeps connections to other agents. A connection that breaks is evidence.
- The monitor of the workers sees their exits and reports.

If one of these threads fails, the workers are stopped and torch's main thread ends the agent (``node.py``).
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import logging
import os
import queue
import subprocess
import threading
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from lmres.adapters.runtime.modules import pack, unpack
from lmres.errors import LmresError, StoreError, StoreLost, StoreUnavailable
from lmres.policy.schema import Policy
from lmres.rendezvous.agent.connect import connect
from lmres.rendezvous.agent.context import AgentContext, ReplicaPart
from lmres.rendezvous.agent.detectors.detectors import Detectors
from lmres.rendezvous.agent.driver import Driver
from lmres.rendezvous.agent.fencing import LeaseFence
from lmres.rendezvous.agent.master_port import MasterPort
from lmres.rendezvous.agent.peer_monitor import PeerMonitor
from lmres.rendezvous.agent.registration import make_member, make_settings, process_is_dead
from lmres.rendezvous.agent.reporting.event_log import EventLog
from lmres.rendezvous.agent.reporting.reporter import AgentReporter
from lmres.rendezvous.agent.state_dir import StateDir, default_state_dir
from lmres.rendezvous.agent.store_watch import StoreWatch
from lmres.rendezvous.agent.vault_controller import VaultController
from lmres.rendezvous.agent.worker_group import WorkerGroup, now_ms
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.plan import Cause, plain_text
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.planner.vacancies import sickness
from lmres.rendezvous.protocol.preemption import WRITE_SHARE, Notice
from lmres.rendezvous.protocol.records import Declined, Lease, Member, ProgramImports
from lmres.rendezvous.protocol.rounds import Inputs, Leave, Look, Order, Outcome, Pause, ShowSuccess, StopWorkers
from lmres.rendezvous.protocol.vault_orders import VaultScene, scene_of
from lmres.rendezvous.workers.fork_server import ForkServer
from lmres.rendezvous.workers.guardian import Guardian
from lmres.rendezvous.workers.warm_fit import Launch
from lmres.store.client import StoreClient
from lmres.system.addresses import default_node_id

log = logging.getLogger("lmres")

ETCD_REQUEST_MS = 500
MIN_ROUND_S = 0.005


class Runtime(ABC):
    """The parts of one agent and the threads that drive them. ``AgentNode`` adds the calls of torch's main thread."""

    def __init__(self, options: AgentOptions, policy: Policy | None) -> None:
        self.options = options
        self._run_id = options.run_id  # in quorum mode, ``options`` later names the run of a replica
        self.policy = policy if policy is not None else Policy()
        self._attach = policy is not None
        self.node_id = options.node_id or default_node_id()
        folder = options.state_dir or default_state_dir(run_id=options.run_id, node_id=self.node_id)
        self._folder = StateDir(Path(folder))
        self.state_dir = self._folder.path
        context = options.restart_context_path
        self.context_path = Path(context) if context is not None else self.state_dir / "restart_context.json"
        self.events = EventLog(
            self.state_dir / "events.jsonl",
            run_id=options.run_id,
            node_id=self.node_id,
            renew_folder=self._folder.renew,
        )
        self._token = uuid.uuid4().hex
        self._forks: ForkServer | None = None
        self._safe: VaultController | None = None
        self._parked = False
        self._imports_read = 0  # the newest revision
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._changed = threading.Condition()
        self._closing = threading.Event()
        self._left = threading.Event()
        self._leave: Leave | None = None
        self._notice: Notice | None = None
        self._logged_notice: Notice | None = None
        self._declined: set[int] = set()
        self._waiting = False
        self._port = MasterPort(self.options.ports)
        self._restarts_left: int | None = None
        self._outcome: Outcome | None = None
        self._scene: VaultScene | None = None  # of the outcome's plan
        self._error: BaseException | None = None
        self._closed = False
        self._at_exit = False
        self.worker_env: dict[str, str] = {}
        """More variables for the workers."""
        self.replica: ReplicaPart | None = None
        """In quorum mode, the replica to which this node belongs."""
        self.sickness = ""
        """In quorum mode, why a standby should replace this node now."""
        self._metrics: Any = None
        self._earlier_job: Any = None

    @property
    def is_closed(self) -> bool:
        return self._closed

    @property
    def generation(self) -> int:
        """The generation of the newest workers, 0 before the first."""
        return self._crew.generation if hasattr(self, "_crew") else 0

    def start(
        self,
        *,
        local_world_size: int,
        role: str,
        event_handler: str,
        launch: Launch | None,
    ) -> None:
        """Connect to the store and start the threads. Raises ConfigError or StoreLost.

        ``launch``: how torch will start the first worker, if that can be predicted. The fork server prepares for it.
        """
        self.events.destination = event_handler
        os.environ["LMRES_RUN_ID"] = self._run_id  # also marks the store process and the guardian
        self._local_world_size = local_world_size
        incarnation = _new_incarnation()
        connection = connect(
            self.options,
            client_id=incarnation,
            state_dir=self.state_dir,
            heartbeat_timeout_s=self.policy.heartbeat.timeout_s,
        )
        self._store = connection.store
        self._watch_store = connection.store.clone()
        self._server: subprocess.Popen[bytes] | None = connection.server
        self._upkeep = connection.upkeep
        log.info("this agent is %s; its events are in %s", self.node_id, self.state_dir / "events.jsonl")
        self.start_metrics(connection.address)
        self._neighbours = PeerMonitor(
            run=self.options.run_key,
            address=connection.address,
            poke=self._poke,
            secret=connection.secret,
            ports=self.options.ports,
        )
        me = make_member(
            self.options,
            node_id=self.node_id,
            incarnation=incarnation,
            address=connection.address,
            state_dir=self.state_dir,
            pulse_port=self._neighbours.port,
        )
        self._agent = Agent(
            settings=make_settings(
                self.options,
                self.policy if self._attach else None,
                me=me,
                local_world_size=local_world_size,
                role=role,
            ),
            new_incarnation=_new_incarnation,
            process_is_dead=process_is_dead,
        )
        beat = self.policy.heartbeat
        self._watch = StoreWatch(self._watch_store, self._agent, wake=self._poke, retry_s=beat.interval_s)
        self._guardian = Guardian(token=self._token, timeout_s=beat.timeout_s, on_problem=log.warning)
        context = AgentContext(
            run_id=self.options.run_id,
            policy=self.policy,
            attach=self._attach,
            agent=self._agent,
            events=self.events,
            guardian=self._guardian,
            state_dir=self.state_dir,
            local_world_size=local_world_size,
            poke=self._poke,
            secret_file=self.options.store.secret_file,
            ports=self.options.ports,
            replica=self.replica,
        )
        self._narrator = AgentReporter(context)
        self._driver = Driver(
            agent=self._agent,
            store=self._store,
            inputs=self._inputs,
            sleep=self._sleep,
            endpoint=self.options.endpoint,
            read_timeout_s=self.options.read_timeout_s,
            heartbeat_interval_s=beat.interval_s,
            heartbeat_timeout_s=beat.timeout_s,
            first_request_ms=ETCD_REQUEST_MS if self.options.store.type == "etcd" else None,
            lease=self._own_lease(connection.store) if self.policy.mode == "restart" else None,
        )
        if self._attach and self.policy.workers.warm:
            self._forks = ForkServer(
                token_length=len(self._token),
                preload=self.policy.workers.preload,
                on_spawn=self._guardian.register,
                on_gone=self._guardian.unregister,
            )
            self._forks.expect(launch)
        self._crew: WorkerGroup = WorkerGroup(
            context,
            token=self._token,
            forks=self._forks,
            on_note=self._narrator.worker_note,
            on_error=self.fail,
            on_out_of_memory=lambda: self._safe.squeeze() if self._safe is not None else None,
        )
        if Checkpointing.of(self.policy if self._attach else None).enabled:
            self._safe = VaultController(context, on_event=self._on_vault_event, why_killed=self._crew.why_killed)
            self._safe.start()
        self._detectors = Detectors(context, self._crew)
        self._guardian.start()
        self._crew.start()
        self._neighbours.start()
        atexit.register(self.close, "exit")
        self._control = threading.Thread(target=self._run, name="lmres-control", daemon=True)
        watch = threading.Thread(target=self._guarded(self._watch.run), name="lmres-watch", daemon=True)
        pulse = threading.Thread(target=self._guarded(self._pulse), name="lmres-pulse", daemon=True)
        pulse.start()
        self._detectors.start()  # after the pulse: it takes time, in which the guardian must not see a frozen process
        for thread in (self._control, watch):
            thread.start()

    def start_metrics(self, address: str) -> None:
        """Offer metrics, if the policy or the environment asks for them. ``address``: that of this host."""
        port = self.policy.observe.prometheus_port
        is_wanted = port or any(name.startswith("OTEL_EXPORTER_OTLP_") for name in os.environ)
        if self._metrics is None and is_wanted:
            # The package with this class is built on this one.
            self._metrics = resolve_name("lmres.observer.exporter:AgentMetrics")(
                run_id=self.options.run_id,
                node_id=self.node_id,
                port=port,
                address=address,
                ports=self.options.ports,
            )
            self.events.listener = self._metrics.add_event

    def _on_vault_event(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Handle an event of the vault, in the vault's thread."""
        self._narrator.vault_event(kind, fields)
        if kind == "corruption":
            self._detectors.report_corruption(fields)

    @abstractmethod
    def close(self, torch_state: str) -> None:
        """End the agent. Called when the interpreter exits, if torch has not called it before."""

    # -- control thread -----------------------------------------------------------------------------------------------

    def _poke(self) -> None:
        self._wake.put(None)

    def _run(self) -> None:
        try:
            while not self._left.is_set():
                outcome, inputs = self._driver.round()
                self._apply(outcome)
                if self._metrics is not None:
                    self._metrics.add_round(outcome, inputs, self.replica.number if self.replica else outcome.slot)
                if inputs.leave is not None:
                    break
                if outcome.standing == "joining" and self._agent.joining.is_shut_out:
                    self._look_at_other_mode()
                self._sleep(outcome.next_ms / 1000)
            self._left.set()
        except BaseException as error:
            self.fail(error)

    def _look_at_other_mode(self) -> None:
        """Raise ConfigError if a living job in ``mode: quorum`` has this run id. Delete the records of a dead one."""
        if self._earlier_job is None:  # the package with this class is built on this one
            kind = resolve_name("lmres.quorum.agent.earlier_job:EarlierJob")
            self._earlier_job = kind(self._store, self.options.run_id, self._agent.settings.config)
        with contextlib.suppress(StoreUnavailable):  # the next round deals with that
            if self._earlier_job.look():
                self._poke()

    def _sleep(self, seconds: float) -> None:
        """Sleep for this time, or until woken. Several wake-ups in a short time count as one."""
        with contextlib.suppress(queue.Empty):
            self._wake.get(timeout=max(MIN_ROUND_S, seconds))
            time.sleep(MIN_ROUND_S)
            while True:
                self._wake.get_nowait()

    def _inputs(self) -> Inputs:
        crew, safe, detectors = self._crew, self._safe, self._detectors
        return Inputs(
            now_ms=now_ms(),
            waiting=self._waiting,
            workers_generation=crew.generation,
            workers_alive=crew.alive,
            succeeded=crew.succeeded,
            restarts_left=self._restarts_left,
            master_port=self._port.number,
            lease=Lease(
                incarnation="",
                counter=0,
                step=crew.step,
                warm=self._local_world_size * self._forks.ready if self._forks is not None else None,
                keeping=safe.keeping if safe is not None else None,
                paces=detectors.paces,
                clock_s=round(time.time(), 3),
            ),
            facts=(
                *crew.facts,
                *self._narrator.facts,
                *detectors.facts,
                *self._program_imports(),
                *self._neighbours.parted,
            ),
            holdings=safe.holdings if safe is not None else None,
            saved=safe.saved if safe is not None else None,
            notice=self._notice,
            leave=self._leave,
        )

    def _apply(self, outcome: Outcome) -> None:
        """Pass the outcome of a round to all parts, then carry out its orders."""
        self._log_notice()
        self._report_declined()
        if self._safe is not None:
            config = self._agent.view.config
            if config is not None and self._agent.ledger.registered:
                self._safe.confirm(config.token)
            if outcome.plan is not None:
                self._scene = scene_of(outcome.plan, outcome.slot, self._agent.view)
                self._safe.follow(self._scene)
        self._detectors.follow(outcome)
        self._neighbours.follow(self._agent.me, self._agent.view.live_members())
        self._narrator.report(outcome, self._crew, self._safe.keeping if self._safe is not None else None)
        if self._forks is not None:
            self._narrator.report_warm(outcome, self._crew, self._local_world_size * self._forks.ready)
            self._warm_standby(self._forks, is_parked=outcome.standing == "standby" and outcome.plan is not None)
        for order in outcome.orders:
            self._carry_out(order)
        if self.replica is not None:
            # Until the workers train again, this node's vault may have the only copy of the state.
            trains = bool(self._crew.step) and not self._crew.stopping and not self._crew.has_failure
            self.sickness = sickness(self._agent.view, self._agent.me, self.policy.recovery) if trains else ""
        self._watch.follow(self._agent)
        with self._changed:
            self._outcome = outcome
            self._changed.notify_all()

    def _program_imports(self) -> tuple[ProgramImports, ...]:
        """Return what the workers of slot 0 have reported, for the standbys."""
        outcome, forks = self._outcome, self._forks
        if forks is None or outcome is None or outcome.slot != 0:
            return ()
        names = _packed(forks.learned)
        return (ProgramImports(node_id=self.node_id, incarnation="", names=names),) if names else ()

    def _warm_standby(self, forks: ForkServer, *, is_parked: bool) -> None:
        """Keep the fork server of a standby up to date. There is no training that its imports could slow down."""
        is_behind = is_parked and not self._parked
        self._parked = is_parked
        known = self._agent.view.under(ProgramImports) if is_parked else ()
        news = [(stored.revision, imports.names) for stored, imports in known if stored.revision > self._imports_read]
        for revision, packed in news:
            names = unpack(packed)
            log.debug("the running program imports %d modules", len(names))
            is_behind = forks.learn(names) or is_behind
            self._imports_read = max(self._imports_read, revision)
        if is_behind:
            forks.refill()

    def _log_notice(self) -> None:
        notice = self._notice
        if notice is not None and notice is not self._logged_notice:
            self._logged_notice = notice
            self._crew.end_within((notice.at_ms + WRITE_SHARE * notice.within_ms - now_ms()) / 1000)
            log.warning(
                "%s: this agent ends within %d s, and saves what the policy says; another signal ends it at once",
                notice.reason,
                notice.within_ms // 1000,
            )

    def _report_declined(self) -> None:
        """Report each rehearsal that does not take place, once."""
        view = self._agent.view
        for stored, declined in view.under(Declined):
            if declined.number not in self._declined:
                self._declined.add(declined.number)
                if stored.revision > view.revision_of(Member, self.node_id):  # not from before this agent's time
                    log.warning("no rehearsal, training continues: %s", plain_text(declined.reason))
                    self.events.emit("rehearsal_declined", view.generation, reason=declined.reason)

    def _carry_out(self, order: Order) -> None:
        match order:
            case StopWorkers():
                self._crew.stop(generation=order.generation, at_once=order.at_once)
            case ShowSuccess():
                self._crew.show_success()
            case Pause():
                self._crew.pause(order.step, generation=order.generation, ahead=order.ahead)
            case Look():
                self._detectors.look(order.generation)
            case _ if self._safe is not None:
                self._safe.carry_out(order)

    def _own_lease(self, store: StoreClient) -> LeaseFence:
        return LeaseFence(
            timeout_s=self.policy.heartbeat.timeout_s,
            is_cut_off=lambda timeout_ms: store.is_cut_off(timeout_ms=timeout_ms),
            on_end=self._stand_down,
        )

    def _stand_down(self, silent_s: float) -> None:
        """Stop the workers at once, because others may be about to start in their place."""
        crew, me = self._crew, self._agent.me
        if crew.stopping:
            crew.stop(at_once=True)  # a worker may still be writing a checkpoint
        if crew.stopping or not crew.alive:
            return
        detail = f"this host could not reach the store for {silent_s:.1f} s, so it stopped its workers"
        log.warning("%s: other nodes may replace it now", detail)
        # If none has, this makes the group start again.
        cause = Cause(
            failure_class="store_lost", node_id=me.node_id, incarnation=me.incarnation, host=me.host, detail=detail
        )
        crew.add_evidence(cause, "primary", now_ms())
        crew.stop(at_once=True)

    def fail(self, error: BaseException) -> None:
        """Stop the workers and hand the error that ended a thread to the main thread, which ends the agent."""
        if isinstance(error, StoreError) and not isinstance(error, StoreLost):
            error = StoreLost(f"the store at {self.options.endpoint} can not be used any longer: {error}")
        if isinstance(error, StoreLost):
            log.error("%s; the workers are stopped", error)
            self.report_store_lost(error)
        elif not isinstance(error, LmresError):
            log.error("a thread of lmres failed; the workers are stopped", exc_info=error)
        self._left.set()
        self._crew.stop()
        with self._changed:
            self._error = self._error or error
            self._changed.notify_all()

    def report_store_lost(self, error: StoreError) -> None:
        self.events.emit(
            "fault_detected",
            self.generation,
            failure_class="store_lost",
            suspects=[],
            verdict="attributed",
            evidence=[{"reporter": self.node_id}],
            detail=str(error),
        )

    # -- other threads ------------------------------------------------------------------------------------------------

    def _pulse(self) -> None:
        interval_s = min(self.policy.heartbeat.interval_s, self.policy.heartbeat.timeout_s / 4)
        while not self._closing.wait(interval_s):
            self._guardian.pulse()
            silent_s = self._guardian.take_fenced()
            if silent_s is not None:
                log.warning("this agent was frozen for %.1f s, so the guardian has killed its workers", silent_s)

    def _guarded(self, body: Callable[[], None]) -> Callable[[], None]:
        """Return ``body`` with its errors passed to ``_fail``."""

        def run() -> None:
            try:
                body()
            except BaseException as error:
                self.fail(error)

        return run


@functools.lru_cache(maxsize=1)  # the list hardly ever changes
def _packed(names: tuple[str, ...]) -> str:
    return (pack(names) or b"").decode("ascii") if names else ""


def _new_incarnation() -> str:
    return uuid.uuid4().hex[:16]
