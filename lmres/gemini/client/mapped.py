"""Map the vault's shared memory into a worker, and release it if the vault dies.

A program may close all file descriptors and then reuse their numbers for other files. Long-lived descriptors are
therefore wrapped in ``GuardedFd``, and are neither used nor closed once their number refers to a different file.
"""

from __future__ import annotations

import builtins
import contextlib
import os
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from lmres.gemini.madvise import DONTNEED, POPULATE_READ, POPULATE_WRITE, REMOVE, advise, map_snapshot_memory
from lmres.gemini.protocol import messages

if TYPE_CHECKING:
    from lmres.gemini.reading import StepSource

_MIN_READ_AHEAD_BYTES = 32 << 20
_RELEASE_TIMEOUT_S = 30.0
_POLL_S = 0.05
_EMPTY_VIEW = memoryview(bytearray())


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Grant:
    """A buffer into which the worker may write one snapshot.

    Attributes:
        buffer: The index of the buffer.
        number: Identifies this grant to the vault.
        shared: Writable memory for the shared part, at least as large as reserved. Empty unless ``stores_shared``.
        own: Writable memory for the rank-local part, at least as large as reserved.
        stores_shared: False if a replica on this host stores the shared part instead.
        wants_checksum: Whether the seal must include a checksum of the shared part, for comparing local replicas.
    """

    buffer: int
    number: int
    shared: memoryview
    own: memoryview
    stores_shared: bool = True
    wants_checksum: bool = False


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class SnapshotPreview:
    """Gives access to byte ranges of a snapshot that the vault is still loading. They may not be digest-checked.

    Attributes:
        own_length: The length of the whole rank-local part.
        read: Takes ranges and an ``on_wait`` callback, and returns the bytes of each range. Returns None if the vault
            has not delivered them in advance, and raises VaultError like ``WorkerVault.await_restore``.
        is_loading: Returns whether the vault has yet to deliver the snapshot or an error.
    """

    own_length: int
    read: Callable[[Sequence[messages.PartRange], Callable[[], None]], list[bytes] | None]
    is_loading: Callable[[], bool]


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class RestoredSnapshot:
    """The snapshot from which a worker resumes, mapped read-only.

    The views and ``reshard_source`` stay valid until the worker seals its first grant.

    Attributes:
        origin: The generation in which the snapshot was captured.
        source: Where the vault found the snapshot: ``local``, ``peer``, ``replica`` or ``durable``.
        shared: The shared part.
        own: The rank-local part.
        bytes: The total size of both parts.
        fetch_ms: How long the vault took to load and check the snapshot.
        reshard_source: Reads the snapshots of all old ranks. Set only if the step was captured with a different world
            size, in which case this snapshot is that of ``inventory.donor_rank``. Reads raise StateError if a part is
            lost, and another VaultError if a retry may succeed.
        await_remainder: Set if only the rank-local part, or its beginning, has arrived so far. Takes an ``on_wait``
            callback, and continues ``WorkerVault.await_restore`` to return the whole snapshot.
        preview: Set together with ``await_remainder``.
    """

    step: int
    origin: int
    source: str
    shared: memoryview
    own: memoryview
    bytes: int
    fetch_ms: float
    reshard_source: StepSource | None = None
    await_remainder: Callable[[Callable[[], None]], RestoredSnapshot | None] | None = None
    preview: SnapshotPreview | None = None

    def read(self, where: messages.PartRange) -> builtins.bytes:
        """Return a copy of a byte range, which is cut short where the part ends."""
        part = self.own if where.part == "own" else self.shared
        return part[where.start : where.start + where.length].tobytes()

    @staticmethod
    def from_message(message: messages.SnapshotFound, fds: list[int]) -> RestoredSnapshot:
        """Map a whole snapshot from the file descriptors of its shared and rank-local parts."""
        shared = map_readonly(fds[0], message.shared_length)
        own = map_readonly(fds[1], message.own_length)
        size = len(shared) + len(own)
        step, origin = message.key
        return RestoredSnapshot(
            step=step,
            origin=origin,
            source=message.source,
            shared=shared,
            own=own,
            bytes=size,
            fetch_ms=message.fetch_ms,
        )

    @staticmethod
    def from_local_part(message: messages.OwnPartFound, fd: int) -> RestoredSnapshot:
        """Map what the vault has sent in advance of the rank-local part, leaving ``shared`` empty."""
        own = map_readonly(fd, message.sent_length)
        step, origin = message.key
        return RestoredSnapshot(
            step=step,
            origin=origin,
            source=message.source,
            shared=_EMPTY_VIEW,
            own=own,
            bytes=message.bytes,
            fetch_ms=0,
        )


class _MappedPart(NamedTuple):
    view: memoryview
    file_id: tuple[int, int]


class MappedBuffers:
    """A worker's mappings of the current vault's snapshot buffers.

    The client's background thread updates the mappings, and the training thread reads them.
    """

    def __init__(self) -> None:
        self.grant: Grant | None = None
        self.is_being_written = False
        """Whether the worker may be writing to a granted buffer. Stays set if the vault dies."""
        self.granted_views: tuple[memoryview, ...] = ()
        """The mappings that were granted at least once. A buffer that is never granted need not be pinned."""
        self._parts: dict[tuple[int, str], _MappedPart] = {}  # by buffer index and part name

    def map(self, message: messages.BufferMemory, fds: list[int]) -> None:
        """Map the parts of a buffer. Existing mappings of the same memory are reused, because they may be pinned."""
        parts = {(buffer, name): part for (buffer, name), part in self._parts.items() if buffer != message.buffer}
        lengths = {"shared": message.shared_bytes, "own": message.own_bytes}
        nonempty_names = [name for name in lengths if lengths[name]]
        for name, fd in zip(nonempty_names, fds, strict=True):
            part = self._parts.get((message.buffer, name))
            file_id = _file_id(fd)
            if part is None or part.file_id != file_id:
                part = _MappedPart(map_writable(fd, lengths[name]), file_id)
            parts[message.buffer, name] = part
        self._parts = parts
        self._update_granted_views()

    def on_grant(self, message: messages.GrantBuffer) -> None:
        """Publish the buffer that the vault has granted as ``self.grant``."""
        grant = Grant(
            buffer=message.buffer,
            number=message.number,
            shared=self._parts[message.buffer, "shared"].view if message.stores_shared else _EMPTY_VIEW,
            own=self._parts[message.buffer, "own"].view,
            stores_shared=message.stores_shared,
            wants_checksum=message.wants_checksum,
        )
        self._update_granted_views(grant.shared, grant.own)
        self.grant = grant

    def _update_granted_views(self, *new_views: memoryview) -> None:
        granted_ids = set(map(id, (*self.granted_views, *new_views)))
        self.granted_views = tuple(part.view for part in self._parts.values() if id(part.view) in granted_ids)

    def clear(self) -> tuple[memoryview, ...]:
        """Forget all buffers and the current grant, and return the views that were mapped."""
        parts = self._parts
        self.granted_views = ()
        self.grant = None
        self._parts = {}
        return tuple(part.view for part in parts.values())

    def release_pages(self, views: tuple[memoryview, ...], vault_pid: int, stop_event: threading.Event) -> None:
        """Release the memory pages of a disconnected vault's buffers.

        The kernel keeps shared memory while any process maps it, so a dead vault's pages must be freed explicitly. This
        method first waits, for a bounded time, until the worker stops writing and the vault exits. If the worker is
        still writing then, nothing is released. If the vault is still alive, its data is left intact.

        Args:
            views: The mappings to release.
            vault_pid: The process id of the vault that owned the memory.
            stop_event: Ends the wait early when set.
        """
        deadline_s = time.monotonic() + _RELEASE_TIMEOUT_S
        while views and (self.is_being_written or not has_exited(vault_pid)) and time.monotonic() < deadline_s:
            if stop_event.wait(_POLL_S):
                break

        if self.is_being_written:
            return
        for view in views:
            with contextlib.suppress(OSError):  # on failure, the memory is freed with its last mapping
                advise(view, REMOVE if has_exited(vault_pid) else DONTNEED)


class GuardedFd:
    """A file descriptor that remembers its file, to detect if the program closes it or reuses its number."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._file_id = _file_id(fd)

    def is_same_file(self, fd: int) -> bool:
        """Return whether ``fd`` is open and refers to the file that this object was created with."""
        try:
            return _file_id(fd) == self._file_id
        except OSError:
            return False

    def close(self) -> None:
        """Close the descriptor if it still refers to the original file."""
        if self.is_same_file(self.fd):
            os.close(self.fd)


def map_writable(fd: int, length: int, *, prefault: bool = True) -> memoryview:
    """Map shared memory for writing. With ``prefault``, populate the page tables to speed up the first write."""
    view = memoryview(map_snapshot_memory(fd, max(length, 1)))
    if prefault:
        with contextlib.suppress(OSError):  # a failure only slows down the first capture
            advise(view, POPULATE_WRITE)
    return view[:length]


def map_readonly(fd: int, length: int) -> memoryview:
    """Map a snapshot part read-only.

    Page faults take almost as long as copying the data, so a background thread prefaults large parts.
    """
    view = memoryview(map_snapshot_memory(fd, max(length, 1), is_writable=False))

    def read_ahead() -> None:
        with contextlib.suppress(OSError):  # a failure only slows down the restore
            advise(view, POPULATE_READ)

    if length >= _MIN_READ_AHEAD_BYTES:
        with contextlib.suppress(RuntimeError):  # skip the read-ahead if no thread can be started
            threading.Thread(target=read_ahead, name="lmres-read-ahead", daemon=True).start()
    return view[:length]


def has_exited(pid: int) -> bool:
    """Return whether a process is gone or a zombie. Return False if its state cannot be determined."""
    with contextlib.suppress(OSError, IndexError):
        _, _, after_command = Path(f"/proc/{pid}/stat").read_text().rpartition(")")
        process_state = after_command.split()[0]
        return process_state in "ZX"

    # Either the process has been reaped, or /proc does not show it.
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False


def _file_id(fd: int) -> tuple[int, int]:
    stat = os.fstat(fd)
    return stat.st_dev, stat.st_ino
