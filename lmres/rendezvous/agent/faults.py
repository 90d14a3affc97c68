"""Convert the faults of this node's workers into reports: evidence, banned snapshots, and rank 0's last output.

``lmres.scout.evidence`` classifies exceptions and exit statuses. The detectors also submit their evidence here.
"""

from __future__ import annotations

import logging
import signal
import threading
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from typing import Literal

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.link.messages import Crashed, FaultDetected, NumericalFault, NumericalFaultDetected, ReplicasDiverged
from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.rendezvous.protocol.plan import Cause, ExceptionInfo, Plan
from lmres.rendezvous.protocol.planner.corruption import CorruptionEvidence, evidence_from_worker
from lmres.rendezvous.protocol.planner.fallback import VERIFICATION_FAILED
from lmres.rendezvous.protocol.records import Banned, Evidence, LastOutput
from lmres.rendezvous.workers.output import MAX_CHARS, MAX_LINES, last_lines, last_progress, log_tail
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import ProcessInfo, scan_processes, with_descendants
from lmres.scout.device_errors import PEER_TIMEOUT, classify_device_error
from lmres.scout.evidence import (
    ABORT_TYPE,
    LMRES_MEMORY_MARKER,
    STATE_TYPES,
    FaultFinding,
    abort_message,
    classify_exception,
    classify_exit,
    killed_loader_pid,
    may_be_out_of_memory,
)
from lmres.scout.failures import FAILURE_CLASSES
from lmres.scout.health.probes.oom import OomKillDetector
from lmres.scout.leaks import MemoryHistory
from lmres.system.formatting import format_bytes
from lmres.system.process_memory import anonymous_bytes, segment_bytes

log = logging.getLogger("lmres")

MAX_SIMILAR_EVIDENCE = 16
"""Maximum number of evidence records per kind of fault, worker and generation. Further records are dropped."""
UNKNOWN_SIGNAL_DETAIL = "killed by a signal (the wrapper process does not report which one)"
FINAL_SNAPSHOT_TIMEOUT_MS = 10_000
SUSPECT_STEPS = 10
"""If parameters become NaN or infinite within this many steps after a restore, the restored state is blamed."""
_MIN_SAMPLE_INTERVAL_S = 0.25
_MAX_SAMPLE_INTERVAL_S = 5.0
_SAMPLES_PER_AGE = 20


class NodeFaults:
    """Collects the faults that this node has observed, for publication by the control cycle.

    Thread-safe. Owned by ``WorkerGroup``.

    Args:
        context: The agent's shared state.
        memory: Provides the workers' memory history, to explain failures by a leak.
        should_run: Returns False for a worker that was asked to stop, whose exit is therefore not a fault.
        on_out_of_memory: Called when the kernel's OOM killer has killed one of this agent's processes.
        lmres_pids: Returns the pids of the lmres processes on this host, by display name.
    """

    def __init__(
        self,
        context: AgentContext,
        memory: WorkerMemoryMonitor,
        *,
        should_run: Callable[[WorkerProcess], bool],
        on_out_of_memory: Callable[[], None],
        lmres_pids: Callable[[], Mapping[str, int | None]],
    ) -> None:
        self.evidence: tuple[Evidence, ...] = ()
        self.banned: tuple[Banned, ...] = ()
        self._context = context
        self._memory = memory
        self._should_run = should_run
        self._on_out_of_memory = on_out_of_memory
        self._lmres_pids = lmres_pids
        self._oom = OomKillDetector()
        self._lock = threading.Lock()
        self._generation = 0
        self._origin = 0
        self._safe_step = 0
        self._restored: SnapshotKey | None = None
        self._muted: set[object] = set()
        """Kinds of evidence that have reached ``MAX_SIMILAR_EVIDENCE``."""
        self._first_start_ms = 0
        self._cold_start_ms = 0
        self._output: LastOutput | None = None
        self._output_generation = 0
        self._unresolved_error: ExceptionInfo | None = None

    def begin_generation(self, generation: int, restored: SnapshotKey | None, origin: int) -> None:
        """Reset the per-generation state. See ``WorkerGroup.begin_generation`` for the arguments."""
        if not self._first_start_ms:
            self._first_start_ms = now_ms()
        self._oom.reset()
        with self._lock:
            self._generation = generation
            self._restored = restored
            self._origin = origin
            self._muted = set()
            self._safe_step = 0

    def close(self) -> None:
        self._oom.close()

    @property
    def reports(self) -> tuple[object, ...]:
        """The records to publish. Bans precede evidence, so that no plan restores the snapshot that caused a fault."""
        records: list[object] = [*self.banned, *filter(self._is_ready_to_publish, self.evidence)]
        if self._output is not None:
            records.append(self._output)
        return tuple(records)

    @property
    def safe_step(self) -> int:
        """The step of this generation's latest forced snapshot that is safe, or 0."""
        return self._safe_step

    @property
    def _is_trial(self) -> bool:
        """Whether a new code version is on trial. Wrong results then discredit neither a node nor a snapshot."""
        return self._context.agent.view.open_trial() is not None

    def record_safe_step(self, step: int) -> None:
        """Record that all ranks have captured a forced snapshot, such as that of the training loop's final step."""
        self._safe_step = step
        self._context.wake()

    def _is_ready_to_publish(self, evidence: Evidence) -> bool:
        """Return whether the evidence may be published now.

        A failure after the training loop is withheld until the final step is safe, or until a timeout. Publishing it
        earlier would freeze the vaults of ranks that are still capturing that step.
        """
        cause = evidence.cause
        if not cause.after_loop:
            return True
        safe_step = self._safe_step
        if self._restored is not None:
            safe_step = max(safe_step, self._restored.step)
        is_step_safe = (cause.step or 0) <= safe_step
        return is_step_safe or now_ms() - evidence.at_ms > FINAL_SNAPSHOT_TIMEOUT_MS

    def check_oom_kill(self, pid: int) -> str:
        """Check whether the kernel's OOM killer killed a process, and call ``on_out_of_memory`` if so.

        Returns:
            An explanation that includes the memory usage of lmres, or an empty string if there was no OOM kill.
        """
        reason = self._oom.explain_kill(pid)
        if not reason:
            return ""
        memory_usage = self.describe_lmres_memory()  # Measure before the vault's memory limit is reduced.
        self._on_out_of_memory()
        return f"{reason}{LMRES_MEMORY_MARKER}{memory_usage})"

    def describe_lmres_memory(self) -> str:
        """Format the memory usage of the lmres processes on this host, in total and per process."""
        pids = self._lmres_pids()
        sizes = dict.fromkeys(pids, 0)
        for name, pid in pids.items():
            if pid is not None:
                sizes[name] = anonymous_bytes(pid)
        if (vault_pid := pids.get("vault")) is not None:
            sizes["vault"] += segment_bytes(vault_pid)
        breakdown = ", ".join(f"{name} {format_bytes(size)}" for name, size in sizes.items())
        return f"{format_bytes(sum(sizes.values()))}: {breakdown}"

    def record_cold_start(self) -> int:
        """Return the milliseconds from the first worker start to the first step or fault.

        Call this when a step or fault occurs. The first call fixes the value.
        """
        if not self._cold_start_ms:
            self._cold_start_ms = now_ms() - self._first_start_ms
        return self._cold_start_ms

    def add(
        self,
        cause: Cause,
        at_ms: int | None = None,
        *,
        generation: int | None = None,
        weight: Literal["primary", "ambiguous", "secondary"] = "primary",
        is_healthy: bool = True,
        charge: CorruptionEvidence | None = None,
    ) -> None:
        """Queue evidence of a fault, which the next control cycle publishes.

        Args:
            cause: What failed, and where.
            at_ms: The monotonic time of the fault. Defaults to now.
            generation: The affected generation. Defaults to the generation of the current workers.
            weight: Whether the fault may be the root cause, or is only a consequence of another fault.
            is_healthy: False if this node cannot continue at all.
            charge: Overrides the default reaction, eviction, attribution and trusted snapshot of the evidence.
        """
        if generation is None:
            generation = self._generation
        if at_ms is None:
            at_ms = now_ms()
        me = self._context.me
        evidence = Evidence(
            generation=generation,
            reporter=me.node_id,
            incarnation=me.incarnation,
            weight=weight,
            fit=is_healthy,
            cause=cause,
            boot_id=me.boot_id,
            at_ms=at_ms,
        )
        if charge is not None:
            evidence = replace(
                evidence,
                reaction=charge.reaction,
                evict=charge.evict,
                trusted=charge.trusted,
                attributed=charge.attributed,
            )
        if self._is_trial:
            evidence = replace(evidence, evict=False, trusted=None)

        kind = _similarity_key(evidence)
        with self._lock:
            similar = [earlier for earlier in self.evidence if _similarity_key(earlier) == kind]
            if len(similar) < MAX_SIMILAR_EVIDENCE:
                self.evidence = (*self.evidence, replace(evidence, number=len(self.evidence)))
            elif kind not in self._muted:
                self._muted.add(kind)
                log.warning(
                    "this fault was reported %d times since the workers started, further reports are dropped: %s",
                    MAX_SIMILAR_EVIDENCE,
                    cause.headline(),
                )
        self._context.wake()

    def on_crash(self, worker: WorkerProcess, crash: Crashed) -> None:
        """Classify and report a worker's fatal exception. A ``StateError`` also bans the restored snapshot."""
        # In a trial the new code may be at fault, and the rollback needs the snapshot.
        is_damaged = crash.type == "lmres.errors.StateError" and not self._is_trial
        if self._restored is not None and self._should_run(worker) and is_damaged:
            reason = f"it could not be restored completely: {crash.message[:500]}"
            self._ban([self._restored], reason, logging.DEBUG)  # The fault and the next plan are logged anyway.

        type_name = crash.type.removeprefix("builtins.")[:300]
        message = _with_peer_timeout(crash.message[:4000], worker)
        lines = tuple(line[:MAX_CHARS] for line in crash.last_lines[-MAX_LINES:])
        loader_pid = killed_loader_pid(message)
        oom_reason = ""
        if loader_pid is not None:
            oom_reason = self.check_oom_kill(loader_pid)
        finding = classify_exception(type_name=type_name, message=message, out_of_memory=oom_reason)
        exception = ExceptionInfo(type_name=type_name, message=message, last_lines=lines, hint=crash.hint)
        self._add_fault(worker, finding, status=1, at_ms=crash.monotonic_ms, exception=exception)

    def expect_step_after(self, error: ExceptionInfo | None) -> None:
        """Require the next workers to train before ``error`` counts as resolved. None clears the requirement.

        Otherwise a program that fails after its last checkpoint would load it, skip the failing code and succeed.
        """
        self._unresolved_error = error

    def has_skipped_training(self, worker: WorkerProcess) -> bool:
        """Return whether a restarted worker skipped any training, in which case exit code 0 is not a success."""
        return self._has_skipped_loop(worker) or self._has_skipped_error(worker) or bool(_describe_early_end(worker))

    def _has_skipped_loop(self, worker: WorkerProcess) -> bool:
        should_resume = (
            self._restored is not None and worker.identity.generation > 1 and not self._context.is_quorum_mode
        )
        return should_resume and not (worker.reported.is_seeking or worker.reported.stepped)

    def _has_skipped_error(self, worker: WorkerProcess) -> bool:
        # From a snapshot, the program runs the failing code again.
        has_repeated = worker.reported.stepped or worker.has_left_loop or worker.reported.is_restored
        return self._unresolved_error is not None and not has_repeated

    def _report_skipped_training(self, worker: WorkerProcess, at_ms: int) -> None:
        error = self._unresolved_error
        is_after_loop = True
        if early_end := _describe_early_end(worker):
            error = ExceptionInfo(type_name=VERIFICATION_FAILED, message=early_end, last_lines=())
            is_after_loop = False
        elif error is None or self._has_skipped_loop(worker):
            message = "the restarted program exited with 0 before its training loop, perhaps because its outputs exist"
            error = ExceptionInfo(type_name="SystemExit", message=message, last_lines=())
            is_after_loop = False
        else:
            log.warning(
                "rank %d exited after the restart without training a step; its earlier error still counts as a failure",
                worker.identity.rank,
            )
        finding = classify_exception(type_name=error.type_name, message=error.message)
        self._add_fault(worker, finding, status=1, at_ms=at_ms, exception=error, is_after_loop=is_after_loop)

    def on_exit(self, worker: WorkerProcess, status: int, at_ms: int) -> None:
        """Classify and report a worker's exit, unless the worker succeeded or its fault was already reported."""
        if worker.reported.failed:
            return
        if status == 0 and not worker.reported.signal:
            if self.has_skipped_training(worker):
                self._report_skipped_training(worker, at_ms)
            return

        exception = None
        message = ""
        failed_process = worker.failed_process()
        is_signal_hidden = failed_process is not None and failed_process.is_signal_unknown
        # A GPU or NCCL error may have aborted the process.
        if status in (-signal.SIGABRT, 128 + signal.SIGABRT) or is_signal_hidden:
            message = _with_peer_timeout(_read_abort_message(worker)[:4000], worker)

        if status == 0:
            detail = f"{worker.reported.signal} interrupted the training (exit code 0)"
            finding = FaultFinding(failure_class="process_crash", weight="primary", detail=detail)
        elif message:
            exception = ExceptionInfo(type_name=ABORT_TYPE, message=message, last_lines=last_lines(worker.logs))
            finding = classify_exception(type_name=ABORT_TYPE, message=message)
        else:
            oom_reason = ""
            if may_be_out_of_memory(status):
                oom_reason = self.check_oom_kill(worker.training_pid)
            finding = classify_exit(status, out_of_memory=oom_reason)
            if not oom_reason and is_signal_hidden:
                # The unknown signal may be an abort that another rank's failure caused.
                finding = replace(finding, weight="ambiguous", detail=UNKNOWN_SIGNAL_DETAIL)
        self._add_fault(worker, finding, status, at_ms, exception)

    def _add_fault(
        self,
        worker: WorkerProcess,
        finding: FaultFinding,
        status: int,
        at_ms: int,
        exception: ExceptionInfo | None,
        *,
        is_after_loop: bool = False,
    ) -> None:
        """Add evidence of a worker's failure, unless the worker was asked to stop.

        Args:
            worker: The failed worker.
            finding: The classification of the failure.
            status: The exit status to report, negative for a signal.
            at_ms: The monotonic time of the failure.
            exception: The worker's exception. If None, the last lines of its output are attached instead.
            is_after_loop: Treat the failure as occurring after the training loop, regardless of the worker's progress.
        """
        if not self._should_run(worker):
            return

        is_in_setup = self._failed_in_setup(worker, exception)
        cause = replace(
            self._context.make_cause(finding.failure_class, finding.detail),
            pid=worker.training_pid,
            exit_status=status,
            exception=exception,
            output=last_lines(worker.logs) if exception is None else (),
            step=worker.progress.step if worker.reported.attached else None,
            detect_ms=max(0, now_ms() - at_ms),
            on_way_back=self._restored is not None and not worker.reported.stepped,
            in_set_up=status > 0 and is_in_setup and not is_after_loop,
            after_loop=worker.has_left_loop or is_after_loop,
            cold_start_ms=self.record_cold_start(),
        )
        if finding.blames_reporter:
            cause = replace(cause, rank=worker.identity.rank, local_rank=worker.identity.local_rank)
        self.add(self._memory.with_leak_detail(worker, cause), at_ms, weight=finding.weight)

    def _failed_in_setup(self, worker: WorkerProcess, exception: ExceptionInfo | None) -> bool:
        # A worker records its first forward pass only if detection is enabled.
        if not self._context.policy.detection.enabled:
            return False
        page = worker.progress.read(worker.training_pid)
        if page is None or worker.reported.is_seeking or worker.reported.stepped:
            return False
        # These exceptions count as setup failures even if the setup has already run a forward pass.
        lacks_state = exception is not None and exception.type_name in STATE_TYPES
        return lacks_state or not page.in_loop

    def on_detected(self, worker: WorkerProcess, fault: FaultDetected) -> None:
        """Report a fault that a detector in the worker has found on its rank."""
        identity = worker.identity
        failure_class = fault.failure_class if fault.failure_class in FAILURE_CLASSES else "unknown"
        cause = replace(
            self._context.make_cause(failure_class, fault.detail),
            rank=identity.rank,
            local_rank=identity.local_rank,
            pid=worker.training_pid,
            step=fault.step,
            wants_replacement=fault.wants_replacement,
        )
        replaces = fault.wants_replacement and not self._context.policy.only_reports
        charge = CorruptionEvidence(cause=cause, reaction="replace" if replaces else "report", attributed=True)
        self.add(cause, generation=identity.generation, charge=charge)

    def on_replica_mismatch(
        self, worker: WorkerProcess, mismatch: ReplicasDiverged, local_workers: tuple[WorkerProcess, ...]
    ) -> None:
        """Report a divergence between replicas that a worker has detected.

        Args:
            worker: The reporting worker.
            mismatch: The worker's message.
            local_workers: All workers of this node. They are marked as removed if their replica leaves the quorum.
        """
        identity = worker.identity
        me = self._context.me
        try:
            charge = evidence_from_worker(
                mismatch, me, rank=identity.rank, local_rank=identity.local_rank, pid=worker.training_pid
            )
        except ValueError as error:
            log.warning(
                "ignoring a malformed report from rank %d about a mismatch between replicas: %s", identity.rank, error
            )
            return
        if mismatch.leaves:
            worker.reported.record_fault()
            for local_worker in local_workers:
                local_worker.reported.record_replica_removed()
        self.add(charge.cause, generation=identity.generation, charge=charge)

    def on_numerical_fault(self, worker: WorkerProcess, message: NumericalFaultDetected) -> None:
        """Report non-finite values or a loss spike, requesting at most one recovery for all local workers.

        The fault is attributed to a node only if all ranks on which it began belong to that node.
        """
        fault = message.trouble
        generation = worker.identity.generation
        local_world_size = self._context.local_world_size
        if message.waits:
            worker.reported.record_fault()
            for evidence in self.evidence:
                if evidence.cause.trouble and evidence.generation == generation and evidence.reaction == "recover":
                    return

        view = self._context.agent.view
        plan = view.get(Plan, generation)
        slots = {rank // local_world_size for rank in message.ranks}
        cause = replace(self._context.make_cause("bad_numbers", message.detail), node_id="", incarnation="")
        if plan is not None and len(slots) == 1 and min(slots) < len(plan.active):
            rank = min(message.ranks)
            cause = view.make_cause(
                plan.active[min(slots)], "bad_numbers", message.detail, rank=rank, local_rank=rank % local_world_size
            )
        cause = replace(cause, step=fault.step, trouble=fault)

        reaction: Literal["recover", "report"] = "report"
        trusted = None
        if message.waits:
            reaction = "recover"
            if fault.kind == "spike":
                trusted = (fault.since, self._origin)
        charge = CorruptionEvidence(cause=cause, reaction=reaction, attributed=cause.rank is not None, trusted=trusted)
        self.add(cause, generation=generation, charge=charge)

    def on_nonfinite(self, worker: WorkerProcess, step: int) -> None:
        """Ban the restored snapshot and its descendants if parameters became non-finite soon after the restore.

        The worker reports no fault if it may not act on one, so that is done here under ``detection.action: report``.
        """
        if self._context.policy.only_reports:
            fault = NumericalFault(kind="nonfinite", since=step - 1, step=step)
            detail = f"parameters became NaN or infinite at or before step {step}"
            self.on_numerical_fault(worker, NumericalFaultDetected(fault, detail))

        restored = self._restored
        if restored is not None and 0 < step - restored.step <= SUSPECT_STEPS and not self._is_trial:
            derived_keys = [SnapshotKey(later_step, self._origin) for later_step in range(restored.step + 1, step + 1)]
            reason = f"parameters of rank {worker.identity.rank} were not finite at step {step}, soon after a restore"
            self._ban([restored, *derived_keys], reason, logging.WARNING)

    def _ban(self, keys: list[SnapshotKey], reason: str, level: int) -> None:
        """Exclude snapshots from future restores, and log the reason at the given level."""
        banned_keys = {(ban.step, ban.origin) for ban in self.banned}
        new_bans = [
            Banned(step=step, origin=origin, reason=reason)
            for step, origin in keys
            if (step, origin) not in banned_keys
        ]
        if new_bans:
            self.banned = (*self.banned, *new_bans)
            log.log(
                level,
                "the state of step %d and later states derived from it will not be restored again: %s",
                keys[0].step,
                reason,
            )
            self._context.wake()

    def record_last_output(self, worker: WorkerProcess) -> None:
        """Record the last output lines of rank 0, once per failed generation. Other ranks are ignored.

        Called as soon as rank 0 exits or is stopped, because the next plan may come much later.
        """
        generation = worker.identity.generation
        me = self._context.me
        with self._lock:
            if worker.identity.rank != 0 or generation <= self._output_generation:
                return
            self._output_generation = generation
        if lines := last_progress(worker.logs, has_traceback=worker.reported.failed):
            self._output = LastOutput(
                generation=generation, node_id=me.node_id, incarnation=me.incarnation, lines=lines
            )
            self._context.events.emit("last_output", generation, rank=0, lines=lines)
            self._context.wake()


def _describe_early_end(worker: WorkerProcess) -> str:
    """Return why the end of a resumed worker at its current step fails the resume, or an empty string."""
    required = worker.reported.required
    if required is None or worker.progress.step >= required.step:
        return ""
    return required.describe_end("program", worker.progress.step)


def _read_abort_message(worker: WorkerProcess) -> str:
    """Return the message with which a worker aborted. The abort buffer has only the last of its log messages."""
    last_words = "" if worker.abort_message is None else worker.abort_message.read()
    return abort_message(f"{log_tail(worker.logs)}\n{last_words}")


def _with_peer_timeout(message: str, worker: WorkerProcess) -> str:
    """Add to an unclear GPU error that a kernel has printed a timeout before it trapped, if the logs show it."""
    if classify_device_error(message) == "unclear":
        for path in worker.logs:
            if timeout := PEER_TIMEOUT.search(log_tail([path])):
                return f"{message[:3000]}\nA kernel has printed: {timeout[0]}"
    return message


def _similarity_key(evidence: Evidence) -> object:
    """Return the key that groups evidence by worker and kind of fault, for ``MAX_SIMILAR_EVIDENCE``."""
    cause = evidence.cause
    return evidence.generation, evidence.reaction, cause.failure_class, cause.node_id, cause.rank, cause.pid


class WorkerMemoryMonitor:
    """Samples the memory of the workers and their descendants, to tell whether a leak explains an OOM failure.

    Only private resident memory counts, which excludes the vault's buffers that are mapped into a worker. Sampling
    begins at the first step, and the interval grows with the worker's age. The owner must call ``run`` in a thread.
    """

    def __init__(self, workers: Callable[[], Sequence[WorkerProcess]]) -> None:
        self._workers = workers
        self._histories: dict[WorkerProcess, MemoryHistory] = {}
        self._process_table: dict[int, ProcessInfo] = {}
        self._lock = threading.Lock()
        self._wake = threading.Event()
        self._is_closed = False

    def on_first_step(self) -> None:
        self._wake.set()

    def close(self) -> None:
        self._is_closed = True
        self._wake.set()

    def with_leak_detail(self, worker: WorkerProcess, cause: Cause) -> Cause:
        """Return the cause, annotated with the worker's memory growth if a leak could explain the failure."""
        with self._lock:
            history = self._histories.get(worker)
            if history is None or not _may_be_memory_failure(cause):
                return cause
            growth = history.describe_growth()
        if growth:
            return replace(cause, detail=f"its memory {growth}; {cause.detail}", has_leaked=True)
        return cause

    def run(self) -> None:
        start_s = time.monotonic()
        while not self._is_closed:
            self._sample([worker for worker in self._workers() if worker.reported.stepped])
            age_s = time.monotonic() - start_s
            interval_s = min(max(_MIN_SAMPLE_INTERVAL_S, age_s / _SAMPLES_PER_AGE), _MAX_SAMPLE_INTERVAL_S)
            if self._wake.wait(interval_s):
                self._wake.clear()
                start_s = time.monotonic()

    def _sample(self, workers: Sequence[WorkerProcess]) -> None:
        table = scan_processes(self._process_table) if workers else {}
        self._process_table = table
        samples = {
            worker: (worker.progress.step, _process_tree_sizes(table, worker.training_pid)) for worker in workers
        }
        with self._lock:
            self._histories = {worker: self._histories.get(worker) or MemoryHistory() for worker in workers}
            for worker, (step, sizes) in samples.items():
                self._histories[worker].add(step, sizes)


def _may_be_memory_failure(cause: Cause) -> bool:
    """Return whether the worker raised ``MemoryError``, or the worker or a DataLoader subprocess was killed."""
    if cause.exception is not None:
        return cause.exception.type_name == "MemoryError" or killed_loader_pid(cause.exception.message) is not None
    return may_be_out_of_memory(cause.exit_status or 0)


def _process_tree_sizes(table: dict[int, ProcessInfo], root_pid: int) -> dict[Hashable, int]:
    """Return the private bytes of a process and each descendant, by pid and start time. Omits exiting processes."""
    sizes: dict[Hashable, int] = {}
    for pid in with_descendants({root_pid}, table):
        if size := anonymous_bytes(pid):
            sizes[pid, table[pid].started] = size
    return sizes
