"""Distinguish the program's files from installed packages, data, caches, checkpoints and credentials."""

from __future__ import annotations

import os
import sys
from io import FileIO

from lmres.link.code import CONFIG_SUFFIXES, MAX_FILE_BYTES, is_in_config_folder, is_named_config, named_endings
from lmres.link.modules import InstallLocations
from lmres.system.credential_names import suggests_credential

_FOREIGN_PARTS = ("/site-packages/", "/dist-packages/", "/torchinductor_", "/transformers_modules/")
_SYSTEM_PREFIXES = ("/proc/", "/sys/", "/dev/", "/etc/", "/run/", "/var/run/", "/usr/share/", "/usr/lib/")
_CACHE_VARIABLES = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "TORCH_EXTENSIONS_DIR", "HF_HOME", "XDG_CACHE_HOME")
_STATE_WORDS = frozenset({"latest", "last", "state", "status", "progress", "metadata", "manifest", "index"})
_DATA_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".bin", ".distcp", ".npy", ".npz", ".arrow", ".parquet")
_MAX_ENTRIES = 1000
_LARGE_FOLDER_ENTRIES = 100


class ProgramPaths:
    """Knows where this process's installed packages, system files and caches are."""

    def __init__(self) -> None:
        caches = [f"{os.path.abspath(os.environ[name])}/" for name in _CACHE_VARIABLES if os.environ.get(name)]
        unlikely = (*_SYSTEM_PREFIXES, os.path.expanduser("~/."), *caches)
        self._unlikely_prefixes = unlikely
        homes = (f"{os.getcwd()}/", f"{os.path.dirname(os.path.abspath(sys.argv[0]))}/")
        self._unusual_homes = tuple(home for home in homes if home.startswith(unlikely))

        foreign = [*InstallLocations().installed_prefixes, f"{sys.prefix}/bin/"]
        if restart_context := os.environ.get("LMRES_RESTART_CONTEXT"):
            foreign.append(os.path.abspath(restart_context))
        self._foreign_prefixes = tuple(foreign)
        self._named_endings = named_endings(sys.argv)
        values = (argument.rpartition("=")[2] for argument in sys.argv[1:])
        named_configs = (os.path.abspath(value) for value in values if value.endswith(CONFIG_SUFFIXES))
        self._large_folders: dict[str, bool] = {}
        self._roots = {os.getcwd(), *map(os.path.dirname, named_configs)}

    def contains(self, path: str) -> bool:
        """Return whether a file with this absolute path can belong to the program."""
        if path.startswith(self._foreign_prefixes) or any(map(path.__contains__, _FOREIGN_PARTS)):
            return False
        if path.startswith(self._unlikely_prefixes):
            return path.startswith(self._unusual_homes) or self.is_argument(path)
        return True

    def is_configuration(self, path: str, source_folders: set[str]) -> bool:
        """Return whether a file in a configuration format belongs to the program, judging by its location.

        It must lie in the source tree: below the working directory, a folder with sources, or a folder with a
        configuration file that the command names. JSON is also a format for data, so it must lie directly in one of
        these folders or in a configuration folder. A folder with tensors or tables is a checkpoint or a download.
        """
        folder = os.path.dirname(path)
        if folder in source_folders:
            return True
        roots = self._roots | source_folders
        if not path.startswith(tuple(f"{root.rstrip('/')}/" for root in roots)):
            return False
        if folder in self._roots or is_in_config_folder(path):
            return True
        return not path.endswith(".json") and not self._holds_data(folder)

    def _holds_data(self, folder: str) -> bool:
        """Return whether a folder has tensors or tables. A large folder is listed once, not for each of its files."""
        if folder in self._large_folders:
            return self._large_folders[folder]
        try:
            with os.scandir(folder) as entries:
                names = [entry.name for _, entry in zip(range(_MAX_ENTRIES), entries)]  # noqa: B905
        except OSError:
            return False
        holds_data = any(name.endswith(_DATA_SUFFIXES) for name in names)
        if len(names) >= _LARGE_FOLDER_ENTRIES:
            self._large_folders[folder] = holds_data
        return holds_data

    def is_argument(self, path: str) -> bool:
        """Return whether the command line names this file."""
        return f"/{path}".endswith(self._named_endings)


def is_data(path: str, content: bytes) -> bool:
    """Return whether a JSON file is no configuration: it is large, is a list, or has a list of files."""
    if not path.endswith(".json"):
        return False
    if len(content) > MAX_FILE_BYTES:
        return True
    import json

    try:
        value = json.loads(content)
    except (ValueError, RecursionError):  # it may have comments
        return content.lstrip().startswith(b"[")
    if not isinstance(value, dict):
        return isinstance(value, list)
    lists = [each for each in value.values() if isinstance(each, list) and each]
    return not is_named_config(path) and any(_lists_data(each, os.path.dirname(path)) for each in lists)


def may_have_settings(path: str) -> bool:
    """Return whether a file that ``is_data`` has rejected is a small JSON object, which can hold settings too."""
    try:
        with FileIO(path) as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except OSError:
        return False
    return len(content) <= MAX_FILE_BYTES and content.lstrip().startswith(b"{")


def _lists_data(items: list[object], folder: str) -> bool:
    first = items[0]
    texts = first.values() if isinstance(first, dict) else [first]
    names = [text for text in texts if isinstance(text, str) and text]
    return any(os.path.isfile(name) or os.path.isfile(os.path.join(folder, name)) for name in names)


def is_state_or_credential(path: str) -> bool:
    """Return whether a file in a configuration format has a name that marks it as written by a program."""
    stem, suffix = os.path.splitext(os.path.basename(path.lower()))
    if suffix == ".py":
        return False

    words = stem.replace("-", "_").replace(".", "_").split("_")
    if suffix == ".json" and words[0] in ("latest", "last"):
        return True
    return (suffix == ".json" or len(words) == 1) and (words[-1] in _STATE_WORDS or suggests_credential(words[-1]))
