"""Finds the training state in the globals of the packages that the program imports.

The globals of a package also hold its caches, registries and connections, which belong to one process. So a global
becomes a root of the object graph only on evidence, and then stays one:

1. The program has passed its value, or an equal copy of it, to a user checkpoint, and it is not known to be constant.
2. It has changed since the setup, holds nothing but data, and belongs to a small package. A framework has too many
   globals to check for each snapshot, and keeps its training state in objects.
"""

from __future__ import annotations

import os
import sys
import time
import types
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any

import torch

from lmres.adapters.capture.nested import MISSING, items_of
from lmres.adapters.runtime.call_stack import is_user_module
from lmres.adapters.variables import scopes, views
from lmres.adapters.variables.full_checks import ALLOWANCE_S, INTERVAL_FACTOR, full_digest
from lmres.adapters.variables.library_objects import is_plain_data
from lmres.adapters.variables.names import is_walked
from lmres.adapters.variables.nodes import ATOMS, Graph, Kind, is_node
from lmres.adapters.variables.opaque import is_opaque, is_queue
from lmres.adapters.variables.scopes import Scope
from lmres.adapters.variables.walk import MAX_SHORT_LENGTH, reachable_view

MAX_PACKAGE_MODULES = 24
"""A package with more imported modules than this is a framework."""
MAX_DIGEST_S = 0.1
"""A global that takes longer to hash is not watched, unless it has grown to that size during training."""
_CODE_TYPES = (type, types.FunctionType, types.BuiltinFunctionType, types.ModuleType)
_CONTAINERS = (dict, list, tuple, deque, set)
_PROCESS_KINDS = (Kind.UNKNOWN, Kind.HIDDEN, Kind.FILE, Kind.PASS, Kind.GENERATOR)
_STDERR_FD = 2
_MAX_SAVED_OBJECTS = 1 << 14
_Global = tuple[str, str]
"""The names of a module and of one of its globals."""


class PackageState:
    """Watches the globals of the program's packages, and adds those with training state to the scopes."""

    def __init__(self) -> None:
        self._modules: list[str] = []
        self._watched: dict[str, dict[str, object]] = {}
        """The signature of each global that has not changed, by module and name."""
        self._ignored: set[_Global] = set()
        self._outlines: dict[_Global, object] = {}
        """A summary of each container in the globals at the end of the setup, also for frameworks."""
        self._next_search_s = 0.0

    def watch(self, program: Mapping[str, Scope]) -> None:
        """Record the current globals of the packages that the user's code in these scopes refers to."""
        packages = _imported_packages(program)
        captured = {id(scope.names) for scope in program.values() if scope.only is None}
        modules = defaultdict(list)
        for name, imported in list(sys.modules.items()):
            package = name.partition(".")[0]
            if package in packages and type(imported) is types.ModuleType and id(vars(imported)) not in captured:
                modules[package].append(name)

        self._modules = [name for names in modules.values() for name in names if is_walked(name)]
        self._outlines = {
            (module, name): _outline(value)
            for module in self._modules
            for name, value in list(vars(sys.modules[module]).items())
            if type(value) in _CONTAINERS and not name.startswith("__")
        }
        self._ignored = set()
        self._watched = {
            name: self._signatures(name)
            for name in self._modules
            if len(modules[name.partition(".")[0]]) <= MAX_PACKAGE_MODULES
        }
        for module, signatures in self._watched.items():
            self._ignored.update((module, name) for name, signature in signatures.items() if signature is MISSING)

    def _signatures(self, module: str) -> dict[str, object]:
        captured = scopes.package_globals.get(module, ())
        return {
            name: _signature(value)
            for name, value in _variables(module)
            if name not in captured and (module, name) not in self._ignored
        }

    def capture_changes(self) -> None:
        """Add the globals that training has changed to the scopes. Call this before the walk for a snapshot."""
        for module, name in self.find_changes():
            scopes.package_globals.setdefault(module, set()).add(name)

    def find_changes(self) -> list[_Global]:
        """Return the globals with training state that have changed since the last call, or since ``watch``."""
        found = []
        for module, before in self._watched.items():
            now = self._signatures(module)
            self._watched[module] = now
            changed_names = {name for name, signature in now.items() if signature != before.get(name)}
            if not changed_names:
                continue
            changed = {name: value for name, value in _variables(module) if name in changed_names}
            resources = {name for name, value in changed.items() if not _is_data(value)}
            self._ignored.update((module, name) for name in resources)
            for name, value in changed.items():
                is_flag_of_resource = bool(resources) and type(value) is bool
                if name not in resources and not is_flag_of_resource and not _is_handle(value, before.get(name)):
                    found.append((module, name))
        return found

    def on_save(self, saved: Iterable[Any]) -> None:
        """Add the globals to the scopes that are among the objects of a user checkpoint, or are equal to one."""
        if time.monotonic() < self._next_search_s:
            return
        start_s = time.thread_time()
        by_size = defaultdict(list)
        for value in saved:
            by_size[_size(value)].append(value)

        for module in self._modules:
            for name, value in _variables(module):
                if not self._may_be_missed(module, name, value):
                    continue
                size = _size(value)
                is_saved = any(other is value or (size and _is_copy(other, value)) for other in by_size.get(size, ()))
                if is_saved and views.to_node(value).kind not in (Kind.INERT, Kind.VALUE):
                    scopes.package_globals.setdefault(module, set()).add(name)
        cost_s = time.thread_time() - start_s
        if cost_s > ALLOWANCE_S:
            self._next_search_s = time.monotonic() + INTERVAL_FACTOR * cost_s

    def _may_be_missed(self, module: str, name: str, value: object) -> bool:
        """Return whether a global is neither captured nor watched, although it may have changed."""
        is_watched = module in self._watched and (module, name) not in self._ignored
        if is_watched or type(value) in ATOMS or name in scopes.package_globals.get(module, ()):
            return False
        return type(value) not in _CONTAINERS or _outline(value) != self._outlines.get((module, name))


def saved_objects(contents: Iterable[object]) -> list[Any]:
    """Return the objects in the arguments of a save. Long sequences are not entered, and no program code runs."""
    found: list[Any] = [value for value in contents if type(value) not in ATOMS]
    seen = set(map(id, found))
    for value in found:  # the list grows during the iteration
        children: Iterable[object] = ()
        if issubclass(type(value), dict):
            children = dict.values(value) if dict.__len__(value) <= _MAX_SAVED_OBJECTS else ()
        elif type(value) in _CONTAINERS:
            children = value if len(value) <= MAX_SHORT_LENGTH else ()
        elif not issubclass(type(value), (torch.Tensor, *_CODE_TYPES)) and is_walked(str(type(value).__module__)):
            children = views.to_node(value).values
        for child in children:
            if type(child) not in ATOMS and id(child) not in seen and len(found) < _MAX_SAVED_OBJECTS:
                seen.add(id(child))
                found.append(child)
    return found


def adopt(graph: Graph) -> list[object]:
    """Add the globals that a snapshot holds to the scopes. Return their current values, to be filled in place."""
    live = []
    for module, names in captured_globals(graph).items():
        scopes.package_globals.setdefault(module, set()).update(names)
        live += [value for name, value in _variables(module) if name in names]
    return live


def captured_globals(graph: Graph) -> dict[str, set[str]]:
    """Return the names of the packages' globals in a graph, by module."""
    return {
        root.removesuffix(scopes.PACKAGE_SUFFIX): set(graph[part[0]].names)
        for root, part in graph[0].parts().items()
        if root.endswith(scopes.PACKAGE_SUFFIX) and is_node(part)
    }


def _imported_packages(program: Mapping[str, Scope]) -> set[str]:
    """Return the top-level packages of the modules, functions, classes and objects in the user's variables."""
    modules = set()
    for name, scope in program.items():
        if not is_user_module(name.partition(":")[0]):
            continue
        for value in scope.variables().values():
            if issubclass(type(value), types.ModuleType):
                modules.add(str(vars(value).get("__name__")))
            elif type(value) is types.FunctionType or issubclass(type(value), type):
                modules.add(str(value.__module__))
            else:
                modules.add(str(type(value).__module__))
    packages = {module.partition(".")[0] for module in modules}
    return packages - sys.stdlib_module_names - {"torch", "__main__"}


def _variables(module: str) -> list[tuple[str, Any]]:
    """Return a module's globals, except for its definitions and imports."""
    namespace = getattr(sys.modules.get(module), "__dict__", {})
    return [
        (name, value)
        for name, value in Scope(None, namespace).variables().items()
        if not issubclass(type(value), _CODE_TYPES)
    ]


def _signature(value: object) -> object:
    """Return a value that differs after a change, or ``MISSING`` if the object cannot be watched."""
    if type(value) in ATOMS:
        return repr(value)
    digest = full_digest(value, _is_model_or_optimizer, time.thread_time() + MAX_DIGEST_S)
    return MISSING if digest is None else digest


def _is_model_or_optimizer(value: object) -> bool:
    return issubclass(type(value), (torch.nn.Module, torch.optim.Optimizer))


def _is_data(value: object) -> bool:
    """Return whether a value is free of registered code, and of objects that only one process can use."""
    if type(value) in ATOMS:
        return True
    if views.to_node(value).kind is Kind.INERT:
        return False
    for obj, node in reachable_view(value):
        if node.kind in _PROCESS_KINDS or is_opaque(node) or is_queue(node) or _is_model_or_optimizer(obj):
            return False
        if node.kind is Kind.PICKLED and not is_plain_data(obj):
            return False
        if node.kind is Kind.OBJECT and hasattr(type(obj), "__del__"):
            return False
        for item in (*(node.keys or ()), *node.items) if issubclass(type(obj), _CONTAINERS) else ():
            if type(item) not in ATOMS and (callable(item) or views.to_node(item).kind is Kind.INERT):
                return False
    return True


def _is_handle(value: object, old_signature: object) -> bool:
    """Return whether a number appears to be this process's id, or a file descriptor that was just opened."""
    if type(value) is not int:
        return False
    was_unset = old_signature in (None, "None", "-1")
    is_descriptor = value > _STDERR_FD and os.path.lexists(f"/proc/self/fd/{value}")
    return value == os.getpid() or (was_unset and is_descriptor)


def _outline(container: Any) -> object:
    """Summarize a container by its length and its first items."""
    items = islice(items_of(container), MAX_SHORT_LENGTH)
    return len(container), [item if type(item) in ATOMS else (id(item), _size(item)) for item in items]


def _size(value: Any) -> int:
    """Return the number of items of a container, a tensor or an array, and 0 for other objects."""
    if type(value) is torch.Tensor:
        return int(value.numel())
    if type(value).__name__ == "ndarray":
        return int(value.size)
    base: Any = next((base for base in _CONTAINERS if issubclass(type(value), base)), None)
    return 0 if base is None else int(base.__len__(value))


def _is_copy(saved: Any, value: Any) -> bool:
    """Return whether a saved object has the contents of a global. It may be another kind of container."""
    if issubclass(type(saved), _CONTAINERS) != issubclass(type(value), _CONTAINERS):
        return False
    if issubclass(type(value), _CONTAINERS):
        saved, value = (list(islice(items_of(each), MAX_SHORT_LENGTH)) for each in (saved, value))
    deadline_s = time.thread_time() + MAX_DIGEST_S
    digest = full_digest(value, deadline_s=deadline_s)
    return digest is not None and digest == full_digest(saved, deadline_s=deadline_s)
