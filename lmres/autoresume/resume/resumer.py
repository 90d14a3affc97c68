"""The state machine that brings a restarted program to the step of a snapshot. README.md lists its transitions.

An example, with a snapshot from epoch 3, batch 40::

    model, loader = build()          # the *setup*, which runs as at any start
    for epoch in range(10):          # on_first_loop: the setup is compared with that of the captured process
        sampler.set_epoch(epoch)     # on_loop_head: the variables get their captured values, so epoch is 3
        for batch in loader:
            train(batch)             # on_loop_head(is_last=True): the *restore point*, where the loader is moved to
                                     # batch 40, and the whole training state is restored

The loops that were running at the snapshot are its *call path*. The ``Seeker`` steers the program along it, which is
called *seeking*, and calls the methods named above. Before that, a *warm-up iteration* runs the loop's body once, for
what the program builds in its first step. From the first loop until the restore point, a *sandbox* blocks the writes
and requests that the program has already made before the restart. A *user checkpoint* is one that the program saves
and loads by itself. If the setup has loaded one that is ahead of the snapshot, the program continues from that.

After a failure, ``strategy`` chooses the next attempt. By the retry hints, that attempt also skips the warm-up
iterations if they caused the failure, and rereads all data if a data loader did.

If the program starts its loop at the resume step by itself, or if seeking is impossible, no call path is followed. The
snapshot is then restored at the program's first training forward pass.
"""

import contextlib
import functools
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from types import FrameType

import torch

from lmres.adapters.attachment import Failure
from lmres.adapters.capture import rng
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.runtime.call_stack import program_stack
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.schema.findings import ResumeAction
from lmres.adapters.schema.position import CallPath, LoopSite
from lmres.adapters.snapshots.outputs import OutputKeeper
from lmres.adapters.snapshots.own_checkpoints import WorkerCheckpoints
from lmres.adapters.snapshots.restoring import describe_host_change, prepare_resharding, restore_engine_state
from lmres.adapters.snapshots.user_checkpoints import UserCheckpointHooks
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.adapters.steps.resume_listener import ResumeListener
from lmres.adapters.variables.nodes import Kind
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.variables.write import TooShort
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import StepHashes
from lmres.adapters.verification.verifier import ResumeVerifier
from lmres.autoresume.program.engine import ProgramEngine
from lmres.autoresume.program.hyperparameters import HyperparameterUpdater
from lmres.autoresume.program.outputs import places
from lmres.autoresume.program.source import SourceLoop
from lmres.autoresume.resume import hiding
from lmres.autoresume.resume.attempt import VARIABLES_LABEL, ResumeAttempt, VariableWriter
from lmres.autoresume.resume.checkpoint_reads.deferred_reads import DeferredReads
from lmres.autoresume.resume.choosing.checkpoint_choice import CheckpointChoice
from lmres.autoresume.resume.choosing.identity import check_new_job
from lmres.autoresume.resume.comparing.setup_changes import SetupChanges
from lmres.autoresume.resume.restoring import earlier_outputs, restore, setup_data
from lmres.autoresume.resume.restoring.program_writer import ProgramWriter
from lmres.autoresume.resume.restoring.restore_point import RestorePoint
from lmres.autoresume.resume.restoring.writers import choose_writer
from lmres.autoresume.resume.seeking.seeker import Seeker
from lmres.autoresume.resume.side_effects.sandbox import Sandbox
from lmres.autoresume.resume.strategy import choose_attempt
from lmres.autoresume.resume.updating.update import ProgramUpdate, read_edit
from lmres.autoresume.resume.warming import warmup
from lmres.autoresume.snapshots.captured import ArrivingSnapshot
from lmres.autoresume.snapshots.contents import ProgramContents, optimizer_state_tensors
from lmres.errors import CallError, ResumeError, StateError, StateMismatch
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.link.settings import ResumeSettings
from lmres.system.torch_support import explain_error


@dataclass(slots=True)
class _InSetup:
    """The state of a ``Resumer`` while the program runs its setup."""

    attempt: ResumeAttempt


@dataclass(slots=True)
class _Seeking:
    """The state of a ``Resumer`` from the end of the setup until the restore point."""

    attempt: ResumeAttempt
    checkpoint_choice: CheckpointChoice
    restore_point: RestorePoint
    warmup_controller: warmup.WarmupController | None = None
    """None if this attempt runs no warm-up iterations."""
    has_stale_models: bool = False
    """Whether variables have been written since the models were last restored."""

    @property
    def writer(self) -> ProgramWriter | None:
        """The writer for the seeker's current target, or None if there is no object graph to write while seeking."""
        if self.warmup_controller is not None:
            return self.warmup_controller.writer
        if isinstance(self.restore_point.writer, ProgramWriter):
            return self.restore_point.writer
        return None

    @property
    def warmup_steps(self) -> int:
        """The number of optimizer steps that the warm-up iterations have run."""
        if self.warmup_controller is None:
            return 0
        return self.warmup_controller.steps


class Resumer(ResumeListener):
    """Brings a restarted program to the step of a snapshot. Must be created before any code of the program runs.

    The resumer is driven by callbacks from the seeker (``SeekListener``) and from the engine (``ResumeListener``).

    Args:
        engine: Tracks the program's steps, loops and training objects.
        contents: Gives access to the live state that a snapshot covers.
        user_checkpoints: Detects when the program saves or loads a user checkpoint.
        outputs: Puts back the earlier output files that the setup destroys.
        verifier: Collects the findings of the restore and verifies the repeated steps.
        hashes: The step hashes and retry hints that earlier processes left in the vault.
        settings: This worker's resume settings.
        restored: The snapshot from the vault. It may still be in transfer (see ``arrival``).
        reporter: Reports the progress and the result of the resume.
        own_checkpoints: Knows which user checkpoints the run has saved.
        on_restored: Called with the snapshot after the restore, unless the snapshot was resharded.
        on_user_checkpoint_used: Called with the step of that checkpoint, and with the problem that has led to it.
        fail: Terminates the process with the given error.

    Raises:
        VaultError: If the snapshot does not arrive, or cannot be read (``StateError``).
        ReshardRefused: If the snapshot has a different world size and cannot be resharded.
    """

    def __init__(
        self,
        engine: ProgramEngine,
        contents: ProgramContents,
        user_checkpoints: UserCheckpointHooks,
        outputs: OutputKeeper,
        verifier: ResumeVerifier,
        hashes: StepHashes,
        settings: ResumeSettings,
        restored: RestoredSnapshot,
        reporter: Reporter,
        *,
        own_checkpoints: WorkerCheckpoints,
        on_restored: Callable[[RestoredSnapshot], None],
        on_user_checkpoint_used: Callable[[int, str], None],
        fail: Callable[[Failure], None],
    ) -> None:
        self._engine = engine
        self._settings = settings
        self._reporter = reporter
        self._outputs = outputs
        self._snapshot_step = restored.step
        self._on_restored = on_restored
        self._on_user_checkpoint_used = on_user_checkpoint_used
        self._own_checkpoints = own_checkpoints
        self._terminate = fail
        self._must_move_iterators = True
        """False if the program starts its loop at the resume step by itself, so its iterators must not be moved."""
        self._is_restoring = False
        """Whether the state is being restored, without the sandbox. No exception may reach the program then."""

        reporter.report_state_loaded(restored.bytes)
        captured = ArrivingSnapshot(restored, reporter.mark_progress, self._fail)
        source = restored.reshard_source
        resharding = prepare_resharding(captured, source, settings, reporter) if source else None
        # In quorum mode, the snapshot may come directly from another replica group instead of a vault.
        is_from_other_replica = restored.source == "replica" and restored.origin < 0
        deferred_reads = DeferredReads(lambda: self._seeker.watch_all_calls(), self._fail_on_error)  # noqa: PLW0108 (made below)
        sandbox = Sandbox(engine, outputs.is_output, deferred_reads.on_c_call)
        self._sandbox = sandbox

        writer_class = choose_writer(captured)
        resize_rules = writer_class.resize_rules(captured, contents, resharding, verifier) if resharding else None
        attempt = ResumeAttempt(
            engine=engine,
            contents=contents,
            user_checkpoints=user_checkpoints,
            verifier=verifier,
            hashes=hashes,
            settings=settings,
            reporter=reporter,
            sandbox=sandbox,
            deferred_reads=deferred_reads,
            captured=captured,
            writer_class=writer_class,
            resharding=resharding,
            resize_rules=resize_rules,
            is_snapshot_shared=is_from_other_replica or bool(resharding and resharding.shares_donor),
        )
        self._state: _InSetup | _Seeking | None = _InSetup(attempt)
        """None once the resume is over and the program is training."""

        if settings.follows_rejected_update:
            hashes.retry_hints.discard_previous()
        with attempt.best_effort("the snapshot's metadata"):
            _restore_engine_state(attempt)
        earlier_outputs.protect_from_setup(attempt, outputs)
        self._attempt_choice = choose_attempt(settings, hashes.retry_hints, engine.notes)
        self._strategy = self._attempt_choice.strategy
        hiding.prepare_resume(attempt, self._attempt_choice, outputs)

        call_path = self._call_path_to_follow(captured.call_path)
        self._seeker: Seeker = Seeker(
            call_path,
            self,
            sandbox,
            deferred_reads,
            match_any_caller=self._strategy.seeking != "strict",
            after_blocked_call=self._replace_placeholders,
            on_error=self._on_seek_error,
        )

        if not call_path.running:  # the ranks may not meet again before the restore
            captured.await_tensors()

        user_checkpoints.register_save_hook(sandbox.before_save)
        contents.passes.set_error_callback(functools.partial(hashes.retry_hints.record, other_data=True))
        needs_loaded_values = settings.is_new_job and settings.check_identity
        if self._strategy.seeking == "strict" and not needs_loaded_values:  # else a deferred read may be at fault
            user_checkpoints.register_save_hook(lambda _: deferred_reads.read_all())
            deferred_reads.install()
        with attempt.best_effort("the position in the training loop"):
            attempt.writer_class.prepare(self._attempt, self._seeker, move_iterators=self._must_move_iterators)

    def _call_path_to_follow(self, captured: CallPath) -> CallPath:
        """Return the captured call path, or an empty one to restore the snapshot at the first forward pass.

        Raises:
            ResumeError: If an update would lose the position in the loop, which the old code can still restore.
        """
        can_seek = captured.running
        # A snapshot taken at the loop exit always needs its call path, because no forward pass may follow.
        if captured.exit or (can_seek and not self._settings.direct):
            return captured
        if can_seek and self._settings.is_update:
            raise ResumeError(f"the new code does not reach the training loop {captured.running[-1]}")
        return CallPath((), ())

    @property
    def _attempt(self) -> ResumeAttempt:
        assert self._state is not None
        return self._state.attempt

    @property
    def _seeking(self) -> _Seeking:
        assert isinstance(self._state, _Seeking)
        return self._state

    @property
    def _warmup_controller(self) -> warmup.WarmupController | None:
        if isinstance(self._state, _Seeking):
            return self._state.warmup_controller
        return None

    @property
    def _can_use_user_checkpoint(self) -> bool:
        """Whether the program has loaded a user checkpoint of the snapshot's step, and may continue from it."""
        state = self._state
        if not isinstance(state, _Seeking) or state.restore_point.user_checkpoint_step != self._snapshot_step:
            return False
        needs_snapshot = (
            state.attempt.settings.must_use_snapshot or self._settings.accept == "exact" or self._settings.is_finished
        )
        return self._must_move_iterators and not needs_snapshot

    # -- error handling ------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _fail_on_error(self) -> Iterator[None]:
        """Run a block of lmres code, and terminate the process if the block raises.

        The block has no time limit, because it may wait for other ranks or for batches. The agent detects a hang.
        """
        try:
            with self._engine.ours:
                self._reporter.mark_progress()
                yield
        except TooShort as error:  # without its loop position, a new job would repeat the epochs
            message = f"the program cannot continue at step {self._snapshot_step}: {error}"
            if self._settings.is_new_job and not self._can_use_user_checkpoint:
                self._fail(StateMismatch(message))
            else:
                self._fail(ResumeError(message))
        except (ResumeError, StateError) as error:
            self._fail(error)
        except BaseException as error:
            if not self._is_restoring:
                if not isinstance(error, Exception):
                    raise
                reraise_if_from_signal(error)
            message = f"the state of step {self._snapshot_step} could not be restored: {explain_error(error)}"
            self._fail(ResumeError(message, hint="internal"))

    def _on_seek_error(self, error: Exception) -> None:
        with self._fail_on_error():
            raise error

    def _fail(self, error: Failure) -> None:
        try:
            self.stop()
        finally:
            self._terminate(error)
        raise error

    def _seek_failure_message(self, event: str) -> str:
        running = self._attempt.captured.call_path.running
        message = f"the program {event} before it could resume at step {self._snapshot_step}"
        if running:
            message += f" in the loop {running[-1]}"
        return message

    def _early_exit_error(self, event: str) -> ResumeError:
        """Build the error for a program that left its loop or ended before the restore point.

        The error is a ``StateMismatch`` if a new job's changed settings may be the cause. The snapshot then does not
        fit the program, and another attempt would not help.
        """
        has_new_settings = isinstance(self._state, _Seeking) and self._state.restore_point.writer.has_new_settings
        if self._settings.is_new_job and has_new_settings and not self._can_use_user_checkpoint:
            return StateMismatch(self._seek_failure_message(event))
        return ResumeError(self._seek_failure_message(event))

    def stop(self, *, restore_files: bool = False) -> None:
        """Stop seeking and end the sandbox.

        Tensors with deferred reads stay guarded, because the program may still save them.

        Args:
            restore_files: Whether to switch the program's open files from scratch files back to the real files. False
                after a failure and in a forked child.
        """
        self._seeker.stop()
        if self._warmup_controller is not None:
            self._warmup_controller.stop()
        self._sandbox.end(restore_files=restore_files)

    def hand_over(self) -> RestoredSnapshot:
        """End this resume, because the program restores the snapshot itself. Return that snapshot.

        Raises:
            CallError: If the program's setup is over.
        """
        if not isinstance(self._state, _InSetup):
            raise CallError("session.restore was called after the training loop had begun. Call it before the loop")
        attempt = self._attempt
        self.stop(restore_files=True)
        attempt.deferred_reads.end()
        attempt.captured.await_tensors()
        self._state = None
        return attempt.captured.restored

    # -- called by the seeker; see ``SeekListener`` --------------------------------------------------------------------

    def on_first_loop(self, frame: FrameType) -> None:
        with self._fail_on_error():
            self._engine.loops.setup.on_first_loop(frame)
            self._end_setup(frame)
            if self._state is not None:
                self._sandbox.begin()
            if self._warmup_controller is not None:
                self._warmup_controller.begin()

    def _replace_placeholders(self, frame: FrameType) -> None:
        """Assign the captured values to the variables that hold the placeholder result of a blocked call."""
        with self._fail_on_error(), self._attempt.best_effort(VARIABLES_LABEL):
            if (writer := self._seeking.writer) is not None:
                writer.replace_placeholders(frame)

    def on_loop_skipped(self, frame: FrameType, loop: SourceLoop, index: int) -> None:
        self._sandbox.record_skip()
        with self._fail_on_error(), self._attempt.best_effort(VARIABLES_LABEL):
            state = self._seeking
            state.restore_point.save_stop_flags(frame)
            state.has_stale_models = True
            if state.writer is not None:
                state.writer.write_skipped_loop(frame, loop, index, is_deep=self._strategy.writes_objects_early)
                state.restore_point.restore_stop_flags(frame)

    def on_loop_head(self, frame: FrameType, loop: SourceLoop, *, is_last: bool) -> None:
        with self._fail_on_error():
            state = self._seeking
            writer = state.writer

            # A program that saved a checkpoint at its loop exit starts with the iteration after the captured one.
            is_after_exit = (
                state.attempt.captured.call_path.exit
                and state.restore_point.user_checkpoint_step == self._snapshot_step
            )
            is_first_iteration = not state.warmup_steps and not is_after_exit
            if writer is not None and is_first_iteration:
                iterations_ahead = writer.iterations_ahead(frame, loop)
                if self._use_user_checkpoint_if_ahead(iterations_ahead):
                    return
            if state.warmup_controller is not None:
                state.warmup_controller.back_up_new_variables(frame, loop)
            if self._seeker.is_in_warmup:
                return

            state.restore_point.save_stop_flags(frame)
            if is_last and state.warmup_controller is not None and state.warmup_controller.on_innermost_head(frame):
                return

            with state.attempt.best_effort("the position in the training loop"):
                if writer is not None:
                    problem = writer.fast_forward_loop(frame, loop, is_last=is_last)
                    if problem and writer is state.restore_point.writer:
                        _record_position_problem(state.attempt, problem)
            if is_last:
                self._restore_snapshot(frame, None)
                return

            with state.attempt.best_effort(VARIABLES_LABEL):
                state.has_stale_models = True
                if writer is not None:
                    writer.write_early(frame, is_deep=self._strategy.writes_objects_early)
                    state.restore_point.restore_stop_flags(frame)

    def on_loop_exited(self, site: LoopSite) -> None:
        if self._warmup_controller is not None and self._warmup_controller.may_exit_loop(site):
            return

        with self._fail_on_error():
            state = self._seeking
            was_loop_empty = state.writer is not None and not state.writer.written and not state.warmup_steps
            if was_loop_empty:
                state.checkpoint_choice.on_empty_loop()
            if was_loop_empty and self._use_user_checkpoint_if_ahead(1):
                if self._engine.end_listener is not None:
                    self._engine.end_listener.notify_empty_loop()
            elif state.attempt.captured.call_path.exit and not self._must_move_iterators:  # no iteration was left
                program_frame = program_stack(sys._getframe())[-1]
                self._restore_snapshot(program_frame, None)
            else:
                raise self._early_exit_error(f"left its loop {site}")

    # -- called by the engine; see ``ResumeListener`` ------------------------------------------------------------------

    def on_explicit_start(self) -> None:
        self._must_move_iterators = False
        if isinstance(self._state, _InSetup) and not self._state.attempt.captured.call_path.exit:
            self._seeker.clear_call_path()

    def before_module(self, module: torch.nn.Module) -> None:
        if self._warmup_controller is not None and self._seeker.is_in_warmup:
            with self._fail_on_error():
                self._warmup_controller.runner.before_module(module, sys._getframe())
        self._restore_models_early()

    def before_recording(self) -> None:
        self._restore_models_early()

    def _restore_models_early(self) -> None:
        """Restore the models because the program uses them before the restore point.

        An outer loop may evaluate before it trains. The models are restored on demand, because most loops do not and a
        large state is slow to copy. During a warm-up iteration they are restored only if deferred reads have left their
        tensors unfilled, and the iteration cannot run on the initial weights.
        """
        state = self._state
        if not isinstance(state, _Seeking):
            return

        if state.warmup_controller is not None and self._seeker.is_in_warmup:
            if state.attempt.deferred_reads and not state.warmup_controller.uses_initial_weights:
                with self._fail_on_error():
                    with contextlib.suppress(StateMismatch), rng.preserve_rng():
                        state.restore_point.restore_models({}, [], search_heap=True)
                    state.attempt.deferred_reads.end()
        elif state.has_stale_models:
            writer = state.writer
            if writer is None or writer is not state.restore_point.writer:
                return
            state.has_stale_models = False
            # Ignore a mismatch, because the program may build the model later.
            with self._fail_on_error(), contextlib.suppress(StateMismatch), rng.preserve_rng():
                state.restore_point.restore_models(writer.written, [], search_heap=False)

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        attempt = self._attempt
        if self._warmup_controller is not None and self._seeker.is_in_warmup and is_in_loop:
            with self._fail_on_error():
                self._warmup_controller.on_forward(frame, arguments)

        may_belong_to_setup = not is_in_loop and attempt.captured.metadata.is_in_loop
        if may_belong_to_setup and not attempt.writer_class.trains_without_loop(self._engine, frame):
            return
        if not self._seeker.has_call_path:
            with self._fail_on_error():
                if isinstance(self._state, _InSetup):
                    self._end_setup(frame)
                if self._state is not None and self._seeking.restore_point.writer.is_restore_point(
                    frame, move_iterators=self._must_move_iterators
                ):
                    self._restore_snapshot(frame, arguments)

    def on_step_in_loop(self) -> None:
        with self._fail_on_error():
            if self._warmup_controller is not None and self._seeker.is_in_warmup:
                self._warmup_controller.on_step()
            elif not (isinstance(self._state, _Seeking) and self._state.restore_point.writer.may_step()):
                raise ResumeError(self._seek_failure_message("ran an optimizer step"))

    def on_program_end(self) -> None:
        self.stop()
        has_stopped_itself = self._attempt.stop.cause in ("clock", "other")
        if (
            isinstance(self._state, _InSetup)
            and has_stopped_itself
            and self._attempt.user_checkpoints.variables_before_load is not None
        ):
            return  # the earlier job stopped itself, and after loading its checkpoint the program chose not to train
        # A program that ends without an optimizer has only printed its usage, unless it has met the run's leftovers.
        was_training = not has_stopped_itself and not self._attempt.captured.call_path.exit
        saw_earlier_outputs = self._strategy.hides == "nothing"
        may_have_refused_them = was_training and saw_earlier_outputs and places.is_same_command(self._engine.notes)
        if may_have_refused_them or self._engine.objects.optimizers.count or self._engine.phase != "setup":
            self._terminate(self._early_exit_error("ended"))

    # -- transitions ---------------------------------------------------------------------------------------------------

    def _end_setup(self, frame: FrameType) -> None:
        """Compare the setup with the captured one, then start seeking or continue from a user checkpoint."""
        assert isinstance(self._state, _InSetup)
        engine = self._engine
        attempt = self._attempt
        attempt.hashes.retry_hints.record(in_setup=False)
        if not (self._seeker.has_call_path and self._must_move_iterators):  # no warm-up iteration follows
            attempt.captured.await_tensors()
        contents = attempt.contents
        engine.start_seeking()
        self._reporter.report_seeking()
        self._outputs.leave_setup()
        # The baseline walk samples the tensors that the restore does not fill, so they must be read first.
        attempt.deferred_reads.read_all_except(_restored_tensors(attempt))
        setup_walk = contents.take_baseline(frame)
        attempt.verifier.findings.host_change = describe_host_change(
            attempt.captured, contents.setup_metadata, attempt.hashes
        )
        setup_walk = setup_data.restore_orders(attempt, frame, setup_walk)
        schedules = HyperparameterUpdater(engine.objects, setup_walk.objects)

        rank0_step = ranks.wait_for_start_step() if attempt.follows_rank0 else 0
        if rank0_step:
            attempt.user_checkpoints.assume_load()  # rank 0 may have sent the loaded values to this rank

        changes = self._setup_changes()
        earlier_outputs.put_back(attempt, self._outputs, changes)
        writer = None
        with attempt.best_effort(VARIABLES_LABEL, required=True):
            writer = attempt.writer_class.after_setup(attempt, frame, setup_walk, changes)
            check_new_job(attempt, writer, changes, self._outputs, self._fail)

        checkpoint_choice = CheckpointChoice(
            attempt,
            writer,
            changes,
            are_checkpoints_hidden=self._strategy.hides == "checkpoints",
            move_iterators=self._must_move_iterators,
        )
        checkpoint_choice.find_step(setup_walk, rank0_step)
        self._record_changes(writer, changes, checkpoint_choice.known_step)
        checkpoint_choice.agree_on_undoing(self._own_checkpoints, has_call_path=self._seeker.has_call_path)
        update = None
        if self._settings.is_update and writer is not None:
            update = ProgramUpdate(attempt, changes, writer.setup_differences, schedules, checkpoint_choice.known_step)
        restore_point = RestorePoint(attempt, writer, changes, schedules, checkpoint_choice.known_step, update)
        state = _Seeking(attempt, checkpoint_choice, restore_point)
        self._state = state
        if writer is not None:
            writer.mover.has_stale_data = self._outputs.has_dropped_cache
            earlier_outputs.copy_to_new_paths(attempt, self._outputs, writer, changes)
        if isinstance(writer, ProgramWriter):
            self._prepare_graph(writer, setup_walk)

        if checkpoint_choice.agree_on_use():
            self._use_user_checkpoint(checkpoint_choice.step)
        elif self._settings.may_give_up and self._can_use_user_checkpoint:
            self._use_user_checkpoint(checkpoint_choice.step, "the position in the training loop cannot be restored")
        elif (
            self._seeker.has_call_path
            and state.writer is not None
            and self._must_move_iterators
            and not attempt.verifier.is_local_only
        ):
            controller = warmup.WarmupController(
                attempt, self._seeker, state.writer, self._fail_on_error, restore_point.user_checkpoint_step
            )
            self._outputs.guard_mapped_files()
            if controller.agree_on_warmup(setup_walk):
                state.warmup_controller = controller

    def _prepare_graph(self, writer: ProgramWriter, setup_walk: WalkResult) -> None:
        """Tell the sandbox about the captured files, and leave out the values that belong to another rank."""
        attempt = self._attempt
        files = [node.data[0] for node in attempt.captured.graph if node.kind is Kind.FILE]
        self._sandbox.register_open_files(setup_walk.objects, files)
        if attempt.resize_rules is not None:
            writer.skip_nodes(attempt.resize_rules.compare_ranks(setup_walk))

    def _record_changes(self, writer: VariableWriter | None, changes: SetupChanges, user_checkpoint_step: int) -> None:
        """Tell the verifier what the setup has loaded, and whether the user has changed the program."""
        attempt = self._attempt
        has_new_settings = writer is not None and writer.has_new_settings and changes.new_inputs is not None
        findings = attempt.verifier.findings
        findings.user_checkpoint_step = user_checkpoint_step
        findings.is_edited = (
            self._settings.is_update or has_new_settings or attempt.contents.has_edited_source(changes.old_setup)
        )

    def _setup_changes(self) -> SetupChanges:
        """Collect the evidence by which the differences from the captured setup are classified."""
        attempt = self._attempt
        contents = attempt.contents
        earlier = attempt.captured.metadata.set_up
        before_load = attempt.user_checkpoints.variables_before_load
        changes = SetupChanges(earlier, contents.setup_metadata, before_load, self._settings.is_new_job)
        if self._settings.is_update:
            changes = replace(changes, edit=read_edit(changes), new_inputs=contents.text)
        elif self._settings.is_new_job and contents.has_changed_inputs(earlier):
            changes = replace(changes, new_inputs=contents.text)
        if changes.expects_new_settings:
            changes.varying.update(self._engine.notes.varying_paths)
        return changes

    def _use_user_checkpoint_if_ahead(self, iterations: int) -> bool:
        """Continue from the loaded user checkpoint if it is ahead of the snapshot. Return whether it is used.

        Args:
            iterations: By how many iterations the program's first loop starts after the captured iteration.
        """
        is_ahead = iterations > 0 and self._seeking.checkpoint_choice.may_use_if_ahead
        if is_ahead:
            self._use_user_checkpoint(self._snapshot_step + iterations)
        return is_ahead

    def _use_user_checkpoint(self, step: int, problem: str = "") -> None:
        """End the resume without restoring the snapshot, and train from the user checkpoint of ``step``."""
        if self._settings.is_last_attempt and not self._settings.may_give_up:
            raise ResumeError(f"the program's own checkpoint of step {step} would replace the snapshot")
        self._attempt.captured.await_tensors()  # until then, the vault takes no new snapshot
        self._on_user_checkpoint_used(step, problem)
        self._start_training(step, [])

    def _restore_snapshot(self, frame: FrameType, arguments: ForwardArguments | None) -> None:
        """Restore the snapshot, start the verification, and let the program train.

        Args:
            frame: The program's innermost frame.
            arguments: The arguments of the forward pass that is starting, or None at a loop head.
        """
        state = self._seeking
        attempt = self._attempt
        attempt.captured.await_tensors()
        restored = attempt.captured.restored
        start_s = time.perf_counter()
        self._is_restoring = True
        self.stop(restore_files=True)
        stepped = state.restore_point.restore(
            frame, arguments, move_iterators=self._must_move_iterators, has_warmup=state.warmup_controller is not None
        )
        if not attempt.is_snapshot_shared:
            with attempt.best_effort("the uncommitted rows of a database"):
                attempt.contents.restore_transactions(frame)
        duration_ms = (time.perf_counter() - start_s) * 1000
        self._reporter.report_restored(self._snapshot_step, restored.source, restored.bytes, duration_ms)
        self._reporter.report_restored_passes(attempt.contents.passes.running())

        writer = state.restore_point.writer
        sample = attempt.contents.fingerprint(with_buffers=True)
        actions = _list_actions(state.warmup_steps, has_reread_data=writer.has_reread_data)
        attempt.verifier.required_steps.is_from_files = restored.source == "durable"
        attempt.verifier.on_restored(self._snapshot_step, sample, actions, writer.can_reread_data)
        if attempt.resharding is None:
            self._on_restored(restored)
        self._start_training(self._snapshot_step, stepped)

    def _start_training(self, step: int, stepped: list[int]) -> None:
        """End the resume and let the program train.

        Args:
            step: The step from which the program continues.
            stepped: The numbers of the optimizers that took part in that step.
        """
        self.stop(restore_files=True)
        self._attempt.deferred_reads.end()
        earlier_outputs.prepare_training(self._attempt, self._outputs)
        self._attempt_choice.remember(self._engine.notes)
        self._attempt.contents.passes.drop_batches()
        self._seeking.restore_point.writer.release()
        self._state = None  # releases the snapshot and the setup's objects
        self._engine.start_training(step, stepped)
        self._is_restoring = False


def _record_position_problem(attempt: ResumeAttempt, problem: str) -> None:
    """Record that a loop did not reach its captured item."""
    if attempt.captured.metadata.taken is not None and attempt.resize_rules is None:
        attempt.verifier.findings.faults.append(problem)
    elif attempt.resize_rules is not None:
        attempt.verifier.findings.equivalences.append(problem)
    else:
        attempt.verifier.findings.misfits.append(problem)


def _restore_engine_state(attempt: ResumeAttempt) -> None:
    """Restore what the earlier processes have learned, including the previous attempt."""
    attempt.captured.validate_metadata()
    restore_engine_state(
        attempt.captured,
        attempt.engine,
        attempt.contents,
        attempt.verifier,
        is_resharded=attempt.resharding is not None,
        is_shared=attempt.is_snapshot_shared,
    )
    if attempt.hashes.retry_hints.previous.other_data:
        attempt.engine.notes.rereads_data = True


def _restored_tensors(attempt: ResumeAttempt) -> Iterator[torch.Tensor]:
    """Yield the tensors that the restore will probably overwrite.

    Frozen parameters come last, because finding them requires a search of the heap.
    """
    objects = attempt.engine.objects
    yield from objects.parameters(())
    for optimizer in objects.optimizers:
        for state, _ in optimizer_state_tensors(optimizer, 0):
            yield state

    models = restore.find_targets(attempt.captured, {}, objects, search_heap=True)["roots"]
    for model in models:
        if model is not MISSING:
            yield from model.parameters()


def _list_actions(warmup_steps: int, *, has_reread_data: bool) -> tuple[ResumeAction, ...]:
    """Return the method of a resume, for its verification."""
    actions: list[ResumeAction] = []
    if warmup_steps == 1:
        actions.append("first_iteration")
    elif warmup_steps:
        actions.append("object_iterations")
    if has_reread_data:
        actions.append("reread")
    return (*actions, "write_back")
