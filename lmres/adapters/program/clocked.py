"""Find in the source whether a value comes from outside of the training: from a clock, or from whether a file exists.

Such a value is *clocked*. It is followed backwards by name: through assignments, through what functions return, and
from a flag that gets a constant to the ``if`` around it. Arguments are not followed into a function.
"""

import ast
import inspect
from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FrameType
from typing import Any

from lmres.adapters.program.source import Function, function_of, function_with
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.adapters.variables.scopes import stack
from lmres.adapters.variables.walk import Walk

_OUTSIDE = frozenset(
    {
        "time",
        "time_ns",
        "monotonic",
        "monotonic_ns",
        "perf_counter",
        "perf_counter_ns",
        "default_timer",
        "now",
        "utcnow",
        "exists",
        "isfile",
        "is_file",
    }
)
_UNITS = {"monotonic": 1, "perf_counter": 1, "default_timer": 1, "monotonic_ns": 10**9, "perf_counter_ns": 10**9}
MAX_DEPTH = 6
Source = tuple[ast.expr, Function]


class Clocked:
    """Searches the functions that run in ``frame``, those of their modules, and the methods of the walked objects."""

    def __init__(self, frame: FrameType, found: Walk) -> None:
        self.running = {function_of(caller): caller for caller in stack(frame)}
        classes = {base for cls in set(map(type, found.objects)) for base in cls.__mro__}
        namespaces = [*map(vars, classes), *(caller.f_globals for caller in self.running.values())]
        self._codes = _searchable_code(namespaces)
        self._known: dict[tuple[str, Function | None], set[str]] = {}
        self._units: dict[str, int] = {}

    def names(self, value: ast.expr, function: Function, depth: int = 0) -> set[str]:
        """Return the clocked variables that a value is made of, and attributes and keys with a dot before them.
        The empty text stands for the clock itself, so the set is empty only if the value is not clocked."""
        if isinstance(value, (ast.Dict, ast.Tuple, ast.Lambda)):  # such as a loss beside its seconds
            return set()
        if isinstance(value, ast.Call) and name_of(value.func).lstrip(".") in _OUTSIDE:
            return {""}

        name = name_of(value)
        clock_names = set()
        operands = []
        if not name:
            operands = [child for child in ast.iter_child_nodes(value) if isinstance(child, ast.expr)]
        elif depth < MAX_DEPTH:
            clock_names = self._trace_name(name, function, depth)

        if isinstance(value, ast.Call):
            operands += [keyword.value for keyword in value.keywords]
            if isinstance(value.func, ast.Attribute):  # as in ``flag.item()``
                operands.append(value.func.value)
        return clock_names.union(*(self.names(operand, function, depth) for operand in operands))

    def _trace_name(self, name: str, function: Function, depth: int) -> set[str]:
        is_local = name in function.code.co_varnames or name in function.code.co_cellvars
        scope = function if is_local else None
        key = (name, scope)
        if key in self._known:
            return self._known[key]

        self._known[key] = set()  # it may be made of itself
        for expression, owner in self.sources(name, scope):
            clock_names = self.names(expression, owner, depth + 1)
            if clock_names:
                is_return_value = owner.code.co_name == name.lstrip(".")
                is_variable = not is_return_value and (not is_local or owner in self.running)
                self._known[key] |= clock_names | {name if is_variable else ""}
        return self._known[key]

    def unit(self, name: str, depth: int = 0) -> int:
        """Return how much this name counts in a second, if it holds moments of the monotonic clock. Else 0."""
        if name not in self._units and depth < MAX_DEPTH:
            self._units[name] = 0
            sources = (source for scope in (None, *self.running) for source in self.sources(name, scope))
            self._units[name] = max((self._unit_of(value, depth + 1) for value, _ in sources), default=0)
        return self._units.get(name, 0)

    def _unit_of(self, value: ast.expr, depth: int) -> int:
        """A moment with an offset is one too. The difference of two is not."""
        match value:
            case ast.BinOp(left=left, op=ast.Add(), right=right):
                return self._unit_of(left, depth) + self._unit_of(right, depth)
            case ast.BinOp(left=left, op=ast.Sub(), right=right):
                return self._unit_of(left, depth) - self._unit_of(right, depth)
            case ast.Call(func=ast.Name(id="min" | "max"), args=operands) | ast.List(elts=operands):
                return max((self._unit_of(operand, depth) for operand in operands), default=0)
            case ast.IfExp(body=body, orelse=orelse):
                return max(self._unit_of(body, depth), self._unit_of(orelse, depth))
            case ast.Call(func=function):
                return _UNITS.get(name_of(function).lstrip(".")) or self._unit_of(function, depth)
        if name := name_of(value):
            return self.unit(name, depth)
        return 0

    def sources(self, name: str, within: Function | None) -> Iterator[Source]:
        """Yield the values that a name gets, ``within`` one function or else in all."""
        identifier = name.lstrip(".")
        if within is not None:
            functions = [within]
        else:
            functions = self._candidate_functions(identifier)

        for function in functions:
            if name[0] != "." and name in function.code.co_varnames and within is None:
                continue
            nodes = (statement.node for statement in function.statements)
            conditions = {id(node): node.test for node in nodes if isinstance(node, ast.If)}
            for statement in function.statements:
                value = _given(statement.node, name, is_returned=function.code.co_name == identifier)
                if value is None:
                    value = _entry(statement.node, name)
                if isinstance(value, ast.Constant):
                    if value.value in (True, False) and statement.branches:
                        innermost_if = list(statement.branches)[-1]
                        yield conditions[innermost_if], function
                elif value is not None:
                    yield value, function

    def _candidate_functions(self, identifier: str) -> list[Function]:
        functions = list(self.running)
        for code, module in self._codes.items():
            if identifier == code.co_name or identifier in code.co_names + code.co_consts:
                functions.append(function_with(module, code))
        return list(dict.fromkeys(functions))


def _searchable_code(namespaces: Iterable[Mapping[str, Any]]) -> dict[CodeType, str]:
    module_by_code = {}
    for namespace in namespaces:
        for member in list(namespace.values()):
            function = member.fget if type(member) is property else member
            if not inspect.isfunction(function):
                continue
            function = inspect.unwrap(function)
            if inspect.isfunction(function) and str(function.__module__).partition(".")[0] not in ("torch", "lmres"):
                module_by_code[function.__code__] = function.__module__
    return module_by_code


def name_of(node: ast.AST) -> str:
    """Return the name of a variable, or that of an attribute or a key after a dot. An item has its list's name."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return f".{name}"
        case ast.Subscript(value=value):
            return name_of(value)
    return ""


def _given(node: ast.AST, name: str, *, is_returned: bool) -> ast.expr | None:
    """Return what a statement gives to this name."""
    match node:
        case ast.Return(value=value) if is_returned:
            return value
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            return dict(zip(map(name_of, targets), values, strict=False)).get(name)
        case ast.Assign(targets=targets, value=value) if name in map(name_of, targets):
            return value
        case ast.AugAssign(target=target, value=value) | ast.AnnAssign(target=target, value=value):
            if name_of(target) == name:
                return value
        case ast.Expr(
            value=ast.Call(func=ast.Attribute(value=target, attr="fill_" | "copy_" | "append"), args=[value])
        ):
            if name_of(target) == name:
                return value
    return None


def _entry(node: ast.AST, name: str) -> ast.expr | None:
    """Return what an assignment of a dictionary gives to this key."""
    if not isinstance(node, ast.Assign):
        return None
    for child in ast.walk(node):
        if isinstance(child, ast.Dict):
            for key, value in zip(child.keys, child.values, strict=True):
                if isinstance(key, ast.Constant) and f".{key.value!s}" == name:
                    return value
    return None


def named(node: GraphNode) -> Iterator[tuple[str, Any, Any]]:
    """Yield the parts of a node that have a name, spelled as by ``name_of``, each with its place and itself."""
    if not node.names and not node.keys:
        return
    for key, child in node.parts().items():
        if node.kind is Kind.SCOPE:
            name = key
        elif type(key) is tuple:
            name = f".{key[0]}"
        else:
            name = f".{key}"
        yield name, key, child
