"""Find in the source whether a value comes from outside of the training: from a clock, or from whether a file exists.

Such a value is *clocked*. It is followed backwards by name: through assignments, through what functions return, and
from a flag that gets a constant to the ``if`` around it. Arguments are not followed into a function.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any

from lmres.adapters.resume.source import Function, function_of, function_with
from lmres.adapters.variables.scopes import stack
from lmres.adapters.variables.walk import Walk

_OUTSIDE = frozenset(
    {
        *("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "default_timer"),
        *("now", "utcnow", "exists", "isfile", "is_file"),
    }
)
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

    def names(self, value: ast.expr, function: Function, depth: int = 0) -> set[str]:
        """Return the clocked variables that a value is made of, and attributes and keys with a dot before them.
        The empty text stands for the clock itself, so the set is empty only if the value is not clocked."""
        if isinstance(value, (ast.Dict, ast.Tuple, ast.Lambda)):  # such as a loss beside its seconds
            return set()
        if isinstance(value, ast.Call) and name_of(value.func).lstrip(".") in _OUTSIDE:
            return {""}
        name, found = name_of(value), set()
        if name and depth < MAX_DEPTH:
            is_local = name in function.code.co_varnames or name in function.code.co_cellvars
            key = name, function if is_local else None
            if key not in self._known:
                self._known[key] = set()  # it may be made of itself
                for source, within in self.sources(*key):
                    is_variable = within.code.co_name != name.lstrip(".") and (not is_local or within in self.running)
                    names = self.names(source, within, depth + 1)
                    self._known[key] |= names and names | {name * is_variable}
            found = self._known[key]
        parts = [] if name else [each for each in ast.iter_child_nodes(value) if isinstance(each, ast.expr)]
        if isinstance(value, ast.Call):
            parts += [each.value for each in value.keywords]
            parts += [value.func.value] if isinstance(value.func, ast.Attribute) else []  # as in ``flag.item()``
        return found.union(*(self.names(each, function, depth) for each in parts))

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
                value = _given(each.node, name, is_returned=function.code.co_name == bare)
                if isinstance(value, ast.Constant):
                    around = list(each.branches)[-1:] if value.value in (True, False) else []
                    yield from ((tests[key], function) for key in around)
                elif value is not None:
                    yield value, function


def name_of(node: Any) -> str:
    """Return the name of a variable, or that of an attribute or a key after a dot. An item has its list's name."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return f".{name}"
        case ast.Subscript(value=value, slice=ast.Constant()):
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
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=target, attr="fill_" | "copy_"), args=[value])):
            return value if name_of(target) == name else None
    return None
