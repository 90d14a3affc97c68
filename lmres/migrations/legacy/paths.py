"""Read and write the program's variables by the paths that legacy snapshots (formats 1 to 4) use.

=========================== ===========================================================================================
path                        meaning
=========================== ===========================================================================================
``1:main.meter.sums['a']``  a value inside a variable of ``main``, the second-innermost user function on the stack
``pkg/module.batches<f>.i`` a variable of the generator or closure ``f``, which a global variable holds
``~2:run.inputs.labels``    a tensor inside a variable of a library function; keys are written like attributes
``0:main.losses.len``       the length of a list
=========================== ===========================================================================================

Paths are read from files. A path can therefore only reach objects that the program holds, and never runs a property.
"""

import ast
import contextlib
import copy
import functools
import inspect
import re
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import PurePath
from types import FrameType, FunctionType, GeneratorType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import torch

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.runtime.call_stack import is_user_file, module_of, program_stack
from lmres.adapters.variables import frames, views
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.scopes import Scope, scope_of, scopes

LIBRARY_PREFIX = "~"
MAX_ITEMS = 256
"""Maximum length of a list that can be restored. Legacy snapshots have only the last items of longer lists."""
_PART = re.compile(r"""^[^.]+|\.[^.\[<]+|<[^.]*>|\[(?:'(?:[^'\\]|\\.)*'|"[^"]*"|\(.*?\)|[^\]]*)\]""")
_LISTS = (list, tuple, deque)

RunningFunctions = list[tuple[str, Scope, FrameType]]
"""The path, scope and frame of each function on the stack, outermost first."""
Setter = Callable[[Any], Any]
"""Takes the live value at a path, and returns the value to store there, or ``MISSING`` if it cannot be restored."""


def legacy_scopes(frame: FrameType) -> dict[str, Scope]:
    """Return the program's scopes by legacy path: the stack from its outermost frame to ``frame``, then modules."""
    running = [caller for caller in program_stack(frame) if not caller.f_code.co_filename.startswith("<")]
    by_name: dict[str, Scope] = {}
    for position, caller in enumerate(running):
        scope = scope_of(caller)
        is_user_code = is_user_file(caller.f_code.co_filename)
        if is_user_code and scope.names is caller.f_globals:
            name = module_of(caller).replace(".", "/")
        else:
            depth = sum(
                1 for inner in running[position + 1 :] if is_user_file(inner.f_code.co_filename) is is_user_code
            )
            prefix = "" if is_user_code else LIBRARY_PREFIX
            name = f"{prefix}{depth}:{caller.f_code.co_name}"
        by_name[name] = scope

    modules = {name.replace(".", "/"): scope for name, scope in scopes(frame).items() if scope.frame is None}
    return by_name | modules


def running_functions(roots: Mapping[str, Scope]) -> RunningFunctions:
    return [(path, scope, scope.frame) for path, scope in roots.items() if scope.frame is not None]


def loop_variable_paths(running: RunningFunctions) -> set[str]:
    """Return the paths of the variables that the running loops of these functions assign."""
    paths: set[str] = set()
    for path, _, frame in running:
        assigned, _ = control_flow(frame.f_code).assigned_and_dead(frame.f_lasti)
        paths.update(f"{path}.{name}" for name in assigned)
    return paths


def in_library(path: str) -> bool:
    """Return whether a path starts at a library's function rather than in the user's code."""
    return path.startswith(LIBRARY_PREFIX)


def function_name(path: str) -> str:
    """Return the name of the function or module at which a path starts."""
    scope_path = path.partition(".")[0]
    return scope_path.rpartition(":")[2]


def variable_path(path: str) -> str:
    """Return the part of a path that names a variable."""
    return "".join(_PART.findall(path)[:2])


def read_path(roots: Mapping[str, Scope], path: str) -> Any:
    """Return the live value at a path, or ``MISSING``."""
    root, *parts = _PART.findall(path)
    return functools.reduce(_get, parts, roots.get(root, MISSING))


def write_paths(roots: Mapping[str, Scope], setters: Mapping[str, Setter], loop_variables: set[str]) -> set[str]:
    """Replace the value at each path by the result of its setter.

    Args:
        roots: The live scopes, by legacy path.
        setters: The setter for each path.
        loop_variables: The paths of the variables that a loop assigns. Their lists and dicts are copied before they are
            modified, because they may be rows of a dataset.

    Returns:
        The paths that could not be restored.
    """
    tree: dict[str, Any] = {}
    for path in setters:
        subtree = tree
        for part in _PART.findall(path):
            subtree = subtree.setdefault(part, {})
    unrestored = set(setters)

    def restore_value(value: Any, node: dict[str, Any], path: str) -> Any:
        if path in setters:
            new = setters[path](value)
            if new is MISSING:
                return value
            unrestored.discard(path)
            return new
        if (value is None or value is MISSING) and (".len" in node or all(part[0] == "[" for part in node)):
            value = [] if ".len" in node else {}
        elif type(value) is tuple:
            return tuple(restore_children(list(value), node, path))
        elif type(value) in (list, dict) and variable_path(path) in loop_variables and not in_library(path):
            value = copy.copy(value)
        return restore_children(value, node, path)

    def restore_children(owner: Any, node: dict[str, Any], path: str) -> Any:
        if isinstance(owner, (list, deque)) and ".len" in node:
            count = setters[f"{path}.len"](0)
            if count > MAX_ITEMS or not all(_is_plain(node.get(f"[{index}]")) for index in range(len(owner), count)):
                return owner
            padded = list(owner) + [None] * count
            views.set_items(owner, None, padded[:count])
            unrestored.discard(f"{path}.len")

        for part, child in node.items():
            if part != ".len" or not isinstance(owner, (*_LISTS, set, frozenset)):
                old = _get(owner, part)
                new = restore_value(old, child, path + part)
                if new is not old and not _set(owner, part, new):
                    unrestored.update(other for other in setters if other.startswith(path + part))
        return owner

    for name in tree.keys() & roots.keys():
        restore_children(roots[name], tree[name], name)
    return unrestored


def restore_plain(saved: Any, live: Any) -> Any:
    """Convert a stored plain value to the value to assign, or return ``MISSING``.

    A long string cannot be restored, because only its hash was stored. A ``pathlib`` path was stored as a string.
    """
    if type(saved) is list:
        return MISSING
    if type(saved) is dict:
        return complex(saved["real"], saved["imag"])
    is_number = type(live).__module__ == "numpy" and not hasattr(live, "__len__") and type(saved) in (bool, int, float)
    if is_number or (isinstance(live, PurePath) and type(saved) is str):
        return type(live)(saved)
    return saved


def _is_plain(node: dict[str, Any] | None) -> bool:
    """Return whether a subtree of paths has only plain values, lists and dicts. Other objects cannot be recreated."""
    return node is not None and all((part[0] == "[" or part == ".len") and _is_plain(node[part]) for part in node)


def _key(owner: Any, part: str) -> Any:
    """Return the dict key or list index that a path component denotes."""
    if part[0] == ".":
        name = part[1:]
        return int(name) if name.isdigit() else name
    if part[1] == "#":
        position = int(part[2:-1])
        return list(owner)[position]
    return ast.literal_eval(part[1:-1])


def _get(owner: Any, part: str) -> Any:
    """Return the child of ``owner`` that a path component names, or ``MISSING``."""
    name = part[1:]
    if owner is MISSING or issubclass(type(owner), ModuleType) or part.startswith(".__"):
        return MISSING
    with contextlib.suppress(LookupError, TypeError, ValueError, SyntaxError, AttributeError):
        if type(owner) is Scope:
            return owner.variables()[name]
        if part[0] == "<":
            if type(owner) is GeneratorType and owner.gi_frame:
                return Scope(owner.gi_frame)
            return inspect.unwrap(owner)
        if type(owner) is FunctionType:
            cells = owner.__closure__ or ()
            return frames.cell_contents(cells[owner.__code__.co_freevars.index(name)])
        if isinstance(owner, dict):
            return dict.get(owner, _key(owner, part), MISSING)
        if isinstance(owner, _LISTS):
            if name == "len":
                return len(owner)
            return owner[_key(owner, part)]
        if isinstance(owner, torch.nn.Module):
            for members in ("_modules", "_parameters", "_buffers"):
                if name in vars(owner)[members]:
                    return vars(owner)[members][name]

        if type(owner) is MethodType:
            attribute = owner.__self__
        else:
            attribute = inspect.getattr_static(owner, name)
        if type(attribute) is MemberDescriptorType:
            return attribute.__get__(owner)
        return attribute
    return MISSING


def _set(owner: Any, part: str, value: object) -> bool:
    """Assign to the child of ``owner`` that a path component names. Return whether that succeeded."""
    with contextlib.suppress(LookupError, TypeError, ValueError, SyntaxError, AttributeError):
        if isinstance(owner, (dict, list, deque)):
            owner[_key(owner, part)] = value
        elif part[0] == "." and owner is not MISSING and not issubclass(type(owner), ModuleType) and part[1:3] != "__":
            views.set_attribute(owner, part[1:], value)
        return _get(owner, part) is value
    return False
