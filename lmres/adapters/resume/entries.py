"""The entries of the log of tensor reads (``journal``), as bytes.

=========== =========================================== =======================================================
tag         body                                        meaning
=========== =========================================== =======================================================
``S``       step u64, fingerprint u64, iterators u32    a mark: a training forward begins after this step
``s``       fingerprint u64                             the mark of the next step, with the same iterators
``K``       15 fixed bytes                              a sync marker: an ``S`` follows, so reading can begin here
``F``,``D`` site u16, f32 or f64                        a float was read; ``F`` if no bit is lost
``I``,``T`` site u16, i32 or one byte                   a whole number or a truth value was read
``w``       site u16, length u32, MessagePack           another value was read: a number, a list, an array's bytes
``Z``                                                   earlier entries are void: the program began elsewhere
``r``       site u16 (0), length u32, bytes             states of the random generators before a batch was fetched
``e``       call u16, length u32, bytes                 a call raised an error that the program has caught
``p``       site u16 (0), length u32, MessagePack       the fingerprint right after the step that follows a capture
=========== =========================================== =======================================================

A site identifies the line that reads (``bytecode.site_of``). The site 0 is no line: it has what lmres itself logs.

One log may have entries of several formats. Format 2 had no ``s``, ``K``, ``F``, ``D``, ``I`` and ``T``. Format 1 had
line numbers as sites, and the tags ``v`` (as ``w``), or in its first release ``f``, ``i``, ``b`` (site, one number) and
``j`` (JSON). Its values are given in their order, whatever the line. The first release logged nothing at the site 0.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

STEP = struct.Struct("<cQQI")
NEXT_STEP = struct.Struct("<cQ")
HEAD = struct.Struct("<cHI")
SYNC = b"K" + bytes.fromhex("9e3b6cf1d47a85e2c0b7f91d5ea368")
NUMBERS = {tag: struct.Struct(f"<cH{kind}") for tag, kind in ((b"F", "f"), (b"D", "d"), (b"I", "i"), (b"T", "?"))}
_OLD_NUMBERS = {b"f": struct.Struct("<cHd"), b"i": struct.Struct("<cHq"), b"b": struct.Struct("<cH?")}
_ALL_NUMBERS = NUMBERS | _OLD_NUMBERS
SIZES = {
    **{b"S": STEP.size, b"s": NEXT_STEP.size, b"K": len(SYNC), b"Z": 1},
    **{tag: entry.size for tag, entry in _ALL_NUMBERS.items()},
}
WITH_LENGTH = b"wrepvj"
MARKS = (b"S", b"s")
FIRST_READS = frozenset({b"j", *_OLD_NUMBERS})
IN_ORDER = (b"v", 0)

_COMPLEX = struct.Struct("<dd")
_MOST_F32 = 3.4e38
_SYNC = re.compile(re.escape(SYNC))
_SEARCHED_BYTES = 1 << 13

Key = int | tuple[bytes, int]
"""Under what an entry is asked for: the site of a value, else tag and site."""


class JournalError(Exception):
    """The log is full, damaged, or not a log, so it cannot be read."""


class Mark(NamedTuple):
    """The start of a training forward. ``iterators``: loader iterators made before; ``end``: offset of the next
    entry."""

    step: int
    fingerprint: int
    iterators: int
    start: int
    end: int


def value_entry(value: Any, site: int) -> bytes:
    """Return the shortest entry for a value. Raises TypeError, OverflowError or RecursionError if there is none."""
    kind = type(value)
    if kind is float:
        if -_MOST_F32 < value < _MOST_F32:
            entry = NUMBERS[b"F"].pack(b"F", site, value)
            if NUMBERS[b"F"].unpack(entry)[2] == value:
                return entry
        return NUMBERS[b"D"].pack(b"D", site, value)
    if kind is bool:
        return NUMBERS[b"T"].pack(b"T", site, value)
    if kind is int and -(1 << 31) <= value < 1 << 31:
        return NUMBERS[b"I"].pack(b"I", site, value)
    return long_entry(b"w", site, encode(value))


def long_entry(tag: bytes, site: int, body: bytes) -> bytes:
    return HEAD.pack(tag, site, len(body)) + body


def entries(memory: Any, at: int, end: int) -> Iterator[tuple[bytes, int, int, int]]:
    """Yield tag, site, start and end of each entry. Raises JournalError at the first invalid one."""
    while at < end:
        tag, site, stop = entry_at(memory, at, end)
        yield tag, site, at, stop
        at = stop


def entry_at(memory: Any, at: int, end: int) -> tuple[bytes, int, int]:
    """Return tag, site and end of the entry at this offset. Raises JournalError if it is invalid."""
    tag, site = bytes(memory[at : at + 1]), 0
    size = SIZES.get(tag)
    if size is None and tag in WITH_LENGTH and at + HEAD.size <= end:
        _, site, size = HEAD.unpack_from(memory, at)
        size += HEAD.size
    if size is None or at + size > end:
        raise damaged(tag, at, end)
    return tag, memory[at + 1] | memory[at + 2] << 8 if tag in NUMBERS else site, at + size


def damaged(tag: bytes, at: int, end: int) -> JournalError:
    return JournalError(f"the log of tensor reads is damaged: found {tag!r} at byte {at} of {end}")


def key_of(tag: bytes, site: int) -> Key:
    if tag == b"w" or tag in NUMBERS or (tag == b"v" and not site):
        return site
    return IN_ORDER if tag == b"v" or tag in FIRST_READS else (tag, site)


def mark_at(memory: Any, at: int, before: Mark | None) -> Mark:
    """Return the mark at this offset, given the one before it. Raises JournalError if that is needed and missing."""
    if memory[at : at + 1] == b"S":
        _, step, fingerprint, iterators = STEP.unpack_from(memory, at)
        return Mark(step, fingerprint, iterators, at, at + STEP.size)
    if before is None:
        raise damaged(b"s", at, len(memory))
    return Mark(before.step + 1, NEXT_STEP.unpack_from(memory, at)[1], before.iterators, at, at + NEXT_STEP.size)


def marks_in(memory: Any, at: int, end: int) -> Iterator[Mark]:
    """Yield the marks from an offset on at which reading can begin. Raises JournalError at the first invalid entry."""
    mark = None
    for tag, _, start, _ in entries(memory, at, end):
        if tag in MARKS:
            yield (mark := mark_at(memory, start, mark))


def value_at(memory: Any, start: int, end: int) -> Any:
    """Return the value of an entry; for generators and errors, their bytes."""
    tag = bytes(memory[start : start + 1])
    if tag in _ALL_NUMBERS:
        return _ALL_NUMBERS[tag].unpack_from(memory, start)[2]
    body = bytes(memory[start + HEAD.size : end])
    if tag in b"re":
        return body
    return json.loads(body, object_hook=_old_number) if tag == b"j" else _decode(body)


def sync_after(memory: Any, at: int, end: int) -> int:
    """Return the offset of the first sync marker from ``at`` on, ``end`` if there is none."""
    found = _SYNC.search(memory, at, end)
    return found.start() if found is not None else end


def sync_before(memory: Any, start: int, at: int) -> int:
    """Return the offset of the last sync marker whose mark begins at or before ``at``, ``start`` if there is none."""
    size, begin = _SEARCHED_BYTES, at
    while begin > start:
        begin, size = max(start, at - size), size * 4
        if found := [each.start() for each in _SYNC.finditer(memory, begin, at)]:
            return found[-1]
    return start


def _old_number(spelled: dict[str, Any]) -> float | complex:
    return float.fromhex(spelled["float"]) if "float" in spelled else complex(*map(float.fromhex, spelled["complex"]))


def _pack_complex(value: Any) -> msgspec.msgpack.Ext:
    if not isinstance(value, complex):
        raise TypeError("not a number")
    return msgspec.msgpack.Ext(0, _COMPLEX.pack(value.real, value.imag))


encode = msgspec.msgpack.Encoder(enc_hook=_pack_complex).encode
_decode = msgspec.msgpack.Decoder(ext_hook=lambda code, data: complex(*_COMPLEX.unpack(data))).decode
