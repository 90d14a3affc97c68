"""Keep a second program out of a checkpoint folder, although a lock may outlive its host or hold only within it.

The lock file names the mount through which it was locked. On that mount, the lock is trusted. Anywhere else, the pulse
of the file decides (``lmres.system.file_pulse``).
"""

import contextlib
import os
import secrets
from pathlib import Path
from typing import BinaryIO

from lmres.gemini.files import mount
from lmres.system.addresses import pid_namespace_id
from lmres.system.file_locks import try_lock
from lmres.system.file_pulse import Pulse, PulseWatch, has_pulse


class FolderLock:
    """A lock that lasts until the process ends, unless that opens and closes the file elsewhere.

    Attributes:
        token: The contents of the file while this object holds the lock.
    """

    def __init__(self, path: Path) -> None:
        boot_id, _, _ = pid_namespace_id().partition("/")
        self._mount_id = f"{boot_id or secrets.token_hex(16)}/{path.parent.stat().st_dev}"
        self.token = f"{secrets.token_hex(16)} {self._mount_id}"
        self._path = path
        self._watch = PulseWatch(path)
        self._file: BinaryIO | None = None
        self._is_abandoned = False

    def try_acquire(self) -> bool:
        """Take the lock unless a living program holds it. Repeated calls outwait a dead one. Raises OSError."""
        with contextlib.ExitStack() as on_failure:
            file = on_failure.enter_context(self._path.open("a+b", buffering=0))
            holder = _read(file)
            is_nearby = holder.endswith(f" {self._mount_id}")
            if not try_lock(file, byte=0):
                if not is_nearby and not self._watch.has_changed() and self._watch.is_stale:
                    self._path.unlink(missing_ok=True)  # a new file has no locks
                return False
            if holder and not is_nearby and (has_pulse(self._path) or not try_lock(file, byte=0)):
                return False
            on_failure.pop_all()

        self._file = file
        Pulse(self._path, holders=1, is_held=lambda: not self._is_abandoned)
        file.truncate(0)
        file.write(self.token.encode())
        mount.sync(file.fileno())
        return True

    def abandon(self) -> None:
        """Let the pulse end. Unlike ``Pulse.stop``, this is safe in a forked child."""
        self._is_abandoned = True

    def is_taken_over(self) -> bool:
        """Return whether another program has the lock, having found this one suspended. Raises OSError."""
        assert self._file is not None
        return self._path.stat().st_ino != os.fstat(self._file.fileno()).st_ino or _read(self._file) != self.token


def _read(file: BinaryIO) -> str:
    return os.pread(file.fileno(), 256, 0).decode(errors="replace")
