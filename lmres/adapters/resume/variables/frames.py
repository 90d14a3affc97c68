"""Find what the program itself holds at a boundary, by walking the variables of its functions.

A program keeps more than model and optimizer: averaged weights in a dictionary, meters, permutations, a batch fetched
ahead, counters. All of it can be reached from the local and global variables of the functions on the stack when a
training forward begins, from the globals of the program's modules, and from closures. ``walk`` collects it by path:
tensors, arrays and random generators are captured and restored; plain values are compared (``verify``).

Code of installed packages and of the standard library is not part of the program. From objects of their classes only
the tensors and generators are taken.

Of longer containers only the tensors are taken (``bundles``). A long list of plain values is represented by its length
and its last items, a bytearray and a large array by a hash of some elements. Not found: C objects and sets of objects.
"""

from __future__ import annotations

import enum
import functools
import os
import random
import sys
import sysconfig
import types
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from inspect import CO_OPTIMIZED
from pathlib import PurePath
from typing import Any

import torch

from lmres.adapters.capture.rng import is_generator
from lmres.adapters.resume.variables import package_tensors
from lmres.adapters.resume.variables.attributes import MAX_WALKED_ITEMS, Variables, variables_of
from lmres.adapters.resume.variables.bytecode import loop_variables
from lmres.adapters.runtime.interrupts import pass_on

MAX_DEPTH = 12
MAX_ITEMS = 4096
LAST_ITEMS = 8
MAX_VALUES = 50_000
MAX_TEXT = 500
MAX_HASHED_BYTES = 1 << 16
MAX_ARRAY_BYTES = 16 << 20
SAMPLED_ELEMENTS = 4096

_HERE = str(PurePath(os.path.abspath(__file__)).parents[3])  # noqa: PTH100 (the package lmres)
_FOREIGN = tuple(
    {
        *(os.path.join(p, "") for k, p in sysconfig.get_paths().items() if k in ("stdlib", "platstdlib")),  # noqa: PTH118
        os.path.join(_HERE, ""),  # noqa: PTH118
    }
)
_NAMESPACES = ("argparse.Namespace", "types.SimpleNamespace")
_PLAIN = (bool, int, float, complex, str, type(None))
_INERT = (types.ModuleType, types.BuiltinFunctionType)

_users: dict[str, bool] = {}
_user_types: dict[type, bool] = {}


def is_program(filename: str) -> bool:
    """Return whether a source file is the user's own: not part of an installed package, of Python or of lmres."""
    known = _users.get(filename)
    if known is None:
        foreign = filename.startswith(("<frozen", "<string>")) or any(p in filename for p in package_tensors.PACKAGES)
        known = _users[filename] = not foreign and not os.path.abspath(filename).startswith(_FOREIGN)  # noqa: PTH100
    return known


def leave_out(package: types.ModuleType) -> None:
    """Treat a framework like an installed package, also if its source lies beside the program."""
    package_tensors.PACKAGES.extend(os.path.join(folder, "") for folder in package.__path__)  # noqa: PTH118


@dataclass(slots=True)
class FrameContents:
    """What was found, by path. ``files``: sources whose code or classes were met. ``modules``: the source of
    each of the program's modules. ``long``: containers that are too
    long to be walked. ``seen``: ids of everything that was met. ``bundled``: the tensors of each bundle in ``tensors``.
    ``streams``: the CUDA streams that the program holds.

    Only for a restore: ``owners`` has the owner and the name of each variable and attribute, ``loops`` the variables of
    running loops."""

    tensors: dict[str, Any] = field(default_factory=dict)
    arrays: dict[str, Any] = field(default_factory=dict)
    generators: dict[str, Any] = field(default_factory=dict)
    values: dict[str, Any] = field(default_factory=dict)
    files: set[str] = field(default_factory=set)
    modules: dict[str, str] = field(default_factory=dict)
    owners: dict[str, tuple[Any, str]] = field(default_factory=dict)
    loops: set[str] = field(default_factory=set)
    long: dict[str, Any] = field(default_factory=dict)
    seen: set[int] = field(default_factory=set)
    bundled: dict[str, list[Any]] = field(default_factory=dict)
    streams: list[Any] = field(default_factory=list)


def walk(
    known: Collection[int],
    modules: Collection[int] = (),
    scratch: Iterable[Any] = (),
    *,
    packages: bool = True,
    restores: bool = False,
) -> FrameContents:
    """Walk the program's frames, innermost first, and then its modules.

    ``known``: ids of tensors that are captured elsewhere. ``modules``: ids of modules whose parameters and buffers are
    all among them. ``scratch``: tensors whose memory is left out. ``packages``: take the tensors of a framework that
    runs the loop too. ``restores``: find what a restore needs too.
    """
    walker = _Walker(known, modules, restores=restores)
    files = walker.held.files
    frame: Any = sys._getframe(1)
    done: set[int] = set()
    number = 0
    while frame is not None:
        code = frame.f_code
        if is_program(code.co_filename):
            files.add(code.co_filename)
            if code.co_flags & CO_OPTIMIZED or frame.f_locals is not frame.f_globals:
                walker.frame(f"{number}:{code.co_name}", frame, MAX_DEPTH)
            else:
                walker.note_loops(_module_name(frame.f_globals), frame)
            number += 1
            _walk_globals(walker, frame.f_globals, done)
        frame = frame.f_back
    for source, names in _program_modules(len(sys.modules), sys.modules.get("__main__")):
        walker.held.modules[_module_name(names)] = source
        _walk_globals(walker, names, done)
    walker.finish()
    if packages:
        walker.held.tensors.update(package_tensors.tensors(walker.seen, scratch))
    return walker.held


def walk_values(values: dict[str, Any], known: Collection[int]) -> FrameContents:
    """Walk these values as if they were variables. ``known``: ids of objects to leave out."""
    walker = _Walker(known, (), restores=False)
    for name, value in values.items():
        walker.visit(name, value, MAX_DEPTH)
    walker.finish()
    return walker.held


@functools.lru_cache(maxsize=1)
def _program_modules(count: int, main: Any) -> list[tuple[str, dict[str, Any]]]:
    """Return file and globals of the modules in the folder of ``main``, the program's first module, or below it.
    ``count``: the number of imported modules, so that they are searched again after an import."""
    first = getattr(main, "__file__", None)
    if first is None:
        return []
    folder = os.path.join(os.path.dirname(os.path.abspath(first)), "")  # noqa: PTH100, PTH118, PTH120
    found = []
    for module in list(sys.modules.values()):
        names = getattr(module, "__dict__", None)
        source = names.get("__file__") if isinstance(names, dict) else None
        if isinstance(source, str) and is_program(source) and os.path.abspath(source).startswith(folder):  # noqa: PTH100
            assert isinstance(names, dict)
            found.append((source, names))
    return found


def _walk_globals(walker: _Walker, names: dict[str, Any], done: set[int]) -> None:
    """Walk the globals of one module, except those that cannot hold state."""
    if id(names) not in done:
        done.add(id(names))
        held = {name: value for name, value in list(names.items()) if not _is_inert(value)}
        walker.attributes(_module_name(names), Variables(names), held, MAX_DEPTH)


def _module_name(names: dict[str, Any]) -> str:
    return str(names.get("__name__", "?")).replace(".", "/")


def _is_inert(value: Any) -> bool:
    """Return whether a global value cannot hold state."""
    if isinstance(value, types.FunctionType):
        return value.__closure__ is None and not hasattr(value, "__wrapped__")
    return isinstance(value, _INERT) or (isinstance(value, type) and not _is_program_class(value))


def _is_program_class(kind: type) -> bool:
    """Return whether this is a class of the program, whose own attributes are walked."""
    source = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return source is not None and is_program(source) and not issubclass(kind, enum.Enum)


class _Walker:
    def __init__(self, known: Collection[int], modules: Collection[int], *, restores: bool) -> None:
        self.seen = set(known)
        self.held = FrameContents(seen=self.seen)
        self._restores = restores
        self._captured = modules
        self._left = MAX_VALUES
        self._inside_packages: list[tuple[str, Any]] = []

    def finish(self) -> None:
        """Visit the models and dictionaries that only objects of packages hold, such as averaged weights."""
        for path, value in self._inside_packages:  # the list may grow meanwhile
            self.visit(path, value, 1)

    def frame(self, path: str, frame: types.FrameType, depth: int) -> None:
        names = variables_of(frame)
        self.note_loops(path, frame)
        self.attributes(path, Variables(names, frame), names, depth)

    def note_loops(self, path: str, frame: types.FrameType) -> None:
        if self._restores:
            self.held.loops.update(f"{path}.{name}" for name in loop_variables(frame))

    def attributes(self, path: str, owner: Any, attributes: dict[str, Any], depth: int) -> None:
        for name, item in list(attributes.items()):
            if not name.startswith("__"):
                if self._restores:
                    self.held.owners[f"{path}.{name}"] = owner, name
                self.visit(f"{path}.{name}", item, depth)

    def visit(self, path: str, value: Any, depth: int) -> None:
        kind = type(value)
        if value is None or kind in (bool, int, float, complex):
            self.held.values[path] = value
            return
        if kind is str:
            self.held.values[path] = value if len(value) <= MAX_TEXT else (len(value), hash_text(value))
            return
        if isinstance(value, PurePath):
            self.held.values[path] = str(value)
            return
        key = id(value)
        if key in self.seen or self._left <= 0 or isinstance(value, _INERT):
            return
        self.seen.add(key)
        if isinstance(value, torch.Tensor):
            self.held.tensors[path] = value
            return
        if isinstance(value, bytearray):  # a library in C may use it as its memory
            every = len(value) // SAMPLED_ELEMENTS if len(value) > MAX_HASHED_BYTES else 1
            self.held.values[path] = len(value), hash_bytes(value[::every])
            return
        self._left -= 1
        if depth > 0:
            self._contents(path, value, depth - 1)

    def _contents(self, path: str, value: Any, depth: int) -> None:
        if isinstance(value, dict):
            # Read as a plain dictionary: a subclass may import a library's models when its items are read.
            if dict.__len__(value) > MAX_ITEMS:
                self._long(path, value, next(iter(dict.values(value))))
            else:
                for number, (key, item) in enumerate(list(dict.items(value))):
                    if not isinstance(key, (str, int, float, bool, tuple)):  # such as a parameter, for its average
                        self.visit(f"{path}[#{number}]", item, depth)
                    elif not str(key).startswith("__"):
                        self.visit(f"{path}[{key!r}]", item, depth)
        elif isinstance(value, (list, tuple, deque)):
            self._sequence(path, value, depth)
        elif isinstance(value, (set, frozenset)):
            self._set(path, value)
        elif isinstance(value, torch.nn.Module):
            self._modules(path, value, depth)
        elif is_generator(value):
            if not isinstance(value, random.SystemRandom):
                self.held.generators[path] = value
        elif _is_array(value):
            if value.dtype.kind in "biufc" and type(value).__name__ == "ndarray":
                if value.nbytes <= MAX_ARRAY_BYTES:
                    self.held.arrays[path] = value
                else:
                    sample = value.flat[:: value.size // SAMPLED_ELEMENTS]
                    self.held.values[f"{path}.sample"] = hash_bytes(sample.tobytes())
        elif isinstance(value, types.GeneratorType):
            frame = value.gi_frame
            if frame is not None and is_program(frame.f_code.co_filename):
                self.frame(f"{path}<{frame.f_code.co_name}>", frame, depth)
        elif isinstance(value, (types.FunctionType, types.MethodType, functools.partial)):
            self._function(path, value, depth)
        elif isinstance(value, type):
            if _is_program_class(value):
                self.attributes(path, value, dict(vars(value)), depth)
        elif type(value).__module__ == "numpy" and hasattr(value, "item"):
            self.held.values[path] = value.item()
        else:
            self._object(path, value, depth)

    def _object(self, path: str, value: Any, depth: int) -> None:
        kind = type(value)
        own = _present(value, ("__dict__",)).get("__dict__")
        if isinstance(value, torch.cuda.Stream):
            self.held.streams.append(value)
        elif self._is_program_type(kind):
            if isinstance(own, dict):
                self.attributes(path, value, own, depth)
            self.attributes(path, value, _present(value, _slots_of(kind)), depth)
        elif isinstance(own, dict) and not kind.__module__.startswith("torch."):
            self._package_object(path, own)

    def _package_object(self, path: str, attributes: dict[str, Any]) -> None:
        """Take the tensors and generators that an object of an installed package holds, directly or in a list.
        Its models and dictionaries come last, so that those which the program holds too keep their paths."""
        for name, item in list(attributes.items()):
            if isinstance(item, (torch.Tensor, torch.Generator, torch.cuda.Stream)):
                self.visit(f"{path}.{name}", item, 1)
            elif isinstance(item, torch.nn.Module) or _holds_tensors(item):
                self._inside_packages.append((f"{path}.{name}", item))
            elif type(item) is list and item and len(item) <= MAX_ITEMS and isinstance(item[0], torch.Tensor):
                for i, part in enumerate(item):
                    if isinstance(part, torch.Tensor):
                        self.visit(f"{path}.{name}[{i}]", part, 0)

    def _function(self, path: str, value: Any, depth: int) -> None:
        """Walk what a function holds: its closure, its object, or the arguments that a partial has bound."""
        if isinstance(value, types.MethodType):
            self.visit(f"{path}.self", value.__self__, depth)
        elif isinstance(value, functools.partial):
            for name in ("func", "args", "keywords"):
                self.visit(f"{path}.{name}", getattr(value, name), depth)
        elif is_program(value.__code__.co_filename):
            if value.__closure__:
                self.held.files.add(value.__code__.co_filename)
            for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=False):
                try:
                    item = cell.cell_contents
                except ValueError:  # not assigned yet
                    continue
                self.visit(f"{path}<{value.__name__}>.{name}", item, depth)
        elif hasattr(value, "__wrapped__"):
            self.visit(path, value.__wrapped__, depth)

    def _sequence(self, path: str, value: Any, depth: int) -> None:
        count = len(value)
        if count <= MAX_WALKED_ITEMS:
            self.held.values[f"{path}.len"] = count
            for i, item in enumerate(list(value)):
                self.visit(f"{path}[{i}]", item, depth)
            return
        first = value[0]
        if isinstance(first, _PLAIN):
            self.held.values[f"{path}.len"] = count
            for i in range(count - LAST_ITEMS, count):
                self.visit(f"{path}[{i}]", value[i], 0)
        elif count <= MAX_ITEMS and isinstance(first, torch.Tensor):
            for i, item in enumerate(list(value)):
                self.visit(f"{path}[{i}]", item, 0)
        else:
            self._long(path, value, first)

    def _long(self, path: str, value: Any, first: Any) -> None:
        self.held.values[f"{path}.len"] = len(value)
        if not isinstance(first, _PLAIN):
            self.held.long[path] = value

    def _set(self, path: str, value: Any) -> None:
        self.held.values[f"{path}.len"] = len(value)
        if len(value) <= MAX_WALKED_ITEMS and all(isinstance(item, _PLAIN) for item in value):
            self.held.values[f"{path}.set"] = hash_text(repr(sorted(map(repr, value))))

    def _modules(self, path: str, root: Any, depth: int) -> None:
        is_captured = id(root) in self._captured
        for name, module in root.named_modules():
            if is_captured and type(module).__module__.startswith("torch."):  # it holds nothing else
                continue
            where = f"{path}.{name}" if name else path
            self.seen.add(id(module))
            if not is_captured:
                for own in ("_parameters", "_buffers"):
                    for key, tensor in (module.__dict__.get(own) or {}).items():
                        if tensor is not None:
                            self.visit(f"{where}.{key}", tensor, 0)
            kind = type(module)
            if self._is_program_type(kind):
                public = {k: v for k, v in vars(module).items() if not k.startswith("_") and k != "training"}
                self.attributes(where, module, public, min(depth, 2))
            elif not kind.__module__.startswith("torch."):
                self._package_object(where, {k: v for k, v in vars(module).items() if not k.startswith("_")})

    def _is_program_type(self, kind: type) -> bool:
        known = _user_types.get(kind)
        if known is None:
            if f"{kind.__module__}.{kind.__qualname__}" in _NAMESPACES:
                known = True
            else:
                module = sys.modules.get(kind.__module__)
                source = getattr(module, "__file__", None)
                known = source is not None and is_program(source)
            _user_types[kind] = known
        if known:
            source = getattr(sys.modules.get(kind.__module__), "__file__", None)
            if source is not None and is_program(source):
                self.held.files.add(source)
        return known


def _present(value: Any, names: Iterable[str]) -> dict[str, Any]:
    """Return those of these attributes that exist. For another one, the ``__getattr__`` of a configuration may raise
    any error, such as KeyError."""
    found = {}
    for name in names:
        try:
            found[name] = getattr(value, name)
        except Exception as error:
            pass_on(error)
            if not isinstance(error, AttributeError) and not hasattr(type(value), "__getattr__"):
                raise
    return found


def _holds_tensors(value: Any) -> bool:
    return isinstance(value, dict) and isinstance(next(iter(dict.values(value)), None), torch.Tensor)


def hash_text(text: str) -> str:
    return hash_bytes(text.encode("utf-8", "surrogatepass"))


def hash_bytes(data: bytes | bytearray) -> str:
    import xxhash

    return xxhash.xxh3_64_hexdigest(data)


def _slots_of(kind: type) -> tuple[str, ...]:
    slots: list[str] = []
    for base in kind.__mro__:
        names = base.__dict__.get("__slots__", ())
        slots += [names] if isinstance(names, str) else list(names)
    return tuple(n for n in slots if not n.startswith("__"))


def _is_array(value: Any) -> bool:
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(value, numpy.ndarray)
