"""Post-import hooks, which run after a module is imported and before the program can use it.

A single ``ImportWatcher`` at the front of ``sys.meta_path`` serves all modules. It lets the other finders locate a
module, and then swaps the class of the module's loader for a subclass. The loader therefore looks unchanged to
``find_spec``, ``inspect`` and ``pickle``. Its original class is restored as soon as the module starts executing.
"""

from __future__ import annotations

import sys

from lmres.system.log_output import write_log_line

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

LARGE_MODULES = ("torch", "torch._dynamo")


def when_imported(name: str, callback: Callable[[ModuleType], None], failure_warning: str) -> None:
    """Call ``callback`` once after a module is imported, or immediately if the import has already finished.

    Args:
        name: The full name of the module.
        callback: Called with the module.
        failure_warning: The consequence for the user. It is logged if the import cannot be hooked, or if a deferred
            callback raises.
    """
    module = sys.modules.get(name)
    if module is not None and not _is_initializing(module):
        callback(module)
        return
    _WATCHER.callbacks.setdefault(name, []).append((callback, failure_warning))
    prepend_finder(_WATCHER)
    if module is not None:
        _WATCHER.hook_running_import(name, module)


def prepend_finder(finder: Any) -> None:
    """Insert a finder at the front of ``sys.meta_path``, or move it there."""
    sys.meta_path[:] = [finder, *(other for other in sys.meta_path if other is not finder)]


def remove_finder(finder: Any) -> None:
    sys.meta_path.remove(finder)


def _import_context(name: str) -> AbstractContextManager[None]:
    """Pause the garbage collector for ``LARGE_MODULES``. The time that this saves pays for lmres's own imports."""
    from contextlib import nullcontext

    from lmres.system.collector import importing_for_program

    return importing_for_program() if name in LARGE_MODULES else nullcontext()


def _is_initializing(module: ModuleType | None) -> bool:
    return bool(getattr(getattr(module, "__spec__", None), "_initializing", False))


class ImportWatcher:
    """A meta path finder that delegates to the other finders and hooks the loaders of watched modules.

    Other import hooks may call this finder, and may wrap the returned loader in another loader.

    Attributes:
        callbacks: The pending callbacks and their failure warnings, by module name.
    """

    def __init__(self) -> None:
        self.callbacks: dict[str, list[tuple[Callable[[ModuleType], None], str]]] = {}
        self._num_hooked = 0

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        package = fullname.rpartition(".")[0]
        if package in self.callbacks:
            module = sys.modules.get(package)
            if _is_initializing(module):  # another finder bypassed this watcher
                self.hook_running_import(package, module)
        if fullname not in self.callbacks:
            return None

        finders = list(sys.meta_path)
        own_index = next((i for i, finder in enumerate(finders) if finder is self), -1)
        hooked_before = self._num_hooked
        # Earlier finders were already consulted, and one of them may be the caller.
        for finder in finders[own_index + 1 :]:
            find_spec = getattr(finder, "find_spec", None)
            if find_spec is None:
                continue
            spec: ModuleSpec | None = find_spec(fullname, path, target)
            if spec is not None:
                self._hook_loader(fullname, spec.loader, is_innermost=self._num_hooked == hooked_before)
                return spec
        return None

    def hook_running_import(self, name: str, module: Any) -> None:
        """Run a module's callbacks when its import, which is already in progress, finishes.

        Python marks the end of an import by assigning ``_initializing`` on the module's spec.
        """
        spec: Any = module.__spec__
        spec_class = type(spec)
        watch = self
        if hasattr(spec_class, "_lmres_watch"):
            return

        class Initializing(spec_class):  # type: ignore[misc, valid-type]
            _lmres_watch = name

            @property
            def _initializing(self) -> bool:
                return True

            @_initializing.setter
            def _initializing(self, value: bool) -> None:
                self.__class__ = spec_class
                self._initializing = value
                if name in sys.modules:  # otherwise the import failed, and may be retried
                    watch._run_callbacks(name, module)

        spec.__class__ = Initializing

    def _hook_loader(self, name: str, loader: Any, *, is_innermost: bool) -> None:
        """Make a loader run the callbacks after it executes the module.

        Args:
            name: The full name of the module.
            loader: The loader from the module's spec.
            is_innermost: Whether no loader inside ``loader`` is already hooked. Only then is a failure logged.
        """
        loader_class = type(loader)
        watch = self
        if getattr(loader_class, "_lmres_watch", None) == name:
            return

        instance_exec_module = getattr(loader, "__dict__", {}).get("exec_module")
        if instance_exec_module is not None:  # an instance attribute would shadow the subclass's method

            def exec_module(module: ModuleType) -> None:
                instance_exec_module(module)
                watch._run_callbacks(name, module)

            loader.exec_module = exec_module
            return

        class ObservedLoader(loader_class):  # type: ignore[misc, valid-type]
            _lmres_watch = name

            def exec_module(self, module: ModuleType) -> None:
                self.__class__ = loader_class
                # Bypass the instance attribute, which another hook may have set to a wrapper of this method.
                with _import_context(name):
                    loader_class.exec_module(self, module)
                    watch._run_callbacks(name, module)

            def __reduce_ex__(self, protocol: object) -> tuple[object, ...]:
                import copyreg

                return copyreg._reconstructor, (loader_class, object, None), dict(self.__dict__)  # type: ignore[attr-defined]

        ObservedLoader.__name__ = loader_class.__name__
        ObservedLoader.__qualname__ = loader_class.__qualname__
        ObservedLoader.__module__ = loader_class.__module__
        try:
            loader.__class__ = ObservedLoader
            self._num_hooked += 1
        except TypeError:
            if is_innermost:
                for _, consequence in self.callbacks.get(name, ()):
                    write_log_line(
                        f"lmres: {consequence}: cannot hook the import of {name} (unsupported loader {loader_class!r})"
                    )

    def _run_callbacks(self, name: str, module: ModuleType) -> None:
        for callback, consequence in self.callbacks.pop(name, ()):
            try:
                callback(module)
            except Exception as error:
                from lmres.system.torch_support import explain_error

                write_log_line(f"lmres: {consequence}: {explain_error(error)}")


_WATCHER = ImportWatcher()
