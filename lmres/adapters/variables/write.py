"""Write a captured graph into the objects of a new process.

Three graphs decide: the captured one, the baseline of that process (``first``), and the baseline of this one
(``fresh``).

1. An object that the set-up has made is changed in place. The two baselines show which object is which.
2. A part that the loop has never changed stays as the new set-up has made it. That is how new settings take effect.
3. What the loop has made is written into the object that is in its place now, or is made anew without a constructor.
   Lists, dictionaries and tensors are made anew, since those in their place may be rows of a data set. Only those that
   a round of this process has given to a model are filled in place.
4. An iterator of Python is made anew. A generator is run to its ``yield`` and then gets its variables.
5. What cannot be written is left as it is. ``compare`` finds it afterwards.
"""

import contextlib
import copy
import enum
import functools
import inspect
import types
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from lmres.adapters.capture.restore import OUT_OF_MEMORY
from lmres.adapters.capture.tensors import DTYPES
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.variables import compare, frames, itertools_state, names, values, views
from lmres.adapters.variables.baseline import digest_of_array, digest_of_tensor, objects_in
from lmres.adapters.variables.bytecode import flow_of
from lmres.adapters.variables.counted import bare
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import ATOMS, BESIDE, IMMUTABLE, Graph, GraphNode, Kind, Part, decode, is_node, same
from lmres.adapters.variables.opaque import hides
from lmres.adapters.variables.scopes import Scope, is_own_module
from lmres.adapters.variables.tensors import Described, ValueSource
from lmres.adapters.variables.walk import Walk
from lmres.adapters.variables.write_tensors import TensorWriter, file_at
from lmres.errors import LmresError
from lmres.system.torch_names import describe

MAX_YIELDS = 8
"""So often a generator is asked, until it waits at the captured ``yield``."""
MAX_ROUNDS = 4
"""Moving an iterator runs code that may change what was written. So all is written until nothing has to be moved."""
_BUILT_BY_PROGRAM = (torch.nn.Module, torch.optim.Optimizer, DataLoader)
_EAGER = (":product", ":permutations", ":combinations", "_with_replacement")
"""These iterators read their arguments when they are made."""
Place = Callable[[str, object], Any]


class TooShort(LmresError):
    """The program's outermost loop now ends before the captured round."""


@dataclass(kw_only=True)
class WriteRules:
    """What differs between the two processes, and so how a graph is written.

    Attributes:
        renames: Names of files and folders, each with the new one.
        replaced: Changed settings as (then, now). Inner functions keep the new value too.
        process_ids: The values that identify the two processes, such as their restart counts, as (then, now).
        overrules: Whether an unchanged value is written all the same, given its name, then and now.
        own: The nodes in whose place this process keeps what it has.
        in_place: By id, the objects that a round of this process has given to a model. They are filled in place.
        has_new_length: The outermost loop ends where this process would end it.
        is_at_forward: The program has already passed tensors to a forward.
        makes_objects: Objects of libraries are made also where none like them stands, although they may lack parts.
        is_switched_off: A new setting may be why a place is empty.
        is_same_start: No new setting is known, so an empty place is one that the first round fills.
        move_pass: Moves a data loader (``program.loaders``). It returns the iterator, and whether it had to move.
    """

    renames: Mapping[str, str] = field(default_factory=dict)
    replaced: Collection[tuple[object, object]] = ()
    process_ids: Collection[tuple[object, object]] = ()
    overrules: Callable[[Any, Any, Any], bool] = lambda name, then, now: False
    own: Collection[int] = ()
    in_place: Mapping[int, object] = field(default_factory=dict)
    has_new_length: bool = False
    is_at_forward: bool = False
    makes_objects: bool = True
    is_switched_off: bool = False
    is_same_start: bool = False
    move_pass: Callable[[GraphNode, Any, Place], tuple[Any, bool]] = lambda node, live, place: (live, False)


class _Depth(enum.IntEnum):
    """How much a write changes."""

    PLAIN = 0  # only plain variables
    OBJECTS = 1  # also objects and tensors, but no iterator, data set or random generator
    ALL = 2


class _Was(NamedTuple):
    """What one place held in the two baselines."""

    first: Part = MISSING
    fresh: Part = MISSING


class _Nodes(NamedTuple):
    """The nodes of one object in the two baselines. None where the set-up has not made it."""

    first: GraphNode | None = None
    fresh: GraphNode | None = None


_NEW = _Was()


class _SetUps:
    """The baselines of both processes. They show which object is which, and what a new setting has changed."""

    def __init__(self, graph: Graph, rules: WriteRules, first: Graph | None, fresh: Walk | None) -> None:
        self._graph = graph
        self._rules = rules
        self.first = first or []
        self.fresh = list(fresh.graph) if fresh is not None else []
        self.objects = fresh.objects if fresh is not None else []
        """The object of each node of ``fresh``."""
        self.ids = set(map(id, self.objects))
        self._pairs = compare.pairs(first, fresh.graph) if first and fresh is not None else {}
        self.reserved = {id(self.objects[twin]) for twin in map(self.twin_of, graph) if twin is not None}
        """The ids of the objects that have a captured node of their own."""
        self._is_aligned = False

    @functools.cached_property
    def dataset_items(self) -> set[int]:
        """The ids of the objects in long containers that were not captured. A batch may consist of such objects, and
        writing the captured batch into them would change the dataset."""
        twins = (self.twin_of(node) for node in self._graph if node.kind is Kind.LONG)
        return {id(each) for twin in twins if twin is not None for each in objects_in(self.objects[twin])}

    def align_at_first_forward(self) -> None:
        """Remove the differences between the baselines that exist only because they were taken at different moments.

        The earlier one may be from the first forward, while ours is from before the loop. So a counter that is 1 there
        and 0 here would look like a new setting whenever a snapshot has 1 too.
        """
        for index, twin in self._pairs.items():
            first = self.first[index]
            fresh = self.fresh[twin]
            if not index or first.kind not in (Kind.OBJECT, Kind.SCOPE) or first.kind is not fresh.kind:
                continue
            if first.values == fresh.values and first.items == fresh.items:
                continue
            ours = fresh.parts()
            differing = {
                place: part
                for place, part in first.parts().items()
                if not is_node(part) and not same(part, ours.get(place, part))
            }
            if not differing:
                continue
            holder = self.objects[twin]
            if first.kind is Kind.SCOPE:
                live = holder.variables()
            else:
                live = views.look(holder).parts()
            fresh = copy.copy(fresh)
            self.fresh[twin] = fresh
            for place, part in differing.items():
                if _is_same(part, live.get(place, MISSING)):
                    fresh.set_parts([place], part)
        self._is_aligned = True

    def twin_of(self, node: GraphNode) -> int | None:
        """Return the node of ``fresh`` that stands for this captured one, if both set-ups have made it."""
        if node.first is None:
            return None
        return self._pairs.get(node.first)

    def is_setting(self, name: object, part: Part, live: object, was: _Was) -> bool:
        """Return whether the loop has not changed this place, and the new set-up has put something else there."""
        if not compare.is_unchanged(self._graph, part, self.first, was.first):
            return False
        is_first_number = self._rules.is_same_start and type(part) in (int, float)
        if live is None and (is_first_number or (is_node(part) and self._is_of_first_round(self._graph[part[0]]))):
            return False
        # Without a warm-up iteration, the baselines cannot be aligned. The command is the same, so an integer that
        # still has an initial value here is a counter that the first iteration advances.
        is_initial = type(part) is type(live) is int and live in (0, -1) and (part, live) not in self._rules.process_ids
        if is_initial and self._rules.is_same_start and not self._is_aligned:
            return False
        if not is_node(was.fresh):
            is_untouched = same(was.fresh, live)
        else:
            is_untouched = self.objects[was.fresh[0]] is live
            if is_node(part):
                then = self._graph[part[0]]
                now = self.fresh[was.fresh[0]]
                is_other_value = then.kind is Kind.VALUE and not same(then.data, now.data)
                is_other_class = then.label != now.label and then.kind is not Kind.GENERATOR
                return is_untouched and (is_other_value or is_other_class)
        return is_untouched and not same(part, was.fresh) and not self._rules.overrules(name, part, live)

    def has_new_size(self, node: GraphNode, was: _Nodes) -> bool:
        """Return whether a container has other keys or another length because of a new setting."""
        if was.first is None or was.fresh is None or Kind.LONG in (was.first.kind, was.fresh.kind):
            return False
        if was.fresh.kind is not was.first.kind:  # the loop has replaced it before its first forward
            return False
        is_other = list(node.places()) == list(was.first.places()) != list(was.fresh.places())
        return is_other and bool(was.fresh.items or not self._is_of_first_round(node))

    def lacks(self, node: GraphNode, live: Any) -> bool:
        """Return whether the set-up has not made this constant. Then the first round had, such as a row in a shuffle
        buffer, and what stands in its place now may be another one."""
        if live is MISSING or id(live) in self.ids:
            return live is MISSING
        digest = digest_of_tensor if node.kind is Kind.TENSOR else digest_of_array
        return bool(digest(live) != Described(*node.data).where)

    def _is_of_first_round(self, node: GraphNode) -> bool:
        """Return whether the loop has made this for a place that is empty now. The earlier baseline is from the first
        forward, so it has the buffers, numbers and generators that the first round makes before that."""
        held = (node, *(self._graph[each[0]] for each in node.items if is_node(each)))
        tensors = [each.data[0] for each in held if each.kind in (Kind.TENSOR, Kind.ARRAY)]
        has_numbers = node.kind is Kind.STATE or any(type(each) in (int, float) for each in node.items)
        if self._rules.is_same_start and (tensors or has_numbers):
            return True
        is_reserved = bool(node.items) and all(each is None for each in node.items)
        return (ValueSource.STORED in tensors or is_reserved) and not self._rules.is_switched_off


class GraphWriter:
    """Writes one captured graph into this process, as often as asked. It holds all objects of the set-up.

    ``first``, ``fresh``: the baselines of the earlier process and of this one. Without them, all parts are written.
    """

    def __init__(
        self,
        graph: Graph,
        tensors: TensorWriter,
        rules: WriteRules,
        first: Graph | None = None,
        fresh: Walk | None = None,
    ) -> None:
        self._graph = graph
        self._tensors = tensors
        self._rules = rules
        self._set_ups = _SetUps(graph, rules, first, fresh)
        self._libraries = names.libraries_of(node.label for node in self._set_ups.fresh if node.data != views.NAMED)
        # By node, the objects that earlier writes have made or found.
        self._built: dict[int, Any] = {}
        self._of_models: dict[int, object] = {}
        # The rest describes the present or the last write.
        self._depth = _Depth.PLAIN
        self._round = 0
        self.problems: list[str] = []
        self.lost: set[int] = set()
        """The nodes of constants that have other values now. A walk does not show that."""
        self._placed: dict[int, object] = {}
        self._taken: set[int] = set()
        self._waiting: deque[Callable[[], None]] = deque()
        self._builds = False  # models, optimizers and loaders may be made
        self._has_moved = False  # an iterator has run code of the program
        self._is_outermost = False  # the next loop gets the length that it has in this process

    def write_early(self, roots: Mapping[str, object], *, is_deep: bool = True) -> dict[str, Any]:
        """Write what the head of a loop may look at, but no iterator, data set or random generator, and build nothing
        that the program may be about to build. Without ``is_deep`` only plain variables are written."""
        self._depth = _Depth.OBJECTS if is_deep else _Depth.PLAIN
        return self._write(roots)

    def write(self, roots: Mapping[str, object]) -> dict[str, Any]:
        """Write everything. Return for each root what is in its place now. Raises TooShort."""
        self._depth = _Depth.ALL
        for self._round in range(MAX_ROUNDS):
            found = self._write(roots)
            if not self._has_moved and self._round:
                break
            roots = {**roots, **{k: v for k, v in found.items() if k[0] != BESIDE and v is not MISSING}}
        return found

    def write_states(self, roots: Mapping[str, object], states: Mapping[Any, torch.Tensor]) -> None:
        """Write once more if variables hold tensors of the optimizers' states, as ``state_dict()`` gives them. These
        exist only after the restore. ``states``: the tensors by their ``where``."""
        tensors = ((at, Described(*node.data)) for at, node in enumerate(self._graph) if node.kind is Kind.TENSOR)
        kept = {at: tuple(each.where) for at, each in tensors if each.holds == ValueSource.KEPT and each.where}
        if found := {at: states[where] for at, where in kept.items() if where in states}:
            self._of_models |= found
            self._write(roots)

    def note_first_forward(self) -> None:
        """Call it when a warm-up iteration reaches the program's first forward."""
        self._set_ups.align_at_first_forward()

    def has_taken(self, thing: object) -> bool:
        """Return whether the last write has used this object for a captured one."""
        return id(thing) in self._taken

    def make(self, part: Part) -> Any:
        """Return a new object for this part."""
        self._placed = {}
        self._depth = max(self._depth, _Depth.OBJECTS)
        return self._whole(part, MISSING)

    def _write(self, roots: Mapping[str, object]) -> dict[str, Any]:
        self._placed = {}
        self._taken = set()
        self._has_moved = False
        self.problems = []
        self.lost = set()
        names.forget_classes()
        first, fresh = (graph[0].parts() if graph else {} for graph in (self._set_ups.first, self._set_ups.fresh))
        found = {}
        self._is_outermost = self._rules.has_new_length
        for is_beside in (False, True):
            self._builds = self._depth is _Depth.ALL and not is_beside
            for name, part in self._graph[0].parts().items():
                if (name[0] == BESIDE) is is_beside and (name in roots or is_beside):
                    was = _Was(first.get(name, MISSING), fresh.get(name, MISSING))
                    found[name] = self._place(part, roots.get(name, MISSING), was)
            self._drain()
        return found

    def _drain(self) -> None:
        while self._waiting:
            self._tried(self._waiting.popleft())

    def _tried(self, work: Callable[[], object]) -> object:
        try:
            return work()
        except (TooShort, *OUT_OF_MEMORY):
            raise
        except Exception as error:  # code of the program, or a graph that does not fit it
            pass_on(error)
            self.problems.append(f"{describe(error):.200}")
            return MISSING

    # -- one part ------------------------------------------------------------------------------------------------------

    def _merged(self, name: object, part: Part, live: object, was: _Was, *, is_member: bool = False) -> object:
        """Return what must stand in a place that has ``live`` now; ``MISSING`` if that cannot be had."""
        if live is not MISSING and was.fresh is not MISSING and self._set_ups.is_setting(name, part, live, was):
            return live
        return self._place(part, live, was, is_member=is_member)

    def _place(self, part: Part, live: object, was: _Was = _NEW, *, is_member: bool = False) -> object:
        """Return the object for a part, or ``MISSING``. ``is_member``: it is a parameter or buffer of a module."""
        if not is_node(part):
            return self._renamed(part) if type(part) is str else part
        index = part[0]
        node = self._graph[part[0]]
        live = bare(live)
        if index in self._rules.own or (self._depth is _Depth.PLAIN and node.kind not in IMMUTABLE):
            return live
        if node.is_record and not self._rules.renames and id(live) not in self._rules.in_place:
            return self._record(index, node)
        set_ups = self._set_ups
        first = compare.first_of(self._graph, part, set_ups.first, was.first)
        if node.kind in IMMUTABLE:
            fresh = set_ups.fresh[was.fresh[0]] if is_node(was.fresh) else None
            return self._tried(lambda: self._immutable(node, live, _Nodes(first, fresh)))
        if node.kind is Kind.TENSOR and node.data[0] == ValueSource.KEPT:
            return self._of_model(index, node, live, first, is_member=is_member)
        if index not in self._placed:
            twin = None if first is None else self._twin(node, first, live, was)
            if twin is None:
                if node.kind is Kind.OBJECT and id(live) in set_ups.dataset_items:
                    live = MISSING
                is_free = id(live) not in self._taken and id(live) not in set_ups.reserved
                target = live if is_free else MISSING
                like = live
                nodes = _Nodes()
            else:
                target = set_ups.objects[twin]
                like = target
                nodes = _Nodes(first, set_ups.fresh[twin])
            made = self._tried(lambda: self._mutable(index, target, like, nodes, is_member))
            if made is MISSING:
                return MISSING
            self._placed[index] = made
            self._taken.add(id(made))
        return self._placed[index]

    def _record(self, index: int, node: GraphNode) -> object:
        """Return a plain list or dictionary of atoms, by a short way: a log may have very many."""
        if index not in self._placed:
            made = self._built.setdefault(index, [] if node.keys is None else {})
            self._placed[index] = made
            made.clear()
            if node.keys is None:
                made.extend(node.items)
            else:
                made.update(zip(node.keys, node.items, strict=True))
            self._taken.add(id(made))
        return self._placed[index]

    def _twin(self, node: GraphNode, first: GraphNode, live: object, was: _Was) -> int | None:
        """Return the node of this process's set-up whose object gets the captured node, or None."""
        twin = self._set_ups.twin_of(node)
        # The head of a loop may have made this object. The earlier baseline is from the first forward, so it has it.
        is_new_here = was.first == [node.first] and id(live) not in self._set_ups.ids
        if twin is None or (is_new_here and _view(live, node, looks=False) is not None):
            return None
        found = self._set_ups.objects[twin]
        if found is live or type(found) not in (dict, list) or node.kind is not Kind.OBJECT:
            return twin
        # A container in a new place may only have the address of one that the set-up had made and the program had
        # dropped. Here that one may still be in use.
        has_other_keys = bool(node.keys and first.keys) and set(node.places()).isdisjoint(first.places())
        if self._depth is _Depth.ALL and not has_other_keys:
            return twin
        return None

    def _renamed(self, text: str) -> str:
        for old, new in self._rules.renames.items():
            if old in text and new not in text:
                return text.replace(old, new)
        return text

    def _renamed_record(self, record: dict[Any, Any]) -> dict[Any, Any]:
        return {self._place(k, MISSING): self._place(v, MISSING) for k, v in record.items()}

    def _immutable(self, node: GraphNode, live: Any, was: _Nodes) -> object:
        if node.kind is Kind.SCOPE:
            self._waiting.append(lambda: self._fill_scope(node, live, was))
            return live
        view = _view(live, node)
        if node.kind is Kind.VALUE:
            if node.label in values.PATHS:
                data = self._renamed(node.data)
            else:
                data = node.data
            is_there = view and same(view.data, data)
            if is_there:
                return live
            return values.make_value(GraphNode(node.kind, node.label, data=data))
        if self._set_ups.has_new_size(node, was) and view:
            return live
        items = self._items(node, view, was)[1]
        if view and len(items) == len(view.items) and all(map(_is_same, items, view.items)):
            return live
        self._drain()  # a partial copies its keywords
        is_complete = len(items) == len(node.items) or node.label in (views.REFERENCE, views.FINISHED)
        if is_complete:
            return views.joined(node, items, live)
        return MISSING

    def _mutable(self, index: int, live: object, like: object, was: _Nodes, is_member: bool) -> object:
        """Write an object that can change. ``live``: the one that may be changed. ``like``: one whose parts may be."""
        node = self._graph[index]
        alike = live if _view(live, node, looks=False) is not None else MISSING
        match node.kind:
            case Kind.OBJECT:
                return self._object(index, alike, like, was)
            case Kind.TENSOR | Kind.ARRAY:
                return self._tensor(index, alike, like, was, is_member)
            case _ if self._depth is not _Depth.ALL:
                pass
            case Kind.STATE if values.is_table(node) and was.first is not None and was.first.data == node.data:
                pass  # the set-up has made it
            case Kind.STATE if not (self._round and node.label == values.SHARED):  # loader workers count on in it
                return values.with_state(node, alike)
            case Kind.FILE:
                return file_at(node, self._renamed(node.data[0]), live)
            case Kind.PASS:
                parts = node.parts()
                moved, has_moved = self._rules.move_pass(node, live, lambda name, now: self._whole(parts[name], now))
                self._has_moved |= has_moved
                return moved if self._builds or moved is live else MISSING
            case Kind.GENERATOR if not hides(self._graph, [index], self._rules.own):
                return self._generator(index, live, was)
            case Kind.ITERATOR if not hides(self._graph, [index], self._rules.own):
                return self._iterator(node, like)
        return alike

    def _whole(self, part: Part, live: object) -> Any:
        made = self._place(part, live)
        self._drain()
        return made

    # -- objects -------------------------------------------------------------------------------------------------------

    def _object(self, index: int, live: object, like: object, was: _Nodes) -> object:
        node = self._graph[index]
        is_ours = self._built.get(index) is live or id(live) in self._rules.in_place
        if was.first is None and type(live) in views.CONTAINERS and not is_ours:
            live = MISSING
        if live is not MISSING:
            like = live
        elif node.data == views.NAMED:
            live = like if _view(like, node) is not None else self._function(node)
            like = live
        elif self._rules.makes_objects or _view(like, node) is not None or not self._is_of_library(node):
            live = views.empty(node, like)
            self._built[index] = live
            if names.libraries_of([node.label]) & self._libraries:  # it holds functions of its base classes too
                self._libraries |= names.libraries_of(map(names.label_of, type(live).__mro__))
            if not self._builds and isinstance(live, _BUILT_BY_PROGRAM):
                return MISSING
        kind = type(live)
        is_iterable = hasattr(kind, "__iter__") or hasattr(kind, "__next__")
        is_data = is_iterable and not issubclass(kind, (*views.CONTAINERS, torch.nn.Module, type))
        if live is not MISSING and (self._depth is _Depth.ALL or not is_data):
            self._waiting.append(lambda: self._fill(node, live, like, was))
        return live

    def _is_of_library(self, node: GraphNode) -> bool:
        return not is_own_module(node.label.partition(":")[0]) and bool(names.libraries_of([node.label]))

    def _function(self, node: GraphNode) -> object:
        found = names.find_callable(node.label, self._libraries)
        code = node.parts().get(views.CODE)
        is_found = code is None or (type(found) is types.FunctionType and names.label_of_code(found) == code)
        if is_found:
            return found
        return names.new_closure(node.label, str(code), self._libraries)

    def _fill(self, node: GraphNode, target: object, like: object, was: _Nodes) -> None:
        view = _view(like, node)
        if view is not None and view.kind is Kind.STATE:  # formats 5 and 6 have the parts of Grain's iterators
            return
        self._fill_attributes(node, target, view, was, is_new=target is not like)
        if isinstance(target, views.CONTAINERS):
            keys, items = self._items(node, view, was)
            if items and type(items[0]) is values.Records:
                older = decode(items[0], list[dict[Any, Any]])
                items[:1] = map(self._renamed_record, older) if self._rules.renames else older
            is_set = isinstance(target, set)
            is_stale = False
            if any(map(is_node, node.items if is_set else node.keys or ())):
                self._drain()  # an object is hashed by its parts, which may have changed since it was put in
                has: Any = set.__contains__ if is_set else dict.__contains__
                is_stale = not all(has(target, each) for each in (items if is_set else keys or ()))
            if view is not None and target is like:
                old = [*(view.keys or ()), *view.items]
            else:
                old = None
            new = [*(keys or ()), *items]
            if is_stale or old is None or len(old) != len(new) or not all(map(_is_same, old, new)):
                views.set_items(target, keys, items)

    def _fill_attributes(
        self, node: GraphNode, target: object, view: GraphNode | None, was: _Nodes, *, is_new: bool = False
    ) -> None:
        if view is not None:
            here = dict(zip(view.names, view.values, strict=True))
        else:
            here = {}
        first = compare.unassigned(node, was.first)
        fresh = was.fresh.parts() if was.fresh is not None else {}
        is_inner = node.kind is Kind.SCOPE and was.first is None
        is_module = issubclass(type(target), torch.nn.Module)
        for name, part in zip(node.names, node.values, strict=True):
            live = here.get(name, MISSING)
            is_argument = is_inner and type(live) in ATOMS and name not in (node.data or ())
            if is_argument and (part, live) in self._rules.replaced:
                continue
            place = _Was(first.get(name, MISSING), fresh.get(name, MISSING))
            value = self._merged(name, part, live, place, is_member=is_module and name[0] in ".:")
            if value is not MISSING and name[0] != BESIDE and (is_new or not _is_same(value, live)):
                views.set_attribute(target, name, value)
        if node.kind is Kind.OBJECT and self._depth is _Depth.ALL and not is_new:
            for name in sorted(here.keys() - set(node.names), reverse=True):
                if name in first or (is_module and was.first is None and name[0] in views.MEMBERS):
                    views.set_attribute(target, name, MISSING)

    def _items(self, node: GraphNode, view: GraphNode | None, was: _Nodes) -> tuple[list[object] | None, list[Any]]:
        """Return the keys and the items that a container must have, without those that cannot be had."""
        is_of_loop = was.first is None or bool(node.items and not was.first.items)
        if is_of_loop and node.keys is None and not self._rules.renames and list not in map(type, node.items):
            return None, list(node.items)
        if view is not None:
            here = dict(zip(view.places(), view.items, strict=True))
        else:
            here = {}
        first, fresh = (each.parts() if each is not None else {} for each in was)
        keys_here = list(view.keys or ()) if view is not None else []
        found = {}
        for at, (place, part) in enumerate(zip(node.places(), node.items, strict=True)):
            live = here.get(place, MISSING)
            item = self._merged(place, part, live, _Was(first.get(place, MISSING), fresh.get(place, MISSING)))
            item = live if item is MISSING else item
            key_here = keys_here[at] if at < len(keys_here) else MISSING
            key = None if node.keys is None else self._place(node.keys[at], key_here)
            if key is not MISSING and item is not MISSING:
                found[place] = key, item
        if view is not None and self._set_ups.has_new_size(node, was) and not self._rules.overrules("", None, None):
            keys = view.keys or [None] * len(view.items)
            present = zip(view.places(), keys, view.items, strict=True)
            found = {place: found.get(place, (key, item)) for place, key, item in present}
        return None if node.keys is None else [key for key, _ in found.values()], [item for _, item in found.values()]

    # -- tensors -------------------------------------------------------------------------------------------------------

    def _of_model(
        self, index: int, node: GraphNode, live: object, first: GraphNode | None, *, is_member: bool
    ) -> object:
        """Return a tensor of a model. The model shows best which is which: a variable may be elsewhere in its list."""
        twin = self._set_ups.twin_of(node)
        if is_member:
            if isinstance(live, torch.Tensor):
                known = live
            else:
                known = self._of_models.get(index, MISSING)
            live = self._tensors.kept(node, known, may_build=self._builds and twin is None)
            if live is not MISSING:
                self._of_models[index] = live
        live = self._of_models.get(index, live if twin is None else self._set_ups.objects[twin])
        if not isinstance(live, torch.Tensor):
            return MISSING
        described = Described(*node.data)
        is_setting = False
        if first is not None and not described.is_parameter and described.dtype != Described(*first.data).dtype:
            live.data = live.data.to(DTYPES[described.dtype])  # the first forward has converted this buffer
        if first is not None and twin is not None and Described(*first.data).grad == described.grad:
            is_setting = described.grad != Described(*self._set_ups.fresh[twin].data).grad
        if described.is_parameter and live.is_leaf and live.requires_grad != bool(described.grad) and not is_setting:
            live.requires_grad_(bool(described.grad))
        return live

    def _tensor(self, index: int, live: Any, like: object, was: _Nodes, is_member: bool) -> object:
        node = self._graph[index]
        set_ups = self._set_ups
        described = Described(*node.data)
        is_old = was.first is not None and live is not MISSING
        is_constant = described.holds == ValueSource.CONSTANT
        if is_constant and node.first is not None and set_ups.first and set_ups.lacks(node, live):
            if (made := self._tensors.constant(set_ups.first[node.first])) is not MISSING or live is MISSING:
                return made
            self.lost.add(index)
        if is_constant or (described.holds == ValueSource.VIEW and is_old):
            return live
        rebinds = self._rules.is_at_forward and live is not MISSING and id(live) not in set_ups.ids
        if described.holds == ValueSource.VIEW:
            base = self._rules.in_place.get(id(getattr(live, "_base", None)), MISSING)
            made = self._tensors.view(node, self._place(node.items[0], base))
            if rebinds and made is not MISSING:
                live.data = made
                made = live
            return made
        keeps_shape = False
        if is_old and was.first is not None and was.fresh is not None and was.fresh.data is not None:
            keeps_shape = was.first.data[2] == described.shape != was.fresh.data[2]
        if node.kind is Kind.ARRAY:
            return self._tensors.array(node, live, in_place=is_old, keeps_shape=keeps_shape)
        is_built = id(live) in self._rules.in_place and not described.grad
        in_place = live is not MISSING and (is_old or is_member or described.is_parameter or is_built)
        target = live if in_place or rebinds or described.is_sharded else like
        # The operations of a subclass may need its attributes, which a new tensor gets only afterwards.
        with torch._C.DisableTorchFunctionSubclass() if described.subclass else contextlib.nullcontext():
            made = self._tensors.stored(
                index, node, target, in_place=in_place, keeps_shape=keeps_shape, rebinds=rebinds
            )
        if described.subclass:
            attributes = {name: self._place(part, MISSING) for name, part in zip(node.names, node.values, strict=True)}
            vars(made).update({name: value for name, value in attributes.items() if value is not MISSING})
        if described.is_parameter and made is not MISSING:
            made.requires_grad_(bool(described.grad))
        return made

    # -- frames and iterators ------------------------------------------------------------------------------------------

    def _fill_scope(self, node: GraphNode, scope: Scope, was: _Nodes, *, with_loops: bool = True) -> None:
        view = GraphNode(node.kind, "", list(found := scope.variables()), list(found.values()))
        self._fill_attributes(node, scope, view, was)
        frame = scope.frame
        if frame is None or not (self._depth is _Depth.ALL and with_loops and frames.has_known_layout()):
            return
        flow = flow_of(frame.f_code)
        assigned, unread = flow.variables(frame.f_lasti)
        for name, each in found.items():  # the first round's batch would need memory beside the captured one
            is_stale = name in assigned and name in unread and name not in node.names
            if is_stale and issubclass(type(each), torch.Tensor) and each.is_cuda:
                scope.assign(name, None)
        frames.release_overwritten(frame)
        slots = flow.iterators(frames.offset(frame))
        running = flow.instructions[flow.index(frame.f_lasti)].opname
        is_asked = node.kind is Kind.SCOPE and running in ("FOR_ITER", "SEND") and not frames.is_shown(frame)
        if len(slots) != len(node.items):
            return
        for slot, part in zip(slots[:-1] if is_asked else slots, node.items, strict=False):  # that one is in use
            live = frames.on_stack(frame, slot)
            if hasattr(type(live), "__next__") and hasattr(type(made := self._whole(part, live)), "__next__"):
                frames.put_on_stack(frame, slot, made)
            self._is_outermost &= node.kind is not Kind.SCOPE

    def _iterator(self, node: GraphNode, like: object) -> object:
        view = _view(like, node)
        arguments = self._items(node, view, _Nodes())[1]
        state = self._place(node.values[0], view.values[0] if view is not None else MISSING)
        if self._is_outermost and view is not None and type(arguments[0]) is type(view.items[0]) is range:
            rest = arguments[0]
            stop = view.items[0].stop
            if not range(rest.start - rest.step, stop, rest.step):
                raise TooShort(f"its loop was at {rest.start - rest.step}, but its range now stops at {stop}")
            arguments[0] = range(rest.start, stop, rest.step)
        if len(arguments) != len(node.items) or state is MISSING:
            return MISSING
        if node.label.endswith(_EAGER) and any(hasattr(type(each), "__next__") for each in arguments):
            return MISSING
        self._drain()  # an iterator of a list takes no place beyond its end
        made = views.ITERATORS[node.label](*arguments)
        if state is not None:
            itertools_state.set_state(made, state)
        return made

    def _generator(self, index: int, live: Any, was: _Nodes) -> object:
        node = self._graph[index]
        if node.data == views.ENDED:
            live = live if type(live) is types.GeneratorType else (_ for _ in ())
            live.close()
            return live
        is_alike = _view(live, node, looks=False) is not None
        is_usable = is_alike and (node.data or not views.yield_of(live))
        for generator in (live, None) if is_usable else (None,):
            made = generator or _new_generator(node.label, self._libraries)
            self._placed[index] = made
            if made is not MISSING and self._run_to_yield(node, made, was):
                return made
        del self._placed[index]
        return MISSING

    def _run_to_yield(self, node: GraphNode, generator: Any, was: _Nodes) -> bool:
        for _ in range(MAX_YIELDS):
            at = views.yield_of(generator)
            frame = generator.gi_frame
            if at == views.ENDED:
                return False
            self._fill_scope(node, Scope(frame), was, with_loops=at == node.data)
            if at == node.data:
                return True
            self._drain()
            flow = flow_of(frame.f_code)
            if node.data > len(flow.yields):
                return False
            shared = flow.shared_loops(frame.f_lasti, flow.yields[node.data - 1] - 2)
            for slot in flow.iterators(frame.f_lasti)[shared:] if at else ():
                frames.put_on_stack(frame, slot, iter(()))
            self._has_moved = True
            next(generator, None)
        return False


def _new_generator(label: str, libraries: Collection[str]) -> object:
    """Return a generator of this function that has not begun. Its arguments are written like its other variables."""
    if label.startswith("torch."):
        function = names.find(label)
    else:
        function = names.find_callable(label, libraries)
    if type(function) is types.FunctionType:
        function = inspect.unwrap(function)
    else:
        function = None
    if function is None or not inspect.isgeneratorfunction(function):
        return MISSING
    code = function.__code__
    named = code.co_varnames[code.co_argcount : code.co_argcount + code.co_kwonlyargcount]
    return function(*[None] * code.co_argcount, **dict.fromkeys(named))


def _view(live: object, node: GraphNode, *, looks: bool = True) -> GraphNode | None:
    """Return the node of an object if it is of the same class as this one. Without ``looks`` it may lack its parts."""
    if live is MISSING or (type(live) in ATOMS and node.label not in ("str", "builtins:str")):
        return None
    if not looks and node.label == names.label_of(type(live)) and node.data != views.NAMED:
        return node
    view = views.look(live)
    if view.label == node.label and (view.data == views.NAMED) is (node.data == views.NAMED):
        return view
    return None


def _is_same(a: object, b: object) -> bool:
    return bare(a) is bare(b) or (type(a) in ATOMS and same(a, b))
