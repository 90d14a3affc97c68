"""Call a function as soon as a module has been imported, before the program can use it.

One ``ImportWatch`` serves all modules. It is the first finder in ``sys.meta_path`` and lets the other finders find
the module. It changes the class of the module's loader to a subclass. So the loader looks unchanged (``find_spec``,
``inspect``, ``pickle``), and it gets its class back as soon as the module runs.
"""

from __future__ import annotations

import sys

from lmres.system.log_output import say

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any


def when_imported(name: str, then: Callable[[ModuleType], None], otherwise: str) -> None:
    """Call ``then(module)`` once: now if the module is there already, else after its import. ``otherwise``: the
    consequence for the user if this fails, printed as a warning."""
    module = sys.modules.get(name)
    if module is not None and not _is_begun(module):
        then(module)
        return
    _WATCH.waiting.setdefault(name, []).append((then, otherwise))
    put_first(_WATCH)
    if module is not None:
        _WATCH.follow(name, module)


def put_first(finder: Any) -> None:
    sys.meta_path[:] = [finder, *(each for each in sys.meta_path if each is not finder)]


def take_out(finder: Any) -> None:
    sys.meta_path.remove(finder)


def _is_begun(module: ModuleType | None) -> bool:
    return bool(getattr(getattr(module, "__spec__", None), "_initializing", False))


class ImportWatch:
    """A finder that finds nothing itself. Other import hooks may call it, and may wrap loaders in loaders."""

    def __init__(self) -> None:
        self.waiting: dict[str, list[tuple[Callable[[ModuleType], None], str]]] = {}
        self._observed = 0

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        package = fullname.rpartition(".")[0]
        if package in self.waiting and _is_begun(module := sys.modules.get(package)):  # a finder has passed us by
            self.follow(package, module)
        if fullname not in self.waiting:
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
                self._observe(fullname, spec.loader, is_only=self._observed == before)
                return spec
        return None

    def follow(self, name: str, module: Any) -> None:
        """Wait for the end of an import that has begun: Python then sets ``_initializing`` of the module's spec."""
        spec: Any = module.__spec__
        plain = type(spec)
        watch = self
        if hasattr(plain, "_lmres_watch"):
            return

        class Initializing(plain):  # type: ignore[misc, valid-type]
            _lmres_watch = name

            @property
            def _initializing(self) -> bool:
                return True

            @_initializing.setter
            def _initializing(self, value: bool) -> None:
                self.__class__ = plain
                self._initializing = value
                if name in sys.modules:  # else it has failed, and may be tried again
                    watch._imported(name, module)

        spec.__class__ = Initializing

    def _observe(self, name: str, loader: Any, *, is_only: bool) -> None:
        """Change the loader's class. ``is_only``: no loader inside this one is observed."""
        plain = type(loader)
        watch = self
        if getattr(plain, "_lmres_watch", None) == name:
            return
        if (theirs := getattr(loader, "__dict__", {}).get("exec_module")) is not None:  # it would hide our method

            def exec_module(module: ModuleType) -> None:
                theirs(module)
                watch._imported(name, module)

            loader.exec_module = exec_module
            return

        class ObservedLoader(plain):  # type: ignore[misc, valid-type]
            _lmres_watch = name

            def exec_module(self, module: ModuleType) -> None:
                self.__class__ = plain
                plain.exec_module(self, module)  # not the instance's, which another hook may have set around this
                watch._imported(name, module)

            def __reduce_ex__(self, protocol: object) -> tuple[object, ...]:
                import copyreg

                return copyreg._reconstructor, (plain, object, None), dict(self.__dict__)  # type: ignore[attr-defined]

        ObservedLoader.__name__ = plain.__name__
        ObservedLoader.__qualname__ = plain.__qualname__
        ObservedLoader.__module__ = plain.__module__
        try:
            loader.__class__ = ObservedLoader
            self._observed += 1
        except TypeError:
            for _, otherwise in self.waiting.get(name, ()) if is_only else ():
                say(f"lmres: {otherwise}: {name} has an unusual loader, {plain!r}")

    def _imported(self, name: str, module: ModuleType) -> None:
        for then, otherwise in self.waiting.pop(name, ()):
            try:
                then(module)
            except Exception as error:
                from lmres.system.torch_names import describe

                say(f"lmres: {otherwise}: {describe(error)}")


_WATCH = ImportWatch()
