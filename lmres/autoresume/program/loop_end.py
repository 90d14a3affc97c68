"""Detect when the program exits a training loop, and return a restarted program to that point.

A loop exits at its header, or through a block that ends with ``break``, ``return`` or ``sys.exit``. The snapshot
captures the program at the header, or at the ``if`` or ``try`` statement of that block. This statement is stored as
``CallPath.exit``. A restarted program resumes at the statement and evaluates it again, so the loop ends immediately
unless the training has been extended.
"""

import ast
import contextlib
import functools
import operator
import sys
import types
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from types import FrameType
from typing import Any, NamedTuple

from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import ControlFlow, control_flow
from lmres.adapters.variables.scopes import scope_of
from lmres.autoresume.interpose.line_watcher import ASYNC_FLAGS, RETURN_LINE, SUSPENDABLE_FLAGS, LineWatcher
from lmres.autoresume.program.source import (
    RANGE_ITERATOR,
    SourceFunction,
    SourceLoop,
    Statement,
    function_for_frame,
    same_frame_blocks,
)
from lmres.system.warning_filters import ignore_warnings

_EXIT_STATEMENTS = (
    "sys.exit(0)",
    "sys.exit()",
    "exit(0)",
    "exit()",
    "quit()",
    "raise SystemExit(0)",
    "raise SystemExit",
)
_STEP_WRAPPER_PACKAGES = ("lmres.autoresume.program.", "lmres.adapters.steps.", "torch.optim.")
JUMPED = 0
CANNOT_JUMP = -1


class LoopExit(NamedTuple):
    """The point at which a loop exits.

    Attributes:
        statement: The statement that decides to exit.
        offset: The frame's bytecode offset at that statement.
        iterators: The frame's loop iterators at that statement, by slot on the value stack.
        is_count_exhausted: Whether the statement is the header of a loop that has reached its iteration count.
        is_inner: Whether another training loop encloses this loop.
    """

    statement: Statement
    offset: int
    iterators: dict[int, object]
    is_count_exhausted: bool = False
    is_inner: bool = False


@dataclass(slots=True)
class _WatchedLoop:
    """A running loop that is watched for its exit.

    Attributes:
        exits: The result of ``_find_exits`` for the loop.
        level: The nesting level, which is 0 for the outermost loop.
        pending_exit: The exit that the current line may take. It was taken if the next line is outside the loop.
    """

    frame_id: int
    loop: SourceLoop
    exits: dict[int, Statement]
    level: int
    pending_exit: LoopExit | None = None


class LoopExitWatcher:
    """Detects the end of training loops from the line events of their frames.

    Args:
        on_exit: Called with the frame of a loop that has ended. During the call, the frame's offset and iterators
            appear as they were at the ``LoopExit``.
        on_header: Called with its frame when the outermost loop is about to start an iteration or to end.
    """

    def __init__(self, on_exit: Callable[[FrameType, LoopExit], None], on_header: Callable[[FrameType], None]) -> None:
        self._on_exit = on_exit
        self._on_header = on_header
        self._line_watcher = LineWatcher(self._on_line)
        self._watched: list[_WatchedLoop] = []
        self._lines_before_step: tuple[int, range] = (0, range(0))
        """The id of the innermost loop's frame, and the lines from which it is certain to reach an optimizer step."""
        self.watched_key: list[tuple[int, SourceLoop]] = []
        """The frame ids and loops from which ``_watched`` was built."""
        self.rearm = self._line_watcher.rearm

    def watch(self, loops: Sequence[tuple[FrameType, SourceLoop]], *, is_at_line_start: bool = False) -> None:
        """Set the loops to watch. Call ``rearm`` afterwards.

        Args:
            loops: The running loops with their frames, outermost first.
            is_at_line_start: Whether the outermost frame has yet to execute its current line.
        """
        outermost_frame, _ = loops[0]
        if outermost_frame.f_code.co_flags & ASYNC_FLAGS or not frames.has_known_layout():
            return

        key = [(id(frame), loop) for frame, loop in loops]
        if key != self.watched_key:
            self.watched_key = key
            self._watched = []
            self._line_watcher.stop()  # the new loops may need lines that the previous ones did not
            for level, (frame, loop) in enumerate(loops):
                exits = _find_exits(function_for_frame(frame), loop)
                may_end_early = exits or loop.target is None
                if level == 0 or (may_end_early and not frame.f_code.co_flags & SUSPENDABLE_FLAGS):
                    self._watched.insert(0, _WatchedLoop(id(frame), loop, exits, level))

        frame, loop = loops[-1]
        lines = range(0)
        if _is_in_step_wrapper(frame):
            lines = _lines_before_step(function_for_frame(frame), loop, frame.f_lineno)
        self._lines_before_step = (id(frame), lines)

        watched_frames = []
        for watched in reversed(self._watched):
            frame, loop = loops[watched.level]
            watched.pending_exit = None
            if watched.level == 0 and frame is not loops[-1][0] and _is_in_iterator(frame):  # that may never yield
                watched.pending_exit = _header_exit(frame, loop)
            watched_frames.append(frame)
        self._line_watcher.watch(watched_frames)
        if is_at_line_start:
            self._on_line(outermost_frame, outermost_frame.f_lineno)

    @property
    def is_watching(self) -> bool:
        return bool(self._watched)

    def stop(self) -> None:
        self.watched_key = []
        self._watched = []
        self._line_watcher.stop()

    def _on_line(self, frame: FrameType, line: int) -> bool:
        frame_id, lines_before_step = self._lines_before_step
        if line in lines_before_step and id(frame) == frame_id:
            return True  # the step rearms the watcher
        for watched in self._watched:
            loop = watched.loop
            if watched.frame_id != id(frame):
                continue
            if loop.statement.last_line < line <= loop.end_line:
                watched.pending_exit = None
                statement = watched.exits.get(line)
                if statement is not None:
                    flow = control_flow(frame.f_code)
                    iterators = {slot: frames.read_stack(frame, slot) for slot in flow.iterator_slots(frame.f_lasti)}
                    watched.pending_exit = LoopExit(
                        statement, _statement_offset(flow, statement, frame.f_lasti), iterators
                    )
                    if not _is_one_line_if(statement):
                        self._handle_exit(frame, watched, watched.pending_exit)
            elif loop.contains_line(line):
                if watched.level == 0:
                    self._on_header(frame)
                # If the loop advances its iterator, it did not take an ``if done: break`` on its last line.
                is_at_for_iter = loop.target is not None and frame.f_lasti in loop.exit_values
                is_inner_for_loop = watched.level > 0 and loop.target is not None
                if (watched.pending_exit is None or is_at_for_iter) and not is_inner_for_loop:
                    watched.pending_exit = _header_exit(frame, loop)
            else:
                loop_exit = watched.pending_exit or _stop_iteration_exit(frame, loop, line)
                if loop_exit is not None and is_raising(frame, line):
                    loop_exit = None
                self._handle_exit(frame, watched, loop_exit)
        return False

    def _handle_exit(self, frame: FrameType, watched: _WatchedLoop, loop_exit: LoopExit | None) -> None:
        self.watched_key = []
        self._watched = [other for other in self._watched if other is not watched]
        if watched.level == 0:
            self.stop()
        if loop_exit is not None:
            with frames.override_position(frame, loop_exit.offset, loop_exit.iterators):
                self._on_exit(frame, loop_exit._replace(is_inner=watched.level > 0))


def _is_in_iterator(frame: FrameType) -> bool:
    flow = control_flow(frame.f_code)
    return flow.instructions[flow.index(frame.f_lasti)].opname == "FOR_ITER"


def _is_in_step_wrapper(loop_frame: FrameType) -> bool:
    """Return whether only the wrappers of ``Optimizer.step`` lie between a frame and the caller."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and str(frame.f_globals.get("__name__")).startswith(_STEP_WRAPPER_PACKAGES):
        frame = frame.f_back
    return frame is loop_frame


@functools.lru_cache(maxsize=16)
def _lines_before_step(function: SourceFunction, loop: SourceLoop, step_line: int) -> range:
    """Return the lines of a loop's body that lead to the call at ``step_line``, unless they raise an exception.

    The range is empty if that call is conditional. It omits its first statement, which shows that the loop goes on.
    """
    exit_lines = _find_exits(function, loop)
    first = None
    for node in loop.statement.node.body:
        if any(node.lineno <= line <= node.end_lineno for line in exit_lines) or any(
            isinstance(inner, ast.Continue) for inner in ast.walk(node)
        ):
            first = None
        elif first is None:
            first = node
        elif node.lineno == step_line and _is_step_call(node):
            first_end_line = first.lineno if isinstance(first, ast.For) else first.end_lineno
            return range(first_end_line + 1, step_line + 1)
    return range(0)


def _is_step_call(node: ast.stmt) -> bool:
    match node:
        case ast.Expr(value=ast.Call(func=ast.Attribute(attr="step"))):
            return True
    return False


def _header_exit(frame: FrameType, loop: SourceLoop) -> LoopExit | None:
    """Return the exit that applies if the loop ends at the header that ``frame`` is about to evaluate."""
    if loop.target is None:
        comparison = getattr(loop.statement.node.test, "ops", [None])[0]
        is_counted = isinstance(comparison, (ast.Lt, ast.LtE, ast.Gt, ast.GtE))
        return LoopExit(loop.statement, frame.f_lasti, {}, is_counted)
    if frame.f_lasti not in loop.exit_values:
        return None

    offset, slot = _next_for_iter(control_flow(frame.f_code), frame.f_lasti)
    iterator = frames.read_stack(frame, slot)
    ranges = _range_iterators(iterator)
    is_counted = not all(map(operator.length_hint, ranges))
    if not ranges:
        iterator = iter(())
    return LoopExit(loop.statement, offset, {slot: iterator}, is_counted)


@functools.lru_cache(maxsize=64)
def _statement_offset(flow: ControlFlow, statement: Statement, offset: int) -> int:
    """Return the offset of a statement's first instruction, or ``offset`` if it has no instructions."""
    indices = (
        index for index in sorted(flow.depths) if statement.first_line <= flow.lines[index] <= statement.last_line
    )
    return flow.instructions[next(indices, flow.index(offset))].offset


def _stop_iteration_exit(frame: FrameType, loop: SourceLoop, line: int) -> LoopExit | None:
    """Return the loop's exit through ``except StopIteration: break``, if that could have led to ``line``.

    This exit must be inferred, because the lines of an exception handler are not reported before Python 3.12.
    """
    function = function_for_frame(frame)
    flow = control_flow(frame.f_code)
    is_outermost = loop.statement.node.col_offset == function.statements[0].node.col_offset
    if line != loop.statement.next_line or (line == RETURN_LINE and not is_outermost):
        return None

    for statement in _find_exits(function, loop).values():
        if not isinstance(statement.node, ast.Try):
            continue
        body_line = statement.node.body[0].lineno
        if body_line in flow.lines:
            offset = flow.instructions[flow.lines.index(body_line)].offset
            if flow.iterator_slots(offset):
                return None
            return LoopExit(statement, offset, {})
    return None


@functools.lru_cache(maxsize=64)
def _next_for_iter(flow: ControlFlow, start_offset: int) -> tuple[int, int]:
    """Return the offset of the next ``FOR_ITER``, past any prefix instructions, and the stack slot of its iterator."""
    upcoming = flow.instructions[flow.index(start_offset) :]
    offset = next(instruction.offset for instruction in upcoming if instruction.opname == "FOR_ITER")
    return offset, flow.iterator_slots(offset)[-1]


def _range_iterators(iterator: Any) -> list[object]:
    """Return the range iterators that bound ``iterator``, including those inside ``zip`` and ``enumerate``.

    An iterator that no range bounds is captured as empty.
    """
    if type(iterator) is RANGE_ITERATOR:
        return [iterator]
    ranges = []
    if type(iterator) in (zip, enumerate):
        constructor_arguments = iterator.__reduce__()[1]
        for argument in constructor_arguments:
            ranges += _range_iterators(argument)
    return ranges


def is_raising(frame: FrameType, line: int) -> bool:
    """Return whether the frame has left its loop because of an exception."""
    flow = control_flow(frame.f_code)
    opname = flow.instructions[flow.index(frame.f_lasti)].opname
    if line == RETURN_LINE:
        return "RETURN" not in opname
    return opname == "PUSH_EXC_INFO" or sys.exc_info()[0] is not None


def _is_one_line_if(statement: Statement) -> bool:
    """Return whether a statement is like ``if done: break``, whose line event precedes the test of the condition."""
    node = statement.node
    return isinstance(node, ast.If) and node.body[0].lineno == node.test.end_lineno


@functools.lru_cache(maxsize=16)
def _find_exits(function: SourceFunction, loop: SourceLoop) -> dict[int, Statement]:
    """Map the first line of each block that exits the loop to the statement that decides on that exit."""
    statement_by_node = {id(statement.node): statement for statement in function.statements}
    exit_by_line = {}

    def search(owner: Any, block: Sequence[Any], *, may_break: bool) -> None:
        last = block[-1]
        is_exit = isinstance(last, (ast.Expr, ast.Raise)) and ast.unparse(last) in _EXIT_STATEMENTS
        if is_exit or isinstance(last, ast.Return) or (may_break and isinstance(last, ast.Break)):
            if isinstance(owner, ast.If) or _handles_stop_iteration(owner, block):
                exit_by_line[block[0].lineno] = statement_by_node[id(owner)]
            else:
                exit_by_line[last.lineno] = statement_by_node[id(last)]

        for node in block:
            is_loop = isinstance(node, (ast.For, ast.While))
            for inner_block in same_frame_blocks(node):
                is_loop_body = is_loop and inner_block is node.body
                search(node, inner_block, may_break=may_break and not is_loop_body)

    search(None, loop.statement.node.body, may_break=True)
    return exit_by_line


def _handles_stop_iteration(node: Any, block: Sequence[Any]) -> bool:
    caught_types = (handler.type for handler in getattr(node, "handlers", ()) if handler.body is block)
    return any(getattr(caught_type, "id", "") == "StopIteration" for caught_type in caught_types)


def is_at_exit_block(frame: FrameType, loop: SourceLoop) -> bool:
    """Return whether the frame's current line starts a block that exits the loop."""
    statement = _find_exits(function_for_frame(frame), loop).get(frame.f_lineno)
    return statement is not None and not _is_one_line_if(statement)


@contextlib.contextmanager
def restoring_at_header(frame: FrameType, loop: SourceLoop) -> Iterator[None]:
    """Allow a snapshot to be restored into a frame that is about to evaluate its loop header for the first time."""
    if loop.target is None:
        yield
        return

    offset, slot = _next_for_iter(control_flow(frame.f_code), frame.f_lasti)
    new_iterator = frames.read_stack(frame, slot)
    if not _range_iterators(new_iterator):
        frames.write_stack(frame, slot, iter(()))
    with frames.override_position(frame, offset, {}):
        yield

    restored_index = scope_of(frame).variables().get(getattr(loop.target, "id", ""))
    is_generator = type(new_iterator) is types.GeneratorType
    if is_generator and type(restored_index) is int and _advance_to(new_iterator, restored_index):
        frames.write_stack(frame, slot, new_iterator)


def _advance_to(numbers: Iterator[object], last: int) -> bool:
    """Consume increasing integers up to ``last``, and return whether ``last`` was found.

    This advances generators such as a progress bar around a range.
    """
    previous = None
    for number in numbers:
        if type(number) is not int:
            return False
        if number >= last:
            return number == last
        if previous is not None and number <= previous:
            return False
        previous = number
    return False


def jump_to_exit(frame: FrameType, loop: SourceLoop, statement: Statement | None) -> int:
    """Move a frame from the loop head to the exit statement.

    Python forbids jumps into a block, and Python 3.10 also forbids jumps past a ``break``. If an unconditional exit
    cannot be reached, the frame jumps out of the loop instead.

    Returns:
        ``JUMPED`` on success. Otherwise the line of the conditional exit to which the program must run, or
        ``CANNOT_JUMP`` if there is no such line.
    """
    is_conditional = statement is not None and isinstance(statement.node, (ast.If, ast.Try))
    target_lines = []
    if statement is not None:
        target_lines.append(statement.first_line)
    if not is_conditional:
        target_lines += loop.exit_lines()

    for line in target_lines:
        with contextlib.suppress(ValueError), ignore_warnings():  # Python warns about unbound local variables
            frame.f_lineno = line  # type: ignore[misc]
            return JUMPED

    if statement is not None and is_conditional:
        return statement.first_line
    return CANNOT_JUMP
