"""Stores the items of long lists, deques and dicts as tables, instead of with a node for each object.

1. A container is packed only if all that it holds is plain data, or is an object of the setup that the walk has already
   found. So whatever may fail to be restored keeps its own node, and is compared after a resume.
2. All containers of a walk share one *pool*, which has the tables, so they can share objects. The only item of a packed
   container's node, and the only key of a mapping's, is a *run*: a column of that pool.
3. A packed object that has a node too, because a variable refers to it, is replaced by the restored node. So is one
   that needs a node: an object of the setup, or a tensor that shares memory with another one.

The attributes of the pool's node are the blocks. Its items are the leaves, followed by the nodes of rule 3.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import compress, repeat
from operator import attrgetter, is_not
from typing import Any, NamedTuple

import msgspec
import torch

from lmres.adapters.capture import packed_format
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.packed_format import MIN_ITEMS, Column, Span
from lmres.adapters.capture.packing import Packer, Unpackable
from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.variables import loop_credentials, names, values, views
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.nodes import ATOMS, PACKED_POOL, PACKED_RUN, Graph, GraphNode, Kind
from lmres.adapters.variables.tensors import TensorCollector
from lmres.system.credentials import suggests_credential

_OBJECT_IDS = range(1 << 20, 1 << 48)
"""The integers that may be the ``id()`` of an object."""


class PoolData(NamedTuple):
    """The ``data`` field of the pool's node: the encoded tables, and the number that each node of rule 3 replaces."""

    tables: bytes
    replaced: list[int]


class RunData(NamedTuple):
    """The ``data`` field of a run's node: the number of items, and their encoded column."""

    length: int
    column: bytes


def column_of(run: GraphNode) -> Column:
    column: Column = msgspec.msgpack.decode(RunData(*run.data).column, type=Column)
    return column


def find_record_class(label: str) -> Any:
    """Return the class that a table names, or ``MISSING`` unless a graph may create its instances."""
    cls = names.find_class(label)
    return cls if isinstance(cls, type) and views.is_record_class(cls) else MISSING


class Pool(Packer):
    """Packs the containers of one walk.

    Args:
        baseline: Identifies the objects of the setup.
        walked_ids: The ids of the objects that the walk has found so far.
        tensors: Collects the blocks.
        add_to_walk: Gives an object a node.

    Attributes:
        node: The pool's node, which is empty until ``finish``.
    """

    def __init__(
        self,
        baseline: Baseline,
        walked_ids: Container[int],
        tensors: TensorCollector,
        add_to_walk: Callable[[object], object],
    ) -> None:
        super().__init__()
        self.node = GraphNode(Kind.TUPLE, PACKED_POOL)
        self._baseline = baseline
        self._walked_ids = walked_ids
        self._tensor_collector = tensors
        self._add_to_walk = add_to_walk
        self._owner: int | None = None
        """The baseline's node of the container that is being packed."""

    def pack(self, container: Any) -> GraphNode | None:
        """Return the view of a container with runs in place of its contents, or None if it cannot be packed."""
        is_mapping = issubclass(type(container), dict)
        if len(container) < MIN_ITEMS or not (is_mapping or issubclass(type(container), (list, deque))):
            return None
        node = views.to_node(container)
        if node.kind is not Kind.OBJECT or not (node.items and _has_objects(node)):
            return None
        if any(type(part) is int and part in _OBJECT_IDS for part in (*(node.keys or ())[:1], node.items[0])):
            return None  # the walk replaces ids with references

        length = len(node.items)
        node.items = ()  # these references would make all items look shared
        node.keys = None
        known_tables = len(self.mutables)
        self._owner = self._baseline.index_of(container)
        columns = self.add(*_contents_of(container))
        if columns is None:
            return None
        for _, objects in self.mutables[known_tables:]:
            for value in self._baseline.known_among(objects):
                self._add_to_walk(value)

        runs = [
            GraphNode(Kind.TUPLE, PACKED_RUN, items=[self.node], data=RunData(length, packed_format.encode(column)))
            for column in columns
        ]
        node.items = runs[-1:]
        node.keys = runs[:1] if is_mapping else None
        return node

    def finish(self) -> None:
        """Fill in the view of the pool, once the walk has found all other objects."""
        aliases = self._find_aliases()
        replaced: dict[int, object] = {}
        for numbers, objects in self.mutables:
            pairs = zip(numbers, objects, strict=True)
            if type(objects[0]) is torch.Tensor:
                replaced.update(pair for pair in pairs if id(pair[1]) in self._walked_ids or id(pair[1]) in aliases)
            else:
                replaced.update(compress(pairs, map(self._walked_ids.__contains__, map(id, objects))))

        collector = self._tensor_collector
        self.node.names = [f"block {number}" for number in range(len(self.blocks))]
        self.node.values = [collector.add_block(block) if type(block) is list else block for block in self.blocks]
        self.node.items = [*self.leaves, *replaced.values()]
        self.node.data = PoolData(packed_format.encode(self.tables), list(replaced))

    def _find_aliases(self) -> set[int]:
        """Return the ids of the packed tensors that a graph may store as a view of another tensor, or as its base."""
        tensors = [tensor for block in self.blocks if type(block) is list for tensor in block]
        if not tensors:
            return set()
        storages = [tensor.untyped_storage() for tensor in tensors]
        addresses = [storage.data_ptr() for storage in storages]
        counts = Counter(addresses)
        owned, used = self._tensor_collector.storage_addresses()
        for tensor, storage, address in zip(tensors, storages, addresses, strict=True):
            is_shared = counts[address] > 1 or (address in used and id(tensor) not in self._walked_ids)
            if (is_shared and tensor.nbytes == storage.nbytes()) or self._baseline.index_of(tensor._base) is not None:
                owned.add(address)
        return {id(tensor) for tensor, address in zip(tensors, addresses, strict=True) if address in owned}

    def is_record_class(self, cls: type) -> bool:
        return views.is_record_class(cls) and find_record_class(names.label_of(cls)) is not MISSING

    def find_apart(self, objects: list[Any]) -> set[int]:
        """Select the arrays that are parts of files, and the containers and instances of the setup (rule 1)."""
        cls = type(objects[0])
        if names.label_of(cls) == views.ARRAY:
            borrowed = compress(objects, map(is_not, map(attrgetter("base"), objects), repeat(None)))
            bases = {id(array.base): array for array in borrowed}
            return set(map(id, objects)) if any(map(views.is_mapped, bases.values())) else set()
        if issubclass(cls, (tuple, torch.Tensor)):
            return set()
        return self._known_ids(objects)

    def _known_ids(self, objects: list[Any]) -> set[int]:
        baseline = self._baseline
        known = baseline.known_among(objects)
        return {id(value) for value in known if id(value) in self._walked_ids or baseline.is_long_container(value)}

    def check_leaves(self, leaves: list[Any]) -> None:
        cls = type(leaves[0])
        if cls is str and self._baseline.strings.withholds_any(leaves, self._owner):
            raise Unpackable("a withheld string may be missing after a resume, which must only affect its location")
        if values.is_immutable_class(cls):
            return
        if issubclass(cls, torch.Tensor) or len(self._known_ids(leaves)) < len(leaves):
            raise Unpackable("an item is not plain data")

    def check_field(self, name: str, field: list[Any]) -> None:
        if suggests_credential(name) and any(
            type(value) is str and len(value) >= loop_credentials.MIN_CHARS for value in field
        ):
            raise Unpackable("a credential is only recognized in a node")

    def can_stack(self, tensor: torch.Tensor) -> bool:
        return not (tensor.is_cuda and cuda_graphs.recordings)  # a CUDA graph needs its tensors restored in place


def _has_objects(view: GraphNode) -> bool:
    return not (ATOMS.issuperset(map(type, view.items)) and ATOMS.issuperset(map(type, view.keys or ())))


def _contents_of(container: Any) -> list[Iterable[object]]:
    """Return the items of a sequence, or the keys and the values of a mapping, without calling overridden methods."""
    base: Any = next(base for base in (OrderedDict, dict, list, deque) if issubclass(type(container), base))
    return [base.keys(container), base.values(container)] if issubclass(base, dict) else [base.__iter__(container)]


def map_named_numbers(graph: Graph, convert: Callable[[str, Any], Any]) -> None:
    """Replace the numbers in the attributes of packed objects with ``convert(name, number)``.

    The column of an attribute is only converted if ``convert`` changes its last number.
    """
    for node in graph:
        if node.label != PACKED_POOL:
            continue
        data = PoolData(*node.data)
        tables = packed_format.decode_tables(data.tables)
        for name, table in _named_number_tables(tables):
            numbers = packed_format.decode_numbers(table)
            if convert(name, numbers[-1]) is not numbers[-1]:
                table.encoded = packed_format.encode([convert(name, number) for number in numbers])
                node.data = data._replace(tables=packed_format.encode(tables))


def _named_number_tables(tables: list[packed_format.Table]) -> Iterator[tuple[str, packed_format.Numbers]]:
    by_start = {}
    start = 0
    for table in tables:
        if isinstance(table, packed_format.Numbers):
            by_start[start] = table
        elif isinstance(table, packed_format.Instances):
            for name, column in zip(table.names, table.columns, strict=True):
                if isinstance(column, Span) and column.start in by_start:
                    yield f".{name}", by_start[column.start]
        start += table.count
