"""Find the variables through which a signal can end the training loop, such as ``ending = any_rank(got_signal)``.

A process that resumed with such a flag set would stop early and, having received no signal, would appear to have
succeeded. Restoring the flag's earlier value is not safe either, because the flag may have changed for a legitimate
reason. Therefore no snapshot is taken while a flag is changed.

A *flag* is a truth value that an exit condition of a running loop reads, directly or through one function call. Flags
are matched by name. A *limit* is an integer in an exit condition that is not a loop counter. A limit counts as changed
only if it has decreased.
"""

import ast
import inspect
from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FrameType
from typing import Any

from lmres.adapters.runtime.call_stack import program_stack
from lmres.adapters.variables.nodes import Kind, is_node
from lmres.adapters.variables.walk import WalkResult
from lmres.autoresume.program.source import function_for_frame

VariableKey = tuple[str, str]
"""Identifies a variable by the class or function that holds it, and by its name."""
_EXIT_NAMES = frozenset({"exit", "_exit", "quit", "SystemExit"})


class ExitFlags:
    """Records the flags and limits that can end the running loops, in order to detect later changes.

    Args:
        frame: The program's innermost frame. All loops on its call stack are analyzed.
        walked: The object graph that provides the initial values.
    """

    def __init__(self, frame: FrameType | None, walked: WalkResult) -> None:
        callers = program_stack(frame)
        loops = [loop.statement.node for caller in callers for loop in function_for_frame(caller).active_loops(caller)]
        conditions = [node.test for loop in loops for node in _exit_statements(loop)]

        classes = {base for cls in set(map(type, walked.objects)) for base in cls.__mro__}
        namespaces: list[Mapping[str, object]] = [caller.f_globals for caller in callers]
        namespaces += map(vars, classes)
        exiting_code = [
            code for code in _find_code_objects(_names_in(loops), namespaces) if _EXIT_NAMES.intersection(code.co_names)
        ]
        self._names = _names_read_by(conditions, namespaces).union(*(code.co_names for code in exiting_code))

        innermost_conditions = [node.test for loop in loops[-1:] for node in _exit_statements(loop)]
        outer_conditions = [condition for condition in conditions if condition not in innermost_conditions]
        self._innermost_only_names = _names_read_by(innermost_conditions, namespaces) - _names_read_by(
            outer_conditions, namespaces
        )
        self._numeric_flag_names = _names_in(
            operand for condition in conditions for operand in _deciding_operands(condition)
        )
        """The names whose numeric values count as flags, because they alone decide a condition."""

        nodes = [node for loop in loops for node in ast.walk(loop)]
        counters = _names_in(node.target for node in nodes if isinstance(node, (ast.AugAssign, ast.For)))
        self._limit_names = _names_in(conditions) - counters
        self._initial_flags, self._initial_limits = self._read(walked)

    def drop_innermost_flags(self) -> None:
        """Stop tracking the flags that only the innermost loop reads, once that loop has had time to act on them."""
        self._names -= self._innermost_only_names

    def changed_flag(self, walked: WalkResult) -> str:
        """Return the name of a flag or limit that has changed in ``walked``, or an empty string."""
        flags, limits = self._read(walked)
        changed = [key for key, values in flags.items() if values - (self._initial_flags.get(key) or {False})]
        changed += [key for key, limit in limits.items() if limit < self._initial_limits.get(key, limit)]
        if not changed:
            return ""
        _, name = changed[0]
        return name

    def _read(self, walked: WalkResult) -> tuple[dict[VariableKey, set[bool]], dict[VariableKey, int]]:
        """Return the values of the flags, and the lowest value of each limit."""
        flags: dict[VariableKey, set[bool]] = {}
        limits: dict[VariableKey, int] = {}
        for node in walked.graph[1:]:
            attributes = zip(node.names, node.values, strict=True)
            entries = zip(node.keys or (), node.items, strict=False)
            for name, value in [*attributes, *entries]:
                if type(name) is str and name in self._names:
                    key = node.label, name
                    flags.setdefault(key, set()).update(_truth_values(value, walked, name in self._numeric_flag_names))
                    if type(value) is int and name in self._limit_names:
                        limits[key] = min(value, limits.get(key, value))
        return flags, limits


def _truth_values(encoded: Any, walked: WalkResult, may_be_number: bool) -> Iterator[bool]:
    """Yield the truth values that a variable holds if it can be a flag: a scalar, a scalar tensor or a list."""
    if encoded is None or type(encoded) is bool or (may_be_number and not is_node(encoded)):
        yield bool(encoded)
    elif is_node(encoded):
        index = encoded[0]
        node = walked.graph[index]
        value = walked.objects[index]
        if node.kind is Kind.TENSOR and value is not None and value.numel() == 1 and not value.is_meta:
            number = value.item()
            if number.real % 1 == 0 or may_be_number:  # a fractional value, such as a loss, is not a flag
                yield bool(number)
        elif node.label == "builtins:list":
            yield from (item for item in node.items if type(item) is bool)


def _exit_statements(loop: ast.AST) -> Iterator[ast.If | ast.While]:
    """Yield the ``while`` statements in a loop, and the ``if`` statements that contain a break, return or exit."""
    for node in ast.walk(loop):
        exits = (type(child) in (ast.Break, ast.Return) or _node_name(child) in _EXIT_NAMES for child in ast.walk(node))
        if isinstance(node, ast.While) or (isinstance(node, ast.If) and any(exits)):
            yield node


def _deciding_operands(test: ast.expr) -> Iterator[ast.expr]:
    """Yield the operands whose truth value alone decides a condition.

    For example, yield ``x`` for ``x``, ``x.item()``, ``x > 0``, ``x == 1``, ``x is not None`` and ``x or y``.
    """
    match test:
        case ast.Call(func=ast.Attribute(value=value, attr="item")):
            yield from _deciding_operands(value)
        case ast.BoolOp(op=ast.Or(), values=values):
            yield from (operand for value in values for operand in _deciding_operands(value))
        case ast.Compare(left=left, comparators=[ast.Constant(value=0 | None)]):
            yield from _deciding_operands(left)
        case ast.Compare(left=left, ops=[ast.Eq()], comparators=[ast.Constant(value=1)]):
            yield from _deciding_operands(left)
        case ast.Name() | ast.Attribute() | ast.Subscript():
            yield test


def _node_name(node: ast.AST) -> object:
    """Return the name of a variable or attribute node, or the value of a constant, which may be a dictionary key."""
    if isinstance(node, ast.Constant):
        return node.value
    return getattr(node, "id", None) or getattr(node, "attr", None)


def _names_in(trees: Iterable[ast.AST]) -> set[str]:
    candidates = (_node_name(node) for tree in trees for node in ast.walk(tree))
    return {name for name in candidates if type(name) is str}


def _names_read_by(conditions: list[ast.expr], namespaces: list[Mapping[str, object]]) -> set[str]:
    """Return the names used by the conditions and by the functions that they refer to."""
    names = _names_in(conditions)
    return names.union(*(code.co_names for code in _find_code_objects(names, namespaces)))


def _find_code_objects(names: set[str], namespaces: list[Mapping[str, object]]) -> list[CodeType]:
    """Return the code of the functions, methods and properties with these names."""
    code_objects = []
    for namespace in namespaces:
        for name in names.intersection(namespace):
            member = namespace[name]
            if type(member) is property:
                member = member.fget
            if inspect.isfunction(member):
                code_objects.append(member.__code__)
    return code_objects
