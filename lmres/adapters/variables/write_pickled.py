"""Restores the ``Kind.PICKLED`` nodes of an object graph, on behalf of ``GraphWriter``."""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, Protocol

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.variables import pickling, unpickling, views
from lmres.adapters.variables.library_objects import dump_small
from lmres.adapters.variables.names import label_of
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind, Part, PickledNodeData
from lmres.adapters.variables.pickling import Pickle, TooLarge

_NEW_LOCKS: dict[str, Callable[[], object]] = {
    label_of(type(factory())): factory for factory in (threading.Lock, threading.RLock, threading.Condition)
}


class PartWriter(Protocol):
    """What ``PickledWriter`` uses of ``GraphWriter``."""

    def restore_parts(self, parts: Iterable[tuple[Part, object]], /) -> list[Any]: ...

    def defer(self, index: int, work: Callable[[], object], /) -> None: ...


class _Backup(NamedTuple):
    """An object of this process at its first forward pass, with its state unless it is large."""

    value: object
    state: Pickle | None


class PickledWriter:
    """Restores the objects of libraries.

    An object of the setup is restored in place. One that the loop has created is rebuilt, because the live object at
    its location may be shared. If an object has not changed, the snapshot has no state for it. The captured process
    judged that from its first forward pass, so the object is put back as it was at this process's first forward pass.

    Args:
        graph: The captured graph.
        parts: Restores the externals.
    """

    def __init__(self, graph: Graph, parts: PartWriter) -> None:
        self._graph = graph
        self._parts = parts
        self._backups: dict[int, _Backup] = {}
        self._built: dict[int, object] = {}

    def back_up(self, baseline_index: int, value: object) -> None:
        """Remember the counterpart of a node of the captured baseline, at the first forward pass."""
        self._backups[baseline_index] = _Backup(value, _state_if_small(value))

    def restore(self, index: int, live: object, *, in_place: bool) -> object:
        """Return the object for a node, or ``MISSING``. Its state may only be set by deferred work.

        Args:
            index: The index of the captured node.
            live: The object of the same class that corresponds to the node, or ``MISSING``.
            in_place: Whether ``live`` may be overwritten.
        """
        node = self._graph[index]
        info = PickledNodeData(*node.data)
        if info.stream is None:
            return self._restore_unchanged(index, live)

        target = live if in_place else self._built.get(index, MISSING)
        template = live if target is MISSING else target
        if not info.is_state:
            restored = self._load(node, target, template)
        else:
            restored = unpickling.allocate(node.label) if target is MISSING else target
            if restored is not MISSING:
                self._parts.defer(index, lambda: self._load(node, restored, template))
        self._built[index] = restored
        return restored

    def _restore_unchanged(self, index: int, live: object) -> object:
        node = self._graph[index]
        assert node.first is not None
        value, state = self._backups.get(node.first, _Backup(live, None))

        def put_back() -> None:
            current = _state_with_externals(value, node)
            wanted = state or current
            if current is None or wanted is None:
                return
            externals = self._externals(node.items, wanted.externals)
            if len(externals) == len(wanted.externals):  # otherwise a setting has changed the object
                wanted = dataclasses.replace(wanted, externals=externals)
            if not wanted.is_same(current) and unpickling.load(wanted, node.label, value) is not value:
                raise ValueError(f"a {node.label} cannot be changed in place")

        if value is not MISSING and (state is not None or node.items):
            self._parts.defer(index, put_back)
        return value

    def _load(self, node: GraphNode, target: object, template: object) -> object:
        info = PickledNodeData(*node.data)
        assert info.stream is not None
        external_count = len(node.items) - info.buffer_count
        current = None if template is MISSING else _state_with_externals(template, node)

        live_strings = {} if current is None else current.strings
        pairs = ((part, live_strings.get(name, MISSING)) for name, part in zip(node.names, node.values, strict=True))
        strings = self._parts.restore_parts(pairs)
        externals = self._externals(node.items[:external_count], [] if current is None else current.externals)
        buffers = self._parts.restore_parts((part, MISSING) for part in node.items[external_count:])
        if any(part is MISSING for part in (*strings, *externals, *buffers)):
            raise ValueError(f"a part of a {node.label} is missing")

        saved = Pickle(info.stream, info.is_state, dict(zip(node.names, strings, strict=True)), externals, buffers)
        if target is template and current is not None and not buffers and saved.is_same(current):
            return target  # keep its parts, which a running iterator may be using
        return unpickling.load(saved, node.label, target)

    def _externals(self, parts: Iterable[Any], live: Iterable[object]) -> list[object]:
        """Restore the externals, each into the next live one of its class."""
        unused = [(views.to_node(value).label, value) for value in live]

        def counterpart(node: GraphNode) -> object:
            position = next((position for position, (label, _) in enumerate(unused) if label == node.label), None)
            return MISSING if position is None else unused.pop(position)[1]

        nodes = [(part, self._graph[part[0]]) for part in parts]
        restored = self._parts.restore_parts([(part, counterpart(node)) for part, node in nodes])
        return [
            _stand_in(node) if value is MISSING else value for (_, node), value in zip(nodes, restored, strict=True)
        ]


def _stand_in(node: GraphNode) -> object:
    """Return the replacement for a resource that this process lacks, such as the run to which a table was logged."""
    if node.kind is not Kind.INERT or node.label.startswith("numpy"):  # a mapped array is data
        return MISSING
    return _NEW_LOCKS.get(node.label, lambda: None)()


def _state_if_small(value: object) -> Pickle | None:
    with contextlib.suppress(TooLarge):
        return dump_small(value)
    return None


def _state_with_externals(value: object, node: GraphNode) -> Pickle | None:
    """Pickle a live object to find its externals and strings. A large one is worth that only for externals."""
    has_externals = len(node.items) > PickledNodeData(*node.data).buffer_count
    return pickling.dump(value) if has_externals else _state_if_small(value)
