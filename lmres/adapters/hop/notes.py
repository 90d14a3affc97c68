"""Note all that a program can reach, and move a living program from one note to a later one.

A note names each object by the shortest path to it, and has the ``id`` that it had. ``write`` needs two notes of the
same process, ``start`` and ``goal``, and a program that is at ``start``:

- An object that is in both notes is changed in place. Any other is made anew, since the living one may be a row of a
  data set. What cannot be made (``FIXED``) takes the place of the one with the same path.
- A plain value that is equal in both notes is left alone. So this process keeps its own ports, paths and times.
"""

from __future__ import annotations

import base64
import pickle
import warnings
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from lmres.adapters.hop.slots import Doubt
from lmres.adapters.hop.views import (
    ATOMS,
    BUILT,
    CLASS,
    DIGEST,
    FILLED,
    FIXED,
    MAKE,
    SAMPLED,
    STATE,
    Named,
    Parts,
    View,
    checksum,
    empty,
    look,
    name_of,
)

MAX_OBJECTS = 100_000
_ABSENT = object()


class Node(NamedTuple):
    """A ``View`` in a note. Its parts are plain values, or paths."""

    how: str
    label: Any
    parts: Parts
    identity: Any


Note = dict[str, Node]
Living = dict[str, tuple[Any, View]]


class Ref(str):
    """The path of another object in the note."""


class Remote(dict[str, Node]):
    """The note of another process. ``View.put`` gets the pair of start and goal for it."""


def walk(roots: dict[str, Any]) -> tuple[Note, Living]:
    """Return the note, and the living objects with their views. Raises Doubt."""
    note: Note = {}
    living: Living = {}
    paths: dict[int, Ref] = {}
    queue: deque[tuple[str, Any]] = deque([("", roots)])

    def part(path: str, key: Any, value: Any) -> Any:
        if type(value) in ATOMS or type(value) is Remote:
            return value
        if key == DIGEST:  # some items of a long container
            return checksum([node[:3] for node in walk({str(at): item for at, item in enumerate(value)})[0].values()])
        if id(value) not in paths:
            if name := name_of(value):
                return name
            paths[id(value)] = Ref(f"{path}[{key[0]!r}]" if type(key) is tuple else f"{path}.{key}")
            queue.append((paths[id(value)], value))
        return paths[id(value)]

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # since Python 3.12, for the state of itertools' objects
        while queue:
            path, value = queue.popleft()
            if len(note) > MAX_OBJECTS:
                raise Doubt(f"the program holds more than {MAX_OBJECTS} objects")
            try:
                view = look(value) if path else View(FIXED, "", value)
            except Doubt as doubt:
                raise Doubt(f"{readable(path)}: {doubt}") from None
            living[path] = value, view
            parts = {key: part(path, key, item) for key, item in view.parts.items()}
            note[path] = Node(view.how, view.label, parts, (type(value).__name__, view.address or id(value)))
    return note, living


def readable(path: str) -> str:
    return path.rpartition("<globals>.")[2].lstrip(".0123456789:")[-120:]


def entries(note: Note, prefix: str = "") -> Iterator[tuple[str, Node]]:
    """Yield the objects of a note and of the notes in it."""
    for path, node in note.items():
        yield prefix + path, node
        for key, item in node.parts.items() if node.how == FIXED else ():
            if type(item) is Remote:
                yield from entries(item, f"{prefix}{path}.{key}")


def fixed_labels(note: Note) -> dict[str, str]:
    """Return the labels of the objects that a hop cannot make, by path."""
    return {path: repr(node.label) for path, node in entries(note) if not _can_be_made(node)}


def first_difference(now: Note, then: Note) -> str:
    """Name an object that a hop cannot make and that only one of the notes has. Empty if there is none."""
    mine, theirs = fixed_labels(now), fixed_labels(then)
    for has, lacks, word in ((mine, theirs, "is new"), (theirs, mine, "is missing")):
        more = Counter(has.values()) - Counter(lacks.values())
        for path, label in has.items():
            if more[label] and lacks.get(path) != label:
                return f"{readable(path)} {'has changed' if path in lacks else word} ({label:.80})"
    return ""


def digests(note: Note) -> dict[str, int]:
    """Return the samples of what is too large to be noted, by path."""
    return {path: node.parts[DIGEST] for path, node in entries(note) if node.how == SAMPLED}


def _can_be_made(node: Node) -> bool:
    return node.how == FILLED or MAKE in node.parts


def pack(note: Note) -> str:
    return base64.b64encode(zlib.compress(pickle.dumps(note), 1)).decode()


def unpack(text: str) -> Note:
    note: Note = pickle.loads(zlib.decompress(base64.b64decode(text)))
    return note


def same(a: Any, b: Any) -> bool:
    """Return whether two parts are the same object, or equal plain values. NaN equals NaN."""
    if a is b or type(a) is not type(b) or (type(a) not in ATOMS and type(a) is not Ref):
        return a is b
    return bool(a == b) or ((not isinstance(a, tuple) or len(a) == len(b)) and repr(a) == repr(b))


def _twins(start: Note, goal: Note) -> dict[str, str]:
    """Return for the objects of ``goal`` the path in ``start`` of the one that is reused."""
    free = {node.identity: path for path, node in reversed(start.items())}
    twins = {"": ""}
    for root in goal[""].parts.values():  # nothing could put another object in its place
        if type(root) is Ref and root in start and start[root][:2] == goal[root][:2]:
            twins[root] = root
            free.pop(start[root].identity, None)
    for path, node in goal.items():
        twin = path if path in start and start[path].identity == node.identity else free.get(node.identity)
        if path not in twins and twin and start[twin][:2] == node[:2] and free.pop(node.identity, None):
            twins[path] = twin
    taken = set(twins.values())
    for path, node in goal.items():
        is_free = path not in twins and path in start and path not in taken
        if is_free and node.how in (FIXED, SAMPLED) and start[path][:2] == node[:2]:
            twins[path] = path
    return twins


def write(start: Note, goal: Note, living: Living, is_clock: Callable[[Any], bool]) -> None:
    """Bring the living objects from one note to the other. Values for which ``is_clock`` holds are kept. Raises Doubt.
    The caller must walk again and ``check``."""
    twins = _twins(start, goal)
    done: dict[str, Any] = {}

    def restore(path: str) -> Any:
        if path in done:
            return done[path]
        wanted, twin = goal[path], twins.get(path)
        if twin in living and living[twin][1][:2] == wanted[:2]:
            before, (value, view) = start[twin].parts, living[twin]
        elif not _can_be_made(wanted):
            raise Doubt(f"{readable(path)} cannot be made")
        else:
            before, value = {}, None
            if wanted.how == FILLED:
                value = empty(resolve(wanted.parts[CLASS]), wanted.label)
            view = look(value) if wanted.how == FILLED else View(wanted.how, None, {})
        if MAKE not in wanted.parts or (wanted.how == SAMPLED and view.parts):
            done[path] = value
            if wanted.how == SAMPLED:
                return value
        if MAKE in wanted.parts and not all(
            same(before.get(k), v) for k, v in wanted.parts.items() if type(v) is not Ref
        ):
            before = {}  # a size and its bytes belong together, so none of them is left as it is
        parts = {key: merged(before.get(key, _ABSENT), item, view, key) for key, item in wanted.parts.items()}
        if wanted.how in (FIXED, FILLED):  # what only this process has
            parts |= {k: v for k, v in view.parts.items() if k not in before and k not in parts and _is_name(k)}
        changed = {k for k in parts.keys() | view.parts.keys() if not same(parts.get(k, ...), view.parts.get(k, ...))}
        # An iterator may have shown a copy of what it holds, so a change of that has not reached it.
        if MAKE in parts and (changed - {STATE} or (changed and view.put is None) or isinstance(value, Iterator)):
            value = parts[MAKE](*(item for key, item in parts.items() if type(key) is int))
            view, changed = look(value), {STATE}
        is_reordered = wanted.how == FILLED and list(parts) != list(view.parts)
        is_copy = wanted.how == BUILT and type(wanted.parts[STATE]) is Ref  # which may have been changed in place
        if view.put is not None and (changed or is_reordered or is_copy):
            view.put(parts)
        return done.setdefault(path, value)

    def merged(before: Any, item: Any, view: View, key: Any) -> Any:
        if type(item) is Remote:
            return before, item
        if type(item) is not Ref and key in view.parts and (same(before, item) or is_clock(view.parts[key])):
            return view.parts[key]
        return resolve(item)

    def resolve(item: Any) -> Any:
        return restore(item) if type(item) is Ref else item.find() if type(item) is Named else item

    try:
        restore("")
    finally:
        done.clear()  # the functions above refer to each other, so they would keep it


def _is_name(key: Any) -> bool:
    return type(key) is tuple or (type(key) is str and not key.startswith("<"))


def check(now: Note, start: Note, goal: Note, is_left: Callable[[str, Any], bool]) -> None:
    """Raise Doubt unless ``now`` has all values that changed from ``start`` to ``goal``. ``is_left`` gets the path and
    the present value of one that it lacks, and says whether that may be so."""
    have, before = dict(entries(now)), dict(entries(start))
    for path, node in entries(goal):
        old, mine = (notes[path].parts if path in notes else {} for notes in (before, have))
        for key, item in node.parts.items():
            if type(item) is Remote or key == DIGEST or same(old.get(key, _ABSENT), item):
                continue
            if not same(present := mine.get(key, _ABSENT), item) and not is_left(path, present):
                raise Doubt(f"{readable(f'{path}.{key}')} is not as it was")
