"""The record of a walk: one node for each object. It is plain data, so reading it runs no code.

A *part* of a node is an atom, or ``[index]`` of another node. The first node has the scopes as its attributes.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Container, Iterator, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import msgspec

if TYPE_CHECKING:
    from typing_extensions import TypeIs

Atom: TypeAlias = bool | int | float | str | None
Part: TypeAlias = Atom | list[int]
PartKey: TypeAlias = str | int | tuple[Atom]
"""Where a node has a part: an attribute's name, an item's position, or ``(key,)``."""

NUMBERS = frozenset({type(None), bool, int, float})
ATOMS = NUMBERS | {str}
MAX_INLINE_CHARS = 1024
"""A longer text gets a node."""
SYNTHETIC_PREFIX = "<"
"""Begins the attributes of the first node that are no scopes, such as the list of the optimizers."""
_LARGE_INT = 1
_SURROGATE_STRING = 2
_T = TypeVar("_T")
_RECORD_LABELS = ("builtins:dict", "builtins:list")


class Kind(enum.IntEnum):
    """The numbers are stored."""

    OBJECT = 0  # has attributes or items; also a closure, and a class of the program
    TUPLE = 1  # is made of its items and never changes; also a bound method, a partial, a weak reference
    VALUE = 2  # is made of ``data`` and never changes: a path, a range, a member of an enumeration
    STATE = 3  # has ``data`` as its state: a random generator, a number in shared memory
    TENSOR = 4  # ``data``: see ``tensors``
    ARRAY = 5  # of NumPy, or a ``bytearray``
    SCOPE = 6  # its items are the iterators of its loops, by slot; ``data``: the variables that these loops assign
    GENERATOR = 7  # like a scope; ``data``: the number of the ``yield`` at which it waits, 0 before the first
    ITERATOR = 8  # of Python itself; its items and its one attribute are what ``__reduce__`` tells
    PASS = 9  # the iterator of a data loader
    FILE = 10  # ``data``: path, mode, encoding, position, and since format 12 the size
    LONG = 11  # a long container that is not walked; ``data``: a hash of a sample
    INERT = 12  # holds nothing that training depends on: a logger, a lock, a process group
    UNKNOWN = 13  # cannot be seen into; ``data``: a hash of its state if it has one
    HIDDEN = 14  # cannot be seen into, and changes: an iterator in C, a queue of batches


IMMUTABLE = (Kind.TUPLE, Kind.VALUE, Kind.SCOPE)
"""These are known by their place, all others by their identity."""


class GraphNode(msgspec.Struct, array_like=True):
    """One object of the program. The parts have no types here, because a decoder would check each of them.

    Attributes:
        kind: How the object is written and compared.
        label: Its class, or its own name if it is a function or a class.
        names: The names of its attributes.
        values: The parts in these attributes.
        keys: The parts that are its keys; None for a sequence.
        items: The parts that are its items.
        data: Plain values that depend on the ``kind``.
        first: The node of the same object in the baseline, if the set-up has made it.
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
        """Return the attributes by name, and the items by ``(key,)``, or by position if the key is no atom."""
        parts: dict[Any, Any] = dict(zip(self.names, self.values, strict=True))
        parts.update(zip(self.item_keys(), self.items, strict=True))
        return parts

    def set_parts(self, keys: Container[object], part: Part) -> None:
        """Put a part into these places, which are keys of ``parts``."""
        self.values = [part if name in keys else old for name, old in zip(self.names, self.values, strict=True)]
        self.items = [part if key in keys else old for key, old in zip(self.item_keys(), self.items, strict=True)]

    @property
    def is_record(self) -> bool:
        """Whether it is a plain dictionary or list of atoms that the loop has made. A log may have very many."""
        return self.first is None and self.is_plain

    @property
    def is_plain(self) -> bool:
        if self.kind is not Kind.OBJECT or self.label not in _RECORD_LABELS or self.data is not None:
            return False
        return list not in map(type, self.items) and list not in map(type, self.keys or ())

    def item_keys(self) -> Sequence[PartKey]:
        if self.keys is None:
            return range(len(self.items))
        return [(key,) if type(key) in ATOMS else position for position, key in enumerate(self.keys)]


Graph: TypeAlias = list[GraphNode]


def is_node(part: object) -> TypeIs[list[int]]:
    return type(part) is list


def same_value(a: object, b: object) -> bool:
    """Return whether two plain values are equal and of the same type. NaN equals NaN."""
    if isinstance(a, (list, tuple)) and isinstance(b, (list, tuple)):
        return len(a) == len(b) and all(map(same_value, a, b))
    return type(a) is type(b) and bool(a == b or (a != a and b != b))  # noqa: PLR0124


def reachable_nodes(graph: Graph, part: Part, path: str = "") -> Iterator[tuple[str, GraphNode]]:
    """Yield each node that can be reached from this part, with the shortest path to it. What lies in the iterator of a
    data loader is left out, since the loader has other ways to its place."""
    if not is_node(part):
        return
    pending = deque([(path, part)])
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
    """Return the name of a part in messages."""
    if type(part_key) is str:
        if path:
            name = part_key.lstrip("./:")
        else:
            name = part_key.removeprefix("__main__").lstrip(":") + " "
        return f"{path}.{name}".replace(" .", ".").lstrip(".")
    if node.kind in (Kind.SCOPE, Kind.GENERATOR):
        return f"{path}.<loop>".replace(" .", ".").lstrip(".")
    if node.kind is Kind.ITERATOR:
        return path
    key = part_key[0] if type(part_key) is tuple else part_key
    return f"{path}[{key!r}]"


def encode(value: object) -> bytes:
    """Return nodes and plain values as MessagePack."""
    try:
        return msgspec.msgpack.encode(value)
    except (OverflowError, UnicodeEncodeError):
        return msgspec.msgpack.encode(_with_extensions(value))


def decode(data: bytes | memoryview, kind: type[_T]) -> _T:
    """Raises MsgspecError."""
    return msgspec.msgpack.decode(data, type=kind, ext_hook=_decode_extension)


def _with_extensions(value: object) -> object:
    """Replace the numbers and texts for which MessagePack has no room."""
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
