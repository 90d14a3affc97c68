"""Read and write the program's variables by the paths that formats 1 to 4 have for them.

========================== ============================================================================================
path                       place
========================== ============================================================================================
``1:main.meter.sums['a']`` below a variable of the program's second function on the stack, counted from the inside
``pkg/module.batches<f>.i`` a variable of the generator or the closure ``f``, which a global variable holds
``~2:run.inputs.labels``   a tensor below a variable of a library's function; keys are written like attributes
``0:main.losses.len``      the length of a list
========================== ============================================================================================

A path comes from a file. So it reaches only what the program holds, and no property runs for it.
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

from lmres.adapters.variables import frames, views
from lmres.adapters.variables.bytecode import flow_of
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.scopes import Scope, is_program, module_of, scope_of, scopes, stack

LIBRARY = "~"
MAX_ITEMS = 256
"""Of a longer list only the last items were stored."""
_PART = re.compile(r"""^[^.]+|\.[^.\[<]+|<[^.]*>|\[(?:'(?:[^'\\]|\\.)*'|"[^"]*"|\(.*?\)|[^\]]*)\]""")
_LISTS = (list, tuple, deque)

Functions = list[tuple[str, Scope, FrameType]]
"""Functions that run, outermost first, each with its path."""
Setter = Callable[[Any], Any]
"""Gets what is in a place, and returns what belongs there; ``MISSING`` if it cannot be restored."""


def old_scopes(frame: FrameType) -> dict[str, Scope]:
    """Return the scopes up to this frame by their old names: the running ones first, from the outside."""
    running = [each for each in stack(frame) if not each.f_code.co_filename.startswith("<")]
    found: dict[str, Scope] = {}
    for at, each in enumerate(running):
        scope = scope_of(each)
        is_own = is_program(each.f_code.co_filename)
        number = sum(is_program(inner.f_code.co_filename) is is_own for inner in running[at + 1 :])
        name = f"{'' if is_own else LIBRARY}{number}:{each.f_code.co_name}"
        found[module_of(each).replace(".", "/") if is_own and scope.names is each.f_globals else name] = scope
    return found | {name.replace(".", "/"): scope for name, scope in scopes(frame).items() if scope.frame is None}


def running_in(roots: Mapping[str, Scope]) -> Functions:
    return [(path, scope, scope.frame) for path, scope in roots.items() if scope.frame is not None]


def assigned_in(running: Functions) -> set[str]:
    """Return the paths of the variables that the running loops of these functions assign."""
    return {f"{path}.{name}" for path, _, at in running for name in flow_of(at.f_code).variables(at.f_lasti)[0]}


def variable(path: str) -> str:
    """Return the part of a path that names a variable."""
    return "".join(_PART.findall(path)[:2])


def read_path(roots: Mapping[str, Scope], path: str) -> Any:
    first, *rest = _PART.findall(path)
    return functools.reduce(_get, rest, roots.get(first, MISSING))


def write_paths(roots: Mapping[str, Scope], setters: Mapping[str, Setter], passing: set[str]) -> set[str]:
    """Call each setter for its place. Return the paths that are not restored. ``passing``: the variables that a loop
    assigns. Their lists and dictionaries are copied first, since they may be rows of a data set."""
    tree: dict[str, Any] = {}
    for path in setters:
        functools.reduce(lambda node, part: node.setdefault(part, {}), _PART.findall(path), tree)
    lost = set(setters)

    def put(value: Any, node: dict[str, Any], path: str) -> Any:
        if path in setters:
            if (new := setters[path](value)) is MISSING:
                return value
            lost.discard(path)
            return new
        if (value is None or value is MISSING) and (".len" in node or all(part[0] == "[" for part in node)):
            value = [] if ".len" in node else {}
        elif type(value) is tuple or (type(value) in (list, dict) and variable(path) in passing and path[0] != LIBRARY):
            kind = type(value)
            value = list(value) if type(value) is tuple else copy.copy(value)
            return kind(fill(value, node, path))
        return fill(value, node, path)

    def fill(owner: Any, node: dict[str, Any], path: str) -> Any:
        if isinstance(owner, (list, deque)) and ".len" in node:
            count = setters[f"{path}.len"](0)
            if count > MAX_ITEMS or not all(_is_plain(node.get(f"[{at}]")) for at in range(len(owner), count)):
                return owner
            views.set_items(owner, None, [*owner, *[None] * count][:count])
            lost.discard(f"{path}.len")
        for part, below in node.items():
            if part != ".len" or not isinstance(owner, (*_LISTS, set, frozenset)):
                new = put(old := _get(owner, part), below, path + part)
                if new is not old and not _set(owner, part, new):
                    lost.update(each for each in setters if each.startswith(path + part))
        return owner

    for name in tree.keys() & roots.keys():
        fill(roots[name], tree[name], name)
    return lost


def plain(then: Any, now: Any) -> Any:
    """The setter of a plain value. Of a long text only a hash was stored, and a ``Path`` was stored as a text."""
    if type(then) is list:
        return MISSING
    if type(then) is dict:
        return complex(then["real"], then["imag"])
    is_number = type(now).__module__ == "numpy" and not hasattr(now, "__len__") and type(then) in (bool, int, float)
    if is_number or (isinstance(now, PurePath) and type(then) is str):
        return type(now)(then)
    return then


def _is_plain(node: dict[str, Any] | None) -> bool:
    """Return whether the paths describe a value, or lists and dictionaries of values. An object cannot be made."""
    return node is not None and all((part[0] == "[" or part == ".len") and _is_plain(node[part]) for part in node)


def _key(owner: Any, part: str) -> Any:
    if part[0] == ".":
        return int(part[1:]) if part[1:].isdigit() else part[1:]
    if part[1] == "#":
        return list(owner)[int(part[2:-1])]
    return ast.literal_eval(part[1:-1])


def _get(owner: Any, part: str) -> Any:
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
            return frames.contents((owner.__closure__ or ())[owner.__code__.co_freevars.index(name)])
        if isinstance(owner, dict):
            return dict.get(owner, _key(owner, part), MISSING)
        if isinstance(owner, _LISTS):
            if name == "len":
                return len(owner)
            return owner[_key(owner, part)]
        for members in ("_modules", "_parameters", "_buffers") if isinstance(owner, torch.nn.Module) else ():
            if name in vars(owner)[members]:
                return vars(owner)[members][name]
        if type(owner) is MethodType:
            found = owner.__self__
        else:
            found = inspect.getattr_static(owner, name)
        if type(found) is MemberDescriptorType:
            return found.__get__(owner)
        return found
    return MISSING


def _set(owner: Any, part: str, value: object) -> bool:
    with contextlib.suppress(LookupError, TypeError, ValueError, SyntaxError, AttributeError):
        if isinstance(owner, (dict, list, deque)):
            owner[_key(owner, part)] = value
        elif part[0] == "." and owner is not MISSING and not issubclass(type(owner), ModuleType) and part[1:3] != "__":
            views.set_attribute(owner, part[1:], value)
        return _get(owner, part) is value
    return False
