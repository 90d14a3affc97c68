"""The log of everything that the program has read from its tensors since step 0, and of where each step began.

During fast-forward, the program's reads of scalars (``.item()``, ``float()``, ``if loss < best``) are answered from
this log. So its Python values (running means, best values, schedules, printed numbers) become what they were before the
restart. The log is append-only memory that the vault owns, so it survives the worker. Each captured state covers a
prefix of the log.

========= =============================================== =====================================================
tag       body                                            meaning
========= =============================================== =====================================================
``S``     step u64, fingerprint u64, iterators u32        a training forward begins after this step
``v``     site u16, length u32, MessagePack               a value was read: a number, a list, or an array's bytes
``Z``                                                     earlier entries are void: the program began elsewhere
``r``     site u16 (0), length u32, bytes                 states of the random generators before a batch was fetched
``e``     call u16, length u32, bytes                     a call raised an error that the program has caught
========= =============================================== =====================================================

A site is the line number of the read, modulo 2**16. That is enough to notice that the program takes another path.
"""

from __future__ import annotations

import contextlib
import struct
from bisect import bisect_left
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec

_STEP = struct.Struct("<cQQI")
_HEAD = struct.Struct("<cHI")
_COMPLEX = struct.Struct("<dd")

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
    """The log is full, damaged, or not a log, so it cannot be replayed."""


class Desync(Exception):
    """The program reads something else than before the restart."""


class Unread(Exception):
    """This value is not in the log, and need not be, because the line runs depending on the time."""


class Mark(NamedTuple):
    """The start of a training forward. ``iterators``: loader iterators made before; ``end``: offset of the next
    entry."""

    step: int
    fingerprint: int
    iterators: int
    start: int
    end: int


_START = attrgetter("start")
_NOT_READ = (b"", b"S", b"r", b"e")
"""Tags of entries that are no reads. The first one stands for the end of the log."""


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
                self._put(b"v", site, _encode(value))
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
        self._put(b"v", site & 0xFFFF, text)

    def generators(self, packed: bytes) -> None:
        """Write the generator states from which the next batch is fetched."""
        self._put(b"r", 0, packed)

    def error(self, call: int, packed: bytes) -> None:
        """Write the error that a call has raised."""
        self._put(b"e", call & 0xFFFF, packed)

    def _put(self, tag: bytes, site: int, text: bytes) -> None:
        at = self._room_for(_HEAD.size + len(text))
        _HEAD.pack_into(self.memory, at, tag, site, len(text))
        self.memory[at + _HEAD.size : self._end] = text

    def _room_for(self, size: int) -> int:
        """Return the offset of a new entry, behind everything that was read before."""
        at = self.length
        if at + size > len(self.memory):
            raise JournalError(f"the log of tensor reads is full: {at} of {len(self.memory)} bytes are used")
        self._end = at + size
        self._most_unwritten = min(MAX_UNWRITTEN, (len(self.memory) - self._end) // _NUMBER_BYTES)
        return at


class Replay:
    """Reads the first ``length`` bytes of a log, one value after another."""

    def __init__(self, memory: memoryview | bytes | bytearray, length: int) -> None:
        """Read the marks. Raises JournalError if the log is damaged."""
        self._memory = memory
        self._length = length
        self._at = 0
        self.marks = read_marks(memory, 0, length)
        self.loose: frozenset[int] = frozenset()
        """Sites that run depending on the time, so their reads may differ after a restart."""

    def open(self) -> None:
        """Get the log. Called once, at the program's first training forward."""

    @property
    def start(self) -> int:
        """Return the offset of the first valid entry."""
        return self.marks[0].start if self.marks else 0

    @property
    def position(self) -> int:
        """Return the offset that the log had at this point before the restart."""
        self._skip_loose()
        return self._at

    @property
    def is_over(self) -> bool:
        return self._at >= self._length

    def choose_start(self, found: Mark | None) -> Mark | None:
        """Return the mark where the program begins, given the one with its parameters. None: later than the log."""
        return found

    def find(self, step: int) -> Mark | None:
        """Return the newest mark of a step."""
        return next((m for m in reversed(self.marks) if m.step == step), None)

    def go_to(self, mark: Mark) -> None:
        """Continue with the first value after the mark."""
        self._at = mark.end

    def scalar(self, site: int) -> Any:
        """Return the next value, which must have been read at this site. Raises Desync if another value was read, or
        none. Raises Unread instead if that is allowed at this site."""
        site &= 0xFFFF
        self._skip_loose(site)
        tag = self._tag()
        if tag in _NOT_READ:
            if site in self.loose:
                raise Unread
            when = "up to this point" if tag == b"" else "in this step"
            raise Desync(f"line {site} reads a value from a tensor that was not read {when} before the restart")
        _, logged_site, size = _HEAD.unpack_from(self._memory, self._at)
        if logged_site != site:
            if site in self.loose:
                raise Unread
            raise Desync(f"line {site} reads a value from a tensor where line {logged_site} did before the restart")
        start = self._at + _HEAD.size
        self._at = start + size
        return _decode(self._memory[start : start + size])

    def _tag(self) -> bytes:
        return bytes(self._memory[self._at : self._at + 1]) if self._at < self._length else b""

    def _skip_loose(self, site: int | None = None) -> None:
        """Skip values of time-dependent lines that are not read now."""
        while self.loose and self._tag() not in _NOT_READ:
            _, logged_site, size = _HEAD.unpack_from(self._memory, self._at)
            if logged_site == site or logged_site not in self.loose:
                return
            self._at += _HEAD.size + size

    def generators(self) -> bytes | None:
        """Return the generator states that were logged here, None if there are none."""
        self._skip_loose()
        return self._bytes() if self._tag() == b"r" else None

    def error(self, call: int) -> bytes | None:
        """Return the error that was logged here for this call, None if it raised none."""
        before = self._at
        self._skip_loose()
        if self._tag() == b"e" and _HEAD.unpack_from(self._memory, self._at)[1] == call & 0xFFFF:
            return self._bytes()
        self._at = before  # the skipped values may be read after this call
        return None

    def _bytes(self) -> bytes:
        """Return the bytes of this entry, and go to the next one."""
        _, _, size = _HEAD.unpack_from(self._memory, self._at)
        start = self._at + _HEAD.size
        self._at = start + size
        return bytes(self._memory[start : start + size])

    def pass_mark(self, step: int) -> None:
        """Move past the mark of the forward after ``step``. Raises Desync if the log has another entry here."""
        self._skip_loose()
        following = bisect_left(self.marks, self._at, key=_START)
        if following == len(self.marks) or self.marks[following].start != self._at:
            left = len(self.marks) - following
            raise Desync(f"fewer values are read before a forward than before the restart ({left} forwards are left)")
        mark = self.marks[following]
        if mark.step != step:
            raise Desync(f"a forward begins after step {step}, but before the restart after step {mark.step}")
        self._at = mark.end


def read_marks(memory: Any, at: int, length: int) -> list[Mark]:
    """Return the valid marks from this offset on. Raises JournalError if the log is damaged."""
    marks = []
    while at < length:
        tag = bytes(memory[at : at + 1])
        if tag == b"S" and at + _STEP.size <= length:
            _, step, fingerprint, iterators = _STEP.unpack_from(memory, at)
            marks.append(Mark(step, fingerprint, iterators, at, at + _STEP.size))
        elif tag == b"Z":
            marks.clear()
        at += _size(memory, at, tag, length)
    if at != length:
        raise JournalError(f"the log of tensor reads is damaged: its last entry ends at byte {at}, the log at {length}")
    return marks


def find_value(memory: Any, at: int, end: int, site: int) -> tuple[int, Any] | None:
    """Return the next value in a part of the log that was read at this site, after the offset behind it. None: there is
    no such value."""
    while at < end:
        tag, size = bytes(memory[at : at + 1]), _size(memory, at, bytes(memory[at : at + 1]), end)
        if tag == b"v" and _HEAD.unpack_from(memory, at)[1] == site:
            return at + size, _decode(memory[at + _HEAD.size : at + size])
        at += size
    return None


def marks_left(memory: Any) -> list[Mark]:
    """Return the marks of a log of unknown length, up to the first invalid entry."""
    marks, at = [], 0
    with contextlib.suppress(JournalError):
        while (tag := bytes(memory[at : at + 1])) != b"":
            if tag == b"S" and at + _STEP.size <= len(memory):
                _, step, fingerprint, iterators = _STEP.unpack_from(memory, at)
                marks.append(Mark(step, fingerprint, iterators, at, at + _STEP.size))
            at += _size(memory, at, tag, len(memory))
    return marks


def _size(memory: Any, at: int, tag: bytes, length: int) -> int:
    if tag in (b"v", b"r", b"e") and at + _HEAD.size <= length:
        return _HEAD.size + int(_HEAD.unpack_from(memory, at)[2])
    if tag not in (b"S", b"Z"):
        raise JournalError(f"the log of tensor reads is damaged: found {tag!r} at byte {at} of {length}")
    return _STEP.size if tag == b"S" else 1


def _pack_complex(value: Any) -> msgspec.msgpack.Ext:
    if not isinstance(value, complex):
        raise TypeError("not a number")
    return msgspec.msgpack.Ext(0, _COMPLEX.pack(value.real, value.imag))


_encode = msgspec.msgpack.Encoder(enc_hook=_pack_complex).encode
_decode = msgspec.msgpack.Decoder(ext_hook=lambda code, data: complex(*_COMPLEX.unpack(data))).decode
