"""Rebuild the objects that ``packing`` has turned into tables.

The tables may come from a file, so they choose no code to run. Objects are allocated without a constructor, and only
for the classes that the caller's ``find_class`` returns.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice, repeat
from operator import is_
from types import SimpleNamespace
from typing import Any

import torch

from lmres.adapters.capture import packed_format as tables
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.packed_format import Column, Span, Table
from lmres.adapters.capture.packing import slots_of
from lmres.adapters.capture.tensors import allocate_like, readonly_view
from lmres.adapters.capture.transfer import copy_all
from lmres.errors import CaptureError


def split_blocks(all_tables: Iterable[Table], blocks: Iterable[Any]) -> list[list[Any]]:
    """Return the rows of each block, as objects with their own memory. The rows of a ``MISSING`` block are missing.

    Args:
        all_tables: The tables.
        blocks: Tensors in host memory. The block of arrays may have any dtype, or be a contiguous array.
    """
    with_blocks = [table for table in all_tables if isinstance(table, (tables.Arrays, tables.Tensors))]
    rows = []
    for table, block in zip(with_blocks, blocks, strict=True):
        if block is MISSING:
            rows.append([MISSING] * table.count)
        elif isinstance(table, tables.Arrays):
            rows.append(_arrays(table, block))
        else:
            rows.append(_tensors(table, block))
    return rows


def _arrays(table: tables.Arrays, block: Any) -> list[Any]:
    memory = readonly_view(block) if isinstance(block, torch.Tensor) else block.tobytes()
    stacked = _from_bytes(memory, table.dtype, tables.ARRAY_KINDS).reshape(table.count, *table.shape)
    if not table.shape:
        return [stacked[row, ...].copy() for row in range(table.count)]
    return list(map(type(stacked).copy, stacked))


def _from_bytes(memory: bytes | memoryview, dtype: str, kinds: str) -> Any:
    import numpy

    if numpy.dtype(dtype).kind not in kinds:
        raise CaptureError(f"the saved state has packed arrays of the unsupported type {dtype!r}")
    return numpy.frombuffer(memory, dtype)


def _tensors(table: tables.Tensors, block: torch.Tensor) -> list[torch.Tensor]:
    sources = block.unbind()
    if not table.is_cuda and table.layout is None:
        return list(map(torch.Tensor.clone, sources))
    device = torch.device("cuda", torch.cuda.current_device()) if table.is_cuda else torch.device("cpu")
    strides, offset = table.layout or (None, 0)
    rows = [allocate_like(source, strides, offset, device) for source in sources]
    copy_all(rows, sources)
    return rows


class Unpacked:
    """The objects of some tables. An object is ``MISSING`` if its class or one of its parts is.

    Args:
        all_tables: The tables.
        leaves: The restored leaves.
        rows: The result of ``split_blocks``.
        find_class: Returns the class for a label, or ``MISSING`` unless ``Packer.is_record_class`` holds for it.
        replacements: Objects to use instead of the packed ones, by number.

    Raises:
        CaptureError: If the tables do not fit together.
    """

    def __init__(
        self,
        all_tables: Iterable[Table],
        leaves: Sequence[object],
        rows: Sequence[list[Any]],
        find_class: Callable[[str], Any],
        replacements: Mapping[int, object] | None = None,
    ) -> None:
        self._leaves = iter(leaves)
        self._rows = iter(rows)
        self._find_class = find_class
        self._values: list[Any] = []
        self._is_partial = _has_missing(leaves) or _has_missing(each[0] for each in rows if each)
        waiting = sorted(replacements or (), reverse=True)
        for table in all_tables:
            built = self._build(table)
            if len(built) != table.count:
                raise CaptureError(f"the saved state has {len(built)} packed objects where {table.count} are expected")
            self._values += built
            while replacements and waiting and waiting[-1] < len(self._values):
                number = waiting.pop()
                self._values[number] = replacements[number]

    def items(self, column: Column) -> list[Any] | None:
        """Return the objects of a column, or None if one of them is missing."""
        values = self._column(column)
        return None if self._is_partial and _has_missing(values) else values

    def _column(self, column: Column) -> list[Any]:
        if isinstance(column, Span):
            return self._values[column.start : column.stop]
        return list(map(self._values.__getitem__, column))

    def _build(self, table: Table) -> list[Any]:
        match table:
            case tables.Numbers():
                return tables.decode_numbers(table)
            case tables.Leaves():
                return list(islice(self._leaves, table.count))
            case tables.Scalars():
                return list(_from_bytes(table.raw, table.dtype, tables.SCALAR_KINDS))
            case tables.Arrays() | tables.Tensors():
                return next(self._rows)

        fields = list(map(self._column, table.columns))
        if isinstance(table, tables.Dicts):
            keys = self._column(table.keys)
            has_same_keys = len(keys) == table.width
            key_rows = repeat(keys) if has_same_keys else _rows_of([keys], table.width, table.count)
            built: list[Any] = list(map(dict, map(zip, key_rows, _rows_of(fields, table.width, table.count))))
            fields.append(keys)
        elif isinstance(table, tables.Sequences):
            built = self._sequences(table, _rows_of(fields, table.width, table.count))
        else:
            built = self._instances(table, fields)
        if self._is_partial and any(map(_has_missing, fields)):
            return [MISSING] * table.count
        return built

    def _missing(self, table: Table) -> list[Any]:
        self._is_partial = True
        return [MISSING] * table.count

    def _sequences(self, table: tables.Sequences, rows: Iterator[tuple[Any, ...]]) -> list[Any]:
        if table.label == tables.TUPLE:
            return list(rows)
        if table.label == tables.LIST:
            return list(map(list, rows))
        cls = self._find_class(table.label)
        return self._missing(table) if cls is MISSING else list(map(tuple.__new__, repeat(cls), rows))

    def _instances(self, table: tables.Instances, fields: list[list[Any]]) -> list[Any]:
        cls = self._find_class(table.label)
        if cls is MISSING:
            return self._missing(table)
        slots = slots_of(cls)
        allocate: Any = SimpleNamespace.__new__ if issubclass(cls, SimpleNamespace) else object.__new__
        objects = list(map(allocate, repeat(cls, table.count)))
        for name, values in zip(table.names, fields, strict=True):
            if name in slots:
                _run_all(map(slots[name].__set__, objects, values))
            elif cls.__dictoffset__:
                dicts = map(object.__getattribute__, objects, repeat("__dict__"))
                _run_all(map(dict.__setitem__, dicts, repeat(name), values))
            else:
                return self._missing(table)
        return objects


def _rows_of(fields: list[list[Any]], width: int, count: int) -> Iterator[tuple[Any, ...]]:
    if not width:
        return repeat((), count)
    return zip(*list(map(iter, fields)) * (width // len(fields)), strict=True)


def _has_missing(values: Iterable[object]) -> bool:
    return any(map(is_, values, repeat(MISSING)))


def _run_all(calls: Iterator[object]) -> None:
    deque(calls, maxlen=0)
