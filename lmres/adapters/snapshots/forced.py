"""Take the snapshots for which training waits: those of a pause, and those that must be of exactly one step."""

import functools
import time

from lmres.adapters.runtime import device_waits
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.collection import StateCollection
from lmres.adapters.snapshots.pause import CannotSave, WorkerPause
from lmres.adapters.snapshots.writer import POLL_S, SnapshotWriter
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Activity, Guard
from lmres.adapters.steps.listeners import CapturePoint


class ForcedSnapshots:
    """Blocks the training until the vault holds a snapshot. Forced snapshots ignore the backoff.

    Args:
        engine: Tells whether the worker is still protected.
        guard: Keeps errors away from the program.
        reporter: Marks progress during the wait, and carries the agent's pause requests.
        collection: Collects the state.
        writer: Copies the state into the vault.
    """

    def __init__(
        self, engine: StepEngine, guard: Guard, reporter: Reporter, collection: StateCollection, writer: SnapshotWriter
    ) -> None:
        self.pause = WorkerPause(reporter, snapshot_timeout_s=lambda: writer.vault.snapshot_timeout_s)
        self._engine = engine
        self._guard = guard
        self._reporter = reporter
        self._collection = collection
        self._writer = writer

    def take(self, step: int, capture_point: CapturePoint, *, wait_for_replication: bool) -> bool:
        """Capture ``step``, blocking for at most the pause timeout. Return whether the vault holds the snapshot."""
        self._guard.run(device_waits.wait_for_device)
        start_s = time.monotonic()
        while self._engine.is_protected and self._writer.nonfinite_step != step:
            if self._poll_forced(step, capture_point, wait_for_replication=wait_for_replication):
                return True
            if Activity.SNAPSHOTS in self._guard.suspended or time.monotonic() >= start_s + self.pause.timeout_s:
                break
            self._reporter.mark_progress()
            time.sleep(POLL_S)
        return False

    def pause_at(self, step: int, capture_point: CapturePoint, defer_reason: str) -> None:
        """Carry out the agent's pause request. If there is a reason to defer snapshots, the pause fails with it."""
        save = functools.partial(self._save_for_pause, step, capture_point, defer_reason)
        self._guard.run(lambda: self.pause.pause(step, save))

    def _save_for_pause(self, step: int, capture_point: CapturePoint, defer_reason: str) -> bool:
        """Advance the forced snapshot of a pause, and return whether it is sealed and replicated.

        Raises:
            CannotSave: Snapshots are deferred, the state is not finite, the capture failed, or protection has ended.
        """
        if defer_reason:
            raise CannotSave(defer_reason)
        if self._writer.nonfinite_step == step:
            raise CannotSave(f"the state of step {step} has infinite or NaN values")
        if self._poll_forced(step, capture_point, wait_for_replication=True):
            return True
        if Activity.SNAPSHOTS in self._guard.suspended or not self._engine.is_protected:
            raise CannotSave(self._guard.retry.reason or "its state is not protected by snapshots")
        return False

    def _poll_forced(self, step: int, capture_point: CapturePoint, *, wait_for_replication: bool) -> bool:
        """Advance a forced snapshot and return whether it is done."""
        self._guard.suspended.discard(Activity.SNAPSHOTS)
        collect = functools.partial(self._collection.collect_if_ready, capture_point)
        poll = functools.partial(self._writer.poll_forced, step, collect, wait_for_replication=wait_for_replication)
        return bool(self._guard.run(poll, Activity.SNAPSHOTS))
