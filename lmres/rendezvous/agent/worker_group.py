"""The workers of this node: turn their exits into evidence, hide exit codes from torch, stop the workers.

torch polls the workers' exit codes and acts on them at once. So ``WorkerGroup`` hides each exit code until the plan has
decided:

- A failure is shown to torch only on the node that the plan charges with it, where it uses up one of
  ``--max-restarts``. On all other nodes the workers restart as after a change of membership, which uses up nothing.
- A success is shown when all slots have succeeded. Until then a crash on another node can still restart this one.
- Exit code 0 after a signal is no success, unless the training has reached its end since.

If the thread that decides dies, the workers are stopped and the agent ends.
"""

from __future__ import annotations

import logging
import math
import signal
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from lmres.errors import ExitCode
from lmres.link import messages
from lmres.link.environment import bootstrap_env
from lmres.link.modules import unpack
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.agent.own_checkpoints import OwnCheckpoints
from lmres.rendezvous.agent.pause import PauseCoordinator
from lmres.rendezvous.agent.rank_lines import of_rank
from lmres.rendezvous.protocol.plan import Cause, ExceptionInfo
from lmres.rendezvous.protocol.planner.corruption import charge_of_replica
from lmres.rendezvous.protocol.records import Banned, Evidence, LastOutput, Paused, Signalled
from lmres.rendezvous.workers import patch
from lmres.rendezvous.workers.admission import WHO_ATTACHES, AttachedBelow, Settled, not_attached
from lmres.rendezvous.workers.device_memory import DeviceMemory
from lmres.rendezvous.workers.memory_watch import MemoryWatch
from lmres.rendezvous.workers.monitor import WorkerMonitor
from lmres.rendezvous.workers.output import MAX_CHARS, MAX_LINES, LastWords, last_lines, last_progress, last_text
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import read_process, wait_gone
from lmres.rendezvous.workers.saving import await_saves
from lmres.rendezvous.workers.shutdown_timeout import given_shutdown_timeout_s
from lmres.rendezvous.workers.stop import KILL_S, StopReport, stop_workers
from lmres.rendezvous.workers.warm_fit import is_from_torchrun
from lmres.rendezvous.workers.warm_start import ForkServer
from lmres.scout.evidence import (
    ABORT_TYPE,
    FaultFinding,
    abort_message,
    classify_exception,
    classify_exit,
    killed_loader,
    may_be_out_of_memory,
)
from lmres.scout.health.probes.oom import OomWatch

log = logging.getLogger("lmres")

MAX_ALIKE = 16
"""Limit of evidence of one kind about one worker in a generation; more is dropped."""
TRACEBACK_S = 1.0
"""How long a failed worker may take to print its traceback before it is stopped."""
HIDDEN_SIGNAL = "killed by a signal (a wrapper hides which)"
UNKILLABLE_S = 30.0
RELEASE_S = 30.0
"""How long new workers wait for killed processes to end and for their GPU memory."""
LAST_STEP_MS = 10_000
SUSPECT_STEPS = 10
"""If parameters become NaN or infinite within this many steps after a restore, the restored state is blamed."""


class WorkerGroup:
    """Owned by the node; its methods may be called from any thread."""

    def __init__(
        self,
        context: AgentContext,
        *,
        token: str,
        forks: ForkServer | None,
        on_note: Callable[[WorkerProcess, messages.LinkMessage], None],
        on_error: Callable[[BaseException], None],
        on_out_of_memory: Callable[[], None] = lambda: None,
    ) -> None:
        """``token``: marks the workers' environment. ``forks``: forks workers that start warm.

        ``on_note`` receives each report of a worker. ``on_out_of_memory`` is called when the kernel has killed a
        process of this agent to free memory.
        """
        self._context = context
        given_s = given_shutdown_timeout_s()
        self._grace_s = context.policy.workers.stop_grace_s if given_s is None else given_s
        self.is_wrapped = False
        """Whether a process below a worker has ever made a step."""
        self.modules: frozenset[str] = frozenset()
        """What the workers have imported."""
        self._unsettled: set[WorkerProcess] = set()
        """Workers of which it is not known yet which process trains."""
        self._forks = forks
        self._on_note = on_note
        self._on_out_of_memory = on_out_of_memory
        self._lock = threading.Lock()
        self.monitor = WorkerMonitor(
            token=token,
            on_exit=self._exited,
            on_report=self._reported,
            on_error=on_error,
            gate=self._gate,
            on_start=self._started,
            prepare_env=bootstrap_env if context.attach else None,
            forks=forks,
        )
        self._pause_coordinator = PauseCoordinator(context, lock=self._lock, monitor=self.monitor)
        self._on_error = on_error
        self._oom = OomWatch()
        self._memory = MemoryWatch(self.monitor.workers, on_error)
        self._device_memory = DeviceMemory()
        self.generation = 0
        self.started_ms: int | None = None
        self.stopped_ms: int | None = None
        self._first_began_ms = self._cold_start_ms = 0
        self.succeeded = 0
        self.faults: tuple[Evidence, ...] = ()
        self.banned: tuple[Banned, ...] = ()
        self.signalled: Signalled | None = None
        self.safe_step = 0
        """The step at the end of a loop, once all ranks of this generation have captured it."""
        self._delivered = 0
        self._own_checkpoints = OwnCheckpoints(context)
        self._output: LastOutput | None = None
        self._output_generation = 0
        self._restored: tuple[int, int] | None = None
        self._origin = 0
        self._expected = self._launched = 0
        self._muted: set[tuple[Any, ...]] = set()
        """Kinds of evidence that have reached ``MAX_ALIKE``."""
        self._stopper: threading.Thread | None = None
        self._stopping = False
        self._cleaned: set[int] = set()
        self._killed_s: float | None = None
        self._saves_end_s = math.inf
        """When the wait for checkpoints of the program ends, in this generation."""
        self._last_saves_end_s = math.inf
        """The same for all generations, if this agent must end soon."""
        self._open = False
        self._success_shown = False

    @property
    def facts(self) -> tuple[object, ...]:
        """Records for the other agents. Banned states come first, so that no plan restores a state that caused a
        failure."""
        others = (fact for fact in (self.signalled, self.paused, self._output) if fact is not None)
        return (*self.banned, *self._own_checkpoints.facts, *filter(self._is_due, self.faults), *others)

    def _is_due(self, evidence: Evidence) -> bool:
        """A failure after the loop waits until the last step is safe. Its report would freeze the vaults of ranks that
        are still capturing that step."""
        cause, safe = evidence.cause, max(self.safe_step, self._restored[0] if self._restored is not None else 0)
        return not cause.after_loop or (cause.step or 0) <= safe or now_ms() - evidence.at_ms > LAST_STEP_MS

    @property
    def paused(self) -> Paused | None:
        """The workers' answer to a request to stop at a step; None without a request."""
        return self._pause_coordinator.paused

    def start(self) -> None:
        if self._forks is not None:
            self._forks.start()
        self.monitor.start()
        self._memory.start()
        patch.install(self.monitor)

    def close(self) -> None:
        patch.uninstall(self.monitor)
        self.monitor.close()
        if self._forks is not None:
            self._forks.close()
        self._oom.close()
        self._memory.close()
        self._device_memory.close()

    def why_killed(self, pid: int) -> str:
        """Return the evidence that the kernel killed a process of this agent to free memory, or an empty string."""
        why = self._oom.cause(pid)
        if why:
            self._on_out_of_memory()
        return why

    # -- a generation -------------------------------------------------------------------------------------------------

    def begin(
        self,
        generation: int,
        expected: int,
        env: Mapping[str, str],
        *,
        restored: tuple[int, int] | None = None,
        origin: int = 0,
    ) -> None:
        """Count the next ``expected`` workers that torch starts as workers of ``generation``.

        ``restored``: step and origin of the state that they restore, None if they start from step 0. ``origin``: origin
        of the states that they capture.
        """
        self._first_began_ms = self._first_began_ms or now_ms()
        self._oom.renew()
        self._own_checkpoints.begin()
        with self._lock:
            for worker in self.monitor.workers():
                self._context.guardian.unregister(worker.pid)
            self.started_ms = self.stopped_ms = self._killed_s = None
            self._muted, self._cleaned, self._unsettled = set(), set(), set()
            self._stopping = self._open = self._success_shown = False
            self._stopper, self._saves_end_s, self.signalled = None, math.inf, None
            self._pause_coordinator.begin(generation, expected=expected, restored_step=restored[0] if restored else 0)
            # The number is set last: a thread that reads the new number must not find data of the old generation.
            self._expected, self._launched, self.safe_step = expected, 0, 0
            self._restored, self._origin = restored, origin
            self.generation = generation
        self.monitor.set_generation(generation, env)

    def pids(self) -> dict[int, int]:
        """Return the pids of the processes that train in the newest generation, by local rank."""
        return {w.place.local_rank: w.training_pid for w in self.monitor.workers(self.generation)}

    @property
    def alive(self) -> bool:
        """Whether a worker still runs or is being stopped."""
        stopper = self._stopper
        if stopper is not None and stopper.is_alive():
            return True
        return any(w.exit_status() is None for w in self.monitor.workers())

    @property
    def stopping(self) -> bool:
        """Whether the workers have been asked to end."""
        return self._stopping

    @property
    def step(self) -> int | None:
        """The highest number of optimizer steps completed by a worker here in this generation; None if unknown."""
        steps = [w.progress.step for w in self.monitor.workers(self.generation) if w.reported.attached]
        return max(steps, default=None)

    @property
    def has_failure(self) -> bool:
        """Whether a worker has failed, even if torch can not see it yet."""
        return any(w.failure or w.exit_status() for w in self.monitor.workers(self.generation))

    # -- the gate -----------------------------------------------------------------------------------------------------

    def _gate(self, worker: WorkerProcess, status: int) -> bool:
        """Return whether torch may see this exit code now."""
        if self._open or worker.place.generation != self.generation:
            return True
        return status == 0 and self._success_shown

    def show_success(self) -> None:
        """Let torch see that the workers have succeeded, because the whole run has."""
        self._success_shown = True

    def open_gate(self) -> None:
        """Let torch see all exit codes."""
        self._open = True

    # -- stopping -----------------------------------------------------------------------------------------------------

    def stop(self, *, generation: int | None = None, at_once: bool = False) -> None:
        """Start to stop the workers, in a separate thread. ``alive`` is False when they are gone.

        May be called again at any time. Workers that torch starts later are stopped too. With ``generation``, do
        nothing if a newer generation has begun. ``at_once``: they get no time to end by themselves.
        Otherwise a worker that is writing a checkpoint may finish it first.
        """
        with self._lock:
            if generation is not None and generation != self.generation:
                return
            self._stopping = True
            save_s = 0.0 if at_once else self._context.policy.workers.save_grace_s
            self._saves_end_s = min(self._saves_end_s, time.monotonic() + save_s)
            workers = tuple(w for w in self.monitor.workers() if w.pid not in self._cleaned)
            if not workers or (self._stopper is not None and self._stopper.is_alive()):
                return
            self._stopper = threading.Thread(target=self._stop, args=(workers, at_once), name="lmres-stop", daemon=True)
            try:
                self._stopper.start()
                return
            except RuntimeError:  # the interpreter is shutting down and can not start threads
                self._stopper = None
        self._stop(workers, at_once)

    def _stop(self, workers: tuple[WorkerProcess, ...], at_once: bool) -> None:
        generation = self.generation

        def let_saves_end() -> None:
            await_saves(workers, lambda: min(self._saves_end_s, self._last_saves_end_s))

        try:
            let_saves_end()
            _wait_until(lambda: at_once or not any(_is_printing(w) for w in workers), TRACEBACK_S)
            for worker in workers:
                worker.release()
            guardian = self._context.guardian.pid
            grace_s = 0.0 if at_once else self._grace_s
            spare = [guardian] if guardian is not None else []
            report: StopReport = stop_workers(
                workers,
                grace_s,
                spare=spare,
                wrapped=[w.attached.pid for w in workers if w.attached is not None and not w.attached.has_ended],
                on_told=lambda: self._release_pause(workers),
                on_late=let_saves_end,
            )
            if report.killed and not at_once:
                log.warning(
                    "workers did not end within %.1f s after SIGTERM and were killed: %s", grace_s, report.killed
                )
            if report.unkillable:
                log.error(
                    "workers are still running after SIGKILL: %s; waiting for up to %.0f s",
                    report.unkillable,
                    UNKILLABLE_S,
                )
                self._killed_s = self._killed_s or time.monotonic()
            for worker in workers:
                self._keep_output(worker)  # before torch renames the logs
            self._own_checkpoints.move_torn(workers)
            self._await_release(report)
        except BaseException as error:
            self._on_error(error)
        self._cleaned |= {w.pid for w in workers}
        self.stopped_ms = now_ms()
        self._stopper = None
        if self._stopping:  # torch may have started another worker meanwhile
            self.stop(generation=generation, at_once=at_once)
        self._context.poke()

    def _await_release(self, report: StopReport) -> None:
        """Wait until the next workers can have the GPUs. A killed process below a wrapper may outlast its wrapper."""

        def has_next() -> bool:
            return self._last_saves_end_s == math.inf and not self._success_shown

        end_s = time.monotonic() + RELEASE_S
        left = [process for process in map(read_process, report.unkillable) if process is not None]
        while left and has_next() and time.monotonic() < end_s:
            left = wait_gone(left, 0.1)
        self._device_memory.await_free(max(0.0, end_s - time.monotonic()), has_next)

    @staticmethod
    def _release_pause(workers: tuple[WorkerProcess, ...]) -> None:
        """Let paused workers run: a program may react to SIGTERM at its next step, for example to save a checkpoint."""
        for worker in workers:
            worker.progress.pause(0)

    @property
    def unkillable(self) -> tuple[int, ...]:
        """Workers that still run long after SIGKILL. A large process may need many seconds to free its memory."""
        if self._killed_s is None or time.monotonic() - self._killed_s < UNKILLABLE_S:
            return ()
        return tuple(w.pid for w in self.monitor.workers() if w.exit_status() is None)

    def end_within(self, time_s: float) -> None:
        """Shorten the wait for checkpoints, now or later, so that a stop can be over within this time from now."""
        end_s = time.monotonic() + time_s - self._grace_s
        self._last_saves_end_s = min(self._last_saves_end_s, end_s)

    def join_stop(self, timeout_s: float) -> None:
        """Wait for the stop, because this agent ends. ``timeout_s`` includes the policy's grace period."""
        timeout_s += self._grace_s - self._context.policy.workers.stop_grace_s
        self.end_within(timeout_s - KILL_S)
        stopper = self._stopper
        if stopper is not None:
            stopper.join(timeout_s)

    def pause(self, step: int | None, *, generation: int, ahead: bool = False, beyond: int = 0) -> None:
        """Ask the workers to stop at the boundary of ``step``, or to continue (None). See ``PauseCoordinator``."""
        self._pause_coordinator.request(step, generation=generation, ahead=ahead, beyond=beyond)

    def deliver_signals(self, revision: int) -> None:
        """Let the programs have the signals that the workers hold back. ``revision``: that of the ``Delivery``."""
        if revision > self._delivered:
            self._delivered = revision
            for worker in self.monitor.workers(self.generation):
                worker.progress.deliver(revision)

    # -- reports and exits of workers ----------------------------------------------------------------------------------

    def _started(self, worker: WorkerProcess) -> None:
        self._context.guardian.register(worker.pid)
        self._pause_coordinator.tell(worker)
        if self._stopping:
            self.stop()  # a newer plan arrived while torch was starting this generation
        if worker.entrance is not None and (self.is_wrapped or not is_from_torchrun(worker.args)):
            self._unsettled.add(worker)
        self._launched += 1
        self._note_started()

    def _note_started(self, settled: WorkerProcess | None = None) -> None:
        """Set ``started_ms`` once all workers run and the processes that train are known, because events name them."""
        self._unsettled -= {settled}
        if self.started_ms is None and not self._unsettled and self._launched == self._expected:
            self.started_ms = now_ms()
            self._context.poke()

    def _reported(self, worker: WorkerProcess, message: messages.LinkMessage) -> None:
        reported = worker.reported
        match message:
            case messages.Attached():
                reported.attached = True
            case Settled():
                self._note_started(worker)
            case AttachedBelow():
                fields = {"pid": worker.training_pid, "wrapper_pid": worker.pid, "command": message.command}
                self._context.events.emit("worker_attached", worker.place.generation, rank=worker.place.rank, **fields)
            case messages.Modules() if not self.is_wrapped:  # a wrapper may use another Python
                names = unpack(message.packed)
                self.modules = self.modules.union(names)
                if self._forks is not None and self._forks.learn(names):
                    self._forks.refill()
            case messages.FirstStep():
                reported.stepped = True
                self._note_cold_start()
                self.is_wrapped |= worker.attached is not None
                if self._forks is not None and not self.is_wrapped:  # the processor is free for imports now
                    self._forks.refill()
            case messages.KeptOpen():
                reported.kept_open = message.checksums
            case messages.AbortBuffer():
                _open_last_words(worker, message.fd)
            case messages.WatchStatus():
                reported.unwatched = "" if message.armed else message.reason[:500] or "unknown"
                if message.signal and message.stacks_fd >= 0:
                    reported.stacks = message.signal, message.stacks_fd
            case messages.Seeks():
                reported.seeks = True
            case messages.StateLoaded():
                reported.restore_bytes = message.bytes
            case messages.Holding():
                reported.holding = True
                self._keep_output(worker)
            case messages.PauseAnswer() | messages.PauseLeft():
                self._pause_coordinator.worker_answered(worker, message)
            case messages.ProtectionLost():
                self._pause_coordinator.protection_lost(worker)
            case messages.Crashed(is_early=False):
                self._ban_unreadable(message)
                self._exception(worker, message)
            case messages.NotFinite():
                self._ban_nonfinite(worker, message.step)
            case messages.Difference():
                self._differs(worker, message)
        self._note_ending(worker, message)
        self._own_checkpoints.reported(worker, message)
        self._on_note(worker, message)

    def _note_ending(self, worker: WorkerProcess, message: messages.LinkMessage) -> None:
        reported = worker.reported
        match message:
            case messages.GotSignal():
                self._signalled(worker, message.name, is_held=message.is_held)
            case messages.SignalsSurvived():
                reported.signal = ""
            case messages.LoopEnded():
                reported.loop_ended_at, reported.has_stopped_itself = message.step, message.is_stopped

    def _signalled(self, worker: WorkerProcess, name: str, *, is_held: bool) -> None:
        if self._stopping or worker.place.generation != self.generation:
            return
        if name != worker.reported.signal and name.startswith("SIG"):
            rank = worker.place.rank
            log.info("rank %d has received %s", rank, name, extra=of_rank(self.generation, rank))
        worker.reported.signal = name
        if is_held:
            me, number = self._context.me, self.signalled.number + 1 if self.signalled is not None else 1
            self.signalled = Signalled(
                generation=self.generation, node_id=me.node_id, incarnation=me.incarnation, number=number, name=name
            )
            self._context.poke()

    def _differs(self, worker: WorkerProcess, found: messages.Difference) -> None:
        place = worker.place
        if self._stopping or place.generation != self.generation:
            return
        try:
            charge = charge_of_replica(
                found, self._context.me, rank=place.rank, local_rank=place.local_rank, pid=worker.training_pid
            )
        except ValueError as error:
            log.warning("rank %d has reported a difference that cannot be read: %s", place.rank, error)
            return
        worker.reported.failed |= found.leaves  # its exit is no second fault
        for each in self.monitor.workers(place.generation):
            each.reported.is_left_out |= found.leaves
        more = {"reaction": charge.reaction, "evict": charge.evict, "attributed": charge.attributed}
        self.add_evidence(charge.cause, "primary", now_ms(), generation=place.generation, **more)

    def _ban_unreadable(self, message: messages.Crashed) -> None:
        restored = self._restored
        if restored is not None and not self._stopping and message.type == "lmres.errors.StateError":
            reason = f"it could not be restored completely: {message.message[:500]}"
            self._ban([restored], reason, logging.DEBUG)  # the fault and the next plan say so

    def _ban_nonfinite(self, worker: WorkerProcess, step: int) -> None:
        """Ban the restored state, which is the likely cause, and the states captured since, which derive from it."""
        restored = self._restored
        if restored is not None and 0 < step - restored[0] <= SUSPECT_STEPS:
            since = [(s, self._origin) for s in range(restored[0] + 1, step + 1)]
            reason = f"parameters of rank {worker.place.rank} were not finite at step {step}, soon after a restore"
            self._ban([restored, *since], reason)

    def _ban(self, keys: list[tuple[int, int]], reason: str, level: int = logging.WARNING) -> None:
        with self._lock:
            known = {(b.step, b.origin) for b in self.banned}
            new = tuple(Banned(step=s, origin=o, reason=reason) for s, o in keys if (s, o) not in known)
            self.banned = (*self.banned, *new)
        if new:
            log.log(
                level,
                "the state of step %d and later states derived from it will not be restored again: %s",
                keys[0][0],
                reason,
            )
            self._context.poke()

    def _exception(self, worker: WorkerProcess, message: messages.Crashed) -> None:
        type_name, text = message.type.removeprefix("builtins.")[:300], message.message[:4000]
        last = tuple(line[:MAX_CHARS] for line in message.last_lines[-MAX_LINES:])
        info = ExceptionInfo(type_name=type_name, message=text, last_lines=last)
        worker.reported.failed = True
        loader = killed_loader(text)
        why = self.why_killed(loader) if loader is not None else ""
        finding = classify_exception(type_name=type_name, message=text, out_of_memory=why)
        self._add_fault(worker, finding, 1, message.monotonic_ms, info)

    def _exited(self, worker: WorkerProcess, status: int, at_ms: int) -> None:
        if worker.place.generation != self.generation:
            return
        worker.reported.has_exited = True
        worker.reported.failed |= worker.reported.is_left_out and status == ExitCode.INFRASTRUCTURE_LOST
        if status != 0 and not worker.reported.failed and (message := _abort_message(worker, status)):
            info = ExceptionInfo(type_name=ABORT_TYPE, message=message, last_lines=last_lines(worker.logs))
            self._add_fault(worker, classify_exception(type_name=ABORT_TYPE, message=message), status, at_ms, info)
        elif status != 0 and not worker.reported.failed:
            why = self.why_killed(worker.training_pid) if may_be_out_of_memory(status) else ""
            finding = classify_exit(status, out_of_memory=why)
            if not why and (failed := worker.failed_process()) is not None and failed.is_signal_hidden:
                finding = replace(finding, weight="ambiguous", detail=HIDDEN_SIGNAL)  # it may be the abort of a victim
            self._add_fault(worker, finding, status, at_ms, last_lines(worker.logs))
        elif status == 0 and worker.reported.signal and not worker.reported.failed:
            detail = f"{worker.reported.signal} has interrupted the training (exit code 0)"
            finding = FaultFinding(failure_class="process_crash", weight="primary", detail=detail)
            self._add_fault(worker, finding, status, at_ms, last_lines(worker.logs))
        if status == 0 and worker in self._unsettled and not (worker.reported.attached or self._stopping):
            self._reported(worker, not_attached(worker, f"the worker has ended without one. {WHO_ATTACHES}"))
        self._note_started(worker)
        if status != 0:
            self._keep_output(worker)
        ends = [
            (w.exit_status(), w.reported.signal, w.reported.has_exited) for w in self.monitor.workers(self.generation)
        ]
        if ends == [(0, "", True)] * self._expected and not self._stopping:
            self.succeeded = self.generation
        self._context.poke()

    @property
    def have_stopped_themselves(self) -> bool:
        reports = ((each.reported, each.progress.step) for each in self.monitor.workers(self.generation))
        return any(each.has_stopped_itself and each.loop_ended_at == step for each, step in reports)

    def _keep_output(self, worker: WorkerProcess) -> None:
        """Keep what rank 0 printed last, once in a generation that fails.

        This is done when rank 0 ends, because the next plan may come much later, or when it is stopped.
        """
        generation = worker.place.generation
        with self._lock:
            if worker.place.rank != 0 or generation <= self._output_generation or self._success_shown:
                return
            self._output_generation = generation
        lines = last_progress(worker.logs, has_traceback=worker.reported.failed)
        if lines:
            me = self._context.me
            self._output = LastOutput(
                generation=generation, node_id=me.node_id, incarnation=me.incarnation, lines=lines
            )
            self._context.events.emit("last_output", generation, rank=0, lines=lines)
            self._context.poke()

    def _add_fault(
        self,
        worker: WorkerProcess,
        finding: FaultFinding,
        status: int,
        at_ms: int,
        found: ExceptionInfo | tuple[str, ...],
    ) -> None:
        """``found``: the exception, or the last lines that the worker printed."""
        if self._stopping or self._open or worker.place.generation != self.generation:
            return  # the exit was requested, so it is no fault
        me = self._context.me
        cause = Cause(
            failure_class=finding.failure_class,
            node_id=me.node_id,
            incarnation=me.incarnation,
            host=me.host,
            detail=finding.detail,
            rank=worker.place.rank if finding.blames else None,
            local_rank=worker.place.local_rank if finding.blames else None,
            pid=worker.training_pid,
            exit_status=status,
            exception=found if isinstance(found, ExceptionInfo) else None,
            output=found if isinstance(found, tuple) else (),
            step=worker.progress.step if worker.reported.attached else None,
            detect_ms=max(0, now_ms() - at_ms),
            on_way_back=self._restored is not None and not worker.reported.stepped,
            in_set_up=status > 0 and self._is_in_set_up(worker),
            after_loop=worker.reported.loop_ended_at == worker.progress.step,
            cold_start_ms=self._note_cold_start(),
        )
        self.add_evidence(self._memory.explained(worker, cause), finding.weight, at_ms)

    def _note_cold_start(self) -> int:
        self._cold_start_ms = self._cold_start_ms or now_ms() - self._first_began_ms
        return self._cold_start_ms

    def _is_in_set_up(self, worker: WorkerProcess) -> bool:
        """Return whether the first forward is known not to have begun. Only a watched worker marks it."""
        page = worker.progress.look(worker.training_pid) if self._context.policy.detection.enabled else None
        return page is not None and not (page.in_loop or worker.reported.seeks or worker.reported.stepped)

    def add_evidence(
        self, cause: Cause, weight: Any, at_ms: int, *, generation: int | None = None, **more: Any
    ) -> None:
        """Store evidence, which the next round sends. ``generation``: by default that of the workers. ``more``: further
        fields of ``Evidence``."""
        me = self._context.me
        with self._lock:
            evidence = Evidence(
                generation=self.generation if generation is None else generation,
                reporter=me.node_id,
                incarnation=me.incarnation,
                weight=weight,
                cause=cause,
                boot_id=me.boot_id,
                at_ms=at_ms,
                number=len(self.faults),
                **more,
            )
            kind = _kind(evidence)
            if sum(_kind(e) == kind for e in self.faults) >= MAX_ALIKE:
                is_new = kind not in self._muted
                self._muted.add(kind)
            else:
                is_new = False
                self.faults = (*self.faults, evidence)
        if is_new:
            log.warning(
                "reported %d times in this generation, further reports are dropped: %s", MAX_ALIKE, cause.headline()
            )
        self._context.poke()


def _kind(e: Evidence) -> tuple[Any, ...]:
    """Return the key under which evidence is counted for ``MAX_ALIKE``, separate for each worker and failure."""
    cause = e.cause
    return e.generation, e.reaction, cause.failure_class, cause.node_id, cause.rank, cause.pid


def _abort_message(worker: WorkerProcess, status: int) -> str:
    """Return the error of a GPU or of NCCL that has aborted this worker, or an empty string."""
    failed, words = worker.failed_process(), worker.reported.last_words
    if status not in (-signal.SIGABRT, 128 + signal.SIGABRT) and not (failed is not None and failed.is_signal_hidden):
        return ""
    return (abort_message(words.read() if words is not None else "") or abort_message(last_text(worker.logs)))[:4000]


def _is_printing(worker: WorkerProcess) -> bool:
    """Return whether a failed worker is still printing its traceback."""
    return worker.reported.failed and not worker.reported.holding and worker.exit_status() is None


def _open_last_words(worker: WorkerProcess, fd: int) -> None:
    try:
        worker.reported.last_words = LastWords(worker.training_pid, fd)
    except OSError as error:
        text = "if rank %d aborts, its message will not be known: %s"
        log.info(text, worker.place.rank, error, extra=of_rank(worker.place.generation, worker.place.rank))


def _wait_until(condition: Callable[[], bool], timeout_s: float) -> None:
    end = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < end:
        time.sleep(0.01)


def now_ms() -> int:
    """Return the milliseconds of CLOCK_MONOTONIC."""
    return time.monotonic_ns() // 1_000_000
