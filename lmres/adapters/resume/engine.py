"""Bring an unchanged program back to the step where it was interrupted.

Only the program's own loop knows its position. After a failure the loop therefore runs again, fast: forwards,
backwards, optimizer steps, collectives and batch fetches are skipped, and nothing is written. When the program reads a
scalar from a tensor, it gets the value from the log that was recorded before the restart. When the wanted step is
reached, the state is restored, the program's variables are compared with the recorded ones (the certificate), and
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

import os
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Literal

from lmres.adapters.frameworks import managed
from lmres.adapters.resume.boundaries import CROSSED, STEPLESS, Boundaries
from lmres.adapters.resume.journal import JournalError, Mark, Replay, ResumeJournal, Unread, has_room
from lmres.adapters.resume.ours import Ours
from lmres.adapters.resume.registry import Roots, WeakRegistry
from lmres.adapters.runtime import graphs
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.log_output import say
from lmres.adapters.runtime.steps import Rounds
from lmres.errors import ResumeError, StateMismatch

if TYPE_CHECKING:
    from lmres.adapters.resume.checkpointer import Checkpointer

BLIND_STEPS = 3
MAX_REAL_STEPS = 16
ASIDE = 1 << 30  # more than any depth of calls
_NO_LINE = 0
_OWN = -1
LOOP_BEGAN = "time at which the loop first began"
_FILE_CLOCK = 5  # CLOCK_REALTIME_COARSE, from which files get their times

Phase = Literal["setup", "real", "skip", "live"]


class ResumeEngine:
    """Keeps the program's position and phase. All patches share it."""

    def __init__(  # noqa: PLR0915
        self,
        *,
        resume_step: int,
        on_step: Callable[[int], None],
        on_problem: Callable[[str], None],
        limit: AbstractContextManager[None] | None = None,
    ) -> None:
        """Create the engine. ``limit`` bounds the time of everything that ``guarded`` runs."""
        self.limit: AbstractContextManager[None] = limit if limit is not None else nullcontext()
        self.inside = 0
        """Above 0 while code runs that is not the program's own. Patches check it on every call."""
        self.ours = Ours(self)
        self.skipping = False
        self.logging = False
        self.phase: Phase = "setup"
        self.evaluation_counts = False
        """Count forwards in evaluation mode as training, because the program steps without any other forwards."""
        self.steps = self.attempts = 0
        self.resume_step = resume_step
        self.jump = False  # the program starts its loop at the wanted step itself, without fast-forward
        self.is_jump_guessed = False  # because the program has read that step; it may also have printed it only
        self.may_jump = False  # a framework's loop may leave out steps of fast-forward where that is certainly exact
        self.begins_late = False  # it may also do so elsewhere, or begin at its own newest checkpoint
        self.has_loaded = False
        self.iterators = 0
        self.roots = Roots()
        self.optimizers = WeakRegistry()
        self.schedulers = WeakRegistry()
        self.scalers = WeakRegistry()
        self.built: dict[tuple[WeakRegistry, int], dict[str, Any]] = {}
        """The settings with which the set-up has built each optimizer and scheduler, by its number."""
        self.differences: list[str] = []
        """Why the run will differ from the one before the restart."""
        self.after_step: list[Callable[[], None]] = []  # called once, after the next step
        self.keeper: Checkpointer | None = None
        self.journal: ResumeJournal | None = None
        self.replay: Replay | None = None
        self.boundaries = Boundaries()
        self.stepped_inside: Any = None
        """The optimizer that stepped inside a call of torch, such as a backward with hooks."""
        self.waiting_for_backward: list[Any] = []
        """Real forwards whose backward must run before steps can be skipped."""
        self.started_at: int | None = None  # the step at which the program's loop began in this process
        self.learned: dict[str, Any] = {}
        """Plain values that the program has found outside, such as a free name for a folder. After a restart the
        program must get them again, and not look for others."""
        self.lost_times: list[tuple[float, float]] = []
        """For each restart, when the restored state was captured and when the next process began (Unix seconds)."""
        self.on_return: list[Callable[[], None]] = []  # called when fast-forward begins
        self.on_arrival: list[Callable[[], None]] = []  # called when fast-forward ends
        self.on_restored: list[Callable[[], None]] = []  # called after that, if the state is in place
        self.other_names: dict[str, str] = {}
        """Texts that the program's variables had before the restart, each with the present one. Set at the restore."""
        self.on_skipping: list[Callable[[bool], None]] = []  # called with True when skipping begins, False at its end
        self._returning = False
        self.on_skipped: Callable[[int], None] | None = None
        self.on_failure: Callable[[ResumeError], None] | None = None
        self.on_boundary: Callable[[int, tuple[Any, Any]], None] | None = None
        """Called at each boundary of the live program, before it is logged, with the step and the arguments. Replicas
        may average their parameters there, so it is called without protection too."""
        self.on_change: Callable[[Any], None] | None = None
        """Called before the parameters of the live program change, with the optimizer that steps next or None."""
        self.is_followed = False  # other processes may repeat this one's steps alone, with its log
        self.fetches = False  # fetch real batches during fast-forward, because its end is near
        self.on_aside: Callable[[], None] | None = None
        """If set, protection ends after the first step after the restore, and this is called."""
        self._main = threading.get_ident()
        self._on_step = on_step
        self._on_problem = on_problem
        self._rounds = Rounds()
        self._stepped_by = 0  # the number of the optimizer that stepped since the last boundary, 0 if none did
        self._real_since = 0
        self._refused: str | None = None
        self._error: ResumeError | None = None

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

    def forward(self, module: Any, arguments: tuple[Any, Any]) -> None:
        """Handle the start of a training forward of a root module. May raise ResumeError into the program."""
        if graphs.is_recording():
            return
        known = len(self.roots)
        if module in self.roots or not self.roots.contain(module):
            self.roots.use(module, self.steps)
        is_new = len(self.roots) > known
        if is_new and self.keeper is not None:
            self.keeper.forget()
        if self._error is not None:
            raise self._error
        if self.phase == "setup":
            self._begin(arguments)
        elif self._stepped_by:
            self._boundary(arguments)
        elif not self.attempts and self.boundaries.never_come() and self.keeper is not None:
            self.give_up(STEPLESS)
        if is_new and self.skipping and _needs_real_step(module):
            self.phase = "real"
            self._set_skipping(False)
            self._real_since = self.steps

    def attempted(self, optimizer: Any) -> None:
        """Count an outermost optimizer step, even if it changed nothing. ``optimizer`` is None when the program changes
        its parameters without one."""
        if graphs.with_replays(lambda: self.attempted(optimizer)):
            self.refuse("an optimizer step is part of a CUDA graph, where the state cannot be captured")
            return
        self.attempts += 1
        previous = self._stepped_by
        self._stepped_by = _OWN if optimizer is None else self.optimizers.use(optimizer, self.steps)
        if not self._rounds.add(self._stepped_by):
            return
        self.steps = self._rounds.count + (self.started_at or 0)
        self.evaluation_counts = self.evaluation_counts or self.phase == "setup" or previous != 0
        if self.phase == "setup" and self.keeper is not None and self.steps >= BLIND_STEPS:
            self.give_up(
                f"{self.steps} optimizer steps ran without a training forward of a module: the forward is probably"
                " inside a compiled or transformed function. Compile the module instead, or let the program start its"
                " loop at LMRES_RESUME_STEP"
            )
        if self.after_step:
            self._call_after_step()
        if self.phase in ("live", "setup"):
            self._on_step(self.steps)
        elif self.on_skipped is not None and self.skipping:
            self.on_skipped(self.steps)

    def _call_after_step(self) -> None:
        calls, self.after_step = self.after_step, []
        for call in calls:
            self._tried(f"step {self.steps} cannot be recorded", call)

    def stale_backward(self) -> None:
        """Fail if a backward reaches a forward that was skipped, because its gradients would be wrong."""
        if self.phase == "live":
            self._fail(f"after step {self.steps} a backward needs a forward from before that step")

    def before_step(self, optimizer: Any = None) -> None:
        if self.on_change is not None and self.phase == "live":
            self.on_change(optimizer)
        if self.keeper is not None and not graphs.is_recording():
            self.keeper.before_step(self.boundaries.void())

    def read(self, original: Callable[..., Any], arguments: tuple[Any, ...], site: int) -> Any:
        """Return one value that the program reads from a tensor: logged when live, from the log during fast-forward."""
        if self.replay is not None and self.phase != "live":
            try:
                return self.replay.scalar(site)
            except Unread:  # the certificate shows whether that matters
                pass
        self.inside += 1  # like ``ours``, but faster: programs may read hundreds of values in a step
        try:
            value = original(*arguments)
        finally:
            self.inside -= 1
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
        length = self.journal.length - self.journal.start if self.journal is not None else 0
        if self.replay is not None:
            if self.replay.lacks_arrays:
                return False
            length = self.replay.position - self.replay.start
        return has_room(length, self.steps, size)

    def logged_generators(self) -> bytes | None:
        """Return the generator states that were recorded at this point before the restart; None when live."""
        return self.replay.generators() if self.replay is not None and self.phase in ("real", "skip") else None

    def log_generators(self, packed: bytes) -> None:
        if self.journal is not None and self.phase == "live" and self.keeper is not None:
            self._log(self.journal.generators, packed)

    def guarded(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Run internal code: its reads are not logged, and its time is limited."""
        with self.limit, self.ours:
            return call(*arguments)

    def as_program(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run code of the program that torch calls, such as a hook or a closure."""
        outer, self.inside = self.inside, 0
        try:
            return call(*args, **kwargs)
        finally:
            self.inside = outer

    # -- phases --------------------------------------------------------------------------------------------------------

    def _begin(self, arguments: tuple[Any, Any]) -> None:
        """Handle the first training forward, which ends the program's set-up."""
        self.learned.setdefault(LOOP_BEGAN, time.clock_gettime(_FILE_CLOCK))
        self._rounds, self._stepped_by = Rounds(), 0
        if self.keeper is not None and self._refused is not None and not self.resume_step:
            self.give_up(self._refused)
        keeper = self.keeper
        if keeper is None:
            self.phase = "live"
            self._report_boundary(arguments)
            return
        self.logging = True
        if self.resume_step == 0:
            self._report_boundary(arguments)
            self.started_at = self.steps
            try:
                self.started_at += self._unlimited(keeper.own_start)
                self.steps = self.started_at
                self.guarded(keeper.begun)
            except Exception as error:
                pass_on(error)
                self.give_up(f"the program's variables cannot be inspected: {error!r}")
            self.phase = "live"
            self._mark()
            return
        try:
            self._return(keeper, arguments)
        except ResumeError as error:
            raise self.fail(error) from error.__cause__
        except Exception as error:
            pass_on(error)
            raise self._fail(f"the way back could not begin: {error!r}") from error

    def _return(self, keeper: Checkpointer, arguments: tuple[Any, Any]) -> None:
        """Choose the way back, at the first training forward. Raises ResumeError."""
        if self.is_jump_guessed and self.guarded(keeper.is_at_beginning):
            self.jump = False
        mark = None
        if not self.jump:
            if self.replay is not None:
                self.replay.open()
            mark = self._unlimited(keeper.find_start)
        if mark is None:  # the loop goes on from where it is
            self.jump = True
            self.started_at = self.steps = self.resume_step
            self._tried("the program's variables cannot be inspected", keeper.begun)
            self._arrive(arguments)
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
            self.give_up(str(error) if isinstance(error, JournalError) else f"{problem}: {error!r}")

    def go_to(self, mark: Mark) -> None:
        """Continue fast-forward at this place in the log."""
        self.steps, self.iterators = mark.step, mark.iterators
        self._rounds.count = mark.step - (self.started_at or 0)
        if self.replay is not None:
            self.replay.go_to(mark)

    def _return_from(self, mark: Mark, arguments: tuple[Any, Any]) -> None:
        """Go to the wanted step from this one, where the program begins."""
        self.started_at = mark.step
        self.go_to(mark)
        assert self.keeper is not None
        self._tried("the program's variables cannot be inspected", self.keeper.begun)
        if mark.step == self.resume_step and self._is_back():
            self._arrive(arguments)
        else:
            self.phase = "real"
            self._real_since = self.steps
            self._returning = True
            for call in self.on_return:
                call()
            self._skip_if_due()

    def _use_own_checkpoint(self, step: int) -> None:
        """Continue from the program's own checkpoint, which is newer than the captured state."""
        self.phase, self.replay = "live", None
        assert self.keeper is not None
        self.started_at = self.steps = step
        self._tried("the program's variables cannot be inspected", self.keeper.go_on, step)
        self._mark()
        if self._refused is not None:
            self.give_up(self._refused)

    def _boundary(self, arguments: tuple[Any, Any]) -> None:
        after, self._stepped_by = self._stepped_by, 0
        if self.phase == "live":
            self._report_boundary(arguments)
            if self.on_aside is not None and self.resume_step and not self.after_step:  # the level is reported
                self.step_aside()
                self.on_aside()
        if self.keeper is None:
            return
        if self.phase == "live":
            self._mark()
            is_fit = self.boundaries.begin(self.steps, after)
            if self.boundaries.hopeless:
                self.give_up(CROSSED)
            elif is_fit and self.keeper is not None:
                self.keeper.at_boundary(self.steps, arguments)
            return
        if self.replay is not None:
            self.replay.pass_mark(self.steps)
        if self._is_back():
            self._arrive(arguments)
        else:
            self._skip_if_due()

    def _report_boundary(self, arguments: tuple[Any, Any]) -> None:
        if self.on_boundary is not None:
            with self.ours:
                self.on_boundary(self.steps, arguments)

    def _is_back(self) -> bool:
        """Return whether the log is used up: it ends at the boundary where the state was captured."""
        return (self.replay is None or self.replay.is_over) and self.steps >= self.resume_step

    def _skip_if_due(self) -> None:
        """Begin to skip steps once enough real ones are made.

        The first step is always real, because optimizers create their state in it. More follow until each DDP has
        ordered its buckets, which it does in the forward after its first backward.
        """
        real = self.steps - self._real_since
        if self.skipping or real == 0:
            return
        self.waiting_for_backward = [use for use in self.waiting_for_backward if not use.is_over]
        waits = bool(self.waiting_for_backward) or any(map(_needs_real_step, self.roots))
        if real < MAX_REAL_STEPS and waits:
            return
        self.phase = "skip"
        self._set_skipping(True)

    def _set_skipping(self, on: bool) -> None:
        if self.skipping != on:
            self.skipping = on
            for call in self.on_skipping:
                call(on)

    def _arrive(self, arguments: tuple[Any, Any]) -> None:
        assert self.keeper is not None
        self.end_return()
        if self._refused is not None:
            if self.is_followed:  # replicas must be equal
                raise self._fail(self._refused)
            self.differences.append(self._refused)
        try:
            self._unlimited(self.keeper.put_loaders_back)
            self.guarded(self.keeper.arrive, self.steps, arguments)
        except ResumeError as error:
            raise self.fail(error) from error.__cause__
        except Exception as error:
            raise self._fail(f"the state of step {self.steps} could not be restored: {error!r}") from error
        for call in self.on_restored:
            try:
                self._unlimited(call)
            except Exception as error:
                pass_on(error)
                say(f"lmres: the program's earlier outputs may be incomplete: {error!r}")
        is_marked = self.replay is None or not self.replay.marks or self.replay.marks[-1].step >= self.steps
        self.phase = "live"
        self.replay = None
        if not is_marked:  # another replica hands its log on before it marks the present step
            self._mark()
        if self._refused is not None:
            self.give_up(self._refused)

    def step_aside(self) -> None:
        """Switch all patches off for the rest of this process."""
        self.inside = ASIDE
        self.keeper = self.journal = None
        self.logging = False

    def end_return(self) -> None:
        self._set_skipping(False)
        if self._returning:
            self._returning = False
            for call in self.on_arrival:
                call()

    def _mark(self) -> None:
        if self.journal is not None and self.keeper is not None:
            self._tried(
                f"step {self.steps} cannot be recorded in the log", self.keeper.mark, self.steps, self.iterators
            )

    def _fail(self, message: str) -> ResumeError:
        return self.fail(ResumeError(message))

    def fail(self, error: ResumeError) -> ResumeError:
        """End fast-forward with an error. ``on_failure`` usually ends the process. If not, each later forward raises
        the error again, in case the program catches it."""
        self.end_return()
        is_new, self._error = error is not self._error, error
        if is_new and self.on_failure is not None:
            self.on_failure(error)
        return error

    def ended(self) -> None:
        """Handle the end of the program. If it ends during fast-forward, its results are not valid."""
        self.roots.on_drop = self.optimizers.on_drop = None  # from now on Python drops everything
        if self._returning:
            with self.ours:  # a new job with fewer epochs is refused; without its loop it would train them once more
                kind = StateMismatch if self.keeper is not None and self.keeper.is_changed_job() else ResumeError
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
        self.keeper = None
        self.journal = None
        self.logging = False
        self._on_problem(reason)


def _needs_real_step(root: Any) -> bool:
    return any(framework.needs_real_step(module) for framework, module in managed(root))
