"""Decide what is created when the variables are set for a warm-up range, whose graph has no tensor data.

A rerun step must see whole objects: a counter of records must come with the records. So an object that the loop had
created is rebuilt if all its parts can be, and a missing tensor gets a stand-in of the right shape. The restore later
replaces these values.
"""

from collections.abc import Collection

import torch

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.tensors import DTYPES
from lmres.autoresume.variables.nodes import Graph, GraphNode, Kind, is_node
from lmres.autoresume.variables.tensors import TensorNodeData, ValueSource

MAX_STAND_IN_ELEMENTS = 1 << 16


class WarmupObjects:
    """Answers the writer's questions about the objects that this process lacks.

    Args:
        graph: The variables at the start of the range.
        preserved: The indices of the nodes that the writer does not restore.
    """

    def __init__(self, graph: Graph, preserved: Collection[int]) -> None:
        self._graph = graph
        self._preserved = preserved
        self._stand_ins: dict[int, object] = {}

    def can_create(self, index: int) -> bool:
        """Return whether an object and all its parts can be built without a constructor."""
        pending = [index]
        seen = {index}
        for current in pending:
            node = self._graph[current]
            if current in self._preserved or node.kind not in (Kind.OBJECT, Kind.VALUE, Kind.TUPLE):
                if not _has_stand_in(node):
                    return False
            elif node.first is None:
                children = {part[0] for part in (*node.values, *(node.keys or ()), *node.items) if is_node(part)}
                pending += children - seen
                seen |= children
        return True

    def stand_in(self, index: int) -> object:
        """Return a stand-in for a small tensor or array, or ``MISSING``. It is safe as a divisor or as an index."""
        node = self._graph[index]
        if index not in self._stand_ins and _has_stand_in(node):
            info = TensorNodeData(*node.data)
            if node.kind is Kind.ARRAY:
                import numpy as np

                self._stand_ins[index] = np.full(info.shape, "f" in info.dtype, info.dtype)
            else:
                dtype = DTYPES[info.dtype]
                self._stand_ins[index] = torch.full(
                    info.shape, dtype.is_floating_point, dtype=dtype, device=info.device
                )
        return self._stand_ins.get(index, MISSING)


def _has_stand_in(node: GraphNode) -> bool:
    if node.kind is not Kind.TENSOR and node.label != "numpy:ndarray":
        return False
    if node.kind not in (Kind.TENSOR, Kind.ARRAY) or node.first is not None:
        return False
    info = TensorNodeData(*node.data)
    is_plain = info.source == ValueSource.STORED and not (info.is_parameter or info.is_sharded or info.subclass)
    return is_plain and torch.Size(info.shape).numel() <= MAX_STAND_IN_ELEMENTS
