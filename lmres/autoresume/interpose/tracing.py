"""Trace selected frames of the program, while sharing the trace function with debuggers and ``coverage``.

Python has one global trace function per thread and one local trace function per frame, and such tools need both. While
lmres is tracing, it owns both and forwards every event to the tool, which is called the *guest*. During that time,
``sys.settrace`` and ``sys.gettrace`` are patched to set and return the guest. A tool can therefore attach or detach at
any moment without interrupting lmres, and a program that checks for a debugger does not detect lmres.
"""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable, Container
from sys import gettrace, settrace  # the originals, even while ``sys`` is patched
from threading import get_ident
from types import FrameType
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.patches import skip_compilation
from lmres.autoresume.interpose import profile_hook

TraceFunction = Callable[..., Any]
"""The trace function of a debugger or of ``coverage``."""

TraceHandler = Callable[[FrameType, str], None]
FrameSelector = Callable[[FrameType], tuple[TraceHandler, bool] | None]
"""Returns a frame's event handler and whether it needs opcode events, or None to leave the frame untraced."""

_active_tracings: list[Tracing] = []
"""The active tracers, oldest first. The newest owns the trace function, and has its predecessor as a guest."""


class Tracing:
    """A tracer for selected frames of the thread that calls ``start``."""

    def __init__(self) -> None:
        self.is_active = False
        self.function_filter: Container[str] | None = None
        """If set, only calls of functions with these names are inspected, which is much faster."""
        self._is_paused = False
        self._is_paused_for_token = False
        self._needs_reattach = False
        """Whether the guest has changed, and may have replaced or deleted the trace functions of running frames."""
        self._is_unwinding = False
        """Whether a handler has raised, so that Python has disabled tracing until ``reinstall``."""
        self._thread_id = 0
        self._select_called: FrameSelector = lambda frame: None
        self._guest: TraceFunction | None = None
        self._dispatch = self._on_call
        self._frame_tracers: dict[int, _FrameTracer] = {}
        """The local trace functions by frame id, kept so that they can be restored if a debugger replaces them."""
        # A loop may end while it is traced, and the interpreter's shutdown clears this module's globals.
        atexit.register(self.stop)

    @property
    def is_tracing_calls(self) -> bool:
        return self.is_active and not self._is_paused and gettrace() is self._dispatch

    def start(self, select_running: FrameSelector, select_called: FrameSelector = lambda frame: None) -> None:
        """Start tracing the current thread. An already installed trace function becomes the guest.

        Args:
            select_running: Selects the frames to trace among those that are on the stack now.
            select_called: Selects the frames to trace among those that start later.
        """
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
        """Stop tracing, and hand the trace function back to the guest."""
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
        """Reinstall the trace function, which Python removes when it raises an exception.

        Args:
            is_paused: Whether to deliver events only to the guest. Without a guest, the program then runs at full
                speed.
        """
        self._is_paused = is_paused
        if gettrace() not in (None, self._dispatch):
            self._adopt_guest()
        elif self._is_owner():
            self._install()

    def can_pause(self) -> bool:
        """Return whether a pause would let the program run at full speed."""
        return self._guest is None and self._is_owner()

    def pause_for(self, token: PauseToken) -> None:
        """Pause tracing until ``token`` is garbage collected or ``end_pause`` is called."""
        token.tracing = self
        del token  # see ``PauseToken``
        self._is_paused_for_token = True
        self.reinstall(is_paused=True)

    def end_pause(self) -> None:
        if self._is_paused_for_token and get_ident() == self._thread_id:
            self._is_paused_for_token = False
            self.reinstall()

    def expect_guest(self) -> None:
        """Prepare to reclaim the trace function right after C code replaces it, as ``coverage`` does.

        Call this on the ``sys.settrace`` audit event, which precedes the change. Python also emits that event when it
        removes a trace function that has raised. Tracing must then stay off, because a second exception at the start of
        a ``with`` block's handler would remain in ``sys.exc_info`` permanently.
        """
        if self._is_owner() and not self._is_unwinding:
            profile_hook.add(self._after_foreign_change)

    def trace_frame(self, frame: FrameType, on_event: TraceHandler, needs_opcodes: bool) -> None:
        """Send the events of a running frame to ``on_event``, replacing any previous handler."""
        tracer = self._ensure_tracer(frame)
        tracer.on_event = on_event
        tracer.needs_opcodes = needs_opcodes
        tracer.attach(frame)

    def get_handler(self, frame: FrameType) -> TraceHandler | None:
        tracer = self._get_tracer(frame)
        return None if tracer is None else tracer.on_event

    def untrace_frame(self, frame: FrameType) -> None:
        """Remove the handler of a frame. The guest still receives the frame's events."""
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
        """Return whether this is the newest active tracer, and is called from the thread that it traces."""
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
        """Put a ``_FrameTracer`` in front of each trace function that the guest has set on a running frame."""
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
        """Reclaim the global trace function. If another tool has replaced it, that tool becomes the guest."""
        if not self._is_owner():
            return
        installed = gettrace()
        if installed is not self._dispatch and installed is not self._guest:
            self._guest = installed
            self._needs_reattach = True
        if self._needs_reattach:
            self._reattach_frames()
        elif installed is not self._dispatch:  # coverage reinstalls itself on every call
            self._install()

    def _after_foreign_change(self, frame: FrameType, event: str, argument: object) -> None:
        profile_hook.remove(self._after_foreign_change)
        self._adopt_guest()

    def _on_call(self, frame: FrameType, event: str, argument: object) -> Any:
        """Handle a call event, as the global trace function."""
        is_wanted = self.function_filter is None or frame.f_code.co_name in self.function_filter
        if not is_wanted and self._guest is None and not self._needs_reattach:
            return None

        if not self.is_active or get_ident() != self._thread_id:
            # The program has saved and reinstalled this function, or the tracer has moved to another thread.
            settrace(self._guest)
            if self._guest is None:
                return None
            return self._guest(frame, event, argument)
        if frame.f_globals is _GLOBALS:  # a debugger must not stop in the function that has just attached it
            return None

        self._frame_tracers.pop(id(frame), None)  # a finished frame may have had the same id
        if is_wanted and not self._is_paused:
            if selection := self._select_called(frame):
                on_event, needs_opcodes = selection
                self.trace_frame(frame, on_event, needs_opcodes)
            else:
                self.untrace_frame(frame)  # a generator gets a new call event after each yield

        if self._guest is not None:
            self._call_guest(self._guest, frame, argument)
        self._adopt_guest()
        return None  # keeps the frame's current trace function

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
    """Base class for the tokens of ``Tracing.pause_for``. The pause ends when the token is garbage collected.

    The finalizer is defined in this module because its frames are hidden from debuggers.

    A function that handles a token must delete its variable before it returns. A thread that samples stacks may keep
    the function's frame alive, and the program would then enter its training loop untraced.
    """

    tracing: Tracing

    def __del__(self) -> None:
        self.tracing.end_pause()


class _FrameTracer:
    """The local trace function of one frame. It calls the lmres handler and then ``next_tracer``.

    Attributes:
        next_tracer: The trace function that the frame would have without this tracer.
        had_opcodes: The value that ``f_trace_opcodes`` would have without this tracer.
    """

    __slots__ = ("code", "had_opcodes", "internal_tracer", "needs_opcodes", "next_tracer", "on_event", "tracing")

    def __init__(self, tracing: Tracing, frame: FrameType) -> None:
        self.tracing = tracing
        self.code = frame.f_code
        self.next_tracer: TraceFunction | None = frame.f_trace
        self.internal_tracer: TraceFunction | None = None
        """A trace function set by another part of lmres. It is restored when no guest traces the frame."""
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

        if tracing._guest is None:  # a detached tool may have left its trace function behind
            self.next_tracer = self.internal_tracer
        if self.next_tracer is None or (event == "opcode" and not self.had_opcodes):
            return None  # keeps the frame's current trace function
        next_function = self.next_tracer(frame, event, argument)
        if not tracing.is_active:
            return next_function

        if next_function:
            self.next_tracer = next_function
        if not (self.needs_opcodes and frame.f_trace_opcodes):  # pdb toggles opcode events since Python 3.13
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
    """Set the guest. This replaces ``sys.settrace`` while lmres is tracing.

    A tool may keep a reference to this function, and call it after tracing has stopped or from another thread.
    """
    owner = _active_tracings[-1] if _active_tracings else None
    if owner is None or not owner._is_owner():
        settrace(function)
        return
    if function is owner._dispatch:
        return
    settrace(None)  # hide the following calls from both the old and the new guest
    owner._guest = function
    owner._reattach_frames()
    owner._needs_reattach = True  # pdb deletes the frames' trace functions after this call


def _get_guest() -> TraceFunction | None:
    """Return the guest. This replaces ``sys.gettrace`` while lmres is tracing."""
    trace_function = gettrace()
    for tracing in reversed(_active_tracings):
        if trace_function is tracing._dispatch:
            trace_function = tracing._guest
    return trace_function


_GLOBALS = globals()
for _callback in (Tracing._on_call, Tracing._after_foreign_change, _FrameTracer.__call__, _set_guest):
    skip_compilation(_callback.__code__, recursive=True)
