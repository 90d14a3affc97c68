"""Asks this node's workers to stop at one step boundary, and collects their answers.

The agents use it to save the state of all ranks at the same step. A worker reads the requested step from its progress
page. It saves its state at that boundary and reports it, or it reports why it can not.
"""

import threading
from dataclasses import replace

from lmres.link.messages import PauseAnswer, PauseLeft
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.protocol.records import Paused
from lmres.rendezvous.protocol.rounds import Pause
from lmres.rendezvous.workers.monitor import WorkerMonitor
from lmres.rendezvous.workers.process import WorkerProcess


class PauseCoordinator:
    """Passes a pause on to the workers of one generation, and sums up their answers. Any thread may call it."""

    def __init__(
        self, context: AgentContext, monitor: WorkerMonitor, generation: int, *, expected: int, restored_step: int
    ) -> None:
        self._context = context
        self._monitor = monitor
        self._generation = generation
        self._expected = expected
        self._restored_step = restored_step
        self._lock = threading.Lock()
        self.paused: Paused | None = None
        """The record for the other agents; None while the workers are not asked to stop."""
        self._step: int | None = None
        self._beyond = 0
        self._appointed: int | None = None
        """The requested step, if it was requested ahead."""
        self._waits_at: dict[WorkerProcess, int] = {}
        """The step at whose boundary each worker waits, with its snapshot taken."""

    def request(self, order: Pause) -> None:
        """Ask the workers to stop at a step boundary, or to continue.

        Workers of an older generation are not released: they wait until they are stopped. ``Paused.reach`` is computed
        from the progress that the workers show *after* the request is on their pages. With ``ahead`` there is no
        record until a worker has come to that step, so a pause for another reason does not wait for it.
        """
        step = order.step
        ahead = order.ahead
        beyond = order.beyond
        with self._lock:
            is_known = step == self._step and (ahead or step is None or self.paused is not None)
            if is_known or order.generation != self._generation:
                return
            appointed = self._appointed
            self._step = step
            self._appointed = step if ahead else None
            self._beyond = beyond
            workers = self._monitor.workers(self._generation)
            for worker in workers:
                worker.progress.pause(step or 0, beyond)
            if step is None or ahead:
                self.paused = None
                self._waits_at = {}
            elif self.paused is None:
                done = max((w.progress.step for w in workers), default=0)
                is_there = appointed is not None and appointed <= done <= appointed + beyond
                self.paused = self._record((is_there and appointed) or max(done, self._restored_step, 1) + 1)
        self.update()

    def tell(self, worker: WorkerProcess) -> None:
        """Give the present request to a worker that has just started."""
        if self._step is not None:
            worker.progress.pause(self._step, self._beyond)

    def _record(self, reach: int) -> Paused:
        me = self._context.me
        return Paused(generation=self._generation, node_id=me.node_id, incarnation=me.incarnation, reach=reach)

    def worker_answered(self, worker: WorkerProcess, message: PauseAnswer | PauseLeft) -> None:
        """Handle a worker's report that it has stopped and saved its state, that it can not, or that it continues."""
        step = message.step
        with self._lock:
            if worker.place.generation != self._generation:
                return
            if self.paused is None:
                if self._appointed is None or step < self._appointed:
                    return  # the request was withdrawn in the meantime
                self.paused = self._record(self._appointed)
            if isinstance(message, PauseLeft):
                self._waits_at.pop(worker, None)
            elif message.problem:
                self.paused = replace(self.paused, problem=f"rank {worker.place.rank}: {message.problem[:200]}")
            elif message.not_before:
                self.paused = replace(self.paused, reach=max(self.paused.reach, message.not_before))
            else:
                self._waits_at[worker] = step
        self.update()

    def update(self) -> None:
        """Sum up the answers. A worker that has ended, or takes no snapshots, can not save its state."""
        with self._lock:
            if self.paused is None:
                return
            workers = self._monitor.workers(self._generation)
            unable = [w for w in workers if w.reported.unprotected or w.exit_status() is not None]
            if unable and not self.paused.problem:
                problem = f"rank {unable[0].place.rank} has ended, or its state is not protected"
                self.paused = replace(self.paused, problem=problem)
            steps = {self._waits_at.get(w) for w in workers}
            all_stopped = len(workers) == self._expected and steps == {self._step}
            self.paused = replace(self.paused, step=self._step if all_stopped else None)
        self._context.poke()
