"""Find the names that change in functions which do not run during fast-forward.

These are forwards, and hooks that torch calls in forwards and backwards. The names come from the source, without scope,
as in ``clocks``.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator

from lmres.adapters.resume.variables.clocks import MUTATORS, callee, parse, targets_of

_FORWARDS = ("forward", "backward")
MAX_ROUNDS = 4

Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


def changed_names(source: str) -> frozenset[str]:
    """Return the variables and attributes of one file that such functions change. Empty if it cannot be parsed."""
    tree = parse(source)
    if tree is None:
        return frozenset()
    functions: dict[str, list[Function]] = {}
    for node in ast.walk(tree):
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            functions.setdefault(node.name, []).append(node)
    wanted, lambdas = set(_FORWARDS), []
    for given in _hooks(tree):
        lambdas += [node for node in ast.walk(given) if isinstance(node, ast.Lambda)]
        wanted |= {name for node in ast.walk(given) for name in _named(node)}
    for _ in range(MAX_ROUNDS):
        bodies = [*lambdas, *(f for name in wanted for f in functions.get(name, ()))]
        called = {callee(node) for body in bodies for node in ast.walk(body) if isinstance(node, ast.Call)}
        if called <= wanted:
            break
        wanted |= called
    return frozenset(name for body in bodies for name in _changed(body))


def _hooks(tree: ast.AST) -> Iterator[ast.expr]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and callee(node).startswith("register_") and callee(node).endswith("hook"):
            yield from node.args
            yield from (keyword.value for keyword in node.keywords)


def _named(node: ast.AST) -> list[str]:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return [name]
        case _:
            return []


def _changed(function: Function) -> Iterator[str]:
    """Return the names that outlive the function: attributes, and global or nonlocal variables."""
    outer = {name for n in ast.walk(function) if isinstance(n, (ast.Global, ast.Nonlocal)) for name in n.names}
    for node in ast.walk(function):
        match node:
            case ast.Assign(targets=targets):
                pass
            case ast.AugAssign(target=target) | ast.AnnAssign(target=target):
                targets = [target]
            case ast.Call(func=ast.Attribute(value=target, attr=method)) if method in MUTATORS:
                yield from targets_of(target)
                continue
            case _:
                continue
        for target in targets:
            if not isinstance(target, ast.Name):
                yield from targets_of(target)
            elif target.id in outer:
                yield target.id
