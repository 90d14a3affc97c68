"""The result of a call that a resume has blocked or abandoned, and the rule that no statement computes with it.

The seeker traces the program's instructions. Before one of them would use ``PLACEHOLDER``, its other operands or its
callee are replaced, so that it does nothing and yields the placeholder again. The restore later overwrites the
variables that hold it.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import BuiltinFunctionType, FrameType, MethodDescriptorType

from lmres.adapters.runtime.call_stack import module_of
from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import control_flow
from lmres.system.internal_errors import SKIPPED_CALL

_OPERATORS = "add sub mul matmul truediv floordiv mod pow lshift rshift and or xor"
_OTHER_METHODS = "call enter getitem setitem neg pos abs invert round lt le gt ge"
_OPERAND_COUNTS = {"COMPARE_OP": 2, "CONTAINS_OP": 2, "STORE_SUBSCR": 3, "BINARY_SLICE": 3, "STORE_SLICE": 4}
_BINARY_PREFIXES = ("BINARY_", "INPLACE_")


class _Nothing:
    """A null object that accepts the usual operations on a number, a response or a file."""

    def _return_self(self, *args: object, **kwargs: object) -> _Nothing:
        return self

    def __getattr__(self, name: str) -> _Nothing:
        if name.startswith("__"):
            raise AttributeError(name)
        return self

    def __exit__(self, *error: object) -> None:
        return None

    def __iter__(self) -> Iterator[object]:
        return iter(())

    def __bool__(self) -> bool:
        return False

    def __format__(self, spec: str) -> str:
        return "?"

    def __repr__(self) -> str:
        return f"<{SKIPPED_CALL}>"


for _name in (*_OTHER_METHODS.split(), *(side + operator for operator in _OPERATORS.split() for side in ("", "r"))):
    setattr(_Nothing, f"__{_name}__", _Nothing._return_self)
_Nothing.__name__ = SKIPPED_CALL  # Python puts this name into its error messages
PLACEHOLDER = _Nothing()


def placeholder_for(frame: FrameType) -> object:
    """Return the result for an aborted call: ``PLACEHOLDER``, or a tuple of them if the caller unpacks the result."""
    while module_of(frame).startswith("lmres.") and frame.f_back is not None:
        frame = frame.f_back

    flow = control_flow(frame.f_code)
    next_instruction = flow.instructions[flow.index(frame.f_lasti) + 1]
    if next_instruction.opname == "UNPACK_SEQUENCE":
        return (PLACEHOLDER,) * next_instruction.argval
    return PLACEHOLDER


def has_placeholder(*values: object) -> bool:
    return any(value is PLACEHOLDER for value in values)


def skip_instruction(frame: FrameType, *, is_abandoned: bool = False) -> None:
    """Disarm the frame's next instruction if it would compute with a placeholder.

    A Python function still receives a placeholder as an argument, because it may build an object that the loop needs.

    Args:
        frame: A frame at an opcode event.
        is_abandoned: Whether the rest of the statement is unwanted. Then every call is skipped, except one that ends a
            ``with`` block.
    """
    flow = control_flow(frame.f_code)
    index = flow.index(frame.f_lasti)
    instruction = flow.instructions[index]
    depth = flow.depths[index]
    if (slot := frames.callee_slot(frame)) is not None:
        callee = frames.read_stack(frame, slot)
        if sys.version_info[:2] == (3, 11):  # its table of stack effects removes the arguments before the call
            depth += (instruction.arg or 0) if instruction.opname == "CALL" else 0
        if is_abandoned:
            is_skipped = getattr(callee, "__name__", "") != "__exit__"
        else:
            is_native = type(callee) in (BuiltinFunctionType, MethodDescriptorType) or callee is int or callee is float
            is_skipped = is_native and _holds_placeholder(frame, range(slot + 1, depth))
        if is_skipped:
            frames.write_stack(frame, slot, _skipped_call)
    elif instruction.opname == "UNPACK_SEQUENCE":
        if frames.read_stack(frame, depth - 1) is PLACEHOLDER:
            frames.write_stack(frame, depth - 1, (PLACEHOLDER,) * instruction.argval)
    else:
        count = _OPERAND_COUNTS.get(instruction.opname, 2 if instruction.opname.startswith(_BINARY_PREFIXES) else 0)
        operands = range(depth - count, depth)
        if _holds_placeholder(frame, operands):
            for operand in operands:
                frames.write_stack(frame, operand, PLACEHOLDER)


def _holds_placeholder(frame: FrameType, slots: range) -> bool:
    return any(frames.read_stack(frame, slot) is PLACEHOLDER for slot in slots)


def _skipped_call(*args: object, **kwargs: object) -> object:
    return placeholder_for(sys._getframe())
