"""Follow the program from each optimizer step to the end of its iteration, and notice when it leaves its loop."""

import ast
import functools
import sys
from enum import Enum, auto
from types import FrameType
from typing import NamedTuple, Protocol

from lmres.adapters.runtime.call_stack import module_of
from lmres.autoresume.interpose.line_watcher import ASYNC_FLAGS, LineWatcher
from lmres.autoresume.program.loop_end import is_raising
from lmres.autoresume.program.source import SourceLoop, function_for_frame


class Place(Enum):
    """Where the program is, relative to its latest optimizer step."""

    OUTSIDE = auto()
    """No training loop is known to run."""
    TAIL = auto()
    """In the rest of the step's iteration, where a scheduler may have yet to step."""
    HEADER = auto()
    """At the header of a loop, which may begin another iteration or end."""
    HEAD = auto()
    """In the next iteration, before its optimizer step."""


class IterationListener(Protocol):
    """Receives the events of an ``IterationTracker``. No method may raise."""

    def on_iteration_end(self) -> None:
        """Handle the arrival at a loop's header. This happens again for each outer loop whose iteration ends too."""

    def on_iteration_start(self) -> None:
        """Handle the start of the next iteration's body."""

    def on_loop_exit(self, *, is_raising: bool) -> None:
        """Handle the exit of the outermost loop. ``IterationTracker.place`` still tells from where."""


class _RunningLoop(NamedTuple):
    frame_id: int
    loop: SourceLoop


class IterationTracker:
    """Watches the lines of the loops around the optimizer step. It must be created in the program's setup."""

    def __init__(self, listener: IterationListener) -> None:
        self.place = Place.OUTSIDE
        self._listener = listener
        self._watcher = LineWatcher(self._on_line)
        self._setup_loops = [_RunningLoop(id(frame), loop) for frame, loop in _running_loops()]
        self._loops: list[_RunningLoop] = []
        self._at_header: _RunningLoop | None = None
        self._is_closing = False
        self.rearm = self._watcher.rearm

    @property
    def has_completed_body(self) -> bool:
        """Whether the program has raised or exited in an ``if`` that ends the body of its only loop."""
        return self._is_closing

    def on_step(self) -> None:
        """Begin to follow the iteration that has just made a step. Call ``rearm`` afterwards."""
        running = _running_loops()
        inner = [(frame, loop) for frame, loop in running if (id(frame), loop) not in self._setup_loops]
        running = inner or running
        self._loops = [_RunningLoop(id(frame), loop) for frame, loop in running]
        self._is_closing = False
        self.place = Place.TAIL if running else Place.OUTSIDE
        self._watcher.watch([frame for frame, _ in running])

    def stop(self) -> None:
        self.place = Place.OUTSIDE
        self._watcher.stop()

    def _on_line(self, frame: FrameType, line: int) -> None:
        if self.place is Place.OUTSIDE:
            return
        outermost = self._loops[0]
        if id(frame) == outermost.frame_id and not outermost.loop.contains_line(line):
            self._listener.on_loop_exit(is_raising=is_raising(frame, line))
            self.stop()
            return
        if self.place is Place.HEAD:
            return

        if self.place is Place.HEADER and self._at_header is not None:
            frame_id, loop = self._at_header
            if frame_id == id(frame) and loop.contains_line(line):
                if line > loop.statement.last_line:
                    self.place = Place.HEAD
                    self._listener.on_iteration_start()
                return
            self.place = Place.TAIL

        self._is_closing = len(self._loops) == 1 and line in _closing_lines(outermost.loop)
        for running in self._loops:
            header = running.loop.statement
            if running.frame_id == id(frame) and header.first_line <= line <= header.last_line:
                self.place = Place.HEADER
                self._at_header = running
                self._listener.on_iteration_end()


def _running_loops() -> list[tuple[FrameType, SourceLoop]]:
    """Return the program's loops that enclose the caller, outermost first."""
    loops: list[tuple[FrameType, SourceLoop]] = []
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        package, _, _ = module_of(frame).partition(".")
        if package not in ("torch", "lmres") and not frame.f_code.co_flags & ASYNC_FLAGS:
            loops[:0] = [(frame, loop) for loop in function_for_frame(frame).active_loops(frame)]
        frame = frame.f_back
    return loops


@functools.lru_cache(maxsize=16)
def _closing_lines(loop: SourceLoop) -> range:
    """Return the lines of the statement that ends the last ``if`` of a loop's body, such as a ``raise``."""
    last = loop.statement.node.body[-1]
    if not isinstance(last, ast.If):
        return range(0)
    closing = last.body[-1]
    is_exit = isinstance(closing, ast.Expr) and ast.unparse(closing).startswith(("sys.exit(", "exit(", "quit("))
    if not is_exit and not isinstance(closing, ast.Raise):
        return range(0)
    return range(closing.lineno, (closing.end_lineno or closing.lineno) + 1)
