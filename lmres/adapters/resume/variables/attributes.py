"""Write captured plain values back into the program's variables and attributes.

Plain values can be written, also inside lists and dictionaries. Texts and lists that were too long to be captured whole
cannot, nor can an object that the program does not have now.
"""

from __future__ import annotations

import ast
import contextlib
import copy
import ctypes
import sys
from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from inspect import CO_OPTIMIZED
from pathlib import PurePath
from typing import Any

MAX_WALKED_ITEMS = 256
"""Of a longer list only the last items are captured."""
_UNSHARED = 3
"""References to a dictionary that only its frame has, and the function that counts them."""


class _NotRestorable(Exception):
    """The captured value cannot be written back."""


class Variables:
    """Gives access to the variables of a module, or of a running function."""

    def __init__(self, names: Any, frame: Any = None) -> None:
        self._names = names
        self._frame = frame

    def __getitem__(self, name: str) -> Any:
        return self._names[name]

    def set(self, name: str, value: Any) -> None:
        self._names[name] = value
        if self._frame is not None:
            self._frame.f_locals[name] = value
            # Before Python 3.13 a function's names are a copy.
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), ctypes.c_int(0))


def variables_of(frame: Any) -> dict[str, Any]:
    """Return a copy of a running function's variables.

    Before Python 3.13 the frame keeps a dictionary of them until it is asked again. That would keep alive what the
    program deletes or replaces meanwhile, such as the outputs of a step. So the dictionary is emptied, unless the
    program has it from ``locals()``.
    """
    names = frame.f_locals
    found = dict(names)
    if type(names) is dict and frame.f_code.co_flags & CO_OPTIMIZED and sys.getrefcount(names) <= _UNSHARED:
        names.clear()
    return found


def put_back(
    owners: Mapping[str, tuple[Any, str]], then: Mapping[str, Any], paths: Iterable[str], lasting: Collection[int]
) -> None:
    """Write the captured values of these paths, as far as possible. ``owners``: path to an object (or ``Variables``)
    and the name of its attribute. ``lasting``: the ids of lists and dictionaries that may be changed in place. Others
    are replaced by a copy, since they may be rows of a data set."""
    wanted = sorted(paths)
    for path, (owner, name) in owners.items():
        if _below(wanted, path):
            value = owner[name] if isinstance(owner, Variables) else getattr(owner, name)
            with contextlib.suppress(_NotRestorable, AttributeError):  # ``verify`` reports what still differs
                new = _written(value, path, then, wanted, lasting)
                if new is not value:
                    owner.set(name, new) if isinstance(owner, Variables) else setattr(owner, name, new)


def _below(paths: list[str], top: str) -> list[str]:
    """Return those of the sorted paths that are this one, or lie inside it."""
    near = paths[bisect_left(paths, top) : bisect_left(paths, top + "\\")]  # "." and "[" come before this letter
    return [path for path in near if path[len(top) : len(top) + 1] in ("", "[", ".")]


def _written(value: Any, path: str, then: Mapping[str, Any], wanted: list[str], lasting: Collection[int]) -> Any:
    """Return the value as it was."""
    below = _below(wanted, path)
    if path in below:
        return _plain(value, then, path)
    if below and type(value) in (dict, list) and id(value) not in lasting:
        value = copy.copy(value)
    if below and isinstance(value, dict):
        items = {key: _written(item, f"{path}[{key!r}]", then, below, lasting) for key, item in value.items()}
        for each in below:
            with contextlib.suppress(_NotRestorable):  # it lies deeper
                items.setdefault(_key(each[len(path) :]), _plain(None, then, each))
        for key, item in items.items():
            if key not in value or value[key] is not item:
                value[key] = item
    elif below and (isinstance(value, (list, deque)) or type(value) is tuple):
        count, present = then.get(f"{path}.len", len(value)), list(value)
        if count > MAX_WALKED_ITEMS:
            raise _NotRestorable
        parts = [_written(item, f"{path}[{i}]", then, below, lasting) for i, item in enumerate(present[:count])]
        like = present[-1] if present else None
        parts += [_plain(like, then, f"{path}[{i}]") for i in range(len(present), count)]
        if isinstance(value, tuple):
            return tuple(parts)
        value.clear()
        value.extend(parts)
    return value


def _plain(value: Any, then: Mapping[str, Any], path: str) -> Any:
    if path not in then or isinstance(then[path], (list, tuple)):  # only the hash of a long text was captured
        raise _NotRestorable
    if value is None and isinstance(then[path], str) and "/" in then[path]:  # it may have been a Path
        raise _NotRestorable
    has_own_type = then[path] is not None and (type(value).__module__ == "numpy" or isinstance(value, PurePath))
    return type(value)(then[path]) if has_own_type else then[path]


def _key(text: str) -> Any:
    """Return the dictionary key in a path segment such as ``['name']``."""
    try:
        key = ast.literal_eval(text[1:-1])
    except (SyntaxError, ValueError):
        raise _NotRestorable from None
    if f"[{key!r}]" != text or isinstance(key, list):
        raise _NotRestorable
    return key
