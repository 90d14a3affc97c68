"""The vault's memory, mapped into a worker, and returned to the system if the vault has died.

A program may close all its descriptors and then get the same numbers for its own files. So each kept descriptor
remembers its file (``GuardedFd``). It is neither used nor closed if its number refers to another file.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from lmres.gemini.madvise import DONTNEED, POPULATE_READ, POPULATE_WRITE, REMOVE, advise
from lmres.gemini.protocol import messages

if TYPE_CHECKING:
    from lmres.gemini.reading import StepSource

_MIN_READ_AHEAD_BYTES = 32 << 20
_RELEASE_TIMEOUT_S = 30.0
_POLL_S = 0.05
_EMPTY_VIEW = memoryview(bytearray())


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Grant:
    """A buffer to write. ``shared`` and ``own`` are writable and at least as long as requested.

    If not ``stores_shared``, a replica on this host stores the shared part, and ``shared`` is empty.
    ``wants_checksum``: the seal must have a checksum of the shared part, by which such replicas are compared.
    """

    buffer: int
    number: int
    shared: memoryview
    own: memoryview
    stores_shared: bool = True
    wants_checksum: bool = False


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class RestoredSnapshot:
    """The snapshot to continue from. Its views are read-only and stay valid until this worker seals its first grant.

    ``source``: local, peer, replica or durable. ``bytes``: its size. ``fetch_ms``: the time the vault took to load and
    check it.

    ``other``: set if another number of ranks has captured this step. This snapshot is then that of the
    rank's donor (``inventory.donor_rank``), and ``other`` reads the snapshots of all old ranks, until the same moment. It
    raises StateError if a part is lost, and another VaultError if a later attempt may work.

    ``rest``: set if only the own part has arrived. It continues ``WorkerVault.await_restore``, and takes ``on_wait``.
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

    @staticmethod
    def from_message(message: messages.SnapshotFound, fds: list[int]) -> RestoredSnapshot:
        shared = _map_readonly(fds[0], message.shared_length)
        own = _map_readonly(fds[1], message.own_length)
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
        own = _map_readonly(fd, message.own_length)
        step, origin = message.key
        return RestoredSnapshot(
            step=step, origin=origin, source="", shared=_EMPTY_VIEW, own=own, bytes=message.bytes, fetch_ms=0
        )


class _MappedPart(NamedTuple):
    view: memoryview
    file_id: tuple[int, int]


class MappedBuffers:
    """The buffers that the present vault has sent. The client's thread changes them, and the program's reads them."""

    def __init__(self) -> None:
        self.grant: Grant | None = None
        self.is_being_written = False
        """Whether the worker may be writing to a granted buffer. It stays set if the vault dies."""
        self.granted_views: tuple[memoryview, ...] = ()
        """The mapped memory that has been granted. A buffer that is never granted need not be pinned."""
        self._parts: dict[tuple[int, str], _MappedPart] = {}  # by buffer index and part name

    def map(self, message: messages.BufferMemory, fds: list[int]) -> None:
        """Map the parts of a buffer. Memory that is mapped already stays so, since it may be pinned."""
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
        """Forget all buffers, and return their memory."""
        parts = self._parts
        self.granted_views = ()
        self.grant = None
        self._parts = {}
        return tuple(part.view for part in parts.values())

    def release_pages(self, views: tuple[memoryview, ...], vault_pid: int, stop_event: threading.Event) -> None:
        """Release this memory once the worker no longer writes to it, and its ``owner`` has had time to end.

        The kernel does not free shared memory when the owner ends. So its pages are freed here, although they are still
        mapped. ``ending`` ends the wait.
        """
        deadline_s = time.monotonic() + _RELEASE_TIMEOUT_S
        while views and (self.is_being_written or not has_exited(vault_pid)) and time.monotonic() < deadline_s:
            if stop_event.wait(_POLL_S):
                break

        if self.is_being_written:
            return
        for view in views:
            with contextlib.suppress(OSError):  # then the memory is freed with the last mapping
                advise(view, REMOVE if has_exited(vault_pid) else DONTNEED)


class GuardedFd:
    """A descriptor that this process keeps open."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._file_id = _file_id(fd)

    def is_same_file(self, fd: int) -> bool:
        """Return whether ``fd`` refers to the same file."""
        try:
            return _file_id(fd) == self._file_id
        except OSError:
            return False

    def close(self) -> None:
        if self.is_same_file(self.fd):
            os.close(self.fd)


def map_writable(fd: int, length: int, *, prefault: bool = True) -> memoryview:
    view = memoryview(mmap.mmap(fd, max(length, 1), mmap.MAP_SHARED))
    if prefault:
        with contextlib.suppress(OSError):  # then only the first copy is slower
            advise(view, POPULATE_WRITE)
    return view[:length]


def _map_readonly(fd: int, length: int) -> memoryview:
    """Map a part to restore. Its page faults take nearly as long as its copy, so a thread takes them beforehand."""
    view = memoryview(mmap.mmap(fd, max(length, 1), mmap.MAP_SHARED, mmap.PROT_READ))

    def read_ahead() -> None:
        with contextlib.suppress(OSError):  # then only the copy is slower
            advise(view, POPULATE_READ)

    if length >= _MIN_READ_AHEAD_BYTES:
        with contextlib.suppress(RuntimeError):  # no more threads: likewise
            threading.Thread(target=read_ahead, name="lmres-read-ahead", daemon=True).start()
    return view[:length]


def has_exited(pid: int) -> bool:
    try:
        os.kill(pid, 0)
        _, _, after_command = Path(f"/proc/{pid}/stat").read_text().rpartition(")")
        process_state = after_command.split()[0]
        return process_state in "ZX"
    except ProcessLookupError:
        return True
    except (OSError, IndexError):  # unknown
        return False


def _file_id(fd: int) -> tuple[int, int]:
    stat = os.fstat(fd)
    return stat.st_dev, stat.st_ino
