"""The threads of an agent, around the rounds of the protocol.

- The *control* thread runs one round after the other against the store and carries out the orders that result.
- The *watch* thread waits for changes in the store and wakes the control thread. It only saves time: without it, the
  control thread sees the changes with its next heartbeat.
- The *pulse* thread shows the guardian that this process is not frozen.
- The *peer monitor* keeps connections to other agents. A connection that breaks is evidence.
- The monitor of the workers sees their exits and reports.

If one of these threads fails, the workers are stopped and torch's main thread ends the agent (``node.py``).
"""

from __future__ import annotations

import atexit
import base64
import contextlib
import functools
import logging
import queue
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from lmres.errors import ExitCode, LmresError, StoreError, StoreLost
from lmres.link.environment import CHECKPOINT_VARIABLE
from lmres.link.messages import Compiled, LinkMessage
from lmres.link.modules import pack, unpack
from lmres.policy.schema import Policy
from lmres.rendezvous import torch_agent
from lmres.rendezvous.agent.compiler_caches import CompilerCaches
from lmres.rendezvous.agent.connect import connect, hosting
from lmres.rendezvous.agent.context import AgentContext, Extensions
from lmres.rendezvous.agent.detectors.detectors import Detectors
from lmres.rendezvous.agent.driver import LEAVE_S, Driver
from lmres.rendezvous.agent.equipment import EquipmentReader
from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.agent.fencing import LeaseFence
from lmres.rendezvous.agent.master_port import MasterPort
from lmres.rendezvous.agent.peer_monitor import PeerMonitor
from lmres.rendezvous.agent.registration import make_member, make_settings, process_is_dead
from lmres.rendezvous.agent.reporting.reporter import AgentReporter
from lmres.rendezvous.agent.store_watch import StoreWatch
from lmres.rendezvous.agent.vault_controller import VaultController
from lmres.rendezvous.agent.worker_group import WorkerGroup, now_ms
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.plan import Cause, Plan, plain_text
from lmres.rendezvous.protocol.planner import signals
from lmres.rendezvous.protocol.planner.preemption import LAST_TO_END_MS, WRITE_SHARE, Notice, heard
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Declined, Delivery, Lease, Member, ProgramImports, RollbackDeclined
from lmres.rendezvous.protocol.rounds import (
    End,
    Freeze,
    Inputs,
    InspectWorkers,
    Leave,
    Order,
    Outcome,
    Pause,
    ShowSuccess,
    StopWorkers,
)
from lmres.rendezvous.protocol.trail import Point, extended
from lmres.rendezvous.protocol.vault_orders import VaultPlan, vault_plan_of
from lmres.rendezvous.protocol.view import View
from lmres.rendezvous.workers.guardian import Guardian
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.warm_fit import Launch
from lmres.rendezvous.workers.warm_start import ForkServer
from lmres.store.client import StoreClient
from lmres.system.addresses import means_loopback

log = logging.getLogger("lmres")

ETCD_REQUEST_MS = 500
MIN_ROUND_S = 0.005
CLOSE_S = 8.0
AT_EXIT = "exit"
"""In place of torch's state, if the interpreter exits before torch has ended the agent."""


class ControlLoop:
    """The parts of one agent and the threads that drive them. ``AgentNode`` owns it, and calls its public methods.

    Call ``connect``, then ``start``. ``attach``: the user gave a policy. The control thread writes ``outcome``.
    """

    workers: WorkerGroup
    context: AgentContext
    """Both exist after ``start``."""

    def __init__(
        self,
        options: AgentOptions,
        policy: Policy,
        *,
        attach: bool,
        node_id: str,
        state_dir: Path,
        events: EventLog,
        extensions: Extensions,
        on_round: Callable[[Outcome, Inputs], None],
    ) -> None:
        self._options = options
        self._policy = policy
        self._attach = attach
        self._node_id = node_id
        self._state_dir = state_dir
        self._events = events
        self._extensions = extensions
        self._on_round = on_round
        self._token = uuid.uuid4().hex
        self._forks: ForkServer | None = None
        self._caches: CompilerCaches | None = None
        self._vault: VaultController | None = None
        self._equipment = EquipmentReader()
        self._parked = False
        self._imports_read = 0  # the newest revision
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._changed = threading.Condition()
        self._closing = threading.Event()
        self._left = threading.Event()
        self._leave: Leave | None = None
        self._notice: Notice | None = None
        self._logged_notice: Notice | None = None
        self._declined: set[Declined | RollbackDeclined] = set()
        self._waiting = False
        self._port = MasterPort(self._options.ports)
        self._restarts_left: int | None = None
        self._trail: tuple[Point, ...] = ()
        self.outcome: Outcome | None = None
        self._vault_plan: VaultPlan | None = None  # of the outcome's plan
        self._error: BaseException | None = None

    @property
    def me(self) -> Member:
        return self._agent.me

    @property
    def run_token(self) -> str:
        """The token of the run's records, "" until they are read."""
        config = self._agent.view.config if hasattr(self, "_agent") else None
        return config.token if config is not None else ""

    @property
    def view(self) -> View:
        """For the control thread."""
        return self._agent.view

    @property
    def peers(self) -> tuple[Member, ...]:
        """For the control thread."""
        return self._agent.cache.peers()

    @property
    def is_started(self) -> bool:
        return hasattr(self, "_control")

    @property
    def generation(self) -> int:
        """The generation of the newest workers, 0 before the first."""
        return self.workers.generation if hasattr(self, "workers") else 0

    def connect(self) -> str:
        """Connect to the store, and return the address of this host. Raises ConfigError or StoreLost."""
        self._first_incarnation = _new_incarnation()
        connection = self._connection = connect(
            self._options,
            client_id=self._first_incarnation,
            state_dir=self._state_dir,
            heartbeat_timeout_s=self._policy.heartbeat.timeout_s,
        )
        self._store = connection.store
        self._watch_store = connection.store.clone()
        events, role = self._state_dir / "events.jsonl", hosting(self._options, connection)
        log.info("this agent is %s; its events are in %s%s", self._node_id, events, role and f"; {role}")
        return connection.address

    def start(self, *, local_world_size: int, role: str, launch: Launch | None, at_exit: Callable[[], None]) -> None:
        """Create the parts and start the threads. ``at_exit`` is called when the interpreter exits."""
        self._local_world_size = local_world_size
        connection = self._connection
        self._peers = PeerMonitor(
            run=self._options.run_key,
            address=connection.address,
            poke=self._poke,
            secret=connection.secret,
            ports=self._options.ports,
        )
        me = make_member(
            self._options,
            node_id=self._node_id,
            incarnation=self._first_incarnation,
            address=connection.address,
            state_dir=self._state_dir,
            pulse_port=self._peers.port,
        )
        self._agent = Agent(
            settings=make_settings(
                self._options,
                self._policy if self._attach else None,
                me=me,
                local_world_size=local_world_size,
                role=role,
                ends_store=connection.ends_store,
            ),
            new_incarnation=_new_incarnation,
            process_is_dead=process_is_dead,
        )
        beat = self._policy.heartbeat
        self._watch = StoreWatch(self._watch_store, self._agent, wake=self._poke, retry_s=beat.interval_s)
        self._guardian = Guardian(token=self._token, timeout_s=beat.timeout_s, on_problem=log.warning)
        context = self.context = AgentContext(
            run_id=self._options.run_id,
            policy=self._policy,
            attach=self._attach,
            agent=self._agent,
            events=self._events,
            guardian=self._guardian,
            state_dir=self._state_dir,
            local_world_size=local_world_size,
            poke=self._poke,
            secret_file=self._options.store.secret_file,
            ports=self._options.ports,
        )
        self._reporter = AgentReporter(context)
        self._driver = Driver(
            agent=self._agent,
            store=self._store,
            inputs=self._inputs,
            sleep=self._sleep,
            endpoint=self._options.endpoint,
            read_timeout_s=self._options.read_timeout_s,
            heartbeat_interval_s=beat.interval_s,
            heartbeat_timeout_s=beat.timeout_s,
            first_request_ms=ETCD_REQUEST_MS if self._options.store.type == "etcd" else None,
            # A replica that is cut off can not change the epoch, so it needs no fence.
            lease=None if context.is_replica else self._lease_fence(connection.store),
        )
        if self._attach and self._policy.workers.warm:
            self._forks = ForkServer(
                token_length=len(self._token),
                preload=self._policy.workers.preload,
                on_spawn=self._guardian.register,
                on_gone=self._guardian.unregister,
            )
            self._forks.expect(launch)
            is_local = all(means_loopback(host) for host, _ in self._options.store.endpoints)
            if connection.secret is not None or is_local:
                self._caches = CompilerCaches(context, connection.store.clone())
        self.workers = WorkerGroup(
            context,
            token=self._token,
            forks=self._forks,
            on_note=self._on_worker_note,
            on_error=self.fail,
            on_out_of_memory=lambda: self._vault.squeeze() if self._vault is not None else None,
        )
        if Checkpointing.of(self._policy if self._attach else None).enabled:
            self._vault = VaultController(
                context,
                on_event=self._on_vault_event,
                why_killed=self.workers.why_killed,
                step=lambda: self.workers.step,
            )
            self._vault.start()
        self._detectors = Detectors(context, self.workers)
        self._guardian.start()
        self.workers.start()
        self._peers.start()
        atexit.register(at_exit)
        self._control = threading.Thread(target=self._run, name="lmres-control", daemon=True)
        watch = threading.Thread(target=self._guarded(self._watch.run), name="lmres-watch", daemon=True)
        pulse = threading.Thread(target=self._guarded(self._pulse), name="lmres-pulse", daemon=True)
        pulse.start()
        self._detectors.start()  # after the pulse: it takes time, in which the guardian must not see a frozen process
        for thread in (self._control, watch):
            thread.start()

    def _on_worker_note(self, worker: WorkerProcess, message: LinkMessage) -> None:
        self._reporter.worker_note(worker, message)
        if self._caches is not None and isinstance(message, Compiled):
            self._caches.publish()

    def _on_vault_event(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Handle an event of the vault, in the vault's thread."""
        self._reporter.vault_event(kind, fields)
        if kind == "corruption":
            self._detectors.report_corruption(fields)
        elif kind == "insisted_safe":
            self.workers.safe_step = fields["step"]
            self._poke()

    # -- torch's main thread ------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def ready(self, restarts_left: int | None) -> Iterator[Callable[[float], object]]:
        """Report that this node is ready for a new group. Yields a function that waits for the next round, at most for
        the given seconds. Inside the block, ``outcome`` changes only during that wait."""
        with self._changed:
            self._restarts_left = restarts_left
            self._port.reserve(self._agent.me.address)
            self._waiting = True
            self._poke()
            yield self._changed.wait

    def begin(self, plan: Plan, slot: int, env: dict[str, str]) -> None:
        """Prepare all parts for the workers of this plan. They get ``env``, and the parts' variables."""
        hands_off = plan.fallback.hands_off
        if self._vault is not None:
            assert self._vault_plan is not None
            self._vault.begin(self._vault_plan)
            if plan.recovery_step or not hands_off:
                env[CHECKPOINT_VARIABLE] = self._vault.settings(plan).encode()
        if not hands_off:
            env |= self._detectors.worker_env()
        elif not plan.recovery_step:  # otherwise the workers report it when they have restored their state
            reason = plan.fallback.reason or "protection may be the cause of the last failures"
            self._events.emit("protection_off", plan.generation, adapter="all", parts=["checkpoint"], reason=reason)
        if plan.group is not None:
            env |= self._extensions.replica_env(self.me.address, plan.group)
        self._reporter.formed(plan.generation)
        restored = (plan.recovery_step, plan.recovery_origin) if plan.recovery_step else None
        self.workers.begin(plan.generation, self._local_world_size, env, restored=restored, origin=plan.origin)
        self._detectors.begin(plan, slot)
        self._waiting = False

    def ending(self) -> End | None:
        """Return how this agent must end, because of an error or by the plan; None while it continues."""
        if self._error is not None:
            if self._notice is not None:
                return End(exit_code=int(ExitCode.TRAINING_FAILED), reason=f"{self._notice.reason}; {self._error}")
            if isinstance(self._error, LmresError):
                return End(exit_code=int(self._error.exit_code), reason=str(self._error))
            reason = f"a thread of lmres failed and this agent can not continue: {self._error!r}; submit the job again"
            return End(exit_code=int(ExitCode.INFRASTRUCTURE_LOST), reason=reason)
        return self.outcome.end if self.outcome is not None else None

    def hear_signal(self, name: str) -> bool:
        """Return True if this agent saves its state first and then ends by itself, False if it must end now.

        It is called in a signal handler, so it takes no lock.
        """
        if not hasattr(self, "_store"):  # it still waits for the store, and nothing would act on a notice
            return False
        notice = heard(self._notice, name, now_ms(), round(self._policy.recovery.leave_within_s * 1000))
        self._notice = notice or self._notice
        if notice is None and self._leave is None:
            self._leave = Leave(reason=f"{name} received again", planned=True)
        self._poke()
        return notice is not None

    def close(self, torch_state: str) -> None:
        """Leave the run and end all parts. Takes a limited time, never raises."""
        supervisor = self._connection.supervisor
        run_each(
            lambda: supervisor.stop() if supervisor is not None else None,
            lambda: self._finish_unwatched(torch_state),
            lambda: self._request_leave(torch_state),
            self.workers.stop,
            self._join_control,
            lambda: self.workers.join_stop(self._policy.workers.stop_grace_s + CLOSE_S),
            lambda: self._report_left(torch_state),
            self.workers.close,
            self._detectors.close,
            self._peers.close,
            lambda: self._caches.close() if self._caches is not None else None,
            self._close_vault,
            self._guardian.close,
            self._watch.stop,
            self._watch_store.close,
            self._leave_store,
            self._port.free,
            self._reap_server,
        )

    def _request_leave(self, torch_state: str) -> None:
        over = self.outcome is not None and self.outcome.end is not None and self.outcome.end.run_over
        if self._leave is None:
            notice = self._notice.reason if self._notice is not None else ""
            reason = notice or ("the run is over" if over else f"the agent ended ({torch_state})")
            self._leave = Leave(reason=reason, planned=over or bool(notice))
        self._closing.set()
        self._poke()

    def _join_control(self) -> None:
        if self._control.is_alive():  # ``start`` starts it last, so it may not run yet
            self._control.join(LEAVE_S + 2.0)

    def _close_vault(self) -> None:
        if self._vault is not None:
            self._vault.close(hurry=self._notice is not None and self._notice.is_over(now_ms()))

    def _report_left(self, torch_state: str) -> None:
        me, leave = self._agent.me, self._leave
        reason = leave.reason if leave is not None else ""
        self._events.emit("agent_left", self._agent.view.generation, address=me.address, reason=reason)
        if torch_state == AT_EXIT:
            torch_agent.ignore_signals()  # a second signal would interrupt the interpreter while it exits

    def _finish_unwatched(self, torch_state: str) -> None:
        """Report the success of workers that lmres did not start, and wait for the success of the other nodes."""
        if torch_state != "succeeded" or self.workers.pids() or self.ending() is not None:
            return
        self.workers.succeeded = self.workers.generation
        self._poke()
        with self._changed:
            self._changed.wait_for(
                lambda: self._error is not None or (self.outcome is not None and self.outcome.end is not None),
                self._options.join_timeout_s,
            )

    def _leave_store(self) -> None:
        """Sign off at the store, whose process ends when the last agent has done so."""
        self._store.bye(timeout_ms=1_000)
        self._store.close()

    def _reap_server(self) -> None:
        """Wait a moment for the store process, which ends by itself when the last agent has left.

        If it ends with this agent, wait longer: an agent that has not read how the run ended would ask for a new job.
        """
        wait_ms, end = 1_000, self.outcome.end if self.outcome is not None else None
        if self._connection.ends_store and end is not None and end.run_over:
            wait_ms = LAST_TO_END_MS if self._notice is None else min(LAST_TO_END_MS, self._notice.end_ms - now_ms())
        if self._connection.server is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._connection.server.wait(max(0, wait_ms) / 1000)

    # -- control thread -----------------------------------------------------------------------------------------------

    def _poke(self) -> None:
        self._wake.put(None)

    def _run(self) -> None:
        try:
            while not self._left.is_set():
                outcome, inputs = self._driver.round()
                self._apply(outcome)
                self._on_round(outcome, inputs)
                if inputs.leave is not None:
                    break
                self._sleep(outcome.next_ms / 1000)
            self._left.set()
        except BaseException as error:
            self.fail(error)

    def _sleep(self, seconds: float) -> None:
        """Sleep for this time, or until woken. Several wake-ups in a short time count as one."""
        with contextlib.suppress(queue.Empty):
            self._wake.get(timeout=max(MIN_ROUND_S, seconds))
            time.sleep(MIN_ROUND_S)
            while True:
                self._wake.get_nowait()

    def _inputs(self) -> Inputs:
        workers, vault, detectors = self.workers, self._vault, self._detectors
        forks = None if workers.is_wrapped else self._forks
        outcome, step, clock_s = self.outcome, workers.step, round(time.time(), 3)
        if outcome is not None and outcome.slot == 0 and not outcome.group:
            self._trail = extended(self._trail, clock_s, step)
        return Inputs(
            now_ms=now_ms(),
            waiting=self._waiting,
            workers_generation=workers.generation,
            workers_alive=workers.alive,
            succeeded=workers.succeeded,
            has_stopped_itself=bool(workers.succeeded) and workers.have_stopped_themselves,
            restarts_left=self._restarts_left,
            master_port=self._port.number,
            lease=Lease(
                incarnation="",
                counter=0,
                step=step,
                warm=self._local_world_size * forks.ready if forks is not None else None,
                keeping=vault.keeping if vault is not None else None,
                paces=detectors.paces,
                round_trips_us=detectors.round_trips.measured_us or None,
                clock_s=clock_s,
                trail=self._trail,
                participation=self._reporter.participation,
            ),
            facts=(
                *workers.facts,
                *self._reporter.facts,
                *detectors.facts,
                *self._program_imports(),
                *self._equipment.facts,
                *self._peers.parted,
            ),
            holdings=vault.holdings if vault is not None else None,
            saved=vault.saved if vault is not None else None,
            checked=detectors.checked,
            notice=self._notice,
            leave=self._leave,
        )

    def _apply(self, outcome: Outcome) -> None:
        """Pass the outcome of a round to all parts, then carry out its orders."""
        self._log_notice()
        self._report_declined()
        if self._vault is not None:
            config, group, freeze = self._agent.view.config, outcome.group, outcome.order(Freeze)
            if group is None or freeze is None:  # else it reports at once for the group that takes this node
                freeze = Freeze(generation=0, lists_all=not self._agent.keys.is_large)
            if config is not None and self._agent.cache.registered and (group is not None) == self.context.is_replica:
                self._vault.confirm(config.token, group, freeze.generation, lists_all=freeze.lists_all)
            if outcome.plan is not None:
                view = self._agent.own
                of_plan = functools.partial(vault_plan_of, outcome.plan, outcome.slot, view)
                self._vault_plan = view.derived(("vault", outcome.slot), of_plan)
                self._vault.follow(self._vault_plan)
        self._detectors.follow(outcome)
        self._peers.follow(self._agent.me, self.peers)
        self._reporter.report(outcome, self.workers, self._vault.keeping if self._vault is not None else None)
        if self._forks is not None:
            self._reporter.report_warm(outcome, self.workers, self._local_world_size * self._forks.ready)
            self._warm_standby(self._forks, is_parked=outcome.standing == "standby" and outcome.plan is not None)
        if self._attach and outcome.plan is not None:
            view, modules = self._agent.view, self.workers.modules if _is_first(outcome) else frozenset()
            self._equipment.follow(modules, _packages(view), now_ms() if outcome.slot is None else 0)
        if self._caches is not None and (plan := outcome.plan) is not None:
            is_newcomer = plan.from_generation > 0 and not self.workers.generation and outcome.slot is not None
            if outcome.standing == "standby" or is_newcomer:
                self._caches.fetch(plan.generation)
        self._deliver_signals()  # before the workers leave their pause, so that all get them at one step
        for order in outcome.orders:
            self._carry_out(order)
        self._watch.follow(self._agent)
        with self._changed:
            self.outcome = outcome
            self._changed.notify_all()

    def _deliver_signals(self) -> None:
        view, own = self._agent.view, self.workers.signalled
        if (delivery := view.get(Delivery)) is not None and (own is None or signals.is_delivered(view, own)):
            self.workers.deliver_signals(delivery.revision)

    def _program_imports(self) -> tuple[ProgramImports, ...]:
        """Return what the workers of slot 0 have reported, for the standbys."""
        if self.outcome is None or not _is_first(self.outcome):
            return ()
        names, packages = _packed(self._forks.learned) if self._forks is not None else "", self._equipment.packages
        record = ProgramImports(node_id=self._node_id, incarnation="", names=names, packages=packages)
        return (record,) if names or packages else ()

    def _warm_standby(self, forks: ForkServer, *, is_parked: bool) -> None:
        """Keep the fork server of a standby up to date. There is no training that its imports could slow down."""
        is_behind = is_parked and not self._parked
        self._parked = is_parked
        known = self._agent.view.under(ProgramImports) if is_parked else ()
        news = [(stored.revision, imports.names) for stored, imports in known if stored.revision > self._imports_read]
        for revision, packed in news:
            names = _unpacked(packed)
            log.debug("the running program imports %d modules", len(names))
            is_behind = forks.learn(names) or is_behind
            self._imports_read = max(self._imports_read, revision)
        if is_behind:
            forks.refill()

    def _log_notice(self) -> None:
        notice = self._notice
        if notice is not None and notice is not self._logged_notice:
            self._logged_notice = notice
            self.workers.end_within((notice.at_ms + WRITE_SHARE * notice.within_ms - now_ms()) / 1000)
            log.warning(
                "%s: this agent ends within %d s, and saves what the policy says; another signal ends it at once",
                notice.reason,
                notice.within_ms // 1000,
            )

    def _report_declined(self) -> None:
        """Report each rehearsal and each rollback that does not take place, once."""
        view = self._agent.view
        for stored, declined in view.under(Declined):
            if self._is_news(declined, stored.revision):
                log.warning("no rehearsal, training continues: %s", plain_text(declined.reason))
                self._events.emit("rehearsal_declined", view.generation, reason=declined.reason)
        for stored, refused in view.under(RollbackDeclined):
            if self._is_news(refused, stored.revision):
                log.warning("no rollback, training continues: %s", plain_text(refused.reason))
                self._events.emit("rollback_declined", view.generation, reason=refused.reason)

    def _is_news(self, record: Declined | RollbackDeclined, revision: int) -> bool:
        """Return whether this record is seen for the first time, and is not from before this agent's time."""
        is_known = record in self._declined
        self._declined.add(record)
        return not is_known and revision > self._agent.view.revision_of(Member, self._node_id)

    def _carry_out(self, order: Order) -> None:
        match order:
            case StopWorkers():
                self.workers.stop(generation=order.generation, at_once=order.at_once)
            case ShowSuccess():
                self.workers.show_success()
            case Pause():
                self.workers.pause(order.step, generation=order.generation, ahead=order.ahead, beyond=order.beyond)
            case InspectWorkers():
                self._detectors.look(order.generation)
            case _ if self._vault is not None:
                self._vault.carry_out(order)

    def _lease_fence(self, store: StoreClient) -> LeaseFence:
        return LeaseFence(
            timeout_s=self._policy.heartbeat.timeout_s,
            is_cut_off=lambda timeout_ms: store.is_cut_off(timeout_ms=timeout_ms),
            on_end=self._stand_down,
        )

    def _stand_down(self, silent_s: float) -> None:
        """Stop the workers at once, because others may be about to start in their place."""
        workers, me = self.workers, self._agent.me
        if workers.stopping:
            workers.stop(at_once=True)  # a worker may still be writing a checkpoint
        if workers.stopping or not workers.alive:
            return
        detail = f"this host could not reach the store for {silent_s:.1f} s, so it stopped its workers"
        log.warning("%s: other nodes may replace it now", detail)
        # If none has, this makes the group start again.
        cause = Cause(
            failure_class="store_lost", node_id=me.node_id, incarnation=me.incarnation, host=me.host, detail=detail
        )
        workers.add_evidence(cause, "primary", now_ms())
        workers.stop(at_once=True)

    def fail(self, error: BaseException) -> None:
        """Stop the workers and hand the error that ended a thread to the main thread, which ends the agent."""
        if isinstance(error, StoreError) and not isinstance(error, StoreLost):
            error = StoreLost(f"the store at {self._options.endpoint} can not be used any longer: {error}")
        if isinstance(error, StoreLost):
            log.error("%s; the workers are stopped", error)
            self._report_store_lost(error)
        elif not isinstance(error, LmresError):
            log.error("a thread of lmres failed; the workers are stopped", exc_info=error)
        self._left.set()
        self.workers.stop()
        with self._changed:
            self._error = self._error or error
            self._changed.notify_all()

    def _report_store_lost(self, error: StoreError) -> None:
        self._events.emit(
            "fault_detected",
            self.generation,
            failure_class="store_lost",
            suspects=[],
            verdict="attributed",
            evidence=[{"reporter": self._node_id}],
            detail=str(error),
        )

    # -- other threads ------------------------------------------------------------------------------------------------

    def _pulse(self) -> None:
        interval_s = min(self._policy.heartbeat.interval_s, self._policy.heartbeat.timeout_s / 4)
        while not self._closing.wait(interval_s):
            self._guardian.pulse()
            silent_s = self._guardian.take_fenced()
            if silent_s is not None:
                log.warning("this agent was frozen for %.1f s, so the guardian has killed its workers", silent_s)

    def _guarded(self, body: Callable[[], None]) -> Callable[[], None]:
        """Return ``body`` with its errors passed to ``fail``."""

        def run() -> None:
            try:
                body()
            except BaseException as error:
                self.fail(error)

        return run


def run_each(*steps: Callable[[], object]) -> None:
    """Run the steps that end an agent. A step that fails does not keep the others from running."""
    for step in steps:
        try:
            step()
        except Exception:
            log.exception("an error while this agent was ending; the remaining steps follow")


@functools.lru_cache(maxsize=1)  # the list hardly ever changes
def _packed(names: tuple[str, ...]) -> str:
    return base64.b64encode(pack(names)).decode("ascii") if names else ""


def _unpacked(text: str) -> tuple[str, ...]:
    try:
        return unpack(base64.b64decode(text))
    except ValueError:
        return ()


def _is_first(outcome: Outcome) -> bool:
    return outcome.slot == 0 and not outcome.group


def _packages(view: View) -> frozenset[str]:
    return view.derived("packages", lambda: frozenset(p for _, e in view.under(ProgramImports) for p in e.packages))


def _new_incarnation() -> str:
    return uuid.uuid4().hex[:16]
