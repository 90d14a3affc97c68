"""Take the snapshots for which training waits: those of a pause, and those that must be of exactly one step.

A worker that pauses takes its snapshot at the step boundary, but waits at the next forward pass, so that the snapshot
gets the hash of the next batch (``held_seal``). If the program does not get there in time, a thread reports the pause.
"""

import contextlib
import functools
import threading
import time
from types import FrameType

from lmres.adapters.runtime import device_waits
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.collection import StateCollection
from lmres.adapters.snapshots.held_seal import HOLD_S
from lmres.adapters.snapshots.pause import CannotSave, WorkerPause
from lmres.adapters.snapshots.writer import POLL_S, SnapshotWriter
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Activity, Guard
from lmres.adapters.steps.listeners import CapturePoint
from lmres.errors import VaultError


class _SnapshotHeld(Exception):
    """Leaves a pause whose snapshot waits for the next batch. The pause continues at the next forward pass."""


class _LateReport:
    """Reports a pause from a thread, in place of a training thread that is still on its way to the forward pass."""

    def __init__(self, step: int, writer: SnapshotWriter, reporter: Reporter) -> None:
        self.step = step
        self._writer = writer
        self._reporter = reporter
        self._is_cancelled = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lmres-pause", daemon=True)
        self._thread.start()

    def cancel(self) -> None:
        self._is_cancelled.set()
        self._thread.join()  # the thread blocks only on the event

    def _run(self) -> None:
        if self._reporter.extra_steps_before_pause():  # this pause is reported after those steps
            return
        self._is_cancelled.wait(HOLD_S)
        with contextlib.suppress(VaultError):  # the snapshot is lost, and the pause times out
            while not self._is_cancelled.wait(POLL_S) and self._reporter.requested_pause_step() == self.step:
                if self._writer.is_held(self.step):
                    continue
                if self._writer.vault.poll_forced(self.step, lambda: False, wait_for_replication=True):
                    self._reporter.report_paused(self.step)
                    return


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
        self._late_report: _LateReport | None = None
        """Set while a pause waits for the next forward pass."""
        self._taken_step = -1
        """The last step whose pause had only the replication left to wait for."""

    def take(self, step: int, capture_point: CapturePoint, *, wait_for_replication: bool) -> bool:
        """Capture ``step``, blocking for at most the pause timeout. Return whether the vault holds the snapshot."""
        self._cancel_late_report()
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

        def pause() -> None:
            try:
                self.pause.pause(step, save)
            except _SnapshotHeld:
                self._late_report = _LateReport(step, self._writer, self._reporter)

        self._cancel_late_report()
        self._guard.run(pause)

    def finish_pause(self, frame: FrameType) -> None:
        """Continue a pause whose snapshot was held. Call it at a training forward, after the batch is hashed."""
        if self._late_report is None:
            return
        step = self._late_report.step
        self._cancel_late_report()
        self._writer.release()
        self._guard.run(lambda: self.pause.pause(step, functools.partial(self._poll_replication, step)))
        deliver_signals = self._engine.callbacks.on_training_forward
        if deliver_signals is not None:  # they have waited for this pause
            deliver_signals(frame)

    def on_user_save(self) -> None:
        """Keep a pause from being reported while the program writes a checkpoint, which a stop would tear."""
        if self._late_report is not None:
            self._late_report.cancel()

    def _cancel_late_report(self) -> None:
        if self._late_report is not None:
            self._late_report.cancel()
            self._late_report = None

    def _poll_replication(self, step: int) -> bool:
        """Return whether the sealed snapshot of a pause is replicated. Raise ``CannotSave`` if the vault lacks it."""

        def fail() -> bool:
            raise CannotSave(f"the snapshot of step {step} was lost or withdrawn")

        return self._writer.vault.poll_forced(step, fail, wait_for_replication=True)

    def _save_for_pause(self, step: int, capture_point: CapturePoint, defer_reason: str) -> bool:
        """Advance the forced snapshot of a pause, and return whether it is sealed and replicated.

        Raises:
            CannotSave: Snapshots are deferred, the state is not finite, the capture failed, or protection has ended.
            _SnapshotHeld: The snapshot is taken, and the program must run to its next forward pass.
        """
        if defer_reason:
            raise CannotSave(defer_reason)
        if self._writer.nonfinite_step == step:
            raise CannotSave(f"the state of step {step} has infinite or NaN values")
        if self._taken_step != step and self._poll_forced(step, capture_point, wait_for_replication=False):
            if self._writer.is_held(step):
                raise _SnapshotHeld
            self._taken_step = step
        if self._taken_step == step and self._poll_forced(step, capture_point, wait_for_replication=True):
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
