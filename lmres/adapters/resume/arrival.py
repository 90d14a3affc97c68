"""Restore a snapshot into a program that has arrived at its place, and check the result.

Only the models are needed. Each other part that fails costs the level ``exact``, and is named in the findings.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from types import FrameType
from typing import Any

from lmres.adapters.capture import rng
from lmres.adapters.capture.restore import IN_PART
from lmres.adapters.program import tuning
from lmres.adapters.program.engine import Arguments
from lmres.adapters.program.loaders.mover import Mover
from lmres.adapters.program.structure import Stretch
from lmres.adapters.proof import ranks
from lmres.adapters.proof.proof import sentence
from lmres.adapters.resume import resizing, restore
from lmres.adapters.resume.attempt import VARIABLES, ResumeAttempt, VariableWriter
from lmres.adapters.runtime import device_waits
from lmres.adapters.snapshots import self_stop
from lmres.adapters.snapshots.captured import FIRST_GRAPH, GRAPH
from lmres.adapters.snapshots.contents import LEFT
from lmres.adapters.spi.registry import misfits
from lmres.adapters.variables.scopes import scopes
from lmres.system.log_output import say


class Arrival:
    """The restore of one attempt. Create it at the end of the set-up, which has built ``schedules``.

    ``writer``: None if it could not be made. ``own_step``: that of the checkpoint which the program has loaded, or 0.
    """

    def __init__(
        self, attempt: ResumeAttempt, writer: VariableWriter | None, schedules: tuning.Tuning, own_step: int
    ) -> None:
        self.writer = writer or VariableWriter(attempt.captured, Mover(attempt.contents.passes, []))
        self.own_step = own_step
        self._attempt = attempt
        self._schedules = schedules
        self._has_variables = writer is not None
        self._own_flags: self_stop.Places | None = None

    def keep_own_flags(self, frame: FrameType) -> None:
        """Keep this process's flags and clocks if a clock has stopped the earlier job. Call it before each write."""
        if self._own_flags is not None:
            return
        stop = self._attempt.stop
        if stop.cause == "clock":
            walk = self._attempt.contents.walk(scopes(frame))
            self._own_flags = self_stop.small_values(walk, stop.names)

    def put_back_own_flags(self, frame: FrameType) -> None:
        """Undo a write for the flags and clocks that ``keep_own_flags`` has kept. Any loop may test them."""
        if self._own_flags is not None:
            walk = self._attempt.contents.walk(scopes(frame))
            self_stop.refresh(walk, self._attempt.stop.names, self._own_flags)

    def put_models(self, written: Mapping[str, object], left_out: list[str], *, searches: bool) -> restore.Found:
        """Restore the models, optimizers, schedulers and scalers, and return them. See ``restore.counterparts``."""
        attempt = self._attempt
        captured = attempt.captured
        objects = attempt.engine.objects
        resharding = attempt.resharding
        targets = restore.counterparts(
            captured,
            written,
            objects,
            searches=searches,
            may_unwrap=resharding is not None,
            is_taken=self.writer.has_taken,
        )

        shards = self.writer.shards
        overwritten = attempt.unread.overwritten
        restore.put(captured, targets, attempt.contents, objects, shards, left_out, resharding, overwritten)
        attempt.unread.end()
        return targets

    def restore(self, frame: FrameType, arguments: Arguments | None, *, moves: bool, has_rounds: bool) -> list[int]:
        """Restore everything, and return the numbers of the optimizers that have made the restored step.

        ``has_rounds``: this attempt was to run rounds for what they build. See ``VariableWriter.write`` for the rest.
        """
        attempt = self._attempt
        writer = self.writer
        engine = attempt.engine
        findings = attempt.proof.findings

        if attempt.old_rank is not None:
            rng_restorers = attempt.old_rank.own_generators()
        else:
            rng_restorers = writer.own_generators()
        self.keep_own_flags(frame)
        device_waits.wait_for_all_streams()  # the warm-up iteration may still write to what is restored now

        problems: list[str] = []
        targets = self.put_models(self._write(frame, arguments, moves=moves), problems, searches=True)
        for problem in problems:
            if problem.startswith(IN_PART):  # if a load has failed, the variables may have brought the same values
                findings.unseen.append(problem)
            else:
                findings.differences.append(problem)

        with rng.kept_rng():
            with attempt.part(VARIABLES):
                writer.write_states(frame, arguments, targets["optimizers"])
            with attempt.part("the training framework's state"):
                restore.put_internals(attempt.captured, targets)
                for hook in engine.hooks.restored:
                    hook()
            with attempt.part(VARIABLES):
                engine.guarded(functools.partial(writer.check, frame, arguments, moves=moves))
            with attempt.part("the model structure"):
                self._check_structure(frame, has_rounds=has_rounds)
            with attempt.part("the new settings"):
                engine.guarded(self._tune)
                self.put_back_own_flags(frame)
        for restore_rng in rng_restorers:
            restore_rng()
        self._note_findings(is_unsought=arguments is not None and moves)

        optimizer_numbers = {id(optimizer): number for number, _, optimizer in engine.objects.optimizers.all()}
        stepped = [optimizer_numbers.get(id(targets["optimizers"][index]), 0) for index in writer.stepped if index >= 0]
        if writer.stepped and not stepped:
            # If the program has dropped them since, 0 stands for them. No optimizer has that number.
            return [0]
        return stepped

    def _write(self, frame: FrameType, arguments: Arguments | None, *, moves: bool) -> Mapping[str, object]:
        attempt = self._attempt
        written: dict[str, Any] = {}
        with attempt.part(VARIABLES, is_needed=True):
            if arguments is None and moves:
                self.writer.read_again(frame, self.own_step, attempt.report.alive)

            # Loaders may take long to move. Only the last of several ways is cut short, since no other one follows.
            write = functools.partial(self.writer.write, frame, arguments, moves=moves)
            if self.writer.HAS_OTHER_WAYS and attempt.settings.direct:
                written = dict(attempt.engine.guarded(write))
            else:
                written = dict(write())
            attempt.engine.loops.recall(attempt.captured.route.ended, written[LEFT])
        return written

    def _check_structure(self, frame: FrameType, *, has_rounds: bool) -> None:
        attempt = self._attempt
        captured = attempt.captured
        changes = captured.notes.changes
        if changes is None:
            return

        may_differ = attempt.old_rank is not None or not self._has_variables or self.writer.has_new_settings
        faults = attempt.contents.other_structure(changes, frame, has_new_settings=may_differ)
        attempt.proof.findings.faults.extend(faults)
        attempt.hashes.lessons.keep(other_structure=bool(faults) and has_rounds)

        stretch = Stretch(captured.step, captured.route, captured.note(GRAPH), captured.note(FIRST_GRAPH), changes)
        attempt.contents.structure.go_on(stretch)

    def _tune(self) -> None:
        """Let new settings of optimizers and schedulers take effect, and a new length of the epoch."""
        attempt = self._attempt
        # After a load of the program's own checkpoint, the settings may follow from its first step.
        are_settings_comparable = attempt.own.before_load is None or attempt.settings.is_new_job
        if are_settings_comparable:
            changed_settings = tuning.changes(attempt.captured.notes.set_up.built, attempt.contents.set_up.built)
        else:
            changed_settings = []

        progress = attempt.old_rank.progress if attempt.old_rank is not None else None
        if attempt.resharding is None:
            attempt.proof.findings.differences.extend(map(str, changed_settings))
        elif ranks.decides():
            report = resizing.report_later(attempt.resharding, progress, attempt.engine.objects, changed_settings)
            attempt.proof.call_after_step(report)

        if progress is not None and progress.stretch is not None:
            self._schedules.apply(changed_settings, progress.stretch, has_total=progress.has_total)
        elif changed_settings or (attempt.settings.is_new_job and self.writer.has_new_settings):
            self._schedules.apply(changed_settings, tuning.EpochChange(1, self.writer.mover.stretch))

    def _note_findings(self, *, is_unsought: bool) -> None:
        attempt = self._attempt
        notes = attempt.captured.notes
        differences = attempt.proof.findings.differences
        excuses = attempt.proof.findings.excuses

        if attempt.resharding is not None:
            differences.insert(0, f"{attempt.resharding.change}, so the global batch and the data order may differ")
        if is_unsought:
            differences.append(
                notes.unsought or "the training loop was not found, so the state was restored at the first forward pass"
            )
        differences += misfits(attempt.engine.objects.roots, "exactness", "position")
        if attempt.engine.refused:
            differences.append(attempt.engine.refused)

        if attempt.contents.has_edited_source(notes.set_up):
            excuses.append("source")
        if notes.set_up.machine != attempt.contents.set_up.machine:
            excuses.append("machine")

        if attempt.sandbox.refused:
            say(f"lmres: side effects that were not repeated during a resume: {sentence(attempt.sandbox.refused)}")
