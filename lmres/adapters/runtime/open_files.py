"""Tell the files of a checkpoint from those that a program keeps open, such as a log.

A program does not write its checkpoint in the middle of an optimizer step. So the files that it has open for writing at
that moment are *lasting*, and the worker reports them. Any other such file may be part of a checkpoint
(``lmres.rendezvous.workers.saving``). Only ``/proc`` is read, so a disk that does not answer delays nothing.
"""

from __future__ import annotations

import os
import stat
import time

from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.page import NOTE, SAVES_AT

MAX_LASTING = 2000
_LEAST_PAUSE_S = 0.2
_PAUSE_FACTOR = 5000
"""The pause between two looks, as a multiple of the time that a look takes."""
_NO_FILES = ("/dev/", "/proc/", "/sys/", "/memfd:")


def written_files(pid: int) -> list[str]:
    """Return the paths of the files that a process has open for writing, except for appending. Never raises."""
    try:
        numbers = os.listdir(f"/proc/{pid}/fd")  # noqa: PTH208 (no pathlib at a worker's start)
    except OSError:
        return []
    return sorted({path for number in numbers if int(number) > 2 and (path := _written(pid, number))})


def _written(pid: int, number: str) -> str:
    link = f"/proc/{pid}/fd/{number}"
    try:
        path = os.readlink(link)  # noqa: PTH115
        if not path.startswith("/") or path.startswith(_NO_FILES) or path.endswith(" (deleted)"):
            return ""
        if not os.lstat(link).st_mode & stat.S_IWUSR:  # the link's mode says how the file was opened
            return ""
        info = os.open(f"/proc/{pid}/fdinfo/{number}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            flags = os.read(info, 256).partition(b"flags:")[2].split()
        finally:
            os.close(info)
    except OSError:  # it was closed meanwhile
        return ""
    return path if flags and not int(flags[0], 8) & os.O_APPEND else ""


def checksum(path: str) -> int:
    """Return the number that stands for a path in the report, whose length is limited."""
    import zlib

    return zlib.crc32(os.fsencode(path))


class LastingFiles:
    """Reports the lasting files of this worker at its first step, and when they have changed."""

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        self._next_s = 0.0
        self._reported: list[int] | None = None

    def at_step(self) -> None:
        began_s, session = time.monotonic(), self._session
        if began_s < self._next_s or NOTE.unpack_from(session.page, SAVES_AT)[0]:  # another thread may be saving
            return
        work_s = time.thread_time()
        found = [checksum(path) for path in written_files(os.getpid())[:MAX_LASTING]]
        self._next_s = began_s + max(_LEAST_PAUSE_S, _PAUSE_FACTOR * (time.thread_time() - work_s))
        if found != self._reported and session.send(b'{"kind": "lasting", "files": %a}' % found):
            self._reported = found
