"""Choose between the snapshot and a user checkpoint that the restarted setup has loaded.

All ranks choose alike, at the end of the setup:

1. A user checkpoint that is not newer than the snapshot is overwritten by it, unless the snapshot would end the loop.
2. A newer one that this run has saved is *undone*: the snapshot is restored, and the steps in between are repeated
   (``own_checkpoints``). If the snapshot cannot undo the load, the next attempt hides the checkpoint, where possible.
3. From any other newer checkpoint, the program continues without the snapshot.
"""

import functools

from lmres.adapters.snapshots.own_checkpoints import WorkerCheckpoints
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.verification import ranks
from lmres.autoresume.resume.attempt import ResumeAttempt, VariableWriter
from lmres.autoresume.resume.choosing.loaded_step import infer_loaded_step
from lmres.autoresume.resume.comparing.setup_changes import SetupChanges
from lmres.autoresume.resume.restoring.program_writer import ProgramWriter
from lmres.autoresume.snapshots.stop_cause import needs_user_checkpoint
from lmres.errors import ResumeError
from lmres.system.log_output import write_log_line

_SOME_STEP = 1
"""The step that stands for any loaded checkpoint whose step is not known."""


class CheckpointChoice:
    """Makes that choice for one attempt. Call ``find_step``, ``agree_on_undoing`` and ``agree_on_use`` in this order.

    Args:
        attempt: The resume attempt, at the end of the setup.
        writer: Has the differences in the program's variables. None if no writer could be created.
        changes: Classifies these differences.
        are_checkpoints_hidden: Whether this attempt has already hidden the loop's checkpoints from the setup.
        move_iterators: False if the program starts its loop at the resume step by itself.
    """

    def __init__(
        self,
        attempt: ResumeAttempt,
        writer: VariableWriter | None,
        changes: SetupChanges,
        *,
        are_checkpoints_hidden: bool,
        move_iterators: bool,
    ) -> None:
        self.step = 0
        """The step of the loaded user checkpoint, which is at least ``_SOME_STEP``, or 0 if there is none."""
        self.known_step = 0
        """The same, but 0 if the step is not known."""
        self._attempt = attempt
        self._writer = writer
        self._changes = changes
        self._snapshot_step = attempt.captured.step
        self._must_use_snapshot = attempt.settings.must_use_snapshot or not move_iterators
        self._is_first_attempt = not (attempt.settings.failures or are_checkpoints_hidden)
        self._has_loaded_last_save = False
        """Whether the setup has loaded this job's checkpoint of the snapshot's step, which may leave its loop empty."""
        self._undoes_load = False
        """Whether the snapshot is restored even if the loaded user checkpoint is newer."""
        self._may_hide_checkpoint = False
        """Whether a next attempt can run without that checkpoint, if this attempt cannot undo its effects."""

    @property
    def may_use_if_ahead(self) -> bool:
        """Whether the program continues from a loaded checkpoint if its loop starts after the captured iteration."""
        has_loaded = self._attempt.user_checkpoints.variables_before_load is not None
        return has_loaded and not (self._attempt.settings.must_use_snapshot or self._undoes_load)

    def find_step(self, setup_walk: WalkResult, rank0_step: int) -> None:
        """Set ``step`` and ``known_step``. The rank that decides publishes them, and the others pass ``rank0_step``."""
        attempt = self._attempt
        if attempt.follows_rank0 or attempt.verifier.is_local_only:
            self.step = rank0_step
        else:
            self.step = self._infer_step(setup_walk)
            if self._must_use_snapshot:  # the later steps must be discarded
                self.step = min(self.step, self._snapshot_step)
            if self.step > self._snapshot_step:  # the other ranks train as soon as they know this step
                attempt.captured.await_tensors()
            output_names = self._writer.renames.values() if self._writer is not None else ()
            ranks.publish_start_step(self.step, output_names)
        self.known_step = self.step if self.step > _SOME_STEP else 0

    def _infer_step(self, setup_walk: WalkResult) -> int:
        attempt = self._attempt
        if attempt.user_checkpoints.variables_before_load is None:
            return 0

        differences = self._writer.setup_differences if self._writer is not None else ()
        infer_step = functools.partial(
            infer_loaded_step, attempt.captured, attempt.engine.objects, setup_walk.objects, attempt.hashes, differences
        )
        step = infer_step()
        # If the checkpoint may be newer than the snapshot, read its weights, which identify the step best.
        if attempt.deferred_reads and max(step, attempt.hashes.last_saved_step()) > self._snapshot_step:
            attempt.deferred_reads.read_all()
            step = infer_step()
        return max(_SOME_STEP, step)

    def agree_on_undoing(self, own: WorkerCheckpoints, *, has_call_path: bool) -> None:
        """Decide with all ranks whether to repeat the steps up to a user checkpoint that is, or may be, newer.

        Raises:
            ResumeError: If that needs a setup without the checkpoint.
        """
        attempt = self._attempt
        settings = attempt.settings
        had_loaded = self._changes.old_setup.has_loaded  # a setup without the checkpoint would lack that too
        if self._must_use_snapshot or attempt.resharding is not None:
            return
        if self.step == self._snapshot_step and not settings.is_new_job:
            self._has_loaded_last_save = True
            self._may_hide_checkpoint = ranks.is_primary() and self._is_first_attempt and not had_loaded
        is_newer = self.step > self._snapshot_step
        if settings.may_give_up or not (is_newer or self.step == _SOME_STEP):
            return

        newer_step = max(self.step, self._snapshot_step + 1)
        is_foreign = ranks.is_primary() and not own.has_saved(newer_step, attempt.user_checkpoints.loaded_paths)
        can_seek = has_call_path and not attempt.captured.call_path.exit
        can_undo = isinstance(self._writer, ProgramWriter) and self._writer.can_undo_load()
        any_needs_checkpoint, any_cannot_undo, any_had_loaded = ranks.reduce_any(
            [is_foreign or not can_seek, not can_undo, had_loaded], "newer checkpoint"
        )
        if any_needs_checkpoint:
            return

        self._may_hide_checkpoint = self._is_first_attempt and not any_had_loaded
        if not any_cannot_undo:
            self._undo_load(is_newer=is_newer)
        elif is_newer:
            self._give_up_undoing()

    def _undo_load(self, *, is_newer: bool) -> None:
        if is_newer and self._writer is not None:
            self._changes.undo_loaded_numbers(self._writer.setup_differences)
        if is_newer and ranks.is_primary():
            write_log_line(
                f"lmres: repeating the steps from the snapshot of step {self._snapshot_step}, because the program's own"
                f" checkpoint of step {self.step} may hold less state"
            )
        self._undoes_load = True
        self.step = min(self.step, self._snapshot_step)
        self.known_step = min(self.known_step, self._snapshot_step)

    def agree_on_use(self) -> bool:
        """Decide with all ranks whether to continue from the user checkpoint instead of the snapshot."""
        attempt = self._attempt
        is_at_loop_exit = self.step == self._snapshot_step and attempt.captured.call_path.exit
        if is_at_loop_exit and self._writer is not None and not self._must_use_snapshot:
            # The program must begin as under plain torchrun if the snapshot would end its loop.
            is_needed = ranks.is_primary() and needs_user_checkpoint(attempt.stop, self._writer.setup_differences)
            (any_rank_needs_it,) = ranks.reduce_any([is_needed], "stop")
            return any_rank_needs_it
        return self.step > self._snapshot_step

    def on_empty_loop(self) -> None:
        """Handle a loop that has ended without an iteration, which the snapshot cannot undo.

        Raises:
            ResumeError: If the loaded checkpoint is the cause, and the next attempt can hide it.
        """
        if self._undoes_load or self._has_loaded_last_save:
            self._give_up_undoing()

    def _give_up_undoing(self) -> None:
        """Ask for an attempt without the newer user checkpoint if that can help, and otherwise allow its use."""
        self._undoes_load = False
        if self._may_hide_checkpoint:
            raise ResumeError(
                "the program's own checkpoint has changed more than the snapshot can undo, so the setup must run again"
                " without it",
                hint="user_checkpoint",
            )
