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
        if self._own_flags is None and (stop := self._attempt.stop).cause == "clock":
            self._own_flags = self_stop.small_values(self._attempt.contents.walk(scopes(frame)), stop.names)

    def put_back_own_flags(self, frame: FrameType) -> None:
        """Undo a write for the flags and clocks that ``keep_own_flags`` has kept. Any loop may test them."""
        if self._own_flags is not None:
            self_stop.refresh(self._attempt.contents.walk(scopes(frame)), self._attempt.stop.names, self._own_flags)

    def put_models(self, written: Mapping[str, object], left_out: list[str], *, searches: bool) -> restore.Found:
        """Restore the models, optimizers, schedulers and scalers, and return them. See ``restore.counterparts``."""
        attempt = self._attempt
        captured = self._attempt.captured
        objects = self._attempt.engine.objects
        is_taken = self.writer.has_taken
        resharding = attempt.resharding
        found = restore.counterparts(
            captured, written, objects, searches=searches, may_unwrap=resharding is not None, is_taken=is_taken
        )
        shards = self.writer.shards
        overwritten = attempt.unread.overwritten
        restore.put(captured, found, attempt.contents, objects, shards, left_out, resharding, overwritten)
        attempt.unread.end()
        return found

    def restore(self, frame: FrameType, arguments: Arguments | None, *, moves: bool, has_rounds: bool) -> list[int]:
        """Restore everything, and return the numbers of the optimizers that have made the restored step.

        ``has_rounds``: this attempt was to run rounds for what they build. See ``VariableWriter.write`` for the rest.
        """
        attempt = self._attempt
        writer = self.writer
        engine = attempt.engine
        findings = attempt.proof.findings
        own_generators = (attempt.old_rank or writer).own_generators()
        self.keep_own_flags(frame)
        device_waits.wait_for_all_streams()  # the warm-up iteration may still write to what is restored now
        left_out: list[str] = []
        found = self.put_models(self._write(frame, arguments, moves=moves), left_out, searches=True)
        for each in left_out:  # if a load has failed, the variables may have brought the same values
            (findings.unseen if each.startswith(IN_PART) else findings.differences).append(each)
        with rng.kept_rng():
            with attempt.part(VARIABLES):
                writer.write_states(frame, arguments, found["optimizers"])
            with attempt.part("the state of a framework"):
                restore.put_internals(attempt.captured, found)
                for hook in engine.hooks.restored:
                    hook()
            with attempt.part(VARIABLES):
                engine.guarded(functools.partial(writer.check, frame, arguments, moves=moves))
            with attempt.part("the structure"):
                self._check_structure(frame, has_rounds=has_rounds)
            with attempt.part("the new settings"):
                engine.guarded(self._tune)
                self.put_back_own_flags(frame)
        for put_back in own_generators:
            put_back()
        self._note_findings(is_unsought=arguments is not None and moves)
        numbers = {id(each): number for number, _, each in engine.objects.optimizers.all()}
        stepped = [numbers.get(id(found["optimizers"][at]), 0) for at in writer.stepped if at >= 0]
        # If the program has dropped them since, 0 stands for them. No optimizer has that number.
        return [0] if writer.stepped and not stepped else stepped

    def _write(self, frame: FrameType, arguments: Arguments | None, *, moves: bool) -> Mapping[str, object]:
        attempt = self._attempt
        written: dict[str, Any] = {}
        with attempt.part(VARIABLES, is_needed=True):
            if arguments is None and moves:
                self.writer.read_again(frame, self.own_step, attempt.report.alive)
            # Loaders may take long to move. Only the last of several ways is cut short, since no other one follows.
            write = functools.partial(self.writer.write, frame, arguments, moves=moves)
            is_limited = self.writer.HAS_OTHER_WAYS and attempt.settings.direct
            written = dict(attempt.engine.guarded(write) if is_limited else write())
            attempt.engine.loops.recall(attempt.captured.route.ended, written[LEFT])
        return written

    def _check_structure(self, frame: FrameType, *, has_rounds: bool) -> None:
        attempt = self._attempt
        captured = self._attempt.captured
        if (changes := captured.notes.changes) is None:
            return
        may_differ = attempt.old_rank is not None or not self._has_variables or self.writer.has_new_settings
        faults = attempt.contents.other_structure(changes, frame, has_new_settings=may_differ)
        attempt.proof.findings.faults.extend(faults)
        attempt.hashes.lessons.keep(other_structure=bool(faults) and has_rounds)
        graphs = captured.note(GRAPH), captured.note(FIRST_GRAPH)
        attempt.contents.structure.go_on(Stretch(captured.step, captured.route, *graphs, changes))

    def _tune(self) -> None:
        """Let new settings of optimizers and schedulers take effect, and a new length of the epoch."""
        attempt = self._attempt
        # After a load of the program's own checkpoint, the settings may follow from its first step.
        is_known = attempt.own.before_load is None or attempt.settings.is_new_job
        if is_known:
            built = tuning.changes(attempt.captured.notes.set_up.built, attempt.contents.set_up.built)
        else:
            built = []
        progress = attempt.old_rank.progress if attempt.old_rank is not None else None
        if attempt.resharding is None:
            attempt.proof.findings.differences.extend(map(str, built))
        elif ranks.decides():
            report = resizing.report_later(attempt.resharding, progress, attempt.engine.objects, built)
            attempt.proof.call_after_step(report)
        if progress is not None and progress.stretch is not None:
            self._schedules.apply(built, progress.stretch, has_total=progress.has_total)
        elif built or (attempt.settings.is_new_job and self.writer.has_new_settings):
            self._schedules.apply(built, tuning.EpochChange(1, self.writer.mover.stretch))

    def _note_findings(self, *, is_unsought: bool) -> None:
        attempt = self._attempt
        notes = self._attempt.captured.notes
        differences = attempt.proof.findings.differences
        excuses = attempt.proof.findings.excuses
        if attempt.resharding is not None:
            differences.insert(0, f"{attempt.resharding.change}, so the global batch and the data order may differ")
        if is_unsought:
            differences.append(
                notes.unsought or "the program's loop was not found, so the state was restored at its first forward"
            )
        differences += misfits(attempt.engine.objects.roots, "exactness", "position")
        if attempt.engine.refused:
            differences.append(attempt.engine.refused)
        if attempt.contents.has_edited_source(notes.set_up):
            excuses.append("source")
        if notes.set_up.machine != attempt.contents.set_up.machine:
            excuses.append("machine")
        if attempt.sandbox.refused:
            say(f"lmres: not repeated during a resume: {sentence(attempt.sandbox.refused)}")
