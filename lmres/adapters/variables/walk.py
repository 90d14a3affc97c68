"""Builds an object graph by a breadth-first walk over all objects that are reachable from a set of roots."""

from __future__ import annotations

import math
import queue
from collections import ChainMap, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.fingerprint import MAX_SIGNATURE_ELEMENTS
from lmres.adapters.capture.nested import nested_items
from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.variables import queues, views
from lmres.adapters.variables.baseline import (
    MAX_HASHED_BYTES,
    Baseline,
    digest_of_container,
    is_only_sampled,
    sample_of,
)
from lmres.adapters.variables.counted import CountedSource
from lmres.adapters.variables.library_objects import LibraryCollector
from lmres.adapters.variables.names import label_of
from lmres.adapters.variables.nodes import (
    ATOMS,
    IMMUTABLE,
    MAX_INLINE_CHARS,
    NUMBERS,
    Graph,
    GraphNode,
    Kind,
    Part,
    is_node,
)
from lmres.adapters.variables.packed import Pool
from lmres.adapters.variables.pickling import MAX_SMALL_BYTES
from lmres.adapters.variables.tensors import SHAPE_FIELD, SOURCE_FIELD, TensorCollector, ValueSource
from lmres.errors import LmresError
from lmres.system.collector import gc_paused

MAX_SHORT_LENGTH = 64
"""Containers with more items than this are *long*. A long container from the setup is not walked until it changes."""
MAX_BRIEF_ATOMS = 1 << 20
"""Maximum length of a changed container of numbers and strings that a brief walk enters."""
MAX_BRIEF_ITEMS = 1 << 16
"""The same for a container of objects, if its tensors fit in ``MAX_BYTES``."""
MAX_BYTES = 64 << 20
MAX_LARGE_ITEMS = 4096
"""A brief walk enters a changed container up to this length regardless of the size of its items."""
MAX_NODES = 1 << 21
"""Limits the memory of a walk. Numbers, short strings and packed objects need no node."""
_MIN_OBJECT_ID = 1 << 20
_FLAT = (str, bytes, tuple)
_SIZED = (list, dict, tuple, set, frozenset, str, bytes, *views.CONTAINERS)
_Pack = Callable[[Any], GraphNode | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class WalkResult:
    """An object graph, with the live objects and tensors that it refers to.

    Attributes:
        graph: The object graph.
        objects: The live object of each node, by node index.
        tensors: The tensors to store by name, for ``TrainingState``.
        parts: The rows that must still be copied from a device into each bundle in ``tensors``, for ``TrainingState``.
    """

    graph: Graph
    objects: list[Any]
    tensors: dict[str, torch.Tensor]
    parts: dict[str, list[torch.Tensor]]


def walk(
    roots: Mapping[str, object],
    baseline: Baseline,
    *,
    model_tensors: Sequence[tuple[torch.Tensor, object]] = (),
    scratch: Iterable[torch.Tensor] = (),
    excluded: Iterable[object] = (),
    max_elements: int = 0,
    is_brief: bool = False,
    guesses: list[DeviceAssumption] | None = None,
    may_pack: Callable[[object], bool] = lambda container: True,
) -> WalkResult:
    """Build the object graph of everything that is reachable from the roots.

    Args:
        roots: The scopes and other objects to start from, under names that are stable across processes.
        baseline: Identifies the data that is unchanged since the setup. If it is empty, this walk fills it and collects
            no tensors to store.
        model_tensors: The tensors that are captured with the models and optimizers, each with its
            ``TensorNodeData.where`` value.
        scratch: Tensors whose storage is not captured.
        excluded: Objects that are not walked.
        max_elements: Objects with more elements than this are not walked. 0 means no limit.
        is_brief: Whether to summarize large containers even if they have changed, as for a data loader's worker.
        guesses: If given, the walk does not wait for a device, and appends its assumptions about device values to this
            list.
        may_pack: Returns whether a long container may be packed. Its items are then not compared with a saved graph.
    """
    tensors = TensorCollector(baseline, model_tensors, scratch, guesses)
    excluded_ids = set(map(id, excluded))
    walker = _Walker(baseline, tensors, excluded_ids, guesses, may_pack, max_elements=max_elements, is_brief=is_brief)
    with plain_tensor_ops(), gc_paused():
        return walker.run(roots)


class _Walker:
    """The state of one walk. See ``walk`` for the arguments."""

    def __init__(
        self,
        baseline: Baseline,
        tensors: TensorCollector,
        excluded_ids: set[int],
        guesses: list[DeviceAssumption] | None,
        may_pack: Callable[[object], bool],
        *,
        max_elements: int,
        is_brief: bool,
    ) -> None:
        self._baseline = baseline
        self._is_baseline = not baseline.graph
        self._tensors = tensors
        self._excluded_ids = excluded_ids
        self._guesses = guesses
        self._may_pack = may_pack
        self._max_elements = max_elements
        self._is_brief = is_brief
        self._graph: Graph = []
        self._objects: list[Any] = [None]
        self._parts: dict[int, list[int]] = {}
        self._unread: deque[tuple[GraphNode, object]] = deque()
        """The objects of libraries. They are read last, when it is known which of their parts the program refers to."""

    def run(self, roots: Mapping[str, object]) -> WalkResult:
        graph = self._graph
        objects = self._objects
        pool = Pool(self._baseline, self._parts, self._tensors, self._to_part)
        reachable: Mapping[int, object] = ChainMap[int, Any](self._parts, pool.shared)
        if self._max_elements:
            library = LibraryCollector(self._baseline, objects, reachable, MAX_SMALL_BYTES, Kind.INERT)
        else:
            library = LibraryCollector(self._baseline, objects, reachable, MAX_BYTES if self._is_brief else math.inf)

        def pack(container: object) -> GraphNode | None:
            return pool.pack(container) if self._may_pack(container) else None

        graph.append(GraphNode(Kind.SCOPE, "", list(roots), self._to_parts(list(roots.values()))))
        self._visit_pending(library, pack)
        if pool.tables:
            pool.finish()
            self._link(pool.node)
            self._max_elements = 0  # a block is as large as its container
            self._visit_pending(library, lambda container: None)

        _store_long_keys(graph, objects)
        _replace_object_ids(graph, objects, self._parts)
        self._tensors.link_views(self._parts)
        stored, rows = self._tensors.assign_names()
        if self._is_baseline:
            self._baseline.graph = graph
        return WalkResult(graph=graph, objects=objects, tensors=stored, parts=rows)

    def _visit_pending(self, library: LibraryCollector, pack: _Pack) -> None:
        graph = self._graph
        objects = self._objects
        while len(graph) < len(objects) or self._unread:
            if len(graph) < len(objects):
                node = self._visit(objects[len(graph)], pack)
                graph.append(node)
            else:
                node, value = self._unread.popleft()
                _describe_library_object(library, node, value)
            self._link(node)

    def _link(self, node: GraphNode) -> None:
        """Replace the live objects in a view with parts."""
        if node.values:
            node.values = self._to_parts(node.values)
        if node.items:
            node.items = self._to_parts(node.items)
            node.keys = node.keys and self._to_parts(node.keys)

    def _to_part(self, value: object) -> Part:
        if type(value) is str and len(value) <= MAX_INLINE_CHARS:
            return value
        if type(value) is CountedSource:
            value = value.source
        reference = self._parts.get(id(value))
        if reference is None:
            reference = [len(self._objects)]
            self._parts[id(value)] = reference
            self._objects.append(value)
        return reference

    def _to_parts(self, children: Sequence[Any]) -> Sequence[Part]:
        if len(children) > MAX_SHORT_LENGTH and set(map(type, children)) <= NUMBERS:
            return children
        to_part = self._to_part
        return [child if type(child) in NUMBERS else to_part(child) for child in children]

    def _visit(self, value: Any, pack: _Pack) -> GraphNode:
        """Build the next node. Its parts are still the live objects."""
        if type(value) is GraphNode:  # the pool, or a run
            return value
        baseline = self._baseline
        is_baseline = self._is_baseline
        baseline_index = None if is_baseline else baseline.index_of(value)
        if id(value) in self._excluded_ids or (self._max_elements and _element_count(value) > self._max_elements):
            node = GraphNode(Kind.INERT, label_of(type(value)))
        elif len(self._graph) > MAX_NODES:
            node = GraphNode(Kind.HIDDEN, label_of(type(value)))
        else:
            node = _make_node(value, baseline, baseline_index, self._guesses, pack, is_brief=self._is_brief)

        kind = node.kind
        if kind not in IMMUTABLE:
            node.first = baseline_index
            if is_baseline:
                baseline.add(value, len(self._graph))

        if kind is Kind.TENSOR:
            self._tensors.describe(node, value)
        elif kind is Kind.ARRAY:
            self._tensors.describe_array(node, value)
        elif kind is Kind.PICKLED:
            self._unread.append((node, value))
        elif is_baseline and kind in (Kind.SCOPE, Kind.ITERATOR):
            _drop_loop_state(node)
        elif node.label == "itertools:cycle" and any(_estimate_bytes(saved) > MAX_BYTES for saved, *_ in node.values):
            node = GraphNode(Kind.HIDDEN, node.label)  # the cycle may have cached an entire dataset
        return node


def sampled_objects(walked: WalkResult) -> Iterator[object]:
    """Yield the objects of a baseline walk whose changes only ``full_checks`` can find for certain."""
    for node, value in zip(walked.graph, walked.objects, strict=True):
        if node.kind is Kind.LONG:
            is_sampled = is_only_sampled(value)
        elif node.kind is Kind.TENSOR:
            is_sampled = node.data[SOURCE_FIELD] == ValueSource.CONSTANT and not value.is_cuda
            is_sampled = is_sampled and math.prod(node.data[SHAPE_FIELD]) > MAX_SIGNATURE_ELEMENTS
        elif node.kind is Kind.ARRAY:
            is_sampled = (value.nbytes if node.label == views.ARRAY else memoryview(value).nbytes) > MAX_HASHED_BYTES
        else:
            is_sampled = node.label == views.ARRAY or (node.kind is Kind.PICKLED and node.data[0] is None)
        if is_sampled:
            yield value


def reachable_view(root: object) -> Iterator[tuple[object, GraphNode]]:
    """Yield the objects that are reachable from one object, each with its view. Long containers are sampled."""
    found = [root]
    seen = {id(root)}
    for value in found:  # the list grows during the iteration
        node = views.to_node(value)
        node.items = node.items[:MAX_SHORT_LENGTH]
        node.keys = node.keys and node.keys[:MAX_SHORT_LENGTH]
        yield value, node
        for child in (*node.values, *node.items, *(node.keys or ())):
            if type(child) not in ATOMS and id(child) not in seen:
                seen.add(id(child))
                found.append(child)


def _drop_loop_state(node: GraphNode) -> None:
    """Remove what the first iteration created from the baseline's node of a scope or an iterator."""
    if node.kind is Kind.ITERATOR:
        node.names = ()
        node.values = ()
        return

    loop_variables = node.data or ()
    variables = zip(node.names, node.values, strict=True)
    from_setup = {name: value for name, value in variables if name not in loop_variables or type(value) in ATOMS}
    node.names = list(from_setup)
    node.values = list(from_setup.values())
    node.items = ()


def _make_node(
    value: Any,
    baseline: Baseline,
    baseline_index: int | None,
    guesses: list[DeviceAssumption] | None,
    pack: _Pack,
    *,
    is_brief: bool,
) -> GraphNode:
    """Build the node of one object.

    An unreadable object becomes a ``Kind.HIDDEN`` node, so that the rest of the graph is still captured. A resume then
    reports the object and cannot reach the level ``exact``.

    Args:
        value: The object.
        baseline: The baseline of the walk.
        baseline_index: The index of the object's node in the baseline, if any.
        guesses: Collects assumptions about device values, as in ``walk``.
        pack: Returns the view of a packed container, or None.
        is_brief: As in ``walk``.
    """
    try:
        if issubclass(type(value), _SIZED) and _length(value) > MAX_SHORT_LENGTH:
            node = _constant_container_node(value, baseline, baseline_index, guesses)
            return node or _changed_container_node(
                value, pack, is_from_setup=baseline_index is not None, is_brief=is_brief
            )
        if issubclass(type(value), queue.Queue):
            queues.is_channel(value, is_from_loop=baseline_index is None and len(baseline.graph) > 1)
        return views.to_node(value)
    except LmresError:
        raise
    except Exception as error:  # reading an object of an unknown class can raise any exception
        reraise_if_from_signal(error)
        return GraphNode(Kind.HIDDEN, label_of(type(value)))


def _describe_library_object(library: LibraryCollector, node: GraphNode, value: object) -> None:
    """Fill in a ``Kind.PICKLED`` node. As in ``_make_node``, an unreadable object does not fail the walk."""
    try:
        library.describe(node, value)
    except LmresError:
        raise
    except Exception as error:  # the pickle protocol can raise any exception
        reraise_if_from_signal(error)
        node.kind = Kind.UNKNOWN if node.first is None else Kind.HIDDEN
        node.names = ()
        node.values = ()
        node.items = ()


def _store_long_keys(graph: Graph, objects: list[Any]) -> None:
    """Store the long strings, bytes and tuples of numbers in the keys of mappings and in the members of sets.

    Elsewhere, a summary suffices for such a value, because a restore finds it at its location. A key has no location.
    """
    if not any(node.kind is Kind.LONG and type(obj) in _FLAT for node, obj in zip(graph, objects, strict=True)):
        return

    def stored(part: Part) -> Part:
        if not is_node(part):
            return part
        (index,) = part
        if graph[index].kind is Kind.LONG and _is_flat(objects[index]):
            graph.append(views.to_node(objects[index]))
            objects.append(objects[index])
            return [len(graph) - 1]
        if issubclass(type(objects[index]), (tuple, frozenset)):
            graph[index].items = list(map(stored, graph[index].items))
        return part

    for node in graph[:]:
        if node.keys and list in map(type, node.keys):
            node.keys = list(map(stored, node.keys))
        elif node.label == "builtins:set" and list in map(type, node.items):
            node.items = list(map(stored, node.items))


def _is_flat(value: Any) -> bool:
    """Return whether a long container is immutable, and refers to no other object of the graph."""
    return type(value) in (str, bytes) or (type(value) is tuple and set(map(type, value)) <= NUMBERS)


def _replace_object_ids(graph: Graph, objects: list[object], parts: Mapping[int, list[int]]) -> None:
    """Replace ``id()`` values in containers with references to their objects, since ids differ between processes."""

    def replace_id(part: Part) -> Part:
        if type(part) is not int or part not in parts or graph[parts[part][0]].kind in IMMUTABLE:
            return part
        graph.append(GraphNode(Kind.TUPLE, views.ID, items=[parts[part]]))
        objects.append(part)
        return [len(graph) - 1]

    containers = [node for node in graph if node.items]
    for node in containers:
        if node.keys and type(node.keys[0]) is int and node.keys[0] > _MIN_OBJECT_ID:
            node.keys = list(map(replace_id, node.keys))
        if type(node.items[0]) is int and node.items[0] > _MIN_OBJECT_ID:
            node.items = list(map(replace_id, node.items))


def _length(value: Any) -> int:
    """Return a container's length without calling an overridden ``__len__``, or 0 if it also has attributes."""
    cls = type(value)
    if cls.__dictoffset__ and object.__getattribute__(value, "__dict__"):
        return 0
    builtin_base = next(base for base in _SIZED if issubclass(cls, base))
    return int(builtin_base.__len__(value))


def _element_count(value: Any) -> int:
    if issubclass(type(value), _SIZED):
        return _length(value)
    if issubclass(type(value), torch.Tensor):
        return int(value.numel())
    if type(value).__name__ == "ndarray":
        return int(value.size)
    return 0


def _constant_container_node(
    value: Any, baseline: Baseline, baseline_index: int | None, guesses: list[DeviceAssumption] | None
) -> GraphNode | None:
    """Summarize a long container that is unchanged since the setup.

    Args:
        value: The container.
        baseline: The baseline of the walk.
        baseline_index: The index of the container's node in the baseline, if any.
        guesses: Collects assumptions about device values, as in ``walk``.

    Returns:
        A ``Kind.LONG`` node, or None if the container must be walked.
    """
    sample = sample_of(value)
    label = label_of(type(value))
    count = len(value)
    if count <= MAX_LARGE_ITEMS and isinstance(sample[0], (torch.nn.Module, torch.nn.Parameter)):
        return None
    if not baseline.graph:
        baseline.add_long_container(value)
        return GraphNode(Kind.LONG, label, data=digest_of_container(value))
    if baseline_index is not None and baseline.is_constant_container(value, guesses):
        return GraphNode(Kind.LONG, label, data=baseline.graph[baseline_index].data)
    return None


def _changed_container_node(value: Any, pack: _Pack, *, is_from_setup: bool, is_brief: bool) -> GraphNode:
    """Build the node of a long container that the training loop has changed or created."""
    label = label_of(type(value))
    count = len(value)
    has_objects = not set(map(type, sample_of(value))) <= ATOMS
    if has_objects:
        is_large = count > MAX_LARGE_ITEMS and (count > MAX_BRIEF_ITEMS or _estimate_bytes(value) > MAX_BYTES)
    else:
        is_large = count > MAX_BRIEF_ATOMS

    if not (is_brief and is_large):
        node = pack(value)
        if node is not None:
            return node
        if count <= MAX_NODES or not has_objects:
            return views.to_node(value)
        if is_from_setup:
            return GraphNode(Kind.HIDDEN, label)
    return GraphNode(Kind.LONG, label, data=digest_of_container(value))  # a resume may create it again


def _estimate_bytes(container: Any) -> int:
    """Estimate the size of the tensors in a container."""
    if not container:
        return 0
    sample = sample_of(container)[:: MAX_SHORT_LENGTH // 4]
    size = sum(leaf.numel() * leaf.element_size() for leaf in nested_items(sample) if isinstance(leaf, torch.Tensor))
    return int(size * len(container) // max(1, len(sample)))
