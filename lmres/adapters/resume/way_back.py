"""Bring a new process to the step of a captured state.

The ``Seeker`` leads the program to the captured head. At its first loop the set-up has ended: its values are compared
with those of the earlier one, and its outputs are completed. Then the rounds run that build something (``building``).
At the head of each outer loop the variables are written back. At the arrival the sources are read up to their places
and everything is written, and then all is walked again and compared with the capture.

An attempt that has failed leaves ``lessons``, and the next one takes another way: without the rounds if they were the
cause, and with all data read again if a loader was.

A state without a route is restored at the program's first training forward instead: that of a program that starts its
loop at the step by itself, or whose loop cannot be sought.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from types import FrameType
from typing import Any

import torch

from lmres.adapters.capture import rng
from lmres.adapters.capture.restore import IN_PART, OUT_OF_MEMORY
from lmres.adapters.resume import old_formats, own_checkpoint, ranks, resizing, restore, self_stop, tuning
from lmres.adapters.resume.building import Builder
from lmres.adapters.resume.captured import Captured
from lmres.adapters.resume.changes import Changes
from lmres.adapters.resume.contents import FIRST_GRAPH, GRAPH, LEFT, ProgramContents, states_of
from lmres.adapters.resume.engine import Arguments, ResumeEngine
from lmres.adapters.resume.evidence import Evidence
from lmres.adapters.resume.fence import Fence
from lmres.adapters.resume.lessons import READS_AGAIN, SKIPS_ROUNDS
from lmres.adapters.resume.loaders.passes import pass_of
from lmres.adapters.resume.old_formats import OldWriter
from lmres.adapters.resume.outputs import clearing, hiding, places, repeats
from lmres.adapters.resume.own_checkpoint import OwnCheckpoints
from lmres.adapters.resume.program_writer import ProgramWriter
from lmres.adapters.resume.route import Route, Site
from lmres.adapters.resume.seeker import Seeker
from lmres.adapters.resume.self_stop import Stop
from lmres.adapters.resume.settings import ResumeSettings
from lmres.adapters.resume.source import Loop
from lmres.adapters.resume.structure import Change, Stretch
from lmres.adapters.resume.unread import UnreadTensors
from lmres.adapters.resume.verdict import NO_ROUND, Verdict, sentence
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.spi.engine import NO_REPEAT
from lmres.adapters.spi.registry import misfits
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.scopes import scopes, stack
from lmres.adapters.variables.walk import Walk
from lmres.adapters.variables.write import TooShort
from lmres.errors import CaptureError, ResumeError, StateError, StateMismatch, VaultError
from lmres.system.file_times import dividing_time
from lmres.system.log_output import say
from lmres.system.torch_names import describe

Failure = ResumeError | StateError


class WayBack:
    """Create it before any code of the program runs. ``restored``: the vault's state. ``on_arrival`` is called when
    that is in place. ``fail`` ends the process with an error. Raises StateError and ReshardRefused."""

    def __init__(
        self,
        engine: ResumeEngine,
        contents: ProgramContents,
        own: OwnCheckpoints,
        verdict: Verdict,
        evidence: Evidence,
        settings: ResumeSettings,
        restored: Any,
        report: Reporter,
        *,
        on_arrival: Callable[[Any], None],
        fail: Callable[[Failure], None],
    ) -> None:
        self._engine, self._contents, self._own, self._verdict, self._evidence = (
            engine,
            contents,
            own,
            verdict,
            evidence,
        )
        self._settings, self._restored, self._report = settings, restored, report
        self._on_arrival, self._on_failure = on_arrival, fail
        self._writer: ProgramWriter | None = None
        self._builder: Builder | None = None
        self._own_checkpoint = 0
        """The step of the checkpoint that the program has loaded."""
        self._is_early_due = False
        self._fresh: self_stop.Places | None = None
        self.starts_by_itself = settings.resume == "env"
        """The program begins its loop at the step, so its iterators stay where they are."""
        report.loaded(restored.bytes)
        try:
            self._captured = captured = Captured(restored)
        except (CaptureError, KeyError) as error:
            raise StateError(f"the state of step {restored.step} cannot be read: {error}") from error
        self._resharding = resizing.resharding(captured, restored.other, settings, report) if restored.other else None
        is_borrowed = restored.source == "replica" and restored.origin < 0  # in quorum mode; no vault has given it
        self._shares_state = is_borrowed or bool(self._resharding and self._resharding.shares_donor)
        """Another rank continues from this state too."""
        self._other = None
        if self._resharding is not None and captured.has_graph:
            self._other = resizing.OldRank(captured, contents, self._resharding, verdict)
        self._fence = Fence(engine, lambda path: places.is_of_loop(engine, path))
        clearing.spare(engine, lambda: self._fence.is_in_set_up)
        with self._part("the notes of the state"):
            self._recall()
        self._hide_checkpoints()
        is_sought = not settings.direct and not self.starts_by_itself and bool(captured.route.running)
        route = captured.route if is_sought or captured.route.exit else Route((), ())  # no forward may follow an exit
        self._unread = UnreadTensors(lambda: self._seeker.sees_calls, self._failing)
        self._seeker = Seeker(route, self, self._fence, self._unread, is_loose=settings.failures > 0)
        self._seeker.after_refusal = self._replace_nothing
        own.before_save.append(self._fence.before_save)
        contents.passes.on_error = functools.partial(evidence.lessons.keep, other_data=True)
        if not settings.failures:  # else a late read may have been the failure
            own.before_save.append(lambda _: self._unread.read_all())
            self._fence.on_c_call = self._unread.at_c_call
            self._unread.install()
        with self._part("the program's loop"):
            if captured.has_graph:  # older states have a tracer of their own
                self._seeker.start()

    def _recall(self) -> None:
        engine, notes, now = self._engine, self._captured.notes, dividing_time()
        engine.recall(notes["learned"], [*notes["lost_times"], (notes.get("time", now), now)])
        engine.count_evaluations(counts=notes.get("evaluation_counts", False))
        engine.learned.pop(NO_REPEAT, None)
        if self._evidence.lessons.before.get("other_data"):
            engine.learned[READS_AGAIN] = True
        if not self._captured.has_graph:
            old_formats.prepare(self._captured, self._contents, moves=not self.starts_by_itself)
        if self._resharding is None:
            self._verdict.expect(notes.get("process", 0))
        if not self._shares_state:  # else it would draw another rank's numbers
            self._contents.initial_rng = self._captured.initial_rng
            rng.set_rng(rng.unpack(self._contents.initial_rng))

    def _hide_checkpoints(self) -> None:
        """Do so after the set-up has failed, until the resume has worked or the set-up has failed without them too."""
        lessons = self._evidence.lessons
        hides = lessons.before.get("hides")
        if self._settings.has_set_up_failed:
            lessons.keep(hides=(hides := hides is None))
        if hides and not self.starts_by_itself:
            hiding.Hiding(self._engine, lambda: self._fence.is_in_set_up)
            if os.environ.get("RANK", "0") == "0":
                say("lmres: the set-up has failed, so it now runs without the checkpoints that the loop has written")

    @contextlib.contextmanager
    def _part(self, what: str, *, is_needed: bool = False) -> Iterator[None]:
        """Go on without a part that fails. But the next attempt may have more memory, or reach other ranks' shards.
        ``is_needed``: the loop would begin again without this part, so only the last attempt goes on."""
        try:
            yield
        except Exception as error:
            pass_on(error)
            if isinstance(error, (*OUT_OF_MEMORY, VaultError, ResumeError, TooShort)) or (
                is_needed and self._captured.has_graph and not self._settings.direct
            ):
                raise
            self._verdict.differences.append(f"{what} could not be restored ({describe(error):.300})")

    @contextlib.contextmanager
    def _failing(self) -> Iterator[None]:
        """Run our code, which may wait for other ranks or for batches. The agent notices if it hangs."""
        try:
            with self._engine.ours:
                self._report.alive()
                yield
        except TooShort as error:  # without its loop a new job would train the epochs once more
            kind = StateMismatch if self._settings.is_new_job else ResumeError
            self._fail(kind(f"the program cannot continue at step {self._captured.step}: {error}"))
        except (ResumeError, StateError) as error:
            self._fail(error)
        except Exception as error:
            pass_on(error)
            self._fail(ResumeError(f"the state of step {self._captured.step} could not be restored: {describe(error)}"))

    def _fail(self, error: Failure) -> None:
        self.stop()
        self._on_failure(error)
        raise error

    def stop(self) -> None:
        """Stop seeking without arriving: the program has failed, or this is a forked child. Unread tensors stay
        guarded, since the program may still save them."""
        self._stop_seeking(keeps_files=False)

    # -- called by the seeker ------------------------------------------------------------------------------------------

    def at_first_loop(self, frame: FrameType) -> None:
        with self._failing():
            self._end_set_up(frame)
            if self._engine.way_back is not None:
                self._fence.put_up()
                if self._builder is not None:
                    self._builder.begin(self._own_checkpoint)

    @property
    def _present_writer(self) -> ProgramWriter | None:
        """That of the state to which the seeker leads now."""
        return self._builder.writer if self._builder is not None else self._writer

    def _replace_nothing(self, frame: FrameType) -> None:
        with self._failing(), self._part("the program's variables"):
            if self._present_writer is not None:
                self._present_writer.replace_nothing(frame)

    def at_ended(self, frame: FrameType, loop: Loop, number: int) -> None:
        self._fence.excuses += 1
        with self._failing(), self._part("the program's variables"):
            self._note_fresh(frame)
            self._is_early_due = True
            if self._present_writer is not None:
                self._present_writer.leave_out(frame, loop, number, is_deep=not self._settings.failures)

    def at_head(self, frame: FrameType, loop: Loop, *, is_last: bool) -> None:
        with self._failing():
            writer, builder = self._present_writer, self._builder
            is_first = writer is not None and not (builder is not None and builder.steps)
            is_first &= not (
                self._captured.route.exit and self._own_checkpoint == self._captured.step
            )  # its next round
            if (writer and is_first and self._is_past(writer.rounds_ahead(frame, loop))) or self._seeker.is_running:
                return
            self._note_fresh(frame)
            if is_last and builder is not None and builder.at_last_head(frame):
                return
            with self._part("the program's loop"):
                if writer is not None and (problem := writer.take_items(frame, loop, is_last=is_last)):
                    is_fault = "taken" in self._captured.notes and self._other is None  # since format 11
                    found = self._verdict.faults if is_fault else self._verdict.differences
                    found += [problem] * (writer is self._writer)
            if is_last:
                self._arrive(frame, None)
                return
            with self._part("the program's variables"):
                self._is_early_due = True
                if writer is not None:
                    writer.write_early(frame, is_deep=not self._settings.failures)

    def is_lost(self, site: Site) -> None:
        if self._builder is not None and self._builder.may_leave(site):
            return
        with self._failing():
            has_begun = self._writer is None or self._writer.has_written or (self._builder and self._builder.steps)
            if self._is_past(0 if has_begun else 1):
                if self._engine.ending is not None and self._engine.ending.refusal is not None:
                    self._engine.ending.refusal()
                return
            if not (self._captured.route.exit and self.starts_by_itself):  # else its loop had no round left
                raise self._not_arrived(f"has left its loop {site}")
            self._arrive(stack(sys._getframe())[-1], None)

    # -- called by the engine ------------------------------------------------------------------------------------------

    def starts_at_step(self) -> None:
        """Note that the program has said that it starts its loop at the step by itself."""
        self.starts_by_itself = True
        if self._engine.phase == "setup" and not self._captured.route.exit:
            self._seeker.drop_route()

    def before_module(self, module: Any) -> None:
        """Let a head that evaluates see the restored model. Most heads do not, and a large state takes long to copy.
        A round gets it only in place of values that the set-up has left unread."""
        if self._builder is not None and self._builder.is_running:
            with self._failing():
                self._builder.before_module(module, sys._getframe())
                if self._unread:
                    with contextlib.suppress(StateMismatch), rng.kept_rng():
                        self._put({}, [], searches=True)
                    self._unread.end()
        elif self._is_early_due and self._writer is not None and self._writer is self._present_writer:
            self._is_early_due = False
            with self._failing(), contextlib.suppress(StateMismatch), rng.kept_rng():  # it may be built later
                self._put(self._writer.written, [], searches=False)

    def at_forward(self, frame: FrameType, arguments: Arguments, *, is_in_loop: bool) -> None:
        if self._builder is not None and self._builder.is_running and is_in_loop:
            with self._failing():
                self._builder.at_forward(frame, arguments)
        is_in_set_up = not is_in_loop and self._captured.notes.get("is_in_loop", False)
        if is_in_set_up and not self._captured.has_graph:
            is_in_set_up = not old_formats.repeats_without_loop(self._engine, frame)
        if not self._seeker.has_route and not is_in_set_up:
            with self._failing():
                if not isinstance(self._writer, OldWriter):
                    self._end_set_up(frame)
                old = self._writer if isinstance(self._writer, OldWriter) else None
                is_due = old is None or old.is_due(frame, self._fence, moves=not self.starts_by_itself)
                if self._engine.way_back is not None and is_due:
                    self._arrive(frame, arguments)

    def stepped_in_loop(self) -> None:
        with self._failing():
            if self._builder is not None and self._builder.is_running:
                self._builder.stepped()
            elif not (isinstance(self._writer, OldWriter) and self._writer.may_step()):
                raise self._not_arrived("has made a step")

    def ended(self) -> None:
        self.stop()
        if self._stop.cause in ("clock", "other") and self._own.before_load is not None and self._writer is None:
            return  # with its own checkpoint, a program that had stopped itself has decided not to begin its loop
        if self._engine.objects.optimizers.count or self._engine.phase != "setup":  # else it has only printed its usage
            self._on_failure(self._not_arrived("has ended"))

    def _not_arrived(self, what: str) -> ResumeError:
        running = self._captured.route.running
        where = f" in the loop {running[-1]}" if running else ""
        is_changed = self._settings.is_new_job and self._writer is not None and self._writer.has_new_settings
        kind = StateMismatch if is_changed and "step" not in what else ResumeError
        return kind(f"the program {what} before it was back at step {self._captured.step}{where}")

    # -- the steps of the way ------------------------------------------------------------------------------------------

    def _end_set_up(self, frame: FrameType) -> None:
        engine, captured, contents = self._engine, self._captured, self._contents
        engine.end_set_up()
        self._report.seeks()
        self._unread.keep_only(self._trained, self._of_models)  # before the walk, which takes samples of the others
        fresh = contents.begin(frame)
        self._tuning = tuning.Tuning(engine.objects, fresh.objects)
        told = ranks.ask() if self._asks_rank_0() else 0
        if told and self._own.before_load is None:  # this rank may have got its values from there
            self._own.before_load = set()
        with self._part("the program's variables", is_needed=True):
            changes = Changes(
                then=captured.notes["set_up"],
                now=contents.set_up,
                before_load=self._own.before_load,
                is_new_job=self._settings.is_new_job,
            )
            rest = changes, self._verdict, self._resharding
            if captured.has_graph and self._settings.is_new_job:
                restore.check_model(captured, fresh.graph)
            if captured.has_graph:
                self._writer = ProgramWriter(
                    engine,
                    captured,
                    contents,
                    fresh,
                    changes,
                    self._verdict,
                    self._other,
                    is_last_try=self._settings.direct,
                    names_of_rank_0=ranks.told_names() if self._asks_rank_0() else (),
                    reads_again=READS_AGAIN in engine.learned,
                )
                self._compare_jobs(changes, self._writer, fresh)
            else:
                self._writer = OldWriter(engine, captured, contents, frame, *rest, is_shared=self._shares_state)
        step = told or self._own_step(fresh.objects)
        if self._writer is not None:
            with self._fence.at_ends():
                places.complete(
                    engine, self._writer.renames, captured.notes["set_up"]["files"], contents.set_up["files"]
                )
        self._own_checkpoint = step if step > 1 else 0  # 1 stands for any load
        if step > captured.step or (step == captured.step and self._decides_by_itself()):
            self._use_own_checkpoint(step)
        elif (
            self._seeker.has_route
            and self._writer is not None
            and not (self._verdict.is_alone or self.starts_by_itself)
        ):
            self._builder = self._plan_rounds(self._writer, fresh)

    @property
    def _stop(self) -> Stop:
        """Why an earlier job has left its loop at this step."""
        return Stop.of(self._engine.learned if self._settings.is_new_job else {}, self._captured.step)

    def _note_fresh(self, frame: FrameType) -> None:
        """Keep this process's own flags and clocks, before anything is written."""
        if self._fresh is None and self._stop.cause == "clock":
            self._fresh = self_stop.small_values(self._contents.walk(scopes(frame)), self._stop.names)

    def _decides_by_itself(self) -> bool:
        """Return whether the program must begin as under plain torchrun, since the state would end its loop at once."""
        if not self._captured.route.exit or self._writer is None or self._keeps_step or self.starts_by_itself:
            return False
        is_needed = ranks.decides() and self._stop.needs_own_checkpoint(self._writer.at_set_up)
        return bool(ranks.first_texts(["yes" * is_needed], "stop", is_patient=True)[0])

    def _plan_rounds(self, writer: ProgramWriter, fresh: Walk) -> Builder | None:
        """Return what runs the rounds, unless a rank has a reason against them."""
        engine, captured, settings, lessons = self._engine, self._captured, self._settings, self._evidence.lessons
        builder = Builder(engine, self._contents, captured, self._seeker, self._fence, lessons, writer, self._failing)
        builder.keep_arrays(fresh)
        has_failed = settings.failures and (lessons.before.get("in_round") or lessons.before.get("other_structure"))
        is_at_step = self._own_checkpoint == captured.step
        is_finished = captured.route.exit and (is_at_step or not (settings.failures or writer.has_new_settings))
        is_finished = is_finished and self._stop.cause != "clock"
        reasons = [has_failed or SKIPS_ROUNDS in engine.learned, is_at_step and writer.counts_items, is_finished]
        found = ranks.first_texts(["yes" * bool(each) for each in reasons], "rounds", is_patient=True)
        have_failed, would_pass_place, are_finished = map(bool, found)
        if have_failed:
            engine.learned[SKIPS_ROUNDS] = True
        self._verdict.unseen += [NO_ROUND] * ((have_failed or would_pass_place) and not are_finished)
        return None if any(found) else builder

    def _trained(self) -> list[Any]:
        objects = self._engine.objects
        return [*objects.parameters(()), *(state for each in objects.optimizers for state, _ in states_of(each, 0))]

    def _of_models(self) -> list[Any]:
        """Return the parameters that the restore will probably fill, also the frozen ones."""
        found = restore.counterparts(self._captured, {}, self._engine.objects, searches=True)["roots"]
        return [each for root in found if root is not MISSING for each in root.parameters()]

    def _compare_jobs(self, changes: Changes, writer: ProgramWriter, fresh: Walk) -> None:
        settings, step = self._settings, self._captured.step
        if not settings.is_new_job or self._resharding is not None:  # which says what changes
            return
        modules = (each for each in fresh.objects if issubclass(type(each), torch.nn.Module))
        parameters = {name for each in modules for name in each._parameters}
        data = changes.other_data(writer.at_set_up, settings.job_began_s, parameters)
        if data and ranks.decides():
            say(f"lmres: this job has other data than the one that has made step {step}: {sentence(data)}")
        if settings.is_finished and (data or writer.has_new_settings) and self._engine.ending is not None:
            others = [each for each in writer.at_set_up if each.is_settled and changes.sort(each) == "setting"]
            error = StateMismatch(
                f"the run has finished at step {step}, and this job would make no step with its other data or"
                f" settings: {sentence([*data, *others] or changes.typed)}"
            )
            self._engine.ending.refusal = functools.partial(self._fail, error)

    def _asks_rank_0(self) -> bool:
        """Return whether rank 0 tells where the program begins. Often only that rank loads the program's checkpoint."""
        return not (ranks.decides() or self._verdict.is_alone)

    def _own_step(self, objects: list[Any]) -> int:
        """Return the step of the checkpoint that the program has loaded: at least 1 if it has loaded one, and none
        after the captured step if the later steps were given up."""
        if self._asks_rank_0() or self._verdict.is_alone:
            return 0
        step, captured = 0, self._captured
        if self._own.before_load is not None:
            found = self._writer.at_set_up if self._writer is not None else ()
            step_of = functools.partial(
                own_checkpoint.step_of, captured, self._engine.objects, objects, self._evidence, found
            )
            step = step_of()
            if self._unread and max(step, self._evidence.last_saved_step()) > captured.step:  # its weights tell best
                self._unread.read_all()
                step = step_of()
            step = max(1, step)
        if self._keeps_step or self.starts_by_itself:
            step = min(step, captured.step)
        ranks.tell(step, self._writer.renames.values() if self._writer is not None else ())
        return step

    @property
    def _keeps_step(self) -> bool:
        """Whether the state counts although the program has saved a later step."""
        return self._settings.distrusts_log or self._settings.is_rehearsal

    def _is_past(self, rounds: int) -> bool:
        """Continue from the program's own checkpoint if its first loop begins after the captured round."""
        is_past = rounds > 0 and self._own.before_load is not None and not self._keeps_step
        if is_past:
            self._use_own_checkpoint(self._captured.step + rounds)
        return is_past

    def _use_own_checkpoint(self, step: int) -> None:
        self._engine.learned[NO_REPEAT] = True
        self._verdict.elsewhere(step, self._captured.step)
        self._leave(step, ())

    def _put(self, written: Mapping[str, Any], left_out: list[str], *, searches: bool) -> restore.Found:
        objects = self._engine.objects
        found = restore.counterparts(
            self._captured,
            written,
            objects,
            searches=searches,
            may_unwrap=self._resharding is not None,
            is_taken=self._writer.has_taken if self._writer is not None else lambda _: False,
        )
        shards = self._writer.shards if self._writer is not None else {}
        restore.put(
            self._captured,
            found,
            self._contents,
            objects,
            tensors=shards,
            left_out=left_out,
            resharding=self._resharding,
            before_copy=self._unread.overwritten,
        )
        self._unread.end()
        return found

    def _arrive(self, frame: FrameType, arguments: Arguments | None) -> None:
        engine, captured, verdict, writer = self._engine, self._captured, self._verdict, self._writer
        began, written = time.perf_counter(), {}
        self._stop_seeking()
        own_rng = self._other.own_generators() if self._other is not None else []
        self._note_fresh(frame)
        own_rng += writer.own_generators() if isinstance(writer, OldWriter) else []
        with self._part("the program's variables", is_needed=True):
            if writer is not None and captured.has_graph and arguments is None and not self.starts_by_itself:
                writer.read_again(frame, self._own_checkpoint, self._report.alive)
            if writer is not None:
                # Loaders may take long to move. Only the last attempt is cut short, since it has no other way.
                write = functools.partial(writer.write, frame, arguments, moves=not self.starts_by_itself)
                written = dict(engine.guarded(write) if self._settings.direct and captured.has_graph else write())
                engine.loops.recall(captured.route.ended, written[LEFT])
        left_out: list[str] = []
        found = self._put(written, left_out, searches=True)
        for each in left_out:  # if a load has failed, the variables may have brought the same values
            (verdict.unseen if each.startswith(IN_PART) else verdict.differences).append(each)
        with rng.kept_rng():
            with self._part("the program's variables"):
                if writer is not None and captured.has_graph:
                    writer.write_states(frame, arguments, found["optimizers"])
            with self._part("the state of a framework"):
                restore.put_internals(captured, found)
                for hook in engine.hooks.restored:
                    hook()
            with self._part("the program's variables"):
                if writer is not None:
                    engine.guarded(functools.partial(writer.check, frame, arguments, moves=not self.starts_by_itself))
            with self._part("the structure"):
                self._check_structure(frame)
            with self._part("the new settings"):
                engine.guarded(self._tune)
                if self._fresh is not None:
                    self_stop.refresh(self._contents.walk(scopes(frame)), self._stop.names, self._fresh)
        for put_back in own_rng:
            put_back()
        self._note_findings(is_at_forward=arguments is not None)
        self._report.restored(
            captured.step, self._restored.source, self._restored.bytes, (time.perf_counter() - began) * 1000
        )
        verdict.restored(captured.step, self._contents.fingerprint(with_buffers=True))
        if self._resharding is None:
            self._on_arrival(self._restored)
        numbers = {id(each): number for number, _, each in engine.objects.optimizers.all()}
        stepped = [found["optimizers"][at] for at in captured.notes.get("stepped", ()) if at >= 0]
        self._leave(
            captured.step,
            [numbers.get(id(each), 0) for each in stepped] or [0] * (-1 in captured.notes.get("stepped", ())),
        )

    def _check_structure(self, frame: FrameType) -> None:
        captured, verdict, structure = self._captured, self._verdict, self._contents.structure
        if "changes" not in captured.notes:  # formats 1 to 10
            return
        changes = [Change(*each) for each in captured.notes["changes"]]
        is_other = self._other is not None or self._writer is None or self._writer.has_new_settings
        verdict.faults += (found := self._contents.other_structure(captured.notes, frame, has_new_settings=is_other))
        self._evidence.lessons.keep(other_structure=bool(found) and self._builder is not None)
        structure.last = Stretch(
            captured.step, captured.route, captured.note(GRAPH), captured.note(FIRST_GRAPH), changes
        )

    def _tune(self) -> None:
        then, writer = self._captured.notes["set_up"]["built"], self._writer
        is_known = (
            self._own.before_load is None or self._settings.is_new_job
        )  # else they may follow from its first step
        built = tuning.changes(then, self._contents.set_up["built"]) if is_known else []
        progress = self._other.progress if self._other is not None else None
        if self._resharding is None:
            self._verdict.differences += map(str, built)
        elif ranks.decides():
            self._verdict.after_step = resizing.report_later(self._resharding, progress, self._engine.objects, built)
        if progress is not None and progress.stretch is not None:
            self._tuning.apply(built, progress.stretch, has_total=progress.has_total)
        elif built or (self._settings.is_new_job and writer is not None and writer.has_new_settings):
            self._tuning.apply(built, tuning.Stretch(1, writer.stretch if writer is not None else 1))

    def _note_findings(self, *, is_at_forward: bool) -> None:
        engine, differences = self._engine, self._verdict.differences
        if self._resharding is not None:
            differences.insert(0, f"{self._resharding.change}, so the global batch and the data order may differ")
        if is_at_forward and not self.starts_by_itself:
            differences.append(
                self._captured.notes.get("unsought")
                or "the program's loop was not found, so the state was restored at its first forward"
            )
        differences += [*misfits(engine.objects.roots, "exactness", "position"), *filter(None, [engine.refused])]
        then, now = self._captured.notes.get("set_up", {}), self._contents.set_up
        self._verdict.excuses += [name for name in ("source", "machine") if then.get(name) != now.get(name)]
        steps, has_read = self._builder.steps if self._builder else 0, self._writer and self._writer.has_read
        ran = "running the first round" if steps == 1 else "running the rounds that have built something"
        self._verdict.way = " and ".join(
            [*[ran] * bool(steps), *["reading the data again"] * bool(has_read), "writing back"]
        )
        if self._fence.refused:
            say(f"lmres: not repeated during a resume: {sentence(self._fence.refused)}")

    def _stop_seeking(self, *, keeps_files: bool = True) -> None:
        self._seeker.stop()
        if self._builder is not None:
            self._builder.stop()
        self._fence.take_down(keeps_files=keeps_files)

    def _leave(self, step: int, stepped: Any) -> None:
        self._stop_seeking()
        self._unread.end()
        places.note_loop(self._engine)
        repeats.allow(self._engine)
        for each in filter(None, map(pass_of, self._contents.passes)):
            each.batches.clear()
        if self._writer is not None:
            self._writer.release()
        self._writer = self._restored = self._builder = None
        del self._captured, self._tuning  # they hold the objects of the set-up
        self._engine.go_on(step, stepped)
