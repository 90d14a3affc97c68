"""Distinguish the end of training from an interruption, and capture the final step.

A loop that exits after a signal counts as interrupted, and no further snapshot is taken. The exception is a loop that
ran all of its iterations. However, a signal handler can lower the limit of a ``while`` loop, or make every inner loop
exit immediately. Such loops count as complete only if no change made by a handler remains. A rank that did not receive
the signal itself cannot observe the handler's changes.

A program that stops itself based on a clock (``stop_cause``) is captured at the first loop that it exits.

A resumed loop that ends too early (``required_steps``) is not captured, because the next attempt would start there.
"""

from collections.abc import Callable
from types import FrameType

from lmres.adapters.detectors.numerics import NumericsChecks
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.runtime.signals import SignalDeferrer
from lmres.adapters.schema.notes import LoopStop
from lmres.adapters.snapshots.checkpointer import Checkpointer
from lmres.adapters.verification.verifier import ResumeVerifier
from lmres.autoresume.program.engine import ProgramEngine
from lmres.autoresume.program.loop_end import LoopExit
from lmres.autoresume.snapshots.contents import ProgramContents
from lmres.autoresume.snapshots.signal_changes import SignalChangeTracker
from lmres.autoresume.snapshots.stop_cause import LoopStopClassifier, recorded_stop

_INSPECTION_FAILED = "failed to inspect the training loop"


class TrainingEndHandler:
    """Forces a snapshot of the final step when the program leaves its training loop, unless a signal ended the loop.

    Args:
        engine: Tracks the program's loops and steps.
        checkpointer: Takes the final snapshot.
        numerics: Checks the final state.
        contents: Reads the program's variables, to find out why a loop ended.
        reporter: Sends status messages to the agent.
        signals: The signals that this worker has received, or None if it has no agent.
        handlers: Tracks the variables that the program's signal handlers have changed.
        verifier: Knows how far a resumed program must get.
    """

    def __init__(
        self,
        engine: ProgramEngine,
        checkpointer: Checkpointer,
        numerics: NumericsChecks,
        contents: ProgramContents,
        reporter: Reporter,
        signals: SignalDeferrer | None,
        handlers: SignalChangeTracker,
        verifier: ResumeVerifier,
    ) -> None:
        self.has_vault = True
        self._engine = engine
        self._checkpointer = checkpointer
        self._numerics = numerics
        self._reporter = reporter
        self._signals = signals
        self._handlers = handlers
        self._verifier = verifier
        self._on_empty_loop: Callable[[], None] | None = None
        self._classifier = LoopStopClassifier(contents)
        self.has_completed_loop = False
        """Whether the training loop has run all its iterations."""
        self._captured_step = -1
        """The step at which the end of an inner loop was captured."""
        self._has_left_inner_loop = False
        """Whether the program has broken out of an inner loop since a signal."""

    def set_empty_loop_callback(self, callback: Callable[[], None]) -> None:
        """Register a callback that runs if the training loop exits before this process has completed a step."""
        self._on_empty_loop = callback

    def notify_empty_loop(self) -> None:
        """Run the callback registered with ``set_empty_loop_callback``, if any."""
        if self._on_empty_loop is not None:
            self._on_empty_loop()

    def on_loop_exit(self, frame: FrameType, loop_exit: LoopExit) -> None:
        """Handle the exit of a training loop, by reporting an interruption or capturing the final step."""
        engine = self._engine
        checkpointer = self._checkpointer
        signals = self._signals
        step = engine.steps
        made_no_steps = engine.steps == engine.started_at
        if loop_exit.is_inner:
            if signals is not None and signals.is_interrupted:
                self._has_left_inner_loop |= not loop_exit.is_count_exhausted
            elif self._captured_step != step:
                self._capture_final_step(self._classifier.classify_inner, frame, loop_exit)
            return

        self.has_completed_loop = loop_exit.is_count_exhausted
        if signals is not None:
            changed_flag = self._handlers.changed_flag(frame)
            if changed_flag or signals.is_interrupted:
                has_changes = bool(changed_flag) or self._handlers.has_changes(frame)
                if self._was_ended_by_signal(signals, loop_exit, has_changes=has_changes):
                    if checkpointer.saved_step != step:  # a pending capture may hold values derived from an exit flag
                        checkpointer.withdraw([step])
                    signals.report_interruption()
                    return
                signals.clear_received()
            self._has_left_inner_loop = False

        if self._is_premature(frame, loop_exit):
            self._verifier.required_steps.on_early_loop_exit(step)
            return
        if made_no_steps:
            self.notify_empty_loop()
        if made_no_steps and self.has_vault:
            self._reporter.report_loop_end(step, is_stopped=recorded_stop(engine.notes, step).cause == "clock")
        elif self._captured_step != step:
            self._capture_final_step(self._classifier.classify, frame, loop_exit)

        if loop_exit.is_count_exhausted or not self._numerics.monitor.is_suspicion_recent:
            self._numerics.check()
        if signals is not None:
            signals.has_finished_training = True
            signals.deliver(frame)

    def _is_premature(self, frame: FrameType, loop_exit: LoopExit) -> bool:
        """Return whether a resumed loop has ended before the required step, for no reason that may rightly differ."""
        engine = self._engine
        required_steps = self._verifier.required_steps
        if not required_steps.is_short(engine.steps):
            return False
        stop = engine.protection.run_or_give_up(
            _INSPECTION_FAILED, self._classifier.classify, frame, loop_exit, engine.steps
        )
        cause = "" if stop is None else stop.cause
        if cause == "clock" or (cause and not self._verifier.is_repeatable):  # such as early stopping on a GPU
            required_steps.waive()
        return required_steps.is_short(engine.steps)

    def _was_ended_by_signal(self, signals: SignalDeferrer, loop_exit: LoopExit, *, has_changes: bool) -> bool:
        """Return whether a loop that ended after a signal was interrupted, rather than complete."""
        if self._engine.loops.inner_loop_may_exit_early():
            has_reacted = self._has_left_inner_loop and not signals.has_expired  # its flag may be invisible: an Event
            was_cut_short = has_changes or has_reacted or not signals.has_local_signal
        else:
            was_cut_short = has_changes and not loop_exit.iterators
        # The program handled a request such as "save now" long ago and continued training.
        was_handled = signals.has_expired and self._handlers.has_seen_changes and not has_changes
        return was_cut_short or not (loop_exit.is_count_exhausted or was_handled)

    def _capture_final_step(
        self, classify: Callable[[FrameType, LoopExit, int], LoopStop | None], frame: FrameType, loop_exit: LoopExit
    ) -> None:
        """Force a snapshot that records why the loop ended and report the end, unless ``classify`` returns None."""
        engine = self._engine
        stop = engine.protection.run_or_give_up(_INSPECTION_FAILED, classify, frame, loop_exit, engine.steps)
        if stop is not None and stop.cause == "clock":
            self._verifier.required_steps.waive()
        if stop is not None and self.has_vault:
            engine.notes.loop_stop = stop
            if self._checkpointer.capture_now(stop.step, (frame, None)):
                self._captured_step = stop.step if loop_exit.is_inner else -1
                self._reporter.report_loop_end(stop.step, is_stopped=stop.cause == "clock")
