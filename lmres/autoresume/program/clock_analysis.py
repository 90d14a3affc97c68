"""Static analysis that finds values which depend on a clock or on the existence of a file.

Both kinds of value come from outside the training, and are called *clock-dependent* here. The analysis traces a value
backwards by name: through assignments, through return values, and from a flag that is assigned a constant to the
enclosing ``if`` condition. It does not trace arguments into functions.
"""

import ast
import inspect
from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FrameType
from typing import Any

from lmres.adapters.runtime.call_stack import program_stack
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.adapters.variables.walk import WalkResult
from lmres.autoresume.program.source import SourceFunction, function_for_code, function_for_frame

_EXTERNAL_FUNCTIONS = frozenset(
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
_TICKS_PER_SECOND = {
    "monotonic": 1,
    "perf_counter": 1,
    "default_timer": 1,
    "monotonic_ns": 10**9,
    "perf_counter_ns": 10**9,
}
MAX_DEPTH = 6
AssignedValue = tuple[ast.expr, SourceFunction]


class ClockAnalyzer:
    """Finds clock-dependent values in the program's source code.

    Args:
        frame: The innermost frame. The functions on its stack and in their modules are searched.
        walk: The program's objects, whose methods are searched too.
    """

    def __init__(self, frame: FrameType, walk: WalkResult) -> None:
        self.running_functions = {function_for_frame(caller): caller for caller in program_stack(frame)}
        classes = {base for cls in set(map(type, walk.objects)) for base in cls.__mro__}
        namespaces = [*map(vars, classes), *(caller.f_globals for caller in self.running_functions.values())]
        self._module_by_code = _searchable_code(namespaces)
        self._dependency_cache: dict[tuple[str, SourceFunction | None], set[str]] = {}
        self._ticks_cache: dict[str, int] = {}

    def clock_dependencies(self, value: ast.expr, function: SourceFunction, depth: int = 0) -> set[str]:
        """Return the clock-dependent names from which an expression in ``function`` is computed.

        Attributes and keys have a leading dot. The empty string represents the clock itself, so the result is empty
        only if the expression is not clock-dependent.
        """
        if isinstance(value, (ast.Dict, ast.Tuple, ast.Lambda)):  # may mix values, such as a loss and a duration
            return set()
        if isinstance(value, ast.Call) and expression_name(value.func).lstrip(".") in _EXTERNAL_FUNCTIONS:
            return {""}

        name = expression_name(value)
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
        return clock_names.union(*(self.clock_dependencies(operand, function, depth) for operand in operands))

    def _trace_name(self, name: str, function: SourceFunction, depth: int) -> set[str]:
        """Return the clock dependencies of all values that are assigned to ``name``."""
        is_local = name in function.code.co_varnames or name in function.code.co_cellvars
        scope = function if is_local else None
        key = (name, scope)
        if key in self._dependency_cache:
            return self._dependency_cache[key]

        self._dependency_cache[key] = set()  # ends the recursion if the name depends on itself
        for expression, owner in self.assigned_values(name, scope):
            clock_names = self.clock_dependencies(expression, owner, depth + 1)
            if clock_names:
                is_return_value = owner.code.co_name == name.lstrip(".")
                is_variable = not is_return_value and (not is_local or owner in self.running_functions)
                self._dependency_cache[key] |= clock_names | {name if is_variable else ""}
        return self._dependency_cache[key]

    def is_measured(self, name: str) -> bool:
        """Return whether any assignment computes ``name`` from a clock. Attributes and keys have a leading dot."""
        sources = (source for scope in (None, *self.running_functions) for source in self.assigned_values(name, scope))
        return any(self.clock_dependencies(value, function) for value, function in sources)

    def ticks_per_second(self, name: str, depth: int = 0) -> int:
        """Return the ticks per second of the monotonic timestamps in ``name``, or 0 if it holds no timestamps."""
        if name not in self._ticks_cache and depth < MAX_DEPTH:
            self._ticks_cache[name] = 0
            sources = (
                source for scope in (None, *self.running_functions) for source in self.assigned_values(name, scope)
            )
            self._ticks_cache[name] = max((self._expression_ticks(value, depth + 1) for value, _ in sources), default=0)
        return self._ticks_cache.get(name, 0)

    def _expression_ticks(self, value: ast.expr, depth: int) -> int:
        """Return the ticks per second of an expression that yields a monotonic timestamp, or else 0.

        A timestamp plus an offset is a timestamp, but the difference of two timestamps is not.
        """
        match value:
            case ast.BinOp(left=left, op=ast.Add(), right=right):
                return self._expression_ticks(left, depth) + self._expression_ticks(right, depth)
            case ast.BinOp(left=left, op=ast.Sub(), right=right):
                return self._expression_ticks(left, depth) - self._expression_ticks(right, depth)
            case ast.Call(func=ast.Name(id="min" | "max"), args=operands) | ast.List(elts=operands):
                return max((self._expression_ticks(operand, depth) for operand in operands), default=0)
            case ast.IfExp(body=body, orelse=orelse):
                return max(self._expression_ticks(body, depth), self._expression_ticks(orelse, depth))
            case ast.Call(func=function):
                return _TICKS_PER_SECOND.get(expression_name(function).lstrip(".")) or self._expression_ticks(
                    function, depth
                )
        if name := expression_name(value):
            return self.ticks_per_second(name, depth)
        return 0

    def assigned_values(self, name: str, scope: SourceFunction | None) -> Iterator[AssignedValue]:
        """Yield each expression assigned to ``name``, with its function. A ``scope`` of None searches everywhere."""
        identifier = name.lstrip(".")
        if scope is not None:
            functions = [scope]
        else:
            functions = self._candidate_functions(identifier)

        for function in functions:
            if name[0] != "." and name in function.code.co_varnames and scope is None:
                continue
            nodes = (statement.node for statement in function.statements)
            conditions = {id(node): node.test for node in nodes if isinstance(node, ast.If)}
            for statement in function.statements:
                value = _assigned_value(statement.node, name, is_returned=function.code.co_name == identifier)
                if value is None:
                    value = _assigned_dict_value(statement.node, name)
                if isinstance(value, ast.Constant):
                    if value.value in (True, False) and statement.branches:
                        innermost_if = list(statement.branches)[-1]
                        yield conditions[innermost_if], function
                elif value is not None:
                    yield value, function

    def _candidate_functions(self, identifier: str) -> list[SourceFunction]:
        functions = list(self.running_functions)
        for code, module in self._module_by_code.items():
            if identifier == code.co_name or identifier in code.co_names + code.co_consts:
                functions.append(function_for_code(module, code))
        return list(dict.fromkeys(functions))


def _searchable_code(namespaces: Iterable[Mapping[str, Any]]) -> dict[CodeType, str]:
    """Map the code of each function in ``namespaces`` to its module name, excluding torch and lmres."""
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


def expression_name(node: ast.AST) -> str:
    """Return the name that an expression refers to, or an empty string if it has none.

    ``x`` and ``x[i]`` give ``"x"``, while ``obj.x`` and ``obj["x"]`` give ``".x"``.
    """
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return f".{name}"
        case ast.Subscript(value=value):
            return expression_name(value)
    return ""


def _assigned_value(node: ast.AST, name: str, *, is_returned: bool) -> ast.expr | None:
    """Return the expression that a statement stores in ``name``. With ``is_returned``, a return value counts too."""
    match node:
        case ast.Return(value=value) if is_returned:
            return value
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            return dict(zip(map(expression_name, targets), values, strict=False)).get(name)
        case ast.Assign(targets=targets, value=value) if name in map(expression_name, targets):
            return value
        case ast.AugAssign(target=target, value=value) | ast.AnnAssign(target=target, value=value):
            if expression_name(target) == name:
                return value
        case ast.Expr(
            value=ast.Call(func=ast.Attribute(value=target, attr="fill_" | "copy_" | "append"), args=[value])
        ):
            if expression_name(target) == name:
                return value
    return None


def _assigned_dict_value(node: ast.AST, name: str) -> ast.expr | None:
    """Return the expression for the key ``name`` if the statement assigns a dict literal with that key."""
    if not isinstance(node, ast.Assign):
        return None
    for child in ast.walk(node):
        if isinstance(child, ast.Dict):
            for key, value in zip(child.keys, child.values, strict=True):
                if isinstance(key, ast.Constant) and f".{key.value!s}" == name:
                    return value
    return None


def named_children(node: GraphNode) -> Iterator[tuple[str, Any, Any]]:
    """Yield (name, key, child) for the named children of a graph node. Names are spelled as in ``expression_name``."""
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
