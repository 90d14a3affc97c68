"""Trace a few frames of the program, and share Python's trace function with the program's own tools.

A thread has one trace function, and each frame has one more. A debugger or ``coverage`` needs the same two places. So
while lmres traces, it owns both, and passes every event on to that tool, the *guest*. ``sys.settrace`` and
``sys.gettrace`` are replaced for that time, and then set and return the guest. A tool can therefore attach or detach at
any moment without ending our tracing, and a program that looks for a debugger does not find lmres.
"""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable, Container
from sys import gettrace, settrace  # Python's own functions, also while those in ``sys`` are replaced
from threading import get_ident
from types import FrameType
from typing import Any

from lmres.adapters.interpose import patches, profile_hook, table
from lmres.adapters.interpose.patches import skip_compilation

TraceFunction = Callable[..., Any]
"""Of a debugger or of ``coverage``."""

TraceHandler = Callable[[FrameType, str], None]
FrameSelector = Callable[[FrameType], tuple[TraceHandler, bool] | None]
"""Returns what gets the events of a frame, and whether it needs each instruction. None: the frame is not traced."""

_active_tracings: list[Tracing] = []
"""The tracings that are on. The last one owns the trace function, and an earlier one is its guest."""


class Tracing:
    """One tracing of the thread that starts it."""

    def __init__(self) -> None:
        self.is_active = False
        self.function_filter: Container[str] | None = None
        """If set, calls of functions with other names are not looked at, which is much faster."""
        self._is_paused = False
        self._is_paused_for_token = False
        self._needs_reattach = False
        """The guest has changed. It may have replaced or deleted the trace functions of running frames."""
        self._is_unwinding = False
        """One of our trace functions has raised, and Python has switched tracing off until ``reinstall``."""
        self._thread_id = 0
        self._select_called: FrameSelector = lambda frame: None
        self._guest: TraceFunction | None = None
        self._dispatch = self._on_call
        self._frame_tracers: dict[int, _FrameTracer] = {}
        """Our trace functions by the id of their frame, so that one which a debugger has replaced can be put back."""
        atexit.register(self.stop)  # a loop may end while it is traced, and later this module's names are gone

    @property
    def is_tracing_calls(self) -> bool:
        return self.is_active and not self._is_paused and gettrace() is self._dispatch

    def start(self, select_running: FrameSelector, select_called: FrameSelector = lambda frame: None) -> None:
        """``running`` is asked for the frames that run now, and ``called`` for those that begin later."""
        self.stop()
        self.is_active = True
        self._is_paused = False
        self._select_called = select_called
        self._thread_id = get_ident()
        if gettrace() is not self._dispatch:
            self._guest = gettrace()

        if not _active_tracings:
            patches.set_attribute(table.TRACERS, sys, "settrace", _set_guest)
            patches.set_attribute(table.TRACERS, sys, "gettrace", _get_guest)
        _active_tracings.append(self)

        for frame in _running_frames():
            if selection := select_running(frame):
                on_event, needs_opcodes = selection
                self.trace_frame(frame, on_event, needs_opcodes)
        self._reattach_frames()

    def stop(self) -> None:
        if not self.is_active:
            return
        self.is_active = False
        _active_tracings.remove(self)
        for other in _active_tracings:
            if other._guest is self._dispatch:
                other._guest = self._guest
        if not _active_tracings:
            patches.remove(table.TRACERS)

        self.untrace_all()
        self._frame_tracers.clear()
        if get_ident() == self._thread_id and gettrace() in (None, self._dispatch):
            settrace(self._guest)

    def reinstall(self, *, is_paused: bool = False) -> None:
        """Trace again after Python has dropped a trace function that has raised. While paused, only the guest gets
        events, and without a guest the program runs at full speed."""
        self._is_paused = is_paused
        if gettrace() not in (None, self._dispatch):
            self._adopt_guest()
        elif self._is_owner():
            self._install()

    def can_pause(self) -> bool:
        """Return whether a pause would let the program run at full speed."""
        return self._guest is None and self._is_owner()

    def pause_for(self, token: PauseToken) -> None:
        """Pause until ``token`` is freed, or until ``end_pause``."""
        token.tracing = self
        self._is_paused_for_token = True
        self.reinstall(is_paused=True)

    def end_pause(self) -> None:
        if self._is_paused_for_token and get_ident() == self._thread_id:
            self._is_paused_for_token = False
            self.reinstall()

    def expect_guest(self) -> None:
        """Take the trace function back right after C code has set it, as ``coverage`` does. Call this on the audit
        event ``sys.settrace``, which comes before the change.

        Python raises that event too when it drops a trace function that has raised. Tracing must then stay off: a
        second exception at the start of a ``with`` block's handler would stay in ``sys.exc_info`` for good.
        """
        if self._is_owner() and not self._is_unwinding:
            profile_hook.add(self._after_foreign_change)

    def trace_frame(self, frame: FrameType, on_event: TraceHandler, needs_opcodes: bool) -> None:
        """Give the events of a running frame to ``on_event``, in place of an earlier function."""
        tracer = self._ensure_tracer(frame)
        tracer.on_event = on_event
        tracer.needs_opcodes = needs_opcodes
        tracer.attach(frame)

    def get_handler(self, frame: FrameType) -> TraceHandler | None:
        tracer = self._get_tracer(frame)
        return None if tracer is None else tracer.on_event

    def untrace_frame(self, frame: FrameType) -> None:
        """Stop following a frame. The guest still gets its events."""
        tracer = self._get_tracer(frame)
        if tracer is None:
            return
        tracer.on_event = None
        tracer.needs_opcodes = False
        frame.f_trace_opcodes = tracer.had_opcodes
        if self._guest is None:
            tracer.next_tracer = tracer.internal_tracer
        if not self.is_active or tracer.next_tracer is None:
            self._frame_tracers.pop(id(frame), None)
            frame.f_trace = tracer.next_tracer

    def untrace_all(self) -> None:
        for frame in _running_frames():
            self.untrace_frame(frame)

    def _is_owner(self) -> bool:
        return self.is_active and _active_tracings[-1] is self and get_ident() == self._thread_id

    def _get_tracer(self, frame: FrameType) -> _FrameTracer | None:
        tracer = frame.f_trace
        if isinstance(tracer, _FrameTracer) and tracer.tracing is self:
            return tracer
        return None

    def _ensure_tracer(self, frame: FrameType) -> _FrameTracer:
        tracer = self._get_tracer(frame) or _FrameTracer(self, frame)
        self._frame_tracers[id(frame)] = tracer
        return tracer

    def _install(self) -> None:
        self._is_unwinding = False
        if self._is_paused and self._guest is None:
            settrace(None)
        else:
            settrace(self._dispatch)

    def _reattach_frames(self) -> None:
        """Put our trace functions in front of those that the guest has given to the running frames."""
        self._needs_reattach = False
        for frame in _running_frames():
            tracer = self._frame_tracers.get(id(frame))
            if tracer is not None and tracer.code is frame.f_code and frame.f_trace is not tracer:
                tracer.next_tracer = frame.f_trace
                tracer.attach(frame)
            elif frame.f_trace is not None and not _is_internal(frame.f_trace):
                self._ensure_tracer(frame).attach(frame)
        self._install()

    def _adopt_guest(self) -> None:
        """Make whatever has replaced our trace function the guest."""
        if not self._is_owner():
            return
        installed = gettrace()
        if installed is not self._dispatch and installed is not self._guest:
            self._guest = installed
            self._needs_reattach = True
        if self._needs_reattach:
            self._reattach_frames()
        elif installed is not self._dispatch:  # coverage installs itself again at each call
            self._install()

    def _after_foreign_change(self, frame: FrameType, event: str, argument: object) -> None:
        profile_hook.remove(self._after_foreign_change)
        self._adopt_guest()

    def _on_call(self, frame: FrameType, event: str, argument: object) -> Any:
        is_wanted = self.function_filter is None or frame.f_code.co_name in self.function_filter
        if not is_wanted and self._guest is None and not self._needs_reattach:
            return None

        if not self.is_active or get_ident() != self._thread_id:
            # the program has saved this function, or the tracing has moved
            settrace(self._guest)
            if self._guest is None:
                return None
            return self._guest(frame, event, argument)
        if frame.f_globals is _GLOBALS:  # a debugger must not stop in the function that has just attached it
            return None

        self._frame_tracers.pop(id(frame), None)  # of an earlier frame at this address
        if is_wanted and not self._is_paused:
            if selection := self._select_called(frame):
                on_event, needs_opcodes = selection
                self.trace_frame(frame, on_event, needs_opcodes)
            else:
                self.untrace_frame(frame)  # a generator is called again after each yield

        if self._guest is not None:
            self._call_guest(self._guest, frame, argument)
        self._adopt_guest()
        return None  # the frame keeps the trace function that it has now

    def _call_guest(self, guest: TraceFunction, frame: FrameType, argument: object) -> None:
        tracer = self._get_tracer(frame)
        guest_function = guest(frame, "call", argument)
        if guest_function is not None or tracer is not None:
            if tracer is None:
                tracer = _FrameTracer(self, frame)
            if guest_function:
                tracer.next_tracer = guest_function
            self._frame_tracers[id(frame)] = tracer
            tracer.attach(frame)


class PauseToken:
    """Base class of the tokens for ``Tracing.pause_for``. It lives in this module, whose frames no debugger sees."""

    tracing: Tracing

    def __del__(self) -> None:
        self.tracing.end_pause()


class _FrameTracer:
    """The trace function of one frame. ``theirs``: the one that the frame would have without us."""

    __slots__ = ("code", "had_opcodes", "internal_tracer", "needs_opcodes", "next_tracer", "on_event", "tracing")

    def __init__(self, tracing: Tracing, frame: FrameType) -> None:
        self.tracing = tracing
        self.code = frame.f_code
        self.next_tracer: TraceFunction | None = frame.f_trace
        self.internal_tracer: TraceFunction | None = None
        """What another part of lmres had set. It gets the frame back when no guest needs it."""
        if self.next_tracer is not None and _is_internal(self.next_tracer):
            self.internal_tracer = self.next_tracer
        self.had_opcodes = frame.f_trace_opcodes
        self.on_event: TraceHandler | None = None
        self.needs_opcodes = False

    def attach(self, frame: FrameType) -> None:
        frame.f_trace = self
        frame.f_trace_opcodes = self.had_opcodes or self.needs_opcodes

    def __call__(self, frame: FrameType, event: str, argument: object) -> Any:
        tracing = self.tracing
        if event == "return":
            tracing._frame_tracers.pop(id(frame), None)
        if self.on_event is not None and tracing.is_active and not tracing._is_paused:
            try:
                self.on_event(frame, event)
            except BaseException:  # Python now removes this function from the frame
                tracing._frame_tracers.pop(id(frame), None)
                tracing._is_unwinding = True
                raise

        if tracing._guest is None:  # a tool that has detached may have left its function behind
            self.next_tracer = self.internal_tracer
        if self.next_tracer is None or (event == "opcode" and not self.had_opcodes):
            return None  # the frame keeps the trace function that it has now
        next_function = self.next_tracer(frame, event, argument)
        if not tracing.is_active:
            return next_function

        if next_function:
            self.next_tracer = next_function
        if not (self.needs_opcodes and frame.f_trace_opcodes):  # since Python 3.13, pdb switches them on and off
            self.had_opcodes = frame.f_trace_opcodes
        if frame.f_trace is not self and frame.f_trace is not self.next_tracer:
            tracing._needs_reattach = True
        if self.on_event is not None or frame.f_trace is not None:
            self.attach(frame)
        tracing._adopt_guest()
        return None


def _is_internal(function: TraceFunction) -> bool:
    return str(getattr(function, "__module__", "")).startswith("lmres.")


def _running_frames() -> list[FrameType]:
    frames = []
    frame = sys._getframe().f_back
    while frame is not None:
        if frame.f_globals is not _GLOBALS:
            frames.append(frame)
        frame = frame.f_back
    return frames


def _set_guest(function: TraceFunction | None, /) -> None:
    """``sys.settrace`` while lmres traces. A tool may keep this function, and call it later or in another thread."""
    owner = _active_tracings[-1] if _active_tracings else None
    if owner is None or not owner._is_owner():
        settrace(function)
        return
    if function is owner._dispatch:
        return
    settrace(None)  # neither the old guest nor the new one is to see the calls below
    owner._guest = function
    owner._reattach_frames()
    owner._needs_reattach = True  # pdb deletes the functions of the frames after this call


def _get_guest() -> TraceFunction | None:
    """``sys.gettrace`` while lmres traces."""
    trace_function = gettrace()
    for tracing in reversed(_active_tracings):
        if trace_function is tracing._dispatch:
            trace_function = tracing._guest
    return trace_function


_GLOBALS = globals()
for _callback in (Tracing._on_call, Tracing._after_foreign_change, _FrameTracer.__call__, _set_guest):
    skip_compilation(_callback.__code__, recursive=True)
