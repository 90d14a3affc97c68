"""Connect the snapshot driver to the events of the step engine.

The ``Checkpointer`` finds the moments of a tracked program at which a capture can start, may be sealed, or must be
withdrawn. ``collection`` collects the state, and ``checked_vault`` receives it.
"""

import contextlib
import functools
import time
from collections.abc import Sequence
from types import FrameType

import torch

from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.checked_vault import CheckedVault
from lmres.adapters.snapshots.collection import StateCollection
from lmres.adapters.snapshots.destination import Urgency
from lmres.adapters.snapshots.driver import SnapshotDriver
from lmres.adapters.snapshots.pause_snapshots import PauseSnapshots
from lmres.adapters.snapshots.source import SnapshotSource
from lmres.adapters.snapshots.vault import POLL_S
from lmres.adapters.snapshots.writer import CollectFn
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Guard
from lmres.adapters.steps.listeners import CapturePoint, ForwardArguments, StepListener
from lmres.adapters.verification import ranks
from lmres.adapters.verification.verifier import ResumeVerifier
from lmres.errors import VaultError
from lmres.gemini.client.mapped import RestoredSnapshot

FLUSH_TIMEOUT_S = 3.0
"""How long a crashed worker waits for a device copy to finish. The wait is bounded because the device may hang."""


class Checkpointer(StepListener):
    """Starts and finishes the snapshots of one worker.

    Args:
        engine: Tracks the program's objects and steps.
        guard: Keeps errors away from the program.
        reporter: Carries the agent's pause requests.
        source: Decides where in a step a snapshot is taken.
        collection: Collects the state.
        driver: Takes the snapshots.
        destination: The driver's destination.
        verifier: Tells whether a resume is still being verified.
    """

    def __init__(
        self,
        engine: StepEngine,
        guard: Guard,
        reporter: Reporter,
        source: SnapshotSource,
        collection: StateCollection,
        driver: SnapshotDriver,
        destination: CheckedVault,
        verifier: ResumeVerifier,
    ) -> None:
        self.collection = collection
        self._engine = engine
        self._guard = guard
        self._schedule = destination.schedule
        self._source = source
        self._driver = driver
        self._destination = destination
        self._verifier = verifier
        self._pauses = PauseSnapshots(driver, destination, guard, reporter)
        self._is_batch_untried = False
        """Whether the pending capture may hold a batch that has not reached a backward pass yet."""
        self._batch_step = -1
        """The last captured step whose snapshot may hold the next batch, if an older snapshot exists."""

    @property
    def saved_step(self) -> int:
        """The newest step that this process has sealed, or -1 before the first snapshot."""
        return self._destination.saved_step

    @property
    def interval(self) -> int:
        """The current snapshot interval, in steps."""
        return self._schedule.tuner.interval

    @property
    def is_copying(self) -> bool:
        """Whether a capture is pending, so that a write to the parameters could tear it."""
        return self._driver.is_copying

    def has_snapshot(self, step: int) -> bool:
        """Return whether ``step`` is the newest sealed snapshot, and is in the current vault."""
        return self.saved_step == step and self._schedule.is_in_vault(step)

    def reserve_for(self, restored: RestoredSnapshot) -> None:
        """Reserve buffers of a restored snapshot's size, so that the very next step can be captured."""
        with contextlib.suppress(VaultError):  # the next capture hits the same error and reports it
            self._destination.reserve(len(restored.shared), len(restored.own), "restored")

    # -- snapshot requests ---------------------------------------------------------------------------------------------

    def capture_soon(self) -> None:
        """Request a best-effort snapshot at the next step boundary. All ranks must call this in the same step."""
        self._driver.is_requested = True
        self._engine.listeners.wake()
        self._source.prepare_capture()

    def capture_now(self, step: int, capture_point: CapturePoint) -> bool:
        """Take a forced snapshot of ``step`` and block until it is replicated.

        All ranks must call this at the same step. Training may continue afterwards.

        Returns:
            True once the vault holds the snapshot and has sent its peer copies. False if the state is not finite, the
            worker is not protected, the capture fails, or the pause timeout expires.
        """
        self._source.on_boundary(step, capture_point)
        self._pauses.cancel_late_report()
        return self._driver.force(step, self._collect_at(capture_point), wait_for_replication=True)

    def on_jump(self, previous_step: int, step: int) -> None:
        """Make up for a snapshot that was due at a step number which the program has left out."""
        if self._schedule.tuner.next_due_step(previous_step + 1) < step:
            self.capture_soon()

    def on_user_save(self) -> None:
        """Schedule a snapshot after a user checkpoint, so that the newest snapshot is not older than the checkpoint."""
        engine = self._engine
        if engine.is_protected:
            self._pauses.on_user_save()
            self._capture_after_write()

    def on_occasional_write(self) -> None:
        """Schedule a snapshot after another output, if that is affordable, so that a restart does not repeat it."""
        if self._engine.is_protected and self._schedule.affords_extra_snapshot(self._engine.steps):
            self._capture_after_write()

    def _capture_after_write(self) -> None:
        engine = self._engine
        if not ranks.has_peers():
            self.capture_soon()
        elif not engine.is_followed:
            self._guard.run(lambda: self._schedule.on_user_save(engine.steps))

    # -- the events of a step ------------------------------------------------------------------------------------------

    def next_due_step(self, step: int) -> float:
        has_work = self.is_copying or self._driver.is_requested or self._destination.has_work(step)
        return step if has_work else self._schedule.next_due_step(step)

    def on_step(self, step: int) -> None:
        if self._schedule.is_report_due():
            self._guard.run(self._schedule.report_interval)

    def before_boundary(self, step: int) -> None:
        if self._driver.urgency(step) is not Urgency.NONE or self._destination.pause.is_requested(step):
            self._source.prepare_capture()

    def on_boundary(self, step: int, capture_point: CapturePoint | None) -> None:
        """Finish a pending capture, take a snapshot if one is due, and pause if that is requested."""
        self._driver.on_boundary(step)
        if capture_point is None:
            return

        frame, _ = capture_point
        destination = self._destination
        urgency = self._driver.urgency(step)
        if urgency is not Urgency.NONE or destination.pause.is_requested(step):
            destination.defer_reason = self._source.defer_reason(frame)
        is_withheld = destination.skip_if_withheld(step, is_verifying=self._verifier.is_verifying)
        if urgency is not Urgency.NONE and not is_withheld and not destination.defer_reason:
            self._take_snapshot(step, capture_point, urgency)
        self._pauses.pause_if_requested(step, self._collect_at(capture_point))

    def _collect_at(self, capture_point: CapturePoint) -> CollectFn:
        return functools.partial(self.collection.collect_if_ready, capture_point)

    def _take_snapshot(self, step: int, capture_point: CapturePoint, urgency: Urgency) -> None:
        if urgency is Urgency.FORCED:
            self._pauses.cancel_late_report()
        elif self.collection.is_size_uncertain() and not self._destination.is_sized:
            return
        if self._driver.take(step, self._collect_at(capture_point), urgency):
            has_older = self.saved_step > 0 or self._engine.resume_step > 0
            self._is_batch_untried = has_older and self._source.may_hold_batch(capture_point)
            self._batch_step = step if self._is_batch_untried else -1
            self._engine.dispatcher.poll()

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        if not self._pauses.finish_pause():
            return
        deliver_signals = self._engine.callbacks.on_training_forward
        if deliver_signals is not None:  # they have waited for this pause
            deliver_signals(frame)

    def poll(self) -> None:
        """Seal the pending capture if its copy has finished, and no forward or backward pass could invalidate it."""
        if cuda_graphs.recording is not None or not self.is_copying:
            return
        if self.collection.gradients.is_check_pending or self._is_batch_untried or not self._destination.has_next_batch:
            return
        if not self._engine.boundaries.may_be_crossed(len(self._engine.objects.optimizers)):
            self._driver.finish_early()

    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        self._is_batch_untried = False

    def before_update(self) -> None:
        self.withdraw(self._engine.boundaries.pop_invalid_steps())

    def on_drop(self) -> None:
        """Finish the pending capture if no model is left, because the program may need its memory at once."""
        if self._engine.outside() and self.is_copying and not self._engine.objects.roots:
            self._driver.finish(block=True)

    # -- giving up a snapshot ------------------------------------------------------------------------------------------

    def withdraw(self, steps: Sequence[int]) -> None:
        """Withdraw the snapshots of these steps, and make it safe to modify the parameters during a pending capture."""
        if steps:
            self._guard.run(lambda: self._destination.withdraw(steps))
        self._driver.finish()

    def on_torn_copy(self, step: int) -> None:
        """Withdraw the pending capture, whose parameters the program has changed, and let later copies block."""
        copier = self._destination.copier
        if not copier.blocking:
            copier.blocking = True
            self.withdraw([step])

    def withdraw_failed_batch(self) -> None:
        """Withdraw a pending capture that may hold the batch on which the program has just failed.

        From the older snapshot, the program fetches that batch anew, so that a repair of the data takes effect.
        """
        self._destination.forget_next_batch()
        if self.is_copying and self._batch_step == self._engine.steps:
            self._guard.run(lambda: self._destination.withdraw([self._batch_step]))

    def flush(self) -> None:
        """Wait up to ``FLUSH_TIMEOUT_S`` for a pending device copy and seal it. Call it after ``before_step``."""
        self._destination.release()
        deadline_s = time.monotonic() + FLUSH_TIMEOUT_S
        while self.is_copying and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
            self._driver.finish()
