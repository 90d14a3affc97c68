"""Call a function as soon as a module has been imported, before the program can use it.

``ImportWatch`` is the first finder in ``sys.meta_path`` and lets the other finders find the module. It changes the
class of the module's loader to a subclass. So the loader looks unchanged (``find_spec``, ``inspect``, ``pickle``), and
it gets its class back as soon as the module runs.
"""

from __future__ import annotations

import sys

from lmres.adapters.runtime.log_output import say

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any


def when_imported(name: str, then: Callable[[ModuleType], None], otherwise: str) -> None:
    """Call ``then(module)`` once: now if the module is there already, else after its import. ``otherwise``: the
    consequence for the user if this fails, printed as a warning."""
    watch = ImportWatch(name, then, otherwise)
    if name not in sys.modules:
        sys.meta_path.insert(0, watch)
    elif getattr(getattr(sys.modules[name], "__spec__", None), "_initializing", False):
        watch.follow(sys.modules[name])
    else:
        then(sys.modules[name])


class ImportWatch:
    """A finder that finds nothing itself. Other import hooks may call it, and may wrap loaders in loaders."""

    def __init__(self, name: str, then: Callable[[ModuleType], None], otherwise: str) -> None:
        self._name = name
        self._then = then
        self._otherwise = otherwise
        self._observed = 0
        self._is_over = False

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if fullname != self._name or self._is_over:
            return None
        finders = list(sys.meta_path)
        here = next((i for i, finder in enumerate(finders) if finder is self), -1)
        before = self._observed
        for finder in finders[here + 1 :]:  # earlier finders have been asked, and one of them may be asking us
            find = getattr(finder, "find_spec", None)
            if find is None:
                continue
            spec: ModuleSpec | None = find(fullname, path, target)
            if spec is not None:
                self._observe(spec.loader, is_only=self._observed == before)
                return spec
        return None

    def follow(self, module: ModuleType) -> None:
        """Wait for the end of an import that has begun: Python then sets ``_initializing`` of the module's spec."""
        spec: Any = module.__spec__
        plain, watch = type(spec), self

        class Initializing(plain):  # type: ignore[misc, valid-type]
            @property
            def _initializing(self) -> bool:
                return True

            @_initializing.setter
            def _initializing(self, value: bool) -> None:
                self.__class__ = plain
                self._initializing = value
                if watch._name in sys.modules:
                    watch._imported(module)
                else:  # it has failed, and may be tried again
                    sys.meta_path.insert(0, watch)

        spec.__class__ = Initializing

    def _observe(self, loader: Any, *, is_only: bool) -> None:
        """Change the loader's class. ``is_only``: no loader inside this one is observed."""
        plain, watch = type(loader), self
        if getattr(plain, "_lmres_watch", None) is self:
            return

        class Observed(plain):  # type: ignore[misc, valid-type]
            _lmres_watch = watch

            def exec_module(self, module: ModuleType) -> None:
                self.__class__ = plain
                self.exec_module(module)
                watch._imported(module)

            def __reduce_ex__(self, protocol: Any) -> Any:
                import copyreg

                return copyreg._reconstructor, (plain, object, None), dict(self.__dict__)  # type: ignore[attr-defined]

        Observed.__name__, Observed.__qualname__ = plain.__name__, plain.__qualname__
        Observed.__module__ = plain.__module__
        try:
            loader.__class__ = Observed
            self._observed += 1
        except TypeError:
            if is_only:
                say(f"lmres: {self._otherwise}: {self._name} has an unusual loader, {plain!r}")

    def _imported(self, module: ModuleType) -> None:
        if self._is_over:
            return
        self._is_over = True
        try:
            self._then(module)
        except Exception as error:
            from lmres.system.torch_names import describe

            say(f"lmres: {self._otherwise}: {describe(error)}")
