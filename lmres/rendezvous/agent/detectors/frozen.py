"""End a worker of a replica that is stopped (SIGSTOP, a debugger) for ``heartbeat.timeout_s``.

The other replicas continue without it after that time, so it can never take part again. Its agent need not wait for the
hang timeout. It gets no grace period either: a checkpoint of its state could replace a newer one. A replica that is
still in the epoch is spared, because it may have the only training state.

The other ranks of its replica end when they are left out, and that may be a moment before the time is over here. Their
exit explains nothing, so the plan waits for a report on all workers. Half of the time is enough then.
"""

from __future__ import annotations

import signal
from dataclasses import replace

from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import read_process, send_signal
from lmres.scout.hangs.wait_graph import STATES, seconds
from lmres.system.silence import Silence

TURN_MS = 300
"""A little more than half of the longest time between two looks."""


class FrozenWorkers:
    """Watches the workers of one generation, in ``mode: quorum``."""

    def __init__(self, context: AgentContext, worker_group: WorkerGroup) -> None:
        self._context, self._worker_group = context, worker_group
        self._is_in_epoch = True
        self._stopped: dict[int, Silence] = {}

    def follow(self, *, is_in_epoch: bool) -> None:
        """Note whether this replica still takes part. Called by the control thread."""
        self._is_in_epoch = is_in_epoch

    def look(self, worker: WorkerProcess, at_ms: int, *, is_asked: bool) -> None:
        """``is_asked``: a plan waits for the report on this node's workers."""
        process = read_process(worker.training_pid)
        if process is None or process.state not in "Tt":
            self._stopped.pop(worker.pid, None)
            return
        limit_ms = self._context.policy.heartbeat.timeout_s * 1000
        silence = self._stopped.setdefault(worker.pid, Silence(limit_ms=limit_ms, turn_ms=TURN_MS, looked_ms=at_ms))
        is_over = silence.is_over(at_ms) or (is_asked and 2 * silence.silent_ms >= limit_ms)
        if self._is_in_epoch or not is_over:
            return
        detail = f"its process {STATES[process.state]}, without progress for {seconds(silence.silent_ms)}"
        cause = replace(
            self._context.cause("hang", detail),
            rank=worker.place.rank,
            local_rank=worker.place.local_rank,
            pid=process.pid,
            step=worker.progress.step if worker.reported.attached else None,
            detect_ms=silence.silent_ms,
        )
        worker.reported.note_fault()
        self._worker_group.faults.add(cause, at_ms - silence.silent_ms, generation=worker.place.generation)
        send_signal(process, signal.SIGKILL)
