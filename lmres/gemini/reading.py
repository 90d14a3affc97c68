"""Read byte ranges from the snapshots of all ranks, without loading a whole snapshot into memory.

Exports and restores with a different world size read in this way. A digest covers a whole part, so a range is known to
be intact only after the rest of its part has been read too.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Protocol

import xxhash

from lmres.errors import DurableError, StateError
from lmres.gemini.files import layout
from lmres.gemini.files.damage import REMEDIES
from lmres.gemini.files.storage_path import StoragePath
from lmres.gemini.protocol.inventory import DEFAULT_WRITER_RANKS, SnapshotInfo, SnapshotKey, StatePart

_MIN_BUFFER_BYTES = 1 << 20
_MAX_BUFFER_BYTES = 64 << 20


class StepSource(Protocol):
    """Provides random access to the snapshots of one key.

    The methods raise ``StateError`` if the data is lost, and another ``VaultError`` if a retry may succeed.
    """

    @property
    def key(self) -> SnapshotKey: ...

    def snapshot_info(self, rank: int) -> SnapshotInfo:
        """Return the description of a rank's snapshot."""

    def read(self, rank: int, part: str, offset: int, into: memoryview) -> None:
        """Fill ``into`` with the bytes of a part, starting at an offset. No digest is checked.

        Args:
            rank: The rank whose snapshot to read.
            part: The name of the part, ``shared`` or ``own``.
            offset: The position of the first byte within the part.
            into: The destination, whose length is the number of bytes to read.
        """

    def file_path(self, rank: int, part: str) -> str:
        """Return the file from which a part is read, or an empty string if the part is in memory."""


@dataclass(eq=False)
class CheckpointSource:
    """A ``StepSource`` that reads a checkpoint, and loads its manifests on demand.

    Attributes:
        directory: The checkpoint directory.
        known_snapshots: The contents of the manifests that the caller has already read.
        max_single_scans: Once this many ranks are known, the next miss loads all manifests at once, because each scan
            of a bucket takes several round trips.
        folder: The step's folder, if it was copied or renamed. ``known_snapshots`` must then include every snapshot
            that is read.
    """

    directory: str | StoragePath
    run_id: str
    key: SnapshotKey
    known_snapshots: Iterable[SnapshotInfo] = ()
    max_single_scans: int = 4
    folder: StoragePath | None = None

    def __post_init__(self) -> None:
        self._folder = self.folder or layout.step_folder(layout.run_folder(self.directory, self.run_id), self.key)
        self._copies = {copy.rank: copy for copy in self.known_snapshots if copy.key == self.key}
        self._writers: frozenset[int] = frozenset()  # the writers of shared parts, from the manifests read so far

    def snapshot_info(self, rank: int) -> SnapshotInfo:
        if rank not in self._copies:
            self._scan([rank] if len(self._copies) < self.max_single_scans else None)
        if rank not in self._copies:
            raise StateError(f"{self.directory} has no checkpoint file for rank {rank} at {self.key}")
        return self._copies[rank]

    def read(self, rank: int, part: str, offset: int, into: memoryview) -> None:
        """Read a byte range from the checkpoint file that contains a part. No digest is checked.

        Args:
            rank: The rank whose snapshot to read.
            part: The name of the part. A shared part may be in another rank's file.
            offset: The position of the first byte within the part.
            into: The destination, whose length is the number of bytes to read.
        """
        layout.read_range(self._folder, self._find_writer(rank, part), part, offset, into)

    def file_path(self, rank: int, part: str) -> str:
        return str(layout.data_file(self._folder, self._find_writer(rank, part)))

    def _find_writer(self, rank: int, part: str) -> SnapshotInfo:
        """Return the snapshot whose file contains a rank's part, loading more manifests as needed."""
        copy = self.snapshot_info(rank)
        if part in copy.has:
            return copy

        searches: list[Collection[int] | None] = [self._writers, range(DEFAULT_WRITER_RANKS), None]  # None: all ranks
        while True:
            for other in list(self._copies.values()):
                if "shared" in other.has and other.shared == copy.shared:
                    return other
            if not searches:
                raise StateError(f"{self.directory} has no file with the parameters of rank {rank} at {self.key}")
            ranks = searches.pop(0)
            if ranks is not None:
                ranks = [candidate for candidate in ranks if candidate not in self._copies]
            self._scan(ranks)

    def _scan(self, ranks: Collection[int] | None) -> None:
        """Load the manifests of the given ranks, or of all ranks if None."""
        result = layout.scan(self.directory, self.run_id, ranks, only_key=self.key)
        self._writers |= result.writers
        self._copies |= {copy.rank: copy for copy in result.copies}
        if problem := result.unlisted or result.unreadable:
            raise DurableError(problem)


@dataclass(slots=True)
class _PartProgress:
    """The state of the digest check for a part that is being read.

    Attributes:
        hashed_bytes: The length of the prefix that ``hasher`` has consumed.
        unordered_ranges: The start, end and digest of each range that was read after the hasher had passed its start.
    """

    rank: int
    part_name: str
    hasher: xxhash.xxh3_128 = field(default_factory=xxhash.xxh3_128)
    hashed_bytes: int = 0
    unordered_ranges: list[tuple[int, int, int]] = field(default_factory=list)


class CheckedReader:
    """Reads byte ranges from a ``StepSource``, and checks them against the digests of their parts.

    The data must not be trusted until ``finish`` has returned. A part is fetched once if its ranges are read in
    ascending order, and otherwise twice.
    """

    def __init__(self, source: StepSource) -> None:
        self.source = source
        self._progress: dict[StatePart, _PartProgress] = {}
        self._buffer_bytes = _MIN_BUFFER_BYTES

    def read(self, rank: int, part: str, offset: int, into: memoryview) -> None:
        """Read a byte range of a part, and include it in the check that ``finish`` completes.

        Args:
            rank: The rank whose snapshot to read.
            part: The name of the part, ``shared`` or ``own``.
            offset: The position of the first byte within the part.
            into: The destination, whose length is the number of bytes to read.

        Raises:
            StateError: If the range is outside the part, or the part is lost.
        """
        expected = self.source.snapshot_info(rank).part(part)
        end = offset + len(into)
        if not 0 <= offset <= end <= expected.length:
            raise StateError(
                f"cannot read bytes {offset} to {end}: the {part} part of the snapshot of rank {rank} "
                f"has {expected.length} bytes"
            )
        if not len(into):
            return

        progress = self._progress.setdefault(expected, _PartProgress(rank, part))
        # Large requests are faster. Scale the buffer with the caller's reads, which show how much memory it can spare.
        self._buffer_bytes = min(max(self._buffer_bytes, len(into) // 4), _MAX_BUFFER_BYTES)
        self._hash_until(progress, offset)
        self.source.read(progress.rank, progress.part_name, offset, into)
        if offset == progress.hashed_bytes:
            progress.hasher.update(into)
            progress.hashed_bytes = end
        else:
            progress.unordered_ranges.append((offset, end, xxhash.xxh3_128_intdigest(into)))

    def finish(self) -> None:
        """Read the rest of every part that was accessed, and check its digest.

        Raises:
            StateError: If any byte differs from the captured snapshot.
        """
        for expected, progress in self._progress.items():
            self._hash_until(progress, expected.length)
            if progress.hasher.hexdigest() != expected.digest or not self._verify_unordered(progress, expected):
                description = f"the {progress.part_name} part of rank {progress.rank} at {self.source.key}"
                if file := self.source.file_path(progress.rank, progress.part_name):
                    raise StateError(f"{file} is damaged: digest mismatch in {description}. {REMEDIES['damaged']}")
                raise StateError(f"{description} is damaged in memory: digest mismatch, expected {expected.digest}")
            progress.unordered_ranges.clear()

    def _hash_until(self, progress: _PartProgress, end: int) -> None:
        for start, chunk in self._read_chunks(progress, progress.hashed_bytes, end):
            progress.hasher.update(chunk)
            progress.hashed_bytes = start + len(chunk)

    def _verify_unordered(self, progress: _PartProgress, expected: StatePart) -> bool:
        """Reread the part, and return whether it is intact and matches the ranges that were read out of order."""
        if not progress.unordered_ranges:
            return True

        part_hasher = xxhash.xxh3_128()
        pending_ranges = sorted(set(progress.unordered_ranges), reverse=True)
        range_hashers: dict[tuple[int, int, int], xxhash.xxh3_128] = {}
        for offset, chunk in self._read_chunks(progress, 0, expected.length):
            part_hasher.update(chunk)
            chunk_end = offset + len(chunk)
            while pending_ranges:
                next_start, _, _ = pending_ranges[-1]
                if next_start >= chunk_end:
                    break
                range_hashers[pending_ranges.pop()] = xxhash.xxh3_128()

            for (start, end, digest), hasher in list(range_hashers.items()):
                hasher.update(chunk[max(start - offset, 0) : end - offset])
                if end <= chunk_end:
                    del range_hashers[start, end, digest]
                    if hasher.intdigest() != digest:
                        return False
        return part_hasher.hexdigest() == expected.digest

    def _read_chunks(self, progress: _PartProgress, start: int, end: int) -> Iterator[tuple[int, memoryview]]:
        """Yield the offset and the bytes of each chunk in a range. All chunks share one buffer."""
        buffer_bytes = max(0, min(end - start, self._buffer_bytes))
        buffer = memoryview(bytearray(buffer_bytes))
        for offset in range(start, end, self._buffer_bytes):
            self.source.read(progress.rank, progress.part_name, offset, buffer[: end - offset])
            yield offset, buffer[: end - offset]
