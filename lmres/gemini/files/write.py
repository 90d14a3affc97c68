"""Write a snapshot to checkpoint files so that it is either complete or absent, even if the writer crashes.

The data goes to temporary files in the step's folder, which are synced and then renamed, the manifest last. The data is
hashed during the write and must match the manifest's digests, which detects memory that has changed in the meantime.
Temporary files of a crashed writer are deleted with their step's folder. Local disks are written with direct I/O,
because copying into the page cache would take more CPU time than everything else.

On a file system that cannot rename, each file is written in one pass under its final name, again with the manifest
last. A hidden draft of the manifest exists until the end, and tells readers that a torn manifest was never complete
(see ``layout``).

An object store needs neither technique: an object appears atomically, after its digest has been checked. The manifest
is uploaded last.
"""

import contextlib
import errno
import mmap
import os
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import xxhash

from lmres.errors import DurableError
from lmres.gemini.files import layout
from lmres.gemini.files.bucket.storage import Bucket
from lmres.gemini.files.mount import make_folder, open_new_file, set_direct_io, sync, sync_folder, try_rename
from lmres.gemini.files.storage import open_storage
from lmres.gemini.files.storage_path import StoragePath, Url
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, StepRanges

CHUNK_BYTES = 4 << 20
_TEMP_PREFIX = ".part-"
_SYNC_BYTES = 64 << 20  # more unsynced data would slow down other writers on this host


def write_snapshot(
    directory: str | StoragePath,
    *,
    run_id: str,
    copy: SnapshotInfo,
    fds: Mapping[str, int],
    shared_by: int | None = None,
    cancel: threading.Event | None = None,
    on_progress: Callable[[int], None] = lambda _: None,
) -> StoragePath | None:
    """Write one rank's snapshot and its manifest to a checkpoint directory.

    A failed or cancelled write leaves nothing that counts as a snapshot, and does not affect other snapshots.

    Args:
        directory: The checkpoint directory.
        run_id: The id of the run.
        copy: The description of the snapshot.
        fds: For each part in ``copy.has``, a file descriptor whose contents start with the part. Another thread may
            replace an entry with the descriptor of a copy and then reuse the original memory, which must stay open.
        shared_by: The rank that writes the shared part, if this snapshot's rank does not.
        cancel: Setting this event cancels the write.
        on_progress: Called after every few megabytes with the number of bytes read from memory so far.

    Returns:
        The step's folder, or None if the write was cancelled.

    Raises:
        DurableError: If the storage fails or is full, or the snapshot has changed in memory.
    """
    folder = layout.step_folder(layout.run_folder(directory, run_id), copy.key)
    manifest = layout.encode_manifest(run_id, copy, shared_by)
    data = _SnapshotStream(copy, fds, cancel or threading.Event(), on_progress)
    if isinstance(folder, Url):
        return _upload(folder, run_id, data, manifest)

    writer = _FolderWriter(folder, data)
    try:
        make_folder(folder)
        free_bytes = _free_bytes(folder)
        if free_bytes is not None and free_bytes < data.total_bytes:
            raise DurableError(
                f"the checkpoint of {copy.key}, rank {copy.rank} needs {data.total_bytes} bytes in {folder}, "
                f"but only {free_bytes} are free: remove files or use another directory"
            ) from OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        writer.write(manifest)
    except _Cancelled:
        return None
    except OSError as error:
        free_bytes = _free_bytes(folder)
        free_space = "free space unknown" if free_bytes is None else f"{free_bytes} bytes free"
        raise DurableError(
            f"the checkpoint of {copy.key}, rank {copy.rank} could not be written to {folder}: "
            f"{error.strerror or error}, after {data.read_bytes} of {data.total_bytes} bytes, {free_space}"
        ) from error
    finally:
        writer.remove_unfinished()
    return folder


def write_marker(directory: str | StoragePath, run_id: str, key: SnapshotKey, name: str) -> None:
    """Create an empty marker file in a step's folder, even if the step has no snapshots yet.

    Args:
        directory: The checkpoint directory.
        run_id: The id of the run.
        key: The step to mark.
        name: The name of the marker, such as ``layout.FINISHED``.

    Raises:
        DurableError: If the file cannot be created.
    """
    folder = layout.step_folder(layout.run_folder(directory, run_id), key)
    _create_marker(folder, name)


def mark_skipped(directory: str | StoragePath, run_id: str, step_ranges: StepRanges) -> None:
    """Create the marker files that tell later jobs to skip the optimizer updates of these steps.

    Raises:
        DurableError: If a file cannot be created.
    """
    for first, last in step_ranges:
        _create_marker(layout.run_folder(directory, run_id), layout.skipped_name(first, last))


def _create_marker(folder: StoragePath, name: str) -> None:
    try:
        if isinstance(folder, Path):
            make_folder(folder)
        open_storage(folder).put(folder / name)
    except OSError as error:
        raise DurableError(
            f"failed to create the marker file '{name}' in {folder}: {error.strerror or error}"
        ) from error


class _Cancelled(Exception):
    pass


class _SnapshotStream:
    """Streams the contents of a snapshot's data file from memory, and checks the digests along the way.

    Args:
        copy: The description of the snapshot.
        fds: The file descriptor of each part's memory. Another thread may replace the entries.
        cancel: Once this event is set, reads raise ``_Cancelled``.
        on_progress: Called after each chunk with the number of bytes read so far.
    """

    def __init__(
        self, copy: SnapshotInfo, fds: Mapping[str, int], cancel: threading.Event, on_progress: Callable[[int], None]
    ) -> None:
        self.copy = copy
        self.read_bytes = 0
        self.total_bytes = layout.data_bytes(copy)
        self._fds = fds
        self._cancel = cancel
        self._on_progress = on_progress
        self._remaining_parts = [name for name in layout.data_parts(copy) if copy.part(name).length]
        self._offset = 0  # within the first remaining part
        self._hasher = xxhash.xxh3_128()

    def check_cancel(self) -> None:
        if self._cancel.is_set():
            raise _Cancelled

    def fill(self, into: memoryview) -> None:
        """Fill ``into`` with the next bytes. Raise ``DurableError`` at the end of a part whose digest is wrong."""
        while into:
            name = self._remaining_parts[0]
            part = self.copy.part(name)
            chunk_bytes = min(CHUNK_BYTES, part.length - self._offset)
            bytes_read = self._read(name, into[:chunk_bytes])
            self._hasher.update(into[:bytes_read])
            into = into[bytes_read:]
            self._offset += bytes_read

            if self._offset == part.length:
                digest = self._hasher.hexdigest()
                if digest != part.digest:
                    raise DurableError(
                        f"the checkpoint of {self.copy.key}, rank {self.copy.rank} was not written: its snapshot "
                        f"changed in memory ({part.length} bytes have the digest {digest}, expected {part.digest})"
                    )
                self._hasher = xxhash.xxh3_128()
                self._offset = 0
                self._remaining_parts = self._remaining_parts[1:]

            self.read_bytes += bytes_read
            self._on_progress(self.read_bytes)

    def chunks(self) -> Iterator[memoryview]:
        """Yield the data in two alternating page-aligned buffers. Only the last chunk may be short."""
        buffers = [memoryview(mmap.mmap(-1, CHUNK_BYTES, flags=mmap.MAP_PRIVATE)) for _ in range(2)]
        for number, start in enumerate(range(0, self.total_bytes, CHUNK_BYTES)):
            chunk = buffers[number % 2][: self.total_bytes - start]
            self.fill(chunk)
            yield chunk

    def _read(self, name: str, into: memoryview) -> int:
        """Read from a part at the current offset, and retry if its descriptor was replaced during the read."""
        self.check_cancel()
        fd = self._fds[name]
        bytes_read = os.preadv(fd, [into], self._offset)
        if not bytes_read:
            missing_bytes = self.copy.part(name).length - self._offset
            raise DurableError(f"failed to write a checkpoint: the snapshot buffer ends {missing_bytes} bytes early")
        if self._fds[name] == fd:
            return bytes_read
        return self._read(name, into)


def _upload(folder: Url, run_id: str, data: _SnapshotStream, manifest: bytes) -> Url | None:
    """Upload one snapshot to a URL.

    A complete data file is not deleted after a failure, because another host may be writing the same snapshot. Without
    a manifest the file is ignored, and it is deleted with its step.

    Args:
        folder: The step's folder.
        run_id: The id of the run.
        data: The contents of the data file.
        manifest: The contents of the manifest.

    Returns:
        The folder, or None if the upload was cancelled.
    """
    bucket = Bucket(folder)
    copy = data.copy
    manifest_path = folder / layout.manifest_name(copy.rank)
    draft = folder / f"{layout.DRAFT_PREFIX}{manifest_path.name}.0"
    try:
        if not bucket.is_atomic:
            if layout.scan(folder.parent.parent, run_id, [copy.rank], copy.key).copies:
                return folder  # a non-atomic overwrite could destroy the valid snapshot
            bucket.put(draft)
        bucket.upload(folder / layout.data_file(folder, copy).name, data.total_bytes, data.fill)
        data.check_cancel()
        bucket.put(manifest_path, manifest)
        if not bucket.is_atomic:
            bucket.remove(draft)
    except _Cancelled:
        return None
    except OSError as error:
        raise DurableError(
            f"the checkpoint of {copy.key}, rank {copy.rank} could not be written to {folder}: {error}"
        ) from error
    return folder


class _FolderWriter:
    """Writes one snapshot to a local folder, and tracks the unfinished files for cleanup."""

    def __init__(self, folder: Path, data: _SnapshotStream) -> None:
        self._folder = folder
        self._data = data
        self._manifest_path = folder / layout.manifest_name(data.copy.rank)
        self._data_path = folder / layout.data_file(folder, data.copy).name
        self._unfinished: list[Path] = []

    def write(self, manifest: bytes) -> None:
        """Write the data file and the manifest. The manifest's draft comes first, to test whether renaming works."""
        draft = self._hidden_path(layout.DRAFT_PREFIX, self._manifest_path.name)
        temp_manifest = self._hidden_path(_TEMP_PREFIX, self._manifest_path.name)
        self._write_file(draft, [memoryview(manifest)])
        if try_rename(draft, temp_manifest):
            self._unfinished = [temp_manifest]
            temp_data = self._hidden_path(_TEMP_PREFIX, self._data_path.name)
            self._write_file(temp_data, self._data.chunks(), sync_periodically=True)
            temp_data.rename(self._data_path)
            sync_folder(self._folder)
            temp_manifest.rename(self._manifest_path)
            self._unfinished = []
        else:
            self._write_in_place(manifest)
            self._unfinished = [draft]
        sync_folder(self._folder)

    def _write_in_place(self, manifest: bytes) -> None:
        """Write both files under their final names, on a file system that cannot rename.

        A file that already has the correct contents is left alone, so that a complete snapshot is never at risk. Any
        other existing file is deleted first, because such file systems cannot overwrite.
        """
        path = self._manifest_path
        if not self._is_file_intact():
            path.unlink(missing_ok=True)
            self._data_path.unlink(missing_ok=True)
            self._write_file(self._data_path, self._data.chunks())

        is_manifest_intact = path.is_file() and path.stat().st_size == len(manifest) and path.read_bytes() == manifest
        if not is_manifest_intact:
            sync_folder(self._folder)
            path.unlink(missing_ok=True)
            self._write_file(path, [memoryview(manifest)])

    def _is_file_intact(self) -> bool:
        """Return whether the data file already exists with the expected size and digests."""
        copy = self._data.copy
        if not self._data_path.is_file() or self._data_path.stat().st_size != self._data.total_bytes:
            return False
        with self._data_path.open("rb") as file:
            for part in map(copy.part, layout.data_parts(copy)):
                hasher = xxhash.xxh3_128()
                for start in range(0, part.length, CHUNK_BYTES):
                    self._data.check_cancel()
                    hasher.update(file.read(min(CHUNK_BYTES, part.length - start)))
                if hasher.hexdigest() != part.digest:
                    return False
        return True

    def _hidden_path(self, prefix: str, name: str) -> Path:
        return self._folder / f"{prefix}{name}.{secrets.token_hex(8)}"

    def _write_file(self, path: Path, chunks: Iterable[memoryview], *, sync_periodically: bool = False) -> None:
        """Create, write and fsync a file.

        Args:
            path: The file, which must not exist yet.
            chunks: The contents.
            sync_periodically: Whether to also fsync every ``_SYNC_BYTES``, and to use direct I/O on a block device. On
                a mounted bucket, an early fsync may finalize the upload.
        """
        with open_new_file(path) as file:
            self._unfinished.append(path)
            fd = file.fileno()
            unsynced_bytes = 0
            device = os.fstat(fd).st_dev
            use_direct_io = sync_periodically and Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").exists()

            def write_chunk(chunk: memoryview) -> None:
                nonlocal unsynced_bytes
                if use_direct_io:
                    set_direct_io(fd, len(chunk) == CHUNK_BYTES)
                _write_all(fd, chunk)
                unsynced_bytes += len(chunk)
                if sync_periodically and unsynced_bytes >= _SYNC_BYTES:
                    _sync_and_evict(fd)
                    unsynced_bytes = 0

            _write_overlapped(chunks, write_chunk)
            _sync_and_evict(fd)

    def remove_unfinished(self) -> None:
        for path in reversed(self._unfinished):
            with contextlib.suppress(OSError):
                path.unlink()
        with contextlib.suppress(OSError):  # fails unless the folder is empty
            self._folder.rmdir()


def _write_overlapped(chunks: Iterable[memoryview], write_chunk: Callable[[memoryview], None]) -> None:
    """Write each full chunk in a background thread while the next chunk is read."""
    with ThreadPoolExecutor(1, "put") as executor:
        pending_write: Future[None] | None = None
        for chunk in chunks:
            if pending_write is not None:
                pending_write.result()
            pending_write = None
            if len(chunk) == CHUNK_BYTES:
                try:
                    pending_write = executor.submit(write_chunk, chunk)
                except RuntimeError:  # no thread can start, for example during interpreter shutdown
                    executor.shutdown(cancel_futures=True)
            if pending_write is None:
                write_chunk(chunk)
        if pending_write is not None:
            pending_write.result()


def _sync_and_evict(fd: int) -> None:
    """Fsync a file and evict it from the page cache, to leave the host's memory to the training."""
    sync(fd)
    with contextlib.suppress(OSError):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def _write_all(fd: int, data: memoryview) -> None:
    """Write all bytes, falling back to buffered I/O if the file system rejects a direct write."""
    while data:
        try:
            written = os.write(fd, data)
            data = data[written:]
        except OSError as error:  # direct I/O needs an alignment that only the file system knows
            if error.errno != errno.EINVAL:
                raise
            was_direct = set_direct_io(fd, False)
            if not was_direct:
                raise


def _free_bytes(folder: Path) -> int | None:
    try:
        stats = os.statvfs(folder)
    except OSError:
        return None
    if not stats.f_blocks:  # some file systems do not report their size
        return None
    return stats.f_bavail * stats.f_frsize
