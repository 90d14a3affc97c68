"""Give earlier contents back to files that a process may already have opened again."""

import contextlib
import gc
import glob
import io
import os
import shutil
import stat
from collections.abc import Iterator, Sequence
from typing import Any

SHARED_MEMORY_FOLDER = "/dev/shm"
_DATABASE_SIGNATURE = b"SQLite format 3\0"


def open_for_writing(pid: str = "[0-9]*") -> dict[str, list[int]]:
    """Return the descriptors of the files that are open for writing, by path.

    Args:
        pid: A pattern for the processes to inspect, such as ``self``. By default, all that this user can see.
    """
    descriptors: dict[str, list[int]] = {}
    for link in glob.iglob(f"/proc/{pid}/fd/*"):
        with contextlib.suppress(OSError):  # the file was closed meanwhile
            if os.lstat(link).st_mode & stat.S_IWUSR:
                descriptors.setdefault(os.readlink(link), []).append(int(link.rpartition("/")[2]))
    return descriptors


def is_shared_memory(path: str) -> bool:
    """Return whether an open file lies where ``shm_open`` puts its segments, which are no output of a program."""
    return os.path.dirname(path) == SHARED_MEMORY_FOLDER


def is_text(path: str | os.PathLike[str]) -> bool:
    """Return whether a file looks like text, judging by the absence of null bytes at its start."""
    with open(path, "rb") as file:
        return b"\0" not in file.read(1024)


def is_database(path: str) -> bool:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(len(_DATABASE_SIGNATURE)) == _DATABASE_SIGNATURE
    return False


def flush(descriptors: Sequence[int]) -> list[Any]:
    """Flush this process's writers of some descriptors, and return them."""
    files = []
    for file in instances_of((io.TextIOWrapper, io.BufferedWriter)) if descriptors else ():
        with contextlib.suppress(OSError, ValueError, AttributeError):  # it is closed, or does not write to a file
            if file.fileno() in descriptors:
                file.flush()
                files.append(file)
    return files


@contextlib.contextmanager
def at_end_after(descriptors: Sequence[int]) -> Iterator[None]:
    """Flush this process's writers of a file before a block that changes it, and move them to its end afterwards."""
    files = flush(descriptors)
    yield
    for file in files:
        file.seek(0, os.SEEK_END)
    for descriptor in descriptors:
        os.lseek(descriptor, 0, os.SEEK_END)


def copy(source: str, target: str) -> None:
    """Copy a file with its times, or a link. ``shutil`` cannot copy a link while ``os.stat`` is patched."""
    if os.path.islink(source):
        os.symlink(os.readlink(source), target)
    else:
        shutil.copy2(source, target)


def overwrite(source: str, path: str, *, keeps_contents: bool) -> None:
    """Write ``source`` into the file at ``path``, before its present contents or instead of them."""
    with open(source, "rb") as old, open(path, "r+b") as new:
        tail = new.read() if keeps_contents else b""
        shutil.copyfileobj(old, new, 1 << 24)
        new.write(tail)
        if is_text(source):  # a binary file may be mapped into memory with its present size
            new.truncate()


def instances_of(classes: tuple[type, ...]) -> list[Any]:
    return [each for each in gc.get_objects() if issubclass(type(each), classes)]
