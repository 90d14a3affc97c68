"""Parse the statements and loops of a running function, and map them to bytecode offsets.

Loops and calls are identified by their function and source text, so they can still be found after a script is edited.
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
from typing import Any

from lmres.adapters.code.session import pinned_path
from lmres.adapters.runtime.call_stack import module_of
from lmres.adapters.schema.position import StatementId
from lmres.adapters.variables.bytecode import ControlFlow, control_flow

MAX_TEXT_LENGTH = 200
MIN_SIMILARITY = 0.5
RANGE_ITERATOR = type(iter(range(0)))
_UNKNOWN_HEAD = -1
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_JUMP_CONDITION_VALUES = {"TRUE": (True, False), "FALSE": (False, True), "NOT_NONE": (True, None), "NONE": (None, True)}
"""For each jump condition, a value that takes the jump and a value that does not."""
_function_cache: dict[int, SourceFunction] = {}


@dataclass(eq=False, slots=True)
class Statement:
    """A statement in the source of a function.

    Attributes:
        node: The AST node.
        last_line: The statement's last line, excluding its nested blocks.
        branches: Maps the node id of each enclosing ``if`` to True for its body, or False for its ``else`` branch.
        next_line: The line of the next statement in the same block, or 0 if there is none.
    """

    node: Any
    first_line: int
    last_line: int
    branches: dict[int, bool]
    next_line: int
    id: StatementId = field(init=False)

    def is_exclusive_with(self, other: Statement) -> bool:
        """Return whether the two statements are in opposite branches of the same ``if``."""
        return any(other.branches.get(key, branch) != branch for key, branch in self.branches.items())


@dataclass(eq=False, slots=True)
class SourceLoop:
    """A ``for`` or ``while`` statement, with its positions in the bytecode.

    Attributes:
        end_line: The last line of the body.
        head_offset: The bytecode offset at which the body starts, or -1 if it is unknown.
        exit_values: Maps offsets in the header to the top-of-stack value that ends the loop before its first iteration.
    """

    statement: Statement
    end_line: int
    head_offset: int
    exit_values: dict[int, object]

    @property
    def target(self) -> ast.expr | None:
        """The target of a ``for`` loop, or None for a ``while`` loop."""
        return getattr(self.statement.node, "target", None)

    @property
    def target_names(self) -> list[str]:
        """The names in the target of a ``for`` loop."""
        if not self.target:
            return []
        return [node.id for node in ast.walk(self.target) if isinstance(node, ast.Name)]

    def advance_until(self, items: Iterator[object], variables: dict[str, object], is_done: Callable[[], bool]) -> bool:
        """Advance a ``for`` loop without running its body.

        Args:
            items: The loop's iterator.
            variables: The namespace in which each item is assigned to the loop's target.
            is_done: Returns whether the desired position is reached.

        Returns:
            False if the iterator is exhausted first.
        """
        unpack = compile(f"({ast.unparse(self.statement.node.target)}) = __item__", "<lmres>", "exec")
        while not is_done():
            try:
                variables["__item__"] = next(items)
            except StopIteration:
                return False
            exec(unpack, variables)
        return True

    def jump_out(self, frame: FrameType) -> None:
        """Make a frame leave this loop, if Python allows a jump to any exit. Call this from a trace function."""
        for line in self.exit_lines():
            with contextlib.suppress(ValueError):  # Python allows no jump into a block
                frame.f_lineno = line  # type: ignore[misc]
                return

    def contains_line(self, line: int) -> bool:
        return self.statement.first_line <= line <= self.end_line

    def exit_lines(self) -> list[int]:
        """Return the lines to which a frame can jump to leave the loop, in order of preference."""
        body_nodes = [node for statement in self.statement.node.body for node in ast.walk(statement)]
        returns = [node.lineno for node in body_nodes if isinstance(node, ast.Return)]
        breaks = [node.lineno for node in body_nodes if isinstance(node, ast.Break)]
        return [line for line in (self.statement.next_line, *breaks[::-1], *returns) if line]


class SourceFunction:
    """The parsed statements and loops of a function or module body. Both are empty if the source is unavailable."""

    def __init__(self, module: str, code: CodeType) -> None:
        self.code = code
        node = _find_definition(code)
        self.has_source = node is not None
        self.statements = list(_walk_statements(node.body, {})) if node is not None else []
        flow = control_flow(code)
        self.loops = [
            _analyze_loop(statement, flow)
            for statement in self.statements
            if isinstance(statement.node, (ast.For, ast.While))
        ]

        loop_numbers = {id(loop.statement): number for number, loop in enumerate(self.loops)}
        occurrences: dict[str, int] = {}
        for statement in self.statements:
            text = _statement_text(statement.node)
            nth = occurrences.get(text, 0)
            occurrences[text] = nth + 1
            if id(statement) in loop_numbers:
                statement.id = StatementId(
                    module, code.co_name, text, nth, loop_numbers[id(statement)], len(loop_numbers)
                )
            else:
                statement.id = StatementId(module, code.co_name, text, nth)

    def statement_at(self, line: int) -> Statement | None:
        for statement in reversed(self.statements):
            if statement.first_line <= line <= statement.last_line:
                return statement
        return None

    def active_loops(self, frame: FrameType) -> list[SourceLoop]:
        """Return the loops whose bodies the frame is executing, outermost first."""
        line = frame.f_lineno or 0
        active_loops = []
        for loop in self.loops:
            if not loop.contains_line(line):
                continue
            header = loop.statement
            is_in_body = line > header.last_line or (
                line >= header.node.body[0].lineno and frame.f_lasti >= loop.head_offset
            )
            if is_in_body:
                active_loops.append(loop)
        return active_loops

    @functools.lru_cache(maxsize=256)  # noqa: B019 (functions are kept anyway)
    def find(self, statement_id: StatementId) -> Statement | None:
        """Find the statement that best matches an id from a possibly older version of this function.

        An exact text match is preferred, then the loop with the same index, then the most similar text.
        """
        if statement_id.count:
            candidates = [loop.statement for loop in self.loops]
        else:
            candidates = self.statements

        exact_matches = [candidate for candidate in candidates if candidate.id.text == statement_id.text]
        if exact_matches:
            return exact_matches[min(statement_id.nth, len(exact_matches) - 1)]
        if statement_id.count and statement_id.count == len(candidates):
            return candidates[statement_id.number]

        texts = [candidate.id.text for candidate in candidates]
        close_matches = difflib.get_close_matches(statement_id.text, texts, n=1, cutoff=MIN_SIMILARITY)
        if not close_matches:
            return None
        return candidates[texts.index(close_matches[0])]


def assigned_names(node: ast.AST) -> list[str]:
    """Return the variables that a statement or a target assigns."""
    return [child.id for child in ast.walk(node) if isinstance(child, ast.Name) and isinstance(child.ctx, ast.Store)]


def function_for_frame(frame: FrameType) -> SourceFunction:
    return _function_cache.get(id(frame.f_code)) or function_for_code(module_of(frame), frame.f_code)


def function_for_code(module: str, code: CodeType) -> SourceFunction:
    return _function_cache.get(id(code)) or _function_cache.setdefault(id(code), SourceFunction(module, code))


@functools.cache
def parse_file(path: str) -> ast.Module | None:
    """Parse a file once, since it may be edited while the program runs."""
    try:
        with tokenize.open(pinned_path(path)) as file:
            return ast.parse(file.read())
    except (OSError, SyntaxError, ValueError):
        return None


def _find_definition(code: CodeType) -> Any:
    """Return the AST node that defines a code object, or None if it cannot be found."""
    tree = parse_file(code.co_filename)
    if tree is None or code.co_name == "<module>":
        return tree

    pending: list[Any] = list(tree.body)
    while pending:
        node = pending.pop()
        decorator_lines = (decorator.lineno for decorator in getattr(node, "decorator_list", ()))
        first_line = min(decorator_lines, default=getattr(node, "lineno", 0))
        if isinstance(node, ast.FunctionDef) and node.name == code.co_name and first_line == code.co_firstlineno:
            return node
        if first_line <= code.co_firstlineno <= getattr(node, "end_lineno", code.co_firstlineno):
            for block in _all_blocks(node):
                pending += block
    return None


def same_frame_blocks(node: ast.stmt) -> list[list[ast.stmt]]:
    """Return the nested blocks of a statement, except for function and class bodies, which run in other frames."""
    if isinstance(node, _DEFINITIONS):
        return []
    return _all_blocks(node)


def _all_blocks(node: Any) -> list[list[Any]]:
    candidates = [getattr(node, name, ()) for name in ("body", "orelse", "finalbody")]
    candidates += [clause.body for clause in (*getattr(node, "handlers", ()), *getattr(node, "cases", ()))]
    return [block for block in candidates if block]


def _walk_statements(block: Sequence[Any], branches: dict[int, bool]) -> Iterator[Statement]:
    next_lines = [node.lineno for node in block[1:]] + [0]
    for node, next_line in zip(block, next_lines, strict=True):
        inner_blocks = same_frame_blocks(node)
        if inner_blocks:
            first_child = inner_blocks[0][0]
            last_line = max(node.lineno, first_child.lineno - 1)
        else:
            last_line = node.end_lineno
        yield Statement(node, node.lineno, last_line, branches, next_line)

        for inner_block in inner_blocks:
            inner_branches = dict(branches)
            if isinstance(node, ast.If):
                inner_branches[id(node)] = inner_block is node.body
            yield from _walk_statements(inner_block, inner_branches)


def _statement_text(node: ast.stmt) -> str:
    if isinstance(node, _DEFINITIONS):
        return node.name
    header = [getattr(node, name) for name in ("target", "iter", "test", "subject") if hasattr(node, name)]
    parts = map(ast.unparse, [*header, *getattr(node, "items", ())])
    if _all_blocks(node):
        text = f"{type(node).__name__.lower()} {' in '.join(parts)}"
    else:
        text = ast.unparse(node)
    return text[:MAX_TEXT_LENGTH]


def _analyze_loop(statement: Statement, flow: ControlFlow) -> SourceLoop:
    header = [
        index for index in sorted(flow.depths) if statement.first_line <= flow.lines[index] <= statement.last_line
    ]
    if isinstance(statement.node, ast.For):
        return _analyze_for_loop(statement, flow, header)
    return _analyze_while_loop(statement, flow, header)


def _analyze_for_loop(statement: Statement, flow: ControlFlow, header: Sequence[int]) -> SourceLoop:
    instructions = flow.instructions
    end_line = statement.node.body[-1].end_lineno
    candidates = [index for index in header if instructions[index].opname == "FOR_ITER"]
    if not candidates:
        return SourceLoop(statement, end_line, _UNKNOWN_HEAD, {})

    for_iter = min(candidates, key=flow.depths.__getitem__)
    head_offset = _UNKNOWN_HEAD
    for index in range(for_iter + 1, len(instructions)):
        if flow.depths.get(index) == flow.depths[for_iter]:
            head_offset = instructions[index].offset
            break
    return SourceLoop(statement, end_line, head_offset, {_traced_offset(instructions, for_iter): iter(())})


def _analyze_while_loop(statement: Statement, flow: ControlFlow, header: Sequence[int]) -> SourceLoop:
    instructions = flow.instructions
    end_line = statement.node.body[-1].end_lineno
    head = next((index for index in sorted(flow.depths) if statement.last_line < flow.lines[index] <= end_line), None)
    if head is None:
        return SourceLoop(statement, end_line, _UNKNOWN_HEAD, {})

    head_offset = instructions[head].offset
    exit_values: dict[int, object] = {}
    for index in header:
        instruction = instructions[index]
        if index < head and instruction.opname.startswith("POP_JUMP"):
            _, _, condition = instruction.opname.partition("_IF_")
            taken, not_taken = _JUMP_CONDITION_VALUES[condition]
            stays_in_loop = instruction.offset < instruction.argval <= head_offset
            exit_values[_traced_offset(instructions, index)] = not_taken if stays_in_loop else taken
    return SourceLoop(statement, end_line, head_offset, exit_values)


def _traced_offset(instructions: Sequence[dis.Instruction], index: int) -> int:
    """Return the offset that trace events report for an instruction, which includes its ``EXTENDED_ARG`` prefixes."""
    while instructions[index - 1].opname == "EXTENDED_ARG":
        index -= 1
    return instructions[index].offset
