"""Record which modules each module imports while it is loaded, in the fork server.

The graph only has to be nearly complete. If it misses an import, the next server finds the same problem again.
"""

import builtins
import importlib
import sys
from collections.abc import Callable, Iterable
from importlib.machinery import ModuleSpec
from importlib.util import resolve_name
from types import FrameType
from typing import Any


def importing_module(frame: FrameType | None) -> str:
    """Return the name of the innermost module whose body is running, or an empty string."""
    while frame is not None:
        if frame.f_code.co_name == "<module>":
            name = frame.f_globals.get("__name__")
            if type(name) is str and name in sys.modules:  # not the code of an ``exec``
                return "" if name in ("__main__", "site", "sitecustomize") else name
        frame = frame.f_back
    return ""


class ImportGraph:
    """Observes import statements and ``importlib.import_module`` while it is installed.

    Args:
        on_switch: Called before and after each module is loaded, with the module whose code has run until then. The
            name is empty if no module was being loaded.
    """

    def __init__(self, on_switch: Callable[[str], None]) -> None:
        self._on_switch = on_switch
        self._loading = [""]
        self._importers: dict[str, set[str]] = {}
        self._originals: tuple[Any, Any, Any] | None = None
        self._installed: object = None
        self._loaded_lazily: list[list[str]] = [[]]
        """For each running import statement, the modules that ``import_module`` has loaded for it."""
        self._imports: list[tuple[str, object, Iterable[str], Iterable[str]]] = []
        """The importer, the module, the names taken from it and those modules, for each import. Evaluated on demand."""

    def install(self) -> None:
        bootstrap: Any = vars(importlib)["_bootstrap"]
        original_import = builtins.__import__
        original_gcd_import = bootstrap._gcd_import
        original_load = bootstrap._load_unlocked
        self._originals = (original_import, original_gcd_import, original_load)

        def record_import(
            name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
        ) -> Any:
            loaded: list[str] = []
            self._loaded_lazily.append(loaded)
            try:
                module = original_import(name, globals, locals, fromlist, level)
            finally:
                self._loaded_lazily.pop()
            if self._originals is not None:
                imported = getattr(module, "__dict__", {}).get("__name__", name) if fromlist else name
                self._imports.append((importing_module(sys._getframe().f_back), imported, fromlist or (), loaded or ()))
            return module

        def record_gcd_import(name: str, package: str | None = None, level: int = 0) -> Any:
            module = original_gcd_import(name, package, level)
            name = resolve_name("." * level + name, package)
            self._imports.append((importing_module(sys._getframe().f_back), name, (), ()))
            self._loaded_lazily[-1].append(name)
            return module

        def record_load(spec: ModuleSpec) -> Any:
            importer = self._loading[-1]
            self._on_switch(importer)
            self._loading.append(spec.name)
            try:
                return original_load(spec)
            finally:
                self._loading.pop()
                self._on_switch(spec.name)
                if importer:  # also if the import fails, or if a compiled module has requested it
                    self._importers.setdefault(spec.name, set()).add(importer)

        bootstrap._load_unlocked = record_load
        builtins.__import__ = record_import
        bootstrap._gcd_import = record_gcd_import
        self._installed = record_import

    def uninstall(self) -> None:
        assert self._originals is not None
        bootstrap: Any = vars(importlib)["_bootstrap"]
        original_import, bootstrap._gcd_import, bootstrap._load_unlocked = self._originals
        if builtins.__import__ is self._installed:  # otherwise a module has put its own function around it
            builtins.__import__ = original_import
        self._originals = None

    def _evaluate_imports(self) -> None:
        origins: dict[str, Iterable[str]] = {}  # a package loads the modules behind a name only for the first importer
        for importer, module, fromlist, loaded in self._imports:
            members = [f"{module}.{member}" for member in fromlist]
            names = [module, *members, *(origin for member in members for origin in origins.setdefault(member, loaded))]
            for name in names:
                if importer and type(name) is str and name in sys.modules:
                    self._importers.setdefault(name, set()).add(importer)

    def dependents(self, modules: Iterable[str]) -> list[str]:
        """Return these modules, their submodules, and all modules that import any of them, directly or not."""
        self._evaluate_imports()
        children: dict[str, list[str]] = {}
        for name in list(sys.modules):
            children.setdefault(name.rpartition(".")[0], []).append(name)

        found = list(dict.fromkeys(modules))
        seen = set(found)
        for name in found:
            new = sorted({*self._importers.get(name, ()), *children.get(name, ())} - seen)
            seen.update(new)
            found += new
        return found
