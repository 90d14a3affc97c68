"""Names the values of an object graph by their locations, so that the variables of two ranks can be compared.

A *location* holds a number, a string, a tensor, a random generator or a container of such values. Its id is a hash of
the shortest route from a scope, so it is the same in all processes that run the same program.
"""

import itertools
import sys
from collections import deque
from collections.abc import Iterable, Mapping
from pathlib import PurePath
from typing import Any, NamedTuple

import torch
from xxhash import xxh3_64_intdigest

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.variables import views
from lmres.adapters.variables.baseline import digest_of_array, digest_of_tensor, sample_of
from lmres.adapters.variables.compare import is_model_tensor
from lmres.adapters.variables.library_objects import dump_small, rows_of
from lmres.adapters.variables.nodes import (
    ATOMS,
    IMMUTABLE,
    SYNTHETIC_PREFIX,
    Graph,
    GraphNode,
    Kind,
    Part,
    PartKey,
    is_node,
    is_packed,
    length_of,
)
from lmres.adapters.variables.outline import outline_of
from lmres.adapters.variables.pickling import TooLarge
from lmres.adapters.variables.scopes import Scope
from lmres.adapters.variables.walk import MAX_SHORT_LENGTH, WalkResult

_MAX_DEPTH = 3
"""The number of nested containers into which a digest looks."""
_LEAVES = (Kind.VALUE, Kind.STATE, Kind.TENSOR, Kind.ARRAY, Kind.LONG, Kind.PICKLED)
_OWNERS = (Kind.OBJECT, Kind.TUPLE, Kind.SCOPE, Kind.GENERATOR, Kind.ITERATOR, Kind.PASS)
_SEQUENCES = (list, tuple, deque)


class Location(NamedTuple):
    """A variable, an attribute or an item.

    Attributes:
        part: The value, or the reference to its node.
        route: The keys that lead from the graph's root to the value.
        owners: The indices of the nodes on that route, without the root. The last one holds the value.
        has_entries: Whether the value is a small dict, whose entries are locations too.
    """

    part: Part
    route: tuple[PartKey, ...]
    owners: tuple[int, ...]
    has_entries: bool = False

    @property
    def owner(self) -> int:
        return self.owners[-1] if self.owners else 0

    @property
    def name(self) -> str:
        """The location as a message shows it, such as ``loader.indices``."""
        names = (key[0] if isinstance(key, tuple) else key for key in self.route[1:])
        return ".".join(name for name in names if isinstance(name, str)) or "the items of a loop"


def find_locations(graph: Graph) -> dict[int, Location]:
    """Return the locations that the program's scopes reach, by id. The tensors of models and optimizers have none."""
    found = {}
    seen = {0}
    pending: deque[tuple[int, tuple[PartKey, ...], tuple[int, ...]]] = deque([(0, (), ())])
    while pending:
        owner_id, owner_route, owners = pending.popleft()
        for key, part in _followed_parts(graph[owners[-1] if owners else 0], is_root=not owners).items():
            child_id = xxh3_64_intdigest(ascii(key).encode(), seed=owner_id)
            route = (*owner_route, key)
            if not is_node(part):
                found[child_id] = Location(part, route, owners)
                continue

            (index,) = part
            node = graph[index]
            is_leaf = _is_leaf(graph, node)
            if index in seen and not (is_leaf and node.kind in IMMUTABLE):
                continue
            seen.add(index)
            has_entries = is_leaf and bool(node.keys) and length_of(graph, node) <= MAX_SHORT_LENGTH
            if is_leaf:
                found[child_id] = Location(part, route, owners, has_entries)
            if has_entries or (not is_leaf and node.kind in _OWNERS):
                pending.append((child_id, route, (*owners, index)))
    return found


def _followed_parts(node: GraphNode, *, is_root: bool) -> dict[Any, Any]:
    parts = node.parts()
    if is_root:
        return {name: part for name, part in parts.items() if name[0] != SYNTHETIC_PREFIX}
    if node.kind is Kind.PASS:  # its position is restored by other means
        return {name: part for name, part in parts.items() if name == "loader"}
    return parts


def _is_leaf(graph: Graph, node: GraphNode, depth: int = _MAX_DEPTH) -> bool:
    """Return whether a node is compared as a whole. A container is, unless it is short and holds objects."""
    if node.kind in _LEAVES:
        return not is_model_tensor(node)
    if node.kind not in (Kind.OBJECT, Kind.TUPLE) or node.names or not node.label.startswith(("builtins", "collec")):
        return False
    if len(node.items) > MAX_SHORT_LENGTH or is_packed(graph, node):
        return True
    return all(depth and _is_leaf(graph, graph[part[0]], depth - 1) for part in node.items if is_node(part))


def value_at(walk: WalkResult, location: Location) -> Any:
    """Return the live value at a location of ``walk.graph``."""
    return walk.objects[location.part[0]] if is_node(location.part) else location.part


def follow(roots: Mapping[str, object], route: Iterable[Any]) -> Any:
    """Return the live value at the end of a route, or ``MISSING``. This needs no walk."""
    scope_name, *keys = route
    value: Any = roots.get(scope_name, MISSING)
    for key in keys:
        if value is MISSING or type(value) in ATOMS:
            return MISSING
        is_variable = type(value) is Scope and type(key) is str
        value = (value.variables() if is_variable else views.to_node(value).parts()).get(key, MISSING)
    return value


def keep_live_values(graph: Graph, locations: Iterable[Location]) -> set[int]:
    """Edit a captured graph so that writing it leaves these locations alone. Return the nodes that it must skip.

    A mutable value is skipped wherever it is referenced. Any other is replaced by a reference to a placeholder node.
    """
    placeholder = len(graph)
    graph.append(GraphNode(Kind.INERT, ""))
    skipped = {placeholder}
    keys_by_owner: dict[int, set[PartKey]] = {}
    for location in locations:
        if is_node(location.part) and graph[location.part[0]].kind not in IMMUTABLE:
            skipped.add(location.part[0])
        else:
            keys_by_owner.setdefault(location.owner, set()).add(location.route[-1])
    for owner, keys in keys_by_owner.items():
        graph[owner].set_parts(keys, [placeholder])
    return skipped


def digest(value: Any, depth: int = _MAX_DEPTH) -> int:
    """Hash a live value, reproducibly across processes. Of a large value, only a sample is hashed."""
    if isinstance(value, torch.Tensor):
        return tensor_digest(value, digest_of_tensor(value))
    if type(value) in ATOMS:
        content: object = value
    elif _is_array(value):
        content = None if value.dtype.hasobject else digest_of_array(value)
    elif isinstance(value, (set, frozenset)):  # the order differs between processes
        content = len(value), sum(digest(item, 0) for item in value) if len(value) <= MAX_SHORT_LENGTH else 0
    elif isinstance(value, (*_SEQUENCES, dict)):
        items = sample_of(value) if len(value) > MAX_SHORT_LENGTH else views.to_node(value).items
        content = len(value), [item if type(item) in ATOMS else depth and digest(item, depth - 1) for item in items]
    elif views.kind_of(value) is Kind.PICKLED:
        content = _pickled_content(value, depth)
    else:
        node = views.to_node(value)
        content = node.label, node.data, [digest(part, depth - 1) for part in node.values] if depth else None
    return xxh3_64_intdigest(ascii(content).encode())


def _pickled_content(value: object, depth: int) -> object:
    try:
        found = dump_small(value)
    except TooLarge:
        attributes = [part for part in views.instance_dict(value).values() if type(part) in ATOMS]
        return rows_of(value), attributes, sorted(outline_of(value).samples)
    return found and (found.digest(), [depth and digest(part, depth - 1) for part in found.externals])


def tensor_digest(tensor: torch.Tensor, sample_digest: int) -> int:
    """Return the ``digest`` of a tensor whose ``digest_of_tensor`` is known."""
    return xxh3_64_intdigest(ascii(tuple(tensor.shape)).encode(), seed=sample_digest)


def position_of(value: Any) -> int | None:
    """Return an integer that a store can hold, or the start of a range. None for any other value."""
    number = value.start if type(value) is range else value
    return number if type(number) is int and number.bit_length() < 63 else None


def element_count(value: Any) -> int:
    """Return the number of elements of a tensor, an array or a container, and 1 for any other value."""
    if isinstance(value, torch.Tensor):
        return int(value.numel())
    if _is_array(value):
        return int(value.size)
    return len(value) if isinstance(value, (*_SEQUENCES, dict, set, frozenset)) else 1


def is_floating(value: Any) -> bool:
    """Return whether a value is a tensor or an array of floating-point numbers."""
    if isinstance(value, torch.Tensor):
        return bool(value.is_floating_point())
    return _is_array(value) and value.dtype.kind == "f"


def may_be_samples(value: Any, depth: int = _MAX_DEPTH) -> bool:
    """Return whether a value has the form of a selection of samples: several indices, names or rows of data.

    Single numbers and short rows of floats are taken for statistics.
    """
    if isinstance(value, torch.Tensor) and value.dtype is torch.uint8 and value.dim() == 1:
        return False  # a serialized object, such as the state of a random generator
    if isinstance(value, torch.Tensor) or _is_array(value):
        return element_count(value) > (MAX_SHORT_LENGTH if is_floating(value) else 1)
    if type(value) not in ATOMS and views.kind_of(value) is Kind.PICKLED:
        is_dataset = hasattr(type(value), "__getitems__")  # the protocol by which a DataLoader fetches a batch
        return rows_of(value) > (1 if is_dataset else MAX_SHORT_LENGTH)
    if not isinstance(value, _SEQUENCES) or len(value) < 2 or getattr(value, "maxlen", None):
        return False
    if len(value) > MAX_SHORT_LENGTH and type(value[0]) is not float:
        return True
    return all(_may_be_sample(item, depth) for item in itertools.islice(value, 2))


def _may_be_sample(item: Any, depth: int) -> bool:
    is_index = type(item) is not bool and not isinstance(item, torch.Tensor) and hasattr(type(item), "__index__")
    if (is_index and not _is_array(item)) or isinstance(item, (str, PurePath)):
        return True
    return bool(depth) and may_be_samples(item, depth - 1)


def _is_array(value: Any) -> bool:
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(value, numpy.ndarray)
