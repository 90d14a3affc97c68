"""Show each object of Python as its parts, with a way to write them. What cannot be seen into raises ``Doubt``.

Code and global state of installed packages are not entered: their functions, classes and modules are only named.
"""

from __future__ import annotations

import argparse
import enum
import functools
import io
import itertools
import logging
import os
import re
import sys
import types
import weakref
import zlib
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from pathlib import PosixPath, PurePosixPath
from typing import Any, NamedTuple

from lmres.adapters.hop import slots
from lmres.adapters.hop.slots import Doubt
from lmres.adapters.resume.variables.frames import is_program

FIXED, FILLED, BUILT, SAMPLED = "fixed", "filled", "built", "sampled"
"""How an object comes back: it must exist already; it is made empty and filled; a call makes it; the program must make
it again, because it is too large and only some of its items are noted."""
MAX_KEYED = 256
MAX_ITEMS = 1 << 14
MAX_NUMBERS = 1 << 17
SAMPLED_ITEMS = 64
CLASS, ITEMS, MAKE, STATE, DIGEST = "<class>", "<items>", "<make>", "<state>", "<digest>"
Parts = dict[Any, Any]


class Flat(tuple[Any, ...]):
    """Plain values that need no walk."""


class Named(tuple[str, str]):
    """A module of an installed package, or a function or class in it."""

    def find(self) -> Any:
        return functools.reduce(getattr, filter(None, self[1].split(".")), sys.modules[self[0]])


ATOMS: set[type] = {type(None), bool, int, float, complex, str, bytes, range, Flat, Named}
ATOMS |= {type(...), re.Pattern, PosixPath, PurePosixPath}
TRANSPARENT = {*sys.stdlib_module_names, "numpy", "torch"}
"""Packages whose objects in C tell all in ``__reduce__``."""
INERT = {"typing", "tensorboard", "tensorboardX", "wandb", "mlflow", "tokenizers", "tiktoken", "sentencepiece", "lmres"}
"""Packages whose objects only write reports, or keep nothing that a loop changes."""
_CONTAINERS = (OrderedDict, dict, list, deque)
_ROUTINES = (types.FunctionType, types.BuiltinFunctionType, types.MethodDescriptorType, types.WrapperDescriptorType)
_OF_CYTHON = ("cython_function_or_method", "fused_cython_function")
_OURS = os.path.dirname(sys.modules["lmres"].__file__ or "") + os.sep  # noqa: PTH120


class View(NamedTuple):
    """An object as its parts. Only an object with an equal ``label`` can take its place. ``put`` writes all parts.
    ``address`` identifies its memory, if the object is only a handle."""

    how: str
    label: Any
    parts: Parts
    put: Callable[[Parts], object] | None = None
    address: int = 0


def name_of(value: Any) -> Named | None:
    """Return the name of a module, class or function that is not the program's and holds none of its state."""
    if isinstance(value, types.ModuleType):
        source = vars(value).get("__file__") or ""
        return None if source.endswith(".py") and is_program(source) else Named((value.__name__, ""))
    if isinstance(value, type):
        return None if is_own_class(value) else Named((value.__module__, value.__qualname__))
    if type(value) not in _ROUTINES:
        return _name_in_cython(value) if type(value).__name__ in _OF_CYTHON else None
    if isinstance(value, types.FunctionType):
        inner = value
        while not is_program(inner.__code__.co_filename) and type(vars(inner).get("__wrapped__")) is type(value):
            inner = vars(inner)["__wrapped__"]
        source = inner.__code__.co_filename
        if is_program(source) or ("<locals>" in inner.__qualname__ and not source.startswith(_OURS)):
            return None
        return Named((value.__module__ or "", value.__qualname__))
    if not isinstance(getattr(value, "__self__", None), (types.ModuleType, type(None))):
        return None  # a bound method
    owner = getattr(value, "__objclass__", None)
    return Named((owner.__module__, value.__qualname__) if owner else (value.__module__ or "", value.__name__))


def _name_in_cython(function: Any) -> Named | None:
    """Name a compiled function that its module has. It makes objects such as NumPy's seed sequence, which a process has
    after a cold start but not after a warm one. So it must be no part of the shape."""
    name = Named((function.__module__ or "", function.__qualname__))
    try:
        return name if name.find() is function else None
    except (KeyError, AttributeError):  # a closure
        return None


def is_own_class(kind: Any) -> bool:
    source = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return kind.__module__ == "__main__" or (source is not None and source.endswith(".py") and is_program(source))


def built(make: Any, *args: Any, state: Any = None, put: Callable[[Any], object] | None = None) -> View:
    """Return the view of what ``make(*args)`` makes. ``put`` then gets the ``state``."""
    parts: Parts = {MAKE: make}
    parts |= dict(enumerate(args))
    parts[STATE] = state
    return View(BUILT, None, parts, None if put is None else lambda new: new[STATE] is None or put(new[STATE]))


def inert(value: Any) -> View:
    return View(FIXED, type(value).__qualname__, {})


def attributes(label: Any, names: Mapping[str, Any], owner: Any, fixed: Parts | None = None) -> View:
    """Return the view of these attributes of ``owner``, or of these items if it is a dictionary. The parts in ``fixed``
    cannot be written."""
    fixed = fixed or {}

    def put(new: Parts) -> None:
        if any(new.get(key) is not value for key, value in fixed.items()):
            raise Doubt(f"{label} holds other objects than before")
        for name in names.keys() - new.keys():
            owner.pop(name, None) if isinstance(owner, dict) else delattr(owner, name)
        for name, value in new.items():
            if name not in fixed and (name not in names or value is not names[name]):
                owner.__setitem__(name, value) if isinstance(owner, dict) else setattr(owner, name, value)

    return View(FIXED, label, fixed | dict(sorted(names.items())), put)


@functools.lru_cache(maxsize=4096)
def _layout(kind: Any) -> tuple[bool, Any, dict[str, Any]]:
    """Return whether instances have no memory beside attributes and items, their container class, and their slots."""
    base = next((each for each in _CONTAINERS if issubclass(kind, each)), object)
    own = [vars(each) for each in kind.__mro__ if "__slots__" in vars(each) or each is defaultdict]
    members = {k: v for names in own for k, v in names.items() if type(v) is types.MemberDescriptorType}
    pointers = len(members) + (kind.__dictoffset__ > 0) + (kind.__weakrefoffset__ > 0)
    return kind.__basicsize__ <= base.__basicsize__ + 8 * pointers and not kind.__itemsize__, base, members


def empty(kind: Any, label: Any) -> Any:
    """Return a new object for a view that is ``FILLED``."""
    base = _layout(kind)[1]
    value = (kind if kind is types.SimpleNamespace else base).__new__(kind)
    if base is deque:
        deque.__init__(value, (), label[1])
    return value


@functools.singledispatch
def look(value: Any) -> View:
    """Return the view of an object. Special kinds of objects register a function of their own."""
    kind: Any = type(value)
    package = kind.__module__.partition(".")[0]
    if package in INERT or kind.__name__ == "SummaryWriter":
        return inert(value)
    if kind is dict and "__builtins__" in value:
        return attributes("globals", {k: v for k, v in value.items() if not k[:2] == k[-2:] == "__"}, value)
    if _layout(kind)[0]:
        return _filled(value)
    try:
        reduced = value.__reduce_ex__(2)
        if isinstance(reduced, str):  # the name of a global, such as a function of NumPy
            return View(FIXED, reduced, {})
        make, args, state = (list(reduced) + [None])[:3]  # noqa: RUF005
        is_told = package in TRANSPARENT and callable(make) and not any(reduced[3:])
    except (TypeError, ValueError, RuntimeError, NotImplementedError):
        is_told = False
    if not is_told:
        raise Doubt(f"it is a {kind.__qualname__}, which cannot be seen into")
    return built(make, *args, state=state, put=getattr(value, "__setstate__", None))


def _filled(value: Any) -> View:
    kind: Any = type(value)
    _, base, members = _layout(kind)
    own = object.__getattribute__(value, "__dict__") if kind.__dictoffset__ else {}
    names = dict(sorted(own.items())) | {name: getattr(value, name) for name in members if hasattr(value, name)}
    is_mapping, count = issubclass(base, dict), 0 if base is object else base.__len__(value)
    items = _items(value, base, count) if count else {}
    if items is None:
        some = itertools.islice(base.items(value) if is_mapping else value, 0, None, count // SAMPLED_ITEMS)
        return View(SAMPLED, (kind.__qualname__, count), {DIGEST: list(some)})

    def put(parts: Parts) -> None:
        for name in names.keys() - parts.keys():
            object.__delattr__(value, name)
        for name in parts.keys() - {CLASS, ITEMS}:
            if type(name) is str:
                members[name].__set__(value, parts[name]) if name in members else own.__setitem__(name, parts[name])
        new = parts.get(ITEMS) or [item for key, item in parts.items() if type(key) is int]
        if is_mapping:
            base.clear(value)
            keyed = [(key[0], item) for key, item in parts.items() if type(key) is tuple]
            for key, item in keyed or zip(new[::2], new[1::2], strict=True):
                base.__setitem__(value, key, item)
        elif base is not object:
            base.clear(value)
            base.extend(value, new)

    return View(
        FILLED, (kind.__qualname__, value.maxlen if base is deque else None), {CLASS: kind} | names | items, put
    )


def _items(value: Any, base: Any, count: int) -> Parts | None:
    """Return the items of a container as parts, None if there are too many."""
    if count > MAX_NUMBERS:
        return None
    if not issubclass(base, dict):
        items = list(base.__iter__(value))
    elif count <= MAX_KEYED and set(map(type, base.keys(value))) <= {str, int}:
        return {(key,): item for key, item in base.items(value)}
    else:
        items = list(itertools.chain.from_iterable(base.items(value)))
    kinds = set(map(type, items))
    if count > MAX_ITEMS and not kinds <= {int, float, bool}:
        return None
    return {ITEMS: Flat(items)} if kinds <= ATOMS else dict(enumerate(items))


def make_tuple(kind: Any, *items: Any) -> Any:
    return tuple.__new__(kind, items[0] if len(items) == 1 and type(items[0]) is Flat else items)


@look.register(tuple)
def _tuple(value: tuple[Any, ...]) -> View:
    items = _items(value, tuple, len(value))
    if items is None:
        return View(SAMPLED, ("tuple", len(value)), {DIGEST: list(value[:: len(value) // SAMPLED_ITEMS])})
    return built(make_tuple, type(value), *items.values())


@look.register(set)
@look.register(frozenset)
def _set(value: Any) -> View:
    if not set(map(type, value)) <= ATOMS and not all(map(_is_plain, value)):
        raise Doubt("it is a set of objects")
    return View(FIXED, ("a set", len(value), checksum(sorted(map(repr, value)))), {})  # its order cannot be written


def _is_plain(value: Any) -> bool:
    return type(value) in ATOMS or (type(value) is tuple and all(map(_is_plain, value)))


def checksum(value: Any) -> int:
    return zlib.crc32(ascii(value).encode())


# -- code --------------------------------------------------------------------------------------------------------------


@functools.lru_cache(maxsize=4096)
def _code(code: types.CodeType) -> tuple[int, tuple[str, ...]]:
    """Return a hash that changes if the code is edited, and the global names that it may use."""
    inner = [_code(each) for each in code.co_consts if isinstance(each, types.CodeType)]
    constants = [each for each in code.co_consts if not isinstance(each, (types.CodeType, frozenset))]
    names = {*code.co_names, *(name for _, used in inner for name in used)}
    return checksum((code.co_code, code.co_names, code.co_varnames, constants, inner)), tuple(sorted(names))


def _with_globals(label: Any, code: types.CodeType, names: dict[str, Any], fixed: Parts) -> View:
    used = _code(code)[1] if is_program(code.co_filename) else ()
    imported = {f"<import {n}>": sys.modules[n] for n in used if n in sys.modules and not name_of(sys.modules[n])}
    return attributes(label, {name: names[name] for name in used if name in names}, names, fixed | imported)


@look.register(types.FunctionType)
def _function(value: types.FunctionType) -> View:
    code = value.__code__
    if not is_program(code.co_filename) and "__wrapped__" in vars(value):
        return attributes(value.__qualname__, {}, value, {"<wrapped>": vars(value)["__wrapped__"]})
    held = (*(value.__closure__ or ()), *(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values())
    fixed = {f"<{at}>": each for at, each in enumerate(held)}
    fixed |= {"<attributes>": vars(value)} if vars(value) else {}
    return _with_globals((value.__qualname__, _code(code)[0]), code, value.__globals__, fixed)


@look.register(types.FrameType)
def _frame(frame: types.FrameType) -> View:
    code = frame.f_code
    parts = slots.read(frame) | ({"<globals>": frame.f_globals} if is_program(code.co_filename) else {})
    label = code.co_name, _code(code)[0], slots.place_of(frame).offset
    return View(FIXED, label, parts, lambda new: slots.write(frame, new))


@look.register(types.GeneratorType)
def _generator(value: Any) -> View:
    if value.gi_running:
        raise Doubt("it is a generator that runs")
    if value.gi_frame is None:
        return View(FIXED, (value.gi_code.co_name, "ended"), {})
    frame, code = _frame(value.gi_frame), value.gi_code
    frame.parts.pop("<globals>", None)  # a loader worker must not walk all that the main process had
    used = _with_globals(None, code, value.gi_frame.f_globals, {})

    def put(new: Parts) -> None:
        slots.write(value.gi_frame, {key: item for key, item in new.items() if type(key) is str})
        assert used.put is not None
        used.put({key[0]: item for key, item in new.items() if type(key) is tuple})

    return View(FIXED, frame.label, frame.parts | {(name,): item for name, item in used.parts.items()}, put)


@look.register(types.CellType)
def _cell(value: types.CellType) -> View:
    names = {} if value == types.CellType() else {"cell_contents": value.cell_contents}
    return attributes("a variable of a closure", names, value)


@look.register(type)
def _class(value: type) -> View:
    if issubclass(value, enum.Enum):
        return View(FIXED, value.__qualname__, {})
    names = {
        name: item
        for name, item in vars(value).items()
        if (isinstance(item, types.FunctionType) or not name[:2] == name[-2:] == "__")
        and name != "_abc_impl"
        and not isinstance(item, types.MemberDescriptorType)
    }
    return attributes(value.__qualname__, names, value, {f"<base {at}>": b for at, b in enumerate(value.__bases__)})


# -- files and others --------------------------------------------------------------------------------------------------


def closed_file() -> io.BytesIO:
    file = io.BytesIO()
    file.close()
    return file


@look.register(io.IOBase)
def _file(value: Any) -> View:
    if value.closed:
        return built(closed_file)
    if value in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__) or "a" in str(getattr(value, "mode", "")):
        return View(FIXED, "a log", {})
    try:
        at = value.tell()
    except OSError:
        raise Doubt("it is a file whose position is not known, as when a loop reads its lines") from None
    if value.writable():  # a hop would leave a gap
        return View(FIXED, f"a file that is written, at byte {at}", {})
    return View(FIXED, str(getattr(value, "name", "a file")), {"at": at}, lambda new: value.seek(new["at"]))


look.register(types.ModuleType, lambda v: attributes(v.__name__, {}, v, {"<globals>": vars(v)}))
look.register(types.MethodType, lambda v: built(make_method, v.__func__, v.__self__))
look.register(weakref.ref, lambda v: built(make_reference, v()))
look.register(property, lambda v: built(property, v.fget, v.fset, v.fdel))
look.register(staticmethod, lambda v: built(staticmethod, v.__func__))
look.register(classmethod, lambda v: built(classmethod, v.__func__))
look.register(enum.Enum, lambda v: built(type(v), v.value))
look.register(functools.cached_property, lambda v: attributes("a property", {}, v, {"<function>": v.func}))
look.register(functools._lru_cache_wrapper, lambda v: attributes("a cache", {}, v, {"<wrapped>": v.__wrapped__}))
for _kind in (logging.Logger, logging.Handler, argparse.ArgumentParser, type(os.environ), types.GenericAlias):
    look.register(_kind, inert)
look.register(types.UnionType, inert)


def make_method(function: Any, owner: Any) -> Any:
    return types.MethodType(function, owner)


def make_reference(value: Any) -> Any:
    return weakref.ref(value if value is not None else set())
