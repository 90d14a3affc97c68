"""Bring an unchanged program back to the step where it was interrupted.

Only the program's own loop knows its position. After a failure the loop therefore runs again, fast: forwards,
backwards, optimizer steps, collectives and batch fetches are skipped, and nothing is written. When the program reads a
scalar from a tensor, it gets the value from the log that was recorded before the restart. When the wanted step is
reached, the state is restored, the program's variables are compared with the recorded ones (``variables``), and
training continues. The loop gets there by counting its steps, whatever path it takes. What differs lowers the level of
the restore (``verdict``), and does not end it.

Phases of one process:

======== ========================================================= ============================================
phase    ends with                                                 reads of scalars
======== ========================================================= ============================================
setup    the first training forward                                real
real     one or two whole steps                                    answered from the log
skip     the forward after the wanted step                         answered from the log
live     the end of the process                                    real, and recorded in the log
======== ========================================================= ============================================

A process that starts at step 0 goes from setup to live. A step that a gradient scaler skips because of an infinity
counts too, since the program counts it. With several optimizers a new step begins when an optimizer steps that has
already stepped in the current one. The README lists all rules.
"""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Protocol, TypeVar

from lmres.adapters.resume.boundaries import CROSSED, STEPLESS, STEPLESS_FORWARDS, Boundaries, ForwardUse
from lmres.adapters.resume.interfaces import ARRAYS_END, LOOP_BEGAN, SharedState
from lmres.adapters.resume.journal import JournalError, JournalReader, Mark, ResumeJournal, Unread, has_room
from lmres.adapters.resume.registry import Roots, WeakRegistry
from lmres.adapters.resume.settings import Resume
from lmres.adapters.resume.stopwatch import Stopwatch
from lmres.adapters.runtime import graphs
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.log_output import say
from lmres.adapters.runtime.steps import Rounds
from lmres.adapters.spi.engine import Hooks, Phase
from lmres.adapters.spi.registry import managed
from lmres.errors import ReshardRefused, ResumeError, StateError, StateMismatch
from lmres.system.file_times import dividing_time
from lmres.system.torch_names import describe

BLIND_STEPS = 3
MAX_REAL_STEPS = 16
NEAR_STEPS = 3
ASIDE = 1 << 30  # more than any depth of calls
_NO_LINE = 0
_OWN = -1
_Failure = TypeVar("_Failure", bound=ResumeError | StateError)


class Checkpoints(SharedState, Protocol):
    """What the engine asks of the ``Checkpointer``, which documents the methods."""

    def own_start(self) -> int: ...
    def is_at_beginning(self) -> bool: ...
    def find_start(self) -> Mark | None: ...
    def begun(self) -> None: ...
    def go_on(self, step: int) -> None: ...
    def mark(self, step: int, iterators: int) -> None: ...
    def at_boundary(self, step: int, arguments: tuple[Any, Any]) -> None: ...
    def before_step(self, void: Sequence[int]) -> None: ...
    def note_difference(self, reason: str) -> None: ...
    def put_loaders_back(self) -> None: ...
    def restore(self, step: int, arguments: tuple[Any, Any]) -> None: ...
    def is_changed_job(self) -> bool: ...
    def forget(self) -> None: ...
    def release(self) -> None: ...


class _Ours:
    """Mark code as not the program's own while entered: patches pass through, and its reads are not logged.

    Other threads change nothing, since patches pass through there anyway. A thread that gathers objects for a
    checkpoint may take minutes, and the steps that the main thread makes meanwhile must be counted.
    """

    __slots__ = ("_engine", "_main")

    def __init__(self, engine: ResumeEngine) -> None:
        self._engine = engine
        self._main = threading.get_ident()

    def __enter__(self) -> None:
        if threading.get_ident() == self._main:
            self._engine.inside += 1

    def __exit__(self, *error: object) -> None:
        if threading.get_ident() == self._main:
            self._engine.inside -= 1


class _TimedOurs(_Ours):
    """Also stops a stopwatch while entered. It replaces the plain one for a step now and then."""

    __slots__ = ("_stopwatch",)

    def __init__(self, engine: ResumeEngine, stopwatch: Stopwatch) -> None:
        super().__init__(engine)
        self._stopwatch = stopwatch

    def __enter__(self) -> None:
        if threading.get_ident() == self._main:
            self._stopwatch.stop()
            self._engine.inside += 1

    def __exit__(self, *error: object) -> None:
        if threading.get_ident() == self._main:
            self._engine.inside -= 1
            if not self._engine.inside:
                self._stopwatch.start()


class ResumeEngine:
    """Keeps the program's position and phase.

    Only the engine assigns to its attributes. Frameworks, patches and quorum mode know it by the read-only interfaces
    in ``spi.engine`` and ``interfaces``; the first describes the attributes that have no description here.
    """

    def __init__(
        self,
        *,
        resume_step: int,
        on_step: Callable[[int], None],
        on_problem: Callable[[str], None],
        resume: Resume = "fast_forward",
        on_failure: Callable[[ResumeError | StateError], None] | None = None,
        on_aside: Callable[[], None] | None = None,
        limit: AbstractContextManager[None] | None = None,
        has_failed: bool = False,
        is_replica: bool = False,
    ) -> None:
        """``on_step`` gets each new step, ``on_problem`` why protection ends, ``on_failure`` why the way back failed.
        With ``on_aside``, protection ends after the first step after the restore, and it is called. ``limit`` bounds
        the time of everything that ``guarded`` runs."""
        # Whose code runs. Patches read this, and the position, on every call.
        self.inside = 0
        self.ours = _Ours(self)
        self._stopwatch: Stopwatch | None = None

        # The position.
        self.phase: Phase = "setup"
        self.skipping = self.is_far = self.logging = False
        self.steps = self.attempts = self.iterators = 0
        self.started_at: int | None = None
        self.evaluation_counts = False
        """Count forwards in evaluation mode as training, because the program steps without any other forwards."""

        # The way back.
        self.resume_step = resume_step
        self.jump = resume == "env" and not is_replica
        """The program starts its loop at the wanted step itself, without fast-forward."""
        self.may_jump = resume in ("auto", "framework")
        self.begins_late = resume == "framework"
        self.has_failed = has_failed
        self.has_loaded = False
        """The program's set-up has loaded a file."""
        self.has_read_step = False
        """It has asked for the step to return to."""
        self.is_followed = is_replica
        self.other_ranks = 0
        """The number of ranks that have captured the state to restore, if it is not the present one."""
        self.left_out = 0
        """How many steps a jump or a hop would leave out of the way back to the present step."""
        self.hooks = Hooks()

        # The program's objects.
        self.roots = Roots()
        self.optimizers, self.schedulers, self.scalers = WeakRegistry(), WeakRegistry(), WeakRegistry()

        # What outlasts the process.
        self.checkpointer: Checkpoints | None = None
        self.journal: ResumeJournal | None = None
        """The log that a live program writes."""
        self.reader: JournalReader | None = None
        """The log that answers on the way back."""
        self.learned: dict[str, Any] = {}
        self.lost_times: Sequence[tuple[float, float]] = []
        """For each restart, when the restored state was captured and when the next process began (Unix seconds)."""

        self._limit: AbstractContextManager[None] = limit if limit is not None else nullcontext()
        self._main = threading.get_ident()
        self._on_step, self._on_problem, self._on_failure, self._on_aside = on_step, on_problem, on_failure, on_aside
        self._on_boundary: Callable[[int, tuple[Any, Any]], None] | None = None
        self._on_change: Callable[[Any], None] | None = None
        self._after_step: list[Callable[[], None]] = []
        self._boundaries = Boundaries()
        self._waiting_for_backward: list[ForwardUse] = []
        self._rounds = Rounds()
        self._stepped_by = 0  # the number of the optimizer that stepped since the last boundary, 0 if none did
        self._real_since = 0
        self._returning = self._is_jump_guessed = self._has_more_ranks = False
        self._refused: str | None = None
        self._error: ResumeError | StateError | None = None

    # -- called by the checkpointer and the assembly -------------------------------------------------------------------

    def protect_with(self, checkpointer: Checkpoints) -> None:
        self.checkpointer = checkpointer
        self.roots.on_drop = self.optimizers.on_drop = checkpointer.release

    def record_in(self, journal: ResumeJournal) -> None:
        self.journal = journal

    def read_from(self, reader: JournalReader) -> None:
        self.reader = reader

    def recall(self, learned: dict[str, Any], lost_times: Sequence[tuple[float, float]]) -> None:
        """Take what the earlier processes knew, before any code of the program runs."""
        self.learned, self.lost_times = learned, lost_times

    def expect_other_ranks(self, old: int, new: int) -> None:
        self.other_ranks, self._has_more_ranks = old, new > old

    def recall_iterators(self, count: int) -> None:
        """Number the next iterators of data loaders as the process did whose state is restored."""
        self.iterators = count

    def after_next_step(self, call: Callable[[], None]) -> None:
        self._after_step.append(call)

    def time_program(self, stopwatch: Stopwatch | None) -> None:
        """Let this stopwatch run only in the program's own code. Call it in the main thread."""
        self._stopwatch = stopwatch
        self.ours = _Ours(self) if stopwatch is None else _TimedOurs(self, stopwatch)

    # -- called by quorum mode -----------------------------------------------------------------------------------------

    def replicate(self, on_boundary: Callable[[int, tuple[Any, Any]], None], on_change: Callable[[Any], None]) -> None:
        """Make this program a replica, whose steps others may repeat.

        ``on_boundary`` is called at each boundary of the live program, before it is logged, with the step and the
        arguments. Replicas may average their parameters there, so it is called without protection too. ``on_change``
        is called before the parameters of the live program change, with the optimizer that steps next or None.
        """
        self._on_boundary, self._on_change, self.is_followed = on_boundary, on_change, True

    def follow(self, reader: JournalReader) -> None:
        """Repeat the steps of another replica with its log. ``aim_at`` tells how far, once the loop begins."""
        self.journal, self.reader, self.resume_step = None, reader, 1

    def aim_at(self, step: int) -> None:
        """Change the step to return to: the other replicas train on."""
        self.resume_step = step
        self._look_ahead()

    # -- called by a framework's loop ----------------------------------------------------------------------------------

    @property
    def log_length(self) -> int:
        log = self.reader if self.reader is not None else self.journal
        return log.position if log is not None else 0

    @contextmanager
    def moving_loop(self, iterators: int) -> Iterator[None]:
        self.iterators, self.logging = iterators, False
        yield
        self.logging = True

    def jump_to(self, step: int, *, iterators: int, log_length: int | None) -> None:
        self._count_from(step, iterators)
        if self.reader is not None:
            self.reader.seek(step, log_length)

    def leaves_out(self, steps: int) -> None:
        self.left_out = steps

    # -- called by the patches -----------------------------------------------------------------------------------------

    def outside(self) -> bool:
        """Return whether the program's own code makes this call, in the main thread."""
        return self.inside == 0 and threading.get_ident() == self._main

    @property
    def is_returning(self) -> bool:
        """Whether the program's loop is repeated: what it writes is suppressed."""
        return self.phase in ("real", "skip")

    def is_lost(self, path: str) -> bool:
        """Return whether this file or folder was written in steps that are repeated after the restart."""
        try:
            written = os.stat(path).st_mtime  # noqa: PTH116
        except OSError:
            return False
        return any(captured < written < began for captured, began in self.lost_times)

    def note_load(self) -> None:
        """Note that the program's set-up loads a file, which may be its own checkpoint."""
        self.has_loaded = True

    def expect_jump(self, *, is_guess: bool = False) -> None:
        """Note that the program starts its loop at the wanted step itself. ``is_guess``: it has only read that step,
        perhaps to print it. A replica has more steps to repeat all the same: the others train on."""
        self.has_read_step = True
        self.jump = not self.is_followed
        self._is_jump_guessed |= is_guess and self.jump

    def count_iterator(self) -> int:
        """Return the number of a new iterator of a data loader."""
        self.iterators += 1
        return self.iterators

    def watch_forward(self, *, needs_backward: bool) -> ForwardUse:
        """Return a hook for the outputs of a real forward. ``needs_backward``: no step is skipped until it has run."""
        use = ForwardUse(self._boundaries)
        if needs_backward:
            self._waiting_for_backward.append(use)
        return use

    def forward(self, module: Any, arguments: tuple[Any, Any]) -> None:
        """Handle the start of a training forward of a root module. May raise ResumeError into the program."""
        if graphs.is_recording():
            return
        if self.is_far and not self.is_followed and self.roots.use_known(module, self.steps):
            if self._stepped_by and self.reader is not None:  # all that the lines below would do
                self._stepped_by = 0
                self.reader.pass_mark(self.steps)
            return
        known = len(self.roots)
        if module in self.roots or not self.roots.contain(module):
            self.roots.use(module, self.steps)
        is_new = len(self.roots) > known
        if is_new and self.checkpointer is not None:
            self.checkpointer.forget()
        if self._error is not None:
            raise self._error
        if self.phase == "setup":
            self._begin(arguments)
        elif self._stepped_by:
            self._boundary(arguments)
        elif (
            not self.attempts
            and self._boundaries.count_stepless() >= STEPLESS_FORWARDS
            and self.checkpointer is not None
        ):
            self.give_up(STEPLESS)
        if is_new and self.skipping and _needs_real_step(module):
            self.phase = "real"
            self._set_skipping(False)
            self._real_since = self.steps

    def attempted(self, optimizer: Any) -> None:
        """Count an outermost optimizer step, even if it changed nothing. ``optimizer`` is None when the program changes
        its parameters without one."""
        if graphs.is_recording() and graphs.with_replays(functools.partial(self.attempted, optimizer)):
            self.refuse("an optimizer step is part of a CUDA graph, where the state cannot be captured")
            return
        self.attempts += 1
        previous = self._stepped_by
        self._stepped_by = _OWN if optimizer is None else self.optimizers.use(optimizer, self.steps)
        if not self._rounds.add(self._stepped_by):
            return
        self.steps = self._rounds.count + (self.started_at or 0)
        self.evaluation_counts = self.evaluation_counts or self.phase == "setup" or previous != 0
        if self.phase == "setup" and self.checkpointer is not None and self.steps >= BLIND_STEPS:
            self.give_up(
                f"{self.steps} optimizer steps ran without a training forward of a module: the forward is probably"
                " inside a compiled or transformed function. Compile the module instead, or let the program start its"
                " loop at LMRES_RESUME_STEP"
            )
        if self._after_step:
            self._call_after_step()
        if self.phase in ("live", "setup"):
            self._on_step(self.steps)
        elif self.skipping:
            self.is_far = self.steps < self.resume_step - NEAR_STEPS
            for call in self.hooks.skipped:
                call(self.steps)

    def _call_after_step(self) -> None:
        calls, self._after_step = self._after_step, []
        for call in calls:
            self._tried(f"step {self.steps} cannot be recorded", call)

    def stale_backward(self) -> None:
        """Fail if a backward reaches a forward that was skipped, because its gradients would be wrong."""
        if self.phase == "live":
            self._fail(f"after step {self.steps} a backward needs a forward from before that step")

    def before_step(self, optimizer: Any = None) -> None:
        if self.is_far:  # no capture is under way
            return
        if self._on_change is not None and self.phase == "live":
            self._on_change(optimizer)
        if self.checkpointer is not None and not graphs.is_recording():
            self.checkpointer.before_step(self._boundaries.take_void())

    def read(self, original: Callable[..., Any], arguments: tuple[Any, ...], site: int) -> Any:
        """Return one value that the program reads from a tensor: logged when live, from the log during fast-forward."""
        if self.reader is not None and self.phase != "live":
            try:
                return self.reader.scalar(site)
            except Unread:  # the comparison of the variables shows whether that matters
                self.reader.note_unread(self.steps)
        if self._stopwatch is not None:  # a read may wait for a device
            self._stopwatch.stop()
        self.inside += 1  # like ``ours``, but faster: programs may read hundreds of values in a step
        try:
            value = original(*arguments)
        finally:
            self.inside -= 1
            if self._stopwatch is not None and not self.inside:
                self._stopwatch.start()
        if self.journal is not None and self.phase == "live":
            self._log(self.journal.scalar, value, site)
        return value

    def _log(self, write: Callable[..., Any], *values: Any) -> None:
        try:
            write(*values)
        except JournalError as error:
            self.give_up(str(error))

    def log_flag(self, happens: bool) -> bool:
        """Return whether torch calls the program's code once more; during fast-forward the log answers."""
        return bool(self.read(bool, (happens,), _NO_LINE)) if self.logging else happens

    def has_room(self, size: int) -> bool:
        """Return whether the log has room for the elements of an array (``size`` bytes) that the program reads."""
        if self.steps > self.learned.get(ARRAYS_END, self.steps):
            return False
        length = self.journal.position - self.journal.start if self.journal is not None else 0
        if self.reader is not None:
            if self.reader.lacks_arrays:
                return False
            length = self.reader.position - self.reader.start
        return has_room(length, self.steps, size)

    def logged_generators(self) -> bytes | None:
        """Return the generator states that were recorded at this point before the restart; None when live."""
        return self.reader.generators() if self.reader is not None and self.phase in ("real", "skip") else None

    def log_generators(self, packed: bytes) -> None:
        if self.journal is not None and self.phase == "live" and self.checkpointer is not None:
            self._log(self.journal.generators, packed)

    def guarded(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Run internal code: its reads are not logged, and its time is limited."""
        with self._limit, self.ours:
            return call(*arguments)

    def as_program(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run code of the program that torch calls, such as a hook or a closure."""
        outer, self.inside = self.inside, 0
        if self._stopwatch is not None:
            self._stopwatch.start()
        try:
            return call(*args, **kwargs)
        finally:
            self.inside = outer
            if outer and self._stopwatch is not None:
                self._stopwatch.stop()

    # -- phases --------------------------------------------------------------------------------------------------------

    def _begin(self, arguments: tuple[Any, Any]) -> None:
        """Handle the first training forward, which ends the program's set-up."""
        if LOOP_BEGAN not in self.learned:
            self.learned[LOOP_BEGAN] = dividing_time()
        self._rounds, self._stepped_by = Rounds(), 0
        if self.checkpointer is not None and self._refused is not None and not self.resume_step:
            self.give_up(self._refused)
        checkpointer = self.checkpointer
        if checkpointer is None:
            self.phase = "live"
            self._report_boundary(arguments)
            return
        self.logging = True
        if self.resume_step == 0:
            self._report_boundary(arguments)
            self.started_at = self.steps
            try:
                self.started_at += self._unlimited(checkpointer.own_start)
                self.steps = self.started_at
                self.guarded(checkpointer.begun)
            except Exception as error:
                pass_on(error)
                self.give_up(f"the program's variables cannot be inspected: {describe(error)}")
            self.phase = "live"
            self._mark()
            return
        try:
            self._return(checkpointer, arguments)
        except ResumeError as error:
            raise self.fail(error) from error.__cause__
        except Exception as error:
            pass_on(error)
            raise self._fail(f"the way back could not begin: {describe(error)}") from error

    def _return(self, checkpointer: Checkpoints, arguments: tuple[Any, Any]) -> None:
        """Choose the way back, at the first training forward. Raises ResumeError."""
        if self._is_jump_guessed and self.guarded(checkpointer.is_at_beginning):
            self.jump = False
        mark = None
        if not self.jump:
            if self.reader is not None:
                self.reader.open()
            mark = self._unlimited(checkpointer.find_start)
        if mark is None:  # the loop goes on from where it is
            self.jump = True
            self.started_at = self.steps = self.resume_step
            self._tried("the program's variables cannot be inspected", checkpointer.begun)
            self._restore(arguments)
        elif mark.step > self.resume_step:
            self._use_own_checkpoint(mark.step)
        else:
            self._return_from(mark, arguments)

    def _unlimited(self, call: Callable[[], Any]) -> Any:
        """Run internal code that may wait for another rank or for batches. The agent notices if it hangs."""
        with self.ours:
            return call()

    def _tried(self, problem: str, call: Callable[..., None], *arguments: Any) -> None:
        """Run internal code. If it fails, protection ends."""
        try:
            self.guarded(call, *arguments)
        except ResumeError:
            raise
        except Exception as error:
            pass_on(error)
            self.give_up(str(error) if isinstance(error, JournalError) else f"{problem}: {describe(error)}")

    def _count_from(self, step: int, iterators: int) -> None:
        self.steps, self.iterators = step, iterators
        self._rounds.count = step - (self.started_at or 0)
        self._look_ahead()

    def _look_ahead(self) -> None:
        self.is_far = self.skipping and self.steps < self.resume_step - NEAR_STEPS

    def _return_from(self, mark: Mark, arguments: tuple[Any, Any]) -> None:
        """Go to the wanted step from this one, where the program begins."""
        self.started_at = mark.step
        self._count_from(mark.step, mark.iterators)
        if self.reader is not None:
            self.reader.go_to(mark)
        assert self.checkpointer is not None
        self._tried("the program's variables cannot be inspected", self.checkpointer.begun)
        if mark.step == self.resume_step and not self._read_on():
            self._restore(arguments)
        else:
            self.phase = "real"
            self._real_since = self.steps
            self._returning = True
            for call in self.hooks.began:
                call()
            self._skip_if_due()

    def _use_own_checkpoint(self, step: int) -> None:
        """Continue from the program's own checkpoint, which is newer than the captured state."""
        self.phase, self.reader = "live", None
        assert self.checkpointer is not None
        self.started_at = self.steps = step
        self._tried("the program's variables cannot be inspected", self.checkpointer.go_on, step)
        self._mark()
        if self._refused is not None:
            self.give_up(self._refused)

    def _boundary(self, arguments: tuple[Any, Any]) -> None:
        after, self._stepped_by = self._stepped_by, 0
        if self.phase == "live":
            self._report_boundary(arguments)
            if self._on_aside is not None and self.resume_step and not self._after_step:  # the level is reported
                self.step_aside()
                self._on_aside()
        if self.checkpointer is None:
            return
        if self.phase == "live":
            self._mark()
            is_fit = self._boundaries.begin(self.steps, after)
            if self._boundaries.hopeless:
                self.give_up(CROSSED)
            elif is_fit and self.checkpointer is not None:
                self.checkpointer.at_boundary(self.steps, arguments)
            return
        if self.reader is not None:
            self.reader.pass_mark(self.steps)
        if not self._read_on():
            self._restore(arguments)
        else:
            self._skip_if_due()

    def _report_boundary(self, arguments: tuple[Any, Any]) -> None:
        if self._on_boundary is not None:
            with self.ours:
                self._on_boundary(self.steps, arguments)

    def _read_on(self) -> bool:
        """Go on in the log. Return False at its end, which is the boundary where the state was captured."""
        return (self.reader is not None and self.reader.read_on()) or self.steps < self.resume_step

    def _skip_if_due(self) -> None:
        """Begin to skip steps once enough real ones are made.

        The first step is always real, because optimizers create their state in it. More follow until each DDP has
        ordered its buckets, which it does in the forward after its first backward.
        """
        real = self.steps - self._real_since
        if self.skipping or real == 0:
            return
        self._waiting_for_backward = [use for use in self._waiting_for_backward if not use.is_over]
        waits = bool(self._waiting_for_backward) or any(map(_needs_real_step, self.roots))
        if real < MAX_REAL_STEPS and waits:
            return
        self.phase = "skip"
        self._set_skipping(True)

    def _set_skipping(self, on: bool) -> None:
        if self.skipping != on:
            self.skipping = on
            self._look_ahead()
            for call in self.hooks.skipping:
                call(on)

    def _restore(self, arguments: tuple[Any, Any]) -> None:
        assert self.checkpointer is not None
        self.end_return()
        if self._refused is not None:
            if self.is_followed:  # replicas must be equal
                raise self._fail(self._refused)
            self.checkpointer.note_difference(self._refused)
        try:
            self._unlimited(self.checkpointer.put_loaders_back)
            restore = functools.partial(self.checkpointer.restore, self.steps, arguments)
            (self._unlimited if self.other_ranks else self.guarded)(restore)  # shards come from other hosts or files
        except (ResumeError, StateError) as error:
            raise self.fail(error) from error.__cause__
        except Exception as error:
            raise self._fail(f"the state of step {self.steps} could not be restored: {describe(error)}") from error
        for call in self.hooks.restored:
            try:
                self._unlimited(call)
            except Exception as error:
                pass_on(error)
                say(f"lmres: the program's earlier outputs may be incomplete: {describe(error)}")
        last = self.reader.last if self.reader is not None else None
        is_marked = last is None or last.step >= self.steps
        self.phase = "live"
        self.reader = None
        if not is_marked:  # another replica hands its log on before it marks the present step
            self._mark()
        if self._refused is not None:
            self.give_up(self._refused)

    def step_aside(self) -> None:
        """Switch all patches off for the rest of this process."""
        self.inside = ASIDE
        self.checkpointer = self.journal = None
        self.logging = False

    def end_return(self) -> None:
        self._set_skipping(False)
        if self._returning:
            self._returning = False
            for call in self.hooks.ended:
                call()

    def _mark(self) -> None:
        if self.journal is not None and self.checkpointer is not None:
            self._tried(
                f"step {self.steps} cannot be recorded in the log", self.checkpointer.mark, self.steps, self.iterators
            )

    def _fail(self, message: str) -> ResumeError:
        return self.fail(ResumeError(message))

    def fail(self, error: _Failure) -> _Failure:
        """End fast-forward with an error. ``on_failure`` usually ends the process. If not, each later forward raises
        the error again, in case the program catches it."""
        self.end_return()
        is_new, self._error = error is not self._error, error
        if is_new and self._on_failure is not None:
            self._on_failure(error)
        return error

    def ended(self) -> None:
        """Handle the end of the program. If it ends during fast-forward, its results are not valid."""
        self.roots.on_drop = self.optimizers.on_drop = None  # from now on Python drops everything
        if self._returning and self._has_more_ranks:  # fewer ranks do not shorten a loop, so it gets all attempts
            self.fail(
                ReshardRefused(
                    f"on this number of ranks the program ends after step {self.steps}, but {self.resume_step} steps"
                    f" are done. Give it more epochs, or start it with {self.other_ranks} ranks"
                )
            )
        elif self._returning:
            with self.ours:  # a new job with fewer epochs is refused; without its loop it would train them once more
                kind = (
                    StateMismatch
                    if self.checkpointer is not None and self.checkpointer.is_changed_job()
                    else ResumeError
                )
            ended = f"the program ended after step {self.steps}, before it was back at step {self.resume_step}"
            self.fail(kind(f"{ended}: its loop is shorter than before the restart, or ends by the clock"))

    def refuse(self, reason: str) -> None:
        """Switch protection off, because the program uses something that cannot be restored."""
        if self.phase == "setup":
            self._refused = reason
        else:
            self.give_up(reason)

    def give_up(self, reason: str) -> None:
        """Continue training without protection, after the state is restored if the program is on its way back."""
        if self.is_returning or (self.phase == "setup" and self.started_at is not None and self.resume_step):
            self._refused = reason
            return
        self.checkpointer = None
        self.journal = None
        self.logging = False
        if threading.get_ident() == self._main:
            self.time_program(None)
        self._on_problem(reason)


def _needs_real_step(root: Any) -> bool:
    return any(framework.needs_real_step(module) for framework, module in managed(root))
