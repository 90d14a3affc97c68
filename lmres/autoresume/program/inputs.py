"""Record what a program's setup reads: files, environment variables and arguments.

Only digests are kept, because the values may be secrets. ``resume.choosing.identity`` compares them between jobs.
"""

import builtins
import contextlib
import io
import os
import stat
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import xxhash

from lmres.adapters.code.session import pinned_path
from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.builtin_wrapper import BuiltinWrapper
from lmres.adapters.runtime.call_stack import is_user_file, is_user_module
from lmres.link.code import CONFIG_SUFFIXES
from lmres.link.referenced_env import MAX_FILE_BYTES, referenced_env_variables

MAX_FILES = 64
"""The limit for configuration files and, separately, for other files. The files opened first are used."""
MAX_MODULES = 512
ARGUMENT_PREFIX = "argument "
"""The prefix of the keys for command-line arguments in ``SetupInputs.variables``."""
_SOURCE_SUFFIXES = (".py", ".pyc")
_SYSTEM_FOLDERS = ("/proc/", "/sys/", "/dev/", "/etc/", "/usr/share/", "/usr/lib/")


class _RecordingOpen(BuiltinWrapper):
    """A wrapper of ``open`` that reports opened files."""

    def __init__(self, original: Callable[..., object], on_open: Callable[[object, str], None]) -> None:
        super().__init__(original)
        self._on_open = on_open

    def __call__(self, file: object, mode: str = "r", *args: Any, **kwargs: Any) -> object:
        opened = self.__wrapped__(file, mode, *args, **kwargs)
        self._on_open(file, mode)
        return opened


class SetupInputs:
    """Records the files, environment variables and arguments that this process's setup reads.

    Attributes:
        is_started: Whether ``start`` was called. Otherwise nothing has been recorded.
        paths: The files that the setup has read but not written, in order.
        has_unnamed_load: Whether the setup has loaded a checkpoint from a buffer or a URL.
    """

    def __init__(self) -> None:
        self.is_started = False
        self.paths: dict[str, None] = {}
        self._input_folders: dict[str, str] = {}
        """The resolved folders from which inputs were read, by their spelling. A setup may read very many files."""
        self.has_unnamed_load = False
        self._written: set[str] = set()
        self._is_recording = False
        self._environment: dict[str, str] = {}
        self._arguments: dict[str, str] = {}

    def start(self) -> None:
        """Start recording. Call this before the program runs."""
        self.is_started = True
        self._is_recording = True
        self._environment = dict(os.environ)
        for position, argument in enumerate(sys.argv[1:], 1):
            _, _, option_value = argument.partition("=")
            self._arguments[f"{ARGUMENT_PREFIX}{position}"] = option_value or argument

        recording_open = _RecordingOpen(builtins.open, self._record_open)
        for owner in (builtins, io):
            patches.set_attribute(table.SETUP_READS, owner, "open", recording_open)

    def stop(self) -> None:
        self._is_recording = False

    def record_load(self, path: str) -> None:
        """Record a checkpoint that a library loads, possibly without ``open``. Pass "" if it has no path."""
        if path:
            self._record_open(path, "rb")
        elif self._is_recording:
            self.has_unnamed_load = True

    def file_digests(self) -> dict[str, str]:
        """Return a digest of each recorded file, by its path."""
        other_paths = [path for path in self.paths if not path.endswith(CONFIG_SUFFIXES)]
        return hash_files([*self._config_files(), *other_paths[:MAX_FILES]])

    def variables(self, extra_names: Iterable[str] = ()) -> dict[str, str]:
        """Return the environment variables that the program references, and its command-line arguments.

        A variable is included if it appears in the program's modules, in its configuration files or in ``extra_names``.
        Arguments are included because a wrapper script may have computed them.
        """
        files = map(pinned_path, [*self.source_files(), *self._config_files()])
        values = referenced_env_variables(files, self._environment)
        values |= {name: self._environment[name] for name in extra_names if name in self._environment}
        return values | self._arguments

    def source_files(self) -> list[str]:
        """Return the files of the program's own modules, in the order of their import."""
        if not self.is_started:
            return []
        return [file for module in self.user_modules() if (file := module.get("__file__"))]

    def user_modules(self) -> list[dict[str, Any]]:
        """Return the globals of the program's own modules, in the order of their import."""
        return [vars(module) for name, module in list(sys.modules.items()) if is_user_module(name)][:MAX_MODULES]

    def _config_files(self) -> list[str]:
        return [path for path in self.paths if path.endswith(CONFIG_SUFFIXES)][:MAX_FILES]

    def _record_open(self, file: object, mode: str) -> None:
        if not self._is_recording or not isinstance(file, (str, os.PathLike)):
            return
        text = file if type(file) is str else os.fsdecode(file)
        try:
            spelled_path = text if text[:1] == "/" else f"{os.getcwd()}/{text}"  # noqa: PTH109
        except OSError:  # the working directory was deleted
            return

        spelled_folder, _, name = spelled_path.rpartition("/")
        folder = self._input_folders.get(spelled_folder)
        is_like_earlier = folder is not None and name[:1] != "." and not name.endswith(_SOURCE_SUFFIXES)
        path = f"{folder}/{name}" if is_like_earlier else os.path.normpath(spelled_path)
        if mode.strip("rbt"):
            self._written.add(path)
            self.paths.pop(path, None)
        elif path in self._written:
            return
        elif is_like_earlier:
            self.paths[path] = None
        elif _may_be_input(path):
            self.paths[path] = None
            self._input_folders[spelled_folder] = path.rpartition("/")[0]


def _may_be_input(path: str) -> bool:
    """Return False for source code, and for files of the system, of installed packages, of tools and of lmres."""
    state_dir = os.environ.get("LMRES_STATE_DIR")
    if path.startswith(_SYSTEM_FOLDERS) or (state_dir and path.startswith(state_dir)):
        return False
    if path.endswith(_SOURCE_SUFFIXES) or path.startswith(os.path.expanduser("~/.")):  # noqa: PTH111
        return False
    return is_user_file(path.rpartition("/")[0] + "/-")  # a dummy file name gives one cache entry per directory


def hash_files(paths: Iterable[str]) -> dict[str, str]:
    """Return a digest of each of these files that still exists."""
    digests = {}
    for path in paths:
        with contextlib.suppress(OSError):
            digests[path] = _hash_file(Path(pinned_path(path)))
    return digests


def _hash_file(path: Path) -> str:
    """Hash the size and the beginning of a file, so that a copy on another host has the same digest."""
    status = path.stat()
    if not stat.S_ISREG(status.st_mode):
        return ""
    with path.open("rb") as file:
        return xxhash.xxh3_64_hexdigest(file.read(MAX_FILE_BYTES), seed=status.st_size)
