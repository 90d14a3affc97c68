"""Style rules for the source that ruff cannot express.

``python -m tests.check.style [PATH ...]`` prints the violations, and the density of two compact constructs.
"""

import ast
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

MIN_ARGUMENTS_TO_DOCUMENT = 4
MAX_PER_1000_LINES = {"multiple assignments": 3, "conditional expressions": 20}
Function = ast.FunctionDef | ast.AsyncFunctionDef


def python_files(paths: Iterable[Path]) -> Iterator[Path]:
    for path in paths:
        if path.is_dir():
            yield from sorted(path.rglob("*.py"))
        else:
            yield path


def is_docstring(node: ast.AST) -> bool:
    """Return whether a statement is a bare string, as the docstrings of functions and of attributes are."""
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)


def _is_multiple_assignment(node: ast.AST) -> bool:
    """Return whether a statement has the form ``a, b = x, y`` or ``a = b = x``."""
    if not isinstance(node, ast.Assign):
        return False
    return len(node.targets) > 1 or (isinstance(node.targets[0], ast.Tuple) and isinstance(node.value, ast.Tuple))


def _is_swap(node: ast.Assign) -> bool:
    """Return whether an assignment also reads a target, as ``batch, self._queue = self._queue, []`` does."""
    targets = {ast.unparse(target) for target in getattr(node.targets[0], "elts", ())}
    return any(ast.unparse(value) in targets for value in getattr(node.value, "elts", ()))


def _is_boolean(node: ast.AST | None) -> bool:
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()) | ast.Call(func=ast.Name(id="bool" | "any" | "all")):
            return True
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name.lstrip("_").startswith(("is_", "has_"))
        case ast.BoolOp(values=values):
            return all(map(_is_boolean, values))
    return False


def _numeric_operands(node: ast.AST) -> list[ast.expr | None]:
    match node:
        case ast.BinOp(op=ast.Add() | ast.Sub() | ast.Mult()):
            return [node.left, node.right]
        case ast.AugAssign(op=ast.Add() | ast.Sub() | ast.Mult()):
            return [node.value]
        case ast.Slice():
            return [node.lower, node.upper]
        case ast.Subscript(value=ast.Tuple() | ast.List()):
            return [node.slice]
    return []


def dense_code(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line number and a description of each construct that must be unpacked."""
    for node in ast.walk(tree):
        if _is_multiple_assignment(node) and not _is_swap(node):
            yield node.lineno, "multiple assignment"
        if isinstance(node, ast.IfExp) and sum(isinstance(inner, ast.IfExp) for inner in ast.walk(node)) > 1:
            yield node.lineno, "nested conditional expression"
        if isinstance(node, ast.Call) and isinstance(node.func, ast.IfExp):
            yield node.lineno, "call of a conditional expression"
        if any(map(_is_boolean, _numeric_operands(node))):
            yield node.lineno, "boolean used as a number"


def undocumented_arguments(scope: ast.Module | ast.ClassDef) -> Iterator[tuple[int, str]]:
    """Yield the functions and methods with many arguments whose ``Args:`` section is missing or incomplete.

    Private functions and the methods of private classes need none.
    """
    for node in scope.body:
        if not isinstance(node, Function | ast.ClassDef) or (node.name.startswith("_") and node.name != "__init__"):
            continue
        if isinstance(node, ast.ClassDef):
            yield from undocumented_arguments(node)
            continue
        arguments = [*node.args.posonlyargs, *node.args.args, *node.args.kwonlyargs]
        names = [argument.arg for argument in arguments if argument.arg not in ("self", "cls")]
        if len(names) < MIN_ARGUMENTS_TO_DOCUMENT:
            continue
        docstring = ast.get_docstring(node) or ""
        if node.name == "__init__":
            docstring += ast.get_docstring(scope) or ""
        documented = re.findall(r"^ +(\w+):", docstring.partition("Args:")[2], re.MULTILINE)
        missing = [name for name in names if name not in documented]
        if missing:
            yield node.lineno, f"'Args:' of {node.name} lacks {', '.join(missing)}"


def check(paths: Iterable[Path]) -> tuple[list[str], dict[str, float]]:
    """Return the violations, and the densities per 1,000 lines. Blank lines, comments and docstrings do not count."""
    violations = []
    counts = Counter()
    for path in python_files(paths):
        source = path.read_text(encoding="utf-8")
        tree = ast.parse(source)
        found = sorted([*dense_code(tree), *undocumented_arguments(tree)])
        violations += [f"{path}:{line}: {description}" for line, description in found]
        code_lines = {number for number, line in enumerate(source.split("\n"), 1) if re.match(r"\s*[^\s#]", line)}
        for node in ast.walk(tree):
            if is_docstring(node):
                code_lines -= set(range(node.lineno, node.end_lineno + 1))
            elif isinstance(node, ast.IfExp):
                counts["conditional expressions"] += 1
            elif _is_multiple_assignment(node):
                counts["multiple assignments"] += 1
        counts["lines"] += len(code_lines)
    return violations, {name: 1000 * counts[name] / max(counts["lines"], 1) for name in MAX_PER_1000_LINES}


def main() -> int:
    violations, densities = check(map(Path, sys.argv[1:] or ["lmres"]))
    for violation in violations:
        print(violation)
    for name, density in densities.items():
        print(f"{name}: {density:.1f} per 1,000 lines of code (limit: {MAX_PER_1000_LINES[name]})")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
