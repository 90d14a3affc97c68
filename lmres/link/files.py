"""Files and buffers that a worker writes, and that its agent reads from outside.

A program does not write its checkpoint in the middle of an optimizer step. So the files that it has open for writing at
that moment are *kept open*, such as a log, and the worker reports them. Any other such file may be part of a checkpoint
(``lmres.rendezvous.workers.stop``). Only ``/proc`` is read, so a disk that does not answer delays nothing.
"""

import os
import stat
import struct

LOCAL_BUNDLES_DIR = "compiled/made"
RECEIVED_BUNDLES_DIR = "compiled/received"
"""The folders of compiled code, below the agent's state folder. The agent creates them if the run shares its caches."""
BUNDLE_SUFFIX = ".zip"
ABORT_BUFFER_BYTES = 64 * 1024
ABORT_BUFFER_NAME = "lmres-last-words"
"""The file in memory with what compiled code printed last (``lmres.adapters.bootstrap.exit_capture``)."""
EXIT_RECORD_BYTES = 4096
EXIT_RECORD = struct.Struct("=HHH")
"""A mark, then the low and the high half of an exit code (``lmres.adapters.bootstrap.exit_capture``)."""
_EXIT_RECORD_MAGIC = 0x330E
_PSEUDO_FILE_PREFIXES = ("/dev/", "/proc/", "/sys/", "/memfd:")


def read_exit_record(descriptor: int) -> int | None:
    """Return the exit code in this file; None if nothing was noted."""
    data = os.pread(descriptor, EXIT_RECORD.size, 0).ljust(EXIT_RECORD.size, b"\0")
    magic, low, _high = EXIT_RECORD.unpack(data)
    if magic != _EXIT_RECORD_MAGIC:
        return None
    return int(low) & 0xFF


def files_open_for_writing(pid: int) -> list[str]:
    """Return the paths of the files that a process has open for writing, except for appending. Never raises."""
    try:
        fds = os.listdir(f"/proc/{pid}/fd")  # noqa: PTH208 (no pathlib at a worker's start)
    except OSError:
        return []
    paths = {_writable_path(pid, fd) for fd in fds if int(fd) > 2}  # skip the standard streams
    return sorted(path for path in paths if path)


def _writable_path(pid: int, fd: str) -> str:
    link = f"/proc/{pid}/fd/{fd}"
    try:
        path = os.readlink(link)  # noqa: PTH115
        if not path.startswith("/") or path.startswith(_PSEUDO_FILE_PREFIXES) or path.endswith(" (deleted)"):
            return ""
        if not os.lstat(link).st_mode & stat.S_IWUSR:  # the link's mode says how the file was opened
            return ""
        fdinfo = os.open(f"/proc/{pid}/fdinfo/{fd}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            flags = os.read(fdinfo, 256).partition(b"flags:")[2].split()
        finally:
            os.close(fdinfo)
    except OSError:  # it was closed meanwhile
        return ""

    if flags and not int(flags[0], 8) & os.O_APPEND:
        return path
    return ""


def path_checksum(path: str) -> int:
    """Return the number that stands for a path in the report, whose length is limited."""
    import zlib

    return zlib.crc32(os.fsencode(path))
