"""Heal a joining replica: bring its program to the current step of the running replicas, without computing a step.

The program runs its setup alone, and then seeks along the running replicas' call path, as after a restart
(``lmres.autoresume.resume``). At its first loop, it fetches the donor's variables, so that the outer loops start in the
right iteration. At the restore point, it first restores the *local snapshot*, if the vault has one for its slot. It
then applies successive donor states, following ``restore_rules``, until it has received a complete state. Throughout,
``own_values`` decides which variables keep the values of this rank.

The replica takes part in the training only after the verifier has accepted the restored state. Any error before that
ends the process.
"""

import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from types import FrameType
from typing import Any, NoReturn, Protocol

import msgspec
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.capture import rng
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.schema.findings import Finding, Reason
from lmres.adapters.schema.position import CallPath, LoopSite
from lmres.adapters.snapshots.restoring import RestoreTargets, load_framework_state
from lmres.adapters.spi.registry import exactness_findings, managed_modules
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.adapters.steps.resume_listener import ResumeListener
from lmres.adapters.variables.scopes import scopes
from lmres.adapters.verification.step_hashes import resolve_hash
from lmres.autoresume.attachment import ProgramAttachment
from lmres.autoresume.program.call_path import leaves_position_in_frame
from lmres.autoresume.program.hyperparameters import HyperparameterUpdater
from lmres.autoresume.program.outputs import places, repeated_file_ops
from lmres.autoresume.program.source import SourceLoop
from lmres.autoresume.replica import buckets, clearing
from lmres.autoresume.replica.boundary import DonorState, StepBoundary
from lmres.autoresume.replica.current_item import rewind_loop
from lmres.autoresume.replica.own_values import OwnValues
from lmres.autoresume.replica.rank_local_variables import RankLocalVariables
from lmres.autoresume.replica.restore_rules import DonorRules, FetchedBatches, LocalSnapshotRules
from lmres.autoresume.resume.attempt import ResumeAttempt
from lmres.autoresume.resume.checkpoint_reads.deferred_reads import DeferredReads
from lmres.autoresume.resume.comparing.setup_changes import SetupChanges
from lmres.autoresume.resume.other_ranks.cross_rank import CrossRankRules
from lmres.autoresume.resume.restoring import restore
from lmres.autoresume.resume.restoring.program_writer import ProgramWriter
from lmres.autoresume.resume.restoring.writers import choose_writer
from lmres.autoresume.resume.seeking.seeker import Seeker
from lmres.autoresume.resume.side_effects import stateful_files
from lmres.autoresume.resume.side_effects.sandbox import Sandbox
from lmres.autoresume.resume.updating.update import ProgramUpdate, read_edit
from lmres.autoresume.snapshots.captured import ArrivingSnapshot, SnapshotReader
from lmres.autoresume.snapshots.contents import ARGUMENTS_ROOT, ENDED_LOOPS_ROOT
from lmres.errors import ResumeError, StateError
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.link.settings import ResumeSettings
from lmres.system.formatting import join_truncated
from lmres.system.linux import mtime_barrier
from lmres.system.torch_support import explain_error

log = logging.getLogger("lmres")


class Donors(Protocol):
    """The interface through which a joining replica gets its state from the other replicas.

    All ranks of the joining replica must make the same calls.

    Attributes:
        propagated_errors: The exceptions that the methods raise to end the program, because the other replicas have
            finished or lost their state.
    """

    propagated_errors: tuple[type[BaseException], ...]

    def call_path(self) -> object:
        """Return the running replicas' call path as JSON data, or None if they have not completed a step yet."""

    def restart_worker(self, call_path: object) -> NoReturn:
        """Exit this process, so that its replacement seeks along the given call path."""

    def fetch_first_state(self) -> DonorState | None:
        """Join the other replicas and return the donor's first state.

        Return None if no replica is training and the local snapshot is the newest.
        """

    def end_setup(self) -> None:
        """Record that the program has reached the restore point, so later collectives are not part of its setup."""

    def fetch_complete_state(self, *, is_needed: bool) -> DonorState | None:
        """Fetch the complete state without catching up first, if any rank of this replica needs that."""

    def fetch_next_state(self, restore_s: float | None) -> DonorState:
        """Fetch a newer state from the donor.

        Args:
            restore_s: How long it took to restore the previous state, or None if that state was not restored.
        """

    def ddp_modules(self) -> buckets.DdpModules:
        """Return this program's DDP modules that reduce gradients across replicas."""

    def adopt_groups(self) -> None:
        """Adopt the donor's process group ids and DDP bucket orders. Raises ResumeError if that fails."""

    def start_participating(self) -> None:
        """Start using the quorum's process groups, now that the state has been restored."""


class JoiningReplica(ResumeListener):
    """Steers a joining replica's program to the restore point, and restores the donor's state there.

    Create this object before any program code runs.

    Args:
        attachment: The lmres components that are attached to the program.
        donors: The replicas to heal from.
        reporter: Reports progress to the agent.
        stored: This slot's snapshot from the vault, if any.
        received: Another replica's stored snapshot, if all replicas resume from it together.
        on_failure: Terminates the process with the given error.
        variables: Tracks the variables that differ between ranks, or None if the run has only one replica.
        settings: This worker's resume settings.
    """

    def __init__(
        self,
        attachment: ProgramAttachment,
        donors: Donors,
        reporter: Reporter,
        stored: RestoredSnapshot | None,
        received: DonorState | None,
        on_failure: Callable[[ResumeError | StateError], None],
        variables: RankLocalVariables | None,
        settings: ResumeSettings,
    ) -> None:
        self._attachment = attachment
        self._settings = settings
        self._is_update = settings.is_update and received is not None
        """Whether the received state is from the previous code version, so that new settings must be applied."""
        self._update: ProgramUpdate | None = None
        self._donors = donors
        self._uneven_batches_message = ""
        engine = attachment.engine
        self._reporter = reporter
        self._on_failure = on_failure
        self._variables = variables
        self._stored = stored
        self._donor_state = received
        self._resumes_together = received is not None
        self._local_snapshot: SnapshotReader | None = None
        if stored is not None:
            local_snapshot = SnapshotReader(stored)
            if choose_writer(local_snapshot) is ProgramWriter:
                self._local_snapshot = local_snapshot
        self._has_joined = self._resumes_together

        # The other replicas publish their call path after their first step, which may require this replica to join.
        published_path = None if self._has_joined else donors.call_path()
        if published_path is not None:
            self._call_path = msgspec.convert(published_path, CallPath)
        else:
            self._join()
            state = self._donor_state.as_restored() if self._donor_state is not None else stored
            assert state is not None
            self._call_path = SnapshotReader(state).call_path

        self._baseline: Any = None
        self._outer_loop_writer: ProgramWriter | None = None
        self._local_restore: tuple[ProgramWriter, LocalSnapshotRules] | None = None
        self._own_values: OwnValues | None = None
        self._sandbox = Sandbox(engine, attachment.outputs.is_output)

        if received is not None:
            engine.set_resume_step(received.step)
        elif stored is not None:
            engine.set_resume_step(stored.step)
        else:
            engine.set_resume_step(1)  # a placeholder until the donor's step is known
        if self._local_snapshot is not None:
            metadata = self._local_snapshot.metadata
            now_s = mtime_barrier()
            engine.restore_metadata(metadata.notes, [*metadata.lost_times, (now_s, now_s)])  # no steps were lost
            attachment.contents.restore_initial_rng(self._local_snapshot.initial_rng)

        clearing.protect_outputs(attachment.outputs, lambda: self._sandbox.is_in_setup)

        self._seeker: Seeker | None = None
        if self._call_path.running:
            match_any_caller = self._is_update and settings.failures > 0
            self._seeker = Seeker(
                self._call_path, self, self._sandbox, match_any_caller=match_any_caller, on_error=self._on_seek_error
            )
            self._seeker.start()

    def _join(self) -> None:
        """Join the other replicas and fetch the first donor state, unless that has already happened."""
        if not self._has_joined:
            self._donor_state = self._donors.fetch_first_state()
            self._has_joined = True

    def require_equal_batch_counts(self, problem: str) -> None:
        """Make the heal fail with the message ``problem`` if the donor has a different number of batches."""
        self._uneven_batches_message = problem

    def stop(self) -> None:
        """Stop seeking and leave the sandbox."""
        if self._seeker is not None:
            self._seeker.stop()
        self._sandbox.end(restore_files=False)

    @contextlib.contextmanager
    def _handle_errors(self) -> Iterator[None]:
        """Run a block as internal code, and turn unexpected exceptions into a failed heal."""
        try:
            with self._attachment.engine.ours:
                self._reporter.mark_progress()
                yield
        except self._donors.propagated_errors:
            self.stop()
            self._attachment.engine.set_resumer(None)
            raise
        except BaseException as error:  # the program could catch it, and train on with a part of the state
            log.debug("failed to heal this replica from the running replicas", exc_info=True)
            self._fail(f"failed to load the training state from the running replicas: {explain_error(error)}")

    def _on_seek_error(self, error: Exception) -> None:
        with self._handle_errors():
            raise error

    def _fail(self, reason: str) -> NoReturn:
        error = ResumeError(f"the joining replica {reason}")
        try:
            self.stop()
            self._attachment.engine.set_resumer(None)
        finally:
            self._on_failure(error)
        raise error

    # -- called by the seeker ------------------------------------------------------------------------------------------

    def on_first_loop(self, frame: FrameType) -> None:
        """End the setup and enter the sandbox."""
        with self._handle_errors():
            self._attachment.engine.loops.setup.on_first_loop(frame)
            self._end_setup(frame)
            self._sandbox.begin()

    def on_loop_skipped(self, frame: FrameType, loop: SourceLoop, index: int) -> None:
        """Restore the variables for a loop that the seeker skipped."""
        self._sandbox.record_skip()
        with self._handle_errors():
            self._seeking_writer(frame).write_skipped_loop(frame, loop, index, is_deep=False)

    def on_loop_head(self, frame: FrameType, loop: SourceLoop, *, is_last: bool) -> None:
        """Restore the variables of an outer loop, or the whole state if this is the innermost loop."""
        with self._handle_errors():
            if is_last:
                self._on_restore_point(frame, None, loop)
                return
            # A deep write would give objects the donor's rank and data, which would later pass for this rank's.
            self._seeking_writer(frame).write_early(frame, is_deep=False)
            if self._own_values is not None and len(self._call_path.running) > 1:
                self._own_values.prepare_prologue(frame, loop)

    def _seeking_writer(self, frame: FrameType) -> ProgramWriter:
        """Return the writer of the donor's plain variables, which leaves the rank-local ones alone."""
        assert self._outer_loop_writer is not None
        if self._own_values is not None:
            self._own_values.keep_while_seeking(frame)
        return self._outer_loop_writer

    def on_loop_exited(self, site: LoopSite) -> None:
        self._fail(f"left its loop {site} before reaching the step of the running replicas")

    # -- called by the engine ------------------------------------------------------------------------------------------

    def on_explicit_start(self) -> None:
        """Ignore the program's own start step, because the running replicas are already at a later step."""

    def before_module(self, module: object) -> None:
        """Do nothing, because the model is restored last."""

    def before_recording(self) -> None:
        """Do nothing, because the model is restored last."""

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        """Restore the state at this training forward pass, if there is no call path to seek along."""
        if self._seeker is None and (is_in_loop or self._attachment.engine.objects.optimizers):
            with self._handle_errors():
                self._end_setup(frame)
                self._on_restore_point(frame, arguments, None)

    def on_step_in_loop(self) -> None:
        self._fail("ran an optimizer step before reaching the training loop that the other replicas are in")

    def on_program_end(self) -> None:
        message = "the joining replica exited before reaching the training loop that the other replicas are in"
        self._on_failure(ResumeError(message))

    # -- restoring the state -------------------------------------------------------------------------------------------

    def _end_setup(self, frame: FrameType) -> None:
        """Take the baseline, fetch the first donor state, and decide whether the local snapshot is usable."""
        engine = self._attachment.engine
        contents = self._attachment.contents
        local = self._local_snapshot
        engine.start_seeking()
        self._baseline = contents.take_baseline(frame)
        stateful_files.end_setup(self._attachment.outputs)
        record = None if self._variables is None else self._variables.store.read_record()

        self._join()
        captured = self._read_state()
        is_edited = self._is_update or contents.has_edited_source(captured.metadata.set_up)
        self._attachment.verifier.findings.is_edited = is_edited
        if local is not None and (local.step > captured.step or local.call_path.running != captured.call_path.running):
            local = None
        if self._variables is not None and record is not None and self._donor_state is not None:
            store = self._variables.store
            own_values = OwnValues(contents, record, store.read_counters(), local, store.rank)
            own_values.observe(captured)
            if not self._donor_state.is_complete:
                complete = self._donors.fetch_complete_state(is_needed=own_values.needs_complete_state_now)
                if complete is not None:
                    self._donor_state = complete
                    captured = self._read_state()
                    own_values.observe(captured)
            self._own_values = own_values

        self._outer_loop_writer = self._make_writer(
            captured, DonorRules(captured, contents, None, omitted=self._omitted_tensors)
        )
        if self._is_update:
            self._update = self._prepare_update(captured, self._outer_loop_writer)

        if local is not None:
            rules = LocalSnapshotRules(local, contents)
            writer = self._make_writer(local, rules)
            self._local_restore = writer, rules
            with self._sandbox.seek_to_end_after():
                places.copy_previous_outputs(
                    engine,
                    self._attachment.outputs,
                    writer.renames,
                    local.metadata.set_up.files,
                    contents.setup_metadata.files,
                )

    def _prepare_update(self, captured: SnapshotReader, writer: ProgramWriter) -> ProgramUpdate:
        """Prepare to apply the same new settings as the replicas that resume from their own snapshots."""
        attachment = self._attachment
        assert self._donor_state is not None
        attempt = ResumeAttempt(
            engine=attachment.engine,
            contents=attachment.contents,
            user_checkpoints=attachment.user_checkpoints,
            verifier=attachment.verifier,
            hashes=attachment.hashes,
            settings=self._settings,
            reporter=self._reporter,
            sandbox=self._sandbox,
            deferred_reads=DeferredReads(lambda: False, self._handle_errors),  # never installed
            captured=ArrivingSnapshot(
                self._donor_state.as_restored(), self._reporter.mark_progress, omitted_tensors=self._omitted_tensors
            ),
            writer_class=ProgramWriter,
            resharding=None,
            resize_rules=None,
            is_snapshot_shared=True,
        )
        changes = self._setup_changes(captured, attachment.user_checkpoints.variables_before_load)
        # The other differences, such as the rank, are those between two replicas.
        edited = [diff for diff in writer.setup_differences if changes.is_edited(diff.path, diff.saved, diff.live)]
        schedules = HyperparameterUpdater(attachment.engine.objects, self._baseline.objects)
        return ProgramUpdate(attempt, changes, edited, schedules, 0)

    def _setup_changes(
        self, captured: SnapshotReader, before_load: Collection[tuple[str, object]] | None
    ) -> SetupChanges:
        live_setup = self._attachment.contents.setup_metadata
        changes = SetupChanges(captured.metadata.set_up, live_setup, before_load, is_new_job=False)
        if self._is_update:
            return replace(changes, edit=read_edit(changes))
        return changes

    @property
    def _omitted_tensors(self) -> Collection[str]:
        """The names of the tensors that the latest donor state omits, because it only carries variables."""
        return () if self._donor_state is None else self._donor_state.lacking

    def _read_state(self) -> SnapshotReader:
        """Return a reader for the latest donor state, or for the local snapshot if there is no donor.

        Restarts the worker if that state was captured in a different loop from the one being sought.
        """
        if self._donor_state is not None:
            captured = SnapshotReader(self._donor_state.as_restored(), self._donor_state.lacking)
        else:
            assert self._stored is not None
            captured = SnapshotReader(self._stored)
        if list(captured.call_path.running) != list(self._call_path.running):
            self._donors.restart_worker(captured.call_path)
        return captured

    def _make_writer(self, captured: SnapshotReader, rules: CrossRankRules) -> ProgramWriter:
        attachment = self._attachment
        before_load = None
        if isinstance(rules, LocalSnapshotRules):
            before_load = attachment.user_checkpoints.variables_before_load
        changes = self._setup_changes(captured, before_load)
        return ProgramWriter(
            attachment.engine, captured, attachment.contents, self._baseline, changes, attachment.verifier, rules
        )

    def _on_restore_point(self, frame: FrameType, arguments: ForwardArguments | None, loop: SourceLoop | None) -> None:
        """Restore the local snapshot, apply donor states until one is complete, and then start training."""
        contents = self._attachment.contents
        boundary = StepBoundary(self._attachment, frame, arguments)
        if self._seeker is not None:
            self._seeker.stop()
        self._sandbox.end()
        assert self._outer_loop_writer is not None
        self._outer_loop_writer.release()
        self._outer_loop_writer = None
        self._donors.end_setup()

        own_values = self._own_values
        batches = FetchedBatches(
            contents.walk(scopes(frame) | contents.registered_roots() | {ARGUMENTS_ROOT: arguments}),
            contents.passes,
            own_values.on_restore_point(frame) if own_values is not None else (),
        )
        local_step = self._restore_local_snapshot(batches, boundary, loop)
        self._local_restore = None
        if self._donor_state is None:  # no replica is training, and the local snapshot is the newest
            assert self._local_snapshot is not None and self._stored is not None
            self._start_participating(self._local_snapshot, self._stored, time.perf_counter(), boundary)
            return

        if local_step and not self._donor_state.is_complete:  # the donor has advanced during the local restore
            self._donor_state = self._donors.fetch_next_state(None)
        step = local_step
        while True:
            start_s = time.perf_counter()
            donor_state = self._donor_state
            if donor_state.is_complete and loop is not None and self._take_own_item(batches, step, boundary, loop):
                step = donor_state.step
            captured = self._read_state()
            self._apply_donor_state(captured, batches, step, boundary, loop, is_complete=donor_state.is_complete)
            if donor_state.is_complete:
                break
            step = captured.step
            self._donor_state = self._donors.fetch_next_state(time.perf_counter() - start_s)

        self._finish_own_values(captured, frame)
        if self._update is not None:
            self._update.apply(frame)
            self._update = None
        self._start_participating(captured, donor_state.as_restored(), start_s, boundary)

    def _apply_donor_state(
        self,
        captured: SnapshotReader,
        batches: FetchedBatches,
        step: int,
        boundary: StepBoundary,
        loop: SourceLoop | None,
        *,
        is_complete: bool,
    ) -> None:
        """Write a donor's state into the program, whose variables are at ``step``. See ``_restore_state``."""
        own_nodes: set[int] = set()
        if (own_values := self._own_values) is not None:
            own_values.observe(captured)
            if own_values.has_missed_prologue:
                self._donors.restart_worker(captured.call_path)
            own_values.assign_recorded(boundary.frame)
            own_nodes = own_values.keep_own(captured, boundary.frame)
        rules = DonorRules(
            captured,
            self._attachment.contents,
            batches,
            steps_ahead=captured.step - step,
            own_nodes=own_nodes,
            own_counts=None if own_values is None or self._uneven_batches_message else own_values.batch_counts,
            omitted=self._omitted_tensors,
        )
        self._restore_state(
            captured, rules, self._make_writer(captured, rules), boundary, loop, is_complete=is_complete
        )

    def _take_own_item(self, batches: FetchedBatches, step: int, boundary: StepBoundary, loop: SourceLoop) -> bool:
        """Give the loop this rank's item of the donor's step, if it needs one. Return whether it has got one."""
        own_values = self._own_values
        if own_values is None or not loop.target_names or not own_values.has_own_items(boundary.frame, loop):
            return False
        captured = self._read_state()
        if captured.call_path.exit or not rewind_loop(captured.graph, boundary.frame):
            return False
        self._apply_donor_state(captured, batches, step, boundary, loop, is_complete=False)
        own_values.take_own_item(boundary.frame, loop)
        return True

    def _finish_own_values(self, donor: SnapshotReader, frame: FrameType) -> None:
        """Complete this rank's own values. Raises ResumeError if it would train on wrong samples."""
        own_values, self._own_values = self._own_values, None
        if own_values is None or self._variables is None:
            return
        if own_values.lost_state:
            self._attachment.verifier.findings.differences.append(own_values.lost_state)
        lacking = own_values.finish(frame, donor.step)
        if lacking and not donor.call_path.exit:
            problem = (
                f"this rank's value of {join_truncated(lacking)} at step {donor.step} is lost, and cannot be computed"
                " again"
            )
            if self._variables.requires_own_samples:
                raise ResumeError(
                    f"{problem}. Compute it from the epoch at the top of the outermost loop, or set recovery.accept to"
                    " any to train on with an older value"
                )
            self._attachment.verifier.findings.differences.append(problem)
        self._variables.continue_history(own_values.history(), frame)

    def _restore_local_snapshot(self, batches: FetchedBatches, boundary: StepBoundary, loop: SourceLoop | None) -> int:
        """Restore this slot's snapshot if it is usable. Return its step, or 0 if nothing was restored."""
        if self._local_restore is None or self._local_snapshot is None:
            return 0
        writer, rules = self._local_restore
        rules.fetched_batches = batches if self._donor_state is not None else ()
        if self._own_values is not None:
            rules.recomputed_nodes = self._own_values.keep_recomputed(self._local_snapshot.graph)
        self._restore_state(self._local_snapshot, rules, writer, boundary, loop, is_complete=True)
        return self._local_snapshot.step

    def _restore_state(
        self,
        captured: SnapshotReader,
        rules: CrossRankRules,
        writer: ProgramWriter,
        boundary: StepBoundary,
        loop: SourceLoop | None,
        *,
        is_complete: bool,
    ) -> None:
        """Write the local snapshot or one donor state into the program.

        Args:
            captured: The state to restore.
            rules: Decide which values keep this rank's current value.
            writer: Writes the variables of ``captured`` into the program.
            boundary: The restore point.
            loop: The innermost training loop, or None if the restore point is a forward pass.
            is_complete: Whether the state also contains the models and optimizers, in addition to the variables.
        """
        frame = boundary.frame
        arguments = boundary.arguments
        engine = self._attachment.engine
        contents = self._attachment.contents
        objects = self._attachment.engine.objects
        is_local = isinstance(rules, LocalSnapshotRules)
        findings = self._attachment.verifier.findings
        is_last = is_complete and (not is_local or self._donor_state is None)
        rng_restorers = [] if is_local else rules.save_rank_local_rng()

        if loop is not None and (problem := writer.fast_forward_loop(frame, loop)):
            findings.misfits.append(problem)
        written = writer.write(frame, arguments, move_iterators=True)
        if self._uneven_batches_message and writer.mover.length_ratio != 1:
            raise ResumeError(self._uneven_batches_message)

        live_objects = restore.find_targets(captured, written, objects, search_heap=True, is_matched=writer.is_matched)
        self._attachment.engine.dispatcher.on_new_model()
        if self._donor_state is not None and self._donor_state.is_live:  # the donor has already trained
            buckets.init_composable_ddp(root for root in live_objects["roots"] if root is not MISSING)
        problems: list[Reason] = []
        if is_complete:
            restore.load_state(
                captured, ProgramWriter, live_objects, contents, objects, tensors=writer.shards, problems=problems
            )
        if is_last:
            engine.loops.restore_ended_loops(captured.call_path.ended, written[ENDED_LOOPS_ROOT])
            for failure in problems:  # writing the variables may have restored what an object has failed to load
                if isinstance(failure, Finding) and failure.code == "partial_restore":
                    findings.unverified.append(failure)
                else:
                    findings.misfits.append(failure)
            findings.misfits.extend(rules.mover.lost_data)
            with rng.preserve_rng():
                self._restore_internals(captured, live_objects)
        if is_complete:
            with rng.preserve_rng():
                writer.check_objects(frame, arguments, with_loaders=is_last)

        for restore_rng in rng_restorers:
            restore_rng()
        writer.release()

    def _restore_internals(self, captured: SnapshotReader, live_objects: RestoreTargets) -> None:
        """Restore the frameworks' internal state, and adopt the donor's process group ids and bucket orders."""
        ddp_modules = self._donors.ddp_modules().values()
        if not self._resumes_together:  # replicas that resume together agree on the bucket order with a collective
            for root, states in zip(live_objects["roots"], captured.metadata.internals, strict=False):
                if root is MISSING:
                    continue
                for (_, module), state in zip(managed_modules(root), states, strict=False):
                    if isinstance(module, DistributedDataParallel) and module in ddp_modules:
                        is_agreed = state[1]  # ``state`` is ``[order, is_agreed]``, from ``Ddp.internals``
                        if not is_agreed:
                            state[0] = None
        load_framework_state(captured, live_objects)
        self._donors.adopt_groups()

    def _start_participating(
        self, captured: SnapshotReader, restored: RestoredSnapshot, start_s: float, boundary: StepBoundary
    ) -> None:
        """Finish the heal: switch to the quorum's process groups, report the restore, and start training.

        Args:
            captured: The last state that was restored.
            restored: The snapshot behind ``captured``, whose source and size are reported.
            start_s: The ``time.perf_counter()`` value from which the reported duration is measured.
            boundary: The restore point.
        """
        engine = self._attachment.engine
        contents = self._attachment.contents
        verifier = self._attachment.verifier
        changes = list(captured.metadata.changes or ())

        # Check only after the first step, which may still change the structure. The donor may have different hooks.
        def check_structure() -> None:
            verifier.findings.faults.extend(contents.structure.differences(changes, None, has_new_settings=True))
            verifier.before_step()

        if boundary.arguments is not None:
            unsought = captured.metadata.unsought
            has_position = leaves_position_in_frame(engine.loops.inspect_stack(boundary.frame).problem)
            if unsought and not has_position:
                verifier.findings.differences.append(unsought)
            else:
                verifier.findings.unverified.append(unsought or Finding("loop_not_found"))
        verifier.findings.unverified += exactness_findings(engine.objects.roots)
        verifier.call_after_step(check_structure)

        duration_ms = (time.perf_counter() - start_s) * 1000
        self._reporter.report_restored(captured.step, restored.source, restored.bytes, duration_ms)
        engine.notes.evaluation_steps = captured.metadata.notes.evaluation_steps
        donor_weights = captured.metadata.notes.donor_weights
        if donor_weights and donor_weights == resolve_hash(contents.fingerprint()):
            verifier.findings.matched = "weights"
        if captured is self._local_snapshot:
            verifier.load_expected(0, captured.next_batch_hash)
        verifier.on_restored(captured.step, contents.fingerprint(with_buffers=True))
        verifier.before_step()
        places.record_loop_start(engine)
        local = self._local_snapshot
        is_on_new_host = local is None or local.metadata.set_up.node != contents.setup_metadata.node
        repeated_file_ops.install(engine, is_on_new_host=is_on_new_host)

        contents.passes.drop_batches()
        self._donor_state = None
        self._local_snapshot = None
        self._stored = None
        self._baseline = None
        self._seeker = None

        optimizer_ids = [optimizer_id for optimizer_id, _, _ in engine.objects.optimizers.entries()]
        engine.set_resume_step(captured.step)
        engine.set_eval_is_training(enabled=captured.metadata.evaluation_counts)
        stepped_ids = [optimizer_ids[index] for index in captured.metadata.stepped if 0 <= index < len(optimizer_ids)]
        self._donors.start_participating()
        engine.start_training(captured.step, stepped_ids)
