"""Decide from a program's source whether its first workers may be forked, for ``workers.preload: auto``.

The first workers and the fork server then share one import of torch and of the modules that its optimizers load. No
worker has reported yet what the program does before those imports, so the source must show that it cannot affect them:

1. The script imports torch before it does anything but import the standard library or NumPy.
2. The script and its own modules import no other package, whose code might set a variable, and import nothing by name.
3. They only read environment variables, and leave the import system alone.

Any other program starts cold, which is always correct.
"""

import ast
import os
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import PathFinder
from pathlib import Path

from lmres.rendezvous.workers.fork_safety import WorkerLaunch

_DYNAMIC_MODULES = frozenset({"builtins", "ctypes", "importlib", "pkgutil", "posix", "runpy", "site"})
_INERT_MODULES = (sys.stdlib_module_names - _DYNAMIC_MODULES) | {"numpy"}
_DYNAMIC_FUNCTIONS = frozenset({"__import__", "eval", "exec"})
_ENVIRONMENT_NAMES = frozenset({"environ", "environb", "putenv", "unsetenv"})
_IMPORT_SYSTEM_NAMES = frozenset({"meta_path", "modules", "path", "path_hooks"})
"""Attributes of ``sys``."""
_MAX_SOURCE_BYTES = 500_000
"""Parsing more would take much of the time that the fork saves."""


def may_fork_first_workers(launch: WorkerLaunch) -> bool:
    """Return whether the program's source shows that importing torch in advance changes nothing for it."""
    try:
        script = Path(launch.args[2]).resolve()
        _bootstrap_path, *user_paths = launch.env.get("PYTHONPATH", "").split(os.pathsep)
        return _is_plain_program(script, [str(script.parent), *user_paths])
    except (IndexError, OSError, RecursionError, SyntaxError, ValueError):  # no script, or the worker reports the error
        return False


def _is_plain_program(script: Path, folders: Sequence[str]) -> bool:
    files = [script]
    seen = {"lmres", "torch"}
    size = 0
    for file in files:  # the list grows during the iteration
        size += file.stat().st_size
        if size > _MAX_SOURCE_BYTES or file.suffix != ".py":
            return False
        tree = ast.parse(file.read_bytes())
        if (file is script and not _begins_with_torch(tree, folders)) or _may_affect_imports(tree):
            return False

        for name in {name for node in ast.walk(tree) for name in _imported_packages(node)} - seen:
            seen.add(name)
            spec = PathFinder.find_spec(name, folders)
            if spec is None:
                if name not in _INERT_MODULES:
                    return False
            elif spec.submodule_search_locations is None:
                files.append(Path(str(spec.origin)))
            elif spec.origin is None:
                return False  # a folder that is no package, and may hold a data set
            else:
                files += Path(spec.origin).parent.rglob("*.py")
    return True


def _imported_packages(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (alias.name.partition(".")[0] for alias in node.names)
    elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
        yield node.module.partition(".")[0]


def _begins_with_torch(script: ast.Module, folders: Sequence[str]) -> bool:
    statements = script.body if ast.get_docstring(script) is None else script.body[1:]
    for statement in statements:
        packages = list(_imported_packages(statement))
        if not packages:
            return False
        for name in packages:
            if name not in _INERT_MODULES or PathFinder.find_spec(name, folders):
                return name == "torch"
    return False


def _may_affect_imports(tree: ast.Module) -> bool:
    reads: set[ast.AST] = set()
    for node in ast.walk(tree):  # a node comes before its children
        match node:
            case ast.Subscript(value=value, ctx=ast.Load()) | ast.Attribute(value=value, attr="get" | "copy" | "items"):
                reads.add(value)
            case ast.Compare(comparators=values):
                reads.update(values)
            case ast.Attribute(attr=name) if name in _ENVIRONMENT_NAMES and node not in reads:
                return True
            case ast.Attribute(value=ast.Name(id="sys"), attr=name) if name in _IMPORT_SYSTEM_NAMES:
                return True
            case ast.ImportFrom(module="os" | "sys" as module, names=aliases):
                risky = _ENVIRONMENT_NAMES if module == "os" else _IMPORT_SYSTEM_NAMES
                if any(alias.name in risky or alias.name == "*" for alias in aliases):
                    return True
            case ast.Name(id=name) if name in _DYNAMIC_FUNCTIONS:
                return True
    return False
