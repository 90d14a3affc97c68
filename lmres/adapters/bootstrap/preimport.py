"""Import the modules of a program in advance, in a process from which workers are forked (``fork_server``).

An import must leave nothing behind that a new worker would not have. So each import is watched, and one with a side
effect raises ``CannotStartWarm`` with the name of the module to skip:

1. No code of the program runs early (``Warmed.find_spec``), and the user has no ``sitecustomize``.
2. An import leaves no accelerator open (``accelerator``), no child process and no thread, and draws no random numbers.
3. No import fails, because a failed import would leave half of a package behind.

The environment variables that an import reads are recorded (``EnvironWatch``). The agent decides what they mean.
"""

from __future__ import annotations

import importlib
import os
import sys
import threading
from collections.abc import Callable, Iterable
from importlib.machinery import ModuleSpec, PathFinder

from lmres.adapters.bootstrap.accelerator import DeviceCounts, driver_in_use, in_child, torch_refuses_forks
from lmres.link.modules import ALL_NAMES, OWN, Places, file_stamp, imported, variables_set

BY_PREFIX = {"tqdm.utils": "TQDM_", "networkx.utils.backends": "NETWORKX_", "fsspec.config": "FSSPEC"}
"""Modules that list all variables but use only those with this prefix. (tqdm is imported with torch wherever it is
installed.) The agent always compares variables with these prefixes."""

OURS = (
    "xxhash",
    "lmres.gemini.client.worker",
    "lmres.adapters.capture.restore",
    "lmres.adapters.capture.copy",
    "lmres.adapters.capture.fingerprint",
    "lmres.adapters.bootstrap.install",
    "lmres.adapters.bootstrap.assemble",
    "lmres.adapters.watch.install",
)
"""Modules that protection and progress recording import. They do not change torch before the worker attaches."""


class CannotStartWarm(BaseException):
    """This process cannot become a worker. ``name``: the module to skip next time; None if no skipping would help."""

    def __init__(self, reason: str, name: str | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.name = name


def _with_parents(names: Iterable[str]) -> Iterable[str]:
    """Yield each name after its packages, so that the outermost module with a side effect is found first."""
    for name in names:
        parts = name.split(".")
        for count in range(1, len(parts) + 1):
            yield ".".join(parts[:count])
    if "torch" in sys.modules:
        yield from OURS


class Warmed:
    """The imports and their side effects. While they run, it is the first finder in ``sys.meta_path``."""

    def __init__(self, places: Places) -> None:
        for name in ("sitecustomize", "usercustomize"):  # these must run before all other imports
            spec = PathFinder.find_spec(name)
            if spec is not None and not (name == "sitecustomize" and (spec.origin or "").startswith(places.library)):
                raise CannotStartWarm(f"this interpreter has its own {name} ({spec.origin})")
        self._places = places
        self._unfit: CannotStartWarm | None = None
        self._before = dict(os.environ)
        self._folder = os.getcwd()  # noqa: PTH109
        self._environ = EnvironWatch()
        self._counts = DeviceCounts()
        self.changed: dict[str, str | None] = {}

    def run(self, names: Iterable[str]) -> None:
        """Import ``names``. Raises CannotStartWarm if an import has a side effect that a worker must not have."""
        sys.meta_path.insert(0, self)
        self._environ.begin()
        state = _random_state()
        try:
            for name in _with_parents(names):
                if name in sys.modules:
                    continue
                self._import(name)
                before, state = state, _random_state()
                if any(then is not None and then != now for then, now in zip(before, state, strict=True)):
                    raise CannotStartWarm(f"import {name} draws random numbers", name)
                _check_leftovers(name)
        finally:
            self._environ.end()
            self._counts.end()
            sys.meta_path.remove(self)
        if torch_refuses_forks():
            raise CannotStartWarm("an import uses CUDA, so torch would refuse it in a forked worker")
        for name in sorted(self._before.keys() | os.environ.keys()):
            if self._before.get(name) != os.environ.get(name):
                self.changed[name] = os.environ.get(name)
        if os.getcwd() != self._folder:  # noqa: PTH109
            raise CannotStartWarm("an import changed the working directory")

    def _import(self, name: str) -> None:
        self._environ.importing = name
        try:
            importlib.import_module(name)
        except CannotStartWarm:
            raise
        except BaseException as error:
            is_absent = isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}.")
            if not is_absent and name not in OURS:  # the worker imports ours again, and reports the error
                raise CannotStartWarm(f"import {name}: {error!r}"[:500], name) from error
        if self._unfit is not None:  # the import caught our exception
            raise self._unfit

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Raise CannotStartWarm if an import would load a module of the program."""
        self._counts.divert()  # torch may be in the middle of its import
        for finder in list(sys.meta_path):
            find = getattr(finder, "find_spec", None)
            if finder is self or find is None:
                continue
            spec: ModuleSpec | None = find(fullname, path, target)
            if spec is not None:
                if not self._places.has(spec):
                    name = self._environ.importing
                    reason = f"import {name} loads {fullname} from {spec.origin}, which is part of the program"
                    self._unfit = CannotStartWarm(reason, name)
                    raise self._unfit
                return spec
        return None

    def facts(self) -> dict[str, object]:
        """Return the facts from which the agent decides whether this process can become a given worker."""
        return {
            "read": sorted(self._environ.first.keys() - {ALL_NAMES}),
            "listed": ALL_NAMES in self._environ.first,
            "by": self._environ.first,
            "set": variables_set(self._before),
            "files": self._files(),
            "tops": sorted({name.partition(".")[0] for name in imported() if not name.startswith(OWN)}),
            "modules": len(sys.modules),
        }

    def _files(self) -> dict[str, list[int]]:
        """Return the stamps of the interpreter, the site folders and each package's first file."""
        paths = {sys.executable, *self._places.site}
        for name, module in list(sys.modules.items()):
            spec = getattr(module, "__dict__", {}).get("__spec__")
            if "." not in name and spec is not None and spec.has_location and spec.origin:
                paths.add(spec.origin)
                if spec.submodule_search_locations:
                    paths.add(os.path.dirname(spec.origin))  # noqa: PTH120
        return {path: stamp for path in sorted(paths) if (stamp := file_stamp(path)) is not None}


class EnvironWatch:
    """Record which variables are read through ``os.environ``."""

    def __init__(self) -> None:
        self.importing = ""
        self.first: dict[str, str] = {}
        """For each variable the module whose import read it first. ``ALL_NAMES`` stands for a listing."""
        self._plain = {name: vars(type(os.environ))[name] for name in ("__getitem__", "__iter__", "__len__")}

    def begin(self) -> None:
        for name, function in self._plain.items():
            setattr(type(os.environ), name, self._noting(function))

    def end(self) -> None:
        for name, function in self._plain.items():
            setattr(type(os.environ), name, function)

    def _noting(self, plain: Callable[..., object]) -> Callable[..., object]:
        def call(env: object, *keys: object) -> object:
            key = keys[0] if keys else ALL_NAMES
            name = os.fsdecode(key) if isinstance(key, (str, bytes)) else repr(key)
            if name not in self.first:
                reader = sys._getframe()
                while reader.f_back and reader.f_globals.get("__name__") in (__name__, "os", "collections.abc"):
                    reader = reader.f_back
                if reader.f_globals.get("__name__") not in BY_PREFIX:
                    self.first[name] = self.importing
            return plain(env, *keys)

        return call


def _random_state() -> list[object]:
    """Return the state of the random generators of NumPy and torch; None for modules that are not imported. Python's
    own generator gets a new seed after each fork."""
    state: list[object] = [None, None]
    numpy = sys.modules.get("numpy.random.mtrand")
    if numpy is not None and hasattr(numpy, "_rand"):
        state[0] = repr(numpy._rand.get_state(legacy=False)["state"]["key"].tobytes())
    torch = sys.modules.get("torch")
    if torch is not None and hasattr(torch, "get_rng_state"):
        state[1] = torch.get_rng_state().tolist()
    return state


def _check_leftovers(name: str) -> None:
    if (use := driver_in_use()) is not None:
        raise CannotStartWarm(f"import {name} {use}", name)
    if threading.active_count() == 1 and _threads() > 1:
        in_child(lambda: 0)  # libraries that support forks end their idle threads before one: OpenBLAS does
    if threading.active_count() > 1 or _threads() > 1:
        raise CannotStartWarm(f"import {name} starts a thread", name)
    with open(f"/proc/self/task/{os.getpid()}/children") as file:
        if file.read().strip():
            raise CannotStartWarm(f"import {name} starts a process", name)


def _threads() -> int:
    """Return the number of threads, without those that a library starts again after a fork."""
    count = 0
    for thread in os.listdir("/proc/self/task"):  # noqa: PTH208
        with open(f"/proc/self/task/{thread}/comm") as file:
            count += file.read() != "jemalloc_bg_thd\n"
    return count
