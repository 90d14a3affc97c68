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
_BORROWED = 0b1 if _VERSION >= (3, 14) else 0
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
    values = {}
    cells = {*code.co_cellvars, *code.co_freevars}
    first_address = _first_slot(frame)
    for slot, name in enumerate(_names(code)):
        if only is not None and name not in only:
            continue
        value = read_pointer(first_address + slot * _WORD)
        if name in cells and type(value) is CellType:
            value = contents(value)
        if value is not MISSING:
            values[name] = value
    return values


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

    last_slot_with_name = len(names) - 1 - names[::-1].index(name)
    address = _first_slot(frame) + last_slot_with_name * _WORD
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
    depth = flow.depths.get(flow.index(frame.f_lasti), frame.f_code.co_stacksize)
    in_use = {_word(bottom + slot * _WORD) & ~_BORROWED for slot in range(depth)}

    for referent in gc.get_referents(frame):
        if type(referent) is tuple and id(referent) in addresses:
            write_pointer(addresses[id(referent)], tuple(value for value in referent if id(value) in in_use))


@contextlib.contextmanager
def shown_at(frame: FrameType, offset: int, stack: Mapping[int, object]) -> Iterator[None]:
    """Let ``offset`` and ``on_stack`` show the frame before this instruction, with these values by slot."""
    previous = _shown.get(id(frame))
    _shown[id(frame)] = (offset, stack)
    try:
        yield
    finally:
        if previous is None:
            del _shown[id(frame)]
        else:
            _shown[id(frame)] = previous


def is_shown(frame: FrameType) -> bool:
    return id(frame) in _shown


def offset(frame: FrameType) -> int:
    if is_shown(frame):
        overridden_offset, _ = _shown[id(frame)]
        return overridden_offset
    return frame.f_lasti


def on_stack(frame: FrameType, slot: int) -> Any:
    """Return the value in a slot that is in use."""
    if is_shown(frame):
        _, overridden_slots = _shown[id(frame)]
        if slot in overridden_slots:
            return overridden_slots[slot]
    return read_pointer(_slot_address(frame, slot))


def put_on_stack(frame: FrameType, slot: int, value: object) -> None:
    """Replace the value in a slot that is in use, and that no running instruction has taken."""
    write_pointer(_slot_address(frame, slot), value)


def put_on_top(frame: FrameType, value: object) -> None:
    """Replace the operand of the frame's present instruction, before that has begun."""
    flow = flow_of(frame.f_code)
    slot = flow.asked_iterator(frame.f_lasti)
    if slot is None:
        slot = flow.depths[flow.index(frame.f_lasti)] - 1
    put_on_stack(frame, slot, value)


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
    is_loop_slot = slot in flow.iterators(frame.f_lasti) or slot == flow.asked_iterator(frame.f_lasti)
    has_index = is_loop_slot and slot + 1 < flow.depths[flow.index(frame.f_lasti)]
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
    owns_reference = not _word(address) & _BORROWED
    pointer = 0
    if value is not MISSING:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
        pointer = id(value)
        if value is None or type(value) is bool:
            pointer |= _BORROWED
    ctypes.c_size_t.from_address(address).value = pointer
    if old is not MISSING and owns_reference:
        ctypes.pythonapi.Py_DecRef(ctypes.py_object(old))


def _record(frame: FrameType) -> int:
    """Return the address of the record that ends with the slots. Since 3.11 the frame object only points to it."""
    if _VERSION < (3, 11):
        return id(frame)
    return _word(id(frame) + object.__basicsize__ + _WORD)


def _first_slot(frame: FrameType) -> int:
    header = _header_bytes()
    if header is None:
        raise UnsupportedState(
            f"cannot access local variables: the frames of Python {sys.version.split()[0]} have an unknown layout"
        )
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

    if _VERSION < (3, 11):
        candidates = [FrameType.__basicsize__ - _WORD]
    else:
        candidates = list(range(0, 11 * _WORD, _WORD))
    expected = [id(marker), id(None), id(marker)]  # the argument, the loop variable and the loop's iterator
    for offset in candidates:
        pointers = [_word(record + offset + slot * _WORD) & ~_BORROWED for slot in range(len(expected))]
        if pointers == expected:
            return offset
    return None


def set_count(counter: enumerate[object], following: int) -> None:
    """Set the number that an ``enumerate`` gives next. It stays as it is unless a probe has found where it lies."""

    def count_field(enumerator: object) -> ctypes.c_ssize_t:
        return ctypes.c_ssize_t.from_address(id(enumerator) + object.__basicsize__)

    probe_start = _WORD << 20
    probe = enumerate([0], probe_start)
    if sys.implementation.name == "cpython" and count_field(probe).value == probe_start:
        count_field(counter).value = following


def next_line_at(file: io.TextIOWrapper) -> int | None:
    """Return the byte at which the next line begins, in a file whose ``tell`` is switched off by a ``for`` loop.

    The file has decoded a chunk. The number of characters that it has handed out lies behind the pointer to that chunk.
    The result is confirmed by the file's content. None: it is not known."""
    referents = gc.get_referents(file)
    words = [_word(id(file) + field) for field in range(0, io.TextIOWrapper.__basicsize__, _WORD)]
    undecoded_bytes = sum(
        len(referent.getstate()[0]) for referent in referents if type(referent) is io.IncrementalNewlineDecoder
    )
    chunks = [referent for referent in referents if type(referent) is str and id(referent) in words[:-1]]

    for chunk in chunks:
        consumed = words[words.index(id(chunk)) + 1]
        if 0 < consumed <= len(chunk):
            rest = chunk[consumed - 1 :].encode(file.encoding, file.errors or "strict")
            position: int = cast(BinaryIO, file.buffer).tell() - undecoded_bytes - len(rest)
            if position >= 0 and os.pread(file.fileno(), len(rest), position) == rest:
                return position + len(chunk[consumed - 1].encode(file.encoding))
    return None
