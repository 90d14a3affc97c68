"""Pause this node's workers at a common step boundary, so that all ranks take a snapshot of the same step.

A worker reads the requested step from its progress page. At that boundary the worker captures its state and replies, or
it replies with the reason why it cannot.
"""

import threading
from dataclasses import replace

from lmres.link.messages import PauseAnswer, PauseTimedOut
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.protocol.control_cycle import PauseWorkers
from lmres.rendezvous.protocol.records import Paused
from lmres.rendezvous.workers.monitor import WorkerMonitor
from lmres.rendezvous.workers.process import WorkerProcess


class PauseCoordinator:
    """Forwards pause requests to the workers of one generation, and aggregates their replies. Thread-safe.

    Args:
        context: The agent's shared state.
        monitor: Provides the worker processes.
        generation: The generation to control. Requests and replies of other generations are ignored.
        num_workers: The number of workers on this node.
        restored_step: The step that the workers restore, or 0.
    """

    def __init__(
        self, context: AgentContext, monitor: WorkerMonitor, generation: int, *, num_workers: int, restored_step: int
    ) -> None:
        self._context = context
        self._monitor = monitor
        self._generation = generation
        self._num_workers = num_workers
        self._restored_step = restored_step
        self._lock = threading.Lock()
        self.paused: Paused | None = None
        """The report to publish, or None while no pause is in progress."""
        self._requested_step: int | None = None
        self._extra_steps = 0
        self._scheduled_step: int | None = None
        """The requested step, if the pause was scheduled in advance."""
        self._paused_steps: dict[WorkerProcess, int] = {}
        """The step at whose boundary each worker waits, with its snapshot taken."""

    def request(self, command: PauseWorkers) -> None:
        """Ask the workers to pause at a step boundary, or release them if the command has no step.

        Workers of an older generation are not released: they wait until they are stopped. ``Paused.reach`` is computed
        from the workers' progress *after* the request was written to their pages. A scheduled pause produces no report
        until a worker reaches its step, so that an unrelated pause does not wait for that step.
        """
        step = command.step
        is_scheduled = command.is_scheduled
        extra_steps = command.extra_steps
        with self._lock:
            is_duplicate = step == self._requested_step and (is_scheduled or step is None or self.paused is not None)
            if is_duplicate or command.generation != self._generation:
                return

            scheduled_step = self._scheduled_step
            self._requested_step = step
            self._scheduled_step = step if is_scheduled else None
            self._extra_steps = extra_steps
            workers = self._monitor.workers(self._generation)
            for worker in workers:
                worker.progress.pause(step or 0, extra_steps)

            if step is None or is_scheduled:
                self.paused = None
                self._paused_steps = {}
            elif self.paused is None:
                completed_step = max((worker.progress.step for worker in workers), default=0)
                if scheduled_step and scheduled_step <= completed_step <= scheduled_step + extra_steps:
                    reachable_step = scheduled_step
                else:
                    reachable_step = max(completed_step, self._restored_step, 1) + 1
                self.paused = self._make_record(reachable_step)
        self.update()

    def on_worker_start(self, worker: WorkerProcess) -> None:
        """Forward the pending pause request, if any, to a newly started worker."""
        if self._requested_step is not None:
            worker.progress.pause(self._requested_step, self._extra_steps)

    def _make_record(self, reachable_step: int) -> Paused:
        me = self._context.me
        return Paused(generation=self._generation, node_id=me.node_id, incarnation=me.incarnation, reach=reachable_step)

    def on_worker_reply(self, worker: WorkerProcess, message: PauseAnswer | PauseTimedOut) -> None:
        """Handle a worker's reply that it has paused, cannot pause, or has continued after a timeout."""
        step = message.step
        with self._lock:
            if worker.identity.generation != self._generation:
                return
            if self.paused is None:
                if self._scheduled_step is None or step < self._scheduled_step:
                    return  # The request was withdrawn in the meantime.
                self.paused = self._make_record(self._scheduled_step)

            if isinstance(message, PauseTimedOut):
                self._paused_steps.pop(worker, None)
            elif message.problem:
                self.paused = replace(self.paused, problem=f"rank {worker.identity.rank}: {message.problem[:200]}")
            elif message.not_before:
                self.paused = replace(self.paused, reach=max(self.paused.reach, message.not_before))
            else:
                self._paused_steps[worker] = step
        self.update()

    def update(self) -> None:
        """Recompute ``paused`` from the replies. An exited or unprotected worker is reported as unable to save."""
        with self._lock:
            if self.paused is None:
                return
            workers = self._monitor.workers(self._generation)
            unable_to_save = [
                worker for worker in workers if worker.reported.unprotected or worker.exit_status() is not None
            ]
            if unable_to_save and not self.paused.problem:
                problem = f"rank {unable_to_save[0].identity.rank} exited, or its state is not protected"
                self.paused = replace(self.paused, problem=problem)

            paused_steps = {self._paused_steps.get(worker) for worker in workers}
            all_paused = len(workers) == self._num_workers and paused_steps == {self._requested_step}
            self.paused = replace(self.paused, step=self._requested_step if all_paused else None)
        self._context.wake()
