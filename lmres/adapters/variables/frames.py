"""Reads and writes interpreter state for which CPython has no API.

This covers a frame's local variables and value stack, the counter of an ``enumerate``, and the position of a text file
during iteration. The only other module that accesses such state is ``itertools_state``.

A ``for`` loop keeps its iterator on the value stack. CPython stores the variables and the stack in one array of
pointers, and ``bytecode`` determines which slots are in use. A probe verifies the location of that array before any
pointer in it is dereferenced.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import io
import os
import sys
from collections.abc import Iterator, Mapping
from types import CellType, CodeType, FrameType
from typing import Any, BinaryIO, cast

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.variables.bytecode import ITERATOR_SLOTS, control_flow
from lmres.errors import UnsupportedState
from lmres.system import python_support

_WORD_BYTES = ctypes.sizeof(ctypes.c_void_p)
_VERSION = sys.version_info[:2]
_BORROWED_TAG = 0b1 if _VERSION >= (3, 14) else 0
"""The tag bit that marks a borrowed reference, since Python 3.14."""
_INTEGER_TAG = 0b11
"""The tag bits that mark a slot as an inline integer instead of a pointer, since Python 3.14."""
_FRAME_DATA_OFFSET = object.__basicsize__ + _WORD_BYTES
_FRAME_FIELDS_END = object.__basicsize__ + 7 * _WORD_BYTES
"""The offset at which a frame object's fields end. Since Python 3.14, the last is the tuple of overwritten values."""
_overrides: dict[int, tuple[int, Mapping[int, object]]] = {}


def variables(frame: FrameType, only: frozenset[str] | None = None) -> dict[str, Any]:
    """Return the local variables of a function's frame, optionally restricted to the names in ``only``.

    Before Python 3.13 this avoids ``f_locals``, which would keep the values alive.
    """
    if _VERSION >= (3, 13):
        return {name: value for name, value in frame.f_locals.items() if only is None or name in only}
    values = {}
    # This runs in every step, so it calls no function. Pointers have no tags before Python 3.14.
    address = id(frame)
    if _VERSION >= (3, 11):
        address = ctypes.c_size_t.from_address(address + _FRAME_DATA_OFFSET).value
    for name, offset, is_cell in _variable_offsets(frame.f_code, only):
        try:
            value: Any = ctypes.py_object.from_address(address + offset).value
            values[name] = value.cell_contents if is_cell and type(value) is CellType else value
        except ValueError:
            continue
    return values


@functools.lru_cache(maxsize=256)
def _variable_offsets(code: CodeType, only: frozenset[str] | None) -> list[tuple[str, int, bool]]:
    """Return the name of each variable, its offset in the frame's struct, and whether it is a cell."""
    cells = {*code.co_cellvars, *code.co_freevars}
    return [
        (name, _known_header_bytes() + slot * _WORD_BYTES, name in cells)
        for slot, name in enumerate(_slot_names(code))
        if only is None or name in only
    ]


def cell_contents(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # the cell is empty
        return MISSING


def assign(frame: FrameType, name: str, value: object) -> None:
    """Assign a variable of a function's frame. Do nothing if it has no such variable."""
    code = frame.f_code
    names = _slot_names(code)
    if name not in names:
        return
    if _VERSION >= (3, 13):
        frame.f_locals[name] = value
        return

    last_slot_with_name = len(names) - 1 - names[::-1].index(name)
    address = _first_slot(frame) + last_slot_with_name * _WORD_BYTES
    if name in code.co_cellvars or name in code.co_freevars:
        read_pointer(address).cell_contents = value
    else:
        write_pointer(address, value)
    if _VERSION < (3, 11):  # Python 3.10 copies ``f_locals`` back after each call of a trace function
        frame.f_locals[name] = value


def release_overwritten(frame: FrameType) -> None:
    """Free the values that ``assign`` has replaced in a frame.

    Since Python 3.14, the value stack may borrow a variable's reference. The frame therefore keeps every overwritten
    value in a tuple until the function returns, which leaks memory for the whole training loop. This function removes
    the values that the stack no longer uses.
    """
    if not _BORROWED_TAG or not has_known_layout():
        return
    fields = range(id(frame) + object.__basicsize__, id(frame) + _FRAME_FIELDS_END, _WORD_BYTES)
    addresses = {_read_word(address): address for address in fields}
    flow = control_flow(frame.f_code)
    bottom = _first_slot(frame) + len(_slot_names(frame.f_code)) * _WORD_BYTES
    depth = flow.depths.get(flow.index(frame.f_lasti), frame.f_code.co_stacksize)
    in_use = {_read_word(bottom + slot * _WORD_BYTES) & ~_BORROWED_TAG for slot in range(depth)}

    for referent in gc.get_referents(frame):
        if type(referent) is tuple and id(referent) in addresses:
            write_pointer(addresses[id(referent)], tuple(value for value in referent if id(value) in in_use))


@contextlib.contextmanager
def override_position(frame: FrameType, offset: int, stack: Mapping[int, object]) -> Iterator[None]:
    """Temporarily make ``offset`` and ``read_stack`` report the frame as if it were at another instruction.

    Args:
        frame: The frame, which is not modified.
        offset: The offset of the instruction that appears to run next.
        stack: The values to report for the value stack, by slot.
    """
    previous = _overrides.get(id(frame))
    _overrides[id(frame)] = (offset, stack)
    try:
        yield
    finally:
        if previous is None:
            del _overrides[id(frame)]
        else:
            _overrides[id(frame)] = previous


def is_overridden(frame: FrameType) -> bool:
    return id(frame) in _overrides


def offset(frame: FrameType) -> int:
    """Return the frame's bytecode offset, taking ``override_position`` into account."""
    if is_overridden(frame):
        overridden_offset, _ = _overrides[id(frame)]
        return overridden_offset
    return frame.f_lasti


def read_stack(frame: FrameType, slot: int) -> Any:
    """Return the value in a slot of the value stack. The slot must be in use."""
    if is_overridden(frame):
        _, overridden_slots = _overrides[id(frame)]
        if slot in overridden_slots:
            return overridden_slots[slot]
    return read_pointer(_slot_address(frame, slot))


def write_stack(frame: FrameType, slot: int, value: object) -> None:
    """Replace the value in a stack slot. The slot must be in use, but not by an instruction that is executing."""
    write_pointer(_slot_address(frame, slot), value)
    del value  # a thread that samples stacks may keep this frame alive, which would delay the value's finalizer


def replace_operand(frame: FrameType, value: object) -> None:
    """Replace the operand of the frame's current instruction, which must not have started executing."""
    flow = control_flow(frame.f_code)
    slot = flow.for_iter_slot(frame.f_lasti)
    if slot is None:
        slot = flow.depths[flow.index(frame.f_lasti)] - 1
    write_stack(frame, slot, value)


def callee_slot(frame: FrameType) -> int | None:
    """Return the slot of the function that the frame is about to call, or None if the instruction is not a call."""
    slot = control_flow(frame.f_code).callee_slot(frame.f_lasti)
    if slot is not None and read_stack(frame, slot) is MISSING:  # the slot reserved for a method is empty
        return slot + 1
    return slot


def _slot_address(frame: FrameType, slot: int) -> int:
    """Return the address of a stack slot.

    If a loop keeps a sequence and an index in the slot, they are first replaced by an equivalent iterator.
    """
    address = _first_slot(frame) + (len(_slot_names(frame.f_code)) + slot) * _WORD_BYTES
    if ITERATOR_SLOTS == 1:
        return address
    flow = control_flow(frame.f_code)
    is_loop_slot = slot in flow.iterator_slots(frame.f_lasti) or slot == flow.for_iter_slot(frame.f_lasti)
    has_index = is_loop_slot and slot + 1 < flow.depths[flow.index(frame.f_lasti)]
    if has_index and _read_word(address + _WORD_BYTES) & _INTEGER_TAG == _INTEGER_TAG:
        index = read_pointer(address + _WORD_BYTES)
        iterator: Any = iter(read_pointer(address) if index >= 0 else ())
        iterator.__setstate__(index)
        write_pointer(address, iterator)
        ctypes.c_size_t.from_address(address + _WORD_BYTES).value = _BORROWED_TAG  # the null pointer of the value stack
    return address


def _slot_names(code: CodeType) -> tuple[str, ...]:
    cells = [name for name in code.co_cellvars if _VERSION < (3, 11) or name not in code.co_varnames]
    return (*code.co_varnames, *cells, *code.co_freevars)


def _read_word(address: int) -> int:
    return ctypes.c_size_t.from_address(address).value


def read_pointer(address: int) -> Any:
    """Return the object referenced by the pointer at an address, or ``MISSING`` for a null pointer."""
    if not _BORROWED_TAG:  # without tags, one read is enough
        try:
            return ctypes.py_object.from_address(address).value
        except ValueError:
            return MISSING

    word = _read_word(address)
    if word & _INTEGER_TAG == _INTEGER_TAG:
        return ctypes.c_ssize_t(word).value >> _INTEGER_TAG.bit_length()
    pointer = ctypes.c_size_t(word & ~_BORROWED_TAG)
    if pointer.value:
        return ctypes.py_object.from_buffer(pointer).value
    return MISSING


def write_pointer(address: int, value: object) -> None:
    """Replace the pointer at an address and update the reference counts. ``MISSING`` writes a null pointer."""
    old = read_pointer(address)
    owns_reference = not _read_word(address) & _BORROWED_TAG
    pointer = 0
    if value is not MISSING:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
        pointer = id(value)
        if value is None or type(value) is bool:
            pointer |= _BORROWED_TAG
    ctypes.c_size_t.from_address(address).value = pointer
    del value  # as in ``write_stack``
    if old is not MISSING and owns_reference:
        ctypes.pythonapi.Py_DecRef(ctypes.py_object(old))


def _frame_data_address(frame: FrameType) -> int:
    """Return the address of the struct that ends with the frame's slots.

    Since Python 3.11 this is a separate struct that the frame object points to.
    """
    if _VERSION < (3, 11):
        return id(frame)
    return _read_word(id(frame) + _FRAME_DATA_OFFSET)


def _first_slot(frame: FrameType) -> int:
    """Return the address of the frame's first variable."""
    return _frame_data_address(frame) + _known_header_bytes()


def _known_header_bytes() -> int:
    """Return the offset of the first slot in a frame's struct. Raises ``UnsupportedState`` if it is unknown."""
    header = _header_bytes()
    if header is None:
        raise UnsupportedState(
            f"cannot access local variables: the frames of Python {sys.version.split()[0]} have an unknown layout"
        )
    return header


def has_known_layout() -> bool:
    """Return whether this interpreter's frame layout is known, so that the value stack can be accessed."""
    return _header_bytes() is not None


@functools.cache
def _header_bytes() -> int | None:
    """Probe for the offset of the first slot in a frame's struct. Return None if the layout is unknown."""
    if python_support.unsupported_reason():
        return None

    def probe(variable: Iterator[None]) -> Any:
        for _ in variable:  # noqa: UP028
            yield _

    marker = iter((None,))
    generator = probe(marker)
    next(generator)
    record = _frame_data_address(generator.gi_frame)

    if _VERSION < (3, 11):
        candidates = [FrameType.__basicsize__ - _WORD_BYTES]
    else:
        candidates = list(range(0, 11 * _WORD_BYTES, _WORD_BYTES))
    expected = [id(marker), id(None), id(marker)]  # the argument, the loop variable and the loop's iterator
    for offset in candidates:
        pointers = [_read_word(record + offset + slot * _WORD_BYTES) & ~_BORROWED_TAG for slot in range(len(expected))]
        if pointers == expected:
            return offset
    return None


def set_enumerate_count(counter: enumerate[object], next_count: int) -> None:
    """Set the next index that an ``enumerate`` yields. Does nothing if a probe cannot confirm the object's layout."""

    def count_field(enumerator: object) -> ctypes.c_ssize_t:
        return ctypes.c_ssize_t.from_address(id(enumerator) + object.__basicsize__)

    probe_start = _WORD_BYTES << 20
    probe = enumerate([0], probe_start)
    if sys.implementation.name == "cpython" and count_field(probe).value == probe_start:
        count_field(counter).value = next_count


def next_line_offset(file: io.TextIOWrapper) -> int | None:
    """Return the byte offset of the next line in a text file, or None if it cannot be determined.

    Iterating over a text file disables ``tell``. The file object holds a pointer to its decoded chunk, followed by the
    number of characters consumed. The offset is computed from these fields and verified against the file's contents.
    """
    referents = gc.get_referents(file)
    words = [_read_word(id(file) + field) for field in range(0, io.TextIOWrapper.__basicsize__, _WORD_BYTES)]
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
