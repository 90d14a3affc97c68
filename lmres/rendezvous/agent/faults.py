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

from lmres.gemini.protocol.inventory import Key
from lmres.link.messages import BadNumbers, Crashed, Difference
from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.rendezvous.protocol.plan import Cause, ExceptionInfo, Plan
from lmres.rendezvous.protocol.planner.corruption import Charge, charge_of_replica
from lmres.rendezvous.protocol.records import Banned, Evidence, LastOutput
from lmres.rendezvous.workers.output import MAX_CHARS, MAX_LINES, last_lines, last_progress, last_text
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import Process, scan, with_descendants
from lmres.scout.evidence import (
    ABORT_TYPE,
    OWN_MEMORY,
    STATE_TYPES,
    FaultFinding,
    abort_message,
    classify_exception,
    classify_exit,
    killed_loader,
    may_be_out_of_memory,
)
from lmres.scout.health.probes.oom import OomWatch
from lmres.scout.leaks import MemoryHistory
from lmres.system.process_memory import anonymous_bytes, segment_bytes

log = logging.getLogger("lmres")

MAX_ALIKE = 16
"""Limit of evidence of one kind about one worker in a generation; more is dropped."""
HIDDEN_SIGNAL = "killed by a signal (a wrapper hides which)"
LAST_STEP_MS = 10_000
SUSPECT_STEPS = 10
"""If parameters become NaN or infinite within this many steps after a restore, the restored state is blamed."""
_SHORTEST_S = 0.25
_LONGEST_S = 5.0
_SAMPLES_PER_AGE = 20
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class NodeFaults:
    """The faults that this node has seen. ``WorkerGroup`` owns it; any thread may call it."""

    def __init__(
        self,
        context: AgentContext,
        memory: MemoryWatch,
        *,
        should_run: Callable[[WorkerProcess], bool],
        on_out_of_memory: Callable[[], None],
        own_processes: Callable[[], Mapping[str, int | None]],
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
        self._own_processes = own_processes
        self._oom = OomWatch()
        self._lock = threading.Lock()
        self._generation = 0
        self._origin = 0
        self._safe_step = 0
        self._restored: Key | None = None
        self._muted: set[object] = set()
        """Kinds of evidence that have reached ``MAX_ALIKE``."""
        self._first_began_ms = 0
        self._cold_start_ms = 0
        self._output: LastOutput | None = None
        self._output_generation = 0
        self._unresolved_error: ExceptionInfo | None = None

    def begin(self, generation: int, restored: Key | None, origin: int) -> None:
        """Note that new workers start, as in ``WorkerGroup.begin``."""
        self._first_began_ms = self._first_began_ms or now_ms()
        self._oom.renew()
        with self._lock:
            self._generation = generation
            self._restored = restored
            self._origin = origin
            self._muted = set()
            self._safe_step = 0

    def close(self) -> None:
        self._oom.close()

    @property
    def facts(self) -> tuple[object, ...]:
        """Records for the other agents. Banned states come first, so that no plan restores a state that caused a
        failure."""
        return (*self.banned, *filter(self._is_due, self.evidence), *filter(None, [self._output]))

    def note_safe(self, step: int) -> None:
        """Note that all ranks have captured this step, at which their loop has ended."""
        self._safe_step = step
        self._context.poke()

    def _is_due(self, evidence: Evidence) -> bool:
        """A failure after the loop waits until the last step is safe. Its report would freeze the vaults of ranks that
        are still capturing that step."""
        cause = evidence.cause
        safe = max(self._safe_step, self._restored.step if self._restored is not None else 0)
        return not cause.after_loop or (cause.step or 0) <= safe or now_ms() - evidence.at_ms > LAST_STEP_MS

    def why_killed(self, pid: int) -> str:
        """Return the evidence that the kernel killed a process of this agent to free memory, or an empty string."""
        why = self._oom.cause(pid)
        if not why:
            return ""
        held = self.own_memory()  # before the vault is told to give some back
        self._on_out_of_memory()
        return f"{why}{OWN_MEMORY}{held})"

    def own_memory(self) -> str:
        """Return how much memory the processes of lmres hold on this host, in words."""
        pids = self._own_processes()
        sizes = {name: anonymous_bytes(pid) if pid is not None else 0 for name, pid in pids.items()}
        if (vault := pids.get("vault")) is not None:
            sizes["vault"] += segment_bytes(vault)
        parts = ", ".join(f"{name} {size / 1e6:.0f} MB" for name, size in sizes.items())
        return f"{sum(sizes.values()) / 1e6:.0f} MB: {parts}"

    def note_cold_start(self) -> int:
        """Return how long the first workers have taken until their first step or fault, which is now at the latest."""
        self._cold_start_ms = self._cold_start_ms or now_ms() - self._first_began_ms
        return self._cold_start_ms

    def add(
        self,
        cause: Cause,
        at_ms: int | None = None,
        *,
        generation: int | None = None,
        weight: Literal["primary", "ambiguous", "secondary"] = "primary",
        fit: bool = True,
        charge: Charge | None = None,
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
        me = self._context.me
        evidence = Evidence(
            generation=self._generation if generation is None else generation,
            reporter=me.node_id,
            incarnation=me.incarnation,
            weight=weight,
            fit=fit,
            cause=cause,
            boot_id=me.boot_id,
            at_ms=now_ms() if at_ms is None else at_ms,
        )
        if charge is not None:
            evidence = replace(evidence, reaction=charge.reaction, evict=charge.evict)
            evidence = replace(evidence, trusted=charge.trusted, attributed=charge.attributed)
        kind = _kind(evidence)
        with self._lock:
            if sum(_kind(each) == kind for each in self.evidence) < MAX_ALIKE:
                self.evidence = (*self.evidence, replace(evidence, number=len(self.evidence)))
            elif kind not in self._muted:
                self._muted.add(kind)
                text = "reported %d times in this generation, further reports are dropped: %s"
                log.warning(text, MAX_ALIKE, cause.headline())
        self._context.poke()

    def crashed(self, worker: WorkerProcess, crash: Crashed) -> None:
        """Report the exception that ends a worker."""
        if self._restored is not None and self._should_run(worker) and crash.type == "lmres.errors.StateError":
            reason = f"it could not be restored completely: {crash.message[:500]}"
            self._ban([self._restored], reason, logging.DEBUG)  # the fault and the next plan say so
        type_name = crash.type.removeprefix("builtins.")[:300]
        text = crash.message[:4000]
        lines = tuple(line[:MAX_CHARS] for line in crash.last_lines[-MAX_LINES:])
        loader = killed_loader(text)
        why = self.why_killed(loader) if loader is not None else ""
        finding = classify_exception(type_name=type_name, message=text, out_of_memory=why)
        info = ExceptionInfo(type_name=type_name, message=text, last_lines=lines)
        self._add_fault(worker, finding, 1, crash.monotonic_ms, info)

    def expect_step_after(self, error: ExceptionInfo | None) -> None:
        """Name an error of the program that the next workers overcome only if they train, or None.

        A program that fails after its last save would otherwise load it, skip the failing code and succeed.
        """
        self._unresolved_error = error

    def has_skipped_training(self, worker: WorkerProcess) -> bool:
        """Return whether a restarted worker that exits with 0 has not done what it was restarted for."""
        return self._has_skipped_loop(worker) or self._has_skipped_error(worker)

    def _has_skipped_loop(self, worker: WorkerProcess) -> bool:
        was_to_continue = self._restored is not None and worker.place.generation > 1 and not self._context.is_replica
        return was_to_continue and not (worker.reported.seeks or worker.reported.stepped)

    def _has_skipped_error(self, worker: WorkerProcess) -> bool:
        return self._unresolved_error is not None and not (worker.reported.stepped or worker.has_left_loop)

    def _report_skipped_training(self, worker: WorkerProcess, at_ms: int) -> None:
        error = self._unresolved_error
        is_after_loop = True
        if error is None or self._has_skipped_loop(worker):
            text = "the restarted program has exited with 0 before its training loop, perhaps because its outputs exist"
            error = ExceptionInfo(type_name="SystemExit", message=text, last_lines=())
            is_after_loop = False
        else:
            log.warning("rank %d has ended without a step, so its earlier error still stands", worker.place.rank)
        finding = classify_exception(type_name=error.type_name, message=error.message)
        self._add_fault(worker, finding, 1, at_ms, error, is_after_loop=is_after_loop)

    def exited(self, worker: WorkerProcess, status: int, at_ms: int) -> None:
        """Report the exit of a worker, unless it is a success or its fault is known already."""
        if status == 0 and not (worker.reported.failed or worker.reported.signal) and self.has_skipped_training(worker):
            self._report_skipped_training(worker, at_ms)
            return
        if worker.reported.failed or (status == 0 and not worker.reported.signal):
            return
        info = None
        message = ""
        failed = worker.failed_process()
        is_signal_hidden = failed is not None and failed.is_signal_hidden
        if status in (-signal.SIGABRT, 128 + signal.SIGABRT) or is_signal_hidden:  # a GPU or NCCL may have aborted it
            words = worker.last_words.read() if worker.last_words is not None else ""
            message = (abort_message(words) or abort_message(last_text(worker.logs)))[:4000]
        if status == 0:
            detail = f"{worker.reported.signal} has interrupted the training (exit code 0)"
            finding = FaultFinding(failure_class="process_crash", weight="primary", detail=detail)
        elif message:
            info = ExceptionInfo(type_name=ABORT_TYPE, message=message, last_lines=last_lines(worker.logs))
            finding = classify_exception(type_name=ABORT_TYPE, message=message)
        else:
            if may_be_out_of_memory(status):
                why = self.why_killed(worker.training_pid)
            else:
                why = ""
            finding = classify_exit(status, out_of_memory=why)
            if not why and is_signal_hidden:
                finding = replace(finding, weight="ambiguous", detail=HIDDEN_SIGNAL)  # it may be the abort of a victim
        self._add_fault(worker, finding, status, at_ms, info)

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
        # Only a watched worker marks its first forward.
        if self._context.policy.detection.enabled:
            page = worker.progress.look(worker.training_pid)
        else:
            page = None
        lacks_state = exception is not None and exception.type_name in STATE_TYPES  # also after a forward of the set-up
        has_begun = worker.reported.seeks or worker.reported.stepped
        is_in_set_up = page is not None and not (has_begun or (page.in_loop and not lacks_state))
        cause = replace(
            self._context.cause(finding.failure_class, finding.detail),
            rank=worker.place.rank if finding.blames else None,
            local_rank=worker.place.local_rank if finding.blames else None,
            pid=worker.training_pid,
            exit_status=status,
            exception=exception,
            output=last_lines(worker.logs) if exception is None else (),
            step=worker.progress.step if worker.reported.attached else None,
            detect_ms=max(0, now_ms() - at_ms),
            on_way_back=self._restored is not None and not worker.reported.stepped,
            in_set_up=status > 0 and is_in_set_up and not is_after_loop,
            after_loop=worker.has_left_loop or is_after_loop,
            cold_start_ms=self.note_cold_start(),
        )
        self.add(self._memory.explained(worker, cause), at_ms, weight=finding.weight)

    def differs(self, worker: WorkerProcess, found: Difference, group: tuple[WorkerProcess, ...]) -> None:
        """Report that a worker has found a difference between replicas. ``group``: all workers of this node."""
        place = worker.place
        me = self._context.me
        try:
            charge = charge_of_replica(found, me, rank=place.rank, local_rank=place.local_rank, pid=worker.training_pid)
        except ValueError as error:
            log.warning("rank %d has reported a difference that cannot be read: %s", place.rank, error)
            return
        if found.leaves:
            worker.reported.note_fault()
            for each in group:
                each.reported.note_left_out()
        self.add(charge.cause, generation=place.generation, charge=charge)

    def bad_numbers(self, worker: WorkerProcess, found: BadNumbers) -> None:
        """Report a trouble, once for all workers here. It names a node if it began only on that node's ranks."""
        trouble = found.trouble
        generation = worker.place.generation
        size = self._context.local_world_size
        if found.waits:
            worker.reported.note_fault()
            if any(e.cause.trouble and (e.generation, e.reaction) == (generation, "recover") for e in self.evidence):
                return
        view = self._context.agent.view
        plan = view.get(Plan, generation)
        slots = {rank // size for rank in found.ranks}
        cause = replace(self._context.cause("bad_numbers", found.detail), node_id="", incarnation="")
        if plan is not None and len(slots) == 1 and min(slots) < len(plan.active):
            rank = min(found.ranks)
            cause = view.cause(plan.active[min(slots)], "bad_numbers", found.detail, rank=rank, local_rank=rank % size)
        cause = replace(cause, step=trouble.step, trouble=trouble)
        if found.waits and trouble.kind == "spike":
            trusted = (trouble.since, self._origin)
        else:
            trusted = None
        reaction: Literal["recover", "report"] = "recover" if found.waits else "report"
        charge = Charge(cause=cause, reaction=reaction, attributed=cause.rank is not None, trusted=trusted)
        self.add(cause, generation=generation, charge=charge)

    def not_finite(self, worker: WorkerProcess, step: int) -> None:
        """Ban the restored state, which is the likely cause, and the snapshots since, which derive from it."""
        restored = self._restored
        if restored is not None and 0 < step - restored.step <= SUSPECT_STEPS:
            since = [Key(each, self._origin) for each in range(restored.step + 1, step + 1)]
            reason = f"parameters of rank {worker.place.rank} were not finite at step {step}, soon after a restore"
            self._ban([restored, *since], reason, logging.WARNING)

    def _ban(self, keys: list[Key], reason: str, level: int) -> None:
        known = {(each.step, each.origin) for each in self.banned}
        new = [Banned(step=step, origin=origin, reason=reason) for step, origin in keys if (step, origin) not in known]
        if new:
            self.banned = (*self.banned, *new)
            text = "the state of step %d and later states derived from it will not be restored again: %s"
            log.log(level, text, keys[0].step, reason)
            self._context.poke()

    def keep_output(self, worker: WorkerProcess) -> None:
        """Keep what rank 0 printed last, once in a generation that fails.

        This is done when rank 0 ends, because the next plan may come much later, or when it is stopped.
        """
        generation = worker.place.generation
        me = self._context.me
        with self._lock:
            if worker.place.rank != 0 or generation <= self._output_generation:
                return
            self._output_generation = generation
        if lines := last_progress(worker.logs, has_traceback=worker.reported.failed):
            self._output = LastOutput(
                generation=generation, node_id=me.node_id, incarnation=me.incarnation, lines=lines
            )
            self._context.events.emit("last_output", generation, rank=0, lines=lines)
            self._context.poke()


def _kind(evidence: Evidence) -> object:
    """Return the key under which evidence is counted for ``MAX_ALIKE``, separate for each worker and failure."""
    cause = evidence.cause
    return evidence.generation, evidence.reaction, cause.failure_class, cause.node_id, cause.rank, cause.pid


class MemoryWatch:
    """Samples the memory of the ``workers`` and of their child processes, so that a kill can be explained by a leak.

    Only private resident memory counts: the buffers of the vault are mapped into a worker, but are not its own. Samples
    begin with the first step, and become rarer as the worker gets older. A thread must ``run`` it.
    """

    def __init__(self, workers: Callable[[], Sequence[WorkerProcess]]) -> None:
        self._workers = workers
        self._histories: dict[WorkerProcess, MemoryHistory] = {}
        self._table: dict[int, Process] = {}
        self._lock = threading.Lock()
        self._wake = threading.Event()
        self._is_closed = False

    def note_first_step(self) -> None:
        self._wake.set()

    def close(self) -> None:
        self._is_closed = True
        self._wake.set()

    def explained(self, worker: WorkerProcess, cause: Cause) -> Cause:
        """Return the cause with the growth of the worker's memory, if there was one and it can explain the failure."""
        with self._lock:
            history = self._histories.get(worker)
            if history is not None and _may_lack_memory(cause):
                growth = history.growth()
            else:
                growth = ""
        if growth:
            return replace(cause, detail=f"its memory {growth}; {cause.detail}", has_leaked=True)
        return cause

    def run(self) -> None:
        began_s = time.monotonic()
        while not self._is_closed:
            self._sample([worker for worker in self._workers() if worker.reported.stepped])
            if self._wake.wait(min(max(_SHORTEST_S, (time.monotonic() - began_s) / _SAMPLES_PER_AGE), _LONGEST_S)):
                self._wake.clear()
                began_s = time.monotonic()

    def _sample(self, workers: Sequence[WorkerProcess]) -> None:
        table = scan(self._table) if workers else {}
        self._table = table
        found = {worker: (worker.progress.step, _sizes(table, worker.training_pid)) for worker in workers}
        with self._lock:
            self._histories = {worker: self._histories.get(worker) or MemoryHistory() for worker in workers}
            for worker, (step, sizes) in found.items():
                self._histories[worker].add(step, sizes)


def _may_lack_memory(cause: Cause) -> bool:
    """Return whether the worker or one of its loader's was killed, or the host has refused it memory."""
    if cause.exception is not None:
        return cause.exception.type_name == "MemoryError" or killed_loader(cause.exception.message) is not None
    return may_be_out_of_memory(cause.exit_status or 0)


def _sizes(table: dict[int, Process], root: int) -> dict[Hashable, int]:
    """Return the bytes of this process and of each one below it. A process that is ending has none, and is left out."""
    family = with_descendants({root}, table)
    return {(pid, table[pid].started): size for pid in family if (size := _private_bytes(pid))}


def _private_bytes(pid: int) -> int:
    try:
        _, resident, shared, *_ = Path(f"/proc/{pid}/statm").read_bytes().split()
    except (OSError, ValueError):  # the process has ended
        return 0
    return (int(resident) - int(shared)) * _PAGE_BYTES
