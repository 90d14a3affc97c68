"""Finds the roots of the object graph: the program's running frames and the globals of the user's modules."""

import dis
import functools
import os
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from inspect import CO_OPTIMIZED
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any

from lmres.adapters.runtime.call_stack import is_user_file, is_user_module, module_of, program_stack
from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.nodes import Graph, Kind, is_node, path_of

GENERIC_MODULES = ("builtins", "collections", "types", "argparse", "itertools", "")
"""Modules of general-purpose containers. Their instances count as user code if the object that holds them does."""
_GENERATED_GLOBAL = re.compile(r"__(.*__|.*_\d+|(import|compiled_fn)_.*)|.*_\d{8,}_c\d+")
"""Matches the globals that Python and ``torch.compile`` define, which are not captured.

The next process compiles again, and compilation fails if one of the generated names already exists.
"""
Calls = tuple[tuple[CodeType, int], ...]
"""The code and the line of each frame of a stack, outermost first."""
_setup_calls: Calls = ()
package_globals: dict[str, set[str]] = {}
"""The globals of other modules that hold training state, by module. ``package_state`` finds them."""
PACKAGE_SUFFIX = ":globals"


@functools.lru_cache(maxsize=1 << 16)
def _is_generated_global(name: str) -> bool:
    return _GENERATED_GLOBAL.fullmatch(name) is not None


def calls_of(running: Sequence[FrameType]) -> Calls:
    return tuple((frame.f_code, frame.f_lineno) for frame in running)


def common_depth(calls: Calls, running: Sequence[FrameType]) -> int:
    """Return the number of outermost frames whose code and line still match ``calls``."""
    depth = 0
    for (code, line), frame in zip(calls, running, strict=False):
        if frame.f_code is not code or frame.f_lineno != line:
            break
        depth += 1
    return depth


def set_setup_calls(calls: Calls) -> None:
    """Record the outermost frames whose loops are part of the setup. See ``program.setup_loops``."""
    global _setup_calls
    _setup_calls = calls


def setup_depth(running: Sequence[FrameType]) -> int:
    """Return how many of the outermost frames of a stack run only setup loops."""
    return common_depth(_setup_calls, running)


@dataclass(frozen=True, slots=True)
class Scope:
    """The variables of a function call or a module.

    Attributes:
        frame: The frame that runs the code, or None for a module that is not running.
        names: The module's namespace, or None for a function.
    """

    frame: FrameType | None
    names: dict[str, object] | None = None
    is_of_setup: bool = False
    """Whether the frame's loops belong to the setup, in which case their positions are not captured."""
    only: frozenset[str] | None = None
    """For an installed module, the names that belong to the program."""

    def variables(self) -> dict[str, Any]:
        if self.names is not None and self.only is not None:
            return {name: self.names[name] for name in sorted(self.only) if name in self.names}
        if self.names is not None:
            return {name: value for name, value in list(self.names.items()) if not _is_generated_global(name)}
        assert self.frame is not None
        return frames.variables(self.frame)

    def assign(self, name: str, value: object) -> None:
        if self.names is not None:
            self.names[name] = value
        else:
            assert self.frame is not None
            frames.assign(self.frame, name, value)

    @property
    def is_in_loop(self) -> bool:
        """Whether the frame is in a loop that assigns variables. A loop that only retries a call is not training."""
        if self.frame is None or self.is_of_setup:
            return False
        assigned, _ = control_flow(self.frame.f_code).assigned_and_dead(self.frame.f_lasti)
        return bool(assigned)


def scope_of(frame: FrameType) -> Scope:
    if frame.f_code.co_flags & CO_OPTIMIZED:
        return Scope(frame)
    # Once a module with a comprehension has been traced, ``f_locals`` is a copy (in Python 3.12) or contains only the
    # comprehension's variables. So use ``f_globals`` for modules.
    names = frame.f_locals
    is_module = frame.f_code.co_name == "<module>" and ("__name__" in names or not isinstance(names, dict))
    if is_module:
        return Scope(frame, frame.f_globals)
    return Scope(frame, names)


def scopes(frame: FrameType | None, *, setup_only: bool = False, setup_calls: Calls | None = None) -> dict[str, Scope]:
    """Return the program's scopes, under names that are stable across processes.

    Args:
        frame: The innermost frame to include.
        setup_only: Whether to omit the functions that were called from within a loop.
        setup_calls: Overrides the calls that were recorded by ``set_setup_calls``.
    """
    by_name: dict[str, Scope] = {}
    running = program_stack(frame)
    is_called_by_loop = False
    if setup_calls is None:
        setup_frames = setup_depth(running)
    else:
        setup_frames = common_depth(setup_calls, running)

    for depth, caller in enumerate(running):
        scope = scope_of(caller)
        if depth < setup_frames:
            scope = replace(scope, is_of_setup=True)
        name = module_of(caller)
        if scope.names is not caller.f_globals:
            name += f":{caller.f_code.co_name}"
        while name in by_name:
            name += "'"
        if not is_called_by_loop:
            by_name[name] = scope
            is_called_by_loop = setup_only and scope.is_in_loop

    user_globals = (caller.f_globals for caller in running if is_user_file(caller.f_code.co_filename))
    for namespace in (*user_globals, *_user_module_globals(len(sys.modules), sys.modules.get("__main__"))):
        by_name.setdefault(str(namespace.get("__name__")), Scope(None, namespace))
    for module, names in _assigned_numbers(running):
        earlier = by_name.get(f"{module.__name__}:assigned", Scope(None, only=names))
        by_name[f"{module.__name__}:assigned"] = Scope(None, vars(module), only=names | (earlier.only or names))
    for name, variables in () if setup_only else package_globals.items():
        if name in sys.modules:
            by_name[name + PACKAGE_SUFFIX] = Scope(None, vars(sys.modules[name]), only=frozenset(variables))
    return by_name


def _assigned_numbers(running: Sequence[FrameType]) -> Iterator[tuple[ModuleType, frozenset[str]]]:
    """Yield each installed module in which the running user code assigns numbers, with their names."""
    for caller in running:
        for variable, attributes in _assigned_attributes(caller.f_code).items():
            module = caller.f_globals.get(variable)
            if type(module) is ModuleType and not is_user_module(module.__name__):
                numbers = frozenset(name for name in attributes if type(vars(module).get(name)) in (int, float))
                if numbers:
                    yield module, numbers


@functools.lru_cache(maxsize=256)
def _assigned_attributes(code: CodeType) -> dict[str, set[str]]:
    """Return for each global the attributes that user code may assign on it, as in ``name.attribute += 1``."""
    attributes: dict[str, set[str]] = {}
    loaded: list[str] = []
    for instruction in dis.get_instructions(code) if is_user_file(code.co_filename) else ():
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            loaded.append(instruction.argval)
        elif instruction.opname == "STORE_ATTR":
            for variable in loaded:
                attributes.setdefault(variable, set()).add(instruction.argval)
        if instruction.opname.startswith(("STORE_", "POP_")):
            loaded.clear()
    return attributes


def _user_source(module: object) -> str | None:
    source = vars(module).get("__file__") if type(module) is ModuleType else None
    return source if isinstance(source, str) and is_user_file(source) else None


_INSTALLED_MODULES = {
    id(module): module
    for module in list(sys.modules.values())
    if type(module) is ModuleType and "__file__" in vars(module) and _user_source(module) is None
}
"""Those that the fork server has seen. A warm worker skips them, since reading a module copies its memory pages."""


@functools.lru_cache(maxsize=1)
def _user_module_globals(count: int, main: object) -> Sequence[dict[str, object]]:
    """Return the globals of the user's modules in or below the main module's directory.

    Args:
        count: The number of imported modules. It only serves to invalidate the cache after an import.
        main: The main module.
    """
    main_file = getattr(main, "__file__", None)
    if main_file is None:
        return []
    folder = f"{Path(main_file).absolute().parent}/"

    namespaces = []
    for module in list(sys.modules.values()):
        source = None if id(module) in _INSTALLED_MODULES else _user_source(module)
        if source is not None and os.path.abspath(source).startswith(folder):  # noqa: PTH100
            namespaces.append(vars(module))
    return namespaces


def user_object_paths(graph: Graph) -> dict[int, str]:
    """Return the shortest path to each user scope and to the objects that it reaches by name or key, by node index.

    Only instances of user classes and generic containers are included.
    """
    roots = graph[0].parts().items()
    paths = {part[0]: name for name, part in roots if is_node(part) and is_user_module(name.partition(":")[0])}
    pending = list(paths)
    for index in pending:  # the list grows during the iteration
        for key, part in graph[index].parts().items():
            if type(key) is int or not is_node(part) or part[0] in paths:
                continue
            child_index = part[0]
            node = graph[child_index]
            module = node.label.partition(":")[0]
            if node.kind is Kind.OBJECT and (module in GENERIC_MODULES or is_user_module(module)):
                paths[child_index] = path_of(paths[index], graph[index], key)
                pending.append(child_index)
    return paths
