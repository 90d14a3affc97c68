"""Write snapshots to files, so that each one is complete or absent, however the writer ends.

The bytes go to temporary files in the same folder. They are synchronised and renamed, the manifest last. The bytes are
hashed while they are written, and the digest must match the manifest. So memory that changed meanwhile is noticed.
Temporary files of a dead writer are removed with the folder of their step.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path

import xxhash

from lmres.errors import DurableError
from lmres.gemini.files.layout import (
    BANNED,
    SET_ASIDE,
    data_files,
    encode_manifest,
    manifest_name,
    run_folder,
    set_aside_after,
    step_folder,
)
from lmres.gemini.protocol.inventory import Copy, Key, StatePart

CHUNK_BYTES = 4 << 20
_SYNC_BYTES = 64 << 20  # more unwritten data would slow down other writers on this host


def write_image(
    directory: str | Path, *, run_id: str, image: Copy, fds: Mapping[str, int], cancel: threading.Event | None = None
) -> Path | None:
    """Write the snapshot and its manifest, and return their folder. Return None if ``cancel`` was set.

    ``fds``: for each part in ``image.has`` a descriptor of the memory that begins with its bytes. Raises
    ``DurableError``. Then, and if it was cancelled, nothing is left of it and all other snapshots are untouched.
    """
    folder = step_folder(run_folder(directory, run_id), image.key)
    writer = _Writer(folder, image, cancel or threading.Event())
    try:
        _make_folder(folder)
        writer.check_room()
        for name, parts in data_files(image).items():
            writer.write(name, (chunk for part in parts for chunk in writer.chunks(image.part(part), fds[part])))
        writer.write(manifest_name(image.rank), [memoryview(encode_manifest(run_id, image))])
        writer.put_in_place()
    except _Cancelled:
        return None
    except OSError as error:
        free = _free_bytes(folder)
        raise DurableError(
            f"{image.key}, rank {image.rank} could not be written to {folder}: {error.strerror or error}, after "
            f"{writer.done} of {writer.total} bytes, {'unknown' if free is None else free} bytes free"
        ) from error
    finally:
        writer.remove_temporary()
    return folder


def mark_set_aside(directory: str | Path, run_id: str, key: Key) -> None:
    """Protect the files of this step from being removed. Raises DurableError."""
    folder = step_folder(run_folder(directory, run_id), key)
    try:
        (folder / SET_ASIDE).touch()
        _sync_folder(folder)
    except OSError as error:
        raise DurableError(f"{folder} cannot be marked as set aside: {error.strerror or error}") from error


def ban_after(directory: str | Path, run_id: str, image: Copy) -> None:
    """Let the next job prefer this snapshot's step to newer ones that are set aside. Raises DurableError."""
    try:
        for folder in set_aside_after(directory, run_id, image):
            (folder / BANNED).touch()
            _sync_folder(folder)
        own = step_folder(run_folder(directory, run_id), image.key) / BANNED
        if own.exists():
            own.unlink(missing_ok=True)  # another host may be faster
    except OSError as error:
        raise DurableError(f"the next job may continue from another step than {image.step}: {error}") from error


class _Cancelled(Exception):
    pass


class _Writer:
    """The temporary files of one snapshot."""

    def __init__(self, folder: Path, image: Copy, cancel: threading.Event) -> None:
        self.done = 0
        self.total = sum(part.length for part in image.held())
        self._folder = folder
        self._image = image
        self._cancel = cancel
        self._temporary: dict[str, Path] = {}

    def check_room(self) -> None:
        free = _free_bytes(self._folder)
        if free is not None and free < self.total:
            raise DurableError(
                f"{self._image.key}, rank {self._image.rank} needs {self.total} bytes in {self._folder}, "
                f"{free} are free: remove files or give another directory"
            )

    def chunks(self, part: StatePart, fd: int) -> Iterator[memoryview]:
        """Read the bytes of a part. Raises DurableError at the end if they do not have its digest."""
        state = xxhash.xxh3_128()
        buffer = memoryview(bytearray(min(CHUNK_BYTES, part.length)))
        start = 0
        while start < part.length:
            if self._cancel.is_set():
                raise _Cancelled
            got = os.preadv(fd, [buffer[: part.length - start]], start)
            if not got:
                raise DurableError(f"the memory to write ends {part.length - start} bytes early")
            state.update(buffer[:got])
            yield buffer[:got]
            start += got
            self.done += got
        if state.hexdigest() != part.digest:
            raise DurableError(
                f"{self._image.key}, rank {self._image.rank} is not written: its memory has changed ({part.length} "
                f"bytes should have the digest {part.digest} and have {state.hexdigest()})"
            )

    def write(self, name: str, chunks: Iterator[memoryview] | list[memoryview]) -> None:
        path = self._temporary[name] = self._folder / f".part-{name}.{secrets.token_hex(8)}"
        unsynced = 0
        with path.open("xb", buffering=0) as file:
            for chunk in chunks:
                _write_all(file.fileno(), chunk)
                unsynced += len(chunk)
                if unsynced >= _SYNC_BYTES:
                    os.fdatasync(file.fileno())
                    unsynced = 0
            os.fsync(file.fileno())
            with contextlib.suppress(OSError):  # keep the host's memory free for training
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def put_in_place(self) -> None:
        """Give the files their names, in the order in which they were written."""
        for name in list(self._temporary):
            if name == manifest_name(self._image.rank):
                _sync_folder(self._folder)
            self._temporary[name].rename(self._folder / name)
            del self._temporary[name]
        _sync_folder(self._folder)

    def remove_temporary(self) -> None:
        for path in self._temporary.values():
            with contextlib.suppress(OSError):
                path.unlink()
        with contextlib.suppress(OSError):  # a folder that is not empty stays
            self._folder.rmdir()


def _write_all(fd: int, data: memoryview) -> None:
    while data:
        data = data[os.write(fd, data) :]


def _make_folder(folder: Path) -> None:
    """Create the folder and its parents, and synchronise each."""
    missing = [path for path in (folder, *folder.parents) if not path.exists()]
    for path in reversed(missing):
        path.mkdir(exist_ok=True)
        _sync_folder(path.parent)


def _sync_folder(folder: Path) -> None:
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in {errno.EINVAL, errno.EBADF}:  # some file systems need no synchronising
            raise
    finally:
        os.close(fd)


def _free_bytes(folder: Path) -> int | None:
    try:
        found = os.statvfs(folder)
    except OSError:
        return None
    return found.f_bavail * found.f_frsize if found.f_blocks else None  # some file systems do not report it
