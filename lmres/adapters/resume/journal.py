"""The log of everything that the program has read from its tensors since step 0, and of where each step began.

During fast-forward, the program's reads of scalars (``.item()``, ``float()``, ``if loss < best``) are answered from
this log. So its Python values (running means, best values, schedules, printed numbers) become what they were before the
restart. The log is append-only memory that the vault owns, so it survives the worker. Each captured state covers a
prefix of the log.

========= =============================================== =====================================================
tag       body                                            meaning
========= =============================================== =====================================================
``S``     step u64, fingerprint u64, iterators u32        a training forward begins after this step
``w``     site u16, length u32, MessagePack               a value was read: a number, a list, or an array's bytes
``Z``                                                     earlier entries are void: the program began elsewhere
``r``     site u16 (0), length u32, bytes                 states of the random generators before a batch was fetched
``e``     call u16, length u32, bytes                     a call raised an error that the program has caught
``p``     site u16 (0), length u32, MessagePack           the fingerprint right after the step that follows a capture
========= =============================================== =====================================================

A site identifies the line that reads (``bytecode.site_of``). A read gets the next value of its site in its step, so the
program may have gained or lost other reads. Format 1 had line numbers as sites, and the tags ``v`` (as ``w``), or in
its first release ``f``, ``i``, ``b`` (site, one number) and ``j`` (JSON). Its values are given in their order, whatever
the line. The site 0 is no line: it has what lmres itself logs, which the first release did not.
"""

from __future__ import annotations

import contextlib
import json
import struct
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec

_STEP = struct.Struct("<cQQI")
_HEAD = struct.Struct("<cHI")
_COMPLEX = struct.Struct("<dd")
_OLD_NUMBERS = {b"f": struct.Struct("<cHd"), b"i": struct.Struct("<cHq"), b"b": struct.Struct("<cH?")}
_SIZES = {b"S": _STEP.size, b"Z": 1, **{tag: entry.size for tag, entry in _OLD_NUMBERS.items()}}
_WITH_LENGTH = b"wrepvj"
_FIRST_READS = frozenset({b"j", *_OLD_NUMBERS})
_IN_ORDER = (b"v", 0)

MAX_VALUE_BYTES = 1 << 20
_SEARCHED_BYTES = 1 << 20
MAX_UNWRITTEN = 1024
_NUMBERS = frozenset({bool, int, float})
_LEAST, _MOST = -(1 << 63), (1 << 64) - 1
"""The range of whole numbers that MessagePack has."""
_NUMBER_BYTES = _HEAD.size + 9
ARRAYS_AT_ONCE = 1 << 20
ARRAYS_PER_STEP = 1 << 12
ARRAYS_AT_MOST = 1 << 29
"""Half of the log. The rest is for marks and single values."""


def has_room(length: int, step: int, size: int) -> bool:
    """Return whether a log of this length has room for an array of ``size`` bytes.

    Arrays that are read now and then, as in an evaluation, have room; large ones that are read in every step do not.
    The answer is the same before and after a restart.
    """
    allowed = min(ARRAYS_AT_ONCE + step * ARRAYS_PER_STEP, ARRAYS_AT_MOST)
    return size <= MAX_VALUE_BYTES and length + size <= allowed


class JournalError(Exception):
    """The log is full, damaged, or not a log, so it cannot be read."""


class Unread(Exception):
    """This value is not in the log: the line is new, or did not run in this step before the restart."""


class Mark(NamedTuple):
    """The start of a training forward. ``iterators``: loader iterators made before; ``end``: offset of the next
    entry."""

    step: int
    fingerprint: int
    iterators: int
    start: int
    end: int


_START = attrgetter("start")


class ResumeJournal:
    """Writes the log. The first ``length`` bytes of the memory are in use, and those before ``start`` are void.

    Programs may read hundreds of numbers in a step (the rows of a batch), so numbers are written together: before the
    next entry of another kind, or when the length is needed.
    """

    def __init__(self, memory: memoryview | bytearray, length: int = 0, start: int = 0) -> None:
        self.memory = memory
        self.start = start
        self._end = length
        self._unwritten: list[tuple[Any, int]] = []
        self._most_unwritten = 0  # set with the first entry

    @property
    def length(self) -> int:
        if self._unwritten:
            numbers, self._unwritten = self._unwritten, []
            for value, site in numbers:
                self._put(b"w", site, _encode(value))
        return self._end

    def mark(self, step: int, fingerprint: int, iterators: int) -> int:
        """Write a mark and return its offset."""
        at = self._room_for(_STEP.size)
        _STEP.pack_into(self.memory, at, b"S", step, fingerprint, iterators)
        return at

    def correct(self, at: int, fingerprint: int) -> None:
        """Set the fingerprint of an earlier mark, once it is known."""
        tag, step, _, iterators = _STEP.unpack_from(self.memory, at)
        _STEP.pack_into(self.memory, at, tag, step, fingerprint, iterators)

    def void(self) -> None:
        """Mark all earlier entries as void."""
        at = self._room_for(1)
        self.memory[at : at + 1] = b"Z"
        self.start = self._end

    def start_of(self, step: int, guess: int) -> int:
        """Return the offset of the newest mark of this step, or of the end if it has none. ``guess``: where it is if
        another log has entries of the same sizes."""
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
            text = _encode(value)
        except (TypeError, OverflowError, RecursionError) as error:
            raise JournalError(
                f"the program read a {type(value).__name__} from a tensor, which cannot be logged: {error}"
            ) from None
        if len(text) > MAX_VALUE_BYTES + _HEAD.size:
            raise JournalError(
                f"the program read {len(text)} bytes from a tensor at once, but at most {MAX_VALUE_BYTES} can be logged"
            )
        self._put(b"w", site & 0xFFFF, text)

    def generators(self, packed: bytes) -> None:
        """Write the generator states from which the next batch is fetched."""
        self._put(b"r", 0, packed)

    def error(self, call: int, packed: bytes) -> None:
        """Write the error that a call has raised."""
        self._put(b"e", call & 0xFFFF, packed)

    def result(self, fingerprint: int) -> None:
        """Write the fingerprint of the parameters right after a step. 0: the steps since the last capture
        are no evidence, because their parameters were not finite, or their restore was not exact."""
        self._put(b"p", 0, _encode(fingerprint))

    def _put(self, tag: bytes, site: int, text: bytes) -> None:
        at = self._room_for(_HEAD.size + len(text))
        _HEAD.pack_into(self.memory, at, tag, site, len(text))
        self.memory[at + _HEAD.size : self._end] = text

    def _room_for(self, size: int) -> int:
        """Return the offset of a new entry, behind everything that was read before."""
        at = self.length
        if at + size >= len(self.memory):
            raise JournalError(f"the log of tensor reads is full: {at} of {len(self.memory)} bytes are used")
        self._end = at + size
        self.memory[self._end] = 0  # what an earlier process wrote behind this entry is no longer valid
        self._most_unwritten = min(MAX_UNWRITTEN, (len(self.memory) - self._end - 1) // _NUMBER_BYTES)
        return at


class JournalReader:
    """Reads the first ``length`` bytes of a log, step by step."""

    lacks_arrays = False
    """The first release has logged the values of this step. It logged no large arrays."""
    needs_batches = False
    """The end is near, so fast-forward fetches real batches."""

    def __init__(self, memory: memoryview | bytes | bytearray, length: int) -> None:
        """Read the marks. Raises JournalError if the log is damaged."""
        self._memory = memory
        self._length = length
        self.marks = read_marks(memory, 0, length)
        self._at = 0
        self._next = 0  # the place in ``marks`` of the first one that is not passed
        self._unused: dict[tuple[bytes, int], deque[tuple[int, int]]] = {}
        """Start and end of the entries before that mark, by tag and site."""

    def open(self) -> None:
        """Get the log. Called once, at the program's first training forward."""

    @property
    def start(self) -> int:
        """Return the offset of the first valid entry."""
        return self.marks[0].start if self.marks else 0

    @property
    def position(self) -> int:
        """Return the offset that the log had at this point before the restart."""
        return self._at

    def read_on(self) -> bool:
        """Get more of the log, if it grows elsewhere. Return False at its end."""
        return self._next != len(self.marks)

    @property
    def is_in_order(self) -> bool:
        """Whether this step was logged in format 1. Then a read that format 1 did not log must not ask for a value."""
        return _IN_ORDER in self._unused

    def choose_start(self, found: Mark | None) -> Mark | None:
        """Return the mark where the program begins, given the one with its parameters. None: that is not known."""
        return found

    def go_to(self, mark: Mark) -> None:
        """Continue with the first value after the mark."""
        self._at, self._unused, self.lacks_arrays = mark.end, {}, False
        self._next = bisect_left(self.marks, mark.end, key=_START)
        end = self.marks[self._next].start if self._next < len(self.marks) else self._length
        for tag, site, start, stop in _entries(self._memory, mark.end, end):
            self._unused.setdefault(_key(tag, site), deque()).append((start, stop))
            self.lacks_arrays |= tag in _FIRST_READS

    def pass_mark(self, step: int) -> None:
        """Move past the next mark of ``step``, and past all older ones. The steps count, not the forwards."""
        marks, at = self.marks, self._next
        while at < len(marks) and marks[at].step < step:
            at += 1
        if at < len(marks) and marks[at].step == step:
            at += 1
        if at > self._next:
            self.go_to(marks[at - 1])

    def scalar(self, site: int) -> Any:
        """Return the next value that was read at this site in this step. Raises Unread if there is none."""
        entry = self._take(_IN_ORDER if site and self.is_in_order else (b"w", site))
        if entry is None:
            raise Unread
        return _value(entry)

    def generators(self) -> bytes | None:
        """Return the next generator states of this step, None if there are none."""
        entry = self._take((b"r", 0))
        return entry and entry[_HEAD.size :]

    def error(self, call: int) -> bytes | None:
        """Return the error that was logged in this step for this call, None if it raised none."""
        entry = self._take((b"e", call & 0xFFFF))
        return entry and entry[_HEAD.size :]

    def _take(self, key: tuple[bytes, int]) -> bytes | None:
        entries = self._unused.get(key)
        if not entries:
            return None
        start, end = entries.popleft()
        self._at = max(self._at, end)
        return bytes(self._memory[start:end])


def read_marks(memory: Any, at: int, length: int) -> list[Mark]:
    """Return the valid marks from this offset on. Raises JournalError if the log is damaged."""
    marks = []
    for tag, _, start, end in _entries(memory, at, length):
        if tag == b"S":
            marks.append(_mark(memory, start, end))
        elif tag == b"Z":
            marks.clear()
    return marks


def find_value(memory: Any, at: int, end: int, site: int) -> tuple[int, Any] | None:
    """Return the next value in a part of the log that was read at this site, after the offset behind it. None: there is
    no such value."""
    for tag, logged_site, start, stop in _entries(memory, at, end):
        if _key(tag, logged_site) in ((b"w", site), _IN_ORDER if site else None):
            return stop, _value(bytes(memory[start:stop]))
    return None


def marks_left(memory: Any, at: int = 0) -> list[Mark]:
    """Return the marks of a log of unknown length, from this offset up to the first invalid entry."""
    marks: list[Mark] = []
    with contextlib.suppress(JournalError):
        for tag, _, start, end in _entries(memory, at, len(memory)):
            marks += [_mark(memory, start, end)] if tag == b"S" else []
    return marks


def results_after(memory: Any, at: int) -> tuple[int, dict[int, int]]:
    """Return the fingerprints after this offset of a log of unknown length: that right after the next step (0 if there
    is none), and that of each step's first mark. There are none if an entry revokes them."""
    first, by_step = 0, dict[int, int]()
    with contextlib.suppress(JournalError, msgspec.MsgspecError):  # the process died while it wrote an entry
        for tag, _, start, end in _entries(memory, at, len(memory)):
            if tag == b"S":
                by_step.setdefault(*_mark(memory, start, end)[:2])
            elif tag == b"Z" or (tag == b"p" and not (result := _value(bytes(memory[start:end])))):
                return 0, {}
            elif tag == b"p" and not by_step:
                first = first or result
    return first, by_step


def _entries(memory: Any, at: int, end: int) -> Iterator[tuple[bytes, int, int, int]]:
    """Yield tag, site, start and end of each entry. Raises JournalError at the first invalid one."""
    while at < end:
        tag, site = bytes(memory[at : at + 1]), 0
        size = _SIZES.get(tag)
        if size is None and tag in _WITH_LENGTH and at + _HEAD.size <= end:
            _, site, size = _HEAD.unpack_from(memory, at)
            size += _HEAD.size
        if size is None or at + size > end:
            raise JournalError(f"the log of tensor reads is damaged: found {tag!r} at byte {at} of {end}")
        yield tag, site, at, at + size
        at += size


def _key(tag: bytes, site: int) -> tuple[bytes, int]:
    """Return under which tag and site an entry is asked for."""
    if tag == b"v" and not site:
        return b"w", 0
    return _IN_ORDER if tag == b"v" or tag in _FIRST_READS else (tag, site)


def _mark(memory: Any, start: int, end: int) -> Mark:
    _, step, fingerprint, iterators = _STEP.unpack_from(memory, start)
    return Mark(step, fingerprint, iterators, start, end)


def _value(entry: bytes) -> Any:
    tag = entry[:1]
    if tag in _OLD_NUMBERS:
        return _OLD_NUMBERS[tag].unpack(entry)[2]
    return json.loads(entry[_HEAD.size :], object_hook=_old_number) if tag == b"j" else _decode(entry[_HEAD.size :])


def _old_number(spelled: dict[str, Any]) -> float | complex:
    return float.fromhex(spelled["float"]) if "float" in spelled else complex(*map(float.fromhex, spelled["complex"]))


def _pack_complex(value: Any) -> msgspec.msgpack.Ext:
    if not isinstance(value, complex):
        raise TypeError("not a number")
    return msgspec.msgpack.Ext(0, _COMPLEX.pack(value.real, value.imag))


_encode = msgspec.msgpack.Encoder(enc_hook=_pack_complex).encode
_decode = msgspec.msgpack.Decoder(ext_hook=lambda code, data: complex(*_COMPLEX.unpack(data))).decode
