"""Show whether anything that the program holds has changed between two steps of one process.

A jump leaves out steps, and the program's hooks do not run for them. That is exact only if those hooks left nothing
behind but tensors, which are restored. So this walk is wider than that of a capture (``frames``): it needs to restore
nothing. It sees private attributes, defaults and globals of functions, and classes. A *deep* walk also enters objects
of installed packages, sees hooks and the switches of torch, and names each object that it cannot look into.

Not seen: a change in the elements that a sample of very large data leaves out, and state that only a package holds.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import enum
import functools
import io
import itertools
import marshal
import os
import random
import sys
import types
import weakref
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from inspect import CO_OPTIMIZED
from pathlib import PurePath
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from lmres.adapters.capture.rng import is_generator, state_of
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.resume.variables.attributes import variables_of
from lmres.adapters.resume.variables.constants import trace_of, version_of
from lmres.adapters.resume.variables.frames import hash_bytes, hash_text, is_program

MAX_VALUES = 100_000
MAX_HASHED_BYTES = 8 << 20
ALL_HASHED_BYTES = 64 << 20
"""Of larger data, and of all further data, a sample is taken."""
MAX_ITEMS = 1024
FEW_ITEMS = 16
SAMPLED_ITEMS = 64
SAMPLED_ELEMENTS = 4096

_CLOSED = ("torch", "lmres", "logging", "typing")
"""Packages whose objects hold nothing of the program, or are restored."""
_BY_TEXT = ("range", "slice", "ellipsis", "datetime", "decimal", "re", "numpy", "zoneinfo", "operator", "types")
_UNCHANGING = (
    *("pyarrow", "tokenizers", "sentencepiece", "tiktoken", "regex", "functools", "weakref", "typing", "_abc"),
    *("_thread", "_multiprocessing", "_collections", "collections", "member_descriptor", "getset_descriptor"),
    *("method_descriptor", "wrapper_descriptor", "code", "cython_function_or_method", "fused_cython_function"),
)
"""Types in C, by package or built-in name, that keep nothing from one step to the next."""
_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module()))
_HOOKS = tuple(sorted(name for name in _OF_EVERY_MODULE if name.endswith("_hooks")))
_OF_OPTIMIZERS = ("state", "param_groups", "step", "_opt_called")
_IMMUTABLE_TYPE = 1 << 8
_BOUND = (types.MethodType, types.BuiltinMethodType, types.MethodWrapperType)


class Survey:
    """One walk. Afterwards ``values`` has something comparable for each path, and ``unseen`` names the first object
    that may hide a state.

    ``framework``: the packages that run the loop. Of their objects only settings and ``parts`` are entered. ``parts``:
    by id, the attributes that the framework changes itself. ``restored``: ids of objects that need no look.
    ``numbers`` identifies objects from one walk to the next.
    """

    def __init__(
        self,
        *,
        is_deep: bool,
        framework: Collection[str] = (),
        parts: Mapping[int, Collection[str]] | None = None,
        restored: Collection[int] = (),
        numbers: ObjectNumbers | None = None,
    ) -> None:
        self.values: dict[str, Any] = {}
        self.unseen = ""
        self._is_deep, self._framework, self._parts = is_deep, framework, parts or {}
        self._closed = frozenset((*_CLOSED, *framework))
        self._restored = {*restored, *map(id, _generators_of_process())}
        self._hashed, self._follows_code = 0, True
        self._number = numbers or ObjectNumbers()
        self._seen: dict[int, tuple[str, Any]] = {}  # it keeps each object, so that no other gets its id
        self._waiting: deque[tuple[str, Any]] = deque()

    def of_program(self) -> Survey:
        """Add the variables of the program's running functions, and all that these reach."""
        frame: types.FrameType | None = sys._getframe(1)
        for number in itertools.count():
            while frame is not None and not self._is_program(frame.f_globals, frame.f_code.co_filename):
                frame = frame.f_back
            if frame is None:
                break
            if frame.f_code.co_flags & CO_OPTIMIZED:
                self._attributes(f"{number}:{frame.f_code.co_name}", variables_of(frame))
            self._globals(frame.f_globals)
            frame = frame.f_back
        return self.of({"the environment": dict(os.environ), "torch": _switches()} if self._is_deep else {})

    def of(self, named: Mapping[str, Any]) -> Survey:
        """Add these values, and all that they reach."""
        self._waiting.extend(named.items())
        while self._waiting and len(self.values) < MAX_VALUES:
            self._visit(*self._waiting.popleft())
        if self._waiting:
            self._doubt(f"the program holds more than {MAX_VALUES} values")
        return self

    def digest(self, value: Any) -> str:
        """Return a text that is the same for an equal value in another process. Code is left out."""
        self._follows_code = False
        return hash_text(repr(self.of({"": value}).values))

    def _doubt(self, text: str) -> None:
        if self._is_deep:
            self.unseen = self.unseen or text

    def _has_room(self, size: int) -> bool:
        """Return whether so many bytes are hashed, and count them."""
        has_room = size <= min(MAX_HASHED_BYTES, ALL_HASHED_BYTES - self._hashed)
        self._hashed += size * has_room
        return has_room

    def _is_program(self, names: Mapping[str, Any], source: Any) -> bool:
        """A clone of the framework is not the program, also if it runs as the first module."""
        name = getattr(names.get("__spec__"), "name", None) or str(names.get("__name__"))
        return isinstance(source, str) and is_program(source) and name.partition(".")[0] not in self._closed

    def _attributes(self, path: str, named: Mapping[Any, Any], but: Collection[str] = ()) -> None:
        for name, value in list(named.items()):
            if name not in but and not str(name).startswith(("__", "_lmres")):
                self._waiting.append((f"{path}.{name}", value))

    def _globals(self, names: dict[str, Any]) -> None:
        if id(names) not in self._seen:
            self._seen[id(names)] = str(names.get("__name__")), names
            self._attributes(str(names.get("__name__")), names)

    def _visit(self, path: str, value: Any) -> None:
        kind = type(value)
        if value is None or kind in (bool, int, str, bytes):
            self.values[path] = value
        elif issubclass(kind, (int, float, complex, str, bytes, enum.Enum, PurePath, torch.dtype, torch.device)):
            self.values[path] = repr(value)
        elif kind is tuple:  # equal tuples may be one object or two
            self._items(path, value)
        elif id(value) in self._seen:
            self.values[path] = ("the same as", self._seen[id(value)][0])
        else:
            self._seen[id(value)] = path, value
            self.values[path] = kind.__qualname__
            if issubclass(kind, torch.Tensor):
                self._tensor(path, value)
            elif id(value) not in self._restored and not self._code(path, value, kind):
                self._object(path, value, kind)

    def _tensor(self, path: str, tensor: Any) -> None:
        """Nothing is read from a device."""
        found: list[Any] = [tensor.requires_grad, len(tensor._backward_hooks or ())]
        is_plain = type(tensor) is torch.Tensor and tensor.is_cpu and tensor.layout is torch.strided
        if id(tensor) in self._restored:
            found += [tensor.shape] if type(tensor) is torch.Tensor else []
        elif is_plain and self._has_room(tensor.nbytes):
            found += [tensor.shape, hash_bytes(as_bytes(tensor.detach().contiguous()))]
        else:
            found += [self._number(tensor), version_of(tensor), trace_of(tensor) if is_plain else None]
        self.values[path] = found

    def _code(self, path: str, value: Any, kind: type) -> bool:
        """Visit a module, a class or a function. Return False for anything else."""
        if not self._follows_code:
            return issubclass(kind, (types.ModuleType, type, types.FunctionType, functools.partial, *_BOUND))
        if issubclass(kind, types.ModuleType):
            names = vars(value)
            if self._is_program(names, names.get("__file__")):
                self._globals(names)
            elif self._is_deep:
                self._attributes(path, {k: v for k, v in list(names.items()) if type(v) in (bool, int, float)})
        elif issubclass(kind, type):
            self.values[path] = value.__qualname__
            names = getattr(sys.modules.get(value.__module__), "__dict__", {})
            if self._is_program(names, names.get("__file__")) and not issubclass(value, enum.Enum):
                special = {k.strip("_"): v for k, v in vars(value).items() if type(v) is types.FunctionType}
                self._attributes(path, {**special, **vars(value), "(bases)": value.__bases__})
        elif kind is types.FunctionType:
            self._function(path, value)
        elif issubclass(kind, _BOUND):
            self._attributes(path, {"self": value.__self__, "function": getattr(value, "__func__", value.__name__)})
        elif issubclass(kind, functools.partial):
            self._attributes(path, {"func": value.func, "args": value.args, "keywords": value.keywords})
        elif issubclass(kind, (staticmethod, classmethod, property)):
            self._attributes(path, {"function": value.fget if issubclass(kind, property) else value.__func__})
        else:
            return False
        return True

    def _function(self, path: str, function: Any) -> None:
        code, names = function.__code__, function.__globals__
        self.values[path] = code.co_name, code.co_firstlineno
        held = {"(wrapped)": vars(function).get("__wrapped__")}
        is_own = self._is_program(names, code.co_filename)
        if is_own or (self._is_deep and str(names.get("__name__")).partition(".")[0] not in self._closed):
            held |= {**vars(function), "(defaults)": (function.__defaults__, function.__kwdefaults__)}
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
                try:
                    held[name] = cell.cell_contents
                except ValueError:  # not assigned yet
                    continue
        if is_own:
            self._globals(names)
        self._attributes(path, held)

    def _object(self, path: str, value: Any, kind: type) -> None:
        base = _base_in_c(kind)
        if is_generator(value) if base is not weakref.ProxyType else False:
            if not issubclass(kind, random.SystemRandom):
                state = as_bytes(value.get_state()) if issubclass(kind, torch.Generator) else state_of(value)
                self.values[path] = hash_text(repr(state))
            return
        if issubclass(kind, (dict, list, tuple, deque, set, frozenset)):
            self._items(path, value)
        elif base is not None:
            self._in_c(path, value, base)
        if self._enters(value, kind):
            self._attributes(path, self._held_by(value, kind), self._parts.get(id(value), ()))
        elif hasattr(kind, "__next__") and base is None and _package_of(kind) != "lmres":
            self._doubt(f"{path} is an iterator")

    def _enters(self, value: Any, kind: type) -> bool:
        package, names = _package_of(kind), getattr(sys.modules.get(str(kind.__module__)), "__dict__", {})
        if issubclass(kind, (torch.nn.Module, types.SimpleNamespace)) or kind.__name__ == "Namespace":
            return True
        if package != "lmres" and isinstance(names.get("__file__"), str) and is_program(names["__file__"]):
            return True
        if package in self._framework:
            return self._is_deep and (id(value) in self._parts or dataclasses.is_dataclass(kind))
        is_of_data = str(kind.__module__).startswith("torch.utils.data") and not hasattr(kind, "__next__")
        return self._is_deep and (is_of_data or package not in self._closed)

    def _held_by(self, value: Any, kind: type) -> dict[str, Any]:
        held: dict[str, Any] = {"(class)": kind}
        if kind not in weakref.ProxyTypes:
            held |= getattr(value, "__dict__", None) or {}
        for base in kind.__mro__:
            for name, slot in vars(base).items() if "__slots__" in vars(base) else ():
                if type(slot) is types.MemberDescriptorType and hasattr(value, name):
                    held[name] = getattr(value, name)
        if issubclass(kind, torch.nn.Module):
            is_wrapper = issubclass(kind, torch.nn.parallel.DistributedDataParallel)
            held = {k: v for k, v in held.items() if k not in _OF_EVERY_MODULE and not is_wrapper}
            held |= {**value._modules, **value._parameters, **value._buffers}
            hooks = [hook for name in _HOOKS if self._is_deep for hook in vars(value).get(name, {}).values()]
            held["(hooks)"] = foreign_hooks(hooks)
        elif issubclass(kind, torch.optim.Optimizer):
            held = {name: item for name, item in held.items() if name not in _OF_OPTIMIZERS}
        elif kind is torch.utils.data.DistributedSampler:
            del held["epoch"]  # the framework sets it
        return held

    def _in_c(self, path: str, value: Any, base: type) -> None:
        """Visit the part of an object that is no attribute."""
        origin = base.__name__ if base.__module__ == "builtins" else _package_of(base)
        if issubclass(base, (io.StringIO, io.BytesIO)):
            self.values[path] = value.closed or (value.tell(), hash_text(repr(value.getvalue())))
        elif origin == "_io":
            self.values[path] = value.closed or value.writable() or (value.seekable() and _offset_of(value))
        elif base is weakref.ref:
            self._waiting.append((f"{path}()", value()))
        elif base is contextvars.ContextVar:
            self._waiting.append((f"{path}.get()", value.get(None)))
        elif base is types.GeneratorType and value.gi_frame is None:
            self.values[path] = "ended"
        elif base is types.GeneratorType and not self._is_deep:
            if self._is_program(value.gi_frame.f_globals, value.gi_code.co_filename):
                self._attributes(path, variables_of(value.gi_frame))
        elif hasattr(base, "__next__"):
            self._doubt(f"{path} is an iterator")
        elif origin == "numpy" and base.__name__ == "ndarray":
            self._array(path, value)
        elif base is types.MappingProxyType:
            self._items(path, dict(value))
        elif base is types.SimpleNamespace or issubclass(base, BaseException):
            return
        elif origin in _BY_TEXT:
            self.values[path] = repr(value)
        elif {origin, base.__name__, _package_of(type(value))} & {*_UNCHANGING, *self._closed}:
            self.values[path] = base.__name__, self._number(value)
        else:
            try:
                with memoryview(value) as memory, memory.cast("B") as raw:
                    stride = 1 if self._has_room(len(raw)) else 1 + len(raw) // SAMPLED_ELEMENTS
                    self.values[path] = len(raw), raw.readonly or hash_bytes(raw[::stride].tobytes())
            except (TypeError, ValueError):
                self._doubt(f"{path} is a {type(value).__name__}, whose state is not visible")

    def _array(self, path: str, array: Any) -> None:
        if array.dtype.hasobject:
            self._items(path, list(array.flat[:: 1 + array.size // MAX_VALUES]))
        elif hasattr(array, "filename"):  # a mapped file is the same for the next process, and slow to read
            self.values[path] = array.shape, self._number(array)
        else:
            sample = array if self._has_room(array.nbytes) else array.flat[:: 1 + array.size // SAMPLED_ELEMENTS]
            self.values[path] = array.shape, hash_bytes(sample.tobytes())

    def _items(self, path: str, container: Any) -> None:
        """Read it as a plain container: a subclass may import a library's models when its items are read."""
        base: Any = next(each for each in (dict, list, tuple, deque, set, frozenset) if isinstance(container, each))
        count = self.values[f"{path}.len"] = base.__len__(container)

        def every(stride: int) -> list[Any]:
            if base in (list, tuple):
                return list(base.__getitem__(container, slice(None, None, stride)))
            items = dict.items(container) if base is dict else base.__iter__(container)
            return list(itertools.islice(items, 0, None, stride))

        stride = max(1, count // SAMPLED_ITEMS)
        sample = every(stride)
        if count > FEW_ITEMS and all(map(_is_flat, sample)):
            with contextlib.suppress(ValueError):  # other items are not plain
                text = marshal.dumps(sample, 2)  # this version does not depend on which objects are shared
                self.values[path] = hash_bytes(
                    marshal.dumps(every(1), 2) if self._has_room(len(text) * stride) else text
                )
                return
        for number, item in enumerate(every(1) if count <= MAX_ITEMS else sample):
            if base is dict and type(item[0]) in (str, int):
                self._waiting.append((f"{path}[{item[0]!r}]", item[1]))
            else:
                self._waiting.append((f"{path}[#{number}]", item))


class ObjectNumbers:
    """Gives each object a number that, unlike its id, no later object gets. 0: it cannot have one."""

    def __init__(self) -> None:
        self._numbers, self._count = WeakIdKeyDictionary(), itertools.count(1)

    def __call__(self, thing: Any) -> int:
        try:
            if thing not in self._numbers:
                self._numbers[thing] = next(self._count)
            return int(self._numbers[thing])
        except TypeError:
            return 0


def foreign_hooks(hooks: Iterable[Any]) -> tuple[Any, ...]:
    """Return the hooks except those of lmres, which come and go."""
    return tuple(h for h in hooks if not str(getattr(getattr(h, "func", h), "__module__", "")).startswith("lmres."))


def _is_flat(item: Any) -> bool:
    parts = item if type(item) is tuple and len(item) <= FEW_ITEMS else (item,)
    return all(part is None or type(part) in (bool, int, float, str) for part in parts)


def _package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def _offset_of(file: Any) -> Any:
    """Return how far a file is read. A text file that is iterated does not tell, so it counts as changed."""
    try:
        return file.tell()
    except OSError:
        return object()


@functools.lru_cache(maxsize=4096)
def _base_in_c(kind: type) -> type | None:
    """Return the first class of an object that is written in C, except ``object``."""
    for base in kind.__mro__[:-1]:
        if base.__flags__ & _IMMUTABLE_TYPE or type(vars(base).get("__new__")) is types.BuiltinFunctionType:
            return base
    return None


def _generators_of_process() -> list[Any]:
    """Return the generators whose states a position has."""
    functions = [random.random, *([sys.modules["numpy.random"].rand] if "numpy.random" in sys.modules else [])]
    return [torch.default_generator, *(getattr(function, "__self__", None) for function in functions)]


def _switches() -> dict[str, Any]:
    """Return the settings of torch that change results."""
    backends, modules = torch.backends, vars(torch.nn.modules.module)
    products: Any = backends.cuda.matmul
    return {
        "precision": [each.fp32_precision for each in (products, backends.cudnn.conv, backends.mkldnn.matmul)],
        "reduction": (products.allow_bf16_reduced_precision_reduction, products.allow_fp16_reduced_precision_reduction),
        "cudnn": (backends.cudnn.enabled, backends.cudnn.benchmark, backends.cudnn.deterministic),
        "attention": [getattr(backends.cuda, f"{kind}_sdp_enabled")() for kind in ("flash", "mem_efficient", "cudnn")],
        "deterministic": torch.are_deterministic_algorithms_enabled(),
        "dtype": torch.get_default_dtype(),
        "threads": torch.get_num_threads(),
        "hooks": foreign_hooks(hook for name in _HOOKS for hook in modules.get(f"_global{name}", {}).values()),
    }
