"""Record the installed modules that a worker imports, so that the fork server can preload them.

The agent has its fork server import the same modules in the same order (``lmres.adapters.bootstrap.preimport``). A
worker sends partial lists during its setup, and the complete list after its first steps. The program's own modules,
meaning those outside the standard library and the site directories, are never preloaded.

Besides module names, the *import list* has three kinds of entries:

- ``$NAME=CHECKSUM:VALUE``: an environment variable changed at this point (``$NAME=:`` means it was removed). The fork
  server makes the same change at the same point. Without ``:VALUE`` it cannot, so it does not preload the later modules
  that read the variable.
- ``!NAME``: one of the program's modules. An installed module with the same name must not be imported in its place.
- ``~NAME``: an installed module that was imported after the program monkey-patched another module. Each worker imports
  it itself.
"""

from __future__ import annotations

import os
import site
import sys
import zlib

from lmres.system.credential_names import is_credential

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from importlib.machinery import ModuleSpec
    from typing import Any

ENV_ENTRY_PREFIX = "$"
USER_MODULE_PREFIX = "!"
LATE_IMPORT_PREFIX = "~"
MAX_NAMES = 16_000
MAX_NAMES_BYTES = 1 << 20
MAX_PACKED_BYTES = 45 * 1024
"""The maximum size of a compressed import list, chosen so that its base64 encoding fits in one message."""
MAX_MESSAGE_BYTES = 4 << 20
"""The maximum size of a message between an agent and its fork server."""
ALL_VARIABLES = "(all names)"
"""Used in place of a variable's name when an import enumerates the environment instead of reading one variable."""
LOAD_TIME_ENV_PREFIXES = (
    *("OMP_", "GOMP_", "KMP_", "MKL_", "OPENBLAS_", "BLIS_", "MALLOC_", "TQDM_", "NETWORKX_", "FSSPEC"),
    *("DNNL_", "MKLDNN_", "ONEDNN_", "NPY_", "GFORTRAN_", "GOTO_NUM_THREADS", "OPENSSL_CONF", "KINETO_"),
    *("TORCH_DISTRIBUTED_DEBUG", "TORCH_CPP_LOG_LEVEL", "TORCH_SHOW_CPP_STACKTRACES", "TORCH_CUSTOM_TERMINATE"),
    *("TORCH_ALLOW_TF32", "TORCH_BLAS_PREFER_", "TORCH_LINALG_PREFER_", "TORCH_ROCM_"),
    *("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF", "PYTORCH_API_USAGE_STDERR"),
)
"""The prefixes of environment variables that libraries read at load time in ways that lmres cannot observe."""
_ENTRY_PATTERN = r"\$\w+=\w*(:([0-9a-f]{2})*)?|[!~]?[^\W\d]\w*(\.[^\W\d]\w*)*"
_INTERNAL_ENV_PREFIXES = (b"LMRES_", b"PYTHONPATH")
_MAX_VALUE_BYTES = 1000
_ANNOUNCED_MODULES = ("torch", "torch._dynamo")
_PARTIAL_LIST_ENTRIES = 100
"""A partial import list is sent only if it has grown by this many entries."""


class InstallLocations:
    """The directories that contain the standard library, installed packages, and lmres itself."""

    def __init__(self) -> None:
        stdlib_dir = os.path.dirname(os.path.abspath(os.__file__))  # noqa: PTH100, PTH120 (no pathlib in a worker)
        lmres_dir = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))  # noqa: PTH100, PTH120
        self.site_dirs = [folder for folder in site.getsitepackages() if os.path.isdir(folder)]  # noqa: PTH112
        if site.ENABLE_USER_SITE:
            self.site_dirs.append(site.getusersitepackages())
        self.site_dirs += [folder for folder in sys.path if folder not in self.site_dirs and _has_packages(folder)]
        self.stdlib_prefixes = _prefixes([stdlib_dir])
        self.installed_prefixes = _prefixes([stdlib_dir, lmres_dir, *self.site_dirs])

    def is_installed(self, spec: ModuleSpec) -> bool:
        """Return whether the module of this spec is installed, not part of the program."""
        origin = spec.origin
        if isinstance(origin, str) and origin not in ("built-in", "frozen", "namespace"):
            return origin.startswith(self.installed_prefixes)
        # The module is built in, frozen, loaded by its package's own loader, or a package without a file.
        folders = [str(folder) for folder in spec.submodule_search_locations or ()]
        return all(folder.startswith(self.installed_prefixes) for folder in folders)


def _has_packages(folder: str) -> bool:
    """Return whether packages were installed in this folder, as with ``pip install --target`` and PYTHONPATH."""
    try:
        return any(name.endswith(".dist-info") for name in os.listdir(folder or "."))  # noqa: PTH208
    except OSError:
        return False


def _prefixes(folders: list[str]) -> tuple[str, ...]:
    """Return path prefixes that match the files in these directories, with and without symlinks resolved."""
    paths = {path.rstrip(os.sep) + os.sep for folder in folders for path in (folder, os.path.realpath(folder))}
    return tuple(sorted(paths))


class ImportOrderRecorder:
    """An import finder that only records the order of imports and environment changes. It never finds a module.

    Args:
        on_partial_list: Receives the import list so far, between two imports of installed packages.
    """

    def __init__(self, on_partial_list: Callable[[list[str]], None] | None = None) -> None:
        self.entries: dict[object, str] = {}
        self._on_partial_list = on_partial_list
        self._sent_entries = 0
        self._installed_prefixes: tuple[str, ...] = ()
        # The underlying dict is fast to compare, and accessing it does not count as reading a variable.
        self._live_env: dict[bytes, bytes] = vars(os.environ)["_data"]
        self._recorded_env = self._live_env.copy()
        self._is_warm = "torch" in sys.modules
        # In a warm worker, scanning for monkey patches would trigger copy-on-write for most of the shared memory.
        self._should_detect_patches = not self._is_warm or os.environ.get("LMRES_GENERATION") == "1"
        self._is_patched = False

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> None:
        """Record the start of an import, and leave the actual lookup to the other finders.

        Args:
            fullname: The qualified name of the module being imported.
            path: Unused; part of the finder protocol.
            target: Unused; part of the finder protocol.
        """
        if len(self.entries) >= MAX_NAMES:
            return
        self.record_env_changes()
        try:
            self._send_partial_list(fullname)
        except (
            AttributeError,
            KeyError,
            TypeError,
            ValueError,
            OSError,
            RuntimeError,
        ):  # an unusual module or variable
            self._on_partial_list = None  # if the complete list fails too, the error is logged then

        top_level = fullname.partition(".")[0]
        is_third_party = top_level not in sys.stdlib_module_names and top_level != "torch"
        if is_third_party and top_level == fullname and self._should_detect_patches and "torch" in sys.modules:
            self._detect_patches()

        if fullname in self.entries and _is_executing(fullname):  # OpenCV replaces itself during its import
            return
        self.entries.pop(fullname, None)  # any earlier lookup only checked whether the module is installed
        if is_third_party and self._is_patched:
            self.entries[fullname] = LATE_IMPORT_PREFIX + fullname
        else:
            self.entries[fullname] = fullname

    def _send_partial_list(self, next_module: str) -> None:
        """Send the imports that are complete, if enough of them are new.

        The fork server must not overtake the worker in an import, which may build an extension or open a GPU. Only
        ``_ANNOUNCED_MODULES`` are known to do neither, so they are sent before their import.
        """
        if self._on_partial_list is None or self._is_warm:
            return
        is_announced = next_module in _ANNOUNCED_MODULES
        has_grown = "torch" in sys.modules and len(self.entries) >= self._sent_entries + _PARTIAL_LIST_ENTRIES
        if (not has_grown and not is_announced) or self._is_importing_package():
            return

        self._sent_entries = len(self.entries)
        names = self._recorded_entries(set(list_imported_modules()))
        if is_announced:
            names.append(next_module)
        self._on_partial_list(names)

    def _is_importing_package(self) -> bool:
        """Return whether this thread is executing the body of an installed module, other than the main module."""
        if not self._installed_prefixes:
            self._installed_prefixes = InstallLocations().installed_prefixes
        frame = sys._getframe().f_back
        while frame is not None:
            code = frame.f_code
            is_import = code.co_name == "<module>" and frame.f_globals.get("__name__") != "__main__"
            if is_import and code.co_filename.startswith(self._installed_prefixes):
                return True
            frame = frame.f_back
        return False

    def record_env_changes(self) -> None:
        """Add an entry for each environment variable that has changed since the last call."""
        if self._live_env == self._recorded_env:
            return
        previous = self._recorded_env
        self._recorded_env = self._live_env.copy()
        for name in sorted(previous.keys() | self._recorded_env.keys()):
            value = self._recorded_env.get(name)
            if previous.get(name) != value and not name.startswith(_INTERNAL_ENV_PREFIXES):
                self.entries[object()] = self._env_entry(name, value)

    def _env_entry(self, name: bytes, value: bytes | None) -> str:
        """Return the list entry for a changed environment variable. ``value`` is None if the variable was removed."""
        entry = f"{ENV_ENTRY_PREFIX}{os.fsdecode(name)}="
        if value is None:
            value = b""
        else:
            entry += str(zlib.crc32(value))

        is_url = b"://" in value or b"@" in value  # its login, path or query may be a credential
        is_secret = is_url or is_credential(os.fsdecode(name), os.fsdecode(value))
        # A warm worker cannot tell which of its preloaded modules a cold start would import before this change.
        if self._is_warm or is_secret or len(value) > _MAX_VALUE_BYTES:
            return entry
        return f"{entry}:{value.hex()}"

    def _detect_patches(self) -> None:
        """Check whether the program has monkey-patched one of its functions into an installed module.

        The check only runs if the current import comes directly from the program's code.
        """
        caller = sys._getframe(2)
        while caller.f_back and str(caller.f_globals.get("__name__")).startswith(("importlib", "lmres.")):
            caller = caller.f_back
        if not caller.f_code.co_filename.startswith((*self._installed_prefixes, "<")):
            self._installed_prefixes = InstallLocations().installed_prefixes  # ``sys.path`` may have grown
        installed = (*self._installed_prefixes, "<")
        if caller.f_code.co_filename.startswith(installed):
            return

        function_type = type(list_imported_modules)
        for name in list_imported_modules():
            if name.partition(".")[0] in sys.stdlib_module_names:
                continue
            namespace = _namespace_of(sys.modules.get(name))
            for value in list(namespace.values()):
                if type(value) is function_type and not value.__code__.co_filename.startswith(installed):
                    self._is_patched = True
                    return
        self._is_patched = False

    def report(self) -> list[str]:
        """Return the import list: the recorded entries in order, followed by any other imported modules."""
        self.record_env_changes()
        names = dict.fromkeys(list_imported_modules())
        unrecorded = [name for name in names if name not in self.entries]
        return self._recorded_entries(set(names)) + unrecorded

    def _recorded_entries(self, imported: set[str]) -> list[str]:
        """Return the entries in order, without the modules that were looked up but are not among ``imported``."""
        entries = self.entries.copy()
        return [entry for key, entry in entries.items() if key in imported or entry.startswith(ENV_ENTRY_PREFIX)]


def _is_executing(module: str) -> bool:
    """Return whether this thread is executing the body of a module."""
    frame = sys._getframe().f_back
    while frame is not None:
        if frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == module:
            return True
        frame = frame.f_back
    return False


def list_imported_modules() -> list[str]:
    """Return the names of the imported installed modules, and the program's top-level modules as ``!NAME``."""
    locations = InstallLocations()
    names = []
    for name, module in list(sys.modules.items()):
        spec = _namespace_of(module).get("__spec__")
        if spec is None or spec.name != name or name.partition(".")[0] in ("lmres", "__main__", "sitecustomize"):
            continue
        parents = (name.rsplit(".", depth)[0] for depth in range(1, name.count(".") + 1))
        if not all(parent in sys.modules for parent in parents):  # the import of its package has failed
            continue
        if locations.is_installed(spec):
            names.append(name)
        elif "." not in name:
            names.append(USER_MODULE_PREFIX + name)
    return names


def _namespace_of(module: object) -> dict[str, Any]:
    """Return a module's variables without running its code. Any ``getattr`` would make a lazy module load itself."""
    try:
        namespace: dict[str, Any] = object.__getattribute__(module, "__dict__")
    except AttributeError:
        return {}
    return namespace


def has_value(entry: str) -> bool:
    """Return whether an entry of the import list is an environment change that the fork server can repeat."""
    return ":" in entry


def without_value(entry: str) -> str:
    """Strip the ``:VALUE`` suffix, if any, from an entry of the import list."""
    return entry.partition(":")[0]


def env_name_of(entry: str) -> str:
    """Return the variable name in a ``$NAME=...`` entry."""
    return entry.removeprefix(ENV_ENTRY_PREFIX).partition("=")[0]


def pack(names: Sequence[str]) -> bytes:
    """Compress an import list. Return empty bytes if the result would be too large to send."""
    packed = zlib.compress(" ".join(names).encode())
    return packed if len(packed) <= MAX_PACKED_BYTES else b""


def unpack(packed: bytes) -> tuple[str, ...]:
    """Decompress the result of ``pack``, dropping malformed entries. Return an empty tuple if the data is invalid."""
    import re  # imported lazily, to keep worker startup fast

    try:
        names = zlib.decompressobj().decompress(packed, MAX_NAMES_BYTES).decode("utf-8").split(" ")
    except (ValueError, zlib.error):
        return ()
    return tuple(name for name in names if re.fullmatch(_ENTRY_PATTERN, name))


def file_stamp(path: str) -> list[int] | None:
    """Return a file's modification time in nanoseconds, size and inode, or None if the file cannot be accessed."""
    try:
        status = os.stat(path)  # noqa: PTH116
    except OSError:
        return None
    return [status.st_mtime_ns, status.st_size, status.st_ino]
