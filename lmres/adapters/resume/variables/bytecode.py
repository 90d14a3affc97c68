"""Read from a running function what its source does not tell reliably: the file may have been edited since."""

from __future__ import annotations

import dis
import itertools
import zlib
from collections.abc import Iterator
from types import CodeType, FrameType

from lmres.adapters.runtime.untraced import untraced

MAX_CODES = 4096
_STORES = ("STORE_FAST", "STORE_NAME", "STORE_DEREF", "STORE_GLOBAL")

_sites: dict[int, tuple[CodeType, dict[int, int], dict[int | None, int]]] = {}
"""For the id of each code object: the object, its sites by offset, and its sites by line."""


def site_of(frame: FrameType) -> int:
    """Return a number from 1 to 65535 for the line that this frame executes.

    It is a hash of the names and texts in the line. So it stays the same if the line moves, or if Python is upgraded.
    """
    try:
        return _sites[id(frame.f_code)][1][frame.f_lasti]
    except KeyError:
        code = frame.f_code
        if id(code) not in _sites:
            if len(_sites) >= MAX_CODES:
                _sites.clear()
            _sites[id(code)] = code, {}, _sites_by_line(code)
        _, by_offset, by_line = _sites[id(code)]
        return by_offset.setdefault(frame.f_lasti, by_line.get(frame.f_lineno, 1))


def _sites_by_line(code: CodeType) -> dict[int | None, int]:
    starts, line = dict(dis.findlinestarts(code)), None
    words: dict[int | None, set[str]] = {}
    for instruction in dis.get_instructions(code):
        line = starts.get(instruction.offset, line)
        if instruction.opname.startswith(("LOAD_", "STORE_")):
            words.setdefault(line, {code.co_name}).update(_texts(instruction))
    return {line: 1 + zlib.crc32(ascii(sorted(each)).encode()) % 0xFFFF for line, each in words.items()}


def loop_variables(frame: FrameType) -> Iterator[str]:
    """Yield the variables of the ``for`` loops that this frame is in. They show where the loops' iterators are."""
    instructions = [each for each in dis.get_instructions(frame.f_code) if each.opname != "EXTENDED_ARG"]
    for at, loop in enumerate(instructions):
        if loop.opname == "FOR_ITER" and loop.offset < frame.f_lasti < loop.argval:
            for each in itertools.takewhile(
                lambda i: i.opname.startswith((*_STORES, "UNPACK")), instructions[at + 1 :]
            ):
                yield from _texts(each)[: 1 if "LOAD" in each.opname else None]


def _texts(instruction: dis.Instruction) -> list[str]:
    """Return its names or its text. Since Python 3.13 one instruction may name two variables."""
    given = instruction.argval if "FAST" in instruction.opname else None
    return [each for each in (given if isinstance(given, tuple) else [instruction.argval]) if isinstance(each, str)]


untraced(site_of.__code__, all_below=True)
