"""Write snapshots to files, so that each one is complete or absent, however the writer ends.

The bytes go to temporary files in the same folder. They are synchronised and renamed, the manifest last. The bytes are
hashed while they are written, and the digest must match the manifest. So memory that changed meanwhile is noticed.
Temporary files of a dead writer are removed with the folder of their step. A local disk is written directly: a copy
into the page cache would take more processor time than all the rest.

A file system that cannot rename gets each file under its final name, in one pass, again the manifest last. The hidden
draft of the manifest stays until the end. It tells a reader that a torn manifest was never complete (``layout``).

An object store needs neither: an object appears as a whole, after its digest was checked. The manifest is put last.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import xxhash

from lmres.errors import DurableError
from lmres.gemini.files.bucket import Bucket
from lmres.gemini.files.layout import (
    BANNED,
    DRAFT,
    FINISHED,
    SET_ASIDE,
    data_files,
    encode_manifest,
    manifest_name,
    run_folder,
    scan,
    set_aside_after,
    step_folder,
)
from lmres.gemini.files.mount import is_on_local_disk, make_folder, set_direct, sync, sync_folder, try_rename
from lmres.gemini.files.place import Place, Url
from lmres.gemini.files.storage import storage_of
from lmres.gemini.protocol.inventory import Copy, Key, StatePart

CHUNK_BYTES = 4 << 20
_TEMPORARY = ".part-"
_SYNC_BYTES = 64 << 20  # more unwritten data would slow down other writers on this host


def write_image(
    directory: str | Place,
    *,
    run_id: str,
    image: Copy,
    fds: Mapping[str, int],
    shared_by: int | None = None,
    cancel: threading.Event | None = None,
    moved: Callable[[int], None] = lambda _: None,
) -> Place | None:
    """Write the snapshot and its manifest, and return their folder. Return None if ``cancel`` was set.

    ``fds``: for each part in ``image.has`` a descriptor of the memory that begins with its bytes. Another
    thread may replace it by that of a copy, and then reuse the first memory, which must stay open. Raises
    ``DurableError``. Then, and if it was cancelled, nothing counts of it and all other snapshots are untouched.
    ``moved`` is told after every few megabytes how many bytes have been read from the memory.
    ``shared_by``: the rank that writes the shared part, if that is another one.
    """
    folder = step_folder(run_folder(directory, run_id), image.key)
    manifest = encode_manifest(run_id, image, shared_by)
    if isinstance(folder, Url):
        return _Uploader(image, cancel or threading.Event(), moved).write(folder, run_id, fds, manifest)
    writer = _Writer(folder, image, cancel or threading.Event(), moved)
    try:
        make_folder(folder)
        writer.check_room()
        writer.write(fds, manifest)
    except _Cancelled:
        return None
    except OSError as error:
        free = _free_bytes(folder)
        raise DurableError(
            f"{image.key}, rank {image.rank} could not be written to {folder}: {error.strerror or error}, after "
            f"{writer.done} of {writer.total} bytes, {'unknown' if free is None else free} bytes free"
        ) from error
    finally:
        writer.remove_unfinished()
    return folder


def mark_set_aside(directory: str | Place, run_id: str, key: Key) -> None:
    """Protect the files of this step from being removed. Raises DurableError."""
    folder = step_folder(run_folder(directory, run_id), key)
    try:
        storage_of(folder).put(folder / SET_ASIDE)
    except OSError as error:
        raise DurableError(f"{folder} cannot be marked as set aside: {error.strerror or error}") from error


def mark_banned(directory: str | Place, run_id: str, key: Key) -> None:
    """Let the next job prefer all other steps to this one, also if its files come only later. Raises DurableError."""
    _mark(directory, run_id, key, BANNED)


def mark_finished(directory: str | Place, run_id: str, key: Key) -> None:
    """Record that the training has reached its end at this step. Raises DurableError."""
    _mark(directory, run_id, key, FINISHED)


def _mark(directory: str | Place, run_id: str, key: Key, name: str) -> None:
    folder = step_folder(run_folder(directory, run_id), key)
    try:
        if isinstance(folder, Path):
            make_folder(folder)
        storage_of(folder).put(folder / name)
    except OSError as error:
        raise DurableError(f"{folder} cannot be marked as {name}: {error.strerror or error}") from error


def ban_after(directory: str | Place, run_id: str, image: Copy) -> None:
    """Let the next job prefer this snapshot's step to newer ones that are set aside. Raises DurableError."""
    try:
        for folder in set_aside_after(directory, run_id, image):
            storage_of(folder).put(folder / BANNED)
        own = step_folder(run_folder(directory, run_id), image.key) / BANNED
        storage_of(own).remove(own)
    except OSError as error:
        raise DurableError(f"the next job may continue from another step than {image.step}: {error}") from error


class _Cancelled(Exception):
    pass


class _Memory:
    """Reads the bytes of one snapshot for a writer. ``done``: how many of ``total`` it has taken."""

    def __init__(self, image: Copy, cancel: threading.Event, moved: Callable[[int], None]) -> None:
        self._moved = moved
        self.done = 0
        self.total = sum(part.length for part in image.held())
        self._image = image
        self._cancel = cancel

    def length(self, parts: Iterable[str]) -> int:
        return sum(self._image.part(name).length for name in parts)

    def filler(self, parts: Iterable[str], fds: Mapping[str, int]) -> Callable[[memoryview], None]:
        """Return a function that fills memory with the next bytes of these parts.

        It raises DurableError at the end of a part that does not have its digest.
        """
        left, state, start = [name for name in parts if self._image.part(name).length], xxhash.xxh3_128(), 0

        def fill(into: memoryview) -> None:
            nonlocal start
            while into:
                part = self._image.part(left[0])
                got = self._read(fds, left[0], start, into[: min(CHUNK_BYTES, part.length - start)])
                state.update(into[:got])
                into, start = into[got:], start + got
                if start == part.length:
                    self._check(part, state.hexdigest())
                    state.reset()
                    start = 0
                    del left[0]
                self.done += got
                self._moved(self.done)

        return fill

    def _read(self, fds: Mapping[str, int], name: str, start: int, into: memoryview) -> int:
        if self._cancel.is_set():
            raise _Cancelled
        fd = fds[name]
        got = os.preadv(fd, [into], start)
        if not got:
            raise DurableError(f"the memory to write ends {self._image.part(name).length - start} bytes early")
        return got if fds[name] == fd else self._read(fds, name, start, into)

    def _check(self, part: StatePart, digest: str) -> None:
        if digest != part.digest:
            raise DurableError(
                f"{self._image.key}, rank {self._image.rank} is not written: its memory has changed ({part.length} "
                f"bytes should have the digest {part.digest} and have {digest})"
            )

    def _content(self, parts: Sequence[str], fds: Mapping[str, int]) -> Iterator[memoryview]:
        """Yield the bytes in two buffers in turn, each aligned to a page. Only the last chunk is not full."""
        length, fill = self.length(parts), self.filler(parts, fds)
        buffers = [memoryview(mmap.mmap(-1, CHUNK_BYTES, flags=mmap.MAP_PRIVATE)) for _ in range(2)]
        for number, start in enumerate(range(0, length, CHUNK_BYTES)):
            chunk = buffers[number % 2][: length - start]
            fill(chunk)
            yield chunk


class _Uploader(_Memory):
    """Writes one snapshot to a URL."""

    def write(self, folder: Url, run_id: str, fds: Mapping[str, int], manifest: bytes) -> Url | None:
        """Files that are complete stay after a failure, since another host may be writing the same snapshot. Without a
        manifest they do not count, and they are removed with their step."""
        bucket, image = Bucket(folder), self._image
        path = folder / manifest_name(image.rank)
        draft = folder / f"{DRAFT}{path.name}.0"
        try:
            if not bucket.is_atomic:
                if scan(folder.parent.parent, run_id, [image.rank], image.key).images:
                    return folder  # writing it again would put it at risk
                bucket.put(draft)
            for name, parts in data_files(image).items():
                bucket.upload(folder / name, self.length(parts), self.filler(parts, fds))
            if self._cancel.is_set():
                return None
            bucket.put(path, manifest)
            if not bucket.is_atomic:
                bucket.remove(draft)
        except _Cancelled:
            return None
        except OSError as error:
            raise DurableError(f"{image.key}, rank {image.rank} could not be written to {folder}: {error}") from error
        return folder


class _Writer(_Memory):
    """The unfinished files of one snapshot in a folder."""

    def __init__(self, folder: Path, image: Copy, cancel: threading.Event, moved: Callable[[int], None]) -> None:
        super().__init__(image, cancel, moved)
        self._folder = folder
        self._unfinished: list[Path] = []

    def check_room(self) -> None:
        free = _free_bytes(self._folder)
        if free is not None and free < self.total:
            raise DurableError(
                f"{self._image.key}, rank {self._image.rank} needs {self.total} bytes in {self._folder}, "
                f"{free} are free: remove files or give another directory"
            )

    def write(self, fds: Mapping[str, int], manifest: bytes) -> None:
        """Write all files. The draft of the manifest is first: it shows whether this file system renames."""
        name = manifest_name(self._image.rank)
        draft, temporary = self._hidden(DRAFT, name), self._hidden(_TEMPORARY, name)
        self._create(draft, [memoryview(manifest)])
        contents = {file: self._content(parts, fds) for file, parts in data_files(self._image).items()}
        if try_rename(draft, temporary):
            self._unfinished = [temporary]
            self._write_and_rename(contents)
            sync_folder(self._folder)
            temporary.rename(self._folder / name)
            self._unfinished = []
        else:
            self._write_in_place(contents, manifest)
            self._unfinished = [draft]
        sync_folder(self._folder)

    def _write_and_rename(self, contents: Mapping[str, Iterator[memoryview]]) -> None:
        temporary = {name: self._hidden(_TEMPORARY, name) for name in contents}
        for name, chunks in contents.items():
            self._create(temporary[name], chunks, syncs_early=True)
        for name, path in temporary.items():
            path.rename(self._folder / name)

    def _write_in_place(self, contents: Mapping[str, Iterator[memoryview]], manifest: bytes) -> None:
        """Files that have the right bytes already stay, so a complete snapshot is not at risk. Others are removed
        first, since such file systems do not overwrite."""
        path = self._folder / manifest_name(self._image.rank)
        for name, chunks in contents.items():
            if not self._is_intact(name):
                path.unlink(missing_ok=True)
                (self._folder / name).unlink(missing_ok=True)
                self._create(self._folder / name, chunks)
        if not (path.is_file() and path.stat().st_size == len(manifest) and path.read_bytes() == manifest):
            sync_folder(self._folder)
            path.unlink(missing_ok=True)
            self._create(path, [memoryview(manifest)])

    def _is_intact(self, name: str) -> bool:
        path, parts = self._folder / name, [self._image.part(part) for part in data_files(self._image)[name]]
        if not path.is_file() or path.stat().st_size != sum(part.length for part in parts):
            return False
        with path.open("rb") as file:
            for part in parts:
                state = xxhash.xxh3_128()
                for start in range(0, part.length, CHUNK_BYTES):
                    if self._cancel.is_set():
                        raise _Cancelled
                    state.update(file.read(min(CHUNK_BYTES, part.length - start)))
                if state.hexdigest() != part.digest:
                    return False
        return True

    def _hidden(self, prefix: str, name: str) -> Path:
        return self._folder / f"{prefix}{name}.{secrets.token_hex(8)}"

    def _create(self, path: Path, chunks: Iterable[memoryview], *, syncs_early: bool = False) -> None:
        """``syncs_early``: also before the end. In a bucket, that may end the upload."""
        with path.open("xb", buffering=0) as file:
            self._unfinished.append(path)
            fd, unsynced = file.fileno(), 0
            is_local = syncs_early and is_on_local_disk(fd)

            def put(chunk: memoryview) -> None:
                nonlocal unsynced
                if is_local:
                    set_direct(fd, len(chunk) == CHUNK_BYTES)
                _write_all(fd, chunk)
                unsynced += len(chunk)
                if syncs_early and unsynced >= _SYNC_BYTES:
                    _store(fd)
                    unsynced = 0

            _overlapped(chunks, put)
            _store(fd)

    def remove_unfinished(self) -> None:
        for path in reversed(self._unfinished):
            with contextlib.suppress(OSError):
                path.unlink()
        with contextlib.suppress(OSError):  # a folder that is not empty stays
            self._folder.rmdir()


def _overlapped(chunks: Iterable[memoryview], put: Callable[[memoryview], None]) -> None:
    """Put each full chunk in a thread, while the next one is read."""
    with ThreadPoolExecutor(1, "put") as thread:
        running: Future[None] | None = None
        for chunk in chunks:
            if running is not None:
                running.result()
            running = None
            if len(chunk) == CHUNK_BYTES:
                try:
                    running = thread.submit(put, chunk)
                except RuntimeError:  # no thread starts, as in an interpreter that is ending
                    thread.shutdown(cancel_futures=True)
            if running is None:
                put(chunk)
        if running is not None:
            running.result()


def _store(fd: int) -> None:
    """Synchronise a file, and drop its cached pages: the host's memory is for training."""
    sync(fd)
    with contextlib.suppress(OSError):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def _write_all(fd: int, data: memoryview) -> None:
    while data:
        try:
            data = data[os.write(fd, data) :]
        except OSError as error:  # a direct write needs an alignment that only the file system knows
            if error.errno != errno.EINVAL or not set_direct(fd, False):
                raise


def _free_bytes(folder: Path) -> int | None:
    try:
        found = os.statvfs(folder)
    except OSError:
        return None
    return found.f_bavail * found.f_frsize if found.f_blocks else None  # some file systems do not report it
