"""Record the order of the setup's lists of names, so that another process can give its lists the same order.

``os.listdir`` and ``glob`` return the same files in another order on each host's disk. A sampler picks positions, so a
rank with another order would repeat some samples and never read others. The record holds no name: only a digest of the
sorted items, and the position of each among them. It also identifies the files that the lists name.
"""

import array
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sized
from pathlib import PurePath
from typing import Any

import msgspec
import xxhash

from lmres.adapters.variables.nodes import ATOMS, Kind
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.verification.data_files import FileSet, find_file_sets

MAX_ITEMS = 1 << 18
"""The number of items whose order is recorded. Each costs four bytes in a snapshot, unless its list is sorted."""
_MAX_NAME_CHARS = 512


class ListOrders(msgspec.Struct, array_like=True):
    """The orders of one setup.

    Attributes:
        lists: The digest of each list's sorted items, and their positions as 32-bit integers. Those are empty if the
            list is sorted.
        long_items: The total length of the containers that the baseline only summarizes.
        files: The files that the setup's lists and datasets name. Empty if they are unknown.
    """

    lists: list[tuple[int, bytes]]
    long_items: int
    files: list[FileSet] = msgspec.field(default_factory=list)

    @classmethod
    def of(cls, setup_walk: WalkResult) -> "ListOrders":
        pairs = zip(setup_walk.graph, setup_walk.objects, strict=True)
        long_items = sum(len(obj) for node, obj in pairs if node.kind is Kind.LONG and isinstance(obj, Sized))
        lists = [(digest, _pack(positions)) for _, digest, positions in _name_lists(setup_walk)]
        return cls(lists, long_items, find_file_sets(setup_walk.objects))

    def reordered(
        self, setup_walk: WalkResult, to_old: Callable[[str], str] | None = None
    ) -> list[tuple[list[Any], list[Any]]]:
        """Return each live list that has the recorded items in another order, with those items in the recorded order.

        A list is left out if another object has its length, because that may hold a label for each of its items.
        ``to_old`` returns the recorded form of a path, if the data has moved.
        """
        recorded: dict[int, deque[bytes]] = defaultdict(deque)
        for digest, packed in self.lists:
            recorded[digest].append(packed)

        found = []
        known = set()
        for items, digest, positions in _name_lists(setup_walk, to_old):
            if not recorded[digest]:
                continue
            known.add(id(items))
            packed = recorded[digest].popleft()
            if packed != _pack(positions):
                old_positions = array.array("I", packed) or range(len(items))
                by_old_position = dict(zip(old_positions, (items[position] for position in positions), strict=True))
                found.append((items, [by_old_position[position] for position in range(len(items))]))
        if not found:
            return []
        other_lengths = {_length(obj) for obj in setup_walk.objects if id(obj) not in known}
        return [(items, ordered) for items, ordered in found if len(items) not in other_lengths]


def _name_lists(
    setup_walk: WalkResult, to_old: Callable[[str], str] | None = None
) -> Iterator[tuple[list[Any], int, list[int]]]:
    """Yield each list of distinct names, the digest of its sorted items, and the position of each of those."""
    room = MAX_ITEMS
    for obj in setup_walk.objects:
        if type(obj) is not list or not 1 < len(obj) <= room or not (_is_name(obj[0]) and _is_name(obj[-1])):
            continue
        if not all(map(_is_name, obj)):
            continue
        room -= len(obj)
        keys = list(map(repr, obj if to_old is None else (_renamed(item, to_old) for item in obj)))
        if len(set(keys)) == len(keys):
            positions = sorted(range(len(keys)), key=keys.__getitem__)
            yield obj, xxhash.xxh3_64_intdigest("\0".join(map(keys.__getitem__, positions)).encode()), positions


def _renamed(item: Any, rename: Callable[[str], str]) -> object:
    if type(item) is tuple:
        return tuple(_renamed(part, rename) for part in item)
    return type(item)(rename(str(item))) if isinstance(item, (str, PurePath)) else item


def _is_name(item: object) -> bool:
    """Return whether an item is a short string or a path, or a tuple of one and of plain values such as a label."""
    if type(item) is tuple:
        return bool(item) and _is_name(item[0]) and all(type(part) in ATOMS or _is_name(part) for part in item[1:])
    return (type(item) is str and len(item) <= _MAX_NAME_CHARS) or issubclass(type(item), PurePath)


def _pack(positions: list[int]) -> bytes:
    return b"" if positions == list(range(len(positions))) else array.array("I", positions).tobytes()


def _length(obj: object) -> int:
    """Return the length of a list, a tuple, a tensor or an array, and otherwise 0."""
    if type(obj) in (list, tuple):
        return len(obj)  # type: ignore[arg-type]
    is_array = type(obj).__name__ in ("Tensor", "ndarray") and obj.ndim  # type: ignore[attr-defined]
    return len(obj) if is_array else 0  # type: ignore[arg-type]
