"""Observes whether the objects of libraries have changed since the setup, and builds their nodes.

The internals of a table, a sparse matrix or a figure are not walked. Such an object is read as a whole, through its own
pickle protocol, and is stored only if it has changed or if the loop has created it.

* A small object of the setup is pickled in each walk, and compared with its first pickle.
* A large one is compared by its ``outline``. It is hashed in full only if that has changed, or if a full check is due.
* An object that cannot be restored becomes a ``Kind.UNKNOWN`` node, with the hash of its state if it shows any.
"""

from __future__ import annotations

import contextlib
import functools
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.runtime.call_stack import is_user_module
from lmres.adapters.variables import data_classes, names, pickling, resources, views
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.nodes import IMMUTABLE, GraphNode, Kind, PickledNodeData
from lmres.adapters.variables.outline import outline_of
from lmres.adapters.variables.pickling import MAX_SMALL_BYTES, Pickle, TooLarge

MAX_SMALL_TOTAL_BYTES = 4 << 20
"""The size of the setup's objects that each walk pickles. Further objects count as large."""
_UNCHANGED_LARGE = list(PickledNodeData())
_large_classes: set[type] = set()
"""The classes of which an instance had a large pickle although its outline is small, as a tokenizer in Rust has."""


def dump_small(
    value: object, is_shared: Callable[[object], bool] = lambda _: False, max_bytes: int = MAX_SMALL_BYTES
) -> Pickle | None:
    """Like ``pickling.dump``, but raise ``TooLarge`` without running the object's code if its size is evident."""
    size_bytes = outline_of(value).size_bytes
    if size_bytes > max_bytes or (type(value) in _large_classes and max_bytes <= MAX_SMALL_BYTES):
        raise TooLarge("the object is too large to pickle")
    try:
        return pickling.dump(value, is_shared, max_bytes)
    except TooLarge:
        if size_bytes < max_bytes // 16 and not views.instance_dict(value):
            _large_classes.add(type(value))
        raise


def rows_of(value: Any) -> int:
    """Return the length of a library's table or dataset, and 0 for any other object."""
    if resources.defines(type(value), "__len__", "__getitem__") and not isinstance(value, Mapping):
        with contextlib.suppress(TypeError):  # a sparse matrix, or an array without dimensions
            return len(value)
    return 0


def is_plain_data(value: object) -> bool:
    """Return whether a library's object can be restored by itself."""
    with contextlib.suppress(TooLarge):
        found = dump_small(value)
        return found is not None and found.is_restorable and not found.externals
    return True


class LibraryCollector:
    """Fills in the ``Kind.PICKLED`` nodes of one walk, once the walk knows which objects the program shares with them.

    Args:
        baseline: Has the state at the end of the setup. If it is empty, this walk fills it.
        objects: The objects that the walk has found so far.
        indices: The references to their nodes, by id.
        max_bytes: Larger objects are not stored.
        oversized_kind: The kind of the node for such an object.
    """

    def __init__(
        self,
        baseline: Baseline,
        objects: Sequence[object],
        indices: Mapping[int, object],
        max_bytes: float = math.inf,
        oversized_kind: Kind = Kind.UNKNOWN,
    ) -> None:
        self._baseline = baseline
        self._is_baseline = not baseline.graph
        self._objects = objects
        self._indices = indices
        self._max_bytes = max_bytes
        self._oversized_kind = oversized_kind
        self._small_bytes = 0

    @functools.cached_property
    def _array_owners(self) -> set[int]:
        """The ids of the arrays whose memory the program can write through its own arrays."""
        arrays: list[Any] = [value for value in self._objects if type(value).__name__ == "ndarray"]
        return {id(_owner_of(array)) for array in arrays if array.flags.writeable}

    def _is_shared(self, value: object) -> bool:
        if id(value) in self._indices:
            return True
        return type(value).__name__ == "ndarray" and id(_owner_of(value)) in self._array_owners

    def describe(self, node: GraphNode, value: object) -> None:
        """Fill in a node, or change its kind. Its parts are left as live objects."""
        baseline = self._baseline
        initial = None if node.first is None else baseline.graph[node.first]
        if self._is_baseline:
            self._describe_initial(node, value)
        elif initial is not None and initial.kind is not Kind.PICKLED:
            node.kind = initial.kind
        elif id(value) in baseline.outlines and initial is not None and not self._has_large_changed(value):
            node.data = _UNCHANGED_LARGE
        else:
            try:
                self._describe_current(node, value, initial)
            except TooLarge:
                node.kind = self._oversized_kind if initial is None else Kind.HIDDEN

    def _describe_initial(self, node: GraphNode, value: object) -> None:
        try:
            max_bytes = MAX_SMALL_BYTES if self._small_bytes < MAX_SMALL_TOTAL_BYTES else -1
            found = dump_small(value, self._is_shared, max_bytes)
        except TooLarge:
            self._baseline.outlines[id(value)] = outline_of(value), set()
            node.data = _UNCHANGED_LARGE
            return
        node.kind = _kind_of(value, found)
        if found is not None and node.kind is Kind.PICKLED:
            self._small_bytes += len(found.stream)
            self._baseline.digests[id(value)] = found.digest()
            _add_parts(node, found)
            node.data = list(PickledNodeData(found.numbers))

    def _has_large_changed(self, value: object) -> bool:
        baseline = self._baseline
        if baseline.has_changed(value):
            return True
        earlier, caches = baseline.outlines[id(value)]
        current = outline_of(value)
        changes = earlier.changes(current) - caches
        if not changes:
            return False

        has_changed = baseline.full_checks.check_now(value)
        if has_changed is None:  # it was too large for a first hash
            has_changed = not earlier.samples <= current.samples
        if not has_changed:
            baseline.outlines[id(value)] = current, caches | changes
        return has_changed

    def _describe_current(self, node: GraphNode, value: object, initial: GraphNode | None) -> None:
        if self._max_bytes < math.inf:
            found = dump_small(value, self._is_shared, int(self._max_bytes))
        else:
            found = pickling.dump(value, self._is_shared)
        node.kind = _kind_of(value, found)
        if found is None and initial is not None and node.kind is Kind.UNKNOWN:  # it could be read before
            node.kind = Kind.HIDDEN
        if found is None or node.kind is not Kind.PICKLED:
            return

        if initial is not None and self._is_unchanged(value, found, initial):
            node.items = found.externals
            node.data = initial.data
            return
        self._baseline.mark_changed(value)
        can_allocate = initial is not None or not found.is_state or data_classes.is_data_class(type(value))
        is_large = initial is not None and id(value) in self._baseline.outlines  # the baseline lacks its functions
        if not (found.is_restorable and can_allocate and (is_large or all(map(self._can_be_found, found.externals)))):
            node.kind = Kind.UNKNOWN
            node.data = f"{found.digest():x}"
            return

        _add_parts(node, found)
        node.items = [*found.externals, *(sys.modules["numpy"].frombuffer(raw, "u1") for raw in found.buffers)]
        modules = tuple(sorted(found.modules))
        info = PickledNodeData(found.numbers, found.stream, found.is_state, len(found.buffers), modules, rows_of(value))
        node.data = list(info)

    def _is_unchanged(self, value: object, found: Pickle, initial: GraphNode) -> bool:
        baseline = self._baseline
        if baseline.has_changed(value) or baseline.digests.get(id(value)) != found.digest():
            return False
        pairs = zip(initial.items, found.externals, strict=True)
        return all(baseline.graph[part[0]].kind in IMMUTABLE or [baseline.index_of(obj)] == part for part, obj in pairs)

    def _can_be_found(self, external: object) -> bool:
        """Return whether a resume will have an external. It looks up only few of a library's functions by name."""
        if not views.is_code(external) or self._baseline.index_of(external) is not None:
            return True
        label = names.label_of(external)
        return is_user_module(label.partition(":")[0]) or names.find_callable(label) is not MISSING


def _kind_of(value: object, found: Pickle | None) -> Kind:
    """Return the kind of an object's node. It is a resource if it has a handle, or cannot be stored for a resource."""
    is_closable = resources.is_closable(type(value))
    if found is None:
        return Kind.INERT if is_closable or resources.holds_handle(value) else Kind.UNKNOWN
    is_client = not found.is_restorable and any(map(resources.owns_resource, found.externals))
    is_resource = found.has_handle or is_client or (is_closable and found.has_unreadable_part)
    return Kind.INERT if is_resource else Kind.PICKLED


def _add_parts(node: GraphNode, found: Pickle) -> None:
    node.names = list(found.strings)
    node.values = list(found.strings.values())
    node.items = found.externals


def _owner_of(array: Any) -> object:
    """Return the array that owns the memory of an array."""
    return array.base if type(array.base) is type(array) else array
