"""Turn what goes wrong with this node's workers into records: evidence, banned states, and the last output of rank 0.

``lmres.scout.evidence`` gives an exception or an exit its class. The detectors add their own evidence here too.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Literal

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.link.messages import Crashed, NumericalFaultDetected, ReplicasDiverged
from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.rendezvous.protocol.plan import Cause, ExceptionInfo, Plan
from lmres.rendezvous.protocol.planner.corruption import CorruptionEvidence, evidence_from_worker
from lmres.rendezvous.protocol.records import Banned, Evidence, LastOutput
from lmres.rendezvous.workers.output import MAX_CHARS, MAX_LINES, last_lines, last_progress, log_tail
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import ProcessInfo, scan_processes, with_descendants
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
from lmres.scout.health.probes.oom import OomKillDetector
from lmres.scout.leaks import MemoryHistory
from lmres.system.process_memory import anonymous_bytes, segment_bytes

log = logging.getLogger("lmres")

MAX_SIMILAR_EVIDENCE = 16
"""Limit of evidence of one kind about one worker in a generation; more is dropped."""
UNKNOWN_SIGNAL_DETAIL = "killed by a signal (the wrapper process does not report which one)"
FINAL_SNAPSHOT_TIMEOUT_MS = 10_000
SUSPECT_STEPS = 10
"""If parameters become NaN or infinite within this many steps after a restore, the restored state is blamed."""
_MIN_SAMPLE_INTERVAL_S = 0.25
_MAX_SAMPLE_INTERVAL_S = 5.0
_SAMPLES_PER_AGE = 20
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class NodeFaults:
    """The faults that this node has seen. ``WorkerGroup`` owns it; any thread may call it."""

    def __init__(
        self,
        context: AgentContext,
        memory: WorkerMemoryMonitor,
        *,
        should_run: Callable[[WorkerProcess], bool],
        on_out_of_memory: Callable[[], None],
        lmres_pids: Callable[[], Mapping[str, int | None]],
    ) -> None:
        """``should_run``: False for a worker that was asked to end, so that its end is no fault.

        ``own_processes`` returns the pids of the lmres processes on this host, by their names in messages.
        """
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
        """Note that new workers start, as in ``WorkerGroup.begin_generation``."""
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
        """Records for the other agents. Banned states come first, so that no plan restores a state that caused a
        failure."""
        records: list[object] = [*self.banned, *filter(self._is_ready_to_publish, self.evidence)]
        if self._output is not None:
            records.append(self._output)
        return tuple(records)

    def record_safe_step(self, step: int) -> None:
        """Note that all ranks have captured this step, at which their loop has ended."""
        self._safe_step = step
        self._context.wake()

    def _is_ready_to_publish(self, evidence: Evidence) -> bool:
        """A failure after the loop waits until the last step is safe. Its report would freeze the vaults of ranks that
        are still capturing that step."""
        cause = evidence.cause
        if not cause.after_loop:
            return True
        safe_step = self._safe_step
        if self._restored is not None:
            safe_step = max(safe_step, self._restored.step)
        is_step_safe = (cause.step or 0) <= safe_step
        return is_step_safe or now_ms() - evidence.at_ms > FINAL_SNAPSHOT_TIMEOUT_MS

    def check_oom_kill(self, pid: int) -> str:
        """Return the evidence that the kernel killed a process of this agent to free memory, or an empty string."""
        reason = self._oom.explain_kill(pid)
        if not reason:
            return ""
        memory_usage = self.describe_lmres_memory()  # before the vault is told to give some back
        self._on_out_of_memory()
        return f"{reason}{LMRES_MEMORY_MARKER}{memory_usage})"

    def describe_lmres_memory(self) -> str:
        """Return how much memory the processes of lmres hold on this host, in words."""
        pids = self._lmres_pids()
        sizes = dict.fromkeys(pids, 0)
        for name, pid in pids.items():
            if pid is not None:
                sizes[name] = anonymous_bytes(pid)
        if (vault_pid := pids.get("vault")) is not None:
            sizes["vault"] += segment_bytes(vault_pid)
        breakdown = ", ".join(f"{name} {size / 1e6:.0f} MB" for name, size in sizes.items())
        return f"{sum(sizes.values()) / 1e6:.0f} MB: {breakdown}"

    def record_cold_start(self) -> int:
        """Return how long the first workers have taken until their first step or fault, which is now at the latest."""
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
        """Store evidence that needs a new plan. The next round sends it.

        Args:
            cause: what has failed, and where.
            at_ms: when it happened; by default now.
            generation: by default that of the workers.
            weight: whether it may be the first cause, or only follows from another fault.
            fit: False if this node can not continue at all.
            charge: says what follows from the cause, if its class does not.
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

        kind = _similarity_key(evidence)
        with self._lock:
            similar = [earlier for earlier in self.evidence if _similarity_key(earlier) == kind]
            if len(similar) < MAX_SIMILAR_EVIDENCE:
                self.evidence = (*self.evidence, replace(evidence, number=len(self.evidence)))
            elif kind not in self._muted:
                self._muted.add(kind)
                log.warning(
                    "this fault was reported %d times in this generation, further reports are dropped: %s",
                    MAX_SIMILAR_EVIDENCE,
                    cause.headline(),
                )
        self._context.wake()

    def on_crash(self, worker: WorkerProcess, crash: Crashed) -> None:
        """Report the exception that ends a worker."""
        if self._restored is not None and self._should_run(worker) and crash.type == "lmres.errors.StateError":
            reason = f"it could not be restored completely: {crash.message[:500]}"
            self._ban([self._restored], reason, logging.DEBUG)  # the fault and the next plan say so

        type_name = crash.type.removeprefix("builtins.")[:300]
        message = crash.message[:4000]
        lines = tuple(line[:MAX_CHARS] for line in crash.last_lines[-MAX_LINES:])
        loader_pid = killed_loader_pid(message)
        oom_reason = ""
        if loader_pid is not None:
            oom_reason = self.check_oom_kill(loader_pid)
        finding = classify_exception(type_name=type_name, message=message, out_of_memory=oom_reason)
        exception = ExceptionInfo(type_name=type_name, message=message, last_lines=lines)
        self._add_fault(worker, finding, status=1, at_ms=crash.monotonic_ms, exception=exception)

    def expect_step_after(self, error: ExceptionInfo | None) -> None:
        """Name an error of the program that the next workers overcome only if they train, or None.

        A program that fails after its last save would otherwise load it, skip the failing code and succeed.
        """
        self._unresolved_error = error

    def has_skipped_training(self, worker: WorkerProcess) -> bool:
        """Return whether a restarted worker that exits with 0 has not done what it was restarted for."""
        return self._has_skipped_loop(worker) or self._has_skipped_error(worker)

    def _has_skipped_loop(self, worker: WorkerProcess) -> bool:
        should_resume = (
            self._restored is not None and worker.identity.generation > 1 and not self._context.is_quorum_mode
        )
        return should_resume and not (worker.reported.is_seeking or worker.reported.stepped)

    def _has_skipped_error(self, worker: WorkerProcess) -> bool:
        return self._unresolved_error is not None and not (worker.reported.stepped or worker.has_left_loop)

    def _report_skipped_training(self, worker: WorkerProcess, at_ms: int) -> None:
        error = self._unresolved_error
        is_after_loop = True
        if error is None or self._has_skipped_loop(worker):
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
        """Report the exit of a worker, unless it is a success or its fault is known already."""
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
        if status in (-signal.SIGABRT, 128 + signal.SIGABRT) or is_signal_hidden:  # a GPU or NCCL may have aborted it
            message = _read_abort_message(worker)[:4000]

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
                finding = replace(
                    finding, weight="ambiguous", detail=UNKNOWN_SIGNAL_DETAIL
                )  # it may be the abort of a victim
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
        # Only a watched worker marks its first forward.
        if not self._context.policy.detection.enabled:
            return False
        page = worker.progress.read(worker.training_pid)
        if page is None or worker.reported.is_seeking or worker.reported.stepped:
            return False
        lacks_state = exception is not None and exception.type_name in STATE_TYPES  # also after a forward of the set-up
        return lacks_state or not page.in_loop

    def on_replica_mismatch(
        self, worker: WorkerProcess, mismatch: ReplicasDiverged, local_workers: tuple[WorkerProcess, ...]
    ) -> None:
        """Report that a worker has found a difference between replicas. ``group``: all workers of this node."""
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
        """Report a trouble, once for all workers here. It names a node if it began only on that node's ranks."""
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
        """Ban the restored state, which is the likely cause, and the snapshots since, which derive from it."""
        restored = self._restored
        if restored is not None and 0 < step - restored.step <= SUSPECT_STEPS:
            derived_keys = [SnapshotKey(later_step, self._origin) for later_step in range(restored.step + 1, step + 1)]
            reason = f"parameters of rank {worker.identity.rank} were not finite at step {step}, soon after a restore"
            self._ban([restored, *derived_keys], reason, logging.WARNING)

    def _ban(self, keys: list[SnapshotKey], reason: str, level: int) -> None:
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
        """Keep what rank 0 printed last, once in a generation that fails.

        This is done when rank 0 ends, because the next plan may come much later, or when it is stopped.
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


def _read_abort_message(worker: WorkerProcess) -> str:
    """Return the message with which a worker aborted, from its abort buffer or else from its log."""
    if worker.abort_message is not None:
        message = abort_message(worker.abort_message.read())
        if message:
            return message
    return abort_message(log_tail(worker.logs))


def _similarity_key(evidence: Evidence) -> object:
    """Return the key under which evidence is counted for ``MAX_SIMILAR_EVIDENCE``, separate for each worker and failure."""
    cause = evidence.cause
    return evidence.generation, evidence.reaction, cause.failure_class, cause.node_id, cause.rank, cause.pid


class WorkerMemoryMonitor:
    """Samples the memory of the ``workers`` and of their child processes, so that a kill can be explained by a leak.

    Only private resident memory counts: the buffers of the vault are mapped into a worker, but are not its own. Samples
    begin with the first step, and become rarer as the worker gets older. A thread must ``run`` it.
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
        """Return the cause with the growth of the worker's memory, if there was one and it can explain the failure."""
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
    """Return whether the worker or one of its loader's was killed, or the host has refused it memory."""
    if cause.exception is not None:
        return cause.exception.type_name == "MemoryError" or killed_loader_pid(cause.exception.message) is not None
    return may_be_out_of_memory(cause.exit_status or 0)


def _process_tree_sizes(table: dict[int, ProcessInfo], root_pid: int) -> dict[Hashable, int]:
    """Return the bytes of this process and of each one below it. A process that is ending has none, and is left out."""
    sizes: dict[Hashable, int] = {}
    for pid in with_descendants({root_pid}, table):
        if size := _private_bytes(pid):
            sizes[pid, table[pid].started] = size
    return sizes


def _private_bytes(pid: int) -> int:
    try:
        _, resident, shared, *_ = Path(f"/proc/{pid}/statm").read_bytes().split()
    except (OSError, ValueError):  # the process has ended
        return 0
    return (int(resident) - int(shared)) * _PAGE_BYTES
