"""Serializes the state of individual objects, such as a sampler or the dataset in a data loader worker."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from lmres.adapters.capture.tensors import DTYPE_NAMES, DTYPES, as_bytes, unexpand
from lmres.adapters.variables import nodes, withheld
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.compare import match_nodes
from lmres.adapters.variables.names import libraries_of
from lmres.adapters.variables.nodes import Graph, GraphNode
from lmres.adapters.variables.setup_strings import SetupStrings
from lmres.adapters.variables.views import NAMED
from lmres.adapters.variables.walk import walk
from lmres.adapters.variables.write import GraphWriter, WriteRules
from lmres.adapters.variables.write_tensors import TensorWriter

MAX_ELEMENTS = 1 << 16
_StoredTensors = dict[str, tuple[str, list[int], bytes]]


def serialize_objects(
    roots: Mapping[str, object],
    baseline: Baseline | None = None,
    excluded: Iterable[object] = (),
    *,
    is_whole: bool = False,
) -> tuple[bytes, Graph]:
    """Serialize the state of the given objects.

    Args:
        roots: The objects, by name.
        baseline: A filled baseline, whose unchanged data is omitted. Without a baseline, objects with more than
            ``MAX_ELEMENTS`` elements are omitted.
        excluded: Objects that are not walked.
        is_whole: Whether to keep large objects without a baseline too.

    Returns:
        The serialized state and its object graph.
    """
    max_elements = 0  # no limit
    has_baseline = baseline is not None
    if baseline is None:
        max_elements = 0 if is_whole else MAX_ELEMENTS
        baseline = Baseline()
        baseline.graph = [GraphNode(nodes.Kind.SCOPE, "")]
    result = walk(roots, baseline, excluded=excluded, max_elements=max_elements, is_brief=True)

    stored = {}
    for name, tensor in result.tensors.items():
        on_host = unexpand(tensor.detach()).cpu().contiguous()
        stored[name] = DTYPE_NAMES[on_host.dtype], list(on_host.shape), as_bytes(on_host)

    if has_baseline:
        # ``restore_objects`` recreates lists and dicts, so after a resume the baseline knows only their locations.
        predecessors = {new: old for old, new in match_nodes(baseline.graph, result.graph).items()}
        graph = baseline.strings.conceal(result.graph, predecessors)
    else:
        graph = SetupStrings(result.graph, only_credentials=True).conceal(result.graph, {}, is_baseline=True)
    return nodes.encode((graph, stored)), result.graph


def restore_objects(data: bytes, roots: Mapping[str, object]) -> dict[str, Any]:
    """Restore the output of ``serialize_objects`` into the given objects.

    Returns:
        The restored roots by name. A root that was not updated in place is a new object.

    Raises:
        ValueError: If restoring an object failed.
    """
    graph, stored = nodes.decode(data, tuple[Graph, _StoredTensors])
    tensors = {name: _tensor_from_bytes(dtype, shape, raw) for name, (dtype, shape, raw) in stored.items()}
    live_graph = walk(roots, Baseline()).graph
    withheld.reveal([graph], lambda: withheld.strings_in(live_graph))
    libraries = libraries_of(node.label for node in live_graph if node.data != NAMED)
    writer = GraphWriter(graph, TensorWriter(tensors, keeps_equal=True), WriteRules(libraries=libraries))
    restored = writer.write(roots)
    if writer.problems:
        raise ValueError(writer.problems[0])
    return restored


def graph_of(data: bytes) -> Graph:
    """Return the object graph of a serialized state."""
    graph, _ = nodes.decode(data, tuple[Graph, _StoredTensors])
    return graph


def edit_graph(data: bytes, edit: Callable[[Graph], None]) -> bytes:
    """Return a serialized state after ``edit`` has changed its graph. An empty state stays empty."""
    if not data:
        return data
    graph, stored = nodes.decode(data, tuple[Graph, _StoredTensors])
    edit(graph)
    return nodes.encode((graph, stored))


def root_classes(data: bytes) -> list[str]:
    """Return the class labels of the root objects in a serialized state."""
    graph = graph_of(data)
    return [graph[part[0]].label for part in graph[0].values if nodes.is_node(part)]


def _tensor_from_bytes(dtype: str, shape: list[int], raw: bytes) -> torch.Tensor:
    if not raw:
        return torch.empty(shape, dtype=DTYPES[dtype], device="cpu")
    return torch.frombuffer(bytearray(raw), dtype=DTYPES[dtype]).reshape(shape)
