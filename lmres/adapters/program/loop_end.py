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
        if loops[0][0].f_code.co_flags & SUSPENDS or not frames.has_known_layout():
            return
        if (key := [(id(frame), loop) for frame, loop in loops]) != self._key:
            self._key = key
            self._watched = []
            for level, (frame, loop) in enumerate(loops):
                exits = _exits(function_of(frame), loop)
                if not level or ((exits or loop.target is None) and not frame.f_code.co_flags & SUSPENDS):
                    self._watched.insert(0, _Watched(id(frame), loop, exits, level))
        for each in self._watched:
            each.deciding = None
        self._lines.follow([loops[each.level][0] for each in reversed(self._watched)])
        if has_arrived:
            self._at_line(loops[0][0], loops[0][0].f_lineno)

    @property
    def is_watching(self) -> bool:
        return bool(self._watched)

    def stop(self) -> None:
        self._key = []
        self._watched = []
        self._lines.stop()

    def _at_line(self, frame: FrameType, line: int) -> None:
        for each in self._watched:
            loop = each.loop
            if each.frame != id(frame):
                continue
            if loop.statement.last < line <= loop.end:
                each.deciding = None
                if (statement := each.exits.get(line)) is not None:
                    flow = flow_of(frame.f_code)
                    iterators = {slot: frames.on_stack(frame, slot) for slot in flow.iterators(frame.f_lasti)}
                    each.deciding = Exit(statement, _beginning(flow, statement, frame.f_lasti), iterators)
                    if not _is_one_line(statement):
                        self._leave(frame, each, each.deciding)
            elif loop.has(line):
                if not each.level:
                    self._on_header()
                # A loop that asks its iterator again has not taken the ``if done: break`` on its last line.
                is_asking = loop.target is not None and frame.f_lasti in loop.gates
                if (each.deciding is None or is_asking) and not (each.level and loop.target):
                    each.deciding = _at_header(frame, loop)
            else:
                found = each.deciding or _by_handler(frame, loop, line)
                self._leave(frame, each, found if found and not _is_raising(frame, line) else None)

    def _leave(self, frame: FrameType, watched: _Watched, found: Exit | None) -> None:
        self._key = []
        self._watched = [each for each in self._watched if each is not watched]
        if not watched.level:
            self.stop()
        if found is not None:
            with frames.shown_at(frame, found.offset, found.iterators):
                self._on_left(frame, found._replace(is_inner=watched.level > 0))


def _at_header(frame: FrameType, loop: SourceLoop) -> Exit | None:
    if loop.target is None:
        compares = getattr(loop.statement.node.test, "ops", [None])[0]
        return Exit(loop.statement, frame.f_lasti, {}, isinstance(compares, (ast.Lt, ast.LtE, ast.Gt, ast.GtE)))
    if frame.f_lasti not in loop.gates:
        return None
    offset, slot = _asking(flow_of(frame.f_code), frame.f_lasti)
    ranges = _ranges(iterator := frames.on_stack(frame, slot))
    is_counted = not all(map(operator.length_hint, ranges))
    return Exit(loop.statement, offset, {slot: iterator if ranges else iter(())}, is_counted)


@functools.lru_cache(maxsize=64)
def _beginning(flow: Flow, statement: Statement, offset: int) -> int:
    """Return the offset at which a statement begins; ``offset`` if it has no instruction."""
    begins = (at for at in sorted(flow.depths) if statement.first <= flow.lines[at] <= statement.last)
    return flow.instructions[next(begins, flow.index(offset))].offset


def _by_handler(frame: FrameType, loop: SourceLoop, line: int) -> Exit | None:
    """Return the exit by ``except StopIteration: break``. Before Python 3.12 the lines of a handler are not seen."""
    function = function_of(frame)
    flow = flow_of(frame.f_code)
    is_outermost = loop.statement.node.col_offset == function.statements[0].node.col_offset
    for each in _exits(function, loop).values() if line == loop.statement.after and (line or is_outermost) else ():
        if isinstance(each.node, ast.Try) and each.node.body[0].lineno in flow.lines:
            offset = flow.instructions[flow.lines.index(each.node.body[0].lineno)].offset
            if flow.iterators(offset):
                return None
            return Exit(each, offset, {})
    return None


@functools.lru_cache(maxsize=64)
def _asking(flow: Flow, at: int) -> tuple[int, int]:
    """Return the offset of the ``FOR_ITER`` that runs next, after its prefixes, and its slot."""
    offset = next(each.offset for each in flow.instructions[flow.index(at) :] if each.opname == "FOR_ITER")
    return offset, flow.iterators(offset)[-1]


def _ranges(iterator: Any) -> list[object]:
    """Return the iterators of ranges that end this one. One without any is captured as empty."""
    if type(iterator) in (zip, enumerate):
        parts = iterator.__reduce__()[1]
    else:
        parts = ()
    if type(iterator) is RANGE_ITERATOR:
        return [iterator]
    return [each for part in parts for each in _ranges(part)]


def _is_raising(frame: FrameType, line: int) -> bool:
    flow = flow_of(frame.f_code)
    name = flow.instructions[flow.index(frame.f_lasti)].opname
    if line == RETURNS:
        return "RETURN" not in name
    return name == "PUSH_EXC_INFO" or sys.exc_info()[0] is not None


def _is_one_line(statement: Statement) -> bool:
    """Return whether it is like ``if done: break``, whose line begins before the decision."""
    node = statement.node
    return isinstance(node, ast.If) and node.body[0].lineno == node.test.end_lineno


@functools.lru_cache(maxsize=16)
def _exits(function: Function, loop: SourceLoop) -> dict[int, Statement]:
    """Return for the first line of each block that leaves the loop the statement that decides it."""
    by_node = {id(each.node): each for each in function.statements}
    found = {}

    def search(owner: Any, block: Sequence[Any], *, may_break: bool) -> None:
        last = block[-1]
        is_exit = isinstance(last, (ast.Expr, ast.Raise)) and ast.unparse(last) in _EXITS
        if is_exit or isinstance(last, ast.Return) or (may_break and isinstance(last, ast.Break)):
            caught = (each.type for each in getattr(owner, "handlers", ()) if each.body is block)
            decides = isinstance(owner, ast.If) or any(getattr(each, "id", "") == "StopIteration" for each in caught)
            first, deciding = (block[0], owner) if decides else (last, last)
            found[first.lineno] = by_node[id(deciding)]
        for node in block:
            is_loop = isinstance(node, (ast.For, ast.While))
            for inner in blocks(node):
                search(node, inner, may_break=may_break and not (is_loop and inner is node.body))

    search(None, loop.statement.node.body, may_break=True)
    return found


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
    if not _ranges(fresh := frames.on_stack(frame, slot)):
        frames.put_on_stack(frame, slot, iter(()))
    with frames.shown_at(frame, offset, {}):
        yield
    last = scope_of(frame).variables().get(getattr(loop.target, "id", ""))
    if type(fresh) is types.GeneratorType and type(last) is int and _counts_up_to(fresh, last):
        frames.put_on_stack(frame, slot, fresh)


def _counts_up_to(numbers: Iterator[object], last: int) -> bool:
    """Take numbers while they rise, as from a progress bar around a range. Return whether ``last`` was among them."""
    before = None
    for number in numbers:
        if type(number) is not int or number >= last or (before is not None and number <= before):
            return type(number) is int and number == last
        before = number
    return False


def go_to(frame: FrameType, loop: SourceLoop, statement: Statement | None) -> int:
    """Jump from the head of the loop to this statement, and return 0. Python allows no jump into a block, and 3.10 none
    past a ``break``. Then return its line, to which the program must run, or jump out of the loop. -1: nothing works.
    """
    decides = statement is not None and isinstance(statement.node, (ast.If, ast.Try))
    for line in (*([statement.first] if statement is not None else []), *(() if decides else loop.exits())):
        with contextlib.suppress(ValueError), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of variables that are not assigned yet
            frame.f_lineno = line  # type: ignore[misc]
            return 0
    if statement is not None and decides:
        return statement.first
    return -1
