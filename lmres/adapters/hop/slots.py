"""Read and write the variables and the value stack of a frame that waits in a call or at a ``yield``.

A ``for`` loop keeps its iterator on the value stack, and ``total += epoch()`` keeps the old total there. Python has no
interface for that. But CPython stores variables and stack in one array of pointers, and the bytecode tells how many of
them are in use. A probe confirms the place of that array before any pointer in it is followed.
"""

from __future__ import annotations

import ctypes
import dis
import functools
import sys
from bisect import bisect_right
from collections.abc import Mapping
from types import CodeType, FrameType
from typing import Any, NamedTuple

VERSIONS = ((3, 10), (3, 11), (3, 12), (3, 13))
"""Later ones mark some pointers as borrowed."""
_WORD = ctypes.sizeof(ctypes.c_void_p)
_IS_OLD = sys.version_info < (3, 11)
_JUMPS = frozenset(dis.hasjrel + dis.hasjabs)
_GOTOS = ("JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")
_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", *_GOTOS)
_CALLS = ("CALL", "CALL_KW", "CALL_METHOD", "CALL_FUNCTION", "CALL_FUNCTION_KW", "CALL_FUNCTION_EX")
_DRIVERS = ("map", "starmap", "filter", "reduce", "accumulate")
STACK = "<stack"


class Doubt(Exception):
    """The state of the program is not fully known, or is not as it was noted."""


class Place(NamedTuple):
    """Where a frame waits. ``depth``: the values on its stack that outlast the instruction, None if that is not known.
    ``is_call``: it calls a function, and names none that loops in C."""

    offset: int
    depth: int | None
    is_call: bool
    is_in_loop: bool


def place_of(frame: FrameType) -> Place:
    return _place(frame.f_code, frame.f_lasti)


@functools.lru_cache(maxsize=1024)
def _place(code: CodeType, last: int) -> Place:
    if last < 0:
        return Place(last, 0, False, False)
    listed = list(dis.get_instructions(code))
    at = bisect_right([each.offset for each in listed], last) - 1
    here, depths = listed[at], _depths(listed)
    depth = max(0, depths[here.offset] + _effect(here, jump=False) - 1) if here.offset in depths else None
    is_in_loop = any(each.opcode in _JUMPS and each.argval <= here.offset <= each.offset for each in listed)
    begin = max((i for i in range(at) if listed[i].opname == "POP_TOP" or "STORE" in listed[i].opname), default=0)
    is_driven = any(each.opname.startswith("LOAD") and each.argval in _DRIVERS for each in listed[begin:at])
    return Place(here.offset, depth, here.opname in _CALLS and not is_driven, is_in_loop)


def _effect(instruction: dis.Instruction, *, jump: bool) -> int:
    if instruction.opname == "RETURN_GENERATOR":  # the value that starts a generator, which is dropped next
        return 1
    return 0 if instruction.opname == "GEN_START" else dis.stack_effect(instruction.opcode, instruction.arg, jump=jump)


def _depths(listed: list[dis.Instruction]) -> dict[int, int]:
    """Return the depth of the stack before each instruction that can be reached without an exception."""
    index = {each.offset: at for at, each in enumerate(listed)}
    depths: dict[int, int] = {}
    todo = [(0, 0)]
    while todo:
        at, depth = todo.pop()
        if at == len(listed) or (each := listed[at]).offset in depths:
            continue
        depths[each.offset] = depth
        if each.opcode in _JUMPS and not each.opname.startswith("SETUP_"):
            todo.append((index[each.argval], depth + _effect(each, jump=True)))
        if each.opname not in _ENDS:
            todo.append((at + 1, depth + _effect(each, jump=False)))
    return depths


def _names(frame: FrameType) -> list[str]:
    """Return a name for each slot that is in use."""
    code, depth = frame.f_code, place_of(frame).depth
    if depth is None:
        raise Doubt(f"{code.co_name}, line {frame.f_lineno}, handles an exception")
    cells = [f"<cell {name}>" for name in code.co_cellvars if _IS_OLD or name not in code.co_varnames]
    return [*code.co_varnames, *cells, *code.co_freevars, *(f"{STACK} {at}>" for at in range(depth))]


def _word(address: int) -> int:
    return ctypes.c_size_t.from_address(address).value


def _record(frame: FrameType) -> int:
    """Return the address of the record that ends with the slots. Since 3.11 the frame object only points to it."""
    return id(frame) if _IS_OLD else _word(id(frame) + object.__basicsize__ + _WORD)


@functools.cache
def _header_bytes() -> int:
    """Return where the slots begin in a frame's record."""
    if sys.implementation.name != "cpython" or sys.version_info[:2] not in VERSIONS:
        raise Doubt(f"it needs CPython 3.10 to 3.13, but this is {sys.implementation.name} {sys.version.split()[0]}")

    def probe(variable: Any) -> Any:
        for _ in variable:  # noqa: UP028
            yield _

    marker = iter((None,))
    generator = probe(marker)
    next(generator)
    frame = generator.gi_frame
    names = _names(frame)
    for offset in [FrameType.__basicsize__ - _WORD] if _IS_OLD else range(0, 11 * _WORD, _WORD):
        words = [_word(_record(frame) + offset + at * _WORD) for at in range(len(names))]
        if words == [id(marker), id(None), id(marker)]:
            return offset
    raise Doubt("this build of Python has frames of an unknown layout")


def _addresses(frame: FrameType) -> dict[str, int]:
    first = _header_bytes() + _record(frame)
    return {name: first + at * _WORD for at, name in enumerate(_names(frame))}


def read(frame: FrameType) -> dict[str, Any]:
    """Return the slots that have a value. A frame that runs must wait in a call (``Place.is_call``). Raises Doubt."""
    return {name: ctypes.py_object.from_address(at).value for name, at in _addresses(frame).items() if _word(at)}


def write(frame: FrameType, values: Mapping[str, Any]) -> None:
    """Give the slots these values. They must have been read at the same place of the same code. Raises Doubt."""
    old = read(frame)
    if any(name.startswith(STACK) for name in old.keys() ^ values.keys()):
        raise Doubt(f"{frame.f_code.co_name} has another stack")
    for name, at in _addresses(frame).items():
        if name in values:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(values[name]))
        ctypes.c_size_t.from_address(at).value = id(values[name]) if name in values else 0
        if name in old:
            ctypes.pythonapi.Py_DecRef(ctypes.py_object(old[name]))
