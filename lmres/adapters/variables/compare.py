"""Compares object graphs, to match the objects of two processes and to find what a restore has missed."""

import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.runtime.call_stack import is_user_module
from lmres.adapters.schema.findings import Finding
from lmres.adapters.variables import nodes
from lmres.adapters.variables.difference import Description, VariableDifference
from lmres.adapters.variables.names import is_walked
from lmres.adapters.variables.nodes import (
    IMMUTABLE,
    PACKED_RUN,
    SYNTHETIC_PREFIX,
    Graph,
    GraphNode,
    Kind,
    Part,
    PartKey,
    PickledNodeData,
    is_node,
    length_of,
    same_value,
)
from lmres.adapters.variables.scopes import GENERIC_MODULES
from lmres.adapters.variables.tensors import SOURCE_FIELD, TensorNodeData, ValueSource
from lmres.adapters.variables.values import SHARED_VALUE_LABEL
from lmres.adapters.variables.views import HOOK_HANDLE, WEAK_REFERENCE

_WITH_PARTS = (Kind.OBJECT, Kind.TUPLE, Kind.SCOPE, Kind.GENERATOR, Kind.ITERATOR)
SETS = ("builtins:set", "builtins:frozenset")
_FIRST_INDEX = re.compile(r"\[\d+\]")


def match_nodes(old_graph: Graph, new_graph: Graph) -> dict[int, int]:
    """Map the old graph's node indices to those of the new graph's nodes with the same class and location.

    A model's tensor is matched by its position in a list only if no name leads to it, because a list of parameters can
    have other members after an edit. The same holds for any member of a set, whose order differs between processes.
    """
    matches = {0: 0}
    matched_indices = {0}
    old_roots = old_graph[0].parts()
    new_roots = new_graph[0].parts()
    for is_extra_root in (False, True):
        pending: deque[tuple[Part, Part]] = deque(
            (part, new_roots.get(name))
            for name, part in old_roots.items()
            if (name[0] == SYNTHETIC_PREFIX) is is_extra_root
        )
        by_position: deque[tuple[Part, Part]] = deque()
        while pending or by_position:
            old_part, new_part = (pending or by_position).popleft()
            if not (is_node(old_part) and is_node(new_part)):
                continue
            old_index = old_part[0]
            new_index = new_part[0]
            old_node = old_graph[old_index]
            if old_index in matches or old_node.label != new_graph[new_index].label:
                continue
            if new_index in matched_indices and old_node.kind not in IMMUTABLE:
                continue

            matches[old_index] = new_index
            matched_indices.add(new_index)
            if not old_node.is_plain and old_node.label != PACKED_RUN:
                new_parts = new_graph[new_index].parts()
                for key, part in old_node.parts().items():
                    if is_node(part):
                        is_listed = type(key) is int and is_model_tensor(old_graph[part[0]])
                        is_member = old_node.label in SETS
                        (by_position if is_listed or is_member else pending).append((part, new_parts.get(key)))
    return matches


def is_model_tensor(node: GraphNode) -> bool:
    """Return whether a node is a tensor whose values are captured with a model."""
    return node.kind is Kind.TENSOR and node.data[SOURCE_FIELD] == ValueSource.KEPT


def find_baseline_node(graph: Graph, part: list[int], baseline: Graph, baseline_part: Part) -> GraphNode | None:
    """Return the baseline's node for an object, or None if the baseline does not contain the object.

    Args:
        graph: The graph that contains the object.
        part: The reference to the object's node in ``graph``.
        baseline: The baseline of ``graph``.
        baseline_part: The part at the same location in the baseline, which identifies immutable objects.
    """
    node = graph[part[0]]
    if node.kind not in IMMUTABLE:
        index = node.first
    elif is_node(baseline_part):
        index = baseline_part[0]
    else:
        return None
    if index is not None and index < len(baseline) and baseline[index].label == node.label:
        return baseline[index]
    return None


def is_unchanged(graph: Graph, part: Part, baseline: Graph, baseline_part: Part) -> bool:
    """Return whether a location holds the same value or object as in the baseline, ignoring the object's contents.

    Args:
        graph: The graph that contains the location.
        part: The part at the location in ``graph``.
        baseline: The baseline of ``graph``.
        baseline_part: The part at the same location in the baseline.
    """
    if not (is_node(part) and is_node(baseline_part)):
        return same_value(part, baseline_part)
    node = graph[part[0]]
    baseline_node = baseline[baseline_part[0]]
    if node.kind not in IMMUTABLE:
        return bool(node.first == baseline_part[0])
    has_same_data = node.kind is Kind.SCOPE or same_value(node.data, baseline_node.data)
    return node.label == baseline_node.label and len(node.items) == len(baseline_node.items) and has_same_data


def parts_from_setup(node: GraphNode, baseline_node: GraphNode | None) -> dict[PartKey, Part]:
    """Return the parts of the baseline's node, without the variables that a running loop assigns."""
    parts = parts_or_empty(baseline_node)
    if node.kind is not Kind.SCOPE:
        return parts
    loop_variables = node.data or ()
    return {key: part for key, part in parts.items() if key not in loop_variables}


def parts_or_empty(node: GraphNode | None) -> dict[Any, Any]:
    """Return the parts of a node that may be absent."""
    if node is None:
        return {}
    return node.parts()


def root_parts(graph: Graph) -> dict[Any, Any]:
    """Return the roots of a graph that may be empty, by name."""
    if not graph:
        return {}
    return graph[0].parts()


class _Visit(NamedTuple):
    """A location to compare, with its part in each graph.

    Attributes:
        from_setup: The same as ``initial``, but ``MISSING`` for a variable that a running loop assigns.
        initial: The part in the baseline.
    """

    path: str
    saved: Part
    live: Part
    from_setup: Part
    initial: Part
    is_user_code: bool


def _root_visits(saved: Graph, baseline: Graph, live: Graph) -> Iterator[_Visit]:
    """Yield the scopes that are in both the saved and the live graph."""
    live_roots = live[0].parts()
    baseline_roots = root_parts(baseline)
    for name, part in saved[0].parts().items():
        if name[0] != SYNTHETIC_PREFIX and name in live_roots:
            path = nodes.path_of("", saved[0], name)
            is_user_code = is_user_module(name.partition(":")[0])
            yield _Visit(path, part, live_roots[name], baseline_roots.get(name, MISSING), MISSING, is_user_code)


def differences(
    saved: Graph,
    baseline: Graph,
    live: Graph,
    skipped: Collection[int] = (),
    lost: Collection[int] = (),
    opaque_warnings: list[Finding] | None = None,
) -> Iterator[VariableDifference]:
    """Yield the locations at which the live graph differs from the captured graph.

    Args:
        saved: The captured graph.
        baseline: The baseline of the captured graph.
        live: The current graph of this process.
        skipped: The indices of captured nodes to exclude from the comparison.
        lost: The indices of captured nodes that are already known to differ.
        opaque_warnings: If given, receives a warning for each opaque object that the training loop created.
    """
    pending = deque(_root_visits(saved, baseline, live))
    seen = set(skipped)
    while pending:
        path, saved_part, live_part, setup_part, initial_part, is_user_code = pending.popleft()
        if not is_node(saved_part):
            if not same_value(saved_part, live_part):
                yield VariableDifference(
                    path,
                    saved_part,
                    _describe(live, live_part),
                    _describe(baseline, initial_part),
                    same_value(saved_part, setup_part),
                    is_user_code,
                )
            continue
        index = saved_part[0]
        if index in seen:
            continue

        node = saved[index]
        live_node = live[live_part[0]] if is_node(live_part) else None
        if opaque_warnings is not None and _may_hide_state(node, live_node):
            opaque_warnings.append(Finding("opaque_object", (path, _class_name(node))))
        if node.kind is Kind.INERT:
            continue
        # The target of a weak reference may be gone in either process.
        if live_node is not None and (
            node.label == WEAK_REFERENCE or (node.is_plain and _records_equal(node, live_node))
        ):
            continue

        baseline_node = find_baseline_node(saved, saved_part, baseline, setup_part)
        if live_node is None or not (_shallow_equal(node, live_node) or (node.kind is Kind.OBJECT and index in lost)):
            matches_baseline = baseline_node is None or node.kind is Kind.OBJECT or _shallow_equal(node, baseline_node)
            is_from_setup = matches_baseline and is_unchanged(saved, saved_part, baseline, setup_part)
            descriptions = _describe(saved, saved_part), _describe(live, live_part), _describe(baseline, initial_part)
            yield VariableDifference(path, *descriptions, is_from_setup, is_user_code, _is_absent(node, live_node))
            continue

        seen.add(index)
        is_user_code = _is_user_code(node, is_user_code)
        if index in lost or _is_lost(node, baseline_node, live_node):
            yield VariableDifference(
                path, _describe(saved, saved_part), MISSING, is_from_setup=False, is_unreadable=True
            )
        elif node.kind is Kind.PICKLED:
            pairs = _opaque_externals(saved, node, live, live_node)
            pending += [_Visit(path, *pair, MISSING, MISSING, is_user_code) for pair in pairs]
        elif nodes.is_summarized(saved, node):  # the writer has checked the items
            yield from _compare_lengths(path, length_of(saved, node), length_of(live, live_node), is_user_code)
        elif node.kind in _WITH_PARTS:
            live_parts = _comparable_parts(live, live_node)
            setup_parts = parts_from_setup(node, baseline_node)
            if baseline_node is not None and node.label == "builtins:set":
                setup_parts = _comparable_parts(baseline, baseline_node)
            initial_parts = parts_or_empty(baseline_node)
            for key, part in _comparable_parts(saved, node).items():
                live_child = live_parts.get(key, MISSING)
                if is_node(part) or not same_value(part, live_child):
                    earlier = setup_parts.get(key, MISSING), initial_parts.get(key, MISSING)
                    pending.append(_Visit(nodes.path_of(path, node, key), part, live_child, *earlier, is_user_code))

            count = len(live_parts) - len(live_node.names)
            if count > len(node.items) and node.kind is not Kind.SCOPE:
                is_from_setup = baseline_node is not None and len(baseline_node.items) == len(node.items)
                yield from _compare_lengths(path, len(node.items), count, is_user_code, is_from_setup)


def _compare_lengths(
    path: str, saved: int, live: int, is_user_code: bool, is_from_setup: bool = False
) -> Iterator[VariableDifference]:
    if saved != live:
        name = f"the length of {path}"
        yield VariableDifference(name, saved, live, MISSING, is_from_setup, is_user_code, container=path)


def _is_user_code(node: GraphNode, is_owner_user_code: bool) -> bool:
    module, separator, _ = node.label.partition(":")
    return is_user_module(module) if separator and module not in GENERIC_MODULES else is_owner_user_code


def _is_absent(saved: GraphNode, live: GraphNode | None) -> bool:
    """Return whether the loop had created an ordinary object, and nothing of its class is in its place."""
    is_ordinary = saved.kind is Kind.OBJECT and is_walked(saved.label.partition(":")[0])
    return is_ordinary and saved.first is None and (live is None or live.label != saved.label)


def _opaque_externals(saved: Graph, node: GraphNode, live: Graph, live_node: GraphNode) -> list[tuple[Part, Part]]:
    """Pair the opaque parts of a pickled object with live ones of their class. The writer has checked the others."""
    live_parts = {live[part[0]].label: part for part in reversed(live_node.items) if is_node(part)}
    opaque = [part for part in node.items if is_node(part) and saved[part[0]].kind in (Kind.UNKNOWN, Kind.HIDDEN)]
    return [(part, live_parts.get(saved[part[0]].label, MISSING)) for part in opaque]


def _may_hide_state(saved: GraphNode, live: GraphNode | None) -> bool:
    """Return whether the loop has created an object of which nothing is known, not even whether it is the same."""
    is_unread = saved.kind is Kind.INERT and live is not None and live.kind is Kind.PICKLED
    is_unreadable = saved.kind is Kind.UNKNOWN and not _has_comparable_hash(saved, live)
    return saved.first is None and (is_unread or is_unreadable) and saved.label != HOOK_HANDLE


def _has_comparable_hash(saved: GraphNode, live: GraphNode | None) -> bool:
    """Return whether an opaque object has a hash that this process can compute too. Only a checksum's is a number."""
    is_of_other_method = type(saved.data) is int and live is not None and type(live.data) is not int
    return saved.data is not None and not is_of_other_method


def merge_reorderings(found: Iterable[VariableDifference]) -> list[VariableDifference]:
    """Replace the differences of a setup's strings that have only changed places in a list with one for that list.

    A short list of files is compared item by item. In another order, each item would look like a renamed output.
    """
    remaining = list(found)
    by_list: dict[str, list[VariableDifference]] = {}
    for diff in remaining:
        index = _FIRST_INDEX.search(diff.path)
        if index and diff.is_from_setup and type(diff.saved) is type(diff.live) is str:
            by_list.setdefault(diff.path[: index.start()], []).append(diff)

    merged_paths: set[str] = set()
    for path, items in by_list.items():
        if sorted(diff.saved for diff in items) == sorted(diff.live for diff in items):
            merged_paths.update(diff.path for diff in items)
            description = Description.of_object("list")
            remaining.append(VariableDifference(path, description, description, is_user_code=items[0].is_user_code))
    return [diff for diff in remaining if diff.path not in merged_paths]


def _records_equal(record: GraphNode, live: GraphNode) -> bool:
    has_same_types = list(map(type, record.items)) == list(map(type, live.items))
    return has_same_types and (record.label, record.keys, record.items) == (live.label, live.keys, live.items)


def _is_lost(saved: GraphNode, baseline: GraphNode | None, live: GraphNode) -> bool:
    """Return whether an object had changed but was not walked, so that its state could not be restored."""
    if saved.kind is Kind.LONG:
        return live.kind is not Kind.LONG and (baseline is None or saved.data != baseline.data)
    if baseline is None:
        has_changed = _has_comparable_hash(saved, live) and saved.data != live.data
    else:
        has_changed = baseline.data != saved.data != live.data
    return saved.kind is Kind.HIDDEN or (saved.kind is Kind.UNKNOWN and has_changed)


def _comparable_parts(graph: Graph, node: GraphNode) -> dict[Any, Part]:
    """Return a node's parts without the inert items of a list or set, which a restore may have dropped."""
    if node.keys is not None or node.kind is not Kind.OBJECT or not node.items:
        return node.parts()
    if node.label == "builtins:set":
        members: dict[Any, Part] = {(item,): item for item in node.items if not is_node(item)}
        object_count = sum(1 for item in node.items if is_node(item) and graph[item[0]].kind is not Kind.INERT)
        if object_count:
            members["objects"] = object_count
        return members
    items = (item for item in node.items if not is_node(item) or graph[item[0]].kind is not Kind.INERT)
    return dict(zip(node.names, node.values, strict=True)) | dict(enumerate(items))


def _shallow_equal(saved_node: GraphNode, live_node: GraphNode) -> bool:
    """Return whether two nodes are equal, apart from their parts."""
    if saved_node.kind is Kind.GENERATOR and not saved_node.label:  # the generator was exhausted
        return live_node.kind is Kind.GENERATOR and not live_node.label
    if live_node.kind is Kind.PICKLED and saved_node.kind in (Kind.VALUE, Kind.STATE, Kind.UNKNOWN):
        return _class_name(saved_node) == _class_name(live_node)  # for an opaque object, ``_is_lost`` decides
    if saved_node.label != live_node.label:
        return False
    if saved_node.kind is Kind.PICKLED:
        return _has_same_numbers(saved_node, live_node)
    if Kind.LONG in (saved_node.kind, live_node.kind):  # a container that has changed is walked in both graphs
        return saved_node.kind is not live_node.kind or saved_node.data == live_node.data
    if saved_node.kind is not live_node.kind:
        return False
    if saved_node.kind in (Kind.TENSOR, Kind.ARRAY):
        saved = TensorNodeData(*saved_node.data)
        live = TensorNodeData(*live_node.data)
        if saved.source == ValueSource.KEPT:
            return True
        is_other_constant = saved.source == live.source == ValueSource.CONSTANT and saved.where != live.where
        return saved.shape == live.shape and saved.dtype == live.dtype and not is_other_constant
    if saved_node.kind is Kind.FILE:
        _, mode, _, saved_position, *_ = saved_node.data
        _, _, _, live_position, *_ = live_node.data
        return "r" not in mode or same_value(saved_position, live_position)
    is_compared = saved_node.kind in (Kind.VALUE, Kind.STATE, Kind.GENERATOR)  # data loaders report separately
    return not is_compared or saved_node.label == SHARED_VALUE_LABEL or same_value(saved_node.data, live_node.data)


def _has_same_numbers(saved_node: GraphNode, live_node: GraphNode) -> bool:
    """Compare an object of the setup with this process's. A pickle itself may differ between processes."""
    saved = PickledNodeData(*saved_node.data)
    if live_node.kind is not Kind.PICKLED or saved.stream is not None:
        return True
    live = PickledNodeData(*live_node.data)
    return None in (saved.numbers, live.numbers) or saved.numbers == live.numbers


def _describe(graph: Graph, part: Part) -> object:
    """Return a plain value as is, or the ``Description`` of an object."""
    if not is_node(part):
        return part
    node = graph[part[0]]
    if node.kind is Kind.VALUE and isinstance(node.data, str):
        return node.data
    if node.kind in (Kind.TENSOR, Kind.ARRAY):
        info = TensorNodeData(*node.data)
        digest = info.where if info.source == ValueSource.CONSTANT else None
        return Description.of_array("tensor" if node.kind is Kind.TENSOR else "array", info.shape, digest)
    if node.label == "range":
        _, stop, _ = node.data
        return Description.of_range(stop)
    return Description.of_object(_class_name(node))


def _class_name(node: GraphNode) -> str:
    return node.label.rpartition(":")[2] or "generator"
