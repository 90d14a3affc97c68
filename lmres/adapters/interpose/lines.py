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

from lmres.adapters.interpose.patches import untraced

RETURNS = 0
"""In place of a line."""
SUSPENDS = CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR
_TOOLS = (4, 3)
"""The ids that Python reserves for no kind of tool."""


def _take_tool() -> int | None:
    monitoring = vars(sys).get("monitoring")
    if monitoring is None:
        return None
    for tool in _TOOLS:
        if monitoring.get_tool(tool) is None:
            monitoring.use_tool_id(tool, "lmres")
            return tool
    return None


@contextlib.contextmanager
def instructions_kept() -> Iterator[None]:
    """Let a trace function that is set in here keep the events of instructions when a profile function joins it.

    Since Python 3.12, code forgets who traces its instructions when a second tool first shares an event with the first.
    So one does that from the start. It has no callback, and its event is rare.
    """
    with contextlib.ExitStack() as stack:
        tool = _take_tool()
        if tool is not None:
            monitoring = vars(sys)["monitoring"]
            stack.callback(monitoring.free_tool_id, tool)
            stack.callback(monitoring.set_events, tool, 0)
            monitoring.set_events(tool, monitoring.events.STOP_ITERATION)
        yield


class _Monitored:
    def __init__(self, on_line: Callable[[FrameType, int], None]) -> None:
        self._on_line = on_line
        self._monitoring = vars(sys)["monitoring"]
        self._tool: int | None = None
        self._codes: list[CodeType] = []
        self._frames: set[int] = set()

    def follow(self, frames: Sequence[FrameType]) -> None:
        """Begin, or go on; ``renew`` must follow. No reference to a frame is kept."""
        self._frames = set(map(id, frames))
        monitoring = self._monitoring
        codes = [frame.f_code for frame in frames]
        if codes == self._codes:
            return

        self.stop()
        if self._tool is None:
            self._tool = _take_tool()
            if self._tool is None:
                return
            monitoring.register_callback(self._tool, monitoring.events.LINE, self._at_line)
            monitoring.register_callback(self._tool, monitoring.events.PY_RETURN, self._at_return)

        self._codes = codes
        for code in codes:
            monitoring.set_local_events(self._tool, code, monitoring.events.LINE | monitoring.events.PY_RETURN)

    def renew(self) -> None:
        """Put the trace function on, if one is needed. Each call that the running frames make after this is slow."""

    def stop(self) -> None:
        while self._codes:
            self._monitoring.set_local_events(self._tool, self._codes.pop(), 0)

    def _at_line(self, code: CodeType, line: int) -> None:
        frame = sys._getframe(1)
        if id(frame) in self._frames:
            self._on_line(frame, line)

    def _at_return(self, code: CodeType, offset: int, value: object) -> None:
        frame = sys._getframe(1)
        if id(frame) in self._frames:
            self._on_line(frame, RETURNS)


class _Traced:
    def __init__(self, on_line: Callable[[FrameType, int], None]) -> None:
        self._on_line = on_line
        self._frames: set[int] = set()
        self._renewals: dict[tuple[int, int], Callable[[], None]] = {}
        """While frames are followed, how to put the trace function on: by thread and id of the present function."""
        self._renew = _call_by_tracer(self._renewals)
        self._left = type("_Left", (_Left,), {"__slots__": (), "__del__": staticmethod(self._renew)})
        atexit.register(self.stop)

    def follow(self, frames: Sequence[FrameType]) -> None:
        self._frames = set(map(id, frames))
        self._renewals[get_ident(), id(None)] = functools.partial(settrace, self._at_call)
        if gettrace() in (None, self._at_call):
            for frame in frames:
                frame.f_trace = self._at_event  # a debugger that has detached may have left its function here

    def renew(self) -> None:
        self._renew()

    def stop(self) -> None:
        self._frames = set()
        self._renewals.clear()
        if gettrace() == self._at_call:
            settrace(None)

    def _at_call(self, frame: FrameType, event: str, argument: object) -> _Left | None:
        code = frame.f_code
        if code.co_flags & SUSPENDS or code is _RENEW or gettrace() != self._at_call:
            return None
        settrace(None)
        return_token: _Left = self._left()
        return return_token

    def _at_event(self, frame: FrameType, event: str, argument: object) -> None:
        if id(frame) not in self._frames:
            return
        if event == "line":
            self._on_line(frame, frame.f_lineno)
        elif event == "return":
            self._on_line(frame, RETURNS)


class _Left:
    """The trace function of a frame that was called. The finalizer of a subclass renews the tracing."""

    __slots__ = ()

    def __call__(self, frame: FrameType, event: str, argument: object) -> None:
        return None


def _call_by_tracer(actions: dict[tuple[int, int], Callable[[], None]]) -> Callable[[], object]:
    """Return ``lambda: actions.get((get_ident(), id(gettrace())), tuple)()``, but built from C functions only.

    It runs when a function that the loop has called returns. If that function is ``breakpoint()``, the debugger is
    waiting for the next Python frame, and would stop in ours.
    """
    thread_ids = itertools.starmap(get_ident, itertools.repeat(()))
    tracers = itertools.starmap(gettrace, itertools.repeat(()))
    keys = zip(thread_ids, map(id, tracers), strict=False)
    selected_actions = map(actions.get, keys, itertools.repeat(tuple))
    return functools.partial(next, map(operator.methodcaller("__call__"), selected_actions))


_RENEW = _Traced.renew.__code__
Lines = _Monitored if sys.version_info >= (3, 12) else _Traced
"""``on_line(frame, line)`` is called before each line of such a frame, and when it returns."""

for _callback in (_Monitored._at_line, _Monitored._at_return, _Traced._at_call, _Traced._at_event, _Left.__call__):
    untraced(_callback.__code__, all_below=True)
