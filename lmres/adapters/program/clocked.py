"""Find in the source whether a value comes from outside of the training: from a clock, or from whether a file exists.

Such a value is *clocked*. It is followed backwards by name: through assignments, through what functions return, and
from a flag that gets a constant to the ``if`` around it. Arguments are not followed into a function.
"""

import ast
import inspect
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any

from lmres.adapters.program.source import Function, function_of, function_with
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.adapters.variables.scopes import stack
from lmres.adapters.variables.walk import Walk

_OUTSIDE = frozenset(
    {
        *("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "default_timer"),
        *("now", "utcnow", "exists", "isfile", "is_file"),
    }
)
_UNITS = {"monotonic": 1, "perf_counter": 1, "default_timer": 1, "monotonic_ns": 10**9, "perf_counter_ns": 10**9}
MAX_DEPTH = 6
Source = tuple[ast.expr, Function]


class Clocked:
    """Searches the functions that run in ``frame``, those of their modules, and the methods of the walked objects."""

    def __init__(self, frame: FrameType, found: Walk) -> None:
        self.running = {function_of(each): each for each in stack(frame)}
        classes = {base for kind in set(map(type, found.objects)) for base in kind.__mro__}
        owners = [*map(vars, classes), *(each.f_globals for each in self.running.values())]
        members = (each.fget if type(each) is property else each for owner in owners for each in list(owner.values()))
        functions = (inspect.unwrap(each) for each in members if inspect.isfunction(each))
        self._codes: dict[CodeType, str] = {
            each.__code__: each.__module__
            for each in functions
            if inspect.isfunction(each) and str(each.__module__).partition(".")[0] not in ("torch", "lmres")
        }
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
        found = set()
        if name and depth < MAX_DEPTH:
            is_local = name in function.code.co_varnames or name in function.code.co_cellvars
            key = name, function if is_local else None
            if key not in self._known:
                self._known[key] = set()  # it may be made of itself
                for source, within in self.sources(*key):
                    is_variable = within.code.co_name != name.lstrip(".") and (not is_local or within in self.running)
                    if names := self.names(source, within, depth + 1):
                        self._known[key] |= names | {name if is_variable else ""}
            found = self._known[key]
        if name:
            parts = []
        else:
            parts = [each for each in ast.iter_child_nodes(value) if isinstance(each, ast.expr)]
        if isinstance(value, ast.Call):
            parts += [each.value for each in value.keywords]
            parts += [value.func.value] if isinstance(value.func, ast.Attribute) else []  # as in ``flag.item()``
        return found.union(*(self.names(each, function, depth) for each in parts))

    def unit(self, name: str, depth: int = 0) -> int:
        """Return how much this name counts in a second, if it holds moments of the monotonic clock. Else 0."""
        if name not in self._units and depth < MAX_DEPTH:
            self._units[name] = 0
            sources = (each for within in (None, *self.running) for each in self.sources(name, within))
            self._units[name] = max((self._unit_of(value, depth + 1) for value, _ in sources), default=0)
        return self._units.get(name, 0)

    def _unit_of(self, value: ast.expr, depth: int) -> int:
        """A moment with an offset is one too. The difference of two is not."""
        match value:
            case ast.BinOp(left=left, op=ast.Add() | ast.Sub() as op, right=right):
                return self._unit_of(left, depth) + self._unit_of(right, depth) * (1 if isinstance(op, ast.Add) else -1)
            case ast.Call(func=ast.Name(id="min" | "max"), args=parts) | ast.List(elts=parts):
                return max((self._unit_of(each, depth) for each in parts), default=0)
            case ast.IfExp(body=body, orelse=other):
                return max(self._unit_of(body, depth), self._unit_of(other, depth))
            case ast.Call(func=function):
                return _UNITS.get(name_of(function).lstrip(".")) or self._unit_of(function, depth)
        if name := name_of(value):
            return self.unit(name, depth)
        return 0

    def sources(self, name: str, within: Function | None) -> Iterator[Source]:
        """Yield the values that a name gets, ``within`` one function or else in all."""
        bare = name.lstrip(".")
        codes = (code for code in self._codes if bare == code.co_name or bare in code.co_names + code.co_consts)
        others = (function_with(self._codes[code], code) for code in codes)
        for function in [within] if within is not None else dict.fromkeys([*self.running, *others]):
            if name[0] != "." and name in function.code.co_varnames and within is None:
                continue
            tests = {id(each.node): each.node.test for each in function.statements if isinstance(each.node, ast.If)}
            for each in function.statements:
                value = _given(each.node, name, is_returned=function.code.co_name == bare) or _entry(each.node, name)
                if isinstance(value, ast.Constant):
                    around = list(each.branches)[-1:] if value.value in (True, False) else []
                    yield from ((tests[key], function) for key in around)
                elif value is not None:
                    yield value, function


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
            return value if name_of(target) == name else None
        case ast.Expr(
            value=ast.Call(func=ast.Attribute(value=target, attr="fill_" | "copy_" | "append"), args=[value])
        ):
            return value if name_of(target) == name else None
    return None


def _entry(node: ast.AST, name: str) -> ast.expr | None:
    """Return what an assignment of a dictionary gives to this key."""
    displays = (each for each in ast.walk(node) if isinstance(each, ast.Dict)) if isinstance(node, ast.Assign) else ()
    entries = (entry for each in displays for entry in zip(each.keys, each.values, strict=True))
    return next((value for key, value in entries if isinstance(key, ast.Constant) and f".{key.value!s}" == name), None)


def named(node: GraphNode) -> Iterator[tuple[str, Any, Any]]:
    """Yield the parts of a node that have a name, spelled as by ``name_of``, each with its place and itself."""
    for place, part in node.parts().items() if node.names or node.keys else ():
        yield place if node.kind is Kind.SCOPE else f".{place[0] if type(place) is tuple else place}", place, part
