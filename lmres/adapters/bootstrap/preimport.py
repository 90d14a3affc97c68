"""Import a program's dependencies ahead of time in the fork server (``fork_server``).

A forked worker must be indistinguishable from a cold worker. Each import is therefore checked against these rules:

1. No code of the program runs early (``Preimporter.find_spec``), and the user has no ``sitecustomize``.
2. An import leaves no open accelerator, child process or thread behind, and draws no random numbers.
3. No import fails, because that would leave a partially imported package behind.

``TaskTracker`` records which module starts a thread or process, and ``EnvReadTracker`` the environment variables that
each module reads. The imports then continue, and the agent evaluates both. ``ImportGraph`` tells which other modules
need such a module, so that the next server skips all of them. Any other violation raises ``CannotStartWarm`` at once.

If the program sets a variable between two imports, the variable is *preset* here at the same position. A worker starts
without the variable and sets it itself, which ``fork_server`` verifies.

A process that is forked after the GPU driver was initialized cannot use a GPU. ``torch.cuda.is_available()`` and native
libraries can call ``cuInit`` without affecting ``is_initialized()``, so the driver and the kernel are queried directly.
Many packages only check at import time whether a GPU exists, and ``DeviceCountProxy`` answers that from a short-lived
child process. A package that needs more, such as the compute capability, is imported by each worker.
"""

import contextlib
import ctypes
import importlib
import os
import sys
import time
from collections.abc import Callable, Iterable
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

from lmres.adapters.bootstrap.import_graph import ImportGraph, importing_module
from lmres.link.modules import (
    ALL_VARIABLES,
    ENV_ENTRY_PREFIX,
    LOAD_TIME_ENV_PREFIXES,
    USER_MODULE_PREFIX,
    ImportOrderRecorder,
    InstallLocations,
    env_name_of,
    file_stamp,
    list_imported_modules,
    without_value,
)
from lmres.system.warning_filters import ignore_warnings

ENV_LISTING_MODULES = ("tqdm.utils", "networkx.utils.backends", "fsspec.config", "platform")
"""Modules whose reads of the environment are not recorded.

They list all variables, but only use some that match ``LOAD_TIME_ENV_PREFIXES``, or pass them to the ``file`` command.
"""

RANK_READERS: dict[str, Callable[[Any], int]] = {
    "lightning.fabric.utilities.rank_zero": lambda module: module._get_rank() or 0,
    "lightning_fabric.utilities.rank_zero": lambda module: module._get_rank() or 0,
    "torchmetrics.utilities.prints": lambda _: int(os.environ.get("LOCAL_RANK", "0")),
}
"""Modules that read the rank at import only to set ``rank_zero_only.rank``, and how each worker recomputes it."""
LMRES_MODULES = (
    "xxhash",
    "lmres.gemini.client.worker",
    "lmres.adapters.capture.restore",
    "lmres.adapters.capture.copy",
    "lmres.adapters.capture.fingerprint",
    "lmres.adapters.bootstrap.install",
    "lmres.adapters.bootstrap.assemble",
    "lmres.adapters.detectors.watch.install",
)
"""Modules that protection and progress recording import. They do not change torch before the worker attaches."""
DEVICE_PATH_PREFIXES = (
    "/dev/nvidia",
    "/dev/dxg",
    "/dev/kfd",
    "/dev/dri",
    "/dev/accel",
    "/dev/davinci",
    "/dev/infiniband",
    "/dev/hl",
)
_TASK_EXIT_TIMEOUT_S = 0.5
"""How long a thread or child process may outlive the import that started it. A joined thread needs a moment to exit."""
_CHILD_FAILED = 255
"""The exit code of a child of ``_run_in_child`` that has no result."""
_DRIVER_UNINITIALIZED_CODES = (3, 34)  # CUDA_ERROR_NOT_INITIALIZED, CUDA_ERROR_STUB_LIBRARY
_DEVICE_COUNT_FUNCTIONS = (("torch._C", "_cuda_getDeviceCount"), ("torch.cuda", "_device_count_nvml"))
"""The functions behind ``is_available`` and ``device_count``, which stay unpatched because packages hold references."""
_VISIBLE_DEVICES_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


class CannotStartWarm(BaseException):
    """Raised when workers cannot safely be forked from this process.

    Attributes:
        reason: A description of the problem.
        name: The module that the next fork server should skip, or None if skipping a module would not help.
    """

    def __init__(self, reason: str, name: str | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.name = name


def _with_parents(names: Iterable[str]) -> Iterable[str]:
    """Yield each module name after its parent packages, and finally ``LMRES_MODULES`` if torch is imported.

    This order attributes a side effect to the outermost module that causes it.
    """
    for name in names:
        parts = [name] if name.startswith(ENV_ENTRY_PREFIX) else name.split(".")
        for count in range(1, len(parts) + 1):
            yield ".".join(parts[:count])
    if "torch" in sys.modules:
        yield from LMRES_MODULES


class Preimporter:
    """Imports modules and checks them for side effects. During imports, it is the first finder in ``sys.meta_path``.

    Args:
        install_paths: Tells installed modules from those of the program.
        on_read: Called with the name of each environment variable at its first read.
        on_task: Called with a description whenever a module is found to leave a thread or process behind.
    """

    def __init__(
        self, install_paths: InstallLocations, on_read: Callable[[str], None], on_task: Callable[[str], None]
    ) -> None:
        for name in ("sitecustomize", "usercustomize"):  # these must run before all other imports
            spec = PathFinder.find_spec(name)
            if spec is None:
                continue
            ships_with_python = name == "sitecustomize" and (spec.origin or "").startswith(
                install_paths.stdlib_prefixes
            )
            if not ships_with_python:
                raise CannotStartWarm(f"this interpreter has its own {name} ({spec.origin})")

        self._install_paths = install_paths
        self._error: CannotStartWarm | None = None
        self._order = ImportOrderRecorder()
        self._working_dir = os.getcwd()  # noqa: PTH109
        self._environ = EnvReadTracker(on_read)
        self.tasks = TaskTracker(on_task)
        self.graph = ImportGraph(self.tasks.on_switch)
        self._device_counts = DeviceCountProxy()
        self.changed_variables: dict[str, str | None] = {}
        """The environment variables that the imports have changed. None marks a deleted variable."""
        self._preset_variables: list[tuple[int, str, str | None]] = []
        self._lookup_positions: dict[str, int] = {}
        self.import_positions: dict[str, int] = {}
        """For each loaded third-party module, the number of variables that were preset before its import."""

    def import_modules(self, names: Iterable[str]) -> None:
        """Import ``names``. Raises CannotStartWarm if an import has a side effect that a worker must not have."""
        sys.meta_path.insert(0, self)
        self._environ.install()
        self.graph.install()
        rng_state = _random_state()
        try:
            for name in _with_parents(names):
                if name.startswith(ENV_ENTRY_PREFIX):
                    self._preset_variable(name)
                    continue
                if name in sys.modules:
                    continue

                self._import(name)
                previous_rng_state = rng_state
                rng_state = _random_state()
                if any(old is not None and old != new for old, new in zip(previous_rng_state, rng_state, strict=True)):
                    raise CannotStartWarm(f"import {name} draws random numbers", name)
                if (driver_use := _describe_driver_use()) is not None:
                    raise CannotStartWarm(f"import {name} {driver_use}", name)
                self.tasks.check(name)
        finally:
            self.graph.uninstall()
            self._environ.uninstall()
            self._device_counts.uninstall()
            sys.meta_path.remove(self)

        # A missing optional package is looked up again and again, so its position says nothing about the program.
        self.import_positions = {name: count for name, count in self._lookup_positions.items() if name in sys.modules}
        is_bad_fork = getattr(sys.modules.get("torch.cuda"), "_is_in_bad_fork", None)
        can_fork = not self.tasks.starters
        if is_bad_fork is not None and can_fork and _run_in_child(is_bad_fork) != 0:  # only a forked child can tell
            raise CannotStartWarm("an import uses CUDA, which torch cannot re-initialize in a forked worker")
        if os.getcwd() != self._working_dir:  # noqa: PTH109
            raise CannotStartWarm("an import changed the working directory")

    def _preset_variable(self, entry: str) -> None:
        """Set or delete an environment variable as the program does at this position in its import order."""
        name = env_name_of(entry)
        _, separator, hex_value = entry.partition(":")
        self._environ.rank_variables.discard(name)
        if not separator or name in self.changed_variables:
            return

        if entry.endswith("=:"):
            value = None
            if self._environ.peek(name) is not None:
                del os.environ[name]
        else:
            value = os.fsdecode(bytes.fromhex(hex_value))
            os.environ[name] = value
        self._preset_variables.append((len(self._preset_variables), name, value))
        self._environ.position = len(self._preset_variables)
        self._order.record_env_changes()

    def expected_variables(self) -> list[tuple[int, str, str | None]]:
        """Return the position, name and value of each preset environment variable that the imports depend on."""
        return [
            (index, name, value)
            for index, name, value in self._preset_variables
            if self._environ.last_read_positions.get(name, 0) > index or name.startswith(LOAD_TIME_ENV_PREFIXES)
        ]

    def _import(self, name: str) -> None:
        """Import one module and record the environment variables that it changes. A missing module is ignored."""
        self._environ.current_import = name
        entry_count = len(self._order.entries)
        try:
            importlib.import_module(name)
        except CannotStartWarm:
            raise
        except BaseException as error:
            is_absent = isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}.")
            if not is_absent and name not in LMRES_MODULES:  # the worker retries lmres modules and reports the error
                raise CannotStartWarm(f"import {name}: {error!r}"[:500], name) from error
        if self._error is not None:  # the imported code swallowed the exception from ``find_spec``
            raise self._error

        self._order.record_env_changes()
        new_entries = list(self._order.entries.values())[entry_count:]
        for variable in map(env_name_of, new_entries):
            # A warm worker would keep the program's value instead of the value that the import sets.
            if any(variable == preset_name for _, preset_name, _ in self._preset_variables):
                raise CannotStartWarm(f"import {name} changes {variable}, which the program sets", name)
            self.changed_variables[variable] = self._environ.peek(variable)

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Find a module through the other finders, and raise ``CannotStartWarm`` if it is part of the program."""
        self._device_counts.install()  # torch may be in the middle of its import
        self._order.record_env_changes()
        package, _, _ = fullname.partition(".")
        if package not in sys.stdlib_module_names and self._environ.current_import not in LMRES_MODULES:
            self._lookup_positions[fullname] = len(self._preset_variables)

        for finder in list(sys.meta_path):
            find = getattr(finder, "find_spec", None)
            if finder is self or find is None:
                continue
            spec: ModuleSpec | None = find(fullname, path, target)
            if spec is not None:
                if not self._install_paths.is_installed(spec):
                    name = self._environ.current_import
                    reason = f"import {name} loads {fullname} from {spec.origin}, which is part of the program"
                    self._error = CannotStartWarm(reason, name)
                    raise self._error
                return spec
        return None

    def summary(self) -> dict[str, object]:
        """Describe the variables, files and packages that the imports depend on.

        The agent uses this to decide whether a given worker can be forked from this process.
        """
        paths = {sys.executable, *self._install_paths.site_dirs}  # the loop adds each top-level module
        for name, module in list(sys.modules.items()):
            spec = getattr(module, "__dict__", {}).get("__spec__")
            if "." not in name and spec is not None and spec.has_location and spec.origin:
                paths.add(spec.origin)
                if spec.submodule_search_locations:
                    paths.add(os.path.dirname(spec.origin))  # noqa: PTH120

        stamps = {path: file_stamp(path) for path in sorted(paths)}
        assignments = [without_value(entry) for entry in self._order.entries.values()]
        return {
            "readers": {variable: list(modules) for variable, modules in self._environ.readers.items()},
            "starters": self.tasks.starters,
            "set": assignments,
            "set_by_imports": [entry for entry in assignments if env_name_of(entry) in self.changed_variables],
            "files": {path: stamp for path, stamp in stamps.items() if stamp is not None},
            "tops": sorted(
                {name.partition(".")[0] for name in list_imported_modules() if not name.startswith(USER_MODULE_PREFIX)}
            ),
            "modules": len(sys.modules),
        }


class EnvReadTracker:
    """Records which environment variables are read through ``os.environ``, and by which import.

    Args:
        on_read: Called with the name of each variable at its first read.
    """

    def __init__(self, on_read: Callable[[str], None] = lambda _: None) -> None:
        self.current_import = ""
        self.readers: dict[str, dict[str, None]] = {}
        """The modules whose own code has led to a read, by variable. ``ALL_VARIABLES`` means that all were listed."""
        self.position = 0
        """The number of variables that have been preset so far."""
        self.last_read_positions: dict[str, int] = {}
        self._on_read = on_read
        self.rank_variables = {"RANK", "LOCAL_RANK"}
        """The rank variables that come from the launcher and that the program does not overwrite."""
        self._originals = {name: vars(type(os.environ))[name] for name in ("__getitem__", "__iter__", "__len__")}

    def install(self) -> None:
        for name, function in self._originals.items():
            setattr(type(os.environ), name, self._wrap(function))

    def uninstall(self) -> None:
        for name, function in self._originals.items():
            setattr(type(os.environ), name, function)

    def peek(self, name: str) -> str | None:
        """Return the value of an environment variable without recording the read."""
        value = vars(os.environ)["_data"].get(os.fsencode(name))
        return None if value is None else os.fsdecode(value)

    def _wrap(self, original: Callable[..., object]) -> Callable[..., object]:
        def wrapper(env: object, *keys: object) -> object:
            key = keys[0] if keys else ALL_VARIABLES
            name = os.fsdecode(key) if isinstance(key, (str, bytes)) else repr(key)
            reader = sys._getframe()
            while reader.f_back and reader.f_globals.get("__name__") in (__name__, "os", "collections.abc"):
                reader = reader.f_back
            module = reader.f_globals.get("__name__")
            if module not in ENV_LISTING_MODULES and not (module in RANK_READERS and name in self.rank_variables):
                if name not in self.readers:
                    self._on_read(name)
                self.last_read_positions[name] = self.position
                self.readers.setdefault(name, {})[importing_module(reader) or self.current_import] = None
            return original(env, *keys)

        return wrapper


def _random_state() -> list[object]:
    """Return the RNG states of NumPy and torch, with None for a library that is not imported.

    Python's ``random`` module is left out, because it is reseeded after every fork.
    """
    numpy_state = None
    numpy = sys.modules.get("numpy.random.mtrand")
    if numpy is not None and hasattr(numpy, "_rand"):
        numpy_state = repr(numpy._rand.get_state(legacy=False)["state"]["key"].tobytes())

    torch_state = None
    torch = sys.modules.get("torch")
    if torch is not None and hasattr(torch, "get_rng_state"):
        torch_state = torch.get_rng_state().tolist()
    return [numpy_state, torch_state]


class TaskTracker:
    """Finds the modules whose own code leaves a thread or a child process behind, which a forked worker would lack.

    Args:
        on_task: Called with the description of each such module.
    """

    def __init__(self, on_task: Callable[[str], None]) -> None:
        self.starters: dict[str, str] = {}
        """Describes what each of these modules starts."""
        self._on_task = on_task
        self._known_ids = {str(os.getpid())}
        self._last_tasks: object = None
        self._unchecked: dict[str, str] = {}
        """The module that was running when a task appeared, by the task's id."""

    def on_switch(self, module: str) -> None:
        """Call ``attribute_to`` if the tasks look different. This runs twice for each module, so it must be quick."""
        tasks = os.stat("/proc/self/task").st_nlink, _child_ids()  # noqa: PTH116 (each thread is a link)
        if tasks != self._last_tasks:
            self._last_tasks = tasks
            self.attribute_to(module)

    def attribute_to(self, module: str) -> None:
        """Attribute the tasks that have appeared since the last call to ``module``."""
        for task_id in {*_thread_ids(), *_child_ids()} - self._known_ids:
            self._known_ids.add(task_id)
            self._unchecked[task_id] = module

    def check(self, name: str) -> None:
        """After the import of ``name``, add the modules whose tasks are still running to ``starters``."""
        self.attribute_to(name)
        if not self._unchecked:
            return
        _run_in_child(lambda: 0)  # fork-safe libraries such as OpenBLAS stop their idle threads before a fork

        deadline_s = time.monotonic() + _TASK_EXIT_TIMEOUT_S
        while (running := self._running_tasks()) and time.monotonic() < deadline_s:
            time.sleep(0.005)
        for task_id, kind in running.items():
            module = self._unchecked[task_id] or name
            if module not in self.starters:
                self.starters[module] = f"import {module} starts a {kind}"
                self._on_task(self.starters[module])
        self._unchecked.clear()

    def _running_tasks(self) -> dict[str, str]:
        kinds = dict.fromkeys(_child_ids(), "process")
        for thread_id in _thread_ids():
            ignore_exited = contextlib.suppress(FileNotFoundError, ProcessLookupError)
            with ignore_exited, open(f"/proc/self/task/{thread_id}/comm", "rb") as file:
                if file.read() != b"jemalloc_bg_thd\n":  # these restart after a fork
                    kinds[thread_id] = "thread"
        return {task_id: kinds[task_id] for task_id in self._unchecked if task_id in kinds}


def _thread_ids() -> list[str]:
    return os.listdir("/proc/self/task")  # noqa: PTH208


def _child_ids() -> list[str]:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:  # the usual case, for which this call is ten times as quick
        return []
    fd = os.open(f"/proc/self/task/{os.getpid()}/children", os.O_RDONLY)  # ``open`` is patched, and slower
    try:
        return os.read(fd, 65536).decode().split()
    finally:
        os.close(fd)


def _describe_driver_use() -> str | None:
    """Describe how this process uses an accelerator, in a phrase such as "initializes CUDA", or return None."""
    cuda = sys.modules.get("torch.cuda")
    if cuda is not None and cuda.is_initialized():
        return "initializes CUDA"
    with contextlib.suppress(OSError):  # the driver is not loaded
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
        if driver.cuCtxGetCurrent(ctypes.byref(ctypes.c_void_p())) not in _DRIVER_UNINITIALIZED_CODES:
            return "initializes the CUDA driver"
    for fd in os.listdir("/proc/self/fd"):  # noqa: PTH208
        with contextlib.suppress(OSError):
            target = os.readlink(f"/proc/self/fd/{fd}")  # noqa: PTH115
            if target.startswith(DEVICE_PATH_PREFIXES):
                return f"opens {target}"
    return None


class DeviceCountProxy:
    """While installed, makes torch count the GPUs in a child process, so that the driver stays uninitialized here."""

    def __init__(self) -> None:
        self._originals: dict[tuple[str, str], Callable[[], int]] = {}

    def install(self) -> None:
        """Patch the device count functions that are not patched yet, or that a package has replaced since."""
        for module, name in _DEVICE_COUNT_FUNCTIONS:
            original = getattr(sys.modules.get(module), "__dict__", {}).get(name)
            if original is not None and getattr(original, "counts", None) is not self:
                self._originals[module, name] = original
                setattr(sys.modules[module], name, self._wrap(original))

    def uninstall(self) -> None:
        for (module, name), original in self._originals.items():
            installed = getattr(sys.modules.get(module), name, None)
            if getattr(installed, "counts", None) is self:
                setattr(sys.modules[module], name, original)
        self._originals = {}

    def _wrap(self, original: Callable[[], int]) -> Callable[[], int]:
        server_pid = os.getpid()
        counts: dict[tuple[str | None, ...], int | None] = {}

        def count() -> int:
            if os.getpid() != server_pid:
                return original()
            # The import depends on these variables, so read them where ``EnvReadTracker`` records it.
            key = tuple(map(os.environ.get, _VISIBLE_DEVICES_VARIABLES))
            if key not in counts:
                counts[key] = _run_in_child(original)
            # Do not trust a count of 0 from the child: a wrong "no GPU" would persist in every warm worker.
            return counts[key] or original()

        vars(count)["counts"] = self
        return count


def _run_in_child(function: Callable[[], int]) -> int | None:
    """Run ``function`` in a forked child. Return its result, or None if it fails or the result is not in 0 to 254."""
    with ignore_warnings(DeprecationWarning):  # Python warns of the idle threads of a BLAS library
        child_pid = os.fork()
    if child_pid == 0:
        exit_code = _CHILD_FAILED
        try:
            result = int(function())
            if 0 <= result < _CHILD_FAILED:
                exit_code = result
        finally:
            os._exit(exit_code)

    _, status = os.waitpid(child_pid, 0)
    exit_code = os.waitstatus_to_exitcode(status)
    return exit_code if 0 <= exit_code < _CHILD_FAILED else None
