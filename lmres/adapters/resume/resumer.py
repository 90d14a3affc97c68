"""Bring a new process to the step of a snapshot. The README has the states and their transitions.

The ``Seeker`` leads the program to the head at which the snapshot was taken. At its first loop the set-up has ended:
its values are compared with those of the earlier one, and its outputs are completed. Then the rounds run that build
something (``building``). At the head of each outer loop the variables are written back. At the last head everything is
restored (``arrival``).

An attempt that has failed leaves ``lessons``, and the next one takes another way: without the rounds if they were the
cause, and with all data read again if a loader was.

A snapshot without a route is restored at the program's first training forward instead: that of a program that starts
its loop at the step by itself, or whose loop cannot be sought.
"""

import contextlib
import functools
import os
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from types import FrameType

import torch

from lmres.adapters.capture import rng
from lmres.adapters.program.engine import Arguments, ProgramEngine
from lmres.adapters.program.outputs import clearing, places, repeats
from lmres.adapters.program.route import Route, Site
from lmres.adapters.program.source import SourceLoop
from lmres.adapters.program.tuning import Tuning
from lmres.adapters.proof import ranks
from lmres.adapters.proof.proof import ResumeProof, sentence
from lmres.adapters.proof.step_hashes import READS_AGAIN, StepHashes
from lmres.adapters.resume import building, resizing, restore, stateful_files
from lmres.adapters.resume.arrival import Arrival
from lmres.adapters.resume.attempt import VARIABLES, ResumeAttempt, VariableWriter
from lmres.adapters.resume.changes import Changes
from lmres.adapters.resume.identity import IdentityCheck
from lmres.adapters.resume.old.writer import OldWriter
from lmres.adapters.resume.program_writer import ProgramWriter
from lmres.adapters.resume.resizing import OldRank
from lmres.adapters.resume.sandbox import Sandbox
from lmres.adapters.resume.seeker import Seeker
from lmres.adapters.resume.unread import UnreadTensors
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots import own_checkpoint
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.snapshots.contents import ProgramContents, states_of
from lmres.adapters.snapshots.own_checkpoint import OwnCheckpoints
from lmres.adapters.spi.engine import NO_REPEAT
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import Kind
from lmres.adapters.variables.scopes import stack
from lmres.adapters.variables.walk import Walk
from lmres.adapters.variables.write import TooShort
from lmres.errors import CaptureError, ResumeError, StateError, StateMismatch, VaultError
from lmres.gemini.client.mapped import Restored
from lmres.link.settings import ResumeSettings
from lmres.system.linux import dividing_time
from lmres.system.log_output import say
from lmres.system.torch_names import describe

Failure = ResumeError | VaultError
LAST_ATTEMPT = 2
"""The number of failed attempts before the last one."""


@dataclass(slots=True)
class _SetUp:
    """The state while the program runs its set-up."""

    attempt: ResumeAttempt


@dataclass(slots=True)
class _Seeking:
    """The state from the end of the set-up until the arrival."""

    attempt: ResumeAttempt
    arrival: Arrival
    builder: building.Builder | None = None
    """None if no rounds run."""
    has_stale_models: bool = False
    """Variables were written since the models were last restored."""

    @property
    def writer(self) -> ProgramWriter | None:
        """Writes the variables at the place to which the seeker leads now. Only a graph can be written there."""
        if self.builder is not None:
            return self.builder.writer
        if isinstance(self.arrival.writer, ProgramWriter):
            return self.arrival.writer
        return None

    @property
    def steps(self) -> int:
        """The steps that the rounds have made."""
        if self.builder is None:
            return 0
        return self.builder.steps


class Resumer:
    """Leads a restarted program to the step of a snapshot. Create it before any code of the program runs.

    The first six arguments and ``report`` are the parts of this worker.

    Args:
        restored: The snapshot, as the vault has given it. Its shared part may still be on its way.
        on_arrival: Gets that snapshot when it is in place, unless it was resharded.
        fail: Ends the process with an error.

    Raises:
        VaultError: The snapshot does not arrive, or cannot be read (StateError).
        ReshardRefused: It is of another number of ranks, and cannot be resharded.
    """

    def __init__(
        self,
        engine: ProgramEngine,
        contents: ProgramContents,
        own: OwnCheckpoints,
        proof: ResumeProof,
        hashes: StepHashes,
        settings: ResumeSettings,
        restored: Restored,
        report: Reporter,
        *,
        on_arrival: Callable[[Restored], None],
        fail: Callable[[Failure], None],
    ) -> None:
        self._engine = engine
        self._settings = settings
        self._report = report
        self._step = restored.step
        self._on_arrival = on_arrival
        self._on_failure = fail
        self._moves = settings.resume != "env"
        """False if the program begins its loop at the step by itself, so that its iterators stay where they are."""
        self._writes_objects_early = not settings.failures or settings.hides_own_checkpoints
        """Outer loops get their captured objects too, unless that may have caused the last failure."""

        report.loaded(restored.bytes)
        captured = _read(restored)
        if restored.other:
            resharding = resizing.resharding(captured, restored.other, settings, report)
        else:
            resharding = None
        is_borrowed = restored.source == "replica" and restored.origin < 0  # in quorum mode; no vault has given it
        deferred_reads = UnreadTensors(lambda: self._seeker.watch_all_calls(), self._failing)  # noqa: PLW0108 (made below)
        sandbox = Sandbox(engine, functools.partial(places.is_of_loop, engine), deferred_reads.at_c_call)
        self._sandbox = sandbox
        clearing.spare(engine, lambda: sandbox.is_in_set_up)

        resize_rules = None
        if resharding and captured.has_graph:
            resize_rules = OldRank(captured, contents, resharding, proof)
        attempt = ResumeAttempt(
            engine=engine,
            contents=contents,
            own=own,
            proof=proof,
            hashes=hashes,
            settings=settings,
            report=report,
            sandbox=sandbox,
            unread=deferred_reads,
            restored=restored,
            captured=captured,
            writer_class=ProgramWriter if captured.has_graph else OldWriter,
            resharding=resharding,
            old_rank=resize_rules,
            is_shared=is_borrowed or bool(resharding and resharding.shares_donor),
        )
        self._state: _SetUp | _Seeking | None = _SetUp(attempt)
        """None once the program trains."""

        with attempt.part("the snapshot's metadata"):
            _recall(attempt)
        self._hide_checkpoints()
        if not attempt.is_shared:
            stateful_files.set_aside_before_setup(
                captured.notes.set_up.files, functools.partial(places.is_of_loop, engine)
            )

        # A snapshot from the end of the loop always needs its route, since no forward may follow.
        can_seek = self._moves and not settings.direct and captured.route.running
        if can_seek or captured.route.exit:
            call_path = captured.route
        else:
            call_path = Route((), ())
        match_any_caller = settings.failures > 0
        if not (
            call_path.running and self._moves and captured.has_graph
        ):  # else the ranks meet at the end of the set-up
            self._await_shared_part()
        self._seeker: Seeker = Seeker(
            call_path, self, sandbox, deferred_reads, is_loose=match_any_caller, after_refusal=self._mend
        )

        own.register_save_hook(sandbox.before_save)
        contents.passes.report_errors(functools.partial(hashes.lessons.keep, other_data=True))
        needs_loaded_values = settings.is_new_job and settings.check_identity
        if not settings.failures and not needs_loaded_values:  # a late read may have been the failure
            own.register_save_hook(lambda _: deferred_reads.read_all())
            deferred_reads.install()
        with attempt.part("the position in the training loop"):
            attempt.writer_class.prepare(self._attempt, self._seeker, moves=self._moves)

    def _await_shared_part(self) -> None:
        """Wait until the snapshot is whole. The set-up has needed only its notes. Raises VaultError."""
        attempt = self._attempt

        def on_wait() -> None:
            self._report.alive()
            ranks.note_fetching()

        if attempt.restored.rest is not None:
            complete = attempt.restored.rest(on_wait)
            if complete is None or complete.own != attempt.restored.own:
                raise VaultError(
                    f"the snapshot of step {self._step} was replaced or lost while the program's setup ran"
                )
            attempt.captured.loaded = _read(complete).loaded
            self._state = _SetUp(replace(attempt, restored=complete))

    def _hide_checkpoints(self) -> None:
        """Hide the program's checkpoints from a set-up that has failed. That holds until the resume has worked, or
        until the set-up has failed without them too."""
        hints = self._attempt.hashes.lessons
        should_hide = hints.before.get("hides")
        if self._settings.has_set_up_failed:
            should_hide = should_hide is None
            hints.keep(hides=should_hide)

        if (should_hide or self._settings.hides_own_checkpoints) and self._moves:
            clearing.hide(functools.partial(places.is_of_loop, self._engine), lambda: self._sandbox.is_in_set_up)
            if should_hide and os.environ.get("RANK", "0") == "0":
                say("lmres: the program's setup failed; retrying it without the checkpoints that the program saved")

    @property
    def _attempt(self) -> ResumeAttempt:
        assert self._state is not None
        return self._state.attempt

    @property
    def _seeking(self) -> _Seeking:
        assert isinstance(self._state, _Seeking)
        return self._state

    @property
    def _builder(self) -> building.Builder | None:
        if isinstance(self._state, _Seeking):
            return self._state.builder
        return None

    @property
    def _has_own_fallback(self) -> bool:
        """Whether the program has loaded its own checkpoint of the snapshot's step, and may continue from that."""
        state = self._state
        if not isinstance(state, _Seeking) or state.arrival.own_step != self._step:
            return False
        needs_snapshot = state.attempt.keeps_step or self._settings.exact_only or self._settings.is_finished
        return self._moves and not needs_snapshot

    # -- failing -------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _failing(self) -> Iterator[None]:
        """Run our code, and end the process if it raises. It may wait for other ranks or for batches, so its time is
        not limited. The agent notices if it hangs."""
        try:
            with self._engine.ours:
                self._report.alive()
                yield
        except TooShort as error:  # without its loop a new job would train the epochs once more
            message = f"the program cannot continue at step {self._step}: {error}"
            if self._settings.is_new_job and not self._has_own_fallback:
                self._fail(StateMismatch(message))
            else:
                self._fail(ResumeError(message))
        except (ResumeError, StateError) as error:
            self._fail(error)
        except Exception as error:
            pass_on(error)
            self._fail(ResumeError(f"the state of step {self._step} could not be restored: {describe(error)}"))

    def _fail(self, error: Failure) -> None:
        self.stop()
        self._on_failure(error)
        raise error

    def _not_arrived(self, what: str) -> str:
        running = self._attempt.captured.route.running
        message = f"the program {what} before it could resume at step {self._step}"
        if running:
            message += f" in the loop {running[-1]}"
        return message

    def _ended_early(self, what: str) -> ResumeError:
        """Return the error for a program that has left its loop, or has ended. If the new settings of a new job may be
        the cause, the snapshot does not fit the program, and no further attempt would help."""
        has_new_settings = isinstance(self._state, _Seeking) and self._state.arrival.writer.has_new_settings
        if self._settings.is_new_job and has_new_settings and not self._has_own_fallback:
            return StateMismatch(self._not_arrived(what))
        return ResumeError(self._not_arrived(what))

    def stop(self, *, keeps_files: bool = False) -> None:
        """Stop seeking. Unread tensors stay guarded, since the program may still save them. Without ``keeps_files``
        its open files stay scratch files: it has failed, or this is a forked child."""
        self._seeker.stop()
        if self._builder is not None:
            self._builder.stop()
        self._sandbox.end(keeps_files=keeps_files)

    # -- called by the seeker; see ``Stops`` ---------------------------------------------------------------------------

    def at_first_loop(self, frame: FrameType) -> None:
        with self._failing():
            self._engine.loops.setup.at_first_loop(frame)
            self._end_set_up(frame)
            if self._state is not None:
                self._sandbox.begin()
            if self._builder is not None:
                self._builder.begin()

    def _mend(self, frame: FrameType) -> None:
        """Give the variables that a refused call has filled their captured values."""
        with self._failing(), self._attempt.part(VARIABLES):
            if (writer := self._seeking.writer) is not None:
                writer.replace_nothing(frame)

    def at_ended(self, frame: FrameType, loop: SourceLoop, number: int) -> None:
        self._sandbox.excuse()
        with self._failing(), self._attempt.part(VARIABLES):
            state = self._seeking
            state.arrival.keep_own_flags(frame)
            state.has_stale_models = True
            if state.writer is not None:
                state.writer.leave_out(frame, loop, number, is_deep=self._writes_objects_early)
                state.arrival.put_back_own_flags(frame)

    def at_head(self, frame: FrameType, loop: SourceLoop, *, is_last: bool) -> None:
        with self._failing():
            state = self._seeking
            writer = state.writer

            # A program that has saved at the end of its loop begins with the round after it.
            is_after_exit = state.attempt.captured.route.exit and state.arrival.own_step == self._step
            is_first_iteration = not state.steps and not is_after_exit
            if writer is not None and is_first_iteration:
                iterations_ahead = writer.rounds_ahead(frame, loop)
                if self._leave_if_ahead(iterations_ahead):
                    return
            if self._seeker.is_running:
                return

            state.arrival.keep_own_flags(frame)
            if is_last and state.builder is not None and state.builder.at_last_head(frame):
                return

            with state.attempt.part("the position in the training loop"):
                if writer is not None:
                    problem = writer.take_items(frame, loop, is_last=is_last)
                    if problem and writer is state.arrival.writer:
                        _record_position_problem(state.attempt, problem)
            if is_last:
                self._arrive(frame, None)
                return

            with state.attempt.part(VARIABLES):
                state.has_stale_models = True
                if writer is not None:
                    writer.write_early(frame, is_deep=self._writes_objects_early)
                    state.arrival.put_back_own_flags(frame)

    def is_lost(self, site: Site) -> None:
        if self._builder is not None and self._builder.may_leave(site):
            return

        with self._failing():
            state = self._seeking
            was_loop_empty = state.writer is not None and not state.writer.written and not state.steps
            if was_loop_empty and self._leave_if_ahead(1):
                if self._engine.ending is not None:
                    self._engine.ending.notify_empty_loop()
            elif state.attempt.captured.route.exit and not self._moves:  # its loop had no round left
                program_frame = stack(sys._getframe())[-1]
                self._arrive(program_frame, None)
            else:
                raise self._ended_early(f"left its loop {site}")

    # -- called by the engine; see ``ResumeListener`` ------------------------------------------------------------------

    def starts_at_step(self) -> None:
        self._moves = False
        if isinstance(self._state, _SetUp) and not self._state.attempt.captured.route.exit:
            self._seeker.drop_route()

    def before_module(self, module: torch.nn.Module) -> None:
        """Restore the models early if an outer loop evaluates before it trains. Most do not, and a large state takes
        long to copy. A round gets them only in place of values that the set-up has left unread."""
        state = self._state
        if not isinstance(state, _Seeking):
            return

        if state.builder is not None and self._seeker.is_running:
            with self._failing():
                state.builder.rounds.before_module(module, sys._getframe())
                if state.attempt.unread:
                    with contextlib.suppress(StateMismatch), rng.kept_rng():
                        state.arrival.put_models({}, [], searches=True)
                    state.attempt.unread.end()
        elif state.has_stale_models:
            writer = state.writer
            if writer is None or writer is not state.arrival.writer:
                return
            state.has_stale_models = False
            with self._failing(), contextlib.suppress(StateMismatch), rng.kept_rng():  # it may be built later
                state.arrival.put_models(writer.written, [], searches=False)

    def at_forward(self, frame: FrameType, arguments: Arguments, *, is_in_loop: bool) -> None:
        attempt = self._attempt
        if self._builder is not None and self._seeker.is_running and is_in_loop:
            with self._failing():
                self._builder.at_forward(frame, arguments)

        may_belong_to_setup = not is_in_loop and attempt.captured.notes.is_in_loop
        if may_belong_to_setup and not attempt.writer_class.trains_without_loop(self._engine, frame):
            return
        if not self._seeker.has_route:
            with self._failing():
                if isinstance(self._state, _SetUp):
                    self._end_set_up(frame)
                if self._state is not None and self._seeking.arrival.writer.is_due(frame, moves=self._moves):
                    self._arrive(frame, arguments)

    def stepped_in_loop(self) -> None:
        with self._failing():
            if self._builder is not None and self._seeker.is_running:
                self._builder.stepped()
            elif not (isinstance(self._state, _Seeking) and self._state.arrival.writer.may_step()):
                raise ResumeError(self._not_arrived("ran an optimizer step"))

    def ended(self) -> None:
        self.stop()
        has_stopped_itself = self._attempt.stop.cause in ("clock", "other")
        if isinstance(self._state, _SetUp) and has_stopped_itself and self._attempt.own.before_load is not None:
            return  # with its own checkpoint, a program that had stopped itself has decided not to begin its loop
        if self._engine.objects.optimizers.count or self._engine.phase != "setup":  # else it has only printed its usage
            self._on_failure(self._ended_early("ended"))

    # -- transitions ---------------------------------------------------------------------------------------------------

    def _end_set_up(self, frame: FrameType) -> None:
        """Begin to seek, unless the program continues from its own checkpoint."""
        assert isinstance(self._state, _SetUp)
        try:
            self._await_shared_part()
        except VaultError as error:  # no fault of the resume
            self._fail(error)

        engine = self._engine
        attempt = self._attempt
        captured_setup = attempt.captured.notes.set_up
        contents = attempt.contents
        engine.end_set_up()
        self._report.seeks()
        # Before the walk, which takes samples of the other tensors.
        attempt.unread.keep_only(_restored_tensors(attempt))
        setup_walk = contents.begin(frame)
        schedules = Tuning(engine.objects, setup_walk.objects)

        rank0_step = 0
        if attempt.asks_rank_0:
            rank0_step = ranks.ask()
        if rank0_step:
            attempt.own.assume_load()  # this rank may have got its values from there

        writer = None
        with attempt.part(VARIABLES, is_needed=True):
            changes = Changes(captured_setup, contents.set_up, attempt.own.before_load, self._settings.is_new_job)
            writer = attempt.writer_class.after_set_up(attempt, frame, setup_walk, changes)
            self._compare_jobs(writer)

        step = rank0_step or self._step_of_own_checkpoint(writer, setup_walk)
        user_checkpoint_step = step if step > 1 else 0  # 1 stands for any load
        restore_point = Arrival(attempt, writer, schedules, user_checkpoint_step)
        state = _Seeking(attempt, restore_point)
        self._state = state
        if writer is not None:
            with self._sandbox.at_ends():
                places.complete(engine, writer.renames, captured_setup.files, contents.set_up.files)

        use_user_checkpoint = self._prefers_user_checkpoint(step, writer)
        if attempt.captured.has_graph and writer is not None:
            files = [node.data[0] for node in attempt.captured.graph if node.kind is Kind.FILE]
            self._sandbox.note_files(setup_walk.objects, files)

        if use_user_checkpoint:
            self._use_own_checkpoint(step)
        elif self._settings.failures >= LAST_ATTEMPT and self._has_own_fallback:
            self._use_own_checkpoint(step, "the position in the training loop cannot be restored")
        elif self._seeker.has_route and state.writer is not None and self._moves and not attempt.proof.is_alone:
            controller = building.Builder(attempt, self._seeker, state.writer, self._failing, restore_point.own_step)
            if controller.agree(setup_walk):
                state.builder = controller

    def _prefers_user_checkpoint(self, step: int, writer: VariableWriter | None) -> bool:
        """Return whether to continue from the user checkpoint of ``step`` instead of the snapshot."""
        attempt = self._attempt
        is_at_loop_exit = step == self._step and attempt.captured.route.exit
        if is_at_loop_exit and writer is not None and self._moves and not attempt.keeps_step:
            # The program must begin as under plain torchrun if the snapshot would end its loop.
            is_needed = ranks.decides() and attempt.stop.needs_own_checkpoint(writer.at_set_up)
            (any_rank_needs_it,) = ranks.of_any_rank([is_needed], "stop")
            return any_rank_needs_it
        return step > self._step

    def _compare_jobs(self, writer: VariableWriter) -> None:
        """Refuse a new job that is another training than the snapshot's.

        A job whose id the user has chosen may have other settings. It is refused only if the run has finished and the
        job would make no step.
        """
        if not self._settings.is_new_job:
            return

        changed: list[object] = []
        if not self._attempt.asks_rank_0:
            identity = IdentityCheck(self._attempt, writer.at_set_up)
            if self._settings.check_identity and (differences := identity.differences()):
                run_id = shlex.quote(os.environ.get("LMRES_RUN_ID", "RUN"))
                raise StateMismatch(
                    f"this job differs from the training run that saved step {self._step}: {sentence(differences)}. "
                    f"Give lmres run a new --id to start from the beginning, or --id={run_id} to continue that run"
                )
            if identity.changed_sources:
                files = sentence(identity.changed_sources)
                say(f"lmres: this job continues from step {self._step} with edited code: {files}")
            changed += identity.other_start()

        if self._attempt.resharding is not None:  # which says what changes
            return
        changed += writer.compare_jobs(self._settings.job_began_s)
        if changed and self._settings.is_finished and self._engine.ending is not None:
            error = StateMismatch(
                f"the run already finished at step {self._step}, so this job would not train although its data or"
                f" settings differ: {sentence(changed)}"
            )
            self._engine.ending.set_empty_loop_callback(functools.partial(self._fail, error))

    def _step_of_own_checkpoint(self, writer: VariableWriter | None, fresh: Walk) -> int:
        """Return the step of the checkpoint that the program has loaded, and tell the other ranks. It is at least 1 if
        it has loaded one, and not after the snapshot if the later steps were given up."""
        attempt = self._attempt
        if attempt.asks_rank_0 or attempt.proof.is_alone:
            return 0

        step = 0
        if attempt.own.before_load is not None:
            differences = writer.at_set_up if writer is not None else ()
            infer_step = functools.partial(
                own_checkpoint.step_of,
                attempt.captured,
                self._engine.objects,
                fresh.objects,
                attempt.hashes,
                differences,
            )
            step = infer_step()
            if attempt.unread and max(step, attempt.hashes.last_saved_step()) > self._step:  # its weights tell best
                attempt.unread.read_all()
                step = infer_step()
            step = max(1, step)
        if attempt.keeps_step or not self._moves:
            step = min(step, self._step)

        output_names = writer.renames.values() if writer is not None else ()
        ranks.tell(step, output_names)
        return step

    def _leave_if_ahead(self, rounds: int) -> bool:
        """Continue from the program's own checkpoint if its first loop begins so many rounds after the captured one."""
        is_ahead = rounds > 0 and self._attempt.own.before_load is not None and not self._attempt.keeps_step
        if is_ahead:
            self._use_own_checkpoint(self._step + rounds)
        return is_ahead

    def _use_own_checkpoint(self, step: int, problem: str = "") -> None:
        self._engine.learned[NO_REPEAT] = True
        self._attempt.proof.elsewhere(step, self._step, problem)
        self._leave(step, [])

    def _arrive(self, frame: FrameType, arguments: Arguments | None) -> None:
        """Restore the snapshot. ``arguments``: those of the forward that begins; None at the head of the loop."""
        state = self._seeking
        attempt = self._attempt
        start_s = time.perf_counter()
        self.stop(keeps_files=True)
        stepped = state.arrival.restore(frame, arguments, moves=self._moves, has_rounds=state.builder is not None)
        duration_ms = (time.perf_counter() - start_s) * 1000
        self._report.restored(self._step, attempt.restored.source, attempt.restored.bytes, duration_ms)

        writer = state.arrival.writer
        sample = attempt.contents.fingerprint(with_buffers=True)
        strategy = _describe_strategy(state.steps, has_reread_data=writer.has_read)
        attempt.proof.restored(self._step, sample, strategy, writer.can_read_again)
        if attempt.resharding is None:
            self._on_arrival(attempt.restored)
        self._leave(self._step, stepped)

    def _leave(self, step: int, stepped: list[int]) -> None:
        """Let the program train from this step on. ``stepped``: see ``ProgramEngine.go_on``."""
        self.stop(keeps_files=True)
        self._attempt.unread.end()
        places.note_loop(self._engine)
        repeats.allow(self._engine)
        self._attempt.contents.passes.drop_batches()
        self._seeking.arrival.writer.release()
        self._state = None  # it holds the snapshot, and the objects of the set-up
        self._engine.go_on(step, stepped)


def _describe_strategy(warmup_steps: int, *, has_reread_data: bool) -> str:
    """Name the resume strategy. Snapshots store this text and later resumes compare it, so it must not change."""
    actions = []
    if warmup_steps == 1:
        actions.append("running the first round")
    elif warmup_steps:
        actions.append("running the rounds that have built something")
    if has_reread_data:
        actions.append("reading the data again")
    actions.append("writing back")
    return " and ".join(actions)


def _record_position_problem(attempt: ResumeAttempt, problem: str) -> None:
    """Record that a loop did not reach its captured item."""
    if attempt.captured.notes.taken is not None and attempt.old_rank is None:
        attempt.proof.findings.faults.append(problem)
    else:
        attempt.proof.findings.differences.append(problem)


def _read(restored: Restored) -> Captured:
    try:
        return Captured(restored)
    except (CaptureError, KeyError) as error:
        raise StateError(f"the state of step {restored.step} cannot be read: {error}") from error


def _recall(attempt: ResumeAttempt) -> None:
    """Take over what the earlier process knew, so that the set-up runs as it did there."""
    attempt.captured.check_notes()
    engine = attempt.engine
    notes = attempt.captured.notes

    now_s = dividing_time()
    captured_s = now_s if notes.time is None else notes.time
    engine.recall(notes.learned, [*notes.lost_times, (captured_s, now_s)])
    engine.count_evaluations(counts=notes.evaluation_counts)
    engine.learned.pop(NO_REPEAT, None)
    if attempt.hashes.lessons.before.get("other_data"):
        engine.learned[READS_AGAIN] = True

    if attempt.resharding is None:
        attempt.proof.expect(notes.process)
    if not attempt.is_shared:  # else it would draw another rank's numbers
        attempt.contents.seed_as_at_first(attempt.captured.initial_rng)


def _restored_tensors(attempt: ResumeAttempt) -> Iterator[torch.Tensor]:
    """Yield what the restore will probably fill. Frozen parameters come last, since they must be searched for."""
    objects = attempt.engine.objects
    yield from objects.parameters(())
    for optimizer in objects.optimizers:
        for state, _ in states_of(optimizer, 0):
            yield state

    models = restore.counterparts(attempt.captured, {}, objects, searches=True)["roots"]
    for model in models:
        if model is not MISSING:
            yield from model.parameters()
