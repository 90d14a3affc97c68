"""Find in the program's source at which bounds its counters wrap around.

A position such as ``start = (start + size) % len(shard)`` is the same on all ranks until one of them reaches the end of
its shard. That may first happen while a replica is missing, so comparing the values does not show in time that each
rank has its own. The ranks therefore compare the bounds too. The analysis goes by names.
"""

import ast
import functools
import itertools
import sys
from collections.abc import Iterable, Iterator, Mapping
from types import FrameType

from lmres.adapters.runtime.call_stack import program_stack
from lmres.autoresume.program.source import SourceLoop, function_for_frame, parse_file

Bounds = Mapping[str, frozenset[str]]
"""For each name that a wrap assigns, the names that decide when it does."""


def bounds_in_modules(modules: Iterable[str]) -> Bounds:
    """Return the wraps of these modules, which must be the program's own."""
    paths = (getattr(sys.modules.get(module), "__file__", None) for module in modules)
    return _bounds_in_files(frozenset(filter(None, paths)))


@functools.cache
def _bounds_in_files(paths: frozenset[str]) -> Bounds:
    bounds: dict[str, frozenset[str]] = {}
    for tree in filter(None, map(parse_file, paths)):
        for name, names in find_wraps(tree):
            bounds[name] = bounds.get(name, frozenset()) | names
    return bounds


def find_wraps(tree: ast.Module) -> Iterator[tuple[str, set[str]]]:
    """Yield each name that a wrap assigns, with the names that decide when it does.

    A wrap takes a counter modulo a bound, or compares the counter and then assigns it. In the second form, it also
    decides about the other names that it assigns, such as an epoch.
    """
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    results = {each.name: [node for node in _own_nodes(each) if isinstance(node, ast.Return)] for each in functions}
    for function in (tree, *functions):
        nodes = list(_own_nodes(function))
        sources: dict[str, set[str]] = {}
        for node in nodes:
            if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
                sources.setdefault(node.targets[0].id, set()).update(_names(node.value))
            elif isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
                sources.setdefault(node.target.id, set()).add(node.target.id)

        for node in nodes:
            if isinstance(node, ast.AugAssign) and isinstance(node.op, ast.Mod):
                yield from ((name, _read_by([node.value], sources)) for name in _assigned(node))
            elif isinstance(node, (ast.Assign, ast.If)):
                assigned = _assigned(node)
                tested: list[ast.AST] = [node.value if isinstance(node, ast.Assign) else node.test]
                if isinstance(node, ast.Assign) and isinstance(node.value, ast.Call):
                    tested += results.get(_name_of(node.value.func), ())
                for operands in _limit_tests(tested):
                    if not assigned.isdisjoint(_read_by(operands, sources)):
                        yield from ((name, _read_by(operands, sources)) for name in assigned)


def _limit_tests(expressions: Iterable[ast.AST]) -> Iterator[list[ast.expr]]:
    """Yield the operands of each comparison and each remainder in these expressions."""
    for node in itertools.chain.from_iterable(map(ast.walk, expressions)):
        if isinstance(node, ast.Compare):
            yield [node.left, *node.comparators]
        elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mod):
            yield [node.left, node.right]


def _read_by(expressions: Iterable[ast.expr], sources: Mapping[str, set[str]]) -> set[str]:
    """Return the names in expressions, and those from which a temporary among them is computed."""
    names = {name for expression in expressions for name in _names(expression)}
    return names.union(*(sources.get(name, ()) for name in names if name not in sources.get(name, ())))


def _own_nodes(parent: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, ast.FunctionDef):
            yield node
            yield from _own_nodes(node)


def _name_of(node: ast.AST) -> str:
    """Return the name of a variable, an attribute or a dict's entry, or an empty string."""
    if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant) and isinstance(node.slice.value, str):
        return node.slice.value
    return node.attr if isinstance(node, ast.Attribute) else getattr(node, "id", "")


def _names(expression: ast.expr) -> set[str]:
    return set(map(_name_of, ast.walk(expression))) - {"", "self"}


def _assigned(statement: ast.stmt) -> set[str]:
    return {_name_of(node) for node in ast.walk(statement) if isinstance(getattr(node, "ctx", None), ast.Store)} - {""}


def _running_loops(frame: FrameType) -> list[SourceLoop]:
    return [loop for caller in program_stack(frame) for loop in function_for_frame(caller).active_loops(caller)]


def _exits(loop: SourceLoop) -> list[ast.While | ast.If]:
    """Return the statements whose tests can end a loop: its ``while``, and each ``if`` with a jump out of a loop."""
    jumps = (ast.Break, ast.Return)
    header = loop.statement.node
    branches = [node for node in ast.walk(header) if isinstance(node, ast.If) and isinstance(node.body[-1], jumps)]
    return [header, *branches] if isinstance(header, ast.While) else [*branches]


def names_in_loop_conditions(frame: FrameType) -> set[str]:
    """Return the names that decide when a running loop ends."""
    return {name for loop in _running_loops(frame) for node in _exits(loop) for name in _names(node.test)}


def find_wrapping_loop(frame: FrameType) -> SourceLoop | None:
    """Return the innermost ``for`` loop if it is left early only when the training ends, as after a number of steps.

    Each rank then begins that loop again after its own number of items. Any other loop ends on all ranks together.
    """
    own_loops = function_for_frame(frame).active_loops(frame)
    if not own_loops or own_loops[-1].target is None:
        return None
    *outer_loops, inner = _running_loops(frame)
    exits = _exits(inner)
    outer_names = {
        name for loop in outer_loops for node in _exits(loop) if node not in exits for name in _names(node.test)
    }
    for node in exits:
        leaves_all = isinstance(node.body[-1], ast.Return) and len(own_loops) > 1
        is_periodic = any(isinstance(part, ast.Mod) for part in ast.walk(node.test))
        if not leaves_all and (is_periodic or outer_names.isdisjoint(_names(node.test))):
            return None
    return inner if exits else None
