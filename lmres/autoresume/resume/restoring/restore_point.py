"""Restore a snapshot into a program that has reached the restore point, and check the result.

If a part other than the models fails, it is named in the verifier's findings, and the policy decides whether the run
may continue.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from types import FrameType
from typing import Any

from lmres.adapters.capture import rng
from lmres.adapters.loaders.mover import LoaderRestorer
from lmres.adapters.runtime import device_waits
from lmres.adapters.schema.findings import Finding, Reason
from lmres.adapters.schema.metadata import BASELINE_GRAPH, GRAPH
from lmres.adapters.schema.structure import WarmupRange
from lmres.adapters.snapshots.restoring import RestoreTargets, load_framework_state, stepped_optimizer_numbers
from lmres.adapters.spi.registry import exactness_findings
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.adapters.variables.scopes import scopes
from lmres.adapters.verification import ranks
from lmres.adapters.verification.verifier import join_findings
from lmres.autoresume.program import hyperparameters
from lmres.autoresume.program.call_path import leaves_position_in_frame
from lmres.autoresume.resume.attempt import VARIABLES_LABEL, ResumeAttempt, VariableWriter
from lmres.autoresume.resume.comparing.setup_changes import SetupChanges
from lmres.autoresume.resume.other_ranks import resizing
from lmres.autoresume.resume.restoring import loop_position, restore
from lmres.autoresume.resume.updating.update import ProgramUpdate
from lmres.autoresume.snapshots import stop_cause
from lmres.autoresume.snapshots.contents import ENDED_LOOPS_ROOT
from lmres.errors import ReshardRefused, ResumeError
from lmres.system.log_output import write_log_line


class RestorePoint:
    """Runs the stages of a restore in order. It is created once per attempt, at the end of the setup.

    Args:
        attempt: The current resume attempt.
        writer: Writes the program's variables. None if no writer could be created.
        changes: Classifies the differences from the captured setup.
        schedules: Applies changed settings to the optimizers and schedulers that the setup has built.
        user_checkpoint_step: The step of the user checkpoint that the program has loaded, or 0.
        update: Applies the changed settings instead, if this is the first resume after ``lmres update``.
    """

    def __init__(
        self,
        attempt: ResumeAttempt,
        writer: VariableWriter | None,
        changes: SetupChanges,
        schedules: hyperparameters.HyperparameterUpdater,
        user_checkpoint_step: int,
        update: ProgramUpdate | None = None,
    ) -> None:
        self.writer = writer or VariableWriter(attempt.captured, LoaderRestorer(attempt.contents.passes, []))
        self.user_checkpoint_step = user_checkpoint_step
        self._attempt = attempt
        self._changes = changes
        self._schedules = schedules
        self._update = update
        self._has_variables = writer is not None
        self._saved_stop_flags: stop_cause.ValuesByVariable | None = None

    def save_stop_flags(self, frame: FrameType) -> None:
        """Save this process's stop flags and timers if the previous job stopped itself at a time limit.

        Call this before each write of the variables. Only the first call saves anything.
        """
        if self._saved_stop_flags is not None:
            return
        stop = self._attempt.stop
        if stop.cause == "clock":
            walk = self._attempt.contents.walk(scopes(frame))
            self._saved_stop_flags = stop_cause.copy_scalars(walk, stop.names)

    def restore_stop_flags(self, frame: FrameType) -> None:
        """Put back the values from ``save_stop_flags`` after a write, because any loop may test them."""
        if self._saved_stop_flags is not None:
            walk = self._attempt.contents.walk(scopes(frame))
            stop_cause.reset_scalars(walk, self._attempt.stop.names, self._saved_stop_flags)

    def restore_models(
        self, written: Mapping[str, object], problems: list[Reason], *, search_heap: bool
    ) -> RestoreTargets:
        """Restore the models, optimizers, schedulers and scalers, and return them. See ``restore.find_targets``."""
        attempt = self._attempt
        captured = attempt.captured
        objects = attempt.engine.objects
        resharding = attempt.resharding
        targets = restore.find_targets(
            captured,
            written,
            objects,
            search_heap=search_heap,
            may_unwrap=resharding is not None,
            is_matched=self.writer.is_matched,
        )

        shards = self.writer.shards
        overwritten = attempt.deferred_reads.before_overwrite
        restore.load_state(
            captured,
            attempt.writer_class,
            targets,
            attempt.contents,
            objects,
            shards,
            problems,
            resharding,
            overwritten,
        )
        attempt.deferred_reads.end()
        return targets

    def restore(
        self, frame: FrameType, arguments: ForwardArguments | None, *, move_iterators: bool, has_warmup: bool
    ) -> list[int]:
        """Restore the variables and the training objects, and record the findings for the verifier.

        Args:
            frame: The program's innermost frame.
            arguments: The arguments of the forward pass that is starting, or None at a loop head.
            move_iterators: Whether to move the program's iterators to their captured positions.
            has_warmup: Whether warm-up iterations were enabled for this attempt.

        Returns:
            The numbers of the optimizers that took part in the restored step.
        """
        attempt = self._attempt
        writer = self.writer
        engine = attempt.engine
        findings = attempt.verifier.findings

        if attempt.resize_rules is not None:
            rng_restorers = attempt.resize_rules.save_rank_local_rng()
        else:
            rng_restorers = writer.save_rank_local_rng()
        self.save_stop_flags(frame)
        writer.mover.is_same_program = not findings.is_edited
        device_waits.wait_for_all_streams()  # the warm-up iteration may still write to what is restored now

        findings.has_same_first_batch = attempt.contents.first_batch.is_unchanged()
        problems: list[Reason] = []
        written = self._write_variables(frame, arguments, move_iterators=move_iterators)
        targets = self.restore_models(written, problems, search_heap=True)
        for problem in problems:
            # If loading an object's state failed, writing the variables may still have restored the same values.
            if isinstance(problem, Finding) and problem.code == "partial_restore":
                findings.unverified.append(problem)
            else:
                findings.misfits.append(problem)

        with rng.preserve_rng():
            with attempt.best_effort(VARIABLES_LABEL):
                writer.write_optimizer_states(frame, arguments, targets["optimizers"])
            with attempt.best_effort("the training framework's state"):
                load_framework_state(attempt.captured, targets)
                for hook in engine.hooks.restored:
                    hook()
            with attempt.best_effort(VARIABLES_LABEL):
                engine.guarded(functools.partial(writer.check, frame, arguments, move_iterators=move_iterators))
            with attempt.best_effort("the model structure"):
                self._check_structure(frame, has_warmup=has_warmup)
            with attempt.best_effort("the new settings", required=self._update is not None):
                if self._update is None:
                    engine.guarded(self._apply_new_settings)
                else:
                    self._update.apply(frame)
                self.restore_stop_flags(frame)
        if arguments is not None and move_iterators:
            self._require_loop_position(frame, has_variables=self._has_variables and bool(written))
        for restore_rng in rng_restorers:
            restore_rng()
        self._record_findings(frame, skipped_seek=arguments is not None and move_iterators)

        return stepped_optimizer_numbers(writer.stepped_optimizers, targets, engine.objects)

    def _write_variables(
        self, frame: FrameType, arguments: ForwardArguments | None, *, move_iterators: bool
    ) -> Mapping[str, object]:
        attempt = self._attempt
        written: dict[str, Any] = {}
        with attempt.best_effort(VARIABLES_LABEL, required=True):
            if arguments is None and move_iterators:
                self.writer.reread_sources(frame, self.user_checkpoint_step, attempt.reporter.mark_progress)

            # Moving data loaders can be slow. Only the last fallback has a time limit, because no attempt follows it.
            write = functools.partial(self.writer.write, frame, arguments, move_iterators=move_iterators)
            if self.writer.HAS_FALLBACK and attempt.settings.direct:
                written = dict(attempt.engine.guarded(write))
            else:
                written = dict(write())
            attempt.engine.loops.restore_ended_loops(attempt.captured.call_path.ended, written[ENDED_LOOPS_ROOT])
        return written

    def _require_loop_position(self, frame: FrameType, *, has_variables: bool) -> None:
        """Raise ``ResumeError`` if a restore at a forward pass has not brought back the position of a captured loop."""
        attempt = self._attempt
        captured = attempt.captured
        running = captured.call_path.running
        if not running:
            return
        has_position = has_variables and loop_position.runs_loop_functions(frame, running)
        if has_position and attempt.resize_rules is None:  # a new world size changes the positions
            has_position = self.writer.has_same_iterators(frame)
        if not has_position:
            raise ResumeError(
                f"the position in the loop {running[-1]} could not be restored, so the program would train its"
                f" {captured.step} steps again on the restored weights"
            )

    def _has_written_position(self, frame: FrameType) -> bool:
        """Return whether a loop that cannot be sought has got its captured position with the variables."""
        is_in_frames = leaves_position_in_frame(self._attempt.engine.loops.inspect_stack(frame).problem)
        return is_in_frames and self.writer.has_same_iterators(frame)

    def _check_structure(self, frame: FrameType, *, has_warmup: bool) -> None:
        """Record a fault for each difference from the captured model structure, and resume tracking its changes."""
        attempt = self._attempt
        captured = attempt.captured
        changes = captured.metadata.changes
        if changes is None:
            return

        may_differ = attempt.resize_rules is not None or not self._has_variables or self.writer.has_new_settings
        may_differ |= self._update is not None
        faults = attempt.contents.structure_differences(changes, frame, has_new_settings=may_differ)
        attempt.verifier.findings.faults.extend(faults)
        attempt.hashes.retry_hints.record(other_structure=bool(faults) and has_warmup)

        step_range = WarmupRange(
            captured.step, captured.call_path, captured.read_blob(GRAPH), captured.read_blob(BASELINE_GRAPH), changes
        )
        attempt.contents.structure.continue_from(step_range)

    def _apply_new_settings(self) -> None:
        """Apply changed optimizer and scheduler settings, and a changed epoch length, to the restored state."""
        attempt = self._attempt
        if self._changes.has_comparable_settings:
            changed_settings = hyperparameters.diff_settings(
                attempt.captured.metadata.set_up.built, attempt.contents.setup_metadata.built
            )
        else:
            changed_settings = []

        regrouped = self._schedules.regroup(attempt.captured.group_counts) if changed_settings else []
        applied = [change for change in changed_settings if hyperparameters.owner_name(change) in regrouped]
        attempt.verifier.findings.equivalences.extend(map(str, applied))
        changed_settings = [change for change in changed_settings if change not in applied]

        progress = attempt.resize_rules.progress if attempt.resize_rules is not None else None
        if attempt.resharding is None:
            attempt.verifier.findings.equivalences.extend(map(str, changed_settings))
        elif ranks.is_primary():
            report = resizing.make_resize_report(attempt.resharding, progress, attempt.engine.objects, changed_settings)
            attempt.verifier.call_after_step(report)

        if progress is not None and progress.epoch_change is not None:
            self._schedules.apply(changed_settings, progress.epoch_change, is_total_rescaled=progress.has_total)
        elif changed_settings or (attempt.settings.is_new_job and self.writer.has_new_settings):
            self._schedules.apply(changed_settings, hyperparameters.EpochChange(1, self.writer.mover.length_ratio))

    def _record_findings(self, frame: FrameType, *, skipped_seek: bool) -> None:
        """Record the remaining reasons why the resume may not be exact, and log the blocked side effects."""
        attempt = self._attempt
        metadata = attempt.captured.metadata
        findings = attempt.verifier.findings
        environment_changes = findings.environment_changes

        if attempt.resharding is not None:
            change = attempt.resharding.change_text
            if findings.differences and attempt.verifier.accept != "any":  # the old number of ranks loses nothing
                raise ReshardRefused(f"{change}, and {join_findings(findings.differences)}")
            findings.equivalences.insert(0, f"{change}, so the global batch and the data order may differ")
        if skipped_seek and metadata.unsought and not self._has_written_position(frame):
            findings.differences.append(metadata.unsought)
        elif skipped_seek:  # the loops have got their positions back
            findings.unverified.append(metadata.unsought or Finding("loop_not_found"))
            findings.may_have_stale_batch = bool(attempt.captured.call_path.running) and not metadata.unsought
        findings.unverified += exactness_findings(attempt.engine.objects.roots)
        if attempt.engine.protection.refusal_reason:
            findings.unverified.append(Finding("quoted", (attempt.engine.protection.refusal_reason,)))

        if attempt.contents.has_edited_source(metadata.set_up):
            environment_changes.append("source")
        if metadata.set_up.machine != attempt.contents.setup_metadata.machine:
            environment_changes.append("machine")
            if findings.host_change and metadata.set_up.machine:
                findings.machine_change = _describe_machine(
                    metadata.set_up.machine, attempt.contents.setup_metadata.machine
                )

        mover = self.writer.mover
        findings.misfits.extend(mover.lost_data)
        findings.unverified.extend(mover.other_data)
        findings.has_other_last_batches = bool(mover.other_data)
        # No batch has followed a snapshot from the loop's exit, so only earlier batches can be compared.
        if mover.has_same_batches or (attempt.captured.call_path.exit and findings.has_same_first_batch):
            findings.matched = "batches"

        if attempt.sandbox.blocked_effects:
            write_log_line(
                "lmres: side effects that were not repeated during a resume:"
                f" {join_findings(attempt.sandbox.blocked_effects)}"
            )


def _describe_machine(old: str, new: str | None) -> str:
    """Name the properties in which two results of ``machine.signature`` differ."""
    old_parts = old.split(", ")
    new_parts = (new or "").split(", ")
    added = ", ".join(part for part in new_parts if part not in old_parts)
    removed = ", ".join(part for part in old_parts if part not in new_parts)
    return f"the processor or a library differs ({added} instead of {removed})"
