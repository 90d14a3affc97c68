"""Find the names of a program that may hold values which differ in every process: times, process ids, listings.

``verify`` compares the program's Python values with those from before the restart. A value from a clock always
differs, and that means nothing. The source shows where such values go: a name is volatile if it is assigned from an
expression with such a call, or with another volatile name. Names are taken per file, without scope. That gives too many
rather than too few, which is safe because the values that matter come from the log anyway.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Collection

# fmt: off
VOLATILE_CALLS = frozenset([
    "time", "time_ns", "perf_counter", "perf_counter_ns", "monotonic", "monotonic_ns", "process_time",
    "process_time_ns", "thread_time", "now", "utcnow", "today", "ctime", "strftime", "asctime", "localtime", "gmtime",
    "timer", "default_timer", "elapsed_time", "getpid", "getppid", "gethostname", "mkdtemp", "mkstemp", "mktemp",
    "gettempdir", "TemporaryDirectory", "NamedTemporaryFile", "uuid1", "uuid4", "urandom", "token_hex", "id",
    "data_ptr", "seed", "memory_allocated", "max_memory_allocated", "memory_reserved", "max_memory_reserved",
    "memory_info", "cpu_percent",
])
LISTING_CALLS = frozenset([
    "listdir", "scandir", "walk", "glob", "iglob", "rglob", "iterdir", "exists", "isfile", "isdir", "is_file", "is_dir",
    "stat", "getmtime", "getsize", "disk_usage",
])
# fmt: on
MUTATORS = frozenset(["append", "appendleft", "extend", "insert", "add", "update", "record", "put", "setdefault"])
MAX_ROUNDS = 8
_CALL = "()"
"""Marks the name of a function that returns such a value."""


def names_from_calls(source: str, calls: frozenset[str]) -> frozenset[str]:
    """Return the variables and attributes of one file that may come from these calls, none if it cannot be parsed."""
    tree = parse(source) if any(f"{call}(" in source for call in calls) else None
    if tree is None:
        return frozenset()
    flows, parameters = _flows(tree), _parameters(tree)
    names = {name + _CALL for name in calls | _own_clocks(tree, calls)}
    for node in ast.walk(tree):
        flows += _into_parameters(node, parameters) if isinstance(node, ast.Call) else ()
    uses = [(targets, _used(value)) for targets, value in flows]
    for _ in range(MAX_ROUNDS):
        before = len(names)
        for targets, used in uses:
            if not used.isdisjoint(names):
                names.update(targets)
        if len(names) == before:
            break
    return frozenset(name for name in names if not name.endswith(_CALL))


def callee(call: ast.Call) -> str:
    return call.func.id if isinstance(call.func, ast.Name) else str(getattr(call.func, "attr", ""))


@functools.lru_cache(maxsize=256)
def parse(source: str) -> ast.Module | None:
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError, RecursionError):
        return None


def _own_clocks(tree: ast.Module, calls: frozenset[str]) -> set[str]:
    """Return the functions that return nothing but the result of a clock."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef):
            returned = [inner.value for inner in ast.walk(node) if isinstance(inner, ast.Return)]
            if returned and all(isinstance(value, ast.Call) and callee(value) in calls for value in returned):
                names.add(node.name)
    return names


def names_from(source: str, constants: Collection[str]) -> frozenset[str]:
    """Return the variables and attributes that are assigned from an expression with one of these texts. An example is
    ``int(os.environ["RANK"])``. Values derived from them later are not included."""
    tree = parse(source)
    names: set[str] = set()
    for targets, value in _flows(tree) if tree is not None else ():
        if any(isinstance(node, ast.Constant) and node.value in constants for node in ast.walk(value)):
            names.update(targets)
    return frozenset(names)


def _flows(tree: ast.AST) -> list[tuple[list[str], ast.expr]]:
    flows: list[tuple[list[str], ast.expr]] = []
    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    flows += _pairs(target, value)
            case ast.AnnAssign(target=target, value=value) if value is not None:
                flows += _pairs(target, value)
            case ast.AugAssign(target=target, value=value) | ast.NamedExpr(target=target, value=value):
                flows += _pairs(target, value)
            case ast.For(target=target, iter=value):
                flows += _pairs(target, value)
            case ast.With(items=items):
                for item in items:
                    if item.optional_vars is not None:
                        flows += _pairs(item.optional_vars, item.context_expr)
            case ast.Call(func=ast.Attribute(value=target, attr=method)) if method in MUTATORS:
                flows += [([t for t in targets_of(target) if t != "self"], value) for value in _given(node)]
            case _:
                pass
    return flows


def _given(call: ast.Call) -> list[ast.expr]:
    return [*call.args, *(keyword.value for keyword in call.keywords)]


def _pairs(target: ast.expr, value: ast.expr) -> list[tuple[list[str], ast.expr]]:
    """Return targets with the values assigned to them. ``a, b = x, y`` is split into its elements."""
    same = isinstance(target, (ast.Tuple, ast.List)) and isinstance(value, (ast.Tuple, ast.List))
    if same and len(target.elts) == len(value.elts):  # type: ignore[attr-defined]
        return [p for t, v in zip(target.elts, value.elts, strict=True) for p in _pairs(t, v)]  # type: ignore[attr-defined]
    return [(targets_of(target), value)]


def targets_of(target: ast.expr) -> list[str]:
    match target:
        case ast.Name(id=name):
            return [name]
        case ast.Attribute(attr=name):
            return [name]
        case ast.Subscript(value=inner) | ast.Starred(value=inner):
            return targets_of(inner)
        case ast.Tuple(elts=elements) | ast.List(elts=elements):
            return [name for element in elements for name in targets_of(element)]
        case _:
            return []


def _used(value: ast.expr) -> set[str]:
    """Return the names that an expression reads, and the functions that it calls."""
    used = set()
    for node in ast.walk(value):
        match node:
            case ast.Call():
                used.add(callee(node) + _CALL)
            case ast.Name(id=name, ctx=ast.Load()) | ast.Attribute(attr=name, ctx=ast.Load()):
                used.add(name)
            case _:
                pass
    return used


def _parameters(tree: ast.AST) -> dict[str, list[list[str]]]:
    """Return the parameter names of the functions of each name, without ``self``."""
    methods = {f for c in ast.walk(tree) if isinstance(c, ast.ClassDef) for f in c.body}
    by_function: dict[str, list[list[str]]] = {}
    for node in ast.walk(tree):
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            names = [a.arg for a in (*node.args.posonlyargs, *node.args.args)]
            by_function.setdefault(node.name, []).append(names[1:] if node in methods else names)
    return by_function


def _into_parameters(call: ast.Call, parameters: dict[str, list[list[str]]]) -> list[tuple[list[str], ast.expr]]:
    flows = []
    for own in parameters.get(callee(call), ()):
        flows += [([name], value) for name, value in zip(own, call.args, strict=False)]
        flows += [([keyword.arg], keyword.value) for keyword in call.keywords if keyword.arg and keyword.arg in own]
    return flows
