"""Trace the lines of a few frames for a moment. A debugger or ``coverage`` that traces already misses no event."""

import atexit
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from lmres.adapters.interpose.patches import untraced

TraceFunction = Callable[..., Any]
"""Of a debugger or of ``coverage``."""

OnEvent = Callable[[FrameType, str], None]
Choose = Callable[[FrameType], tuple[OnEvent, bool] | None]
"""Returns what gets the events of a frame, and whether it needs each instruction. None: the frame is not traced."""


class Tracing:
    """One tracing of the thread that starts it."""

    def __init__(self) -> None:
        self.is_on = False
        self._choose: Choose = lambda frame: None
        self._before: TraceFunction | None = None
        atexit.register(self.stop)  # a loop may end while it is traced, and later this module's names are gone

    def start(self, running: Choose, called: Choose = lambda frame: None) -> None:
        """``running`` is asked for the frames that run now, and ``called`` for those that begin later."""
        self.stop()
        self.is_on, self._choose, self._before = True, called, sys.gettrace()
        frame: FrameType | None = sys._getframe(1)
        while frame is not None:
            if chosen := running(frame):
                frame.f_trace = _Local(self, frame, frame.f_trace, *chosen)
            frame = frame.f_back
        sys.settrace(self._on_call)

    def stop(self) -> None:
        if not self.is_on:
            return
        self.is_on = False
        if sys.gettrace() == self._on_call:  # else a debugger has taken over
            sys.settrace(self._before)
        frame: FrameType | None = sys._getframe()  # at the exit there is no caller
        while frame is not None:
            self._leave(frame)
            frame = frame.f_back

    def _leave(self, frame: FrameType) -> None:
        if isinstance(local := frame.f_trace, _Local) and local.tracing is self:
            frame.f_trace, frame.f_trace_opcodes = local.theirs, local.had_opcodes

    def _on_call(self, frame: FrameType, event: str, argument: object) -> Any:
        self._leave(frame)  # a generator is called again after each yield
        theirs = None
        if self._before is not None:
            theirs = self._before(frame, event, argument)
            if sys.gettrace() != self._on_call:  # coverage installs itself again, and a debugger may have ended
                self._before = sys.gettrace()
                sys.settrace(self._on_call)
        chosen = self._choose(frame) if self.is_on else None
        return _Local(self, frame, theirs, *chosen) if chosen else theirs


class _Local:
    """The trace function of one frame. ``theirs``: the one that it would have without us."""

    def __init__(
        self, tracing: Tracing, frame: FrameType, theirs: TraceFunction | None, on_event: OnEvent, needs_opcodes: bool
    ) -> None:
        self.tracing, self.theirs, self.had_opcodes = tracing, theirs, frame.f_trace_opcodes
        self._on_event = on_event
        frame.f_trace_opcodes |= needs_opcodes

    def __call__(self, frame: FrameType, event: str, argument: object) -> Any:
        if self.tracing.is_on:
            self._on_event(frame, event)
        if self.theirs is not None and (event != "opcode" or self.had_opcodes):
            following = self.theirs(frame, event, argument)
            self.theirs = following or self.theirs
            if frame.f_trace is not self:
                return following
        return None  # the frame keeps the trace function that it has now


for _traced in (Tracing._on_call, _Local.__call__):
    untraced(_traced.__code__, all_below=True)
