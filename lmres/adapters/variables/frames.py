"""Read and write what CPython has no interface for: the variables and the value stack of a frame, the count of an
``enumerate``, and the position of a text file whose lines are being read. Only ``itertools_state`` does the like.

A ``for`` loop keeps its iterator on the value stack. CPython stores variables and stack in one array of pointers, and
the bytecode tells which of them are in use (``bytecode``). A probe confirms the place of that array before any pointer
in it is followed.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import io
import os
import sys
from collections.abc import Container, Iterator, Mapping
from types import CellType, CodeType, FrameType
from typing import Any, BinaryIO, cast

from lmres.adapters.variables.bytecode import ITERATOR_SLOTS, flow_of
from lmres.errors import UnsupportedState
from lmres.system import python_support

MISSING: Any = type("Missing", (), {"__repr__": lambda _: "(absent)"})()
"""Stands for a value that is not there."""
_WORD = ctypes.sizeof(ctypes.c_void_p)
_VERSION = sys.version_info[:2]
_BORROWED = int(_VERSION >= (3, 14))
"""The bit that marks a pointer which owns no reference."""
_INTEGER = 0b11
"""Since Python 3.14, the lowest bits of a slot that holds a plain integer and no pointer."""
_FRAME_FIELDS_END = object.__basicsize__ + 7 * _WORD
"""Since Python 3.14, the tuple of overwritten variables is the last of a frame object's own fields."""
_shown: dict[int, tuple[int, Mapping[int, object]]] = {}


def variables(frame: FrameType, only: Container[str] | None = None) -> dict[str, Any]:
    """Return the variables of a function's frame. Before 3.13, ``f_locals`` would keep their values alive."""
    if _VERSION >= (3, 13):
        return {name: value for name, value in frame.f_locals.items() if only is None or name in only}
    code = frame.f_code
    found = {}
    cells = {*code.co_cellvars, *code.co_freevars}
    first = _first_slot(frame)
    for at, name in enumerate(_names(code)):
        if only is None or name in only:
            value = read_pointer(first + at * _WORD)
        else:
            value = MISSING
        if name in cells and type(value) is CellType:
            value = contents(value)
        if value is not MISSING:
            found[name] = value
    return found


def contents(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # it is not assigned yet
        return MISSING


def assign(frame: FrameType, name: str, value: object) -> None:
    """Assign a variable of a function's frame. Do nothing if it has no such variable."""
    code = frame.f_code
    names = _names(code)
    if name not in names:
        return
    if _VERSION >= (3, 13):
        frame.f_locals[name] = value
        return
    address = _first_slot(frame) + (len(names) - 1 - names[::-1].index(name)) * _WORD
    if name in code.co_cellvars or name in code.co_freevars:
        read_pointer(address).cell_contents = value
    else:
        write_pointer(address, value)
    if _VERSION < (3, 11):  # it copies that dictionary back after each call of a trace function
        frame.f_locals[name] = value


def release_overwritten(frame: FrameType) -> None:
    """Free the values that ``assign`` has replaced in a frame.

    Since Python 3.14 the value stack may borrow the reference of a variable. So the frame keeps each overwritten value
    in a tuple until it ends, which for a training loop is never. The values that the stack still uses stay.
    """
    if not _BORROWED or not has_known_layout():
        return
    fields = range(id(frame) + object.__basicsize__, id(frame) + _FRAME_FIELDS_END, _WORD)
    addresses = {_word(address): address for address in fields}
    flow = flow_of(frame.f_code)
    bottom = _first_slot(frame) + len(_names(frame.f_code)) * _WORD
    slots = range(flow.depths.get(flow.index(frame.f_lasti), frame.f_code.co_stacksize))
    in_use = {_word(bottom + slot * _WORD) & ~_BORROWED for slot in slots}
    for kept in gc.get_referents(frame):
        if type(kept) is tuple and id(kept) in addresses:
            write_pointer(addresses[id(kept)], tuple(each for each in kept if id(each) in in_use))


@contextlib.contextmanager
def shown_at(frame: FrameType, offset: int, stack: Mapping[int, object]) -> Iterator[None]:
    """Let ``offset`` and ``on_stack`` show the frame before this instruction, with these values by slot."""
    outer = _shown.get(id(frame))
    _shown[id(frame)] = (offset, stack)
    try:
        yield
    finally:
        if outer is None:
            del _shown[id(frame)]
        else:
            _shown[id(frame)] = outer


def is_shown(frame: FrameType) -> bool:
    return id(frame) in _shown


def offset(frame: FrameType) -> int:
    if is_shown(frame):
        return _shown[id(frame)][0]
    return frame.f_lasti


def on_stack(frame: FrameType, slot: int) -> Any:
    """Return the value in a slot that is in use."""
    if is_shown(frame) and slot in _shown[id(frame)][1]:
        return _shown[id(frame)][1][slot]
    return read_pointer(_slot_address(frame, slot))


def put_on_stack(frame: FrameType, slot: int, value: object) -> None:
    """Replace the value in a slot that is in use, and that no running instruction has taken."""
    write_pointer(_slot_address(frame, slot), value)


def put_on_top(frame: FrameType, value: object) -> None:
    """Replace the operand of the frame's present instruction, before that has begun."""
    flow = flow_of(frame.f_code)
    slot = flow.asked_iterator(frame.f_lasti)
    put_on_stack(frame, flow.depths[flow.index(frame.f_lasti)] - 1 if slot is None else slot, value)


def callee_slot(frame: FrameType) -> int | None:
    """Return the slot of the function that the frame is about to call, or None if its instruction is no call."""
    slot = flow_of(frame.f_code).callee(frame.f_lasti)
    if slot is not None and on_stack(frame, slot) is MISSING:  # the place for a method is empty
        return slot + 1
    return slot


def _slot_address(frame: FrameType, slot: int) -> int:
    """Return the address of a slot. A loop that keeps a sequence and an index there gets an equal iterator first."""
    address = _first_slot(frame) + (len(_names(frame.f_code)) + slot) * _WORD
    if ITERATOR_SLOTS == 1:
        return address
    flow = flow_of(frame.f_code)
    is_of_loop = slot in flow.iterators(frame.f_lasti) or slot == flow.asked_iterator(frame.f_lasti)
    has_index = is_of_loop and slot + 1 < flow.depths[flow.index(frame.f_lasti)]
    if has_index and _word(address + _WORD) & _INTEGER == _INTEGER:
        index = read_pointer(address + _WORD)
        iterator: Any = iter(read_pointer(address) if index >= 0 else ())
        iterator.__setstate__(index)
        write_pointer(address, iterator)
        ctypes.c_size_t.from_address(address + _WORD).value = _BORROWED  # the null pointer of the value stack
    return address


def _names(code: CodeType) -> tuple[str, ...]:
    cells = [name for name in code.co_cellvars if _VERSION < (3, 11) or name not in code.co_varnames]
    return (*code.co_varnames, *cells, *code.co_freevars)


def _word(address: int) -> int:
    return ctypes.c_size_t.from_address(address).value


def read_pointer(address: int) -> Any:
    """Return the object whose pointer lies at this address, ``MISSING`` for a null pointer."""
    word = _word(address)
    if word & _INTEGER == _INTEGER:
        return ctypes.c_ssize_t(word).value >> _INTEGER.bit_length()
    pointer = ctypes.c_size_t(word & ~_BORROWED)
    if pointer.value:
        return ctypes.py_object.from_buffer(pointer).value
    return MISSING


def write_pointer(address: int, value: object) -> None:
    """Replace the object whose pointer lies at this address. ``MISSING`` writes a null pointer."""
    old = read_pointer(address)
    owns = not _word(address) & _BORROWED
    pointer = 0
    if value is not MISSING:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
        pointer = id(value) | (_BORROWED and (value is None or type(value) is bool))
    ctypes.c_size_t.from_address(address).value = pointer
    if old is not MISSING and owns:
        ctypes.pythonapi.Py_DecRef(ctypes.py_object(old))


def _record(frame: FrameType) -> int:
    """Return the address of the record that ends with the slots. Since 3.11 the frame object only points to it."""
    if _VERSION < (3, 11):
        return id(frame)
    return _word(id(frame) + object.__basicsize__ + _WORD)


def _first_slot(frame: FrameType) -> int:
    header = _header_bytes()
    if header is None:
        raise UnsupportedState(f"the frames of this Python ({sys.version.split()[0]}) have an unknown layout")
    return _record(frame) + header


def has_known_layout() -> bool:
    """Return whether the value stack can be used."""
    return _header_bytes() is not None


@functools.cache
def _header_bytes() -> int | None:
    """Return where the slots begin in a frame's record."""
    if python_support.problem():
        return None

    def probe(variable: Iterator[None]) -> Any:
        for _ in variable:  # noqa: UP028
            yield _

    marker = iter((None,))
    generator = probe(marker)
    next(generator)
    record = _record(generator.gi_frame)
    for offset in [FrameType.__basicsize__ - _WORD] if _VERSION < (3, 11) else range(0, 11 * _WORD, _WORD):
        if [_word(record + offset + at * _WORD) & ~_BORROWED for at in range(3)] == [id(marker), id(None), id(marker)]:
            return offset
    return None


def set_count(counter: enumerate[object], following: int) -> None:
    """Set the number that an ``enumerate`` gives next. It stays as it is unless a probe has found where it lies."""

    def count_of(each: object) -> ctypes.c_ssize_t:
        return ctypes.c_ssize_t.from_address(id(each) + object.__basicsize__)

    probe = enumerate([0], _WORD << 20)
    if sys.implementation.name == "cpython" and count_of(probe).value == _WORD << 20:
        count_of(counter).value = following


def next_line_at(file: io.TextIOWrapper) -> int | None:
    """Return the byte at which the next line begins, in a file whose ``tell`` is switched off by a ``for`` loop.

    The file has decoded a chunk. The number of characters that it has handed out lies behind the pointer to that chunk.
    The result is confirmed by the file's content. None: it is not known."""
    held = gc.get_referents(file)
    words = [_word(id(file) + at) for at in range(0, io.TextIOWrapper.__basicsize__, _WORD)]
    waiting = sum(len(each.getstate()[0]) for each in held if type(each) is io.IncrementalNewlineDecoder)
    chunks = [each for each in held if type(each) is str and id(each) in words[:-1]]
    for chunk, used in ((each, words[words.index(id(each)) + 1]) for each in chunks):
        if 0 < used <= len(chunk):
            rest = chunk[used - 1 :].encode(file.encoding, file.errors or "strict")
            at: int = cast(BinaryIO, file.buffer).tell() - waiting - len(rest)
            if at >= 0 and os.pread(file.fileno(), len(rest), at) == rest:
                return at + len(chunk[used - 1].encode(file.encoding))
    return None
