"""Let a restarted setup find the disk as the first setup found it.

A setup may refuse to start, or fail, because of what earlier workers of the run have left: an output folder, a lock, a
checkpoint, a segment of shared memory. Each call gets the answer that the record of the first setup has for it
(``setup_paths``), and nothing is moved or deleted.

* A path that was missing is reported as missing, for as many lookups as before, or until the setup creates it.
* Creating a path succeeds if it did before. The sandbox keeps the setup from overwriting the loop's output.
* A listing omits the names that it did not have before.

A path stays visible if it cannot be a leftover: it is older than the run, another user owns it, another process has it
open for writing, or this attempt has already rewritten it. If the setup is known to take a new numbered folder at each
start, its earlier ones stay visible too. It would otherwise go back to the first, which is no longer the newest.
"""

import errno
import os
import posix
import shutil
import stat
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.adapters.interpose import table
from lmres.adapters.interpose.builtin_wrapper import ScandirResult
from lmres.autoresume.program.outputs import path_calls
from lmres.autoresume.program.outputs.path_calls import PROCEED, Access, PathCall
from lmres.autoresume.program.outputs.setup_paths import SetupRecord, digest
from lmres.link.outputs.open_files import is_shared_memory, open_for_writing
from lmres.system.linux import mtime_barrier

_ZEROS = bytes(1 << 20)


class LeftoverHider(path_calls.PathListener):
    """Answers the calls of a setup from a record, until ``table.HIDDEN_OUTPUTS`` is removed.

    Args:
        record: What the first setup has found.
        run_began_s: The Unix time of the run's first start.
        is_in_setup: Returns whether the rules currently apply.
    """

    def __init__(self, record: SetupRecord, run_began_s: float, is_in_setup: Callable[[], bool]) -> None:
        self._record = SetupRecord(record.text)
        self._run_began_s = run_began_s
        self._is_in_setup = is_in_setup
        self._attempt_began_s = mtime_barrier()
        self._files_in_use = open_for_writing()
        self._misses: Counter[str] = Counter()
        self._recreated: set[str] = set()

    def install(self) -> None:
        path_calls.intercept(table.HIDDEN_OUTPUTS, self)

    def answer(self, call: PathCall) -> object:
        record = self._record
        key = record.key(call.path)
        is_known = key in record.misses or key in record.created or key in record.listings
        if not is_known or not self._is_in_setup() or not path_calls.is_program_call():
            return PROCEED

        if call.access in (Access.WRITE, Access.CREATE):
            return self._create(call, key)
        if self._is_missing(call.path, key):
            self._misses[key] += 1
            if call.function == "access":
                return False
            raise FileNotFoundError(errno.ENOENT, "lmres hides what this run has left from the setup", call.path)
        if call.access is Access.LIST and key in record.listings:
            return self._list(call, record.listings[key])
        return PROCEED

    def _is_missing(self, path: str, key: str) -> bool:
        if key not in self._record.misses or path in self._recreated or self._record.is_in_series(path):
            return False
        limit = self._record.misses[key]
        if limit is not None and self._misses[key] >= limit:  # another rank or a subprocess has created it by now
            return False
        return self._is_leftover(path)

    def _is_leftover(self, path: str, *, is_listed: bool = False) -> bool:
        try:
            status = posix.lstat(path)
        except (OSError, ValueError):
            return False
        if status.st_ctime < self._run_began_s or status.st_uid != os.geteuid():
            return False
        if stat.S_ISDIR(status.st_mode) and not is_listed:  # it also changes when lmres backs up a file in it
            return True
        return status.st_ctime < self._attempt_began_s and os.path.realpath(path) not in self._files_in_use

    def _list(self, call: PathCall, first_names: frozenset[str]) -> object:
        def is_shown(name: str | bytes) -> bool:
            text = os.fsdecode(name)
            path = f"{call.path}/{text}"
            if digest(text) in first_names or path in self._recreated or self._record.is_in_series(path):
                return True
            return not self._is_leftover(path, is_listed=True)

        if call.function == "listdir":
            return list(filter(is_shown, call.run()))
        with call.run() as entries:
            return ScandirResult([entry for entry in entries if is_shown(entry.name)])

    def _create(self, call: PathCall, key: str) -> object:
        """Run a call that would create its path, although an earlier worker has left that path."""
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
        if call.access is not Access.CREATE or key not in self._record.created or is_folder:
            return PROCEED
        return _create_again(call)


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
