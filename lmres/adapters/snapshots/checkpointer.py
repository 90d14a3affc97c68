"""Take the snapshots of one worker.

The ``Checkpointer`` asks ``schedule`` whether a snapshot is due, has ``collection`` collect the state, and copies it
into the vault with ``writer``. ``forced`` takes the snapshots for which training waits.
"""

import contextlib
import functools
import time
from collections.abc import Sequence
from types import FrameType

import torch

from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.runtime.profiling import profiled
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.collection import StateCollection
from lmres.adapters.snapshots.forced import ForcedSnapshots
from lmres.adapters.snapshots.schedule import SnapshotSchedule, Urgency
from lmres.adapters.snapshots.source import SnapshotSource
from lmres.adapters.snapshots.writer import POLL_S, SnapshotWriter, WriterState
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Activity, Guard
from lmres.adapters.steps.listeners import CapturePoint, ForwardArguments, StepListener
from lmres.adapters.verification import ranks
from lmres.adapters.verification.verifier import ResumeVerifier
from lmres.errors import VaultAway, VaultError
from lmres.gemini.client.mapped import RestoredSnapshot

FLUSH_TIMEOUT_S = 3.0
"""How long a crashed worker waits for a device copy to finish. The wait is bounded because the device may hang."""


class Checkpointer(StepListener):
    """Starts and finishes the snapshots of one worker. ``WriterState`` describes the progress of the current one.

    Args:
        engine: Tracks the program's objects and steps.
        guard: Keeps errors away from the program.
        reporter: Carries the agent's pause requests.
        schedule: Decides which steps get a snapshot.
        source: Decides where in a step a snapshot is taken.
        collection: Collects the state.
        writer: Copies the state into the vault.
        verifier: Tells whether a resume is still being verified.
    """

    def __init__(
        self,
        engine: StepEngine,
        guard: Guard,
        reporter: Reporter,
        schedule: SnapshotSchedule,
        source: SnapshotSource,
        collection: StateCollection,
        writer: SnapshotWriter,
        verifier: ResumeVerifier,
    ) -> None:
        self.collection = collection
        self._engine = engine
        self._guard = guard
        self._reporter = reporter
        self._schedule = schedule
        self._source = source
        self._writer = writer
        self._verifier = verifier
        self._forced = ForcedSnapshots(engine, guard, reporter, collection, writer)
        self._pause = self._forced.pause
        self._defer_reason = ""
        self._is_batch_untried = False
        """Whether the pending capture may hold a batch that has not reached a backward pass yet."""
        self._batch_step = -1
        """The last captured step whose snapshot may hold the next batch, if an older snapshot exists."""
        guard.on_error = self._abandon_capture

    @property
    def saved_step(self) -> int:
        """The newest step that this process has sealed, or -1 before the first snapshot."""
        return self._writer.saved_step

    @property
    def interval(self) -> int:
        """The current snapshot interval, in steps."""
        return self._schedule.tuner.interval

    @property
    def is_copying(self) -> bool:
        """Whether a capture is pending, so that a write to the parameters could tear it."""
        return self._writer.state is WriterState.COPYING

    def has_snapshot(self, step: int) -> bool:
        """Return whether ``step`` is the newest sealed snapshot, and is in the current vault."""
        return self.saved_step == step and self._schedule.is_in_vault(step)

    def reserve_for(self, restored: RestoredSnapshot) -> None:
        """Reserve buffers of a restored snapshot's size, so that the very next step can be captured."""
        with contextlib.suppress(VaultError):  # the next capture hits the same error and reports it
            self._writer.reserve(len(restored.shared), len(restored.own), "restored")

    # -- snapshot requests ---------------------------------------------------------------------------------------------

    def capture_soon(self) -> None:
        """Request a best-effort snapshot at the next step boundary. All ranks must call this in the same step."""
        self._schedule.request()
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
        return self._forced.take(step, capture_point, wait_for_replication=True)

    def on_jump(self, previous_step: int, step: int) -> None:
        """Make up for a snapshot that was due at a step number which the program has left out."""
        if self._schedule.tuner.next_due_step(previous_step + 1) < step:
            self.capture_soon()

    def on_user_save(self) -> None:
        """Schedule a snapshot after a user checkpoint, so that the newest snapshot is not older than the checkpoint."""
        engine = self._engine
        if not engine.is_protected:
            return
        self._forced.on_user_save()
        if not ranks.has_peers():
            self.capture_soon()
        elif not engine.is_followed:
            self._guard.run(lambda: self._schedule.on_user_save(engine.steps))

    # -- the events of a step ------------------------------------------------------------------------------------------

    def next_due_step(self, step: int) -> float:
        writer = self._writer
        has_work = (
            writer.state is not WriterState.IDLE
            or not writer.copier.has_buffers(writer.vault.buffer_views)
            or self._guard.retry.is_suspended
            or self._schedule.last_missed_step(step, self._engine.started_at or 0)
            or self._reporter.requested_pause_step()
        )
        return step if has_work else self._schedule.next_due_step(step)

    def on_step(self, step: int) -> None:
        if self._schedule.is_report_due():
            self._guard.run(self._schedule.report_interval)

    def before_boundary(self, step: int) -> None:
        if self._urgency(step, self._writer.state) is not Urgency.NONE or self._pause.is_requested(step):
            self._source.prepare_capture()

    def on_boundary(self, step: int, capture_point: CapturePoint | None) -> None:
        """Finish a pending capture, take a snapshot if one is due, and pause if that is requested."""
        schedule = self._schedule
        if self._guard.resume_if_due():
            self._guard.run(lambda: schedule.request_from_group(step))
        state = self._finish_earlier_capture(step)
        if capture_point is None:
            return

        frame, _ = capture_point
        urgency = self._urgency(step, state)
        is_pause_requested = self._pause.is_requested(step)
        if urgency is not Urgency.NONE or is_pause_requested:
            self._defer_reason = self._source.defer_reason(frame)
        is_unconfirmed = self._verifier.is_verifying or schedule.is_withheld(step)
        if self._pause.is_past_saved_step() or (is_unconfirmed and not schedule.is_forced(step)):
            schedule.record_skipped(step)
        elif urgency is not Urgency.NONE and not self._defer_reason:
            self._take_snapshot(step, capture_point, urgency)

        if self._engine.is_protected and self._pause.is_requested(step):
            self._forced.pause_at(step, capture_point, self._defer_reason)

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        self._forced.finish_pause(frame)

    def _finish_earlier_capture(self, step: int) -> WriterState:
        """Seal a capture whose copy has ended, or tell the group of a missed one. Return the writer's state."""
        schedule = self._schedule
        writer = self._writer
        if writer.state is WriterState.COPYING:  # the device copy was still running at the optimizer step
            self._guard.run(lambda: writer.seal_if_done(step), Activity.SNAPSHOTS)
        state = writer.state
        if state is WriterState.COPYING:
            return state

        if not writer.copier.has_buffers(writer.vault.buffer_views):  # drop the buffers that the vault has freed
            self._guard.run(lambda: writer.copier.set_buffers(writer.vault.buffer_views), Activity.SNAPSHOTS)
        missed_step = schedule.last_missed_step(step, self._engine.started_at or 0)
        if missed_step:
            self._guard.run(
                lambda: schedule.report_missed(
                    missed_step, step, is_deferred=bool(self._defer_reason), is_suspended=self._guard.retry.is_suspended
                )
            )
        return state

    def poll(self) -> None:
        """Seal the pending capture if its copy has finished, and no forward or backward pass could invalidate it."""
        if cuda_graphs.recording is not None or self._writer.state is not WriterState.COPYING:
            return
        if self.collection.gradients.is_check_pending or self._is_batch_untried:
            return
        if not self._engine.boundaries.may_be_crossed(len(self._engine.objects.optimizers)):
            self._guard.run(self._writer.seal_early, Activity.SNAPSHOTS)

    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        self._is_batch_untried = False

    def before_update(self) -> None:
        self.withdraw(self._engine.boundaries.pop_invalid_steps())

    def on_drop(self) -> None:
        """Finish the pending capture if no model is left, because the program may need its memory at once."""
        if self._engine.outside() and self._writer.state is WriterState.COPYING and not self._engine.objects.roots:
            self._guard.run(self._writer.seal, Activity.SNAPSHOTS)

    # -- giving up a snapshot ------------------------------------------------------------------------------------------

    def withdraw(self, steps: Sequence[int]) -> None:
        """Withdraw the snapshots of these steps, and make it safe to modify the parameters during a pending capture."""
        if steps:
            self._guard.run(lambda: self._writer.withdraw(steps))
        if self._writer.state is WriterState.COPYING:
            self._guard.run(self._writer.seal_if_done, Activity.SNAPSHOTS)

    def on_torn_copy(self, step: int) -> None:
        """Withdraw the pending capture, whose parameters the program has changed, and let later copies block."""
        copier = self._writer.copier
        if not copier.blocking:
            copier.blocking = True
            self.withdraw([step])

    def withdraw_failed_batch(self) -> None:
        """Withdraw a pending capture that may hold the batch on which the program has just failed.

        From the older snapshot, the program fetches that batch anew, so that a repair of the data takes effect.
        """
        self._writer.forget_next_batch()
        if self._writer.state is WriterState.COPYING and self._batch_step == self._engine.steps:
            self._guard.run(lambda: self._writer.withdraw([self._batch_step]))

    def flush(self) -> None:
        """Wait up to ``FLUSH_TIMEOUT_S`` for a pending device copy and seal it. Call it after ``before_step``."""
        self._writer.release()
        deadline_s = time.monotonic() + FLUSH_TIMEOUT_S
        while self._writer.state is WriterState.COPYING and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
            self._guard.run(self._writer.seal_if_done, Activity.SNAPSHOTS)

    def _abandon_capture(self, error: Exception) -> None:
        self._writer.abandon()
        if isinstance(error, VaultAway):
            self._writer.copier.release_buffers_async()  # release the memory of the old vault
        else:
            self.collection.clear_cache()

    # -- taking a snapshot ---------------------------------------------------------------------------------------------

    def _urgency(self, step: int, state: WriterState) -> Urgency:
        """Return the scheduled urgency of a snapshot at ``step``, adjusted for the backoff and the writer's state.

        Until buffers are reserved, every boundary is due, so that the size of the state is measured early.
        """
        urgency = self._schedule.urgency(step)
        if self._guard.retry.is_suspended and urgency is not Urgency.FORCED:
            return Urgency.NONE
        if urgency is Urgency.NONE and state is WriterState.UNSIZED:
            return Urgency.BEST_EFFORT
        return urgency

    def _take_snapshot(self, step: int, capture_point: CapturePoint, urgency: Urgency) -> None:
        if urgency is Urgency.FORCED:
            with profiled("lmres::capture"):
                if not self._forced.take(step, capture_point, wait_for_replication=False):
                    self._schedule.record_force_failure()
            return

        state = self._writer.state
        is_size_uncertain = self.collection.is_size_uncertain()
        is_ready = state is WriterState.IDLE or (state is WriterState.UNSIZED and not is_size_uncertain)
        if is_ready and self._engine.is_protected:
            self._schedule.clear_request()
            with profiled("lmres::capture"):
                collect = functools.partial(self.collection.collect_if_ready, capture_point)
                if self._guard.run(lambda: self._writer.capture(step, collect), Activity.SNAPSHOTS):
                    has_older = self._writer.saved_step > 0 or self._engine.resume_step > 0
                    self._is_batch_untried = has_older and self._source.may_hold_batch(capture_point)
                    self._batch_step = step if self._is_batch_untried else -1
                self._engine.dispatcher.poll()
