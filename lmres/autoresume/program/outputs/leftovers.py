"""Select what to hide (``hider``) so that a restarted setup finds the disk as the first setup found it.

A setup may refuse to start, or fail, because of what earlier workers of the run have left: an output folder, a lock, a
checkpoint, a segment of shared memory. Each call gets the answer that the record of the first setup has for it
(``setup_paths``).

* A path that was missing is reported as missing, for as many lookups as before, or until the setup creates it.
* Creating a path succeeds if it did before. The sandbox keeps the setup from overwriting the loop's output.
* A listing omits the names that it did not have before.

A path stays visible if it cannot be a leftover: it is older than the run, another user owns it, another process has it
open for writing, or this attempt has already rewritten it. If the setup is known to take a new numbered folder at each
start, its earlier ones stay visible too. It would otherwise go back to the first, which is no longer the newest.
"""

import os
import posix
import shutil
import stat
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.autoresume.program.outputs.hider import HiddenPaths
from lmres.autoresume.program.outputs.path_calls import PROCEED, Access, PathCall
from lmres.autoresume.program.outputs.setup_paths import SetupRecord, digest
from lmres.outputs.open_files import is_shared_memory, open_for_writing
from lmres.system.file_clock import times_of
from lmres.system.linux import mtime_barrier

_ZEROS = bytes(1 << 20)


class Leftovers(HiddenPaths):
    """The paths that the run has created since its first setup.

    Args:
        record: What the first setup has found.
        run_began_s: The Unix time of the run's first start.
        is_of_run: Returns whether the journal has a path. Then its time and its owner do not matter.
    """

    def __init__(
        self, record: SetupRecord, run_began_s: float, is_of_run: Callable[[str], bool] = lambda path: False
    ) -> None:
        self._is_of_run = is_of_run
        self._record = SetupRecord(record.text)
        self._run_began_s = run_began_s
        self._attempt_began_s = mtime_barrier()
        self._files_in_use = open_for_writing()
        self._misses: Counter[str] = Counter()
        self._recreated: set[str] = set()

    def may_affect(self, call: PathCall) -> bool:
        record = self._record
        key = record.key(call.path)
        return key in record.misses or key in record.created or key in record.listings

    def is_missing(self, call: PathCall) -> bool:
        path = call.path
        key = self._record.key(path)
        if key not in self._record.misses or self._must_show(path):
            return False
        limit = self._record.misses[key]
        if limit is not None and self._misses[key] >= limit:  # another rank or a subprocess has created it by now
            return False
        if not self._is_leftover(path):
            return False
        self._misses[key] += 1
        return True

    def listing_filter(self, folder: str) -> Callable[[str], bool] | None:
        first_names = self._record.listings.get(self._record.key(folder))
        if first_names is None:
            return None

        def is_shown(name: str) -> bool:
            path = f"{folder}/{name}"
            return digest(name) in first_names or self._must_show(path) or not self._is_leftover(path, is_listed=True)

        return is_shown

    def create(self, call: PathCall) -> object:
        path = call.path
        is_first_call = path not in self._recreated
        self._recreated.add(path)
        if not is_first_call or not self._is_leftover(path):
            return PROCEED

        is_folder = stat.S_ISDIR(posix.lstat(path).st_mode)
        if call.function == "mkdir" and is_folder:
            posix.chmod(path, stat.S_IMODE(posix.stat(path).st_mode))  # the new ctime shows it to the other ranks
            return None
        if call.function in ("rename", "replace") and is_folder and Path(os.fsdecode(call.args[0])).is_dir():
            shutil.rmtree(call.args[0])  # the first setup has put the same in place
            return None
        if call.access is not Access.CREATE or self._record.key(path) not in self._record.created or is_folder:
            return PROCEED
        return _create_again(call)

    def _must_show(self, path: str) -> bool:
        return path in self._recreated or self._record.is_in_series(path)

    def _is_leftover(self, path: str, *, is_listed: bool = False) -> bool:
        try:
            status = posix.lstat(path)
            times = times_of(path)
        except (OSError, ValueError):
            return False
        is_of_run = self._is_of_run(path)
        if not is_of_run and (times.changed_s < self._run_began_s or status.st_uid != os.geteuid()):
            return False
        if stat.S_ISDIR(status.st_mode) and not is_listed:  # it also changes when lmres backs up a file in it
            return True
        changed_s = times.modified_s if is_of_run else times.changed_s  # a link in the stash changes the latter
        return changed_s < self._attempt_began_s and os.path.realpath(path) not in self._files_in_use


def _create_again(call: PathCall) -> Any:
    """Repeat the exclusive creation of a file, a link or a segment of shared memory."""
    if call.function in ("link", "symlink"):
        if call.function == "link" or posix.readlink(call.path) == os.fsdecode(call.args[0]):
            return None
        posix.unlink(call.path)
        return PROCEED
    if call.function == "io.open":
        return call.run_with_mode(lambda mode: mode.replace("x", "w"))
    if call.function == "mkdir":
        return PROCEED

    descriptor: int = call.run_with_mode(lambda flags: flags & ~os.O_EXCL)
    if is_shared_memory(call.path):  # another rank may have mapped it, so it keeps its size
        size = os.fstat(descriptor).st_size
        for offset in range(0, size, len(_ZEROS)):
            os.pwrite(descriptor, _ZEROS[: size - offset], offset)
    else:
        os.lseek(descriptor, 0, os.SEEK_END)  # it may be a log of the loop
    return descriptor
