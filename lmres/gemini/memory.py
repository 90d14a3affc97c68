"""A vault's shared memory: segments, a pool that enforces the memory limit, and an index of the stored parts.

1. A segment is a ``memfd``. It has no path, is not limited by the size of ``/dev/shm``, and is freed when the last
   process closes it. Its size is sealed, so that a worker cannot shrink it while the vault reads it.
2. Every allocation is first checked against the limit. Pages are populated before a worker needs them.
3. Any thread can look up a part by its digest. A segment is freed only after its last reader has finished. If the
   segment is overwritten during a read, the reader detects a digest mismatch.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import mmap
import os
import threading
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

import xxhash

from lmres.errors import VaultError
from lmres.gemini.madvise import DONTNEED, POPULATE_WRITE, REMOVE, advise, map_snapshot_memory
from lmres.gemini.protocol.inventory import StatePart
from lmres.gemini.protocol.limits import VaultHeadroom
from lmres.system import cgroups, linux
from lmres.system.process_memory import host_available_bytes

PAGE_BYTES = mmap.PAGESIZE
_POPULATE_CHUNK_BYTES = 64 << 20
_POPULATE_THREADS = 4
_COPY_CHUNK_BYTES = 4 << 20
_ASYNC_FREE_BYTES = 16 << 20
# The most by which a reused segment may be too large. More would use memory that the budget has assigned elsewhere.
_SLACK_BYTES = 1 << 20
_HASH_CHUNK_BYTES = 8 << 20  # small enough not to starve other threads


class MemoryRefused(VaultError):
    """An allocation exceeds the vault's memory limit, or the system has refused it."""


def round_up_to_pages(size: int) -> int:
    """Round a size up to whole pages, and to at least one page."""
    pages = -(-size // PAGE_BYTES)  # rounded up
    return max(1, pages) * PAGE_BYTES


def compute_digest(view: memoryview, on_progress: Callable[[], None] = lambda: None) -> str:
    """Return the xxh3_128 digest of the bytes. Other threads can run meanwhile."""
    hasher = xxhash.xxh3_128()
    update_hash(hasher, view, on_progress)
    return hasher.hexdigest()


def update_hash(hasher: xxhash.xxh3_128, view: memoryview, on_progress: Callable[[], None] = lambda: None) -> None:
    """Feed the bytes to the hasher in chunks, and call ``on_progress`` after each chunk."""
    for start in range(0, len(view), _HASH_CHUNK_BYTES):
        with view[start : start + _HASH_CHUNK_BYTES] as chunk:
            hasher.update(chunk)
        on_progress()


def copy_bytes(source: memoryview, target: memoryview) -> None:
    """Copy between two writable views of equal length, without holding the GIL."""
    assert len(source) == len(target)
    if len(source):
        source_start = ctypes.c_char.from_buffer(source)
        target_start = ctypes.c_char.from_buffer(target)
        ctypes.memmove(ctypes.addressof(target_start), ctypes.addressof(source_start), len(source))


def copy_with_digest(source: memoryview, target: memoryview, on_progress: Callable[[], None]) -> str:
    """Copy the bytes and return the digest of ``target``. Each chunk is hashed while it is in the CPU cache."""
    hasher = xxhash.xxh3_128()
    for start in range(0, len(source), _COPY_CHUNK_BYTES):
        with (
            source[start : start + _COPY_CHUNK_BYTES] as source_chunk,
            target[start : start + _COPY_CHUNK_BYTES] as target_chunk,
        ):
            copy_bytes(source_chunk, target_chunk)
            update_hash(hasher, target_chunk, on_progress)
    return hasher.hexdigest()


def _create_memfd(capacity: int, name: str) -> int:
    try:
        fd = linux.memfd_create(name, allow_sealing=True)
        os.ftruncate(fd, capacity)
    except OSError as error:
        raise MemoryRefused(f"failed to create a shared memory segment of {capacity} bytes: {error}") from error
    fcntl.fcntl(fd, linux.F_ADD_SEALS, linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_SEAL)
    return fd


def _adopt_memfd(capacity: int, fd: int) -> int:
    """Validate and return the file descriptor of an existing segment, or close it and raise ``VaultError``.

    The size must be sealed, because reading a mapping whose file has shrunk would kill this process.
    """
    with contextlib.suppress(OSError):  # the descriptor is not a memfd
        if os.fstat(fd).st_size == capacity and fcntl.fcntl(fd, linux.F_GET_SEALS) & linux.F_SEAL_SHRINK:
            return fd
    os.close(fd)
    raise VaultError(f"the received file descriptor is not a memory segment with a fixed size of {capacity} bytes")


class Segment:
    """A fixed-size block of shared memory, backed by a ``memfd``.

    Args:
        capacity: The size in bytes, which is rounded up to whole pages.
        name: The name of a newly created ``memfd``.
        fd: An existing segment that another vault created. This object takes ownership of the descriptor.

    Attributes:
        charged_bytes: The bytes that count against the vault's memory limit.

    Raises:
        VaultError: If the segment cannot be created, or ``fd`` is not a sealed segment of this size.
    """

    def __init__(self, capacity: int, *, name: str = "lmres", fd: int | None = None) -> None:
        self.capacity = round_up_to_pages(capacity)
        self.charged_bytes = 0
        self._lock = threading.Lock()
        self.readers = 0
        self.is_closed = False
        self._map: mmap.mmap | None = None
        if fd is None:
            self.fd = _create_memfd(self.capacity, name)
        else:
            self.fd = _adopt_memfd(self.capacity, fd)

    def populate(self, start: int = 0, end: int | None = None) -> None:
        """Allocate the pages of a byte range, which takes about a second per GiB.

        Raises:
            MemoryRefused: If the system has too little memory.
        """
        end = self.capacity if end is None else min(end, self.capacity)
        try:
            with self.view(start, end) as view:
                if advise(view, POPULATE_WRITE):  # unlike fallocate, this lets several threads work on one segment
                    return
            for offset in range(start, end, _POPULATE_CHUNK_BYTES):
                os.posix_fallocate(self.fd, offset, min(_POPULATE_CHUNK_BYTES, end - offset))
        except OSError as error:
            raise MemoryRefused(f"failed to allocate {self.capacity} bytes of host memory: {error}") from error

    def drop_pages(self) -> None:
        """Free the pages in a background thread, even if the segment has readers. The contents become zeros."""

        def drop(view: memoryview) -> None:
            with view, contextlib.suppress(OSError):
                advise(view, REMOVE)

        threading.Thread(target=drop, args=(self.view(),), name="free", daemon=True).start()

    def view(self, start: int = 0, end: int | None = None) -> memoryview:
        """Return a writable view of a byte range. Release the view (use ``with``) before closing the segment."""
        with self._lock:
            if self._map is None:
                self._map = map_snapshot_memory(self.fd, self.capacity)
            with memoryview(self._map) as full_view:
                return full_view[start:end]

    def acquire(self) -> bool:
        """Register a reader, which keeps the segment open until ``release``. Return False if it is already closed."""
        with self._lock:
            if self.is_closed:
                return False
            self.readers += 1
            return True

    def release(self) -> None:
        """Unregister a reader. The last reader of a closed segment frees its memory."""
        with self._lock:
            self.readers -= 1
            should_free = self.is_closed and self.readers == 0
        if should_free and self.capacity > _ASYNC_FREE_BYTES:
            threading.Thread(target=self._free, name="free", daemon=True).start()
        elif should_free:
            self._free()

    def close(self) -> None:
        """Free the memory as soon as the segment has no readers. Thread-safe."""
        if self.acquire():
            self.is_closed = True
            self.release()

    def close_now(self) -> None:
        """Free the memory in the calling thread, unless the segment is closed or has readers."""
        with self._lock:
            if self.is_closed or self.readers:
                return
            self.is_closed = True
        self._free()

    def _free(self) -> None:
        """Unmap and close the segment. This takes half a second per GiB, mostly without holding the GIL."""
        if self._map is not None:
            with contextlib.suppress(OSError), memoryview(self._map) as view:
                advise(view, DONTNEED)
            with contextlib.suppress(BufferError):  # if views are still open, the last one frees the memory
                self._map.close()
        os.close(self.fd)


def measure_headroom(held_bytes: int, fraction: float, peak_gaps: Collection[int] = ()) -> VaultHeadroom:
    """Measure how much memory the host, or this process's container, can still provide.

    Args:
        held_bytes: The memory that the caller has already allocated.
        fraction: The fraction of the available and held memory that the caller may use.
        peak_gaps: For each worker, the bytes that it has released since its peak and may need again.
    """
    free_bytes = [host_available_bytes(), *(group.free for group in cgroups.memory_groups())]
    headroom = VaultHeadroom(available=max(0, min(free_bytes)), held=held_bytes, fraction=fraction)
    return headroom.with_peak_reserve(peak_gaps)


@dataclass(frozen=True, slots=True, kw_only=True)
class BufferRequest:
    """A request to allocate a buffer that the memory budget allows but that does not exist yet.

    Attributes:
        purpose: Describes the buffer in error messages.
        is_urgent: Whether no step can become safe without this buffer.
        on_begin: Called if and when the allocation starts.
        on_done: Called afterwards with the segment, or with None if the allocation failed.
    """

    size: int
    purpose: str
    is_urgent: bool
    on_begin: Callable[[], None]
    on_done: Callable[[Segment | None], None]


class SegmentPool:
    """Allocates segments within the memory limit, and keeps a few spare segments for reuse. Thread-safe.

    Args:
        measure: Returns the current headroom, given the number of bytes that the pool holds.
    """

    def __init__(self, measure: Callable[[int], VaultHeadroom]) -> None:
        self._measure_headroom = measure
        self._lock = threading.RLock()
        self.held_bytes = 0
        self._spares: list[Segment] = []
        self._segments: weakref.WeakSet[Segment] = weakref.WeakSet()
        self.total_allocated_bytes = 0
        """The cumulative size of all segments that this pool has created."""

    @property
    def headroom(self) -> VaultHeadroom:
        return self._measure_headroom(self.held_bytes)

    def allocate(self, capacity: int, purpose: str) -> Segment:
        """Create a segment without populating its pages.

        Raises:
            MemoryRefused: If the segment does not fit. The message includes ``purpose`` and the sizes.
        """
        size = round_up_to_pages(capacity)
        with self._lock:
            headroom = self.headroom
            # Free the spares only if the request then fits. Otherwise they would be reallocated again and again.
            if not headroom.fits(size):
                spare_bytes = sum(segment.charged_bytes for segment in self._spares)
                if headroom.fits(size - spare_bytes):
                    self.free_spares(self._spares)
                    headroom = self.headroom
            if not headroom.fits(size):
                raise MemoryRefused(headroom.describe_refusal(size, purpose))

            segment = Segment(size)
            self._segments.add(segment)
            segment.charged_bytes = size
            self.held_bytes += size
            self.total_allocated_bytes += size
            return segment

    def allocate_populated(
        self, capacity: int, purpose: str, on_progress: Callable[[], None] = lambda: None
    ) -> Segment:
        """Return a segment with populated pages, reusing a spare segment of a suitable size if there is one.

        Raises:
            MemoryRefused: If the limit or the system does not allow the allocation.
        """
        with self._lock:
            slack_bytes = min(capacity + (1 << 16), _SLACK_BYTES)
            max_capacity = capacity + slack_bytes
            reusable = [
                spare for spare in self._spares if capacity <= spare.capacity <= max_capacity and not spare.readers
            ]
            if reusable:
                best = min(reusable, key=lambda spare: spare.capacity)
                self._spares.remove(best)
                return best

        segment = self.allocate(capacity, purpose)

        def populate_chunk(start: int) -> None:
            segment.populate(start, start + _POPULATE_CHUNK_BYTES)
            on_progress()

        try:
            with ThreadPoolExecutor(_POPULATE_THREADS, "touch") as executor:
                list(executor.map(populate_chunk, range(0, segment.capacity, _POPULATE_CHUNK_BYTES)))
        except MemoryRefused:
            self.free(segment)
            raise
        return segment

    def recycle(self, segment: Segment, *, max_spares: int | None = None) -> None:
        """Keep a segment for reuse. If there are then more than ``max_spares`` spares, free the oldest."""
        with self._lock:
            self._spares.append(segment)
            if max_spares is not None and len(self._spares) > max_spares:
                self.free(self._spares.pop(0))

    def free_spares(self, segments: Iterable[Segment]) -> None:
        """Free the given segments, unless they are no longer spares."""
        with self._lock:
            for segment in set(segments).intersection(self._spares):
                self._spares.remove(segment)
                self.free(segment)

    def free(self, segment: Segment) -> None:
        with self._lock:
            self.held_bytes -= segment.charged_bytes
            segment.charged_bytes = 0
        segment.close()

    def free_all(self, threads: int) -> None:
        """Free the segments in parallel, before the process exits. The exit itself would free them one by one."""
        with self._lock:
            segments = sorted(self._segments, key=lambda segment: -segment.capacity)
        with ThreadPoolExecutor(threads, "free") as executor:
            list(executor.map(Segment.close_now, segments))


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class PartLocation:
    """The segment whose first ``part.length`` bytes hold a part, and the rank whose snapshot contains the part."""

    part: StatePart
    segment: Segment
    rank: int


class PartIndex:
    """Maps the digests of parts to the segments that hold them. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._locations: dict[str, list[PartLocation]] = {}

    def add(self, part: StatePart, segment: Segment, rank: int) -> PartLocation:
        location = PartLocation(part=part, segment=segment, rank=rank)
        with self._lock:
            self._locations.setdefault(part.digest, []).append(location)
        return location

    def remove(self, locations: Iterable[PartLocation]) -> None:
        with self._lock:
            for location in locations:
                indexed = self._locations.pop(location.part.digest, ())
                remaining = [other for other in indexed if other is not location]
                if remaining:
                    self._locations[location.part.digest] = remaining

    def has(self, part: StatePart) -> bool:
        with self._lock:
            return any(location.part == part for location in self._locations.get(part.digest, ()))

    def ranks(self, digest: str) -> list[int]:
        """Return the ranks whose snapshots in this vault contain the part."""
        with self._lock:
            return sorted({location.rank for location in self._locations.get(digest, ())})

    @contextmanager
    def open_part(self, digest: str, *, exclude: Segment | None = None) -> Iterator[PartLocation | None]:
        """Yield a location of the part outside ``exclude``, or None. Its segment stays open within the context."""
        location = None
        with self._lock:
            for candidate in self._locations.get(digest, ()):
                if candidate.segment is not exclude and candidate.segment.acquire():
                    location = candidate
                    break

        try:
            yield location
        finally:
            if location is not None:
                location.segment.release()
