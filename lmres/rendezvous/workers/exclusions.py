"""The modules that the fork server must not import, and a file that remembers them for the next job.

Only modules that read a variable of the launch are remembered, because that is a property of the installed packages.
The file is a hint: each server's imports are checked again, and a changed package discards it.
"""

import hashlib
import logging
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from lmres.link.modules import file_stamp
from lmres.rendezvous.workers.fork_safety import WorkerLaunch
from lmres.system.atomic_files import write_atomically

log = logging.getLogger("lmres")


class _Remembered(msgspec.Struct):
    files: dict[str, list[int]]
    reasons: dict[str, str]


class Exclusions:
    """Maps each excluded module to the reason. A module's submodules are excluded with it."""

    def __init__(self) -> None:
        self.reasons: dict[str, str] = {}
        self._remembered: dict[str, str] = {}

    def __contains__(self, name: str) -> bool:
        while name and name not in self.reasons:
            name = name.rpartition(".")[0]
        return bool(name)

    def add(self, modules: Iterable[str], reason: str) -> None:
        self.reasons = dict.fromkeys(modules, reason) | self.reasons

    def adopt(self, modules: Iterable[str]) -> list[str]:
        """Add the modules that another node has excluded, and return the new ones.

        The names may come from anyone who reaches the store. A wrong name only makes a start slower. Whether torch
        itself can be preloaded is left to this node, because nothing would be warm without it.
        """
        modules = list(modules)
        new = [] if "torch" in modules else [name for name in modules if name not in self]
        self.add(new, "the fork server of a training node has found that it cannot be imported in advance")
        return new

    def remember(self, modules: Iterable[str], launch: WorkerLaunch, files: Mapping[str, list[int]]) -> None:
        """Store some of the excluded modules, with the stamps of the files on which that result depends."""
        self._remembered |= {name: self.reasons[name] for name in modules}
        path = _path_for(launch)
        try:
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            write_atomically(path, msgspec.json.encode(_Remembered(dict(files), self._remembered)))
        except OSError as error:
            log.debug("cannot remember the modules that warm workers skip: %s", error)

    def recall(self, launch: WorkerLaunch) -> None:
        """Add what an earlier job has found in the same environment."""
        try:
            earlier = msgspec.json.decode(_path_for(launch).read_bytes(), type=_Remembered)
        except (OSError, msgspec.DecodeError, RecursionError):  # this job finds the modules itself
            return
        if "torch" not in earlier.reasons and all(file_stamp(path) == stamp for path, stamp in earlier.files.items()):
            self._remembered |= earlier.reasons
            self.reasons = earlier.reasons | self.reasons


def _path_for(launch: WorkerLaunch) -> Path:
    _bootstrap_path, _, python_path = launch.env.get("PYTHONPATH", "").partition(os.pathsep)
    environment = (launch.args[0], python_path, launch.env.get("PYTHONUSERBASE", ""))
    digest = hashlib.sha256(os.fsencode("\0".join(environment))).hexdigest()[:16]
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")  # noqa: PTH111 (never raises)
    return Path(cache, "lmres", f"imports-{digest}.json")
