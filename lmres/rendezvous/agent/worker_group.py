"""Manage this node's workers: track each generation, control which exit codes torch sees, and stop the workers.

Torch polls the workers' exit codes and acts on them immediately. ``WorkerGroup`` therefore hides each exit code until a
plan has decided what it means:

- Torch sees a failure only on the node that the plan charges with it, where it counts against ``--max-restarts``. On
  the other nodes the workers restart as after a membership change, which does not count.
- Torch sees a success once all slots have succeeded. Until then, a crash elsewhere can still restart this node.
- Exit code 0 after a signal is not a success, unless the training ran to completion after that signal.

If the control thread dies, the workers are stopped and the agent exits.
"""

import functools
import logging
import math
import os
import signal
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, auto

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.link import messages, page
from lmres.link.environment import bootstrap_env
from lmres.policy.schema import Workers
from lmres.rendezvous.agent.context import AgentContext, now_ms, rank_log_extra, start_thread
from lmres.rendezvous.agent.faults import NodeFaults, WorkerMemoryMonitor
from lmres.rendezvous.agent.outputs import OutputGuard
from lmres.rendezvous.agent.pause import PauseCoordinator
from lmres.rendezvous.agent.user_checkpoints import UserCheckpointMonitor
from lmres.rendezvous.protocol.plan import sanitize_text
from lmres.rendezvous.protocol.records import Signalled
from lmres.rendezvous.torch_agent import explicit_shutdown_timeout_s
from lmres.rendezvous.workers.admission import (
    ATTACH_REQUIREMENTS,
    AttachResolved,
    DescendantAttached,
    not_attached_message,
)
from lmres.rendezvous.workers.device_memory import DeviceMemory
from lmres.rendezvous.workers.error_handlers import FINAL_TIMEOUT_S, NoRestore, await_error_handlers
from lmres.rendezvous.workers.fork_safety import is_from_torchrun
from lmres.rendezvous.workers.monitor import PrepareLaunch, WorkerMonitor, install, unchanged_launch, uninstall
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import read_process, still_alive
from lmres.rendezvous.workers.slow_exit import ExitOutcome, await_exits
from lmres.rendezvous.workers.stop import KILL_TIMEOUT_S, StopReport, await_saves, stop_workers
from lmres.rendezvous.workers.warm_start import ForkServer
from lmres.store.api import Store

log = logging.getLogger("lmres")

TRACEBACK_TIMEOUT_S = 1.0
"""How long a failed worker may take to print its traceback before it is stopped."""
UNKILLABLE_AFTER_S = 30.0
"""How long killed processes may exist without releasing any memory."""
GPU_RELEASE_TIMEOUT_S = 30.0
"""How long a restart waits for the GPU memory of terminated workers, while none of it is being freed."""


class GroupState(IntEnum):
    """The state of one generation's workers. The value only increases; ``../README.md`` lists the transitions."""

    STARTING = auto()
    """Torch is launching the workers, or the training process below a wrapper has not been identified yet."""
    RUNNING = auto()
    STOPPING = auto()
    """The workers were asked to stop, so an exit is not a fault."""
    HANDED_BACK = auto()
    """The workers are gone, and torch sees all their exit codes."""


@dataclass(slots=True)
class _StopState:
    """The progress of stopping one generation's workers."""

    save_deadline_s: float = math.inf
    """The monotonic deadline for user checkpoints that are still being written."""
    no_restore: NoRestore | None = None
    """Set if no snapshot will be restored, so that the program may handle the errors about lost peers."""
    will_restore: bool = False
    """Whether a committed plan restores a snapshot, so that the run needs nothing from the program's handlers."""
    is_urgent: bool = False
    """Whether any request to stop has given the workers no time."""
    thread: threading.Thread | None = None
    stopped_pids: set[int] = field(default_factory=set)
    """The pids of the workers for which the stop procedure has finished."""
    is_exiting: bool = False
    """Whether the stop is waiting for killed workers to release their memory."""
    exit_outcome: ExitOutcome = ExitOutcome.EXITED
    ended_ms: int | None = None


@dataclass(slots=True)
class _GenerationState:
    """The per-generation state of ``WorkerGroup``. Replaced as a whole, so no thread sees a mix of two generations."""

    number: int
    num_workers: int
    pause: PauseCoordinator
    restored_step: int = 0
    state: GroupState = GroupState.STARTING
    num_launched: int = 0
    awaiting_attach: set[WorkerProcess] = field(default_factory=set)
    """The workers whose training process has not been identified yet."""
    started_ms: int | None = None
    held_signal: Signalled | None = None
    has_run_succeeded: bool = False
    stop: _StopState = field(default_factory=_StopState)


class WorkerGroup:
    """The worker processes of this node, across all generations. Thread-safe.

    Args:
        context: The agent's shared state.
        store: The connection through which the journals of the outputs reach other hosts.
        token: The token that marks the environment of this agent's workers.
        fork_server: The fork server for warm starts, if any.
        on_message: Receives each worker message, after this class has handled it.
        on_error: Receives the exception that terminated a background thread.
        on_out_of_memory: Called when the kernel's OOM killer has killed one of this agent's processes.
        lmres_pids: Returns the pids of the lmres processes on this host, by display name.
        prepare_launch: Adapts each worker's command and environment to the code version.
    """

    def __init__(
        self,
        context: AgentContext,
        store: Store,
        *,
        token: str,
        fork_server: ForkServer | None,
        on_message: Callable[[WorkerProcess, messages.LinkMessage], None],
        on_error: Callable[[BaseException], None],
        on_out_of_memory: Callable[[], None] = lambda: None,
        lmres_pids: Callable[[], Mapping[str, int | None]] = lambda: {"agent": os.getpid()},
        prepare_launch: PrepareLaunch = unchanged_launch,
    ) -> None:
        self._context = context
        self._on_message = on_message
        self._on_error = on_error
        grace_s = explicit_shutdown_timeout_s()
        self.has_default_grace = grace_s is None and context.policy.workers.stop_grace_s == Workers().stop_grace_s
        self._grace_deadline_s = 0.0
        """The monotonic time before which no worker is killed, although the grace period has ended."""
        if grace_s is None:
            grace_s = context.policy.workers.stop_grace_s
        self._grace_s = grace_s
        self._lock = threading.Lock()
        self.is_wrapped = False
        """Whether the workers are wrappers, which is known once a descendant of a worker has completed a step."""
        self.succeeded_generation = 0
        """The latest generation in which all local workers succeeded, or 0."""
        self.are_peers_exiting = False
        """Whether the other nodes' workers exit as slowly. The control thread updates it while ``is_exiting``."""
        self._outputs = OutputGuard(context, store)
        self._prepare_code = prepare_launch
        self.monitor = WorkerMonitor(
            token=token,
            on_exit=self._on_worker_exit,
            on_report=self._on_worker_message,
            on_error=on_error,
            is_exit_visible=self._is_exit_visible,
            on_start=self._on_worker_start,
            prepare_env=bootstrap_env if context.attaches_to_workers else dict,
            prepare_launch=self._prepare_launch,
            fork_server=fork_server,
            is_stopping=lambda: self.stopping,
        )
        self._memory = WorkerMemoryMonitor(self.monitor.workers)
        self.faults = NodeFaults(
            context,
            self._memory,
            should_run=self._should_run,
            on_out_of_memory=on_out_of_memory,
            lmres_pids=lmres_pids,
        )
        pause = PauseCoordinator(context, self.monitor, generation=0, num_workers=0, restored_step=0)
        self._generation = _GenerationState(number=0, num_workers=0, pause=pause)
        self._user_checkpoints = UserCheckpointMonitor(context)
        self._device_memory = DeviceMemory()
        self._delivered_revision = 0
        self._has_announced_recovery = False
        self._stop_signal = signal.SIGTERM
        self._final_save_deadline_s = math.inf
        """The deadline for user checkpoints in any generation. Finite only if this agent must exit soon."""

    def start(self) -> None:
        self.monitor.start()
        start_thread("lmres-memory", self._memory.run, self._on_error)
        install(self.monitor)

    def close(self) -> None:
        uninstall(self.monitor)
        self._outputs.close()
        self.monitor.close()
        self.faults.close()
        self._memory.close()
        self._device_memory.close()

    def begin_generation(
        self,
        generation: int,
        num_workers: int,
        env: Mapping[str, str],
        *,
        restored: SnapshotKey | None = None,
        origin: int = 0,
    ) -> None:
        """Assign the next workers that torch starts to a new generation.

        Args:
            generation: The new generation.
            num_workers: The number of workers that torch will start on this node.
            env: Additional environment variables for the workers.
            restored: The snapshot that the workers restore, if any.
            origin: The origin of the snapshots that the workers will capture.
        """
        self.faults.begin_generation(generation, restored, origin)
        self._user_checkpoints.begin_generation()
        self._outputs.begin_generation()
        step = restored.step if restored is not None else 0
        pause = PauseCoordinator(self._context, self.monitor, generation, num_workers=num_workers, restored_step=step)
        with self._lock:
            for worker in self.monitor.workers():
                self._context.guardian.unregister(worker.pid)
            self._generation = _GenerationState(generation, num_workers, pause, restored_step=step)
        self.monitor.set_generation(generation, env)

    def _prepare_launch(self, command: Sequence[str], env: dict[str, str], local_rank: int) -> Sequence[str]:
        self._outputs.before_launch(command, env, is_wrapped=self.is_wrapped)
        return self._prepare_code(command, env, local_rank)

    # -- state of the current generation -------------------------------------------------------------------------------

    @property
    def generation(self) -> int:
        """The generation of the most recently started workers, or 0 before the first start."""
        return self._generation.number

    @property
    def current(self) -> tuple[WorkerProcess, ...]:
        """The workers of the current generation."""
        return self.monitor.workers(self.generation)

    @property
    def started_ms(self) -> int | None:
        """When all workers were running and their training processes were identified. None until then."""
        return self._generation.started_ms

    @property
    def stopped_ms(self) -> int | None:
        return self._generation.stop.ended_ms

    @property
    def stopping(self) -> bool:
        """Whether the workers have been asked to stop."""
        return self._generation.state >= GroupState.STOPPING

    @property
    def alive(self) -> bool:
        """Whether a worker still runs or is being stopped."""
        stop_thread = self._generation.stop.thread
        if stop_thread is not None and stop_thread.is_alive():
            return True
        return any(worker.exit_status() is None for worker in self.monitor.workers())

    @property
    def step(self) -> int | None:
        """The highest number of optimizer steps that a local worker has completed, or None if unknown."""
        return max((worker.progress.step for worker in self.current if worker.reported.attached), default=None)

    @property
    def has_failure(self) -> bool:
        """Whether a worker has failed, even if the failure is still hidden from torch."""
        return any(worker.failure_status or worker.exit_status() for worker in self.current)

    @property
    def has_stopped_early(self) -> bool:
        """Whether a worker left its training loop because of a time limit, before the training was complete."""
        return any(
            worker.has_left_loop and worker.reported.loop_end and worker.reported.loop_end.is_stopped
            for worker in self.current
        )

    @property
    def held_signal(self) -> Signalled | None:
        """The report of the latest signal whose delivery to the program a worker has deferred, if any."""
        return self._generation.held_signal

    @property
    def pause(self) -> PauseCoordinator:
        return self._generation.pause

    @property
    def reports(self) -> tuple[object, ...]:
        """The records to publish about user checkpoints, faults, deferred signals and pauses."""
        records = (*self._user_checkpoints.reports, *self.faults.reports, self.held_signal, self.pause.paused)
        return tuple(record for record in records if record is not None)

    @property
    def status_facts(self) -> dict[str, str]:
        """The workers' ``WorkerStatusEntry`` values, by name. Values that differ between ranks are joined."""
        values_by_name: dict[str, list[str]] = {}
        for worker in self.current:
            for name, value in worker.reported.status_entries.items():
                values_by_name.setdefault(sanitize_text(name), []).append(sanitize_text(value))
        return {name: "; ".join(dict.fromkeys(values)) for name, values in values_by_name.items()}

    def _should_run(self, worker: WorkerProcess) -> bool:
        current = self._generation
        return worker.identity.generation == current.number and current.state < GroupState.STOPPING

    # -- visibility of exit codes to torch -----------------------------------------------------------------------------

    def _is_exit_visible(self, worker: WorkerProcess, status: int) -> bool:
        current = self._generation
        if current.state is GroupState.HANDED_BACK or worker.identity.generation != current.number:
            return True
        return status == 0 and current.has_run_succeeded

    def expose_success(self) -> None:
        """Let torch see the exit code 0 of the workers. Call once the whole run has succeeded."""
        self._generation.has_run_succeeded = True

    def expose_exit_codes(self) -> None:
        """Let torch see all exit codes."""
        with self._lock:
            self._generation.state = GroupState.HANDED_BACK

    def record_success(self) -> None:
        """Record a success that only torch has observed, because the entry point is a function."""
        self.succeeded_generation = self.generation
        self._context.wake()

    # -- stopping -----------------------------------------------------------------------------------------------------

    def set_stop_signal(self, name: str) -> None:
        """Use the signal that the agent received for stopping the workers later, if torchrun would forward it."""
        if name in ("SIGINT", "SIGHUP", "SIGQUIT"):
            self._stop_signal = signal.Signals[name]

    def stop(self, *, generation: int | None = None, skip_grace: bool = False) -> None:
        """Begin stopping the workers in a background thread. ``alive`` becomes False once they are gone.

        Safe to call repeatedly. Workers of this generation that torch starts later are stopped too.

        Args:
            generation: If given, do nothing unless this is still the current generation.
            skip_grace: Give the workers no time to exit gracefully or to finish writing a checkpoint.
        """
        with self._lock:
            current = self._generation
            stop = current.stop
            if generation not in (None, current.number):
                return
            current.state = max(current.state, GroupState.STOPPING)
            stop.is_urgent = stop.is_urgent or skip_grace
            save_grace_s = 0.0 if skip_grace else self._context.policy.workers.save_grace_s
            stop.save_deadline_s = min(stop.save_deadline_s, time.monotonic() + save_grace_s)

            workers = tuple(worker for worker in self.monitor.workers() if worker.pid not in stop.stopped_pids)
            if not workers or (stop.thread is not None and stop.thread.is_alive()):
                return
            run_stop = functools.partial(self._stop, current, workers, skip_grace=skip_grace)
            stop.thread = threading.Thread(target=run_stop, name="lmres-stop", daemon=True)
            try:
                stop.thread.start()
                return
            except RuntimeError:  # The interpreter is shutting down and cannot start threads.
                stop.thread = None
        run_stop()

    def _stop(self, generation: _GenerationState, workers: tuple[WorkerProcess, ...], *, skip_grace: bool) -> None:
        try:
            self._await_error_handlers(generation, workers)
            report = self._terminate_processes(generation.stop, workers, skip_grace=skip_grace)
            for worker in workers:
                self._record_last_output(worker)  # Must happen before torch renames the log files.
            self._user_checkpoints.move_torn(workers)
            self._await_release(generation, workers, report)
        except BaseException as error:
            self._on_error(error)

        generation.stop.stopped_pids |= {worker.pid for worker in workers}
        generation.stop.ended_ms = now_ms()
        generation.stop.is_exiting = False
        generation.stop.thread = None
        # Torch may have started another worker in the meantime.
        self.stop(generation=generation.number, skip_grace=skip_grace)
        self._context.wake()

    def _await_error_handlers(self, generation: _GenerationState, workers: tuple[WorkerProcess, ...]) -> None:
        stop = generation.stop
        if stop.no_restore is None or stop.is_urgent:
            return
        deadline_s = stop.save_deadline_s
        if stop.no_restore.is_final:
            deadline_s = max(deadline_s, time.monotonic() + FINAL_TIMEOUT_S)
        await_error_handlers(
            workers,
            lambda: 0.0 if stop.is_urgent else min(deadline_s, self._final_save_deadline_s),
            has_dead_peer=stop.no_restore.has_dead_peer,
            restored_step=generation.restored_step,
        )

    def _terminate_processes(
        self, stop: _StopState, workers: tuple[WorkerProcess, ...], *, skip_grace: bool
    ) -> StopReport:
        """Wait for checkpoints and tracebacks in progress, signal the workers, and kill them after the grace period."""

        def wait_for_saves() -> None:
            await_saves(workers, lambda: min(stop.save_deadline_s, self._final_save_deadline_s))

        def wait_for_handlers() -> None:
            while time.monotonic() < self._grace_deadline_s and not stop.is_urgent and any(map(is_running, workers)):
                time.sleep(0.01)
            wait_for_saves()

        def is_running(worker: WorkerProcess) -> bool:
            return worker.exit_status() is None

        def is_printing_traceback(worker: WorkerProcess) -> bool:
            return worker.reported.failed and not worker.reported.awaits_release and is_running(worker)

        if self.succeeded_generation == self.generation and self._context.is_from_lmres_run:
            # Leave background processes such as an upload or an evaluation running, as the command does without lmres.
            return StopReport(stopped=tuple(worker.pid for worker in workers), killed=(), unkillable=())

        wait_for_saves()
        deadline_s = time.monotonic() + TRACEBACK_TIMEOUT_S
        while not skip_grace and any(map(is_printing_traceback, workers)) and time.monotonic() < deadline_s:
            time.sleep(0.01)

        for worker in workers:
            worker.release(will_restore=stop.will_restore)
        signalled_s = time.monotonic()
        report = stop_workers(
            workers,
            0.0 if skip_grace else self._grace_s,
            exempt_pid=self._context.guardian.pid or 0,
            on_grace_expired=wait_for_handlers,
            signum=self._stop_signal,
        )

        if report.killed and not skip_grace:
            log.warning(
                "workers did not exit within %.1f s after %s and were killed: pids %s",
                max(self._grace_s, self._grace_deadline_s - signalled_s),
                self._stop_signal.name,
                report.killed,
            )
        return report

    def _await_release(
        self, generation: _GenerationState, workers: tuple[WorkerProcess, ...], report: StopReport
    ) -> None:
        """Wait until the killed processes are gone and the GPUs are free. A training process may outlive its wrapper.

        Args:
            generation: The generation that is being stopped.
            workers: The workers that were stopped.
            report: The result of stopping them.
        """
        stop = generation.stop

        def may_restart() -> bool:
            return self._final_save_deadline_s == math.inf and not generation.has_run_succeeded

        def remaining_pids() -> list[int]:
            pids = {worker.pid for worker in workers if worker.exit_status() is None}
            if may_restart():
                pids.update(process.pid for process in killed if still_alive(process))
            return sorted(pids)

        def on_slow_release() -> None:
            stop.is_exiting = True

        if report.unkillable:
            killed = [process for process in map(read_process, report.unkillable) if process is not None]
            self.are_peers_exiting = False
            stop.is_exiting = True
            stop.exit_outcome = await_exits(remaining_pids, UNKILLABLE_AFTER_S, lambda: self.are_peers_exiting)
        if not self.unkillable:
            self._device_memory.await_free(GPU_RELEASE_TIMEOUT_S, may_restart, on_slow_release)

    @property
    def is_exiting(self) -> bool:
        """Whether killed workers are slow to release their memory, and the agent is still waiting for that."""
        return self._generation.stop.is_exiting

    @property
    def exit_outcome(self) -> ExitOutcome:
        """How the wait for the killed workers has ended."""
        return self._generation.stop.exit_outcome

    @property
    def unkillable(self) -> tuple[int, ...]:
        """The pids of the workers that still exist although the agent has given up waiting for their exit."""
        if self.exit_outcome is ExitOutcome.EXITED:
            return ()
        return tuple(worker.pid for worker in self.monitor.workers() if worker.exit_status() is None)

    def limit_stop_time(self, time_s: float) -> None:
        """Cap the wait for user checkpoints, so that a current or later stop can finish within ``time_s`` from now."""
        deadline_s = time.monotonic() + time_s - self._grace_s
        self._final_save_deadline_s = min(self._final_save_deadline_s, deadline_s)

    def extend_grace(self, time_s: float) -> None:
        """Let the workers handle the stop signal until ``time_s`` from now, unless the user has set a grace period."""
        if self.has_default_grace:
            self._grace_deadline_s = time.monotonic() + time_s

    def join_stop(self, timeout_s: float) -> None:
        """Wait for the workers to stop during the agent's shutdown. The timeout includes the policy's grace period."""
        self._grace_deadline_s = 0.0
        timeout_s += self._grace_s - self._context.policy.workers.stop_grace_s
        self.limit_stop_time(timeout_s - KILL_TIMEOUT_S)
        if (stop_thread := self._generation.stop.thread) is not None:
            stop_thread.join(timeout_s)

    def announce_recovery(self, *, is_coming: bool, is_committed: bool = False) -> None:
        """Tell the workers whether a snapshot is going to be restored, unless ``rule_out_recovery`` was called."""
        with self._lock:
            self._generation.stop.will_restore |= is_committed
            if self._generation.stop.no_restore is None and (is_coming or self._has_announced_recovery):
                self._has_announced_recovery = is_coming
                for worker in self.current:
                    worker.progress.announce_recovery(page.RECOVERY_COMING if is_coming else page.RECOVERY_UNKNOWN)

    def rule_out_recovery(self, no_restore: NoRestore, generation: int) -> None:
        """Let the program get the errors about lost peers, and handle them. Call before ``stop`` for ``generation``."""
        with self._lock:
            if generation == self.generation and not self._context.is_quorum_mode:
                self._generation.stop.no_restore = no_restore
                for worker in self.current:
                    worker.progress.announce_recovery(page.RECOVERY_NOT_COMING)

    def deliver_signals(self, revision: int) -> None:
        """Tell the workers to deliver their deferred signals to the program, once per ``SignalDelivery`` revision."""
        if revision != self._delivered_revision:  # a new store begins with low revisions
            self._delivered_revision = revision
            for worker in self.current:
                worker.progress.deliver_signals(revision)

    # -- worker messages and exits -------------------------------------------------------------------------------------

    def _on_worker_start(self, worker: WorkerProcess) -> None:
        self._context.guardian.register(worker.pid)
        self.pause.on_worker_start(worker)
        if self.stopping:
            self.stop()  # A newer plan arrived while torch was starting this generation.
        if worker.pipe.attach_listener is not None and (self.is_wrapped or not is_from_torchrun(worker.args)):
            self._generation.awaiting_attach.add(worker)
        self._generation.num_launched += 1
        self._check_all_started()

    def _check_all_started(self, resolved: WorkerProcess | None = None) -> None:
        """Enter ``RUNNING`` once all workers are launched and their training pids, which events report, are known."""
        current = self._generation
        current.awaiting_attach -= {resolved}
        if current.started_ms is None and not current.awaiting_attach and current.num_launched == current.num_workers:
            current.started_ms = now_ms()
            with self._lock:
                current.state = max(current.state, GroupState.RUNNING)
            self._context.wake()

    def _on_worker_message(self, worker: WorkerProcess, message: messages.LinkMessage) -> None:
        """Dispatch a worker's message. Runs in the worker monitor's thread."""
        generation = worker.identity.generation
        rank = worker.identity.rank
        last_signal = worker.reported.signal
        worker.reported.record(message)
        match message:
            case AttachResolved():
                self._check_all_started(worker)
            case DescendantAttached():
                self._context.events.emit(
                    "worker_attached",
                    generation,
                    rank=rank,
                    pid=worker.training_pid,
                    wrapper_pid=worker.pid,
                    command=message.command,
                )
            case messages.FirstStep():
                self.faults.record_cold_start()
                self._memory.on_first_step()
                self._outputs.on_first_step(rank)
                if worker.attached is not None:
                    self.is_wrapped = True
            case messages.NoteWritten() | messages.SnapshotTaken():
                self._outputs.publish_soon()
            case messages.AbortBuffer():
                try:
                    worker.open_abort_message(message.fd)
                except OSError as error:
                    log.info(
                        "if rank %d aborts, its error message may be missing from the failure report: %s",
                        rank,
                        error,
                        extra=rank_log_extra(generation, rank),
                    )
            case messages.PauseAnswer() | messages.PauseTimedOut():
                self.pause.on_worker_reply(worker, message)
            case messages.ProtectionLost():
                self.pause.update()
            case messages.NotFinite(may_recover=False):
                self.faults.on_nonfinite(worker, message.step)
            case messages.NumericalFaultDetected() if self._should_run(worker):
                self.faults.on_numerical_fault(worker, message)
            case messages.FaultDetected() if self._should_run(worker):
                self.faults.on_detected(worker, message)
            case messages.ReplicasDiverged() if self._should_run(worker):
                self.faults.on_replica_mismatch(worker, message, self.current)
            case messages.GotSignal() if self._should_run(worker):
                if message.name != last_signal and message.name.startswith("SIG"):
                    log.info("rank %d received %s", rank, message.name, extra=rank_log_extra(generation, rank))
                if message.is_held:
                    self._record_held_signal(message.name)
            case messages.Crashed(is_early=False):
                self.faults.on_crash(worker, message)
            case messages.AwaitingRelease():
                self._record_last_output(worker)
        self._user_checkpoints.on_worker_message(message)
        self._on_message(worker, message)

    def _record_held_signal(self, name: str) -> None:
        current = self._generation
        me = self._context.me
        number = 1
        if current.held_signal is not None:
            number = current.held_signal.number + 1
        current.held_signal = Signalled(
            generation=current.number, node_id=me.node_id, incarnation=me.incarnation, number=number, name=name
        )
        self._context.wake()

    def _on_worker_exit(self, worker: WorkerProcess, status: int, at_ms: int) -> None:
        current = self._generation
        if worker.identity.generation != current.number:
            return
        worker.reported.record_exit(status)
        self.faults.on_exit(worker, status, at_ms)
        if status == 0 and worker in current.awaiting_attach and not (worker.reported.attached or self.stopping):
            reason = f"the worker exited before a training process attached. {ATTACH_REQUIREMENTS}"
            self._on_worker_message(worker, not_attached_message(worker, reason))
        self._check_all_started(worker)
        if status != 0:
            self._record_last_output(worker)

        succeeded_workers = list(filter(self._has_succeeded, self.current))
        if len(succeeded_workers) == current.num_workers and self._should_run(worker):
            self.succeeded_generation = current.number
        self._context.wake()

    def _has_succeeded(self, worker: WorkerProcess) -> bool:
        exited_cleanly = worker.reported.has_exited and worker.exit_status() == 0 and not worker.reported.signal
        return exited_cleanly and not self.faults.has_skipped_training(worker)

    def _record_last_output(self, worker: WorkerProcess) -> None:
        if not self._generation.has_run_succeeded:
            self.faults.record_last_output(worker)
