"""Tell the ``Saver`` where the iterations end, by tracing the program from each optimizer step on.

A capture starts at the end of a loop iteration, and the copy overlaps with the next forward and backward pass. The
program waits for the rest of the copy before its next optimizer step. The last step is captured when the program leaves
its loop (``iterations``).
"""

from collections.abc import Callable
from dataclasses import replace
from types import FrameType

import torch

from lmres.adapters.capture.fingerprint import pick_evenly
from lmres.adapters.declared.loader_marks import LoaderMark
from lmres.adapters.declared.loaders import LoaderState
from lmres.autoresume.enabled.iterations import IterationTracker, Place
from lmres.autoresume.interpose.tracing import TraceHandler, Tracing
from lmres.enabled.saver import Saver
from lmres.enabled.waits import log_once


def trace_iteration_end(
    tracing: Tracing, on_iteration_end: Callable[[], None], on_stop: Callable[[], object] = tuple
) -> None:
    """Trace the calling frames, and call ``on_iteration_end`` when the current loop iteration ends.

    A checkpoint is exact only if it is captured between two iterations. Any earlier, a scheduler may not have stepped
    yet. Any later, the program has already fetched the next batch. No function is called at that point, but Python's
    trace function sees the program jump backward over its call of ``optimizer.step()``::

        for step in range(first, last):     ◀─┐ the iteration has ended: ``on_iteration_end`` is called
            batch = next(batches)             │ the next iteration has begun: tracing stops
            optimizer.step()                  │ this function is called: tracing begins
            schedule.step()                  ─┘

    If an iteration of an outer loop (an epoch) ends too, the callback runs again, because the program may have changed
    more state. Python evaluates the condition of a ``while`` loop before it jumps back, so there the callback runs
    after the condition, and not at all for the last iteration. It does not run after ``break`` either. ``on_stop`` is
    called when tracing has stopped.
    """

    def trace_frame(frame: FrameType) -> tuple[TraceHandler, bool] | None:
        package, _, _ = str(frame.f_globals.get("__name__")).partition(".")
        if package in ("torch", "lmres"):
            return None
        call_offset = frame.f_lasti
        is_after_call = True

        def on_event(frame: FrameType, event: str) -> None:
            nonlocal is_after_call
            if event != "line":
                return
            was_after_call = is_after_call
            is_after_call = frame.f_lasti > call_offset
            if is_after_call:
                return
            if was_after_call:
                on_iteration_end()
            else:
                tracing.stop()
                on_stop()

        return on_event, False

    tracing.start(trace_frame)


class LoopFollower:
    """The ``Iterations`` of a program without ``Session.end_step``. It must be created in the program's setup."""

    def __init__(self, saver: Saver) -> None:
        self._saver = saver
        self._tracing = Tracing()
        self._tracker = IterationTracker(self)
        self._has_iteration_ended = False
        self._parameters = pick_evenly([each for model in saver.state.tracked.roots for each in model.parameters()])
        self._loaders: dict[str, LoaderMark] = {}
        self._after_step: object = None
        self._is_tail_idle: bool | None = None
        """Whether no iteration has changed a parameter or a learning rate after its step. None before the first."""

    @property
    def is_in_loop(self) -> bool:
        return self._tracker.place is not Place.OUTSIDE

    def stop(self) -> None:
        self._tracing.stop()
        self._tracker.stop()

    def before_update(self, *, is_last: bool) -> None:
        if is_last and self._tracing.is_active:
            self._tracing.stop()
            if not self._has_iteration_ended:
                log_once("no checkpoint is saved: optimizer.step() must be called in a for or while loop")

    def after_update(self) -> None:
        self._saver.step += 1
        self._saver.run(self._follow_iteration)

    def _follow_iteration(self) -> None:
        saver = self._saver
        saver.on_step()
        self._after_step = self._signature()
        for name, state in saver.state.added.items():
            if isinstance(state, LoaderState):
                self._loaders.setdefault(name, LoaderMark(state)).set()
        self._tracker.on_step()
        if saver.is_capture_due():
            self._has_iteration_ended = False
            trace_iteration_end(self._tracing, lambda: saver.run(self._capture), self._tracker.rearm)
        self._tracker.rearm()

    def _capture(self) -> None:
        self._has_iteration_ended = True
        self._saver.capture()

    def _signature(self) -> object:
        rates = (group.get("lr") for each in self._saver.state.tracked.optimizers for group in each.param_groups)
        with torch._C.DisableTorchFunction():
            return [each._version if isinstance(each, torch.Tensor) else each for each in (*self._parameters, *rates)]

    def on_iteration_end(self) -> None:
        self._is_tail_idle = self._is_tail_idle is not False and self._signature() == self._after_step
        self._saver.run(self._saver.end_iteration)

    def on_iteration_start(self) -> None:
        if self._saver.is_stopping:
            self._saver.terminate()

    def on_loop_exit(self, *, is_raising: bool) -> None:
        self._saver.run(lambda: self.save_last_step(is_interrupted=is_raising))
        if self._saver.termination.is_pending:
            self._saver.terminate()

    def save_last_step(self, *, is_interrupted: bool = True) -> None:
        """Save the latest step if the state at the end of its iteration is known. Write any pending capture.

        Args:
            is_interrupted: Whether an exception or a signal has ended the loop, instead of the program's own logic.
        """
        saver = self._saver
        place = self._tracker.place
        state = saver.state.whole
        has_only_weights = not (state.states or state.schedulers or state.scalers)
        saver.driver.finish(block=True)
        unfinished = {name: loader for name, loader in self._loaders.items() if loader.is_unfinished}
        if unfinished and not is_interrupted and place in (Place.TAIL, Place.HEADER):
            saver.save_now(replace(state, states={**state.states, **unfinished}))
        elif place is Place.TAIL:
            if not is_interrupted or self._tracker.has_completed_body:
                saver.save_now()
            elif has_only_weights and self._is_tail_idle and self._signature() == self._after_step:
                saver.save_now(state)
        elif place is Place.HEADER and not is_interrupted and saver.files.captured_step != saver.step:
            saver.save_now()
        elif place is not Place.OUTSIDE:
            saver.save_marked()
