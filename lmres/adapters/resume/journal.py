"""The log of what the program has read from its tensors, and of where each step began (``entries`` has the bytes).

During fast-forward, the program's reads of scalars (``.item()``, ``float()``, ``if loss < best``) are answered from
this log. So its Python values (running means, best values, schedules, printed numbers) become what they were before the
restart. A read gets the next value of its site in its step, so the program may have gained or lost other reads.

The log is memory that the vault owns, so it survives the worker. It has a bound::

    0        start                  fixed           length
    │  void  │  the first entries   │  the newest   │
                                    ▲ older ones are dropped here

1. Up to ``FIRST_BYTES`` the log is append-only, and each captured state covers a prefix. The vault hashes and sends
   only what is new.
2. From then on that prefix is ``fixed``. Behind it, the newest entries are kept, up to ``NEWEST_BYTES``. They move, so
   they are captured with the state. A way back that begins late, jumps or hops needs no more.
3. A *position* is an offset plus the bytes that were dropped before it. So it stays valid when entries move.
4. A sync marker every few KiB lets a reader begin anywhere. Nothing reads all of the log to find a place.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from lmres.adapters.resume import entries
from lmres.adapters.resume.entries import (
    HEAD,
    IN_ORDER,
    MARKS,
    NEXT_STEP,
    STEP,
    SYNC,
    JournalError,
    Key,
    Mark,
    mark_at,
    marks_in,
    value_at,
)

__all__ = ["JournalError", "Mark"]  # of ``entries``

FIRST_BYTES = 256 << 20
NEWEST_BYTES = 2 << 20
SYNC_EVERY_BYTES = 1 << 12
MAX_VALUE_BYTES = 1 << 20
MAX_UNWRITTEN = 1024
ARRAYS_AT_ONCE = 1 << 20
ARRAYS_PER_STEP = 1 << 12
ARRAYS_AT_MOST = 1 << 29
"""Only a log of format 2 gets so far. In later ones, arrays end where ``is_half_full``."""

_SEARCHED_BYTES = 1 << 20
_NEAR_STEPS = 256
"""So many steps are passed one by one faster than by a search."""
_NUMBERS = frozenset({bool, int, float})
_LEAST, _MOST = -(1 << 63), (1 << 64) - 1
"""The range of whole numbers that MessagePack has."""
_NUMBER_BYTES = HEAD.size + 9
_MARK_BYTES = len(SYNC) + STEP.size
_NUMBERS_BY_CODE = {tag[0]: entry for tag, entry in entries.NUMBERS.items()}
_NEXT_STEP_CODE = ord("s")
_new = tuple.__new__  # faster than the constructor of a named tuple


def has_room(length: int, step: int, size: int) -> bool:
    """Return whether a log of this length has room for an array of ``size`` bytes.

    Arrays that are read now and then, as in an evaluation, have room; large ones that are read in every step do not.
    The answer is the same before and after a restart.
    """
    allowed = min(ARRAYS_AT_ONCE + step * ARRAYS_PER_STEP, ARRAYS_AT_MOST)
    return size <= MAX_VALUE_BYTES and length + size <= allowed


class Unread(Exception):
    """This value is not in the log: the line is new, or did not run in this step before the restart."""


class Extent(NamedTuple):
    """The parts of a log, as in the picture above. ``fixed`` is 0 below the bound. ``dropped``: the bytes so far."""

    length: int
    start: int = 0
    fixed: int = 0
    dropped: int = 0

    def offset_of(self, position: int) -> int | None:
        """Return where this position is now, None if it was dropped."""
        if position <= self.fixed:
            return position
        return position - self.dropped if position - self.dropped >= self.fixed else None


class ResumeJournal:
    """Writes the log. ``Extent`` describes the arguments.

    Programs may read hundreds of numbers in a step (the rows of a batch), so numbers are written together: before the
    next entry of another kind, or when the length is needed.
    """

    def __init__(
        self, memory: memoryview | bytearray, length: int = 0, start: int = 0, fixed: int = 0, dropped: int = 0
    ) -> None:
        self.memory = memory
        self.start, self.fixed = start, fixed
        self._end, self._dropped = length, dropped
        self._synced = entries.sync_before(memory, max(start, length - SYNC_EVERY_BYTES), length)
        self._following: tuple[int, int] | None = None  # step and iterators that a short mark stands for
        self._unwritten: list[tuple[Any, int]] = []
        self._most_unwritten = 0  # set with the first entry

    @property
    def length(self) -> int:
        if self._unwritten:
            numbers, self._unwritten = self._unwritten, []
            self._put(b"".join([entries.value_entry(value, site) for value, site in numbers]))
        return self._end

    @property
    def position(self) -> int:
        return self.length + self._dropped

    @property
    def extent(self) -> Extent:
        return Extent(self.length, self.start, self.fixed, self._dropped)

    @property
    def is_half_full(self) -> bool:
        """Whether the rest of the first part is needed for marks and single values."""
        return bool(self.fixed) or self.length - self.start > FIRST_BYTES // 2

    def newest(self) -> bytearray:
        """Return a copy of the entries behind the fixed part. It is padded, so that the state keeps its size."""
        return bytearray(self.memory[self.fixed : self.length]).ljust(NEWEST_BYTES, b"\0")

    def mark(self, step: int, fingerprint: int, iterators: int, *, is_whole: bool = False) -> int:
        """Write a mark and return the position of its fingerprint. ``is_whole``: the log may be cut before it."""
        length = self.length
        is_synced = length - self._synced >= SYNC_EVERY_BYTES
        if not self.fixed and length >= max(FIRST_BYTES, self.start + FIRST_BYTES // 256):
            self.fixed, is_synced = length, True
        elif self.fixed and length + _MARK_BYTES > self.fixed + NEWEST_BYTES:
            self._drop_older()
            is_synced = True
        if is_synced or is_whole or self._following != (step, iterators):
            self._synced = self._end if is_synced else self._synced
            self._put(SYNC * is_synced + STEP.pack(b"S", step, fingerprint, iterators))
            behind = 12  # the fingerprint and the iterators
        else:
            self._put(NEXT_STEP.pack(b"s", fingerprint))
            behind = 8
        self._following = step + 1, iterators
        return self._end + self._dropped - behind

    def _drop_older(self) -> None:
        """Keep about half of the newest entries."""
        cut = entries.sync_after(self.memory, self._end - NEWEST_BYTES // 2, self._end)
        kept = self._end - cut
        self.memory[self.fixed : self.fixed + kept] = self.memory[cut : self._end]
        self._dropped += cut - self.fixed
        self._end = self.fixed + kept

    def correct(self, position: int, fingerprint: int) -> None:
        """Set the fingerprint of an earlier mark, once it is known."""
        at = self.extent.offset_of(position)
        if at is not None:
            self.memory[at : at + 8] = fingerprint.to_bytes(8, "little")

    def void(self) -> None:
        """Mark all earlier entries as void."""
        self._put(b"Z")
        self.start = self._synced = self._end
        self._following = None

    def start_of(self, step: int, guess: int) -> int:
        """Return the offset of the newest whole mark of this step, or of the end if it has none. ``guess``: where it is
        if another log has entries of the same sizes."""
        mark = b"S" + step.to_bytes(8, "little")
        if guess < self.length and bytes(self.memory[guess : guess + len(mark)]) == mark:
            return guess
        end = self.length
        while end > self.start:
            begin = max(self.start, end - _SEARCHED_BYTES)
            found = bytes(self.memory[begin : min(end + len(mark) - 1, self.length)]).rfind(mark)
            if found >= 0:
                return begin + found
            end = begin
        return self.length

    def scalar(self, value: Any, site: int) -> None:
        """Write a value. Raises JournalError when its type is not supported, or the log is full."""
        if len(self._unwritten) < self._most_unwritten and type(value) in _NUMBERS and _LEAST <= value <= _MOST:
            self._unwritten.append((value, site & 0xFFFF))
            return
        try:
            entry = entries.value_entry(value, site & 0xFFFF)
        except (TypeError, OverflowError, RecursionError) as error:
            raise JournalError(
                f"the program read a {type(value).__name__} from a tensor, which cannot be logged: {error}"
            ) from None
        if (size := len(entry) - HEAD.size) > MAX_VALUE_BYTES + HEAD.size:
            raise JournalError(
                f"the program read {size} bytes from a tensor at once, but at most {MAX_VALUE_BYTES} can be logged"
            )
        self._put(entry)

    def generators(self, packed: bytes) -> None:
        """Write the generator states from which the next batch is fetched."""
        self._put(entries.long_entry(b"r", 0, packed))

    def error(self, call: int, packed: bytes) -> None:
        """Write the error that a call has raised."""
        self._put(entries.long_entry(b"e", call & 0xFFFF, packed))

    def result(self, fingerprint: int) -> None:
        """Write the fingerprint of the parameters right after a step. 0: the steps since the last capture
        are no evidence, because their parameters were not finite, or their restore was not exact."""
        self._put(entries.long_entry(b"p", 0, entries.encode(fingerprint)))

    def _put(self, written: bytes) -> None:
        """Append entries, behind everything that was read before."""
        at = self.length
        end = at + len(written)
        if end >= len(self.memory):
            raise JournalError(f"the log of tensor reads is full: {at} of {len(self.memory)} bytes are used")
        self.memory[end] = 0  # what an earlier process wrote behind these entries is no longer valid
        self.memory[at:end] = written
        self._end = end
        self._most_unwritten = min(MAX_UNWRITTEN, (len(self.memory) - end - 1) // _NUMBER_BYTES)


class JournalReader:
    """Reads the first ``length`` bytes of a log, step by step. ``Extent`` describes the arguments."""

    lacks_arrays = False
    """The first release has logged the values of this step. It logged no large arrays."""
    needs_batches = False
    """The end is near, so fast-forward fetches real batches."""
    has_errors = False
    """A step that was passed has logged an error."""
    has_missed = False
    """The program has asked for a value that was dropped."""

    def __init__(
        self,
        memory: memoryview | bytes | bytearray,
        length: int,
        start: int | None = None,
        fixed: int = 0,
        dropped: int = 0,
    ) -> None:
        """Without ``start``, all marks are read to find it. Raises JournalError if what is read is damaged."""
        self._memory = memory
        self._length = length
        if start is None:
            self.marks = read_marks(memory, 0, length)
        self._extent = Extent(length, start or 0, fixed, dropped)
        self._at = 0
        self._coming = self.first  # the first mark that is not passed
        self._unused: dict[Key, list[tuple[int, Any]]] = {}
        """End and value of the entries before that mark, the next one last."""

    def open(self) -> None:
        """Get the log. Called once, at the program's first training forward."""

    # -- marks ---------------------------------------------------------------------------------------------------------

    @functools.cached_property
    def marks(self) -> list[Mark]:
        """Return all marks. That reads all of the log; the methods below do not."""
        return list(marks_in(self._memory, self._extent.start, self._length))

    @property
    def _has_marks(self) -> bool:
        return "marks" in vars(self)

    def each_mark(self) -> Iterator[Mark]:
        return iter(self.marks) if self._has_marks else marks_in(self._memory, self._extent.start, self._length)

    @property
    def first(self) -> Mark | None:
        return next(self.each_mark(), None)

    @property
    def last(self) -> Mark | None:
        marks = self.marks if self._has_marks else self._marks_around(self._length, self._length)
        return marks[-1] if marks else None

    def marks_at(self, step: int) -> list[Mark]:
        """Return the marks of this step."""
        found = []
        for mark in self.marks if self._has_marks else marks_in(self._memory, self._sync_before(step), self._length):
            if mark.step > step and not self._has_marks:
                break
            if mark.step == step:
                found.append(mark)
        return found

    def marks_with(self, fingerprints: Collection[int]) -> list[Mark]:
        """Return the marks that have one of these fingerprints. Only the places that have such bytes are decoded."""
        if self._has_marks:
            return [mark for mark in self.marks if mark.fingerprint in fingerprints]
        found: set[Mark] = set()
        for fingerprint in fingerprints:
            at, pattern = self._extent.start, re.compile(re.escape(fingerprint.to_bytes(8, "little")))
            while (hit := pattern.search(self._memory, at, self._length)) is not None:
                at = entries.sync_after(self._memory, hit.start() + 1, self._length)
                found.update(mark for mark in self._marks_around(hit.start(), at) if mark.fingerprint == fingerprint)
        return sorted(found, key=lambda mark: mark.start)

    def _marks_around(self, at: int, end: int) -> list[Mark]:
        """Return the marks from the sync marker before ``at`` up to ``end``."""
        return list(marks_in(self._memory, entries.sync_before(self._memory, self.start, at), end))

    def _sync_before(self, step: int) -> int:
        """Return the offset of the last sync marker of an earlier step, or of the start."""
        best, high = self.start, self._length
        low = best
        while low < high:
            middle = (low + high) // 2
            at = entries.sync_after(self._memory, middle, min(high + len(SYNC), self._length))
            if at < high and mark_at(self._memory, at + len(SYNC), None).step < step:
                best, low = at, at + 1
            else:
                high = middle
        return best

    # -- the place -----------------------------------------------------------------------------------------------------

    @property
    def start(self) -> int:
        """Return the offset of the first valid entry."""
        return self.marks[0].start if self._has_marks and self.marks else self._extent.start

    @property
    def extent(self) -> Extent:
        return self._extent._replace(length=self._length, start=self.start)

    @property
    def position(self) -> int:
        """Return the position that the log had at this point before the restart."""
        return self._at + (self._extent.dropped if self._at > self._extent.fixed else 0)

    def read_on(self) -> bool:
        """Get more of the log, if it grows elsewhere. Return False at its end."""
        return self._coming is not None

    @property
    def is_in_order(self) -> bool:
        """Whether this step was logged in format 1. Then a read that format 1 did not log must not ask for a value."""
        return IN_ORDER in self._unused

    @property
    def is_of_other_ranks(self) -> bool:
        """Whether another number of ranks has made this step (``resizing``)."""
        return False

    def choose_start(self, found: Mark | None) -> Mark | None:
        """Return the mark where the program begins, given the one with its parameters. None: that is not known."""
        return found

    def go_to(self, mark: Mark) -> None:
        """Continue with the first value after the mark."""
        self._decode_from(mark.end, mark)

    def seek(self, step: int, position: int | None) -> None:
        """Continue at a position that was noted after this step. If there is none, continue before the step's mark."""
        at = None if position is None else self._extent.offset_of(position)
        if at is not None and self.start <= at <= self._length:
            self._decode_from(at, next(reversed(self._marks_around(at, at)), None))
            return
        marks = marks_in(self._memory, self._sync_before(step), self._length)
        self._coming, self._unused = next((mark for mark in marks if mark.step >= step), None), {}
        self._at = self._coming.start if self._coming is not None else self._length

    def pass_mark(self, step: int) -> None:
        """Move past the next mark of ``step``, and past all older ones. The steps count, not the forwards."""
        mark = self._coming
        if mark is not None and step - mark.step > _NEAR_STEPS and (at := self._sync_before(step)) > mark.start:
            self._decode_from(at, None)
        while (mark := self._coming) is not None and mark.step <= step:
            self._decode_from(mark.end, mark)
            if mark.step == step:
                return

    def _decode_from(self, at: int, passed: Mark | None) -> None:
        """Decode the entries from this offset up to the next mark. ``passed``: the last mark before them."""
        memory, length = self._memory, self._length
        unused: dict[Key, list[tuple[int, Any]]] = {}
        self._at, self._unused, self._coming, self.lacks_arrays = at, unused, None, False
        key: Key
        repeats = False
        while at < length:
            code = memory[at]
            number = _NUMBERS_BY_CODE.get(code)
            if number is not None and at + number.size <= length:  # a skipped step has little else to do
                _, key, value = number.unpack_from(memory, at)
                at += number.size
            elif code == _NEXT_STEP_CODE and passed is not None and at + NEXT_STEP.size <= length:
                fingerprint = NEXT_STEP.unpack_from(memory, at)[1]
                self._coming = _new(Mark, (passed[0] + 1, fingerprint, passed[2], at, at + NEXT_STEP.size))
                break
            else:
                start, (tag, site, at) = at, entries.entry_at(memory, at, length)
                if tag in MARKS:
                    self._coming = mark_at(memory, start, passed)
                    break
                if tag in b"KZp":
                    continue
                key, value = entries.key_of(tag, site), value_at(memory, start, at)
                self.has_errors |= tag == b"e"
                self.lacks_arrays |= tag in entries.FIRST_READS
            if key in unused:
                unused[key].append((at, value))
                repeats = True
            else:
                unused[key] = [(at, value)]
        if repeats:
            for values in unused.values():
                values.reverse()

    # -- values --------------------------------------------------------------------------------------------------------

    def scalar(self, site: int) -> Any:
        """Return the next value that was read at this site in this step. Raises Unread if there is none."""
        unused = self._unused
        values = unused.get(IN_ORDER if site and IN_ORDER in unused else site)
        if not values:
            raise Unread
        end, value = values.pop()
        self._at = max(self._at, end)
        return value

    def note_unread(self, step: int) -> None:
        """Note that the program has asked in vain for a value in this step."""
        coming, (_, _, fixed, dropped) = self._coming, self._extent
        if dropped and coming is not None and coming.start == fixed + len(SYNC) and step < coming.step:
            self.has_missed = True

    def generators(self) -> bytes | None:
        """Return the next generator states of this step, None if there are none."""
        return self._take((b"r", 0))

    def error(self, call: int) -> bytes | None:
        """Return the error that was logged in this step for this call, None if it raised none."""
        return self._take((b"e", call & 0xFFFF))

    def _take(self, key: Key) -> bytes | None:
        values = self._unused.get(key)
        if not values:
            return None
        end, packed = values.pop()
        self._at = max(self._at, end)
        return bytes(packed)


class LazyMarks(Sequence[Mark]):
    """The marks of a log, for code that mostly needs the first few and the last one."""

    def __init__(self, reader: JournalReader) -> None:
        self._reader = reader

    def __bool__(self) -> bool:
        return self._reader.first is not None

    def __iter__(self) -> Iterator[Mark]:
        return self._reader.each_mark()

    def __len__(self) -> int:
        return len(self._reader.marks)

    def __getitem__(self, at: Any) -> Any:
        end = self._reader.first if at == 0 else self._reader.last if at == -1 else None
        return end or self._reader.marks[at]


def read_marks(memory: Any, at: int, length: int) -> list[Mark]:
    """Return the valid marks from this offset on. Raises JournalError if the log is damaged."""
    marks: list[Mark] = []
    for tag, _, start, _ in entries.entries(memory, at, length):
        if tag in MARKS:
            marks.append(mark_at(memory, start, marks[-1] if marks else None))
        elif tag == b"Z":
            marks.clear()
    return marks


def find_value(memory: Any, at: int, end: int, site: int) -> tuple[int, Any] | None:
    """Return the next value in a part of the log that was read at this site, after the offset behind it. None: there is
    no such value."""
    for tag, logged_site, start, stop in entries.entries(memory, at, end):
        if entries.key_of(tag, logged_site) in (site, IN_ORDER if site else None):
            return stop, value_at(memory, start, stop)
    return None


def marks_left(memory: Any, at: int = 0) -> list[Mark]:
    """Return the marks of a log of unknown length, from this offset up to the first invalid entry."""
    marks: list[Mark] = []
    with contextlib.suppress(JournalError):
        for mark in marks_in(memory, at, len(memory)):
            marks.append(mark)
    return marks


def results_after(memory: Any, at: int, step: int) -> tuple[int, dict[int, int]]:
    """Return the fingerprints after the capture of ``step``, which ends at this offset of a log of unknown length: that
    right after the next step (0 if there is none), and that of each step's first mark. There are none if an entry
    revokes them."""
    first, by_step, mark = 0, dict[int, int](), Mark(step, 0, 0, at, at)
    with contextlib.suppress(JournalError, msgspec.MsgspecError):  # the process died while it wrote an entry
        for tag, _, start, end in entries.entries(memory, at, len(memory)):
            if tag in MARKS:
                mark = mark_at(memory, start, mark)
                by_step.setdefault(mark.step, mark.fingerprint)
            elif tag == b"Z" or (tag == b"p" and not (result := value_at(memory, start, end))):
                return 0, {}
            elif tag == b"p" and not by_step:
                first = first or result
    return first, by_step


def put_newest(memory: memoryview, extent: Extent, newest: memoryview | bytes) -> None:
    """Put the captured newest entries behind the fixed part. If they are there already, later ones stay as evidence."""
    newest = newest[: extent.length - extent.fixed]
    if bytes(memory[extent.fixed : extent.length]) != bytes(newest):
        memory[extent.length] = 0
        memory[extent.fixed : extent.length] = newest


def fixed_in(memory: Any, length: int) -> int:
    """Return where the fixed part ends in the log of another replica, 0 if it is below the bound."""
    at = entries.sync_after(memory, min(FIRST_BYTES, length), length)
    return at if at < length else 0
