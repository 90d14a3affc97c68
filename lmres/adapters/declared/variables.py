"""List what the variables of a running program hold, without changing them or running any of its code.

The walk begins at the program's frames. It enters containers, closures, the program's own modules, classes and objects,
and any object with a ``state_dict``. It does not enter other objects of libraries, such as loggers and progress bars.
It reads an object through the same ``views`` as a snapshot's graph, but leaves iterators and the interpreter alone.
"""

import dis
import functools
import inspect
import sys
import types
from argparse import Namespace
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import torch

from lmres.adapters.runtime.call_stack import is_user_file, is_user_module, program_stack
from lmres.adapters.variables import views
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX

MAX_OBJECTS = 20_000
MAX_ITEMS = 1024
"""Only the first items of a container are listed."""
SCALARS = (bool, int, float, str, type(None))
CONTAINERS = (dict, list, tuple, deque, set)
_ONLY_THE_FRAME = 3
"""The reference count of a frame's dictionary that the program does not use."""
Variable = tuple[str, Any]
"""A path such as ``trainer.averages[0]``, and the object there."""


def has_state_dict(obj: object) -> bool:
    return not isinstance(obj, type) and all(hasattr(type(obj), name) for name in ("state_dict", "load_state_dict"))


def frame_variables(frame: types.FrameType) -> list[Variable]:
    """Return the variables of the program's running functions, the oldest first, so that aliases come last."""
    found: dict[str, Any] = {}
    frames = [each for each in program_stack(frame) if is_user_file(each.f_code.co_filename)]
    for names in {id(each.f_globals): each.f_globals for each in frames}.values():
        for name, value in list(names.items()):
            if not name.startswith("__"):
                found[f"{names.get('__name__')}.{name}" if name in found else name] = value
    for each in frames or program_stack(frame)[-1:]:
        if each.f_code.co_flags & inspect.CO_OPTIMIZED:
            variables = each.f_locals
            for name in filter(variables.__contains__, _names_in_order(each.f_code)):
                found[f"{name} in {each.f_code.co_name}" if name in found else name] = variables[name]
            if type(variables) is dict and sys.getrefcount(variables) <= _ONLY_THE_FRAME and each.f_trace is None:
                variables.clear()  # before Python 3.13 it is a copy, which would keep the step's tensors alive
    return list(found.items())


@functools.lru_cache(maxsize=64)
def _names_in_order(code: types.CodeType) -> list[str]:
    """Return the names of a function's variables, by their first assignment."""
    stores = (each.argval for each in dis.get_instructions(code) if each.opname.startswith("STORE_"))
    arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    names = (*arguments, *stores, *code.co_varnames, *code.co_cellvars, *code.co_freevars)
    return list(dict.fromkeys(name for name in names if isinstance(name, str)))


def walk(variables: Iterable[Variable], skipped: set[int]) -> Iterator[tuple[str, Any, tuple[int, ...]]]:
    """Yield each path with its object and the ids of the enclosing objects that have a ``state_dict``.

    Args:
        variables: Where to begin. Shorter paths come first.
        skipped: The ids of objects that are neither yielded nor entered. The visited ones are added.
    """
    pending: deque[tuple[str, Any, tuple[int, ...]]] = deque((path, obj, ()) for path, obj in variables)
    for _ in range(MAX_OBJECTS):
        if not pending:
            return
        path, obj, owners = pending.popleft()
        if type(obj) in SCALARS:
            yield path, obj, owners
        elif id(obj) not in skipped:
            skipped.add(id(obj))
            yield path, obj, owners
            inner_owners = (*owners, id(obj)) if has_state_dict(obj) else owners
            pending.extend((path + suffix, child, inner_owners) for suffix, child in islice(_children(obj), MAX_ITEMS))


def _children(obj: Any) -> Iterable[Variable]:
    cls = type(obj)
    if issubclass(cls, dict):
        items = list(islice(dict.items(obj), MAX_ITEMS))
        return ((f"[{key!r}]", value) for key, value in items if type(key) in SCALARS)
    is_named_tuple = issubclass(cls, tuple) and hasattr(cls, "_fields")
    if cls in (list, tuple, deque) or is_named_tuple:
        first_items = list(islice(tuple.__iter__(obj) if is_named_tuple else obj, MAX_ITEMS))
        return ((f"[{index}]", value) for index, value in enumerate(first_items))
    if issubclass(cls, torch.nn.Module):
        tables = (vars(obj).get(name, {}) for name in ("_parameters", "_buffers", "_modules"))
        return ((f".{name}", value) for table in tables for name, value in table.items())
    if cls is types.MethodType:
        return [(".__self__", obj.__self__)]
    if cls is types.ModuleType:
        attributes: Iterable[Variable] = list(vars(obj).items()) if is_user_module(obj.__name__) else ()
    elif cls is types.FunctionType or issubclass(cls, type):
        node = views.to_node(obj)
        attributes = zip(node.names, node.values, strict=True)
    elif cls in (types.SimpleNamespace, Namespace) or has_state_dict(obj) or _is_user_class(cls):
        names, values, *_ = views.attributes_of(obj)
        attributes = zip(names, values, strict=True)
    else:
        return ()
    return ((f".{name}", value) for name, value in attributes if not name.startswith(("__", SYNTHETIC_PREFIX)))


def _is_user_class(cls: type) -> bool:
    """Return whether a class is from the program's modules, or from a file that it has run without importing it."""
    module = str(getattr(cls, "__module__", "builtins"))
    code = getattr(vars(cls).get("__init__"), "__code__", None)
    return is_user_module(module) or (module not in sys.modules and code is not None and is_user_file(code.co_filename))
