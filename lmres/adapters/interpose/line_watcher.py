"""Follow the lines of a few frames for a long time, while the functions that they call run at full speed.

Since Python 3.12, ``sys.monitoring`` does that. Before, a trace function slows every call. So it takes itself off when
a function is called, and leaves an object with that frame whose end puts it on again. There a debugger or ``coverage``
goes first, and the lines are followed again from the first step after it has detached.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import itertools
import operator
import sys
from collections.abc import Callable, Iterator, Sequence
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from sys import gettrace, settrace  # Python's own functions, also while ``tracing`` replaces those in ``sys``
from threading import get_ident
from types import CodeType, FrameType

from lmres.adapters.interpose.patches import skip_compilation

RETURN_LINE = 0
"""In place of a line."""
SUSPENDABLE_FLAGS = CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR
_TOOL_IDS = (4, 3)
"""The ids that Python reserves for no kind of tool."""


def _acquire_tool_id() -> int | None:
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
    """Let a trace function that is set in here keep the events of instructions when a profile function joins it.

    Since Python 3.12, code forgets who traces its instructions when a second tool first shares an event with the first.
    So one does that from the start. It has no callback, and its event is rare.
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
    def __init__(self, on_line: Callable[[FrameType, int], None]) -> None:
        self._on_line = on_line
        self._monitoring = vars(sys)["monitoring"]
        self._tool_id: int | None = None
        self._codes: list[CodeType] = []
        self._frame_ids: set[int] = set()

    def watch(self, frames: Sequence[FrameType]) -> None:
        """Begin, or go on; ``renew`` must follow. No reference to a frame is kept."""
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

        self._codes = codes
        for code in codes:
            monitoring.set_local_events(self._tool_id, code, monitoring.events.LINE | monitoring.events.PY_RETURN)

    def rearm(self) -> None:
        """Put the trace function on, if one is needed. Each call that the running frames make after this is slow."""

    def stop(self) -> None:
        while self._codes:
            self._monitoring.set_local_events(self._tool_id, self._codes.pop(), 0)

    def _on_line_event(self, code: CodeType, line: int) -> None:
        frame = sys._getframe(1)
        if id(frame) in self._frame_ids:
            self._on_line(frame, line)

    def _on_return_event(self, code: CodeType, offset: int, value: object) -> None:
        frame = sys._getframe(1)
        if id(frame) in self._frame_ids:
            self._on_line(frame, RETURN_LINE)


class _TracingLineWatcher:
    def __init__(self, on_line: Callable[[FrameType, int], None]) -> None:
        self._on_line = on_line
        self._frame_ids: set[int] = set()
        self._rearm_actions: dict[tuple[int, int], Callable[[], None]] = {}
        """While frames are followed, how to put the trace function on: by thread and id of the present function."""
        self._rearm = _make_native_dispatcher(self._rearm_actions)
        self._token_class = type(
            "_ReturnToken", (_ReturnToken,), {"__slots__": (), "__del__": staticmethod(self._rearm)}
        )
        atexit.register(self.stop)

    def watch(self, frames: Sequence[FrameType]) -> None:
        self._frame_ids = set(map(id, frames))
        self._rearm_actions[get_ident(), id(None)] = functools.partial(settrace, self._on_call)
        if gettrace() in (None, self._on_call):
            for frame in frames:
                frame.f_trace = self._on_event  # a debugger that has detached may have left its function here

    def rearm(self) -> None:
        self._rearm()

    def stop(self) -> None:
        self._frame_ids = set()
        self._rearm_actions.clear()
        if gettrace() == self._on_call:
            settrace(None)

    def _on_call(self, frame: FrameType, event: str, argument: object) -> _ReturnToken | None:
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
            self._on_line(frame, frame.f_lineno)
        elif event == "return":
            self._on_line(frame, RETURN_LINE)


class _ReturnToken:
    """The trace function of a frame that was called. The finalizer of a subclass renews the tracing."""

    __slots__ = ()

    def __call__(self, frame: FrameType, event: str, argument: object) -> None:
        return None


def _make_native_dispatcher(actions: dict[tuple[int, int], Callable[[], None]]) -> Callable[[], object]:
    """Return ``lambda: actions.get((get_ident(), id(gettrace())), tuple)()``, but built from C functions only.

    It runs when a function that the loop has called returns. If that function is ``breakpoint()``, the debugger is
    waiting for the next Python frame, and would stop in ours.
    """
    thread_ids = itertools.starmap(get_ident, itertools.repeat(()))
    tracers = itertools.starmap(gettrace, itertools.repeat(()))
    keys = zip(thread_ids, map(id, tracers), strict=False)
    selected_actions = map(actions.get, keys, itertools.repeat(tuple))
    return functools.partial(next, map(operator.methodcaller("__call__"), selected_actions))


_REARM_CODE = _TracingLineWatcher.rearm.__code__
LineWatcher = _MonitoringLineWatcher if sys.version_info >= (3, 12) else _TracingLineWatcher
"""``on_line(frame, line)`` is called before each line of such a frame, and when it returns."""

for _callback in (
    _MonitoringLineWatcher._on_line_event,
    _MonitoringLineWatcher._on_return_event,
    _TracingLineWatcher._on_call,
    _TracingLineWatcher._on_event,
    _ReturnToken.__call__,
):
    skip_compilation(_callback.__code__, recursive=True)
