"""Turn many small objects into the tables of ``packed_format``.

A buffer can hold millions of objects, so the work is done by column, and the loops over objects run in C wherever they
can. Packing runs none of the program's code.
"""

import abc
import sys
import types
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import chain, compress, repeat
from operator import attrgetter
from typing import Any

import torch

from lmres.adapters.capture import packed_format as tables
from lmres.adapters.capture.packed_format import MAX_ROW_BYTES, Column, Table, to_column
from lmres.adapters.capture.tensors import DTYPE_NAMES, has_readable_values, layout_of_slice
from lmres.adapters.capture.transfer import stack_into
from lmres.errors import LmresError

MAX_DEPTH = 8
MAX_COLUMNS = 32
"""A longer tuple, list or dict is data of one kind, and not a record with fields."""
_NUMBERS = frozenset({type(None), bool, int, float})
_UNSHARED_REFCOUNT = 3
"""The references to an object with a single holder: the holder, the object's column, and the ``getrefcount`` call."""
_IN_PROGRESS = -1
_Pack = Callable[[Any, list[Any]], Sequence[int]]


class Unpackable(LmresError):
    """Raised if a container must be stored item by item."""


class Packer(abc.ABC):
    """Collects the tables of one or more containers, which may share objects.

    Attributes:
        tables: The tables so far.
        leaves: The objects that the ``Leaves`` tables stand for.
        blocks: A stacked NumPy array for each ``Arrays`` table, and the list of tensors for each ``Tensors`` table.
        mutables: The numbers and the objects of each table whose objects have an identity.
        shared: The number of each packed object that has several holders, by id.
    """

    def __init__(self) -> None:
        self.tables: list[Table] = []
        self.leaves: list[object] = []
        self.blocks: list[Any] = []
        self.mutables: list[tuple[range, list[Any]]] = []
        self.shared: dict[int, int] = {}
        self._count = 0
        self._depth = 0

    @abc.abstractmethod
    def is_record_class(self, cls: type) -> bool:
        """Return whether instances of a class, which may be a named tuple, are packed field by field."""

    @abc.abstractmethod
    def check_leaves(self, values: list[Any]) -> None:
        """Raise ``Unpackable`` unless these objects, which are of one class, can be stored as leaves."""

    def find_apart(self, values: list[Any]) -> set[int]:
        """Return the ids of those objects of one class that must be leaves, although they could be packed."""
        return set()

    def can_stack(self, tensor: torch.Tensor) -> bool:
        """Return whether the small tensors on the device of this one may be packed."""
        return True

    def check_field(self, name: str, values: list[Any]) -> None:  # noqa: B027 (optional)
        """Raise ``Unpackable`` if the values of an attribute or a key must not be packed."""

    def add(self, *containers: Iterable[object]) -> list[Column] | None:
        """Pack the items of some containers, and return a column for each. Pack nothing and return None on failure."""
        lists: tuple[list[Any], ...] = (self.tables, self.leaves, self.blocks, self.mutables)
        lengths = list(map(len, lists))
        shared_count = len(self.shared)
        count = self._count
        try:
            return [self._column(list(items)) for items in containers]
        except Exception as error:
            for entries, length in zip(lists, lengths, strict=True):
                del entries[length:]
            while len(self.shared) > shared_count:
                self.shared.popitem()
            self._count = count
            self._depth = 0
            if isinstance(error, Unpackable):
                return None
            raise

    def _column(self, values: list[Any]) -> Column:
        """Pack the values of one field. Apart from their holders, only this list may refer to them."""
        if self._depth > MAX_DEPTH:
            raise Unpackable("the objects are nested too deeply")
        self._depth += 1
        classes = set(map(type, values))
        if classes <= _NUMBERS:
            numbers = self._numbers(values)
        elif len(classes) == 1:
            numbers = self._of_class(classes.pop(), values, _UNSHARED_REFCOUNT)
        else:
            numbers = _by_group(values, map(type, values), self._of_class)
        self._depth -= 1
        return to_column(numbers)

    def _of_class(self, cls: type, values: list[Any], unshared_refcount: int = _UNSHARED_REFCOUNT + 1) -> Sequence[int]:
        """Pack objects of one class, each only once, and return their numbers."""
        if cls in _NUMBERS:
            return self._numbers(values)
        if cls is str:
            texts = list(dict.fromkeys(values))
            return list(map(dict(zip(texts, self._leaves(texts), strict=True)).__getitem__, values))

        # Only an object with several holders can occur again. Ignoring the others saves most of the time and memory.
        if max(map(sys.getrefcount, values)) <= unshared_refcount:
            return self._distinct(cls, values)
        shared = self.shared
        is_shared = list(map(unshared_refcount.__lt__, map(sys.getrefcount, values)))
        shared_ids = dict.fromkeys(map(id, compress(values, is_shared)), _IN_PROGRESS)
        if len(shared_ids) == sum(is_shared) and shared.keys().isdisjoint(shared_ids.keys()):
            shared.update(shared_ids)
            numbers = self._distinct(cls, values)
            shared.update(zip(shared_ids, compress(numbers, is_shared), strict=True))
            return numbers

        ids = list(map(id, values))
        new = {key: value for key, value in zip(ids, values, strict=True) if key not in shared}
        if new:
            shared.update(zip(new, repeat(_IN_PROGRESS)))
            shared.update(zip(new, self._distinct(cls, list(new.values())), strict=True))
        numbers = list(map(shared.__getitem__, ids))
        if _IN_PROGRESS in numbers:
            raise Unpackable("the objects refer to each other")
        return numbers

    def _distinct(self, cls: type, values: list[Any]) -> Sequence[int]:
        apart = self.find_apart(values)
        if not apart:
            return self._packed(cls, values)
        return _by_group(
            values,
            map(apart.__contains__, map(id, values)),
            lambda is_apart, group: self._leaves(group) if is_apart else self._packed(cls, group),
        )

    def _packed(self, cls: type, values: list[Any]) -> Sequence[int]:
        numpy = sys.modules.get("numpy")
        if cls is dict:
            return _by_group(values, _dict_keys(values), self._dicts)
        if cls in (tuple, list):
            return _by_group(values, map(len, values), self._sequences)
        if cls is torch.Tensor:
            return _by_group(values, map(_tensor_key, values), self._tensors)
        if numpy is not None and cls is numpy.ndarray:
            return _by_group(values, map(attrgetter("dtype", "shape"), values), self._arrays)
        if numpy is not None and cls.__module__ == "numpy" and issubclass(cls, (numpy.number, numpy.bool_)):
            dtype = values[0].dtype
            if dtype.kind in tables.SCALAR_KINDS:
                return self._append(tables.Scalars(len(values), dtype.str, numpy.array(values, dtype).tobytes()))
        if not self.is_record_class(cls):
            return self._leaves(values)
        if issubclass(cls, tuple):
            return _by_group(values, map(tuple.__len__, values), self._sequences)
        return _by_group(values, map(tuple, _dicts_of(values)) if cls.__dictoffset__ else [()], self._instances)

    def _append(self, table: Table, mutables: list[Any] | None = None) -> range:
        numbers = range(self._count, self._count + table.count)
        self._count = numbers.stop
        self.tables.append(table)
        if mutables:
            self.mutables.append((numbers, mutables))
        return numbers

    def _numbers(self, values: list[Any]) -> Sequence[int]:
        try:
            return self._append(tables.Numbers(len(values), tables.encode(values)))
        except OverflowError:  # an integer has more than 64 bits
            return self._leaves(values)

    def _leaves(self, values: list[Any]) -> Sequence[int]:
        if type(values[0]) not in _NUMBERS:
            self.check_leaves(values)
        self.leaves += values
        return self._append(tables.Leaves(len(values)))

    def _arrays(self, key: tuple[Any, tuple[int, ...]], arrays: list[Any]) -> Sequence[int]:
        dtype, shape = key
        if dtype.kind not in tables.ARRAY_KINDS or not dtype.itemsize or arrays[0].nbytes > MAX_ROW_BYTES:
            return self._leaves(arrays)
        self.blocks.append(sys.modules["numpy"].array(arrays, dtype, order="C"))
        return self._append(tables.Arrays(len(arrays), dtype.str, list(shape)), arrays)

    def _tensors(self, key: object, tensors: list[torch.Tensor]) -> Sequence[int]:
        first = tensors[0]
        is_on_other_device = first.is_cuda and first.device.index != torch.cuda.current_device()
        if key is None or is_on_other_device or not self.can_stack(first):
            return self._leaves(tensors)
        self.blocks.append(tensors)
        return self._append(tables.Tensors(len(tensors), first.is_cuda, layout_of_slice(first)), tensors)

    def _sequences(self, width: int, rows: list[Any]) -> Sequence[int]:
        cls = type(rows[0])
        is_list = cls is list
        fields = _split(list(chain.from_iterable(rows if cls in (tuple, list) else map(tuple.__iter__, rows))), width)
        table = tables.Sequences(len(rows), class_label(cls), width, list(map(self._column, fields)))
        return self._append(table, rows if is_list else None)

    def _dicts(self, names_or_width: tuple[str, ...] | int, rows: list[Any]) -> Sequence[int]:
        width = len(rows[0])
        fields = _split(list(chain.from_iterable(map(dict.values, rows))), width)
        if isinstance(names_or_width, tuple):
            keys = self._column(list(names_or_width))
            columns = self._named_columns(names_or_width, fields)
        else:
            keys = self._column(list(chain.from_iterable(rows)))
            columns = list(map(self._column, fields))
        return self._append(tables.Dicts(len(rows), width, keys, columns), rows)

    def _instances(self, names: tuple[str, ...], objects: list[Any]) -> Sequence[int]:
        cls = type(objects[0])
        slots = slots_of(cls)
        if not all(type(name) is str for name in names):
            return self._leaves(objects)
        try:
            fields = [list(map(slot.__get__, objects)) for slot in slots.values()]
        except AttributeError:  # a slot is empty
            return self._leaves(objects)
        fields += [list(map(dict.__getitem__, _dicts_of(objects), repeat(name))) for name in names]
        all_names = [*slots, *names]
        columns = self._named_columns(all_names, fields)
        return self._append(tables.Instances(len(objects), class_label(cls), all_names, columns), objects)

    def _named_columns(self, names: Sequence[str], fields: list[list[Any]]) -> list[Column]:
        for name, values in zip(names, fields, strict=True):
            self.check_field(name, values)
        return list(map(self._column, fields))


def class_label(cls: type) -> str:
    return f"{cls.__module__}:{cls.__qualname__}"


def slots_of(cls: type) -> dict[str, types.MemberDescriptorType]:
    """Return the descriptors of the slots that a class and its bases declare."""
    members = (item for base in cls.__mro__ if "__slots__" in vars(base) for item in vars(base).items())
    return {name: member for name, member in members if type(member) is types.MemberDescriptorType}


def stack_rows(rows: list[torch.Tensor]) -> torch.Tensor:
    """Stack tensors in host memory, because a device may not have room for the result. This waits for the device."""
    block = allocate_block(rows)
    if not rows[0].is_cuda:
        return torch.stack(rows, out=block)
    stack_into(block, rows)
    return block


def allocate_block(rows: list[torch.Tensor]) -> torch.Tensor:
    return torch.empty((len(rows), *rows[0].shape), dtype=rows[0].dtype, device="cpu")


def _dicts_of(objects: list[Any]) -> Iterator[dict[str, Any]]:
    return map(object.__getattribute__, objects, repeat("__dict__"))


def _by_group(values: list[Any], keys: Iterable[Hashable], pack: _Pack) -> Sequence[int]:
    """Call ``pack`` with each key and the values that have it. Return the numbers in the order of ``values``.

    There is a key for each value, or a single one for all.
    """
    remaining = iter(keys)
    first = next(remaining)
    alike = 1
    for other in remaining:  # the keys are not kept, since they can be larger than the values
        if other != first:
            break
        alike += 1
    else:
        return pack(first, values)

    positions: dict[Hashable, list[int]] = defaultdict(list, {first: list(range(alike))})
    for position, key in enumerate(chain([other], remaining), alike):
        positions[key].append(position)
    numbers = [0] * len(values)
    for key, group in positions.items():
        for position, number in zip(group, pack(key, list(map(values.__getitem__, group))), strict=True):
            numbers[position] = number
    return numbers


def _split(flat: list[Any], width: int) -> list[list[Any]]:
    """Divide the concatenated items of equally long rows into the lists that become columns."""
    return [flat] if width > MAX_COLUMNS else [flat[position::width] for position in range(width)]


def _dict_keys(dicts: list[Any]) -> Iterable[tuple[str, ...] | int]:
    """Return the names of each dict's fields, or else its length. If all are alike, there is only one result."""
    first = list(dicts[0])
    are_names = len(first) <= MAX_COLUMNS and set(map(type, first)) <= {str}
    if are_names and len(set(map(len, dicts))) == 1 and list(chain.from_iterable(dicts)) == first * len(dicts):
        return [tuple(first)]
    if not set(map(type, chain.from_iterable(dicts))) <= {str}:  # other keys can be equal but differ, as 1 and True do
        return map(len, dicts)
    return (tuple(row) if len(row) <= MAX_COLUMNS else len(row) for row in dicts)


def _tensor_key(tensor: torch.Tensor) -> Hashable:
    """Return a key that is equal for the tensors of one block, or None for a tensor that cannot be in one."""
    if tensor.requires_grad or not has_readable_values(tensor) or tensor.nbytes > MAX_ROW_BYTES:
        return None
    if tensor.dtype not in DTYPE_NAMES or not (tensor.is_cpu or tensor.is_cuda) or tensor.is_conj() or tensor.is_neg():
        return None
    return tensor.shape, tensor.dtype, tensor.device, repr(layout_of_slice(tensor))
