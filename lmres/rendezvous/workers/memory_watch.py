"""Sample the memory of the workers and of their child processes, so that a kill can be explained by a leak.

Only private resident memory counts: the buffers of the vault are mapped into a worker, but are not its own. Samples
begin with the first step, and become rarer as the worker gets older.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from pathlib import Path

from lmres.rendezvous.protocol.plan import Cause
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import Process, scan, with_descendants
from lmres.scout.evidence import killed_loader, may_be_out_of_memory
from lmres.scout.leaks import MemoryHistory

_SHORTEST_S, _LONGEST_S = 0.25, 5.0
_SAMPLES_PER_AGE = 20
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class MemoryWatch:
    """Samples while a thread is in ``run``. ``workers`` returns the present ones."""

    def __init__(self, workers: Callable[[], Sequence[WorkerProcess]]) -> None:
        self._workers = workers
        self._histories: dict[WorkerProcess, MemoryHistory] = {}
        self._lock, self._closing = threading.Lock(), threading.Event()

    def close(self) -> None:
        self._closing.set()

    def explained(self, worker: WorkerProcess, cause: Cause) -> Cause:
        """Return the cause with the growth of the worker's memory, if there was one and it can explain the failure."""
        with self._lock:
            history = self._histories.get(worker)
            growth = history.growth() if history is not None and _may_lack_memory(cause) else ""
        return replace(cause, detail=f"its memory {growth}; {cause.detail}", has_leaked=True) if growth else cause

    def run(self) -> None:
        began_s = due_s = time.monotonic()
        while not self._closing.wait(_SHORTEST_S):
            workers, now_s = [worker for worker in self._workers() if worker.reported.stepped], time.monotonic()
            if set(workers) != self._histories.keys():
                began_s = due_s = now_s
            if now_s >= due_s:
                self._sample(workers)
                due_s = now_s + min((now_s - began_s) / _SAMPLES_PER_AGE, _LONGEST_S)

    def _sample(self, workers: Sequence[WorkerProcess]) -> None:
        table = scan() if workers else {}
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
