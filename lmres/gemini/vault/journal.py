"""The log of one rank: a sparse segment that only grows, with the digests of its prefixes.

A snapshot of formats 1 to 4 covers a prefix of the log, and a newer one covers none of it. The end of the segment has
the hashes of the worker's last steps. The worker maps the same memory, and brings it to a new vault after a failure.
"""

from __future__ import annotations

from collections import OrderedDict

import xxhash

from lmres.errors import VaultError
from lmres.gemini.memory import PAGE_BYTES, Segment, SegmentPool, add_to, copy_bytes
from lmres.gemini.protocol.inventory import StatePart

CAPACITY_BYTES = 1 << 30
_MARKS = 8  # prefixes whose hash is kept: those of the slots and of copies that are being fetched


class VaultJournal:
    """The log of one rank, for one thread at a time."""

    def __init__(self, memory: SegmentPool, fd: int | None = None) -> None:
        """``fd``: a log that an earlier vault created. Raises VaultError."""
        self._memory = memory
        self.segment = Segment(CAPACITY_BYTES, name="lmres-log", fd=fd)
        self._marks: OrderedDict[int, xxhash.xxh3_128] = OrderedDict()
        self._hashed = 0
        self._hasher = xxhash.xxh3_128()

    @property
    def is_unused(self) -> bool:
        """Return whether no snapshot uses the log."""
        return not self._marks

    def part(self, length: int) -> StatePart:
        """Return the prefix as a part. Only new bytes are hashed, unless the prefix is shorter than the last one."""
        if length > self.segment.capacity:
            raise VaultError(f"the log has {length} bytes, but at most {self.segment.capacity} can be held")
        known = self._marks.get(length)
        if known is None:
            if length < self._hashed:
                self.forget()
            with self.segment.view(self._hashed, length) as fresh:
                add_to(self._hasher, fresh)
            self._hashed = length
            known = self._hasher.copy()
            self._mark(length, known)
        return StatePart(digest=known.hexdigest(), length=length)

    def state_at(self, part: StatePart) -> xxhash.xxh3_128 | None:
        """Return the hash state of this prefix, or None if the prefix is not known."""
        known = self._marks.get(part.length)
        return known.copy() if known is not None and known.hexdigest() == part.digest else None

    def longest(self, most: int) -> tuple[int, xxhash.xxh3_128 | None]:
        """Return the length of the longest known prefix up to ``most``, and its hash state."""
        have = max((length for length in self._marks if length <= most), default=0)
        return (have, self._marks[have].copy()) if have else (0, None)

    def rewind(self, length: int) -> None:
        """Forget everything after ``length``."""
        have, state = self.longest(length)
        for later in [mark for mark in self._marks if mark > have]:
            del self._marks[later]
        if state is None:
            self.forget()
        elif self._hashed > have:
            self._hasher, self._hashed = state, have

    def adopt(self, length: int, state: xxhash.xxh3_128) -> None:
        """Store the hash state of the first ``length`` bytes, which this vault has written."""
        self._hasher, self._hashed = state.copy(), length
        self._mark(length, state.copy())

    def copy_from(self, other: VaultJournal, length: int) -> None:
        """Begin with the first ``length`` bytes of another log."""
        self.forget()
        with other.segment.view(0, length) as there, self.segment.view(0, length) as here:
            copy_bytes(there, here)

    def forget(self) -> None:
        """Forget all hashes, because the bytes may have changed."""
        self._marks.clear()
        self._hashed = 0
        self._hasher = xxhash.xxh3_128()

    def close(self) -> None:
        self._memory.give_back(self.segment)

    def _mark(self, length: int, state: xxhash.xxh3_128) -> None:
        self._marks[length] = state
        if len(self._marks) > _MARKS:
            self._marks.popitem(last=False)
        self._memory.charge(self.segment, max(self.segment.charged, -(-length // PAGE_BYTES) * PAGE_BYTES))
