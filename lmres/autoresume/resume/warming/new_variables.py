"""Undo the effect of the warm-up iterations on the variables that an update has added.

The restore overwrites what a warm-up iteration has done to the captured variables. A new counter or running average is
not in the snapshot, so it would keep the contribution of a step that does not belong to the training.
"""

from collections.abc import Iterator
from typing import Any

import torch

from lmres.adapters.variables import compare, views
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX, Kind, is_node
from lmres.adapters.variables.scopes import user_object_paths
from lmres.adapters.variables.walk import WalkResult
from lmres.autoresume.snapshots.captured import SnapshotReader

MAX_TENSOR_ELEMENTS = 1 << 16


class NewVariables:
    """A backup of the numbers, plain containers and small tensors in user code that a snapshot does not have.

    Args:
        captured: The snapshot from the previous code version.
        walk: The live objects at the head of the first warm-up iteration.
    """

    def __init__(self, captured: SnapshotReader, walk: WalkResult) -> None:
        self._attributes: list[tuple[object, str, object]] = []
        self._containers: list[tuple[object, list[object] | None, list[object]]] = []
        self._tensors: list[tuple[torch.Tensor, torch.Tensor]] = []

        known_names: dict[int, set[str]] = {}
        for graph in (captured.graph, captured.baseline_graph):
            for old_index, index in compare.match_nodes(graph, walk.graph).items():
                known_names.setdefault(index, set()).update(graph[old_index].names)

        for index in user_object_paths(walk.graph):
            holder = walk.objects[index]
            if index not in known_names and isinstance(holder, views.CONTAINERS):
                view = views.to_node(holder)
                keys = None if view.keys is None else list(view.keys)
                self._containers.append((holder, keys, list(view.items)))
            for name, value in _accumulators(walk, index):
                if name not in known_names.get(index, ()):
                    self._attributes.append((holder, name, value))
                    if isinstance(value, torch.Tensor):
                        self._tensors.append((value, value.clone()))

    def reset(self) -> None:
        for holder, name, value in self._attributes:
            views.set_attribute(holder, name, value)
        for container, keys, items in self._containers:
            views.set_items(container, keys, items)
        for tensor, backup in self._tensors:
            if tensor.shape == backup.shape:
                tensor.data.copy_(backup)


def _accumulators(walk: WalkResult, index: int) -> Iterator[tuple[str, Any]]:
    """Yield the attributes of a node that hold a plain value or a small tensor without gradients."""
    node = walk.graph[index]
    for name, part in zip(node.names, node.values, strict=True):
        if name.startswith(SYNTHETIC_PREFIX):
            continue
        if not is_node(part):
            yield name, part
        elif walk.graph[part[0]].kind is Kind.TENSOR:
            tensor = walk.objects[part[0]]
            is_dense = type(tensor) is torch.Tensor and tensor.layout is torch.strided and tensor.is_contiguous()
            if is_dense and not tensor.requires_grad and tensor.numel() <= MAX_TENSOR_ELEMENTS:
                yield name, tensor
