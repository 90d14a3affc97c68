"""Turn the state of a few objects into bytes and back: of a sampler, or of a data set in a loader worker."""

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from lmres.adapters.capture.tensors import DTYPES, NAMES, as_bytes, core
from lmres.adapters.variables import nodes
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.nodes import Graph, GraphNode
from lmres.adapters.variables.walk import walk
from lmres.adapters.variables.write import GraphWriter, WriteRules
from lmres.adapters.variables.write_tensors import TensorWriter

LARGEST = 1 << 16
_Stored = dict[str, tuple[str, list[int], bytes]]


def freeze(
    roots: Mapping[str, object], baseline: Baseline | None = None, left_out: Iterable[object] = ()
) -> tuple[bytes, Graph]:
    """Return the state of these objects, and its graph. It lacks what is as in the baseline, which must be filled.
    Without one, it lacks what has more than ``LARGEST`` elements."""
    is_known = baseline is not None
    if baseline is None:
        baseline = Baseline()
        baseline.graph = [GraphNode(nodes.Kind.SCOPE, "")]
    found = walk(roots, baseline, left_out=left_out, largest=0 if is_known else LARGEST)
    on_host = {name: core(each.detach()).cpu().contiguous() for name, each in found.tensors.items()}
    stored = {name: (NAMES[each.dtype], list(each.shape), as_bytes(each)) for name, each in on_host.items()}
    return nodes.encode((found.graph, stored)), found.graph


def thaw(data: bytes, roots: Mapping[str, object]) -> dict[str, Any]:
    """Write a state into these objects, and return what is in their places then. Raises ValueError."""
    graph, stored = nodes.decode(data, tuple[Graph, _Stored])
    tensors = {name: _tensor(*each) for name, each in stored.items()}
    writer = GraphWriter(graph, TensorWriter(tensors), WriteRules())
    found = writer.write(roots)
    if writer.problems:
        raise ValueError(writer.problems[0])
    return found


def classes(data: bytes) -> list[str]:
    """Return the classes of the objects whose state this is."""
    graph, _ = nodes.decode(data, tuple[Graph, _Stored])
    return [graph[part[0]].label for part in graph[0].values if nodes.is_node(part)]


def _tensor(dtype: str, shape: list[int], raw: bytes) -> torch.Tensor:
    if not raw:
        return torch.empty(shape, dtype=DTYPES[dtype], device="cpu")
    return torch.frombuffer(bytearray(raw), dtype=DTYPES[dtype]).reshape(shape)
