"""Copy the files of an earlier process to their new place. The old ones are only read."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import threading
import uuid
import zlib
from collections.abc import Iterator
from pathlib import Path

from lmres.adapters.runtime import agent_link

PIECE_BYTES = 1 << 24
POLL_S = 0.05
PREFIX = ".lmres-"
"""Begins the names of locks, and of copies that are not complete yet."""


@contextlib.contextmanager
def turn(old: Path, folder: Path) -> Iterator[bool]:
    """Yield True if this process must copy ``old`` into ``folder``, False once another rank has done so.

    The wait ends when that rank ends. If it hangs, it shows no progress, and its agent ends it."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{PREFIX}{zlib.crc32(bytes(old)):08x}"
    with path.open("a+b") as lock:
        is_first = True
        while True:
            try:
                fcntl.flock(lock, (fcntl.LOCK_EX if is_first else fcntl.LOCK_SH) | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                is_first = False
            except OSError:  # on a file system without locks, several ranks may make the same copy
                break
            threading.Event().wait(POLL_S)
            mark_progress()
        try:
            yield is_first
        finally:
            path.unlink(missing_ok=True)


def copy_folder(old: Path, new: Path) -> None:
    """Create a folder, or finish it. It gets the time of the old one, because programs sort checkpoints by it."""
    new.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(PermissionError):  # it belongs to another user
        os.utime(new, (old.stat().st_mtime,) * 2)


def copy_file(old: Path, new: Path) -> None:
    """Copy a file or a link with its times. It appears under its name when it is complete."""
    new.parent.mkdir(parents=True, exist_ok=True)
    part = new.with_name(PREFIX + uuid.uuid4().hex)
    try:
        if old.is_symlink():
            part.symlink_to(old.readlink())
            status = old.lstat()
            os.utime(part, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)
        else:
            with part.open("wb") as target:
                target.writelines(_pieces(old))
            shutil.copystat(old, part)
        part.replace(new)
    finally:
        part.unlink(missing_ok=True)


def shared_bytes(old: Path, new: Path) -> int:
    """Return the length of the lines with which both files begin."""
    shared = 0
    with old.open("rb") as earlier, new.open("rb") as later:
        while (line := earlier.readline(PIECE_BYTES)) and later.read(len(line)) == line:
            shared += len(line)
    mark_progress()
    return shared


def put_before(old: Path, new: Path) -> None:
    """Put the lines of ``old`` before those of ``new``. Lines with which both begin, such as a header, stay once.

    The file is changed in place, because the program may have it open."""
    with new.open("r+b") as later:
        later.seek(shared_bytes(old, new))
        own = later.read()
        # The file grows first: a full disk then destroys nothing, and other ranks append behind the moved lines.
        later.seek(old.stat().st_size)
        os.posix_fallocate(later.fileno(), 0, later.tell() + len(own))
        later.write(own)
        later.seek(0)
        later.writelines(_pieces(old))


def _pieces(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while piece := file.read(PIECE_BYTES):
            yield piece
            mark_progress()


def mark_progress() -> None:
    if (worker := agent_link.current()) is not None:
        worker.mark_progress()
