"""Find the loops and statements of a running function in its source, and their places in its bytecode.

A loop and a call are known by their function and their text, so that an edited script is still found.
"""

from __future__ import annotations

import ast
import contextlib
import difflib
import dis
import functools
import tokenize
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from types import CodeType, FrameType
from typing import Any, NamedTuple

from lmres.adapters.variables.bytecode import Flow, flow_of
from lmres.adapters.variables.scopes import module_of

MAX_TEXT = 200
LEAST_LIKENESS = 0.5
RANGE_ITERATOR = type(iter(range(0)))
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_JUMPS_IF = {"TRUE": (True, False), "FALSE": (False, True), "NOT_NONE": (True, None), "NONE": (None, True)}
"""The values with which a conditional jump is taken, and is not."""
_functions: dict[int, Function] = {}


class Text(NamedTuple):
    """Names a statement in any version of its function. ``nth``: among those with this text. ``number``: among the
    ``count`` loops of the function, if it is one."""

    module: str
    function: str
    text: str
    nth: int
    number: int = 0
    count: int = 0  # type: ignore[assignment]


@dataclass(eq=False, slots=True)
class Statement:
    """A statement of a function. ``first`` to ``last``: its own lines, without those of its blocks. ``branches``: the
    ``if`` statements around it, each with the branch. ``after``: the line of the next statement in its block, 0 if
    there is none."""

    node: Any
    first: int
    last: int
    branches: dict[int, bool]
    after: int
    text: Text = field(init=False)

    def excludes(self, other: Statement) -> bool:
        return any(other.branches.get(key, branch) != branch for key, branch in self.branches.items())


@dataclass(eq=False, slots=True)
class SourceLoop:
    """A ``for`` or ``while`` statement. ``head``: the offset at which its body begins, -1 if that is not known.
    ``gates``: for some offsets, the value on top of the stack with which the loop ends before its first round."""

    statement: Statement
    end: int
    head: int
    gates: dict[int, object]

    @property
    def target(self) -> ast.expr | None:
        return getattr(self.statement.node, "target", None)

    @property
    def names(self) -> list[str]:
        """The names in the target of a ``for`` loop."""
        if not self.target:
            return []
        return [each.id for each in ast.walk(self.target) if isinstance(each, ast.Name)]

    def take_until(self, items: Iterator[object], variables: dict[str, object], is_there: Callable[[], bool]) -> bool:
        """Assign items to the target of a ``for`` loop in ``variables``, without running its body, until ``is_there``.
        Return False if the items end first."""
        unpack = compile(f"({ast.unparse(self.statement.node.target)}) = __item__", "<lmres>", "exec")
        while not is_there():
            try:
                variables["__item__"] = next(items)
            except StopIteration:
                return False
            exec(unpack, variables)
        return True

    def jump_out(self, frame: FrameType) -> None:
        """Leave the loop in this frame, if Python allows a jump to any exit. Call it from a trace function."""
        for line in self.exits():
            with contextlib.suppress(ValueError):  # Python allows no jump into a block
                frame.f_lineno = line  # type: ignore[misc]
                return

    def has(self, line: int) -> bool:
        return self.statement.first <= line <= self.end

    def exits(self) -> list[int]:
        """Return lines to which a jump leaves the loop, the best first."""
        inner = [each for part in self.statement.node.body for each in ast.walk(part)]
        returns = [each.lineno for each in inner if isinstance(each, ast.Return)]
        breaks = [each.lineno for each in inner if isinstance(each, ast.Break)]
        return [line for line in (self.statement.after, *breaks[::-1], *returns) if line]


class Function:
    """A function, or the code of a module. Without a source it has no statements."""

    def __init__(self, module: str, code: CodeType) -> None:
        self.code = code
        node = _definition(code)
        self.has_source = node is not None
        self.statements = list(_statements(node.body, {})) if node is not None else []
        flow = flow_of(code)
        self.loops = [_loop(each, flow) for each in self.statements if isinstance(each.node, (ast.For, ast.While))]
        numbers = {id(loop.statement): number for number, loop in enumerate(self.loops)}
        seen: dict[str, int] = {}
        for each in self.statements:
            text = _text(each.node)
            nth = seen.get(text, -1) + 1
            seen[text] = nth
            of_loop = (numbers[id(each)], len(numbers)) if id(each) in numbers else ()
            each.text = Text(module, code.co_name, text, nth, *of_loop)

    def statement_at(self, line: int) -> Statement | None:
        return next((each for each in reversed(self.statements) if each.first <= line <= each.last), None)

    def running(self, frame: FrameType) -> list[SourceLoop]:
        """Return the loops whose bodies the frame is in, outermost first."""
        line = frame.f_lineno or 0
        return [
            loop
            for loop in self.loops
            if loop.has(line)
            and (
                line > loop.statement.last
                or (line >= loop.statement.node.body[0].lineno and frame.f_lasti >= loop.head)
            )
        ]

    @functools.lru_cache(maxsize=256)  # noqa: B019 (functions are kept anyway)
    def find(self, wanted: Text) -> Statement | None:
        """Return the statement that had this text."""
        if wanted.count:
            among = [loop.statement for loop in self.loops]
        else:
            among = self.statements
        if equal := [each for each in among if each.text.text == wanted.text]:
            return equal[min(wanted.nth, len(equal) - 1)]
        if wanted.count and wanted.count == len(among):
            return among[wanted.number]
        texts = [each.text.text for each in among]
        close = difflib.get_close_matches(wanted.text, texts, 1, LEAST_LIKENESS)
        return among[texts.index(close[0])] if close else None


def stored_names(node: ast.AST) -> list[str]:
    """Return the variables that a statement or a target assigns."""
    return [each.id for each in ast.walk(node) if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)]


def function_of(frame: FrameType) -> Function:
    return _functions.get(id(frame.f_code)) or function_with(module_of(frame), frame.f_code)


def function_with(module: str, code: CodeType) -> Function:
    return _functions.get(id(code)) or _functions.setdefault(id(code), Function(module, code))


@functools.cache
def _parsed(path: str) -> ast.Module | None:
    """Parse a file once, since it may be edited while the program runs."""
    try:
        with tokenize.open(path) as file:
            return ast.parse(file.read())
    except (OSError, SyntaxError, ValueError):
        return None


def _definition(code: CodeType) -> Any:
    tree = _parsed(code.co_filename)
    if tree is None or code.co_name == "<module>":
        return tree
    waiting: list[Any] = list(tree.body)
    while waiting:
        node = waiting.pop()
        first = min((each.lineno for each in getattr(node, "decorator_list", ())), default=getattr(node, "lineno", 0))
        if isinstance(node, ast.FunctionDef) and (node.name, first) == (code.co_name, code.co_firstlineno):
            return node
        if first <= code.co_firstlineno <= getattr(node, "end_lineno", code.co_firstlineno):
            waiting += [each for block in _blocks(node) for each in block]
    return None


def blocks(node: ast.stmt) -> list[list[ast.stmt]]:
    """Return the blocks of a statement that run in its frame."""
    if isinstance(node, _DEFINITIONS):
        return []
    return _blocks(node)


def _blocks(node: Any) -> list[list[Any]]:
    found = [getattr(node, name, ()) for name in ("body", "orelse", "finalbody")]
    found += [each.body for each in (*getattr(node, "handlers", ()), *getattr(node, "cases", ()))]
    return [block for block in found if block]


def _statements(block: Sequence[Any], branches: dict[int, bool]) -> Iterator[Statement]:
    for node, after in zip(block, [*(each.lineno for each in block[1:]), 0], strict=True):
        inner = blocks(node)
        if inner:
            last = max(node.lineno, inner[0][0].lineno - 1)
        else:
            last = node.end_lineno
        yield Statement(node, node.lineno, last, branches, after)
        for each in inner:
            branch = {id(node): each is node.body} if isinstance(node, ast.If) else {}
            yield from _statements(each, branches | branch)


def _text(node: ast.stmt) -> str:
    if isinstance(node, _DEFINITIONS):
        return node.name
    header = [getattr(node, name) for name in ("target", "iter", "test", "subject") if hasattr(node, name)]
    parts = map(ast.unparse, [*header, *getattr(node, "items", ())])
    if _blocks(node):
        text = f"{type(node).__name__.lower()} {' in '.join(parts)}"
    else:
        text = ast.unparse(node)
    return text[:MAX_TEXT]


def _loop(statement: Statement, flow: Flow) -> SourceLoop:
    node = statement.node
    listed = flow.instructions
    end = node.body[-1].end_lineno
    lines = flow.lines
    header = [at for at in sorted(flow.depths) if statement.first <= lines[at] <= statement.last]
    if isinstance(node, ast.For):
        asks = min((at for at in header if listed[at].opname == "FOR_ITER"), key=flow.depths.__getitem__, default=None)
        if asks is None:
            return SourceLoop(statement, end, -1, {})
        head = next((at for at in range(asks + 1, len(listed)) if flow.depths.get(at) == flow.depths[asks]), None)
        offset = listed[head].offset if head is not None else -1
        return SourceLoop(statement, end, offset, {_begin(listed, asks): iter(())})
    head = next((at for at in sorted(flow.depths) if statement.last < lines[at] <= end), None)
    if head is None:
        return SourceLoop(statement, end, -1, {})
    gates: dict[int, object] = {}
    for at in (at for at in header if at < head and listed[at].opname.startswith("POP_JUMP")):
        taken, not_taken = _JUMPS_IF[listed[at].opname.partition("_IF_")[2]]
        target = listed[at].argval
        is_inside = listed[at].offset < target <= listed[head].offset
        gates[_begin(listed, at)] = not_taken if is_inside else taken
    return SourceLoop(statement, end, listed[head].offset, gates)


def _begin(listed: Sequence[dis.Instruction], at: int) -> int:
    """Return the offset at which an instruction is traced: that of its first prefix."""
    while listed[at - 1].opname == "EXTENDED_ARG":
        at -= 1
    return listed[at].offset
