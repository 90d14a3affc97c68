"""Compare the graphs of two walks, part by part from their scopes on."""

from collections import deque
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from lmres.adapters.variables import nodes
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.names import is_walked
from lmres.adapters.variables.nodes import BESIDE, IMMUTABLE, Graph, GraphNode, Kind, Part, PartKey, is_node, same
from lmres.adapters.variables.opaque import is_opaque
from lmres.adapters.variables.scopes import OF_ANYONE, is_own_module
from lmres.adapters.variables.tensors import Described, ValueSource
from lmres.adapters.variables.values import SHARED
from lmres.adapters.variables.views import REFERENCE

_WITH_PARTS = (Kind.OBJECT, Kind.TUPLE, Kind.SCOPE, Kind.GENERATOR, Kind.ITERATOR)
_SHOWN = 80


class VariableDifference(NamedTuple):
    """A place that does not hold what it held when it was captured.

    Attributes:
        then: What it held: a plain value, or the description of an object.
        now: What it holds.
        first: What it held at the end of the earlier set-up.
        is_settled: The loop had not changed it.
        is_own: The program holds it, not a library.
        is_lost_object: The loop had put an object or a function here, and nothing of its kind is here now.
    """

    path: str
    then: Any
    now: Any
    first: Any = MISSING
    is_settled: bool = True
    is_own: bool = True
    is_lost_object: bool = False

    def __str__(self) -> str:
        if self.now is MISSING and not self.is_settled:
            return f"{self.path} ({_short(self.then)}) could not be restored"
        return f"{self.path} was {_short(self.then)}, is {_short(self.now)}"


class Description(str):
    """Stands for an object in a message."""

    def __repr__(self) -> str:
        return self


def pairs(then: Graph, now: Graph) -> dict[int, int]:
    """Return for the nodes of one graph those of the other that are of the same class and in the same place."""
    found = {0: 0}
    taken = {0}
    scopes = then[0].parts()
    others = now[0].parts()
    for is_beside in (False, True):
        waiting: deque[tuple[Part, Part]] = deque(
            (part, others.get(name)) for name, part in scopes.items() if (name[0] == BESIDE) is is_beside
        )
        while waiting:
            a, b = waiting.popleft()
            if not (is_node(a) and is_node(b)) or a[0] in found or then[a[0]].label != now[b[0]].label:
                continue
            if b[0] not in taken or then[a[0]].kind in IMMUTABLE:
                found[a[0]] = b[0]
                taken.add(b[0])
                if not then[a[0]].is_plain:
                    theirs = now[b[0]].parts()
                    mine = then[a[0]].parts()
                    waiting += [(part, theirs.get(place)) for place, part in mine.items() if is_node(part)]
    return found


def first_of(graph: Graph, part: list[int], first: Graph, was: Part) -> GraphNode | None:
    """Return the node that the object in this part had in the baseline. ``was``: what the baseline has in its place."""
    node = graph[part[0]]
    if node.kind in IMMUTABLE:
        index = was[0] if is_node(was) else None
    else:
        index = node.first
    if index is not None and index < len(first) and first[index].label == node.label:
        return first[index]
    return None


def is_unchanged(graph: Graph, part: Part, first: Graph, was: Part) -> bool:
    """Return whether a place has the same value or object as in the baseline. The object's parts may have changed."""
    if not (is_node(part) and is_node(was)):
        return same(part, was)
    node = graph[part[0]]
    old = first[was[0]]
    if node.kind not in IMMUTABLE:
        return bool(node.first == was[0])
    has_same_data = node.kind is Kind.SCOPE or same(node.data, old.data)
    return node.label == old.label and len(node.items) == len(old.items) and has_same_data


def unassigned(node: GraphNode, first: GraphNode | None) -> dict[PartKey, Part]:
    """Return the parts of the baseline's node, without the variables that a running loop assigns."""
    found = first.parts() if first is not None else {}
    if node.kind is Kind.SCOPE:
        return {k: v for k, v in found.items() if k not in (node.data or ())}
    return found


class _Visit(NamedTuple):
    """One place to compare, with its part in each graph. ``was``: as ``began``, unless a running loop assigns it."""

    path: str
    then: Part
    now: Part
    was: Part
    began: Part
    is_own: bool


def differences(
    then: Graph,
    first: Graph,
    now: Graph,
    left: Collection[int] = (),
    lost: Collection[int] = (),
    unseen: list[str] | None = None,
) -> Iterator[VariableDifference]:
    """Yield what is not in the graph ``now`` as it was in the captured one, ``then``, whose baseline is ``first``.

    Args:
        left: The nodes of ``then`` that are not compared.
        lost: Those that are known to differ.
        unseen: Gets the objects that the loop has made, and that cannot be compared.
    """
    here = now[0].parts()
    before = first[0].parts() if first else {}
    waiting = deque[_Visit]()
    for name, part in then[0].parts().items():
        if name[0] != BESIDE and name in here:
            path = nodes.path_of("", then[0], name)
            is_own = is_own_module(name.partition(":")[0])
            waiting.append(_Visit(path, part, here[name], before.get(name, MISSING), MISSING, is_own))
    seen = set(left)
    while waiting:
        path, a, b, was, began, is_own = waiting.popleft()
        if not is_node(a):
            if not same(a, b):
                yield VariableDifference(path, a, _shown(now, b), _shown(first, began), same(a, was), is_own)
            continue
        if a[0] in seen:
            continue
        node = then[a[0]]
        other = now[b[0]] if is_node(b) else None
        if unseen is not None and node.first is None and is_opaque(node) and node.label != "numpy:memmap":
            unseen.append(f"{path} ({_shown(then, a)}) cannot be seen into")
        if node.kind is Kind.INERT:
            continue
        # The target of a weak reference may be gone in either process.
        if other is not None and (node.label == REFERENCE or (node.is_plain and _is_equal(node, other))):
            continue
        old = first_of(then, a, first, was)
        if other is None or not _is_alike(node, other):
            is_as_made = old is None or node.kind is Kind.OBJECT or _is_alike(node, old)
            is_settled = is_as_made and is_unchanged(then, a, first, was)
            is_lost = node.kind is Kind.OBJECT and node.first is None and is_walked(node.label.partition(":")[0])
            is_lost = is_lost and (other is None or other.label != node.label)
            shown = _shown(then, a), _shown(now, b), _shown(first, began)
            yield VariableDifference(path, *shown, is_settled, is_own, is_lost)
            continue
        seen.add(a[0])
        module = node.label.partition(":")[0] if ":" in node.label else ""
        is_own = is_own if module in OF_ANYONE else is_own_module(module)
        if a[0] in lost or _is_lost(node, old, other):
            yield VariableDifference(path, _shown(then, a), MISSING, is_settled=False)
        elif node.kind in _WITH_PARTS:
            theirs = _parts(now, other)
            olds = unassigned(node, old)
            firsts = old.parts() if old is not None else {}
            for at, part in _parts(then, node).items():
                if is_node(part) or not same(part, theirs.get(at, MISSING)):
                    b, was, began = (parts.get(at, MISSING) for parts in (theirs, olds, firsts))
                    waiting.append(_Visit(nodes.path_of(path, node, at), part, b, was, began, is_own))
            if (count := len(theirs) - len(other.names)) > len(node.items) and node.kind is not Kind.SCOPE:
                is_settled = old is not None and len(old.items) == len(node.items)
                yield VariableDifference(f"the length of {path}", len(node.items), count, MISSING, is_settled, is_own)


def _is_equal(record: GraphNode, now: GraphNode) -> bool:
    has_same_types = list(map(type, record.items)) == list(map(type, now.items))
    return has_same_types and (record.label, record.keys, record.items) == (now.label, now.keys, now.items)


def _is_lost(then: GraphNode, first: GraphNode | None, now: GraphNode) -> bool:
    """Return whether an object that was not walked had changed, so that nothing could be written into it."""
    if then.kind is Kind.LONG:
        return now.kind is not Kind.LONG and (first is None or then.data != first.data)
    has_changed = first is not None and first.data != then.data != now.data
    return then.kind is Kind.HIDDEN or (then.kind is Kind.UNKNOWN and has_changed)


def _parts(graph: Graph, node: GraphNode) -> dict[Any, Part]:
    """Return the parts without the inert items of a list, which may be missing now."""
    if node.keys is not None or node.kind is not Kind.OBJECT or not node.items:
        return node.parts()
    if node.label == "builtins:set":
        objects = sum(is_node(each) and graph[each[0]].kind is not Kind.INERT for each in node.items)
        return {(each,): each for each in node.items if not is_node(each)} | ({"objects": objects} if objects else {})
    items = (each for each in node.items if not is_node(each) or graph[each[0]].kind is not Kind.INERT)
    return dict(zip(node.names, node.values, strict=True)) | dict(enumerate(items))


def _is_alike(then: GraphNode, now: GraphNode) -> bool:
    """Return whether two nodes are equal, apart from their parts."""
    if then.kind is Kind.GENERATOR and not then.label:  # it has ended
        return now.kind is Kind.GENERATOR and not now.label
    if then.label != now.label:
        return False
    if Kind.LONG in (then.kind, now.kind):  # one that has changed is walked in both graphs
        return then.kind is not now.kind or then.data == now.data
    if then.kind is not now.kind:
        return False
    if then.kind in (Kind.TENSOR, Kind.ARRAY):
        a = Described(*then.data)
        b = Described(*now.data)
        is_other_constant = a.holds == b.holds == ValueSource.CONSTANT and a.where != b.where
        return a.holds == ValueSource.KEPT or (a.shape == b.shape and a.dtype == b.dtype and not is_other_constant)
    if then.kind is Kind.FILE:
        return "r" not in then.data[1] or same(then.data[3], now.data[3])
    is_compared = then.kind in (Kind.VALUE, Kind.STATE, Kind.GENERATOR)  # the loaders report for themselves
    return not is_compared or then.label == SHARED or same(then.data, now.data)


def _shown(graph: Graph, part: Part) -> object:
    if not is_node(part):
        return part
    node = graph[part[0]]
    if node.kind is Kind.VALUE and isinstance(node.data, str):
        return node.data
    if node.kind in (Kind.TENSOR, Kind.ARRAY):
        described = Described(*node.data)
        if described.holds == ValueSource.CONSTANT:
            sample = f" with hash {described.where:016x}"[:-10]
        else:
            sample = ""
        return Description(f"{'a tensor' if node.kind is Kind.TENSOR else 'an array'} {list(described.shape)}{sample}")
    if node.label == "range":
        return Description(f"a range up to {node.data[1]}")
    return Description(f"a {node.label.rpartition(':')[2] or 'generator'}")


def _short(value: object) -> str:
    text = repr(value)
    if len(text) <= _SHOWN:
        return text
    return text[: _SHOWN - 3] + "..."
