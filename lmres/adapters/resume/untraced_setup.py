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

from lmres.adapters.interpose.lines import SUSPENDS
from lmres.adapters.interpose.tracing import EndsPause, Tracing
from lmres.adapters.program.source import Statement, Text, function_of
from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import flow_of

IMPORTER = "_find_and_load"
"""The function of importlib that runs for each import of a new module."""


class _Call(EndsPause, functools.partial[object]):
    pass


class _Loop(EndsPause, itertools.chain):  # type: ignore[type-arg]
    pass


class UntracedSetup:
    """Pauses a tracing during the setup.

    Args:
        tracing: The seeker's.
        path: All calls and loops of the call path.
        is_loose: The loop may be reached by other calls, so only imports are left out.
    """

    def __init__(self, tracing: Tracing, path: Sequence[Text], *, is_loose: bool) -> None:
        self._tracing = tracing
        self._path = path
        self._is_loose = is_loose
        self._is_on = frames.has_known_layout()
        self._trains_in_import = any(text.function == "<module>" and text.module != "__main__" for text in path)
        self._verdicts: dict[tuple[int, int], bool] = {}

    def stop(self) -> None:
        """End the present pause, and begin no other."""
        if self._is_on:
            self._is_on = False
            self._tracing.end_pause()

    def is_import(self, frame: FrameType) -> bool:
        """Return whether ``at_import_event`` needs the instructions of this frame."""
        return self._is_on and frame.f_code.co_name == IMPORTER and not self._trains_in_import

    def at_import_event(self, frame: FrameType, event: str) -> None:
        if event != "opcode":
            return
        slot = frames.callee_slot(frame)
        if slot is not None and getattr(frames.on_stack(frame, slot), "__name__", "") == f"{IMPORTER}_unlocked":
            self.at_instruction(frame)

    def covers_line(self, frame: FrameType) -> bool:
        """Return whether ``at_instruction`` needs the instructions of the frame's present line."""
        if not self._is_on or self._is_loose or frame.f_code.co_flags & SUSPENDS:
            return False

        key = id(frame.f_code), frame.f_lineno
        if key not in self._verdicts:
            statement = function_of(frame).statement_at(frame.f_lineno or 0)
            self._verdicts[key] = statement is not None and self._is_before_path(frame, statement)
        return self._verdicts[key]

    def at_instruction(self, frame: FrameType) -> None:
        """Pause if the frame is about to make a call or to begin a ``for`` loop."""
        if not self._is_on or not self._tracing.may_pause():
            return

        flow = flow_of(frame.f_code)
        slot = frames.callee_slot(frame)
        if slot is not None and callable(frames.on_stack(frame, slot)):
            replacement: EndsPause = _Call(frames.on_stack(frame, slot))
        elif (slot := flow.asked_iterator(frame.f_lasti)) is not None:
            replacement = _Loop(frames.on_stack(frame, slot))
        else:
            return

        frames.put_on_stack(frame, slot, replacement)
        self._tracing.pause_for(replacement)

    def _is_before_path(self, frame: FrameType, statement: Statement) -> bool:
        function = function_of(frame)
        if any(loop.target is None and loop.has(statement.first) for loop in function.loops):
            return False  # to pause in each iteration of a ``while`` loop costs more than it saves

        if isinstance(statement.node, ast.For):
            last_line = statement.node.end_lineno
        else:
            last_line = statement.last

        for text in self._path:
            if text.module != statement.text.module or text.function != statement.text.function:
                continue
            on_path = function.find(text)
            if on_path is None or on_path.text.text != text.text:  # the source was edited
                return False
            if on_path.first <= (last_line or 0) or on_path.excludes(statement):
                return False
        return True
