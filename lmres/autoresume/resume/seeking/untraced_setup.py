"""Run the parts of a setup that cannot lead to the training loop at full speed.

A trace function slows all Python code down, and a cold start spends most of its time in imports. So tracing pauses
during each import, and during each call and ``for`` loop that stands before the call path in its function.

The pause ends in the finalizer of an object that replaces the callee or the iterator on the frame's value stack. Python
drops that object when the call or the loop ends, also after an exception. The stack gets no extra frame, so functions
that inspect their caller work as usual.
"""

from __future__ import annotations

import ast
import functools
import itertools
from collections.abc import Sequence
from types import FrameType

from lmres.adapters.schema.position import StatementId
from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import control_flow
from lmres.autoresume.interpose.line_watcher import SUSPENDABLE_FLAGS
from lmres.autoresume.interpose.tracing import PauseToken, Tracing
from lmres.autoresume.program.source import Statement, function_for_frame

IMPORT_FUNCTION = "_find_and_load"
"""The function of importlib that runs for each import of a new module."""


class _UntracedCall(PauseToken, functools.partial[object]):
    """Wraps a callee. Tracing is paused for as long as the wrapper lives."""

    pass


class _UntracedIterator(PauseToken, itertools.chain):  # type: ignore[type-arg]
    """Wraps the iterator of a ``for`` loop. Tracing is paused for as long as the wrapper lives."""

    pass


class UntracedSetup:
    """Pauses tracing during the imports, calls and loops of the setup that cannot lead to the training loop.

    Args:
        tracing: The seeker's tracing.
        path: All call and loop statements of the call path.
        match_any_caller: Whether other calls may lead to the loop. If so, tracing pauses only during imports.
    """

    def __init__(self, tracing: Tracing, path: Sequence[StatementId], *, match_any_caller: bool) -> None:
        self._tracing = tracing
        self._path = path
        self._match_any_caller = match_any_caller
        self._is_active = frames.has_known_layout()
        self._trains_in_import = any(text.function == "<module>" and text.module != "__main__" for text in path)
        self._covered_lines: dict[tuple[int, int], bool] = {}

    def stop(self) -> None:
        """End the current pause, and do not pause again."""
        if self._is_active:
            self._is_active = False
            self._tracing.end_pause()

    def is_import(self, frame: FrameType) -> bool:
        """Return whether the frame runs an import, so that its opcode events should go to ``on_import_event``."""
        return self._is_active and frame.f_code.co_name == IMPORT_FUNCTION and not self._trains_in_import

    def on_import_event(self, frame: FrameType, event: str) -> None:
        """Pause tracing when importlib is about to call the function that loads the module."""
        if event != "opcode":
            return
        slot = frames.callee_slot(frame)
        if (
            slot is not None
            and getattr(frames.read_stack(frame, slot), "__name__", "") == f"{IMPORT_FUNCTION}_unlocked"
        ):
            self.on_instruction(frame)

    def covers_line(self, frame: FrameType) -> bool:
        """Return whether the current line may run untraced, so its opcode events should go to ``on_instruction``."""
        if not self._is_active or self._match_any_caller or frame.f_code.co_flags & SUSPENDABLE_FLAGS:
            return False

        key = id(frame.f_code), frame.f_lineno
        if key not in self._covered_lines:
            statement = function_for_frame(frame).statement_at(frame.f_lineno or 0)
            self._covered_lines[key] = statement is not None and self._is_before_path(frame, statement)
        return self._covered_lines[key]

    def on_instruction(self, frame: FrameType) -> None:
        """Pause tracing if the frame is about to make a call or to start a ``for`` loop."""
        if not self._is_active or not self._tracing.can_pause():
            return

        flow = control_flow(frame.f_code)
        slot = frames.callee_slot(frame)
        if slot is not None and callable(frames.read_stack(frame, slot)):
            replacement: PauseToken = _UntracedCall(frames.read_stack(frame, slot))
        elif (slot := flow.for_iter_slot(frame.f_lasti)) is not None:
            replacement = _UntracedIterator(frames.read_stack(frame, slot))
        else:
            return

        frames.write_stack(frame, slot, replacement)
        self._tracing.pause_for(replacement)
        del replacement  # see ``PauseToken``

    def _is_before_path(self, frame: FrameType, statement: Statement) -> bool:
        """Return whether a statement certainly precedes all statements of the call path in its function."""
        function = function_for_frame(frame)
        if any(loop.target is None and loop.contains_line(statement.first_line) for loop in function.loops):
            return False  # to pause in each iteration of a ``while`` loop costs more than it saves

        if isinstance(statement.node, ast.For):
            last_line = statement.node.end_lineno
        else:
            last_line = statement.last_line

        for text in self._path:
            if text.module != statement.id.module or text.function != statement.id.function:
                continue
            on_path = function.find(text)
            if on_path is None or on_path.id.text != text.text:  # the source was edited
                return False
            if on_path.first_line <= (last_line or 0) or on_path.is_exclusive_with(statement):
                return False
        return True
