"""Files and buffers that a worker writes, and that its agent reads from outside.

A program does not write its checkpoint in the middle of an optimizer step. So the files that it has open for writing at
that moment are *kept open*, such as a log, and the worker reports them. Any other such file may be part of a checkpoint
(``lmres.rendezvous.workers.stop``). Only ``/proc`` is read, so a disk that does not answer delays nothing.
"""

import os
import stat
import struct

MADE = "compiled/made"
RECEIVED = "compiled/received"
"""The folders of compiled code, below the agent's state folder. The agent creates them if the run shares its caches."""
BUNDLE_SUFFIX = ".zip"
ABORT_BUFFER_BYTES = 64 * 1024
ABORT_BUFFER = "lmres-last-words"
"""The file in memory with what compiled code printed last (``lmres.adapters.bootstrap.last_words``)."""
EXIT_NOTE_BYTES = 4096
EXIT_NOTE = struct.Struct("=HHH")
"""A mark, then the low and the high half of an exit code (``lmres.adapters.bootstrap.last_words``)."""
_IS_NOTED = 0x330E
_NO_FILES = ("/dev/", "/proc/", "/sys/", "/memfd:")


def read_exit_note(descriptor: int) -> int | None:
    """Return the exit code in this file; None if nothing was noted."""
    data = os.pread(descriptor, EXIT_NOTE.size, 0).ljust(EXIT_NOTE.size, b"\0")
    magic, low, _high = EXIT_NOTE.unpack(data)
    if magic != _IS_NOTED:
        return None
    return int(low) & 0xFF


def written_files(pid: int) -> list[str]:
    """Return the paths of the files that a process has open for writing, except for appending. Never raises."""
    try:
        fds = os.listdir(f"/proc/{pid}/fd")  # noqa: PTH208 (no pathlib at a worker's start)
    except OSError:
        return []
    paths = {_written(pid, fd) for fd in fds if int(fd) > 2}  # skip the standard streams
    return sorted(path for path in paths if path)


def _written(pid: int, number: str) -> str:
    link = f"/proc/{pid}/fd/{number}"
    try:
        path = os.readlink(link)  # noqa: PTH115
        if not path.startswith("/") or path.startswith(_NO_FILES) or path.endswith(" (deleted)"):
            return ""
        if not os.lstat(link).st_mode & stat.S_IWUSR:  # the link's mode says how the file was opened
            return ""
        fdinfo = os.open(f"/proc/{pid}/fdinfo/{number}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            flags = os.read(fdinfo, 256).partition(b"flags:")[2].split()
        finally:
            os.close(fdinfo)
    except OSError:  # it was closed meanwhile
        return ""

    if flags and not int(flags[0], 8) & os.O_APPEND:
        return path
    return ""


def checksum(path: str) -> int:
    """Return the number that stands for a path in the report, whose length is limited."""
    import zlib

    return zlib.crc32(os.fsencode(path))
