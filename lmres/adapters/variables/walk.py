"""Walk all objects that can be reached from some scopes, breadth first, and make a node of each."""

from __future__ import annotations

import contextlib
import gc
import itertools
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from lmres.adapters.capture.arriving import Guess
from lmres.adapters.capture.tensors import quiet
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.variables import views
from lmres.adapters.variables.baseline import Baseline, digest_of_long, leaves, sample_of
from lmres.adapters.variables.counted import Counted
from lmres.adapters.variables.names import label_of
from lmres.adapters.variables.nodes import ATOMS, IMMUTABLE, MAX_TEXT, NUMBERS, Graph, GraphNode, Kind, Part, encode
from lmres.adapters.variables.tensors import Tensors
from lmres.adapters.variables.values import Records
from lmres.errors import LmresError

LONG_FROM = 64
"""A longer container of the set-up is not walked until it changes."""
MAX_ATOMS = 1 << 20
MAX_ITEMS = 1 << 16
MAX_BYTES = 64 << 20
ANY_SIZE_UP_TO = 4096
"""A container that has changed is walked if it has at most ``MAX_ATOMS`` numbers and texts, or ``MAX_ITEMS`` objects
with ``MAX_BYTES`` of tensors, or so many objects of any size."""
MAX_NODES = 1 << 19
_LEAST_ID = 1 << 20
_HOLDERS = 3
"""Of an item that is counted: its list, a slice of that, and the call."""
_SIZED = (list, dict, tuple, set, frozenset, str, bytes, *views.CONTAINERS)
_paused: list[bool] = []
os.register_at_fork(after_in_child=lambda: gc.enable() if _paused else None)  # another thread may fork during a walk


@dataclass(frozen=True, slots=True, kw_only=True)
class Walk:
    """The result of a walk. ``objects``: that of each node. ``tensors``, ``parts``: as ``TrainingState`` takes them."""

    graph: Graph
    objects: list[Any]
    tensors: dict[str, torch.Tensor]
    parts: dict[str, list[torch.Tensor]]


def walk(
    roots: Mapping[str, object],
    baseline: Baseline,
    *,
    kept: Sequence[tuple[torch.Tensor, object]] = (),
    scratch: Iterable[torch.Tensor] = (),
    left_out: Iterable[object] = (),
    largest: int = 0,
    guesses: list[Guess] | None = None,
) -> Walk:
    """Walk these scopes and other objects. The first walk with a baseline fills it, and stores nothing.

    Args:
        roots: Where the walk begins, by names that the next process has too.
        kept: The tensors of the models and optimizers, which are captured with them. Each has its ``where``.
        scratch: Tensors whose memory is left out.
        left_out: Objects that are not entered.
        largest: Unless it is 0, objects with more elements are not entered.
        guesses: With a list, the walk does not wait for a device, and adds to it what it assumes instead.
    """
    tensors = Tensors(baseline, kept, scratch, guesses)
    objects: list[Any] = [None]
    parts: dict[int, list[int]] = {}
    skipped = set(map(id, left_out))
    is_first = not baseline.graph

    def part(value: object) -> Part:
        if type(value) is str and len(value) <= MAX_TEXT:
            return value
        value = value.source if type(value) is Counted else value
        known = parts.get(id(value))
        if known is None:
            known = [len(objects)]
            parts[id(value)] = known
            objects.append(value)
        return known

    def parts_of(held: Sequence[Any]) -> Sequence[Part]:
        if len(held) > LONG_FROM and set(map(type, held)) <= NUMBERS:
            return held
        return [each if type(each) in NUMBERS else part(each) for each in held]

    with quiet(), _uncollected():
        graph = [GraphNode(Kind.SCOPE, "", list(roots), parts_of(list(roots.values())))]
        for value in itertools.islice(objects, 1, None):  # the list grows
            first = None if is_first else baseline.index_of(value)
            if id(value) in skipped or (largest and _elements(value) > largest):
                node = GraphNode(Kind.INERT, label_of(type(value)))
            elif len(graph) > MAX_NODES:
                node = GraphNode(Kind.HIDDEN, label_of(type(value)))
            else:
                node = _node(value, baseline, first, guesses)
            if node.kind not in IMMUTABLE:
                node.first = first
                if is_first:
                    baseline.add(value, len(graph))
            if node.kind is Kind.TENSOR:
                tensors.describe(node, value)
            elif node.kind is Kind.ARRAY:
                tensors.describe_array(node, value)
            elif node.kind is Kind.SCOPE and is_first:  # without what the first round of a loop has made
                held = zip(node.names, node.values, strict=True)
                old = {name: each for name, each in held if name not in (node.data or ()) or type(each) in ATOMS}
                node.names, node.values, node.items = list(old), list(old.values()), ()
            elif node.kind is Kind.ITERATOR and is_first:
                node.names = node.values = ()  # what it has stored is of the first round
            elif node.label == "itertools:cycle" and any(_bytes(state[0]) > MAX_BYTES for state in node.values):
                node = GraphNode(Kind.HIDDEN, node.label)  # it may have stored a whole data set
            if node.values:
                node.values = parts_of(node.values)
            if node.items:
                node.items, node.keys = parts_of(node.items), node.keys and parts_of(node.keys)
            graph.append(node)
        _show_ids(graph, objects, parts)
        tensors.join_views(parts)
        stored, rows = tensors.stored()
    if is_first:
        baseline.graph = graph
    return Walk(graph=graph, objects=objects, tensors=stored, parts=rows)


@contextlib.contextmanager
def _uncollected() -> Iterator[None]:
    """A walk makes no garbage, but so many lists that Python would search all of the program's objects for some."""
    if not gc.isenabled():
        yield
        return
    _paused.append(True)
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        _paused.pop()


def _node(value: object, baseline: Baseline, first: int | None, guesses: list[Guess] | None) -> GraphNode:
    """An object that cannot be read costs the level ``exact`` and is named, but the rest is captured."""
    try:
        is_long = issubclass(type(value), _SIZED) and _length(value) > LONG_FROM
        return (_long(value, baseline, first, guesses) or _log(value) if is_long else None) or views.look(value)
    except LmresError:
        raise
    except Exception as error:  # its class decides what is raised
        pass_on(error)
        return GraphNode(Kind.HIDDEN, label_of(type(value)))


def _show_ids(graph: Graph, objects: list[object], parts: Mapping[int, list[int]]) -> None:
    """Let the ids of walked objects in containers stand for these objects, which have other ids in the next process."""

    def shown(part: Part) -> Part:
        if type(part) is not int or part not in parts or graph[parts[part][0]].kind in IMMUTABLE:
            return part
        graph.append(GraphNode(Kind.TUPLE, views.ID, items=[parts[part]]))
        objects.append(part)
        return [len(graph) - 1]

    for node in [each for each in graph if each.items]:
        if node.keys and type(node.keys[0]) is int and node.keys[0] > _LEAST_ID:
            node.keys = list(map(shown, node.keys))
        if type(node.items[0]) is int and node.items[0] > _LEAST_ID:
            node.items = list(map(shown, node.items))


def _length(value: Any) -> int:
    """Return the length of a container without its own code, 0 if it has attributes too."""
    kind = type(value)
    if kind.__dictoffset__ and object.__getattribute__(value, "__dict__"):
        return 0
    return int(next(base for base in _SIZED if issubclass(kind, base)).__len__(value))


def _elements(value: Any) -> int:
    if issubclass(type(value), _SIZED):
        return _length(value)
    if issubclass(type(value), torch.Tensor):
        return int(value.numel())
    if type(value).__name__ == "ndarray":
        return int(value.size)
    return 0


def _long(value: Any, baseline: Baseline, first: int | None, guesses: list[Guess] | None) -> GraphNode | None:
    """Return the node of a long container that is not walked, None if it is."""
    sample = sample_of(value)
    label = label_of(type(value))
    count = len(value)
    if count <= ANY_SIZE_UP_TO and isinstance(sample[0], (torch.nn.Module, torch.nn.Parameter)):
        return None
    if not baseline.graph:
        baseline.add_long(value)
        return GraphNode(Kind.LONG, label, data=digest_of_long(value))
    if first is not None and baseline.is_constant_long(value, guesses):
        return GraphNode(Kind.LONG, label, data=baseline.graph[first].data)
    if set(map(type, sample)) <= ATOMS:
        fits = count <= MAX_ATOMS
    else:
        fits = count <= ANY_SIZE_UP_TO or (count <= MAX_ITEMS and _bytes(value) <= MAX_BYTES)
    if fits:
        return None
    return GraphNode(Kind.LONG, label, data=digest_of_long(value))


def _log(value: Any) -> GraphNode | None:
    """Return the node of a list that begins with many dictionaries of atoms, which only the list holds."""
    if type(value) is list and type(value[0]) is dict:
        older = value[:-LONG_FROM]
    else:
        older = []
    del older[len(list(itertools.takewhile(_HOLDERS.__ge__, map(sys.getrefcount, older)))) :]
    if len(older) < 4 * LONG_FROM or set(map(type, older)) != {dict}:
        return None
    parts = itertools.chain(set().union(*older), itertools.chain.from_iterable(map(dict.values, older)))
    if not set(map(type, parts)) <= ATOMS:
        return None
    return GraphNode(Kind.OBJECT, "builtins:list", items=[Records(encode(older)), *value[len(older) :]])


def _bytes(container: Any) -> int:
    """Estimate the size of the tensors in a container."""
    sample = sample_of(container)[:: LONG_FROM // 4] if container else []
    size = sum(each.numel() * each.element_size() for each in leaves(sample) if isinstance(each, torch.Tensor))
    return int(size * len(container) // max(1, len(sample)))
