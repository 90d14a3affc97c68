"""Files and buffers that a worker writes and its agent inspects.

A program does not write its checkpoint in the middle of an optimizer step. Any files that are open for writing at that
moment are therefore long-lived, such as logs, and the worker reports them as *kept open*. Any other file that is open
for writing may be part of a user checkpoint (see ``lmres.rendezvous.workers.stop``). Open files are found through
``/proc`` alone, so an unresponsive disk causes no delay.
"""

import os
import stat
import struct

LOCAL_BUNDLES_DIR = "compiled/made"
RECEIVED_BUNDLES_DIR = "compiled/received"
"""The directories for compiler cache bundles that were built on this node and received from other nodes.

Both are relative to the agent's state directory. The agent creates them if the run shares its compiler caches.
"""
BUNDLE_SUFFIX = ".zip"
ABORT_BUFFER_BYTES = 64 * 1024
ABORT_BUFFER_NAME = "lmres-last-words"
"""The name of the in-memory file with the last output of native code (``lmres.adapters.bootstrap.exit_capture``)."""
EXIT_RECORD_BYTES = 4096
EXIT_RECORD = struct.Struct("=HHH")
"""A magic number, then the low and high 16 bits of an exit code (``lmres.adapters.bootstrap.exit_capture``)."""
_EXIT_RECORD_MAGIC = 0x330E
_PSEUDO_FILE_PREFIXES = ("/dev/", "/proc/", "/sys/", "/memfd:")


def read_exit_record(descriptor: int) -> int | None:
    """Read a worker's exit code from its exit record file. Return None if no exit code was recorded."""
    data = os.pread(descriptor, EXIT_RECORD.size, 0).ljust(EXIT_RECORD.size, b"\0")
    magic, low, _high = EXIT_RECORD.unpack(data)
    if magic != _EXIT_RECORD_MAGIC:
        return None
    return int(low) & 0xFF


def files_open_for_writing(pid: int) -> list[str]:
    """Return the paths of the files that a process has open for writing, excluding append mode. Never raises."""
    try:
        fds = os.listdir(f"/proc/{pid}/fd")  # noqa: PTH208 (no pathlib at a worker's start)
    except OSError:
        return []
    paths = {_writable_path(pid, fd) for fd in fds if int(fd) > 2}  # skip the standard streams
    return sorted(path for path in paths if path)


def _writable_path(pid: int, fd: str) -> str:
    """Return the path behind a file descriptor that is open for writing but not appending, or else an empty string."""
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
    except OSError:  # the file was closed in the meantime
        return ""

    if flags and not int(flags[0], 8) & os.O_APPEND:
        return path
    return ""


def path_checksum(path: str) -> int:
    """Return the checksum that represents a path in ``FilesKeptOpen``, because messages have a size limit."""
    import zlib

    return zlib.crc32(os.fsencode(path))
