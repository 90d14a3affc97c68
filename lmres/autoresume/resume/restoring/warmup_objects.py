"""Decide what happens to each object when the variables are set for a warm-up range.

The graph of such a range has no tensor data, but a rerun step must see whole objects: a counter of records must come
with the records. The restore later replaces all these values.

1. Models, optimizers, tensors, files, random generators and streams are *preserved*: they keep their current state.
2. A small tensor or array that the loop had created, and that this process therefore lacks, gets a *stand-in* of the
   same shape.
3. A library's object that the loop had created is rebuilt only if each of its parts can be rebuilt or has a stand-in.
"""

from collections.abc import Collection

import torch

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.tensors import DTYPES
from lmres.adapters.loaders.passes import LoaderPosition
from lmres.adapters.variables import names, views
from lmres.adapters.variables.nodes import PACKED_POOL, Graph, GraphNode, Kind, is_node
from lmres.adapters.variables.tensors import TensorNodeData, ValueSource

MAX_STAND_IN_ELEMENTS = 1 << 16
_PRESERVED_KINDS = (Kind.TENSOR, Kind.ARRAY, Kind.FILE, Kind.STATE)
_REBUILDABLE_KINDS = (Kind.OBJECT, Kind.VALUE, Kind.TUPLE, Kind.PICKLED)


class WarmupObjects:
    """Applies the three rules to the variables at the start of one warm-up range.

    Attributes:
        preserved: The indices of the nodes that must not be written.
    """

    def __init__(self, graph: Graph) -> None:
        self.preserved = {index for index, node in enumerate(graph) if _is_preserved(node)}
        self.preserved |= _stream_nodes(graph, self.preserved)
        self._graph = graph
        self._blocks = {part[0] for node in graph if node.label == PACKED_POOL for part in node.values}
        """The stacks of the small tensors and arrays in long containers."""
        self._stand_ins: dict[int, object] = {}
        """By node, so that two variables with the same tensor get the same stand-in."""

    def stand_in(self, index: int) -> object:
        """Return the stand-in for a preserved node, or ``MISSING`` if it has none."""
        node = self._graph[index]
        if index not in self._stand_ins and self._has_stand_in(index):
            self._stand_ins[index] = _create_stand_in(node)
        return self._stand_ins.get(index, MISSING)

    def _has_stand_in(self, index: int) -> bool:
        return index in self._blocks or _is_small_and_plain(self._graph[index])

    def can_create(self, index: int) -> bool:
        """Return whether an object and all its parts can be built without a constructor."""
        pending = [index]
        seen = {index}
        while pending:
            current = pending.pop()
            node = self._graph[current]
            is_rebuildable = node.kind in _REBUILDABLE_KINDS and current not in self.preserved
            if not (is_rebuildable or self._has_stand_in(current)):
                return False
            if is_rebuildable and _is_from_loop(node):  # an object of the setup already has its parts
                children = {part[0] for part in (*node.values, *(node.keys or ()), *node.items) if is_node(part)}
                pending += children - seen
                seen |= children
        return True


def _is_from_loop(node: GraphNode) -> bool:
    return node.first is None


def _is_preserved(node: GraphNode) -> bool:
    if node.kind in _PRESERVED_KINDS:
        return True
    if node.kind is Kind.PICKLED:  # it can be rebuilt unless some of its data is in tensors
        return bool(node.items)
    if node.data == views.NAMED:  # a closure or a class may hold the counter that decides what the iteration does
        return not node.names
    is_module_or_optimizer = "training" in node.names or "param_groups" in node.names
    is_stream = node.kind is Kind.PASS and not LoaderPosition(*node.data).length
    return is_module_or_optimizer or is_stream


def _stream_nodes(graph: Graph, preserved: Collection[int]) -> set[int]:
    """Return the iterable datasets that read a preserved loader pass, and their generators.

    Such a dataset may hold samples back, for example to group them by size. A stand-in is no valid sample.
    """
    found: set[int] = set()
    for index, node in enumerate(graph):
        if node.kind is not Kind.GENERATOR:
            continue
        parts = [part[0] for part in (*node.values, *node.items) if is_node(part)]
        datasets = [part for part in parts if _is_iterable_dataset(graph[part])]
        if datasets and any(part in preserved and graph[part].kind is Kind.PASS for part in parts):
            found.update((index, *datasets))
    return found


def _is_iterable_dataset(node: GraphNode) -> bool:
    cls = names.find(node.label) if node.kind is Kind.OBJECT else None
    return isinstance(cls, type) and issubclass(cls, torch.utils.data.IterableDataset)


def _is_small_and_plain(node: GraphNode) -> bool:
    is_numpy_array = node.kind is Kind.ARRAY and node.label == "numpy:ndarray"
    if not (node.kind is Kind.TENSOR or is_numpy_array) or not _is_from_loop(node):
        return False
    info = TensorNodeData(*node.data)
    is_plain = info.source == ValueSource.STORED and not (info.is_parameter or info.is_sharded or info.subclass)
    return is_plain and torch.Size(info.shape).numel() <= MAX_STAND_IN_ELEMENTS


def _create_stand_in(node: GraphNode) -> object:
    """Return ones for floating-point data, which are safe as divisors, and otherwise zeros, which are valid indices."""
    info = TensorNodeData(*node.data)
    if node.kind is Kind.ARRAY:
        import numpy as np

        value = 1 if "f" in info.dtype else 0
        return np.full(info.shape, value, info.dtype)
    dtype = DTYPES[info.dtype]
    value = 1 if dtype.is_floating_point else 0
    return torch.full(info.shape, value, dtype=dtype, device=info.device)
