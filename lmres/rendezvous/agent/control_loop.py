"""Wire the components of an agent together, and run its background threads.

- The *control* thread runs control cycles against the store and executes the resulting commands.
- The *watch* thread wakes the control thread when the store changes. This only reduces latency: the control thread
  would also see the change at its next heartbeat.
- The *pulse* thread sends heartbeats to the guardian, to show that this process is not frozen.
- The *peer monitor* keeps connections to other agents, and reports broken connections.
- The *storeless* thread asks the other hosts of the group, while the store is silent, whether it is still complete.
- The *worker monitor* receives the workers' messages and exit statuses.

If any of these threads except the peer monitor fails, the workers are stopped and torch's main thread shuts the agent
down (``node.py``).
"""

import contextlib
import functools
import logging
import math
import os
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

from lmres.errors import LmresError, StoreError, StoreLost
from lmres.gemini import vault_events
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.link.code import CODE_DIR
from lmres.link.environment import CHECKPOINT_VARIABLE, DISABLE_VARIABLE, WATCH_VARIABLE
from lmres.link.messages import LinkMessage, Losses, UpdatedSettings
from lmres.policy.schema import Policy, Recovery
from lmres.rendezvous import torch_agent
from lmres.rendezvous.agent.code.keeper import CodeKeeper
from lmres.rendezvous.agent.connect import StoreConnection, new_incarnation
from lmres.rendezvous.agent.context import AgentContext, now_ms, start_thread
from lmres.rendezvous.agent.driver import LEAVE_TIMEOUT_S, PROBE_LEASE_FRACTION, CycleDriver, LeaseFence, StoreWatch
from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.agent.lifecycle import AgentState, Lifecycle
from lmres.rendezvous.agent.master_port import MasterPort
from lmres.rendezvous.agent.monitors.node_monitors import NodeMonitors
from lmres.rendezvous.agent.readiness import Readiness
from lmres.rendezvous.agent.recovery_notice import announce_recovery
from lmres.rendezvous.agent.registration import make_settings, process_is_dead
from lmres.rendezvous.agent.reporting.reporter import AgentReporter
from lmres.rendezvous.agent.set_aside import Launch
from lmres.rendezvous.agent.site.check import SiteCheck
from lmres.rendezvous.agent.slowdown_memory import SlowdownMemory
from lmres.rendezvous.agent.storeless_link import StorelessLink
from lmres.rendezvous.agent.trial_monitor import TrialMonitor
from lmres.rendezvous.agent.update_stager import UpdateStager
from lmres.rendezvous.agent.vault_controller import STORE_OUTAGE, VaultController, worker_settings
from lmres.rendezvous.agent.vault_supervisor import durable_directory
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.protocol import control_cycle, silent_hosts
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.control_cycle import AgentExit, CycleInputs, CycleOutcome, FreezeVault
from lmres.rendezvous.protocol.exiting import are_peers_exiting
from lmres.rendezvous.protocol.leases import with_losses, with_progress_point
from lmres.rendezvous.protocol.peer_loss import is_undisturbed
from lmres.rendezvous.protocol.plan import ExceptionInfo, Plan
from lmres.rendezvous.protocol.planner import signals
from lmres.rendezvous.protocol.planner.fallback import is_verification_failure
from lmres.rendezvous.protocol.planner.preemption import (
    INTERRUPT_REASON,
    STORE_HOST_LINGER_MS,
    WRITE_SHARE,
    Notice,
    has_stopped_itself,
)
from lmres.rendezvous.protocol.planner.resume import Checkpointing, next_suspect_ranges
from lmres.rendezvous.protocol.records import (
    Evidence,
    Lease,
    LossCurve,
    ProgressPoint,
    SaveOrder,
    SignalDelivery,
    SilenceTimeouts,
)
from lmres.rendezvous.protocol.stalls import StallClock
from lmres.rendezvous.protocol.store_cache import NUM_DECIDERS
from lmres.rendezvous.protocol.storeless import VALID_SHARE, GroupState, StorelessGroup
from lmres.rendezvous.protocol.vault_commands import VaultPlan, build_vault_plan
from lmres.rendezvous.torch_agent import WorkerSpec
from lmres.rendezvous.workers.error_handlers import NoRestore
from lmres.rendezvous.workers.guardian import Guardian
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.scout.hangs.report import HangReport
from lmres.store.backends.table import type_of
from lmres.system.addresses import is_loopback_host

log = logging.getLogger("lmres")

CUT_OFF_PROBE_MS = 1_500
CLOSE_TIMEOUT_S = 8.0
POLL_TIMEOUT_S = 2.0
"""Maximum time for which a poll by torch blocks while there is nothing to act on."""
_EARLY_EXIT = "this agent exits before the run has ended"
AT_EXIT = "exit"
"""The ``torch_state`` that is used if the interpreter exits before torch has shut the agent down."""


class ControlLoop:
    """Owns the components of one agent, and the threads that drive them.

    ``AgentNode`` creates this object and calls its public methods. The components do not run until ``start``.

    Args:
        options: The agent's launch options.
        policy: The user's policy. If None, lmres does not attach to the workers.
        lifecycle: The agent's state and shutdown requests, shared with ``AgentNode``.
        connection: The open connection to the store.
        site: The completed site check, with this agent's registration record and its port for other agents.
        state_dir: The agent's private directory.
        events: The agent's event log.
        worker_spec: Describes the workers that torch will start.
        launch: Describes the agent's command and the scheduler's job.
    """

    def __init__(
        self,
        options: AgentOptions,
        policy: Policy | None,
        lifecycle: Lifecycle,
        connection: StoreConnection,
        *,
        site: SiteCheck,
        state_dir: Path,
        events: EventLog,
        worker_spec: WorkerSpec,
        launch: Launch,
    ) -> None:
        self._options = options
        self._lifecycle = lifecycle
        self._connection = connection
        effective_policy = options.effective_policy(policy)
        token = uuid.uuid4().hex
        self._site = site
        self._peers = site.peers
        settings = make_settings(
            options, policy, worker_spec, me=site.member, store_exits_with_agent=connection.store_exits_with_agent
        )
        agent = Agent(settings=settings, new_incarnation=new_incarnation, process_is_dead=process_is_dead)

        # The only node of a run cannot be replaced, so its workers may keep training while the agent is starved.
        is_only_node = options.max_nodes == 1 and connection.server is not None
        guardian_timeout_s = math.inf if is_only_node else effective_policy.heartbeat.full_timeout_s
        context = AgentContext(
            run_id=options.run_id,
            policy=effective_policy,
            attaches_to_workers=policy is not None,
            agent=agent,
            events=events,
            guardian=Guardian(token=token, timeout_s=guardian_timeout_s, private_dirs=(state_dir / CODE_DIR,)),
            state_dir=state_dir,
            local_world_size=worker_spec.local_world_size,
            wake=lifecycle.wake,
            secret_file=connection.secret_file,
            secret=connection.secret,
            ports=options.ports,
            is_from_lmres_run=options.restarts_without_state is not None,
            check_identity=options.check_identity,
            launch=launch,
        )
        self.context = context

        self._store_watch = StoreWatch(
            connection.store.clone(),
            agent,
            wake=lifecycle.wake,
            retry_s=effective_policy.heartbeat.interval_for(options.min_nodes),
        )
        self._reporter = AgentReporter(context)
        is_trusted = connection.is_private  # Workers execute what the store carries.
        self._code = CodeKeeper(
            context, connection.store.clone(), is_trusted=is_trusted, has_other_nodes=options.max_nodes > 1
        )
        self._readiness = Readiness(
            context, token=token, launch=worker_spec.launch, store=connection.store, is_trusted=is_trusted
        )
        self.workers = WorkerGroup(
            context,
            connection.store.clone(),
            token=token,
            fork_server=self._readiness.fork_server,
            on_message=self._on_worker_message,
            on_error=self.fail,
            on_out_of_memory=self._on_out_of_memory,
            lmres_pids=self._lmres_pids,
            prepare_launch=self._code.prepare_launch,
        )
        self._vault: VaultController | None = None
        if Checkpointing.from_policy(policy).enabled:
            self._vault = VaultController(
                context,
                on_event=self._on_vault_event,
                check_oom_kill=self.workers.faults.check_oom_kill,
                get_step=lambda: self.workers.step,
            )
        self._detectors = NodeMonitors(context, self.workers)
        self._trial = TrialMonitor(context, self.workers)
        self._stager = UpdateStager(context, self._code, self._trial, self.fail)
        self._storeless = StorelessLink(context, self._worker_state)
        self._peers.add_responder(self._storeless.answer)
        connection.access.is_store_host_alive = self._storeless.is_store_host_alive
        self._was_unheard = False  # Whether the run may have decided without this host since it last had a slot.
        self._is_storeless = False  # Whether the user has been told that the group trains without the store.
        self._slowdowns = SlowdownMemory()
        self._master_port = MasterPort(options.ports)

        self._restarts_left: int | None = None
        self._progress_history: tuple[ProgressPoint, ...] = ()
        self._losses: LossCurve | None = None  # Written by the worker monitor's thread.
        self._outcome_changed = threading.Condition()
        self.outcome: CycleOutcome | None = None
        """The outcome of the latest control cycle. Written by the control thread."""
        self._vault_plan: VaultPlan | None = None  # Derived from the plan in ``outcome``.
        self._control_thread = threading.Thread()
        self._lease_timeout_ms: int | None = None
        self._short_timeout_s: float | None = None  # The shorter lease that this agent acknowledges.
        self._workers_plan: Plan | None = None
        self._required_step = 0
        self._stalls = StallClock(now_ms())
        self._guardian_closed = threading.Event()
        self._action_needed = threading.Event()

    def _lmres_pids(self) -> dict[str, int | None]:
        fork_server = self._readiness.fork_server
        return {
            "vault": self._vault.pid if self._vault is not None else None,
            "agent": os.getpid(),
            "warm workers": fork_server.pid if fork_server is not None else None,
        }

    def start(self, on_cycle: Callable[[CycleOutcome, CycleInputs], None]) -> None:
        """Start the components and threads. The control thread calls ``on_cycle`` after each control cycle."""
        for component in (self._vault, self.context.guardian, self._code, self._readiness, self.workers):
            if component is not None:
                component.start()
        self._lifecycle.enter(AgentState.RUNNING)
        start_thread("lmres-pulse", self._send_guardian_heartbeats, self.fail)
        # This call blocks, so the pulse thread must already run, or the guardian would consider the agent frozen.
        self._detectors.start()
        self._control_thread = start_thread("lmres-control", lambda: self._run(on_cycle), self.fail)
        start_thread("lmres-watch", self._store_watch.run, self.fail)
        start_thread("lmres-storeless", self._storeless.run, self.fail)

    def _on_out_of_memory(self) -> None:
        if self._vault is not None:
            self._vault.reduce_memory_limit()

    def _on_worker_message(self, worker: WorkerProcess, message: LinkMessage) -> None:
        self._readiness.on_worker_message(message, is_wrapped=self.workers.is_wrapped)
        self._reporter.on_worker_message(worker, message)
        if isinstance(message, Losses):
            self._losses = with_losses(self._losses, worker.identity.generation, message)
        elif isinstance(message, UpdatedSettings):
            self._trial.on_settings(worker.identity.generation, message)

    def _on_vault_event(self, event: vault_events.VaultEvent) -> None:
        """Dispatch a vault event to the other components. Runs in the vault client's thread."""
        self._reporter.on_vault_event(event)
        match event:
            case vault_events.CorruptionFound():
                self._detectors.report_corruption(event)
            case vault_events.ForcedSnapshotSafe():
                self.workers.faults.record_safe_step(event.step)

    # -- torch's main thread ------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def waiting_for_group(self, restarts_left: int | None) -> Iterator[Callable[[float], object]]:
        """Announce that this node is ready to join a new worker group.

        Yields:
            A function that waits for the next control cycle, with a timeout in seconds. Inside the ``with`` block,
            ``outcome`` changes only during that wait.
        """
        with self._outcome_changed:
            self._restarts_left = restarts_left
            self._master_port.reserve(self.context.agent.me.address)
            self._lifecycle.enter(AgentState.WAITING)
            self._lifecycle.wake()
            yield self._outcome_changed.wait

    def has_code_for(self, plan: Plan) -> bool:
        """Return whether this node has the plan's code version. If it cannot get that version, give up the slot."""
        problem = self._code.launch_problem(plan)
        if problem and self._reporter.is_first_time((plan.generation, problem)):
            cause = self.context.make_cause("node_unhealthy", problem)
            self.workers.faults.add(cause, generation=plan.generation, is_healthy=False)
        return problem == ""

    def begin_generation(self, plan: Plan, slot: int, env: dict[str, str]) -> None:
        """Prepare all components for the plan's workers, and add their variables to the workers' ``env``."""
        fallback = plan.fallback
        self._required_step = self._next_required_step(plan)
        if self._vault is not None:
            assert self._vault_plan is not None
            self._vault.begin_generation(self._vault_plan)
            if plan.recovery_step or not fallback.stays_unprotected:
                env[CHECKPOINT_VARIABLE] = worker_settings(
                    self.context,
                    plan,
                    self._vault.directory,
                    self._slowdowns.estimate_for(plan),
                    required_step=self._required_step,
                ).encode()
        if self._detectors.is_enabled:
            env[WATCH_VARIABLE] = self._detectors.watch_settings(plan).encode()
        if disabled := self.context.policy.workers.disable:
            env[DISABLE_VARIABLE] = ",".join(disabled)
        # Workers that stay unprotected after a restore report that themselves.
        if fallback.hands_off and not (plan.recovery_step and fallback.stays_unprotected):
            reason = fallback.reason or fallback.hands_off_text
            self.context.events.emit(
                "protection_off", plan.generation, adapter="all", parts=["checkpoint"], reason=reason
            )

        self._reporter.recoveries.on_group_formed(plan.generation)
        restored = None
        if plan.recovery_step:
            restored = SnapshotKey(plan.recovery_step, plan.recovery_origin)
        self.workers.faults.expect_step_after(self._unresolved_error(plan))
        self._code.begin_generation(plan)
        self.workers.begin_generation(
            plan.generation, self.context.local_world_size, env, restored=restored, origin=plan.origin
        )
        self._detectors.begin_generation(plan, slot)
        self._workers_plan = plan
        self._lifecycle.enter(AgentState.RUNNING)

    def _next_required_step(self, plan: Plan) -> int:
        """Return the step that this node's ranks have completed before, and so must reach again. 0 if there is none."""
        if not plan.repeats_same_steps:
            return 0
        previous = self._workers_plan
        if previous is None or previous.generation + 1 != plan.generation:  # other nodes have made those steps
            return 0 if plan.rehearsal else plan.steps_made
        # The ranks need not make equally many steps.
        local_step = min((worker.progress.step for worker in self.workers.current), default=0)
        is_retry = plan.recovery_step == previous.recovery_step or is_verification_failure(plan.cause)
        return max(self._required_step, local_step) if is_retry else local_step

    def _unresolved_error(self, plan: Plan) -> ExceptionInfo | None:
        """Return the user exception behind this plan's restart, if the launch command itself allows no restarts."""
        config = self.context.agent.view.config
        if config is None or config.restarts_without_state != 0 or self.context.is_quorum_mode:
            return None
        cause = plan.cause
        if plan.rejected_code is not None:
            return None
        if cause is None or cause.failure_class != "user_exception" or cause.in_set_up:
            return None
        return cause.exception

    def wait_for_action(self) -> None:
        """Block until the workers have stopped or the agent must exit, for at most ``POLL_TIMEOUT_S``.

        Exit codes are hidden from torch until then, so more frequent polls would be useless.
        """
        if self.workers.current:  # Empty with a function entry point, whose workers torch monitors itself.
            self._action_needed.wait(POLL_TIMEOUT_S)

    def pending_exit(self) -> AgentExit | None:
        """Return the exit that a thread's error or the latest control cycle requires, or None to keep running."""
        error_exit = self._lifecycle.exit_for_error()
        if error_exit is not None:
            return error_exit
        if self.outcome is None:
            return None
        return self.outcome.end

    def close(self, torch_state: str) -> None:
        """Leave the run and shut down all components. Finishes in bounded time and never raises."""
        view = self.context.agent.view  # The last agent to leave deletes the run's records.
        is_finished = view.finished is not None and view.finished.exit_code == 0 and not has_stopped_itself(view)
        abandoned = self._abandoned_plan()
        run_cleanup_steps(
            self._stop_store_supervisor,
            lambda: self._finish_unmanaged_workers(torch_state),
            lambda: self._lifecycle.close(torch_state, is_run_over=self._is_run_over()),
            self.workers.stop,
            self._join_control_thread,
            lambda: self._rescue(abandoned, may_use_fallbacks=self._wants_files, cause=_EARLY_EXIT),
            lambda: self.workers.join_stop(self.context.policy.workers.stop_grace_s + CLOSE_TIMEOUT_S),
            lambda: self._report_left(torch_state),
            self.workers.close,
            self._readiness.close,
            self._code.close,
            self._detectors.close,
            self._storeless.close,
            self._peers.close,
            lambda: self._close_vault(is_finished=is_finished),
            self.context.guardian.close,
            # Keep the heartbeats going until here, or the guardian would kill workers that still have time to save.
            self._guardian_closed.set,
            self._tell_store_of_success,
            self._store_watch.stop,
            # The store process exits once the last agent has said goodbye.
            lambda: self._connection.store.bye(timeout_ms=1_000),
            self._connection.store.close,
            self._master_port.release,
            self._reap_server,
        )

    def _tell_store_of_success(self) -> None:
        def may_wait() -> bool:
            return self._lifecycle.preemption_notice is None and self._take_notice() is None

        self._storeless.deliver_result(self._connection.store, may_wait)

    def _stop_store_supervisor(self) -> None:
        if self._connection.supervisor is not None:
            self._connection.supervisor.stop()

    def _join_control_thread(self) -> None:
        if self._control_thread.is_alive():
            self._control_thread.join(LEAVE_TIMEOUT_S + 2.0)

    def _is_run_over(self) -> bool:
        return self.outcome is not None and self.outcome.end is not None and self.outcome.end.run_over

    def _close_vault(self, *, is_finished: bool) -> None:
        if self._vault is not None:
            grace_expired = (
                self._lifecycle.preemption_notice is not None and self._lifecycle.preemption_notice.is_expired(now_ms())
            )
            self._vault.close(urgent=grace_expired, is_finished=is_finished)

    def _abandoned_plan(self) -> Plan | None:
        """Return the current plan if this agent leaves a run whose state no other agent can be trusted to save."""
        view = self.context.agent.view
        plan = self.outcome.plan if self.outcome is not None else None
        is_in_a_hurry = self._lifecycle.leave_request is not None  # after a second signal
        if self._was_unheard and not is_in_a_hurry and self._holds_newer_state():
            return self._workers_plan
        if plan is None or view.is_over or is_in_a_hurry or not self._has_snapshot(plan):
            return None
        is_alone = all(member.node_id == self.context.me.node_id for member in view.live_members())
        error = self._lifecycle.error
        is_bug = error is not None and not isinstance(error, LmresError)  # it may end all agents at once
        return plan if is_alone or is_bug else None

    def _holds_newer_state(self) -> bool:
        """Return whether the vault has a safe snapshot beyond the step at which the run has gone on or has ended."""
        view = self.context.agent.group_records
        plan = view.newest_plan()
        summary = self._vault.summary if self._vault is not None else None
        stop = view.stop_request()
        if summary is None or (view.finished and not view.finished.exit_code) or (stop is not None and stop.discard):
            return False
        return (summary.safe_step or 0) > (plan.recovery_step if plan is not None else 0)

    @property
    def _wants_files(self) -> bool:
        """Whether the state is to outlive this agent even without a checkpoint directory."""
        notice = self._lifecycle.preemption_notice
        return notice is None or notice.reason != INTERRUPT_REASON

    def _report_left(self, torch_state: str) -> None:
        agent = self.context.agent
        leave = self._lifecycle.leave_request
        reason = leave.reason if leave is not None else ""
        self.context.events.emit("agent_left", agent.view.generation, address=agent.me.address, reason=reason)
        if torch_state == AT_EXIT:
            torch_agent.ignore_signals()  # A second signal would interrupt the interpreter's shutdown.

    def _finish_unmanaged_workers(self, torch_state: str) -> None:
        """Report the success of workers that lmres did not start, and wait for the success of the other nodes."""
        if torch_state == "succeeded" and not self.workers.current and self.pending_exit() is None:
            self.workers.record_success()
            with self._outcome_changed:
                self._outcome_changed.wait_for(self.pending_exit, self._options.join_timeout_s)

    def _reap_server(self) -> None:
        """Wait briefly for the local store process, which exits once the last agent has left.

        If the store would be killed together with this agent, wait longer. Otherwise an agent that has not yet read the
        run's result would request a new job.
        """
        wait_ms = 1_000
        notice = self._lifecycle.preemption_notice
        if self._connection.store_exits_with_agent and self._is_run_over():
            if notice is None:
                wait_ms = STORE_HOST_LINGER_MS
            else:
                wait_ms = min(STORE_HOST_LINGER_MS, notice.deadline_ms - now_ms())
        if self._connection.server is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._connection.server.wait(max(0, wait_ms) / 1000)

    # -- control thread -----------------------------------------------------------------------------------------------

    def _run(self, on_cycle: Callable[[CycleOutcome, CycleInputs], None]) -> None:
        store = self._connection.store
        heartbeat = self.context.policy.heartbeat
        fence = LeaseFence(
            timeout_s=heartbeat.full_timeout_s,
            is_cut_off=lambda timeout_ms: store.is_cut_off(timeout_ms=timeout_ms),
            on_fence=self._fence_workers,
            only_group_s=self._only_group_s,
            short_timeout_s=lambda: self._short_timeout_s,
        )
        driver = CycleDriver(
            agent=self.context.agent,
            store=store,
            get_inputs=self._collect_inputs,
            sleep=self._lifecycle.sleep,
            endpoint=self._options.endpoint,
            read_timeout_s=self._options.read_timeout_s,
            heartbeat_interval_s=heartbeat.interval_for(self._options.min_nodes),
            heartbeat_timeout_s=heartbeat.full_timeout_s,
            complete_s=lambda: self._storeless.complete_s,
            expects_new_store=self._expects_new_store,
            on_outage=self._on_outage,
            on_preempted_outage=lambda: self._rescue_snapshots(may_use_fallbacks=self._wants_files),
            on_long_outage=self._on_long_outage,
            first_request_ms=type_of(self._options.store).first_request_ms,
            # Quorum mode needs no fence, because a partitioned replica cannot change the membership epoch.
            fence=None if self.context.is_quorum_mode else fence,
        )

        while self._lifecycle.error is None:
            self._storeless.asking_since_ms = now_ms()
            outcome, inputs = driver.run_cycle()
            self._storeless.asking_since_ms = None
            self._record_silence(outcome)
            self._apply_outcome(outcome)
            on_cycle(outcome, inputs)
            if inputs.leave is not None:
                return
            self._lifecycle.sleep(outcome.next_cycle_ms / 1000)

    def _record_silence(self, outcome: CycleOutcome) -> None:
        agent = self.context.agent
        if agent.silences.on_cycle(agent.view, now_ms(), has_slot=outcome.slot is not None):
            duration_s = (agent.silences.longest_ms or 0) / 1000
            self.context.events.emit("silence_ended", agent.view.generation, duration_s=duration_s)

    def _apply_timeouts(self) -> int | None:
        """Pass the timeouts in force to the fence, the guardian and the workers. Return the revision to acknowledge."""
        view = self.context.agent.view
        short_timeout = silent_hosts.short_timeout(view) if self.outcome and self.outcome.slot is not None else None
        short_ms, revision = short_timeout or (None, None)
        timeouts = (self._longer_timeout_ms(), short_ms and short_ms / 1000)
        if timeouts != (self._lease_timeout_ms, self._short_timeout_s):
            self._lease_timeout_ms, self._short_timeout_s = timeouts
            self._send_guardian_heartbeat()

        if self.context.is_quorum_mode:  # Replicas evict each other without their agents.
            record = view.get(SilenceTimeouts)
            replica_ms = record.replica.ms if record is not None and record.replica is not None else 0
            if self._storeless.silent_ms >= silent_hosts.LATE_MS:  # This host can be the one that is cut off.
                replica_ms = 0
            for worker in self.workers.current:
                worker.progress.set_silence_timeouts(outage_ms=self._lease_timeout_ms or 0, replica_ms=replica_ms)
        return revision

    def _collect_inputs(self) -> CycleInputs:
        """Collect this node's current state and reports for the next control cycle."""
        workers = self.workers
        vault = self._vault
        detectors = self._detectors
        outcome = self.outcome
        step = workers.step
        self._stalls.observe(workers.generation, step, now_ms())
        clock_s = round(time.time(), 3)
        if outcome is not None and outcome.slot == 0 and not outcome.group:
            self._progress_history = with_progress_point(self._progress_history, clock_s, step)
        timeout_revision = self._apply_timeouts()

        return CycleInputs(
            now_ms=now_ms(),
            waiting=self._lifecycle.state is AgentState.WAITING,
            workers_generation=workers.generation,
            workers_alive=workers.alive,
            succeeded=workers.succeeded_generation,
            has_stopped_itself=bool(workers.succeeded_generation) and workers.has_stopped_early,
            restarts_left=self._restarts_left,
            master_port=self._master_port.number,
            address=self._site.address,
            lease=Lease(
                incarnation="",
                counter=0,
                step=step,
                warm=None if workers.is_wrapped else self._readiness.warm_workers,
                cold_reason=None if workers.is_wrapped else self._readiness.cold_reason,
                keeping=vault.summary if vault is not None else None,
                paces=detectors.paces,
                round_trips_us=detectors.round_trips.measured_us or None,
                clock_s=clock_s,
                trail=self._progress_history,
                losses=self._losses,
                participation=self._reporter.recoveries.participation,
                facts=workers.status_facts or None,
                worker_pids=tuple(worker.pid for worker in workers.current) or None,
                timeout_ms=self._lease_timeout_ms,
                timeout_revision=timeout_revision,
                longest_silence_ms=self.context.agent.silences.longest_ms,
                recovery_s=self.context.recovery_cost.ms // 1000 if workers.generation else None,
                hang_timeouts=detectors.hang_timeouts,
                is_exiting=workers.is_exiting or None,
                stalled_s=self._stalls.stalled_s(now_ms()) if workers.alive and not workers.stopping else None,
            ),
            reports=(
                *workers.reports,
                *self._reporter.reports,
                *filter(None, (self._stager.report, self._trial.report)),
                *self._code.with_health(detectors.reports),
                *self._readiness.reports,
                *self._peers.loss_reports,
                *self._site.reports,
            ),
            inventory=vault.inventory if vault is not None else None,
            saved=vault.save_result if vault is not None else None,
            host_check=detectors.host_check,
            notice=self._lifecycle.preemption_notice,
            leave=self._lifecycle.leave_request,
        )

    def _longer_timeout_ms(self) -> int | None:
        """Return ``join_timeout`` while replacing this node would run the program from its beginning, otherwise None.

        A job without snapshots that is not wrapped by ``lmres run`` is expected to restart that way.
        """
        settings = self.context.agent.settings
        plan = self.outcome.plan if self.outcome is not None else None
        workers = self.workers
        if plan is None or not workers.alive or workers.stopping or self._has_snapshot(plan):
            return None
        if self.context.is_quorum_mode:
            return settings.join_timeout_ms if is_undisturbed(self.context.agent.view) else None
        expects_snapshots = self._vault is not None and any(worker.reported.has_torch for worker in workers.current)
        return settings.join_timeout_ms if expects_snapshots or settings.config.is_from_lmres_run else None

    def _has_snapshot(self, plan: Plan) -> bool:
        """Return whether the generation of ``plan`` has restored a snapshot or taken a safe one."""
        summary = self._vault.summary if self._vault is not None else None
        return plan.recovery_step > 0 or (summary is not None and summary.safe_step is not None)

    def _apply_outcome(self, outcome: CycleOutcome) -> None:
        """Pass the outcome of a control cycle to all components, then execute its commands."""
        agent = self.context.agent
        workers = self.workers
        notice = self._take_notice()
        if outcome.end is not None and outcome.end.starts_over:
            workers.stop(skip_grace=True)
            self._publish_outcome(outcome)
            return

        self._is_storeless = False
        gone = agent.view.gone(agent.me.node_id)
        self._was_unheard |= gone is not None and gone.how == "lost"
        self._was_unheard &= outcome.status != "active"
        if agent.restorer.joined_id and self._reporter.is_first_time(agent.restorer.joined_id):
            self._code.on_store_replaced(must_publish=agent.cache.decider_index() in range(NUM_DECIDERS))
            self._readiness.on_store_replaced()
        is_settling = agent.restorer.is_settling  # Nodes that have yet to rejoin would look lost.
        if self._vault is not None and not is_settling:
            self._update_vault(self._vault, outcome)
        self._write_final_files()
        if outcome.plan is not None:
            self._code.follow(outcome.plan, outcome.slot, agent.view.open_trial())
        vault_summary = self._vault.summary if self._vault is not None else None
        if not is_settling:
            self._detectors.on_cycle(outcome, vault_summary)
        if workers.is_exiting and self._workers_plan is not None:
            workers.are_peers_exiting = are_peers_exiting(agent.cache, self._workers_plan)
        self._site.on_cycle(agent)
        self._peers.set_members(agent.me, agent.cache.peers())
        self._reporter.on_cycle(outcome, workers, vault_summary, warm_workers=self._readiness.warm_workers or 0)
        self._trial.check(outcome.plan, self._reporter.recoveries.resume, vault_summary)
        self._stager.on_cycle(outcome)
        self._readiness.on_cycle(outcome, has_had_workers=workers.generation > 0)

        delivery = agent.view.get(SignalDelivery)
        held_signal = workers.held_signal
        if delivery is not None and (held_signal is None or signals.is_delivered(agent.view, held_signal)):
            # Deliver before a command ends the pause, so that all workers receive the signals at the same step.
            workers.deliver_signals(delivery.revision)
        has_snapshot = outcome.plan is not None and self._has_snapshot(outcome.plan)
        announce_recovery(workers, agent, outcome, has_snapshot=has_snapshot)
        if notice is not None and outcome.find_command(control_cycle.StopWorkers) is not None:
            self._leave_time_to_handlers(notice, has_snapshot=has_snapshot)
        for command in outcome.commands:
            self._execute(command)
        leases = agent.cache.leases
        for node_id in leases.awaited_nodes(now_ms(), leases.timeout_ms):
            if self._reporter.is_first_time((node_id, leases.last_seen(node_id).revision)):
                log.warning(
                    "%s is silent, but its connections are open and there is no snapshot yet, so the run waits for it"
                    " for up to %.0f s (join_timeout)",
                    node_id,
                    leases.timeout_of(node_id) / 1000,
                )

        self._store_watch.on_cycle(agent)
        self._publish_outcome(outcome)

    def _publish_outcome(self, outcome: CycleOutcome) -> None:
        """Hand an outcome to torch's main thread."""
        workers = self.workers
        with self._outcome_changed:
            self.outcome = outcome
            self._outcome_changed.notify_all()

        workers_stopped = outcome.find_command(control_cycle.StopWorkers) is not None and not workers.alive
        if workers_stopped or self.pending_exit() is not None:
            self._action_needed.set()
        else:
            self._action_needed.clear()

    def _take_notice(self) -> Notice | None:
        """Return the preemption notice, if any. The first time, announce it and limit the time to stop the workers."""
        notice = self._lifecycle.preemption_notice
        if notice is not None and self._reporter.is_first_time(notice):
            write_deadline_ms = notice.at_ms + WRITE_SHARE * notice.within_ms
            self.workers.limit_stop_time((write_deadline_ms - now_ms()) / 1000)
            log.warning(
                "%s: this agent exits within %d s, after saving the training state if the policy asks for it; send "
                "another signal to exit immediately",
                notice.reason,
                notice.within_ms // 1000,
            )
        return notice

    def _leave_time_to_handlers(self, notice: Notice, *, has_snapshot: bool) -> None:
        """If the next job may need the program's own checkpoint, give its handlers the time that torchrun would."""
        is_state_kept = has_snapshot and (durable_directory(self.context.policy) or not self.context.agent.view.is_over)
        if not is_state_kept and self._reporter.is_first_time((notice, "handlers")):
            if (
                self.workers.has_default_grace
                and self.context.policy.recovery.leave_within_s == Recovery().leave_within_s
            ):
                within_ms = math.ceil(1000 * torch_agent.DEFAULT_SHUTDOWN_TIMEOUT_S / WRITE_SHARE)
                notice = self._lifecycle.extend_notice(within_ms)
            remaining_s = (notice.at_ms + WRITE_SHARE * notice.within_ms - now_ms()) / 1000
            self.workers.extend_grace(min(remaining_s, torch_agent.DEFAULT_SHUTDOWN_TIMEOUT_S))

    def _execute(self, command: control_cycle.NodeCommand) -> None:
        match command:
            case control_cycle.StopWorkers():
                self.workers.stop(generation=command.generation, skip_grace=command.skip_grace)
            case control_cycle.EvictWorkers():
                self.workers.stop(generation=command.generation)
            case control_cycle.ReportSuccess():
                self.workers.expose_success()
            case control_cycle.PauseWorkers():
                self.workers.pause.request(command)
            case control_cycle.InspectWorkers():
                self._detectors.request_hang_report(command.generation)
            case FreezeVault() if self._vault is not None:
                self._vault.freeze(command.generation, list_all_ranks=command.list_all_ranks)
            case control_cycle.UnfreezeVault() if self._vault is not None:
                self._vault.unfreeze()
            case control_cycle.SaveStep() if self._vault is not None:
                self._vault.save(command)

    def _update_vault(self, vault: VaultController, outcome: CycleOutcome) -> None:
        """Bind the vault to this run and replica group, and pass it the current plan."""
        agent = self.context.agent
        config = agent.view.config
        vault.follow_address(agent.me.address)
        group = outcome.group
        freeze = outcome.find_command(FreezeVault)
        # If a replica group is about to take this node, keep its freeze command so that the vault reports immediately.
        if group is None or freeze is None:
            freeze = FreezeVault(generation=0, list_all_ranks=not agent.settings.config.is_large)
        group_matches_mode = (group is not None) == self.context.is_quorum_mode
        if config is not None and agent.cache.registered and group_matches_mode:
            vault.bind_to_run(config.token, group, freeze.generation, list_all_ranks=freeze.list_all_ranks)

        if outcome.plan is not None:
            view = agent.group_records
            build_plan = functools.partial(build_vault_plan, outcome.plan, outcome.slot, view)
            self._vault_plan = view.memoize(("vault", outcome.slot), build_plan)
            vault.update_plan(self._vault_plan)
            self._slowdowns.on_cycle(agent, outcome.plan, vault.summary)
            order = agent.view.get(SaveOrder)
            is_due = order is not None and order.generation == agent.view.generation and outcome.slot == 0
            if order is not None and is_due and self._reporter.is_first_time(order):
                vault.write_checkpoint(order.step)
            files = agent.view.finished.files if agent.view.finished is not None else None
            for plan in () if files is None else (files, *files.parts):
                if plan.set_aside is not None and plan.group == outcome.plan.group:
                    vault.set_aside_at_end(build_vault_plan(plan, outcome.slot, view))

    # -- without the store --------------------------------------------------------------------------------------------

    def _worker_state(self, group: StorelessGroup) -> GroupState:
        """Describe the local workers for the other hosts of the group. Runs in the storeless thread."""
        agent = self.context.agent
        workers = self.workers
        outcome = self.outcome
        if outcome is not None and outcome.slot is None:
            return GroupState(has_failed=group.has_slot)

        generation = workers.generation
        is_current = group.plan.generation >= agent.view.generation and generation >= agent.generation
        has_succeeded = workers.succeeded_generation == generation
        reports = (*workers.reports, *self._detectors.reports)
        reports = tuple(report for report in reports if getattr(report, "generation", None) == generation)
        has_evidence = any(isinstance(report, Evidence) and report.reaction == "recover" for report in reports)
        alarms = (each for each in reports if isinstance(each, HangReport) and each.alarm)
        has_alarm = any(not alarm.is_report_only and not alarm.is_early for alarm in alarms)
        return GroupState(
            has_failed=not is_current or has_evidence or workers.has_failure or workers.stopping,
            is_stalled=has_alarm or has_succeeded,
            has_succeeded=has_succeeded and is_current and not has_evidence,
            has_stopped_itself=has_succeeded and workers.has_stopped_early,
        )

    def _only_group_s(self) -> float:
        group = self.context.agent.storeless
        return self._storeless.complete_s if group is not None and group.is_only_group else -math.inf

    def _expects_new_store(self) -> bool:
        """Return whether the run has something to wait for, and the store's host may come back without this one."""
        agent = self.context.agent
        return agent.storeless is not None and not agent.view.is_over and not is_loopback_host(self._options.host)

    def _on_outage(self) -> None:
        """Keep the state protected while the group trains without the store, and save it after a failure."""
        notice = self._take_notice()
        self._detectors.process_corruption_events()
        group = self.context.agent.storeless
        if group is None or self._storeless.silent_ms < VALID_SHARE * group.timeout_ms:
            return
        self._was_unheard = True
        if group.has_failed:
            if self._is_storeless:
                self._is_storeless = False
                log.error("the workers have failed, and there is no recovery until a store answers at the endpoint")
            if self.outcome is not None and self.outcome.plan is not None and self._has_snapshot(self.outcome.plan):
                self._rescue_snapshots(may_use_fallbacks=True)
        elif group.is_complete(now_ms()) and notice is None:
            if self._vault is not None and self._vault_plan is not None:  # No plan will need a frozen vault.
                self._vault.update_plan(self._vault_plan)
                self._vault.unfreeze()
            if not self._is_storeless:
                self._is_storeless = True
                self.context.events.emit("training_without_store", group.plan.generation)
                log.warning(
                    "the store at %s is lost, but all hosts of the group hear each other, so training continues with "
                    "snapshots and checkpoints. No recovery is possible for now: a failure or a signal saves the "
                    "state. To protect the run again, start the job's command on the store's host",
                    self._options.endpoint,
                )

    def _write_final_files(self) -> None:
        """Write the last state of a run that has succeeded without the store, which could not name the writers."""
        group = self.context.agent.storeless
        plan = self.outcome.plan if self.outcome is not None else None
        if group is None or not (group.state.has_succeeded and group.has_slot):
            return
        if self._reporter.is_first_time("final files"):
            is_stopped = group.state.has_stopped_itself
            finished_step = None if is_stopped else self.workers.step
            self._rescue(plan, may_use_fallbacks=is_stopped, cause="training has ended", finished_step=finished_step)

    def _fence_workers(self, silent_s: float) -> None:
        """Stop the workers immediately after a network partition, because other nodes may be about to replace them."""
        workers = self.workers
        self._rescue_snapshots()
        if workers.stopping:
            workers.stop(skip_grace=True)  # Stop waiting for a worker that is still writing a checkpoint.
        if workers.stopping or not workers.alive:
            return

        detail = f"this host could not reach the store for {silent_s:.1f} s, so it stopped its workers"
        log.warning("%s: other nodes may replace it now", detail)
        # This evidence restarts the group if no other node has replaced this node in the meantime.
        workers.faults.add(self.context.make_cause("store_lost", detail))
        workers.stop(skip_grace=True)

    def _on_long_outage(self, duration_s: float) -> None:
        """Secure the training state if the workers have made no step for ``duration_s``. The agent keeps waiting.

        The job may be killed long before the agent gives up. Workers that still train keep their vault.
        """
        plan = self.outcome.plan if self.outcome is not None else None
        group = self.context.agent.storeless
        is_complete = group is not None and group.is_complete(now_ms())
        if plan is None or is_complete or now_ms() - self._stalls.changed_ms < 1000 * duration_s:
            return
        if self._has_snapshot(plan):
            self._rescue_snapshots(may_use_fallbacks=True)
        # A replica has no lease fence, but must not write files beside its replacement for the rest of the outage.
        is_replica_running = self.context.is_quorum_mode and self.workers.alive and not self.workers.stopping
        may_be_replaced = self._lease_timeout_ms is None
        if is_replica_running and may_be_replaced and self._connection.store.is_cut_off(timeout_ms=CUT_OFF_PROBE_MS):
            self._fence_workers(duration_s)

    def _rescue_snapshots(self, *, may_use_fallbacks: bool = False) -> None:
        """Persist the vault's newest snapshots as a precaution, because the store may be lost.

        Args:
            may_use_fallbacks: Whether to write elsewhere if the checkpoint directory is missing or fails.
        """
        plan = self.outcome.plan if self.outcome is not None else None
        if plan is None or plan.action == "stop" or self.pending_exit() or self._lifecycle.leave_request:
            return
        self._rescue(plan, may_use_fallbacks=may_use_fallbacks, cause=STORE_OUTAGE)

    def _rescue(
        self, plan: Plan | None, *, may_use_fallbacks: bool, cause: str, finished_step: int | None = None
    ) -> None:
        if self._vault is None or plan is None:
            return
        self._detectors.process_corruption_events()
        agent = self.context.agent
        local_evidence = [
            report for report in self.workers.reports if isinstance(report, Evidence) and report.reaction == "recover"
        ]
        all_evidence = (*agent.group_records.failures(plan.generation), *local_evidence)
        trusted_keys = [evidence.trusted for evidence in all_evidence if evidence.trusted]
        oldest_trusted = min(((step, origin) for step, origin in trusted_keys if step), default=None)
        suspect_ranges = next_suspect_ranges(plan, oldest_trusted)
        self._vault.rescue(
            plan.generation,
            suspect_ranges,
            list_all_ranks=not agent.settings.config.is_large,
            may_use_fallbacks=may_use_fallbacks,
            cause=cause,
            finished_step=finished_step,
        )

    def fail(self, error: BaseException) -> None:
        """Stop the workers, and pass a thread's fatal error to the main thread, which shuts the agent down."""
        if isinstance(error, StoreError) and not isinstance(error, StoreLost):
            error = StoreLost(f"the store at {self._options.endpoint} is no longer usable: {error}")
        if isinstance(error, StoreLost):
            log.error("%s; stopping the workers", error)
            self.context.events.emit(
                "fault_detected",
                self.workers.generation,
                failure_class="store_lost",
                verdict="attributed",
                suspects=[],
                evidence=[{"reporter": self.context.me.node_id}],
                detail=str(error),
            )
            self._rescue_snapshots(may_use_fallbacks=self._wants_files)
            self.workers.rule_out_recovery(NoRestore(is_final=True, has_dead_peer=True), self.workers.generation)
        elif not isinstance(error, LmresError):
            log.error("a thread of lmres failed; stopping the workers and this agent", exc_info=error)

        self.workers.stop()
        with self._outcome_changed:
            self._lifecycle.fail(error)
            self._outcome_changed.notify_all()
        self._action_needed.set()

    def _send_guardian_heartbeats(self) -> None:
        heartbeat = self.context.policy.heartbeat
        interval_s = min(heartbeat.interval_for(nodes=1), heartbeat.full_timeout_s / 4)  # these do not reach the store
        while not self._guardian_closed.wait(interval_s):
            self._send_guardian_heartbeat()

    def _send_guardian_heartbeat(self) -> None:
        short_s = (self._short_timeout_s or 0) * (VALID_SHARE + PROBE_LEASE_FRACTION)  # when the fence would act
        frozen_s = self.context.guardian.heartbeat((self._lease_timeout_ms or 0) / 1000, short_s)
        if frozen_s is not None:
            log.warning("this agent was frozen for %.1f s, so its guardian process killed the workers", frozen_s)


def run_cleanup_steps(*steps: Callable[[], object]) -> None:
    """Run shutdown steps in order. If a step raises, log the exception and continue with the next step."""
    for step in steps:
        try:
            step()
        except Exception:
            log.exception("a cleanup step failed while this agent was shutting down; continuing the shutdown")
