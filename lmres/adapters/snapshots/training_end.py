"""Tell the end of the training from an interruption, and capture the last step.

A loop that ends after a signal has been interrupted, and nothing more is captured. Only one that has used up its count
is complete all the same. But a handler may change the limit of a ``while``, or end each inner loop at once. Where that
is possible, no change by a handler may be left. A rank that got no signal itself cannot see the handler's changes.

A program that stops itself by a clock (``self_stop``) is captured at the first loop that it leaves.
"""

from collections.abc import Callable
from types import FrameType

from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.program.loop_end import Exit
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.runtime.signals import Signals
from lmres.adapters.snapshots.checkpointer import Checkpointer
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.snapshots.handlers import HandlerChanges
from lmres.adapters.snapshots.self_stop import STOP, Causes, Stop


class TrainingEnd:
    """Forces a snapshot of the last step when the program leaves its loop, unless a signal has ended that.

    Args:
        engine: Tracks the program's loops and steps.
        checkpointer: Takes the last snapshot.
        contents: Reads the program's variables, to find out why a loop has ended.
        report: Sends status messages to the agent.
        signals: The signals that this worker has received, or None if it has no agent.
        handlers: Tracks the variables that the program's signal handlers have changed.
    """

    def __init__(
        self,
        engine: ProgramEngine,
        checkpointer: Checkpointer,
        contents: ProgramContents,
        report: Reporter,
        signals: Signals | None,
        handlers: HandlerChanges,
    ) -> None:
        self.has_vault = True
        self.has_failed = False
        """Whether the program has raised an exception that it did not catch."""
        self._engine = engine
        self._checkpointer = checkpointer
        self._report = report
        self._signals = signals
        self._handlers = handlers
        self._on_empty_loop: Callable[[], None] | None = None
        self._causes = Causes(contents)
        self._captured_at = -1
        """The step at which the end of an inner loop was captured."""

    def set_empty_loop_callback(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` if the training loop ends before this process has made a step."""
        self._on_empty_loop = callback

    def notify_empty_loop(self) -> None:
        """Handle a training loop that has ended before this process has made a step."""
        if self._on_empty_loop is not None:
            self._on_empty_loop()

    def at_forward(self, frame: FrameType) -> None:
        if self._signals is not None:
            self._signals.at_forward(frame)

    def left_loop(self, frame: FrameType, found: Exit) -> None:
        engine = self._engine
        checkpointer = self._checkpointer
        signals = self._signals
        step = engine.steps
        made_no_steps = engine.steps == engine.started_at
        if found.is_inner:
            if self._captured_at != step and not (signals is not None and signals.is_interrupted):
                self._capture(self._causes.of_inner, frame, found)
            return

        if signals is not None:
            changed_flag = self._handlers.changed_flag(frame)
            if changed_flag or signals.is_interrupted:
                has_changes = bool(changed_flag) or self._handlers.has_changes(frame)
                if self._was_ended_by_signal(signals, found, has_changes=has_changes):
                    if checkpointer.saved_step != step:  # a capture that is under way may hold what follows from a flag
                        checkpointer.before_step([step])
                    signals.report_interruption()
                    return
                signals.forget()

        if made_no_steps:
            self.notify_empty_loop()
        if made_no_steps and self.has_vault:
            self._report.loop_ended(step, is_stopped=Stop.of(engine.learned, step).cause == "clock")
        elif self._captured_at != step:
            self._capture(self._causes.of, frame, found)

        if found.is_counted or not checkpointer.numbers.has_just_begun:
            checkpointer.check_numbers()
        if signals is not None:
            signals.has_trained = True
            signals.deliver(frame)

    def _was_ended_by_signal(self, signals: Signals, loop_exit: Exit, *, has_changes: bool) -> bool:
        """Return whether a loop that ended after a signal was interrupted, rather than complete."""
        if self._engine.loops.may_cut_rounds():
            was_cut_short = has_changes or not signals.has_own
        else:
            was_cut_short = has_changes and not loop_exit.iterators
        # The program has long since dealt with a request such as "save now", and has trained on.
        was_handled = signals.is_long_ago and self._handlers.has_seen_changes and not has_changes
        return was_cut_short or not (loop_exit.is_counted or was_handled)

    def at_exit(self) -> None:
        """Handle the exit of the interpreter. After a signal or an exception, the training has not reached its end."""
        is_interrupted = self._signals is not None and self._signals.is_interrupted
        if not is_interrupted and not self.has_failed:
            self._checkpointer.check_numbers_at_end("at the end of the program")

    def _capture(self, why: Callable[[FrameType, Exit, int], Stop | None], frame: FrameType, found: Exit) -> None:
        engine = self._engine
        stop = engine.tried("failed to inspect the training loop", why, frame, found, engine.steps)
        if stop is not None and self.has_vault:
            engine.learned[STOP] = stop
            if self._checkpointer.capture_last(stop.step, (frame, None)):
                self._captured_at = stop.step if found.is_inner else -1
                self._report.loop_ended(stop.step, is_stopped=stop.cause == "clock")
