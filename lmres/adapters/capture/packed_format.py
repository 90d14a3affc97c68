"""The stored form of many small objects, such as the transitions of a replay buffer.

Similar objects are stored together in a *table*, with one *column* for each of their fields. The values of all tables
are numbered consecutively, and a column lists such numbers. A table only refers to earlier tables, so there are no
cycles, and an object that occurs twice has one number.

The tables are plain data. Two lists accompany them, which their owner stores in its own way:

* *blocks*: the arrays or tensors of one table, stacked along a new first dimension;
* *leaves*: strings, and other objects that no table can describe.
"""

from collections.abc import Sequence
from typing import Any, TypeAlias

import msgspec

MIN_ITEMS = 256
"""Shorter containers are not worth packing."""
MAX_ROW_BYTES = 1 << 16
"""The size of the largest array or tensor that is packed."""
ARRAY_KINDS = "biufcSU"
SCALAR_KINDS = "biufc"
TUPLE = "builtins:tuple"
LIST = "builtins:list"


class Span(msgspec.Struct):
    """A column of consecutive numbers."""

    start: int
    stop: int


Column: TypeAlias = Span | list[int]


class _Table(msgspec.Struct, array_like=True, tag=True):
    """``count`` is the number of values. The names of the subclasses are stored, and must not change."""

    count: int


class Numbers(_Table):
    """None, bools, integers and floats, as a MessagePack array."""

    encoded: bytes


class Leaves(_Table):
    """The next leaves."""


class Scalars(_Table):
    """NumPy scalars of one type."""

    dtype: str
    raw: bytes


class Arrays(_Table):
    """NumPy arrays, from the next block."""

    dtype: str
    shape: list[int]


class Tensors(_Table):
    """Tensors, from the next block. ``layout`` has the strides and the offset of slices."""

    is_cuda: bool
    layout: tuple[list[int], int] | None


class Sequences(_Table):
    """Lists, tuples or named tuples of one length. There is a column for each position, or a single one for all."""

    label: str
    width: int
    columns: list[Column]


class Dicts(_Table):
    """Dicts of one length, with ``columns`` as in ``Sequences``. ``keys`` has those of one dict if all are alike."""

    width: int
    keys: Column
    columns: list[Column]


class Instances(_Table):
    """Objects of one class with the same attributes."""

    label: str
    names: list[str]
    columns: list[Column]


Table: TypeAlias = Numbers | Leaves | Scalars | Arrays | Tensors | Sequences | Dicts | Instances


def to_column(numbers: Sequence[int]) -> Column:
    if isinstance(numbers, range):
        return Span(numbers.start, numbers.stop)
    return list(numbers)


def encode(value: object) -> bytes:
    return msgspec.msgpack.encode(value)


def decode_tables(data: bytes | memoryview) -> list[Table]:
    """Raises ``MsgspecError`` if the data is invalid."""
    return msgspec.msgpack.decode(data, type=list[Table])


def decode_numbers(table: Numbers) -> list[Any]:
    return msgspec.msgpack.decode(table.encoded, type=list[bool | int | float | None])
