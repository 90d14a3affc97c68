"""The data model of an object graph: a list with one node per object.

A graph is plain data, so decoding it runs no code. Each attribute, key or item of a node is a ``Part``: either an
*atom* (None, a bool, a number or a string), or a reference ``[index]`` to another node. Node 0 is the root, and its
attributes are the program's scopes.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Container, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, TypeVar

import msgspec

if TYPE_CHECKING:
    from typing_extensions import TypeIs

Atom: TypeAlias = bool | int | float | str | None
Part: TypeAlias = Atom | list[int]
PartKey: TypeAlias = str | int | tuple[Atom]
"""The location of a part within a node: an attribute name, an item's position, or ``(key,)`` in a mapping."""
RecordList = list[dict[Any, Any] | tuple[Any, ...]]
"""The decoded form of ``Records``."""

NUMBERS = frozenset({type(None), bool, int, float})
ATOMS = NUMBERS | {str}
MAX_INLINE_CHARS = 1024
"""Maximum length of a string that is stored as an atom. A longer string gets a separate node."""
SYNTHETIC_PREFIX = "<"
"""The prefix of attribute names that lmres adds, such as the root's attribute for the list of optimizers."""
MEMBER_PREFIXES = {".": "_parameters", ":": "_buffers", "/": "_modules"}
"""The name prefixes under which a module's parameters, buffers and submodules appear as attributes."""
PACKED_POOL = "packed objects"
PACKED_RUN = "packed items"
"""The labels of the nodes that ``packed`` describes."""
_LOOP = f"{SYNTHETIC_PREFIX}loop>"
_LARGE_INT = 1
_SURROGATE_STRING = 2
_T = TypeVar("_T")
_RECORD_LABELS = ("builtins:dict", "builtins:list")


class Kind(enum.IntEnum):
    """The category of a node. The values are stored in snapshots and must not change."""

    OBJECT = 0  # an object with attributes or items, including closures and user classes
    TUPLE = 1  # immutable and defined by its items, including bound methods, partials and weak references
    VALUE = 2  # immutable and defined by ``data``, such as a path, a range or an enum member
    STATE = 3  # mutable with its state in ``data``, such as a random generator or a number in shared memory
    TENSOR = 4  # ``data`` has the fields of ``tensors.TensorNodeData``
    ARRAY = 5  # a NumPy array, an ``array.array`` or a ``bytearray``
    SCOPE = 6  # the items are the loop iterators in stack order; ``data`` lists the variables that the loops assign
    GENERATOR = 7  # like a scope; ``data`` is the number of the ``yield`` at which it is suspended, 0 if not started
    ITERATOR = 8  # a built-in iterator; the items and the only attribute are the results of ``__reduce__``
    PASS = 9  # the iterator of a data loader
    FILE = 10  # ``data`` has the fields of ``FileNodeData``
    LONG = 11  # a long container that is not walked; ``data`` is the hash of a sample
    INERT = 12  # a resource, such as a logger, a lock or a process group
    UNKNOWN = 13  # opaque; ``data`` is a hash of the state, if available
    HIDDEN = 14  # opaque and known to change, such as an iterator written in C or a queue of batches
    PICKLED = 15  # an object of a library that is read as a whole; ``data`` has the fields of ``PickledNodeData``


IMMUTABLE = (Kind.TUPLE, Kind.VALUE, Kind.SCOPE)
"""The kinds that are identified by their location. All other kinds are identified by object identity."""


class GraphNode(msgspec.Struct, array_like=True):
    """One object in an object graph.

    The parts are annotated as ``Any`` so that the decoder does not spend time validating each of them.

    Attributes:
        kind: Determines how the object is restored and compared.
        label: The name of the object's class, or of the object itself if it is a function or a class.
        names: The attribute names.
        values: The attribute values as parts, in the order of ``names``.
        keys: The keys of a mapping as parts, or None for a sequence.
        items: The items of a container as parts.
        data: Plain values whose meaning depends on ``kind``.
        first: The index of the same object's node in the baseline, or None if the baseline does not contain it.
    """

    kind: Kind
    label: str
    names: Sequence[str] = ()
    values: Sequence[Any] = ()
    keys: Sequence[Any] | None = None
    items: Sequence[Any] = ()
    data: Any = None
    first: int | None = None

    def parts(self) -> dict[Any, Any]:
        """Return all attributes and items, keyed by ``PartKey``."""
        parts: dict[Any, Any] = dict(zip(self.names, self.values, strict=True))
        parts.update(zip(self.item_keys(), self.items, strict=True))
        return parts

    def set_parts(self, keys: Container[object], part: Part) -> None:
        """Store a part at each of the given locations, which are keys of ``parts()``."""
        self.values = [part if name in keys else old for name, old in zip(self.names, self.values, strict=True)]
        self.items = [part if key in keys else old for key, old in zip(self.item_keys(), self.items, strict=True)]

    @property
    def is_record(self) -> bool:
        """Whether this is a plain list or dict that the training loop created. A log can contain very many of them."""
        return self.first is None and self.is_plain

    @property
    def is_plain(self) -> bool:
        """Whether this is a built-in list or dict that contains only atoms."""
        if self.kind is not Kind.OBJECT or self.label not in _RECORD_LABELS or self.data is not None:
            return False
        return list not in map(type, self.items) and list not in map(type, self.keys or ())

    def item_keys(self) -> Sequence[PartKey]:
        """Return the ``PartKey`` of each item: ``(key,)`` if its key is an atom, and otherwise its position."""
        if self.keys is None:
            return range(len(self.items))
        return [(key,) if type(key) in ATOMS else position for position, key in enumerate(self.keys)]


Graph: TypeAlias = list[GraphNode]


class FileNodeData(NamedTuple):
    """The ``data`` field of an open file's node. ``size`` is None if it is unknown."""

    path: str
    mode: str
    encoding: str | None
    position: int
    size: int | None = None


class PickledNodeData(NamedTuple):
    """The ``data`` field of a ``Kind.PICKLED`` node.

    The node's attributes are the pickle's strings, and its items are the externals, followed by the large buffers.

    Attributes:
        numbers: A hash of the numeric arrays in a small object, for comparing two setups. None for a large object.
        stream: The pickle, or None if the object is unchanged since the setup.
        is_state: Whether the pickle has the state to set in an allocated object, as opposed to the whole object.
        buffer_count: The number of items that are buffers.
        modules: The modules that the pickle needs.
        rows: The length of a table or a dataset, or 0.
    """

    numbers: int | None = None
    stream: bytes | None = None
    is_state: bool = False
    buffer_count: int = 0
    modules: tuple[str, ...] = ()
    rows: int = 0


STREAM_FIELD = PickledNodeData._fields.index("stream")


def is_node(part: object) -> TypeIs[list[int]]:
    """Return whether a part is a reference to a node, as opposed to an atom."""
    return type(part) is list


def is_packed(graph: Graph, node: GraphNode) -> bool:
    """Return whether a node is a container whose only item stands for all of its items."""
    if node.kind is not Kind.OBJECT or len(node.items) != 1 or not is_node(node.items[0]):
        return False
    return graph[node.items[0][0]].label == PACKED_RUN


def is_summarized(graph: Graph, node: GraphNode) -> bool:
    """Return whether a node is a container that is packed, or that begins with ``Records``."""
    first = next(iter(node.items), None)
    return node.kind is Kind.OBJECT and is_node(first) and graph[first[0]].label in (PACKED_RUN, "Records")


def length_of(graph: Graph, node: GraphNode) -> int:
    """Return the number of items in the container of a node."""
    if is_packed(graph, node):
        length: int = graph[node.items[0][0]].data[0]
        return length
    if is_summarized(graph, node):
        return len(decode(graph[node.items[0][0]].data, RecordList)) + len(node.items) - 1
    return len(node.items)


def same_value(a: object, b: object) -> bool:
    """Return whether two plain values are equal and of the same type. NaN equals NaN."""
    if isinstance(a, (list, tuple)) and isinstance(b, (list, tuple)):
        return len(a) == len(b) and all(map(same_value, a, b))
    return type(a) is type(b) and bool(a == b or (a != a and b != b))  # noqa: PLR0124


def reachable_nodes(graph: Graph, part: Part) -> Iterator[tuple[str, GraphNode]]:
    """Yield each node that is reachable from a part, with the shortest path to it.

    The contents of data loader iterators are skipped, because a loader's position can be restored by other means.
    """
    if not is_node(part):
        return
    pending = deque([("", part)])
    seen = set()
    while pending:
        path, (index,) = pending.popleft()
        if index in seen:
            continue
        seen.add(index)
        node = graph[index]
        yield path, node
        if node.kind is not Kind.PASS:
            pending += [(path_of(path, node, key), child) for key, child in node.parts().items() if is_node(child)]


def path_of(path: str, node: GraphNode, part_key: PartKey) -> str:
    """Extend the path of a node with the name of one of its parts.

    Messages show these paths, but the notes store some of them, so their spelling is part of the stored format.
    """
    if type(part_key) is str:
        if path:
            name = part_key.lstrip("./:")
        else:
            name = part_key.removeprefix("__main__").lstrip(":") + " "
        return f"{path}.{name}".replace(" .", ".").lstrip(".")
    if node.kind in (Kind.SCOPE, Kind.GENERATOR):
        return f"{path}.{_LOOP}".replace(" .", ".").lstrip(".")
    if node.kind is Kind.ITERATOR:
        return path
    key = part_key[0] if type(part_key) is tuple else part_key
    return f"{path}[{key!r}]"


def is_variable(path: str) -> bool:
    """Return whether a path leads from a variable to its value, as opposed to the position of a running loop."""
    return not path.startswith(SYNTHETIC_PREFIX) and _LOOP not in path


def encode(value: object) -> bytes:
    """Serialize nodes and plain values to MessagePack."""
    try:
        return msgspec.msgpack.encode(value)
    except (OverflowError, UnicodeEncodeError):
        return msgspec.msgpack.encode(_with_extensions(value))


def decode(data: bytes | memoryview, kind: type[_T]) -> _T:
    """Deserialize the output of ``encode`` as the given type. Raises ``MsgspecError`` if the data is invalid."""
    return msgspec.msgpack.decode(data, type=kind, ext_hook=_decode_extension)


def _with_extensions(value: object) -> object:
    """Convert values that MessagePack cannot encode (large integers, strings with surrogates) to extension types."""
    if type(value) is int and not -(1 << 63) <= value < 1 << 64:
        return msgspec.msgpack.Ext(_LARGE_INT, hex(value).encode())
    if type(value) is str and not value.isascii():
        raw = value.encode(errors="surrogatepass")
        if raw == value.encode(errors="ignore"):
            return value
        return msgspec.msgpack.Ext(_SURROGATE_STRING, raw)
    if isinstance(value, msgspec.Struct):
        return list(map(_with_extensions, msgspec.structs.astuple(value)))
    if type(value) is dict:
        return {key: _with_extensions(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return list(map(_with_extensions, value))
    return value


def _decode_extension(code: int, data: memoryview) -> int | str:
    if code == _LARGE_INT:
        return int(bytes(data), 16)
    return bytes(data).decode(errors="surrogatepass")
