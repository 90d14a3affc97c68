"""Coordinate the snapshots of one worker.

The ``ProgramEngine`` notifies the ``Checkpointer`` of forward passes, optimizer steps and step boundaries. The
checkpointer asks ``schedule`` whether a snapshot is due, collects the state with ``contents``, and copies it into the
vault with ``writer``.
"""

import contextlib
import functools
import os
import time
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from types import FrameType

import torch

from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.layout import plan_layout
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.detectors.divergence import DivergenceDetector
from lmres.adapters.detectors.replays import ReplayRunner
from lmres.adapters.numbers.monitor import NumericsMonitor
from lmres.adapters.program.engine import (
    INFERRED_FORWARDS_KEY,
    ITERATION_START_KEY,
    CapturePoint,
    ForwardArguments,
    ProgramEngine,
)
from lmres.adapters.program.outputs import places
from lmres.adapters.runtime import cuda_graphs, device_waits
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.runtime.profiling import profiled
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.background import BackgroundWork
from lmres.adapters.snapshots.code_history import record_code_version
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.snapshots.gradients import GradientDropTracker
from lmres.adapters.snapshots.identity import IDENTITY_KEY, describe_setup
from lmres.adapters.snapshots.passive_ranks import StepAlignment
from lmres.adapters.snapshots.pause import CannotSave, WorkerPause
from lmres.adapters.snapshots.schedule import SnapshotSchedule, Urgency
from lmres.adapters.snapshots.signal_changes import SignalChangeTracker
from lmres.adapters.snapshots.user_checkpoints import UserCheckpointHooks, optimizer_step_count
from lmres.adapters.snapshots.writer import POLL_S, SnapshotWriter, WriterState, verify_assumptions
from lmres.adapters.spi.released import ReleasedCheckpointer
from lmres.adapters.steps.retry import CaptureRetry, failure_reason, is_permanent
from lmres.adapters.variables.scopes import scope_of
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import StepHashes, hash_batch, resolve_hash
from lmres.adapters.verification.verifier import ResumeVerifier
from lmres.errors import CaptureError, VaultAway, VaultError
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.gemini.client.worker import WorkerVault
from lmres.link.settings import ResumeSettings

FLUSH_TIMEOUT_S = 3.0
"""How long a crashed worker waits for a device copy to finish. The wait is bounded because the device may hang."""
MAX_QUIET_S = 0.5
"""The time after which a step takes the long path, to evaluate the readings and to do what is due by the clock."""


class _Activity(Enum):
    """Work whose failure does not invalidate later snapshots. A failed activity is suspended until the backoff ends."""

    SNAPSHOTS = auto()
    STEP_HASHES = auto()
    NUMERICS = auto()


class Checkpointer(ReleasedCheckpointer):
    """Takes the snapshots of one worker in response to the engine's callbacks.

    The callbacks do not raise errors into the program. If the vault is unavailable, the current snapshot is lost. A
    failed capture or measurement is retried with a backoff. An error in bookkeeping that later snapshots depend on ends
    protection. ``WriterState`` describes the progress of the current snapshot.

    Args:
        engine: Tracks the program's objects and steps.
        settings: The worker's snapshot and resume settings.
        vault: The connection to this node's vault.
        reporter: Sends status messages to the agent.
        contents: Collects the program's variables for a snapshot.
        user_checkpoints: Reports when the program saves or loads a user checkpoint.
        hashes: The log of per-step hashes against which a resume is verified.
        verifier: Verifies the steps that are repeated after a resume.
        handlers: Keeps the changes made by the program's signal handlers out of snapshots.
        before_fault_exit: Called before the worker exits because of a numerical fault.
    """

    def __init__(
        self,
        engine: ProgramEngine,
        settings: ResumeSettings,
        vault: WorkerVault,
        reporter: Reporter,
        contents: ProgramContents,
        user_checkpoints: UserCheckpointHooks,
        hashes: StepHashes,
        verifier: ResumeVerifier,
        handlers: SignalChangeTracker,
        *,
        before_fault_exit: Callable[[], None],
    ) -> None:
        self.captures_at_forward = settings.resume == "env"
        """Whether snapshots are taken at a step's first forward pass instead of at the loop head.

        This applies to programs that start their loop at the resume step themselves.
        """
        self.states = contents.added_states
        """The objects registered with ``Session.add_state``, by name."""
        self._handlers = handlers
        self._before_fault_exit = before_fault_exit
        self._engine = engine
        self._reporter = reporter
        self._contents = contents
        self._code_version = settings.code_version
        self._hashes = hashes
        self._verifier = verifier

        self.replays = ReplayRunner(engine, settings, vault, reporter)
        self._schedule = SnapshotSchedule(settings, vault, replay_load=self.replays.load)
        self._collector = Collector()
        self.numerics = NumericsMonitor(engine, settings, reporter, on_masks_changed=self._collector.clear_cache)
        self.divergence = DivergenceDetector(engine.objects.roots, self._report_divergence)
        self._compares_replicas = settings.compares_replicas and os.environ.get("WORLD_SIZE", "1") != "1"
        self.retry = CaptureRetry(reporter)
        self._suspended: set[_Activity] = set()
        self._alignment = StepAlignment(engine)
        self._writer = SnapshotWriter(
            engine,
            vault,
            reporter,
            self._schedule,
            hashes,
            self.numerics,
            self.divergence,
            topology=settings.topology,
            on_sealed=self.retry.record_success,
            assumptions_at=self._alignment.assumptions_at,
        )

        self._pause = WorkerPause(reporter, snapshot_timeout_s=lambda: vault.snapshot_timeout_s)
        self._gradients = GradientDropTracker(engine)
        self._background = BackgroundWork(contents.handovers)
        self._pending_user_checkpoints = user_checkpoints if settings.steps_made else None
        """Set until the first forward pass if a user checkpoint may contain steps from an earlier process."""
        self._has_left_start_undecided = False
        self._is_probe_due = True
        """Whether the next step boundary needs a dry run of a capture: the first one, and any after a recording."""
        self._probed_assumptions: list[DeviceAssumption] = []
        """The assumptions of the dry run that still await their values from the device."""
        self._defer_reason = ""
        self._inexact_reason = ""
        self._is_batch_untried = False
        """Whether the pending capture may hold a batch that has not reached a backward pass yet."""
        self._batch_step = -1
        """The last captured step whose snapshot may hold the next batch, if an older snapshot exists."""
        self._due_step = 0.0
        self._quiet_until_s = 0.0

        user_checkpoints.register_training_save_hook(self._on_training_save)
        user_checkpoints.register_save_hook(self._background.on_save)
        user_checkpoints.register_save_hook(self._check_before_save)
        user_checkpoints.on_saved_contents = self._record_saved_contents

    @property
    def saved_step(self) -> int:
        """The newest step that this process has sealed, or -1 before the first snapshot."""
        return self._writer.saved_step

    @property
    def interval(self) -> int:
        """The current snapshot interval, in steps."""
        return self._schedule.tuner.interval

    def note_difference(self, reason: str) -> None:
        """Record a reason why the resumed run differs from the run before the restart."""
        self._verifier.record_difference(reason)

    def reserve_for(self, restored: RestoredSnapshot) -> None:
        """Reserve buffers of a restored snapshot's size, so that the very next step can be captured."""
        with contextlib.suppress(VaultError):  # the next capture hits the same error and reports it
            self._writer.reserve(len(restored.shared), len(restored.own), "restored")

    # -- snapshot requests ---------------------------------------------------------------------------------------------

    def capture_soon(self) -> None:
        """Request a best-effort snapshot at the next step boundary. All ranks must call this in the same step."""
        self._schedule.request()
        if not self.captures_at_forward:
            self._engine.stop_at_head()

    def capture_now(self, step: int, capture_point: CapturePoint) -> bool:
        """Take a forced snapshot of ``step`` and block until it is replicated.

        All ranks must call this at the same step. Training may continue afterwards.

        Returns:
            True once the vault holds the snapshot and has sent its peer copies. False if the state is not finite, the
            worker is not protected, the capture fails, or the pause timeout expires.
        """
        if self._engine.is_protected and not self._contents.setup_metadata:
            frame, _ = capture_point
            self._run_guarded(lambda: self._end_setup(frame))
        self._publish_cut(step)
        return self._force_snapshot(step, capture_point, wait_for_replication=True)

    def _on_training_save(self) -> None:
        """Schedule a snapshot after a user checkpoint, so that the newest snapshot is not older than the checkpoint."""
        engine = self._engine
        if not engine.is_protected:
            return

        self._run_guarded(
            lambda: self._hashes.add("saved", engine.steps, self._contents.fingerprint()), _Activity.STEP_HASHES
        )
        if not ranks.has_peers():
            self.capture_soon()
        elif engine.is_protected and not engine.is_followed:
            self._run_guarded(lambda: self._schedule.on_user_save(engine.steps))

    # -- engine callbacks, in the order of a step ----------------------------------------------------------------------

    def on_boundary(self, step: int, capture_point: CapturePoint | None) -> None:
        """Handle a step boundary: finish a pending capture, take a snapshot if due, and pause if requested.

        This is very cheap at steps without a snapshot.

        Args:
            step: The step that has just completed.
            capture_point: The program's current position, or None if the state cannot be captured there.
        """
        schedule = self._schedule
        writer = self._writer
        if self.retry.resume_if_due():
            self._suspended.clear()
            self._run_guarded(lambda: schedule.request_from_group(step))

        state = writer.state
        if state is WriterState.COPYING:  # the device copy was still running at the optimizer step
            self._run_guarded(lambda: writer.seal_if_done(step), _Activity.SNAPSHOTS)
            state = writer.state
        if state is not WriterState.COPYING and not writer.copier.has_buffers(writer.vault.buffer_views):
            # Drop the buffers that the vault has freed.
            self._run_guarded(lambda: writer.copier.set_buffers(writer.vault.buffer_views), _Activity.SNAPSHOTS)

        if schedule.is_report_due():
            self._run_guarded(schedule.report_interval)
        if state is not WriterState.COPYING:
            missed_step = schedule.last_missed_step(step, self._engine.started_at or 0)
            if missed_step:
                self._run_guarded(
                    lambda: schedule.report_missed(
                        missed_step, step, is_deferred=bool(self._defer_reason), is_suspended=self.retry.is_suspended
                    )
                )

        if capture_point is None:
            return
        frame, _ = capture_point
        if not self._contents.setup_metadata:
            self._run_guarded(lambda: self._end_setup(frame))
        self._publish_cut(step)
        if self._is_probe_due or self._probed_assumptions:
            self._run_guarded(lambda: self._probe_assumptions(capture_point), _Activity.SNAPSHOTS)

        urgency = self._urgency(step, state)
        is_pause_requested = self._pause.is_requested(step)
        if urgency is not Urgency.NONE or is_pause_requested:
            self._defer_reason = self._handlers.defer_reason(frame) or self._background.defer_reason()
        is_unconfirmed = self._verifier.is_verifying or schedule.is_withheld(step)
        if self._pause.is_past_saved_step() or (is_unconfirmed and not schedule.is_forced(step)):
            schedule.record_skipped(step)
        elif urgency is not Urgency.NONE and not self._defer_reason:
            self._take_snapshot(step, capture_point, urgency)

        if self._engine.is_protected and self._pause.is_requested(step):
            self._run_guarded(lambda: self._pause.pause(step, lambda: self._save_for_pause(step, capture_point)))

    def _publish_cut(self, step: int) -> None:
        if not self._engine.is_followed:
            self._run_guarded(lambda: self._alignment.publish(step))

    def on_other_forward(self, module: torch.nn.Module, arguments: ForwardArguments) -> None:
        """Handle a module call that is not a training forward, on a rank that may be passive."""
        user_checkpoints = self._pending_user_checkpoints
        if user_checkpoints is not None and not self._has_left_start_undecided and ranks.has_peers():
            parameters = self._engine.objects.parameters(())
            has_loaded = user_checkpoints.variables_before_load is not None
            may_train = has_loaded and any(parameter.requires_grad for parameter in parameters)
            if ranks.is_primary() and not may_train and not self._engine.resume_step:
                self._has_left_start_undecided = True
                self._run_guarded(lambda: ranks.publish_start_step(ranks.UNDECIDED))
        self._alignment.on_call(module, arguments)

    def before_recording(self) -> None:
        """Observe the recording of a CUDA graph, which is the last chance to see the modules that it calls."""
        self.replays.before_recording()
        if self.divergence.is_observing:
            self._run_guarded(self.divergence.before_forward)

    def on_recorded_backward(self) -> None:
        if self.divergence.is_observing:
            self._run_guarded(lambda: self.divergence.before_backward(is_repeated=True))

    def after_recording(self) -> None:
        """Note the new graph at the next step boundary, so that a resume reruns as few steps as possible."""
        self.replays.after_recording()
        self._contents.graph_memory.has_new_recording = True
        if self._engine.phase == "live":
            self._is_probe_due = True
            self._gradients.reconsider()

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        """Handle the first training forward of a step."""
        engine = self._engine
        player = self.replays.player
        if self._pending_user_checkpoints is not None:
            user_checkpoints = self._pending_user_checkpoints
            self._pending_user_checkpoints = None
            with engine.ours:  # the call may block on another rank
                self._find_first_step(user_checkpoints)
        if not self._contents.setup_metadata and is_in_loop:
            self._run_guarded(lambda: self._end_setup(frame))

        self._verifier.before_step()
        if engine.is_passive:
            self._verifier.follow_votes()
        if is_in_loop and not (engine.is_followed or self.captures_at_forward):
            self._run_guarded(lambda: self._contents.watch_sources(frame, arguments))
        if self._gradients.is_check_pending:
            self._run_guarded(lambda: self._check_gradients((frame, arguments)))
        if engine.steps < self._hashes.hash_until_step:
            cuda_graphs.when_launched(functools.partial(self._record_batch, engine.steps + 1, arguments))

        if player is not None:
            self._schedule.meter.replay_s += self.replays.on_forward(player, arguments)
        if self.divergence.is_observing:
            self._run_guarded(self.divergence.before_forward)

    def _record_batch(self, step: int, arguments: ForwardArguments) -> None:
        self._run_guarded(lambda: self._verifier.record_batch(step, hash_batch(arguments)), _Activity.STEP_HASHES)

    def poll_capture(self) -> None:
        """Run the numerical checks that are due, and seal the pending capture if its copy has finished.

        The capture stays open while a forward or backward pass of this step could still invalidate it.
        """
        if cuda_graphs.recording is not None:
            return
        if not self.numerics.is_model_inspected and self._engine.phase == "live":
            self._run_guarded(self.numerics.inspect_new_model, _Activity.NUMERICS)
        if self.numerics.is_check_due:
            self.check_numerics()
        if self._writer.state is not WriterState.COPYING or self._gradients.is_check_pending or self._is_batch_untried:
            return
        if not self._engine.boundaries.may_be_crossed(len(self._engine.objects.optimizers)):
            self._run_guarded(self._writer.seal_early, _Activity.SNAPSHOTS)

    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        """Handle the start of a backward pass.

        Args:
            tensors: The tensors from which the backward pass starts, usually the loss.
            accumulates_grad: Whether the pass accumulates into the parameters' gradients.
        """
        if self._engine.is_quiet:
            try:
                if accumulates_grad and not self.numerics.on_quiet_backward(tensors):
                    self._run_numerics_check(self.numerics.review_loss)
            except Exception as error:
                self._handle_error(error, _Activity.NUMERICS)
            return

        self.poll_capture()
        self._is_batch_untried = False
        if self.divergence.is_observing:
            self._run_guarded(self.divergence.before_backward)
        if accumulates_grad and self._engine.phase == "live":
            self._run_numerics_check(lambda: self.numerics.on_backward(tensors))
        if self._engine.steps < self._hashes.hash_until_step:
            self._run_guarded(lambda: self._verifier.record_loss(tensors), _Activity.STEP_HASHES)

    def before_step(self, invalid_steps: Sequence[int]) -> None:
        """Make it safe for an optimizer to modify the parameters while a capture may be pending.

        Args:
            invalid_steps: Captured steps that turned out not to be restorable. Their snapshots are withdrawn.
        """
        if invalid_steps:
            self._run_guarded(lambda: self._writer.withdraw(invalid_steps))
        if not self._engine.is_quiet and self._writer.state is WriterState.COPYING:
            self._run_guarded(self._writer.seal_if_done, _Activity.SNAPSHOTS)
        if self._compares_replicas and not self._engine.is_quiet:
            self._run_guarded(self.divergence.changes.before_update)
        elif self._compares_replicas:
            try:
                self.divergence.changes.before_update()
            except Exception as error:
                self._handle_error(error, None)

    def on_optimizer_step(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None:
        """Run the numerical and divergence checks after an optimizer step.

        Args:
            optimizer: The optimizer that stepped, or None if the step was counted without an optimizer.
            is_new_step: Whether this is the first update of the training step. If so, ``on_step`` is called next.
        """
        self._run_numerics_check(
            lambda: self.numerics.on_optimizer_step(self._engine.steps, optimizer, is_new_step=is_new_step)
        )
        if self._compares_replicas and self._engine.is_protected:
            self._run_guarded(lambda: self._count_update(optimizer, is_new_step=is_new_step))

    def _count_update(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None:
        """Report an optimizer step to the ``ChangeCounter``, selecting the parameters to watch on first use."""
        changes = self.divergence.changes
        changes.compare_samples()
        if optimizer is not None and not changes.has_parameters:
            changes.watch(optimizer)
        changes.after_update(optimizer, is_new_step=is_new_step)

    def on_step(self, step: int) -> None:
        """Update the schedule, the step hashes and the resume verification after a completed training step."""
        try:
            if step <= self._hashes.hash_until_step or self._hashes.has_pending:
                self._run_guarded(lambda: self._hash_step(step), _Activity.STEP_HASHES)
            self._schedule.on_step()
        finally:  # the other ranks wait for this rank's verification result
            self._verifier.after_step(votes=not self._engine.is_passive)
        self.replays.on_step(step)
        if step == (self._engine.started_at or 0) + 2 and INFERRED_FORWARDS_KEY in self._engine.learned:
            self._run_guarded(self.numerics.report_missing_loss)

    def _hash_step(self, step: int) -> None:
        if step <= self._hashes.hash_until_step:
            self._verifier.record_step(step, self._contents.fingerprint(with_buffers=True))
        self._hashes.poll()

    def needs_loop_head(self, step: int) -> bool:
        """Return whether the engine must report the boundary after ``step`` at the loop head, to allow a capture."""
        if self.captures_at_forward:
            return False
        is_due = self._urgency(step, self._writer.state) is not Urgency.NONE
        return is_due or self._pause.is_requested(step) or self._is_probe_due

    # -- quiet steps ---------------------------------------------------------------------------------------------------

    def begin_quiet_steps(self, step: int) -> bool:
        """Return whether nothing is due at the boundary after ``step``, and compute for how long that lasts."""
        schedule = self._schedule
        writer = self._writer
        started_at = self._engine.started_at or 0
        if schedule.is_report_due():
            self._run_guarded(schedule.report_interval)

        is_capturing = (
            writer.state is not WriterState.IDLE
            or not writer.copier.has_buffers(writer.vault.buffer_views)
            or self._is_probe_due
            or self._probed_assumptions
            or self._gradients.is_check_pending
            or self.retry.is_suspended
            or schedule.last_missed_step(step, started_at)
        )
        is_observing = (
            step < max(started_at + 2, self._hashes.hash_until_step)
            or self._hashes.has_pending
            or not self._verifier.is_done
            or self.divergence.is_observing
            or (self._compares_replicas and not self.divergence.changes.is_ready(self._engine.objects.optimizers))
            or not self.numerics.is_calm(step)
        )
        self._due_step = min(schedule.next_due_step(step), self.replays.next_due_step(step))
        self._quiet_until_s = time.monotonic() + MAX_QUIET_S
        return step < self._due_step and not (is_capturing or is_observing or self._reporter.requested_pause_step())

    def stays_quiet(self, step: int) -> bool:
        """Return whether the boundary after ``step`` is still quiet, and neither the group nor the agent wants more."""
        return (
            step < self._due_step
            and time.monotonic() < self._quiet_until_s
            and self._writer.vault.agreed_steps is self._schedule.agreed
            and not self._reporter.requested_pause_step()
        )

    def on_quiet_forward(self) -> bool:
        """Handle the first training forward of a quiet step. Return False if it needs ``on_forward`` instead."""
        sources = self._contents.sources
        engine = self._engine
        begins_outer_loop = engine.learned.get(ITERATION_START_KEY) == engine.steps
        if sources.needs_scan or (begins_outer_loop and len(engine.loops.training_loops) > 1):
            return False
        if sources.counted:
            sources.on_forward()
        return True

    def on_quiet_update(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None:
        """Take the readings after an update in a quiet step, in place of ``on_optimizer_step`` and ``on_step``."""
        step = self._engine.steps
        activity: _Activity | None = _Activity.NUMERICS
        try:
            if not self.numerics.on_quiet_update(step, optimizer, is_new_step=is_new_step):
                self._run_numerics_check(self.numerics.readings.poll)
            activity = None
            if self._compares_replicas:
                self.divergence.changes.after_update(optimizer, is_new_step=is_new_step)
            if is_new_step and self._schedule.on_step() >= step:  # rank 0 has saved a checkpoint
                self._engine.end_quiet_steps()
        except Exception as error:
            self._handle_error(error, activity)

    # -- other engine callbacks ----------------------------------------------------------------------------------------

    def check_numerics(self) -> None:
        """Exit the worker if non-finite values have damaged the model. Call it before the program uses the model."""
        if self._engine.is_protected:
            self._run_numerics_check(self.numerics.check)

    def check_numerics_at_end(self, when: str) -> None:
        """Exit the worker with a numerical fault if the program is ending with a model that is still damaged.

        Args:
            when: A phrase that completes the error message, such as "at the end of the program".
        """
        if self._engine.is_protected and self._engine.phase == "live":
            self._run_numerics_check(lambda: self.numerics.check_at_end(when))

    def check_last_losses(self) -> None:
        """Report a numerical fault if the device has failed after a loss that is not finite. Call it after a crash."""
        if self._engine.phase == "live":
            self._suspended.discard(_Activity.NUMERICS)  # an earlier check may have met the device's error
            self._run_numerics_check(self.numerics.check_failed_device)

    def _check_before_save(self, _: bool) -> None:
        """Check the model for non-finite values before the program saves a user checkpoint."""
        if self._engine.is_protected and self._engine.phase == "live" and self._engine.outside():
            self._run_numerics_check(self.numerics.before_save)

    def _record_saved_contents(self, contents: Sequence[object]) -> None:
        recovery = self.numerics.recovery
        if recovery.is_pending and self._engine.is_protected and self._engine.outside():
            self._run_guarded(lambda: recovery.record_save(contents), _Activity.NUMERICS)

    def _report_divergence(self, reason: str) -> None:
        self._reporter.report_comparison_status(f"the program's replicas can differ by design: {reason}", armed=False)

    def _run_numerics_check(self, work: Callable[[], None]) -> None:
        """Run a ``NumericsMonitor`` call. If it finds a fault, report the fault and exit the worker."""
        self._run_guarded(work, _Activity.NUMERICS)
        fault = self.numerics.pop_fault()
        if fault is not None:
            self._run_guarded(self._before_fault_exit)
            self._reporter.report_and_exit(fault)

    def drop_references(self) -> None:
        """Drop cached references to the program's objects, because a new model may have replaced an earlier model."""
        self.numerics.on_new_model()
        self.divergence.on_new_model()
        self._contents.drop_references()
        self._collector.clear_cache()
        self._run_guarded(self._contents.structure.describe_all)
        if self.replays.player is not None:
            self.replays.player.reset()

    def release(self) -> None:
        """Release the tensors of a model or optimizer that the program has dropped.

        The program may need the memory immediately. This method can be called at any time and from any thread.
        """
        self._engine.end_quiet_steps()
        self.numerics.readings.drop_references()
        self.divergence.changes.drop_references()
        self._contents.drop_references()
        self._collector.clear_cache()
        if self._engine.outside():
            model_count = len(self._engine.objects.roots)
            player = self.replays.player
            if self._writer.state is WriterState.COPYING and not model_count:
                self._run_guarded(self._writer.seal, _Activity.SNAPSHOTS)
            if player is not None and model_count < player.model_count:
                player.reset()

    def withdraw_failed_batch(self) -> None:
        """Withdraw a pending capture that may hold the batch on which the program has just failed.

        From the older snapshot, the program fetches that batch anew, so that a repair of the data takes effect.
        """
        if self._writer.state is WriterState.COPYING and self._batch_step == self._engine.steps:
            self._run_guarded(lambda: self._writer.withdraw([self._batch_step]))

    def flush(self) -> None:
        """Wait up to ``FLUSH_TIMEOUT_S`` for a pending device copy and seal it. Call it after ``before_step``."""
        deadline_s = time.monotonic() + FLUSH_TIMEOUT_S
        while self._writer.state is WriterState.COPYING and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
            self._run_guarded(self._writer.seal_if_done, _Activity.SNAPSHOTS)
        self._run_numerics_check(lambda: self.numerics.check(block=False))

    # -- taking a snapshot ---------------------------------------------------------------------------------------------

    def _urgency(self, step: int, state: WriterState) -> Urgency:
        """Return the scheduled urgency of a snapshot at ``step``, adjusted for the backoff and the writer's state.

        Until buffers are reserved, every boundary is due, so that the size of the state is measured early.
        """
        urgency = self._schedule.urgency(step)
        if self.retry.is_suspended and urgency is not Urgency.FORCED:
            return Urgency.NONE
        if urgency is Urgency.NONE and state is WriterState.UNSIZED:
            return Urgency.BEST_EFFORT
        return urgency

    def _take_snapshot(self, step: int, capture_point: CapturePoint, urgency: Urgency) -> None:
        if urgency is Urgency.FORCED:
            with profiled("lmres::capture"):
                if not self._force_snapshot(step, capture_point, wait_for_replication=False):
                    self._schedule.record_force_failure()
            return

        state = self._writer.state
        is_size_uncertain = bool(self._run_guarded(self._gradients.is_undecided) or self._probed_assumptions)
        is_ready = state is WriterState.IDLE or (state is WriterState.UNSIZED and not is_size_uncertain)
        if is_ready and self._engine.is_protected:
            self._schedule.clear_request()
            with profiled("lmres::capture"):
                collect = functools.partial(self._collect_if_ready, capture_point)
                if self._run_guarded(lambda: self._writer.capture(step, collect), _Activity.SNAPSHOTS):
                    has_older = self._writer.saved_step > 0 or self._engine.resume_step > 0
                    self._is_batch_untried = has_older and self._may_hold_batch(capture_point)
                    self._batch_step = step if self._is_batch_untried else -1
                self.poll_capture()

    def _may_hold_batch(self, capture_point: CapturePoint) -> bool:
        """Return whether the program may have fetched its next batch. A loop that only counts has not."""
        frame, arguments = capture_point
        loops = self._engine.loops.training_loops
        if arguments is not None or not loops or any(True for _ in self._contents.passes):
            return True
        names = loops[-1].loop.target_names
        variables = self._run_guarded(lambda: scope_of(frame).variables())
        return not (
            names and isinstance(variables, Mapping) and all(type(variables.get(name)) is int for name in names)
        )

    def _force_snapshot(self, step: int, capture_point: CapturePoint, *, wait_for_replication: bool) -> bool:
        """Capture ``step``, blocking for at most the pause timeout. Return whether the vault holds the snapshot."""
        self._run_guarded(device_waits.wait_for_device)
        start_s = time.monotonic()
        while self._engine.is_protected and self._writer.nonfinite_step != step:
            if self._poll_forced(step, capture_point, wait_for_replication=wait_for_replication):
                return True
            if _Activity.SNAPSHOTS in self._suspended or time.monotonic() >= start_s + self._pause.timeout_s:
                break
            self._reporter.mark_progress()
            time.sleep(POLL_S)
        return False

    def _save_for_pause(self, step: int, capture_point: CapturePoint) -> bool:
        """Advance the forced snapshot of a pause, and return whether it is sealed and replicated.

        Raises:
            CannotSave: Snapshots are deferred, the state is not finite, the capture failed, or protection has ended.
        """
        if self._defer_reason:
            raise CannotSave(self._defer_reason)
        if self._writer.nonfinite_step == step:
            raise CannotSave(f"the state of step {step} has infinite or NaN values")
        if self._poll_forced(step, capture_point, wait_for_replication=True):
            return True
        if _Activity.SNAPSHOTS in self._suspended or not self._engine.is_protected:
            raise CannotSave(self.retry.reason or "its state is not protected by snapshots")
        return False

    def _poll_forced(self, step: int, capture_point: CapturePoint, *, wait_for_replication: bool) -> bool:
        """Advance a forced snapshot and return whether it is done. Forced snapshots ignore the backoff."""
        self._suspended.discard(_Activity.SNAPSHOTS)
        collect = functools.partial(self._collect_if_ready, capture_point)
        poll = functools.partial(self._writer.poll_forced, step, collect, wait_for_replication=wait_for_replication)
        return bool(self._run_guarded(poll, _Activity.SNAPSHOTS))

    def _run_guarded(self, work: Callable[[], object], activity: _Activity | None = None) -> object:
        """Run internal code without letting its errors reach the program.

        Args:
            work: The function to run.
            activity: The activity to suspend after a transient error. If None, any error other than an unavailable
                vault ends protection.

        Returns:
            The result of ``work``, or None if it failed or the activity is suspended.
        """
        if self._suspended and activity in self._suspended:
            return None
        try:
            return self._engine.guarded(work)
        except Exception as error:
            self._handle_error(error, activity)
        return None

    def _handle_error(self, error: Exception, activity: _Activity | None) -> None:
        """React to an error of internal code. See ``_run_guarded``."""
        self._engine.end_quiet_steps()
        if isinstance(error, VaultAway):  # this capture is lost; later captures go to the replacement vault
            self._writer.abandon()
            self._writer.copier.release_buffers_async()  # release the memory of the old vault
            return
        reraise_if_from_signal(error)
        with self._engine.ours:
            self._writer.abandon()
            if activity is None or is_permanent(error):
                self._engine.give_up(failure_reason(error))
            else:
                self._suspended.add(activity)
                self._collector.clear_cache()
                self.retry.record_failure(error)

    # -- the program's state -------------------------------------------------------------------------------------------

    def collect_state(
        self, capture_point: CapturePoint, assumptions: list[DeviceAssumption] | None = None
    ) -> CollectedState:
        """Collect the current training state without copying its tensors.

        Args:
            capture_point: The program's current frame, and the forward's arguments if the capture is at a forward pass.
            assumptions: If given, values on a device are assumed instead of read, and the assumptions are appended to
                this list. See ``Collector.collect``.
        """
        contents = self._contents
        _, forward_arguments = capture_point
        problem = "" if self.captures_at_forward else self._engine.loops.problem
        inexact_reason = ""
        if problem:
            inexact_reason = f"the position in the training loop cannot be restored: {problem}"

        record_code_version(self._engine, self._code_version)
        with contents.expose_framework_state():
            # The first state is collected only to size the buffers. On a GPU, sizing waits until the next forward has
            # shown whether gradients are needed, because pinning memory twice would cost more.
            is_unsized = self._writer.state is WriterState.UNSIZED
            is_sizing_only = is_unsized and assumptions is not None and not torch.cuda.is_initialized()
            omit_gradients = forward_arguments is None and self._gradients.should_omit(if_unknown=is_sizing_only)
            state = contents.training_state(
                capture_point,
                assumptions,
                edit_graph=self._handlers.revert_in_graph,
                process_id=self._hashes.process_id,
                seek_problem=inexact_reason,
            )
            try:
                snapshot = self._collector.collect(state, assumptions, discard_gradients=omit_gradients)
            except CaptureError as error:
                error.args = (contents.name_variables(str(error), capture_point[0]),)
                raise

        if not inexact_reason and contents.opaque_summary:
            inexact_reason = (
                f"{contents.opaque_summary} changes during training, but lmres cannot read its internal state"
            )
        if inexact_reason != self._inexact_reason:
            self._inexact_reason = inexact_reason
            self._reporter.report_cannot_seek(self._inexact_reason)
        return snapshot

    def _collect_if_ready(
        self, capture_point: CapturePoint, assumptions: list[DeviceAssumption]
    ) -> CollectedState | None:
        """Return the state to capture, or None while the program has unfinished work in the background."""
        self._background.await_handovers()
        for _ in range(2):  # ``allows_capture`` waits briefly, so the work may be finished on the second attempt
            assumptions.clear()
            state = self.collect_state(capture_point, assumptions)
            if self._background.allows_capture(self._contents.unfinished_futures):
                return state
            if self._background.defer_reason():
                break
        return None

    def _probe_assumptions(self, capture_point: CapturePoint) -> None:
        """Test the assumptions about device values in a dry run before any buffers are reserved.

        In a real capture, a wrong assumption would waste the capture and require larger buffers.
        """
        if self._is_probe_due:
            self._is_probe_due = False
            if torch.cuda.is_initialized():
                self._writer.copier.prepare_for(self.collect_state(capture_point, self._probed_assumptions))
        if all(assumption.is_ready for assumption in self._probed_assumptions):
            verify_assumptions(self._probed_assumptions)
            self._probed_assumptions = []

    def _check_gradients(self, capture_point: CapturePoint) -> None:
        """Withdraw the last snapshot and enlarge the buffers if it omitted gradients that the program has kept."""
        result = self._gradients.confirm_omission()
        if isinstance(result, DeviceAssumption):  # a forced snapshot is already sealed, so the result is needed now
            is_pending = self._writer.add_assumption(self._engine.steps, result)
            result = is_pending or self._writer.saved_step != self._engine.steps or result.verify()
        if not result:
            self._writer.withdraw([self._engine.steps])
            if self._writer.state is not WriterState.UNSIZED:
                state = self.collect_state(capture_point, [])
                self._writer.ensure_capacity(state, plan_layout(state))

    def _end_setup(self, frame: FrameType) -> None:
        """Record the baseline, the training identity and the start of the loop at the end of setup."""
        self._contents.take_baseline(frame)
        if IDENTITY_KEY not in self._engine.learned:
            self._engine.learned[IDENTITY_KEY] = vars(describe_setup(self._engine.objects, self._contents.inputs))
        places.record_loop_start(self._engine)

    def _find_first_step(self, user_checkpoints: UserCheckpointHooks) -> None:
        """Determine the starting step of a program that was not restored from a snapshot.

        Rank 0 infers the step from the user checkpoint that the program loaded, and publishes it to the other ranks.
        """
        engine = self._engine
        step = 0
        is_loaded = user_checkpoints.variables_before_load is not None
        if engine.resume_step or engine.is_passive:
            return

        if not ranks.is_primary():
            step = ranks.wait_for_start_step()
        is_undecided = step == ranks.UNDECIDED or self._has_left_start_undecided
        if ranks.is_primary() or is_undecided:
            step = self._loaded_step() if is_loaded else 0
        if is_undecided:
            step = ranks.propose_start_step(step)

        if step:
            user_checkpoints.assume_load()  # rank 0 may have sent the loaded values to this rank
        ranks.publish_start_step(step)
        self._reporter.report_program_start(step, loaded=step > 0)
        engine.start_training(engine.steps + step)

    def _loaded_step(self) -> int:
        objects = self._engine.objects
        saved_step = self._hashes.step_saved_with(resolve_hash(self._contents.fingerprint()))
        return saved_step or optimizer_step_count(objects, objects.roots) or 0
