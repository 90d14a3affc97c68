"""Report the line events of a few long-running frames, without slowing down the functions that they call.

Python 3.12 and later provide ``sys.monitoring`` for this. Older versions need a trace function, which slows down every
call. That trace function therefore uninstalls itself when a function is called, and attaches a token to the new frame
whose finalizer reinstalls it. In those versions, a debugger or ``coverage`` takes precedence, and line events resume at
the first step after the tool detaches.
"""

from __future__ import annotations

import atexit
import contextlib
import dis
import functools
import itertools
import operator
import sys
from collections.abc import Callable, Iterator, Sequence
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from sys import gettrace, settrace  # the originals, even while ``tracing`` patches ``sys``
from threading import get_ident
from types import CodeType, FrameType

from lmres.adapters.interpose.patches import skip_compilation

RETURN_LINE = 0
"""The line number that is reported when a watched frame returns."""
ASYNC_FLAGS = CO_COROUTINE | CO_ASYNC_GENERATOR
SUSPENDABLE_FLAGS = CO_GENERATOR | ASYNC_FLAGS
LineHandler = Callable[[FrameType, int], bool | None]
"""Returns True for a line that it does not need, if it needs no other line before the next ``rearm`` either."""
_TOOL_IDS = (4, 3)
"""The ``sys.monitoring`` tool ids that Python does not reserve for a type of tool."""


def _acquire_tool_id() -> int | None:
    """Claim a free ``sys.monitoring`` tool id, or return None if none is available."""
    monitoring = vars(sys).get("monitoring")
    if monitoring is None:
        return None
    for tool in _TOOL_IDS:
        if monitoring.get_tool(tool) is None:
            monitoring.use_tool_id(tool, "lmres")
            return tool
    return None


@contextlib.contextmanager
def preserve_opcode_events() -> Iterator[None]:
    """Preserve the opcode events of a trace function set in this block when a profile function is added.

    Since Python 3.12, a code object forgets which tool traces its instructions when two tools first share an event. To
    trigger that transition in advance, this registers a dummy tool for a rare event, without a callback.
    """
    with contextlib.ExitStack() as stack:
        tool = _acquire_tool_id()
        if tool is not None:
            monitoring = vars(sys)["monitoring"]
            stack.callback(monitoring.free_tool_id, tool)
            stack.callback(monitoring.set_events, tool, 0)
            monitoring.set_events(tool, monitoring.events.STOP_ITERATION)
        yield


class _MonitoringLineWatcher:
    """The ``LineWatcher`` for Python 3.12 and later, based on ``sys.monitoring``."""

    def __init__(self, on_line: LineHandler) -> None:
        self._on_line = on_line
        self._monitoring = vars(sys)["monitoring"]
        self._tool_id: int | None = None
        self._codes: list[CodeType] = []
        self._frame_ids: set[int] = set()

    def watch(self, frames: Sequence[FrameType]) -> None:
        """Set the frames to watch, without keeping references to them. Call ``rearm`` afterwards."""
        self._frame_ids = set(map(id, frames))
        monitoring = self._monitoring
        codes = [frame.f_code for frame in frames]
        if codes == self._codes:
            return

        self.stop()
        if self._tool_id is None:
            self._tool_id = _acquire_tool_id()
            if self._tool_id is None:
                return
            monitoring.register_callback(self._tool_id, monitoring.events.LINE, self._on_line_event)
            monitoring.register_callback(self._tool_id, monitoring.events.PY_RETURN, self._on_return_event)
            monitoring.register_callback(self._tool_id, monitoring.events.JUMP, self._on_jump_event)

        self._codes = codes
        events = monitoring.events.LINE | monitoring.events.PY_RETURN | monitoring.events.JUMP
        for code in codes:
            monitoring.set_local_events(self._tool_id, code, events)

    def rearm(self) -> None:
        """Do nothing, because ``sys.monitoring`` needs no trace function."""

    def stop(self) -> None:
        while self._codes:
            self._monitoring.set_local_events(self._tool_id, self._codes.pop(), 0)

    def _on_line_event(self, code: CodeType, line: int) -> object:
        frame = sys._getframe(1)
        if id(frame) in self._frame_ids and self._on_line(frame, line):
            return self._monitoring.DISABLE  # for this line, until ``stop``
        return None

    def _on_jump_event(self, code: CodeType, source: int, target: int) -> object:
        """Report the next iteration of a loop on one line, which has no line event."""
        frame = sys._getframe(1)
        if target > source or frame.f_lineno != next(line for _, end, line in code.co_lines() if target < end):
            return self._monitoring.DISABLE
        if id(frame) in self._frame_ids:
            self._on_line(frame, frame.f_lineno)
        return None

    def _on_return_event(self, code: CodeType, offset: int, value: object) -> None:
        frame = sys._getframe(1)
        if id(frame) in self._frame_ids:
            self._on_line(frame, RETURN_LINE)


class _TracingLineWatcher:
    """The ``LineWatcher`` for Python 3.10 and 3.11, based on ``sys.settrace``."""

    def __init__(self, on_line: LineHandler) -> None:
        self._on_line = on_line
        self._frame_ids: set[int] = set()
        self._rearm_actions: dict[tuple[int, int], Callable[[], None]] = {}
        """Installs the trace function while frames are watched. The key is (thread id, ``id(gettrace())``)."""
        self._rearm = _make_native_dispatcher(self._rearm_actions)
        self._token_class = type(
            "_ReturnToken", (_ReturnToken,), {"__slots__": (), "__del__": staticmethod(self._rearm)}
        )
        atexit.register(self.stop)

    def watch(self, frames: Sequence[FrameType]) -> None:
        """Set the frames to watch, without keeping references to them. Call ``rearm`` afterwards."""
        self._frame_ids = set(map(id, frames))
        self._rearm_actions[get_ident(), id(None)] = functools.partial(settrace, self._on_call)
        if gettrace() in (None, self._on_call):
            for frame in frames:
                frame.f_trace = self._on_event  # a detached debugger may have left its trace function here

    def rearm(self) -> None:
        """Install the trace function if needed. This slows down each later call that the running frames make."""
        self._rearm()

    def stop(self) -> None:
        self._frame_ids = set()
        self._rearm_actions.clear()
        if gettrace() == self._on_call:
            settrace(None)

    def _on_call(self, frame: FrameType, event: str, argument: object) -> _ReturnToken | None:
        """Disable tracing until the called function returns."""
        code = frame.f_code
        if code.co_flags & SUSPENDABLE_FLAGS or code is _REARM_CODE or gettrace() != self._on_call:
            return None
        settrace(None)
        return_token: _ReturnToken = self._token_class()
        return return_token

    def _on_event(self, frame: FrameType, event: str, argument: object) -> None:
        if id(frame) not in self._frame_ids:
            return
        if event == "line":
            if self._on_line(frame, frame.f_lineno) and gettrace() == self._on_call:
                settrace(None)
        elif event == "return" and not _is_suspending(frame):
            self._on_line(frame, RETURN_LINE)


def _is_suspending(frame: FrameType) -> bool:
    """Return whether the return event of a frame is a ``yield``. Python 3.10 stops before a delegation."""
    code = frame.f_code.co_code
    names = [dis.opname[opcode] for opcode in code[frame.f_lasti : frame.f_lasti + 4 : 2]]
    return names[:1] == ["YIELD_VALUE"] or names[1:] == ["YIELD_FROM"]


class _ReturnToken:
    """A no-op trace function for a called frame. A subclass's finalizer re-enables tracing when the frame ends."""

    __slots__ = ()

    def __call__(self, frame: FrameType, event: str, argument: object) -> None:
        return None


def _make_native_dispatcher(actions: dict[tuple[int, int], Callable[[], None]]) -> Callable[[], object]:
    """Return ``lambda: actions.get((get_ident(), id(gettrace())), tuple)()``, but built from C functions only.

    The dispatcher runs whenever a call from the watched loop returns. After ``breakpoint()``, the debugger stops in the
    next Python frame, so a dispatcher written in Python would make it stop inside lmres.
    """
    thread_ids = itertools.starmap(get_ident, itertools.repeat(()))
    tracers = itertools.starmap(gettrace, itertools.repeat(()))
    keys = zip(thread_ids, map(id, tracers), strict=False)
    selected_actions = map(actions.get, keys, itertools.repeat(tuple))
    return functools.partial(next, map(operator.methodcaller("__call__"), selected_actions))


_REARM_CODE = _TracingLineWatcher.rearm.__code__
LineWatcher = _MonitoringLineWatcher if sys.version_info >= (3, 12) else _TracingLineWatcher
"""Calls ``on_line(frame, line)`` before each line of a watched frame, and with ``RETURN_LINE`` when it returns."""

for _callback in (
    _MonitoringLineWatcher._on_line_event,
    _MonitoringLineWatcher._on_jump_event,
    _MonitoringLineWatcher._on_return_event,
    _TracingLineWatcher._on_call,
    _TracingLineWatcher._on_event,
    _ReturnToken.__call__,
):
    skip_compilation(_callback.__code__, recursive=True)
