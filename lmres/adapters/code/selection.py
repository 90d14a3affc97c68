"""Distinguish the program's files from installed packages, caches, checkpoints and credentials by their paths."""

from __future__ import annotations

import os
import sys

from lmres.link.code import is_named_by
from lmres.link.modules import InstallLocations

_FOREIGN_PARTS = ("/site-packages/", "/dist-packages/", "/torchinductor_", "/transformers_modules/")
_SYSTEM_PREFIXES = ("/proc/", "/sys/", "/dev/", "/etc/", "/run/", "/var/run/", "/usr/share/", "/usr/lib/")
_CACHE_VARIABLES = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "TORCH_EXTENSIONS_DIR", "HF_HOME", "XDG_CACHE_HOME")
_STATE_WORDS = frozenset({"latest", "last", "state", "status", "progress", "metadata", "manifest", "index"})
_CREDENTIAL_WORDS = frozenset({"token", "credential", "credentials", "creds", "secret", "secrets"})
_CHECKPOINT_NAMES = frozenset({"checkpoint", "ckpt", "step", "global_step", "iter", "epoch"})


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
        self._arguments = list(sys.argv)

    def contains(self, path: str) -> bool:
        """Return whether a file with this absolute path can belong to the program."""
        if path.startswith(self._foreign_prefixes) or any(part in path for part in _FOREIGN_PARTS):
            return False
        if path.startswith(self._unlikely_prefixes):
            return path.startswith(self._unusual_homes) or self.is_argument(path)
        return True

    def is_argument(self, path: str) -> bool:
        """Return whether the command line names this file."""
        return is_named_by(path, self._arguments)


def is_state_or_credential(path: str) -> bool:
    """Return whether a file in a configuration format has a name that marks it as written by a program."""
    folder, name = os.path.split(path.lower())
    stem, suffix = os.path.splitext(name)
    if suffix == ".py":
        return False

    words = stem.replace("-", "_").replace(".", "_").split("_")
    if stem in _STATE_WORDS or stem in _CREDENTIAL_WORDS:
        return True
    if suffix == ".json" and (words[0] in ("latest", "last") or words[-1] in _STATE_WORDS | _CREDENTIAL_WORDS):
        return True
    return any(part[-1:].isdigit() and part.rstrip("0123456789-_=") in _CHECKPOINT_NAMES for part in folder.split("/"))
