"""See the program leave its training loops, and bring a new process back to that moment.

A loop is left at its header, or by a block that ends with ``break``, ``return`` or ``sys.exit``. The snapshot has the
program as it was at the header, or at the ``if`` or ``try`` of that block: that statement is the route's ``exit``. A
new process arrives there, and the statement decides again. So the loop ends at once, unless it now goes further.
"""

import ast
import contextlib
import functools
import operator
import sys
import types
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from types import FrameType
from typing import Any, NamedTuple

from lmres.adapters.interpose.lines import RETURNS, SUSPENDS, Lines
from lmres.adapters.program.source import RANGE_ITERATOR, Function, SourceLoop, Statement, blocks, function_of
from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import Flow, flow_of
from lmres.adapters.variables.scopes import scope_of

_EXITS = ("sys.exit(0)", "sys.exit()", "exit(0)", "exit()", "quit()", "raise SystemExit(0)", "raise SystemExit")
JUMPED = 0
CANNOT_JUMP = -1


class Exit(NamedTuple):
    """The statement that decides to leave, and the frame's offset and iterators then. ``is_counted``: it is the header
    of a loop that has used up a count. ``is_inner``: another training loop is around this one."""

    statement: Statement
    offset: int
    iterators: dict[int, object]
    is_counted: bool = False
    is_inner: bool = False


@dataclass(slots=True)
class _Watched:
    """``frame``: its id. ``level``: 0 for the outermost loop. ``deciding`` is set for one line: if the next one is
    outside, the loop has ended."""

    frame: int
    loop: SourceLoop
    exits: dict[int, Statement]
    level: int
    deciding: Exit | None = None


class LoopEnd:
    """Watches the lines of the training loops, to see them end.

    Args:
        on_left: Called in the frame of a loop that has ended. Meanwhile that frame shows as it was at the ``Exit``.
        on_header: Called when the outermost loop is about to begin another round, or to end.
    """

    def __init__(self, on_left: Callable[[FrameType, Exit], None], on_header: Callable[[], None]) -> None:
        self._on_left = on_left
        self._on_header = on_header
        self._lines = Lines(self._at_line)
        self._watched: list[_Watched] = []
        self._key: list[tuple[int, SourceLoop]] = []
        """The frames and loops for which ``_watched`` was made."""
        self.renew = self._lines.renew

    def watch(self, loops: Sequence[tuple[FrameType, SourceLoop]], *, has_arrived: bool = False) -> None:
        """``loops``: outermost first. ``has_arrived``: the present line of its frame is about to begin. ``renew`` must
        follow."""
        outermost_frame, _ = loops[0]
        if outermost_frame.f_code.co_flags & SUSPENDS or not frames.has_known_layout():
            return

        key = [(id(frame), loop) for frame, loop in loops]
        if key != self._key:
            self._key = key
            self._watched = []
            for level, (frame, loop) in enumerate(loops):
                exits = _exits(function_of(frame), loop)
                may_end_early = exits or loop.target is None
                if level == 0 or (may_end_early and not frame.f_code.co_flags & SUSPENDS):
                    self._watched.insert(0, _Watched(id(frame), loop, exits, level))

        watched_frames = []
        for watched in reversed(self._watched):
            watched.deciding = None
            frame, _ = loops[watched.level]
            watched_frames.append(frame)
        self._lines.follow(watched_frames)
        if has_arrived:
            self._at_line(outermost_frame, outermost_frame.f_lineno)

    @property
    def is_watching(self) -> bool:
        return bool(self._watched)

    def stop(self) -> None:
        self._key = []
        self._watched = []
        self._lines.stop()

    def _at_line(self, frame: FrameType, line: int) -> None:
        for watched in self._watched:
            loop = watched.loop
            if watched.frame != id(frame):
                continue
            if loop.statement.last < line <= loop.end:
                watched.deciding = None
                statement = watched.exits.get(line)
                if statement is not None:
                    flow = flow_of(frame.f_code)
                    iterators = {slot: frames.on_stack(frame, slot) for slot in flow.iterators(frame.f_lasti)}
                    watched.deciding = Exit(statement, _beginning(flow, statement, frame.f_lasti), iterators)
                    if not _is_one_line(statement):
                        self._leave(frame, watched, watched.deciding)
            elif loop.has(line):
                if watched.level == 0:
                    self._on_header()
                # A loop that asks its iterator again has not taken the ``if done: break`` on its last line.
                is_at_for_iter = loop.target is not None and frame.f_lasti in loop.gates
                is_inner_for_loop = watched.level > 0 and loop.target is not None
                if (watched.deciding is None or is_at_for_iter) and not is_inner_for_loop:
                    watched.deciding = _at_header(frame, loop)
            else:
                loop_exit = watched.deciding or _by_handler(frame, loop, line)
                if loop_exit is not None and _is_raising(frame, line):
                    loop_exit = None
                self._leave(frame, watched, loop_exit)

    def _leave(self, frame: FrameType, watched: _Watched, found: Exit | None) -> None:
        self._key = []
        self._watched = [other for other in self._watched if other is not watched]
        if watched.level == 0:
            self.stop()
        if found is not None:
            with frames.shown_at(frame, found.offset, found.iterators):
                self._on_left(frame, found._replace(is_inner=watched.level > 0))


def _at_header(frame: FrameType, loop: SourceLoop) -> Exit | None:
    if loop.target is None:
        comparison = getattr(loop.statement.node.test, "ops", [None])[0]
        is_counted = isinstance(comparison, (ast.Lt, ast.LtE, ast.Gt, ast.GtE))
        return Exit(loop.statement, frame.f_lasti, {}, is_counted)
    if frame.f_lasti not in loop.gates:
        return None

    offset, slot = _asking(flow_of(frame.f_code), frame.f_lasti)
    iterator = frames.on_stack(frame, slot)
    ranges = _ranges(iterator)
    is_counted = not all(map(operator.length_hint, ranges))
    if not ranges:
        iterator = iter(())
    return Exit(loop.statement, offset, {slot: iterator}, is_counted)


@functools.lru_cache(maxsize=64)
def _beginning(flow: Flow, statement: Statement, offset: int) -> int:
    """Return the offset at which a statement begins; ``offset`` if it has no instruction."""
    indices = (index for index in sorted(flow.depths) if statement.first <= flow.lines[index] <= statement.last)
    return flow.instructions[next(indices, flow.index(offset))].offset


def _by_handler(frame: FrameType, loop: SourceLoop, line: int) -> Exit | None:
    """Return the exit by ``except StopIteration: break``. Before Python 3.12 the lines of a handler are not seen."""
    function = function_of(frame)
    flow = flow_of(frame.f_code)
    is_outermost = loop.statement.node.col_offset == function.statements[0].node.col_offset
    if line != loop.statement.after or (line == RETURNS and not is_outermost):
        return None

    for statement in _exits(function, loop).values():
        if not isinstance(statement.node, ast.Try):
            continue
        body_line = statement.node.body[0].lineno
        if body_line in flow.lines:
            offset = flow.instructions[flow.lines.index(body_line)].offset
            if flow.iterators(offset):
                return None
            return Exit(statement, offset, {})
    return None


@functools.lru_cache(maxsize=64)
def _asking(flow: Flow, at: int) -> tuple[int, int]:
    """Return the offset of the ``FOR_ITER`` that runs next, after its prefixes, and its slot."""
    upcoming = flow.instructions[flow.index(at) :]
    offset = next(instruction.offset for instruction in upcoming if instruction.opname == "FOR_ITER")
    return offset, flow.iterators(offset)[-1]


def _ranges(iterator: Any) -> list[object]:
    """Return the iterators of ranges that end this one. One without any is captured as empty."""
    if type(iterator) is RANGE_ITERATOR:
        return [iterator]
    ranges = []
    if type(iterator) in (zip, enumerate):
        constructor_arguments = iterator.__reduce__()[1]
        for argument in constructor_arguments:
            ranges += _ranges(argument)
    return ranges


def _is_raising(frame: FrameType, line: int) -> bool:
    flow = flow_of(frame.f_code)
    opname = flow.instructions[flow.index(frame.f_lasti)].opname
    if line == RETURNS:
        return "RETURN" not in opname
    return opname == "PUSH_EXC_INFO" or sys.exc_info()[0] is not None


def _is_one_line(statement: Statement) -> bool:
    """Return whether it is like ``if done: break``, whose line begins before the decision."""
    node = statement.node
    return isinstance(node, ast.If) and node.body[0].lineno == node.test.end_lineno


@functools.lru_cache(maxsize=16)
def _exits(function: Function, loop: SourceLoop) -> dict[int, Statement]:
    """Return for the first line of each block that leaves the loop the statement that decides it."""
    statement_by_node = {id(statement.node): statement for statement in function.statements}
    exit_by_line = {}

    def search(owner: Any, block: Sequence[Any], *, may_break: bool) -> None:
        last = block[-1]
        is_exit = isinstance(last, (ast.Expr, ast.Raise)) and ast.unparse(last) in _EXITS
        if is_exit or isinstance(last, ast.Return) or (may_break and isinstance(last, ast.Break)):
            if isinstance(owner, ast.If) or _handles_stop_iteration(owner, block):
                exit_by_line[block[0].lineno] = statement_by_node[id(owner)]
            else:
                exit_by_line[last.lineno] = statement_by_node[id(last)]

        for node in block:
            is_loop = isinstance(node, (ast.For, ast.While))
            for inner_block in blocks(node):
                is_loop_body = is_loop and inner_block is node.body
                search(node, inner_block, may_break=may_break and not is_loop_body)

    search(None, loop.statement.node.body, may_break=True)
    return exit_by_line


def _handles_stop_iteration(node: Any, block: Sequence[Any]) -> bool:
    caught_types = (handler.type for handler in getattr(node, "handlers", ()) if handler.body is block)
    return any(getattr(caught_type, "id", "") == "StopIteration" for caught_type in caught_types)


def leaves_at(frame: FrameType, loop: SourceLoop) -> bool:
    """Return whether the frame's line begins a block that leaves the loop."""
    statement = _exits(function_of(frame), loop).get(frame.f_lineno)
    return statement is not None and not _is_one_line(statement)


@contextlib.contextmanager
def at_header(frame: FrameType, loop: SourceLoop) -> Iterator[None]:
    """Let the snapshot be written into a frame that is about to ask its loop's header for the first time."""
    if loop.target is None:
        yield
        return

    offset, slot = _asking(flow_of(frame.f_code), frame.f_lasti)
    new_iterator = frames.on_stack(frame, slot)
    if not _ranges(new_iterator):
        frames.put_on_stack(frame, slot, iter(()))
    with frames.shown_at(frame, offset, {}):
        yield

    restored_index = scope_of(frame).variables().get(getattr(loop.target, "id", ""))
    is_generator = type(new_iterator) is types.GeneratorType
    if is_generator and type(restored_index) is int and _counts_up_to(new_iterator, restored_index):
        frames.put_on_stack(frame, slot, new_iterator)


def _counts_up_to(numbers: Iterator[object], last: int) -> bool:
    """Take numbers while they rise, as from a progress bar around a range. Return whether ``last`` was among them."""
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


def go_to(frame: FrameType, loop: SourceLoop, statement: Statement | None) -> int:
    """Jump from the head of the loop to this statement, and return 0. Python allows no jump into a block, and 3.10 none
    past a ``break``. Then return its line, to which the program must run, or jump out of the loop. -1: nothing works.
    """
    is_conditional = statement is not None and isinstance(statement.node, (ast.If, ast.Try))
    target_lines = []
    if statement is not None:
        target_lines.append(statement.first)
    if not is_conditional:
        target_lines += loop.exits()

    for line in target_lines:
        with contextlib.suppress(ValueError), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of variables that are not assigned yet
            frame.f_lineno = line  # type: ignore[misc]
            return JUMPED

    if statement is not None and is_conditional:
        return statement.first
    return CANNOT_JUMP
