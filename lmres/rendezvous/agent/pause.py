"""Asks this node's workers to stop at one step boundary, and collects their answers.

The agents use it to save the state of all ranks at the same step. A worker reads the requested step from its progress
page. It saves its state at that boundary and reports it, or it reports why it can not.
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
    """Passes a pause on to the workers of one generation, and sums up their answers. Any thread may call it."""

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
        """The record for the other agents; None while the workers are not asked to stop."""
        self._requested_step: int | None = None
        self._extra_steps = 0
        self._scheduled_step: int | None = None
        """The requested step, if it was requested ahead."""
        self._paused_steps: dict[WorkerProcess, int] = {}
        """The step at whose boundary each worker waits, with its snapshot taken."""

    def request(self, command: PauseWorkers) -> None:
        """Ask the workers to stop at a step boundary, or to continue.

        Workers of an older generation are not released: they wait until they are stopped. ``Paused.reach`` is computed
        from the progress that the workers show *after* the request is on their pages. With ``ahead`` there is no
        record until a worker has come to that step, so a pause for another reason does not wait for it.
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
        """Give the present request to a worker that has just started."""
        if self._requested_step is not None:
            worker.progress.pause(self._requested_step, self._extra_steps)

    def _make_record(self, reachable_step: int) -> Paused:
        me = self._context.me
        return Paused(generation=self._generation, node_id=me.node_id, incarnation=me.incarnation, reach=reachable_step)

    def on_worker_reply(self, worker: WorkerProcess, message: PauseAnswer | PauseTimedOut) -> None:
        """Handle a worker's report that it has stopped and saved its state, that it can not, or that it continues."""
        step = message.step
        with self._lock:
            if worker.identity.generation != self._generation:
                return
            if self.paused is None:
                if self._scheduled_step is None or step < self._scheduled_step:
                    return  # the request was withdrawn in the meantime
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
        """Sum up the answers. A worker that has ended, or takes no snapshots, can not save its state."""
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
