"""Tell a file lock whose holder lives from one that a dead host has left behind.

An NFSv3 server keeps a client's locks until that client returns. On other file systems, a lock holds only within its
host. The holders of a lock therefore touch a file from time to time. Whoever finds that file watches its timestamp for
any change, and compares no clocks.
"""

import contextlib
import os
import random
import threading
import time
from collections.abc import Callable
from pathlib import Path

STALE_AFTER_S = 20.0
"""The holders count as dead if the file stays unchanged for this long."""
QUIET_S = 5.0
"""The same, if no lock is held on this host either."""
POLL_S = 0.1
_MIN_INTERVAL_S = 1.0
_MAX_TOUCHES_PER_S = 10
"""The combined rate of all holders. In a larger job, each holder touches the file less often."""


class Pulse:
    """Touches an existing file in a background thread, until ``stop``.

    Args:
        path: The file.
        holders: The number of processes that may touch the same file.
        is_held: Called before each touch. The pulse stops if it returns False.
    """

    def __init__(self, path: Path, holders: int, is_held: Callable[[], bool] = lambda: True) -> None:
        self._path = path
        self._interval_s = max(_MIN_INTERVAL_S, holders / _MAX_TOUCHES_PER_S)
        self._is_held = is_held
        self._stopped = threading.Event()
        threading.Thread(target=self._run, name="lmres-pulse", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def _run(self) -> None:
        generator = random.Random()  # the global one may be part of a training's state
        while not self._stopped.wait(generator.uniform(0, 2 * self._interval_s)) and self._is_held():
            with contextlib.suppress(OSError):  # the file system may return, and the program may delete its outputs
                os.utime(self._path)


def has_pulse(path: Path) -> bool:
    """Return whether a file exists and is being touched, although this host may see no lock on it."""
    return path.exists() and PulseWatch(path).wait_for_change(QUIET_S)


class PulseWatch:
    """Observes the ``Pulse`` of a file, beginning now."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._timestamp = self._read_timestamp()
        self._changed_at_s = time.monotonic()

    def has_changed(self) -> bool:
        """Return whether the file was touched since the previous call. Raises OSError if it cannot be opened."""
        previous = self._timestamp
        self._timestamp = self._read_timestamp()
        if self._timestamp == previous:
            return False
        self._changed_at_s = time.monotonic()
        return True

    @property
    def is_stale(self) -> bool:
        return time.monotonic() - self._changed_at_s > STALE_AFTER_S

    def wait_for_change(self, timeout_s: float | None = None) -> bool:
        """Wait until the file is touched or stale, or for a shorter time. Return whether it was touched."""
        while not self.has_changed():
            if self.is_stale or (timeout_s is not None and time.monotonic() - self._changed_at_s > timeout_s):
                return False
            time.sleep(POLL_S)
        return True

    def _read_timestamp(self) -> int | None:
        try:
            with self._path.open("rb") as file:  # NFS answers a plain stat from its cache
                return os.fstat(file.fileno()).st_mtime_ns
        except FileNotFoundError:
            return None
