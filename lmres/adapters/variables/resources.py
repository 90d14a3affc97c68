"""Recognizes *resources*: objects that stand for something outside the program's memory, and so hold no training state.

A resume leaves the new process's resources as they are. An object is a resource for one of three reasons:

1. It is a *handle*: a file, a socket, a thread, a process or a database connection, as its methods show.
2. It is a part of the process's machinery: a lock, a logger, a progress bar, a shared library, or torch's
   communicators, devices and compiled code.
3. It must be closed, and it holds a handle or a lock. An HTTP session and a tracker's run are of this kind, but an
   image or a table that merely has a ``close`` method is not.

``library_objects`` adds the objects whose own pickle shows that they only wrap a resource.
"""

import ctypes
import functools
import gc
import io
import threading
import types
from collections import deque
from collections.abc import Callable
from typing import Any

from lmres.adapters.variables.nodes import ATOMS

MAX_SEARCHED_OBJECTS = 2048
_HANDLE_METHODS = (("fileno",), ("kill", "terminate"), ("cursor", "commit"), ("madvise",))
_LOCK_METHODS = ("acquire", "release")
_CLOSING_METHODS = ("close", "__exit__", "shutdown", "release", "flush")
_MACHINERY = (
    *("lmres", "threading", "_thread", "concurrent", "multiprocessing", "_multiprocessing", "asyncio", "_asyncio"),
    *("logging", "contextlib", "_contextvars", "_queue", "cProfile", "unittest.mock", "_pytest", "coverage"),
    *("fsspec", "pyarrow._fs", "ray.actor", "ray._raylet"),  # connections to file systems and to other processes
    *("tqdm", "rich.progress", "rich.live", "rich.status", "rich.console", "triton"),
    *("torch.distributed", "torch.nn.parallel", "torch.futures", "torch.multiprocessing", "torch.utils.data._utils"),
    *("torch.cuda", "torch.cpu", "torch.backends", "torch.storage", "torch.autograd", "torch.profiler"),
    *("torch.fx", "torch.jit", "torch.export", "torch.library", "torch.utils.checkpoint"),
)
_PRIVATE_TORCH_MODULES = ("torch._", "torch.utils._")
_INTERPRETER_TYPES = (types.ModuleType, types.FrameType, types.TracebackType, types.CodeType, ctypes.CDLL)
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_NOT_SEARCHED = (type, types.FunctionType, *_INTERPRETER_TYPES)


def cached_per_class(predicate: Callable[[type], bool]) -> Callable[[type], bool]:
    return functools.lru_cache(maxsize=4096)(predicate)


def defines(cls: type, *names: str) -> bool:
    """Return whether a class has all these attributes. Unlike ``hasattr``, this runs no code of its metaclass."""
    return all(any(name in vars(base) for base in cls.__mro__) for name in names)


@cached_per_class
def is_handle(cls: type) -> bool:
    if issubclass(cls, (io.BytesIO, io.StringIO)):
        return False
    return issubclass(cls, threading.Thread) or any(defines(cls, *methods) for methods in _HANDLE_METHODS)


@cached_per_class
def is_lock(cls: type) -> bool:
    return defines(cls, *_LOCK_METHODS)


@cached_per_class
def is_closable(cls: type) -> bool:
    return any(defines(cls, name) for name in _CLOSING_METHODS)


@cached_per_class
def is_resource_class(cls: type) -> bool:
    """Return whether every instance of a class is a resource, by rule 1 or 2."""
    if is_handle(cls) or is_lock(cls) or defines(cls, "synchronize") or issubclass(cls, _INTERPRETER_TYPES):
        return True
    modules = [f"{base.__module__}." for base in cls.__mro__ if base.__name__ != "AbstractContextManager"]
    return any(module.startswith(_machinery_prefixes()) for module in modules)


@functools.cache
def _machinery_prefixes() -> tuple[str, ...]:
    return (*(f"{module}." for module in _MACHINERY), *_PRIVATE_TORCH_MODULES)


def referents(holder: Any) -> list[object]:
    """Return the objects that an object refers to. A long container is data, and counts as empty."""
    base: Any = next((base for base in _CONTAINERS if issubclass(type(holder), base)), None)
    if base is not None and base.__len__(holder) > MAX_SEARCHED_OBJECTS:
        return []
    return gc.get_referents(holder)


def holds_handle(value: object, *, or_lock: bool = False) -> bool:
    """Return whether a handle is among the objects that an object refers to, directly or through a few others."""
    found = [value]
    seen = {id(value)}
    for holder in found:  # the list grows during the iteration
        for child in referents(holder):
            cls = type(child)
            if cls in ATOMS or id(child) in seen or issubclass(cls, _NOT_SEARCHED):
                continue
            if is_handle(cls) or (or_lock and is_lock(cls)):
                return True
            seen.add(id(child))
            if len(found) < MAX_SEARCHED_OBJECTS and not is_resource_class(cls):
                found.append(child)
    return False


def owns_resource(value: object) -> bool:
    """Return whether an object is a resource by rule 3."""
    return is_closable(type(value)) and holds_handle(value, or_lock=True)
