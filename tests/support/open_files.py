"""The open files of a process."""

from __future__ import annotations

import contextlib
from pathlib import Path


def open_files(pid: int) -> dict[Path, str]:
    """Return the descriptors of a process, as files below ``/proc``, with what they lead to."""
    found = {}
    for entry in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # closed since it was listed
            found[entry] = str(entry.readlink())
    return found


def descriptors() -> int:
    """Return the number of open descriptors of this process."""
    return len(list(Path("/proc/self/fd").iterdir()))
