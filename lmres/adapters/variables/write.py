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

from __future__ import annotations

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
from lmres.adapters.variables import compare, frames, names, values, views
from lmres.adapters.variables.baseline import digest_of_array, digest_of_tensor
from lmres.adapters.variables.bytecode import flow_of
from lmres.adapters.variables.counted import bare
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import ATOMS, BESIDE, IMMUTABLE, Graph, GraphNode, Kind, is_node, same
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
Place = Callable[[str, Any], Any]


class TooShort(LmresError):
    """The program's outermost loop now ends before the captured round."""


@dataclass(kw_only=True)
class WriteRules:
    """What differs between the two processes.

    ``renames``: names of files and folders, each with the new one. ``replaced``: settings as (then, now), which inner
    functions keep too. ``overrules``: whether an unchanged value is written all the same, given its name, then and now.
    ``own``: nodes in whose place this process keeps what it has. ``has_new_length``: the outermost loop ends where
    this process would end it. ``is_at_forward``: the program has already passed tensors to a forward.
    ``makes_objects``: objects of libraries are made also where none like them stands, although they may lack parts.
    ``is_switched_off``: a new setting may be why a place is empty. ``is_same_start``: it is not, for all we know.
    ``in_place``: those objects of a model, by their ids.
    ``move_pass``: see ``resume.loaders``; it returns the iterator, and whether it had to be moved.
    """

    renames: Mapping[str, str] = field(default_factory=dict)
    replaced: Collection[tuple[Any, Any]] = ()
    overrules: Callable[[Any, Any, Any], bool] = lambda name, then, now: False
    own: Collection[int] = ()
    in_place: Mapping[int, Any] = field(default_factory=dict)
    has_new_length: bool = False
    is_at_forward: bool = False
    makes_objects: bool = True
    is_switched_off: bool = False
    is_same_start: bool = False
    move_pass: Callable[[GraphNode, Any, Place], tuple[Any, bool]] = lambda node, live, place: (live, False)


class _Was(NamedTuple):
    """An object's nodes in the two baselines, or the parts in one place of them."""

    first: Any = None
    fresh: Any = None


_NEW = _Was(MISSING, MISSING)


class GraphWriter:
    """Writes one graph, as often as asked. It holds all objects of the set-up."""

    def __init__(
        self,
        graph: Graph,
        tensors: TensorWriter,
        rules: WriteRules,
        first: Graph | None = None,
        fresh: Walk | None = None,
    ) -> None:
        self.problems: list[str] = []
        """The errors of the last write."""
        self.lost: set[int] = set()
        """The nodes of constants that have other values now. A walk does not show that."""
        self._graph, self._tensors, self._rules = graph, tensors, rules
        self._first, self._fresh = first or [], fresh.graph if fresh is not None else []
        self._pairs = compare.pairs(first, fresh.graph) if first and fresh is not None else {}
        self._objects = fresh.objects if fresh is not None else []
        self._reserved = {id(self._objects[self._pairs[n.first]]) for n in graph if n.first in self._pairs}
        self._of_set_up = set(map(id, self._objects))
        self._libraries = names.libraries_of(node.label for node in self._fresh if node.data != views.NAMED)
        self._built: dict[int, Any] = {}
        self._of_models: dict[int, Any] = {}
        self._placed: dict[int, Any] = {}
        self._taken: set[int] = set()
        self._waiting: deque[Callable[[], None]] = deque()
        self._is_final = self._is_deep = self._builds = self._has_moved = self._is_outermost = False
        self._round = 0

    def write_early(self, roots: Mapping[str, Any], *, is_deep: bool = True) -> dict[str, Any]:
        """Write what the head of a loop may look at, but no iterator, data set or random generator, and build nothing
        that the program may be about to build. Without ``is_deep`` only plain variables are written."""
        self._is_final, self._is_deep = False, is_deep
        return self._write(roots)

    def write(self, roots: Mapping[str, Any]) -> dict[str, Any]:
        """Write everything. Return for each root what is in its place now. Raises TooShort."""
        self._is_final = self._is_deep = True
        for self._round in range(MAX_ROUNDS):
            found = self._write(roots)
            if not self._has_moved and self._round:
                break
            roots = {**roots, **{k: v for k, v in found.items() if k[0] != BESIDE and v is not MISSING}}
        return found

    def write_states(self, roots: Mapping[str, Any], states: Mapping[Any, Any]) -> None:
        """Write once more if variables hold tensors of the optimizers' states, as ``state_dict()`` gives them. These
        exist only after the restore. ``states``: the tensors by their ``where``."""
        kept = (
            (at, n.data[1])
            for at, n in enumerate(self._graph)
            if n.kind is Kind.TENSOR and n.data[0] == ValueSource.KEPT
        )
        if found := {at: states[tuple(where)] for at, where in kept if where and tuple(where) in states}:
            self._of_models |= found
            self._write(roots)

    def has_taken(self, thing: Any) -> bool:
        """Return whether the last write has used this object for a captured one."""
        return id(thing) in self._taken

    def make(self, part: Any) -> Any:
        """Return a new object for this part."""
        self._placed, self._is_deep = {}, True
        return self._whole(part, MISSING)

    def _write(self, roots: Mapping[str, Any]) -> dict[str, Any]:
        self._placed, self._taken, self._has_moved, self.problems = {}, set(), False, []
        self.lost = set()
        names.forget_classes()
        first, fresh = (graph[0].parts() if graph else {} for graph in (self._first, self._fresh))
        found, self._is_outermost = {}, self._rules.has_new_length
        for is_beside in (False, True):
            self._builds = self._is_final and not is_beside
            for name, part in self._graph[0].parts().items():
                if (name[0] == BESIDE) is is_beside and (name in roots or is_beside):
                    was = _Was(first.get(name, MISSING), fresh.get(name, MISSING))
                    found[name] = self._place(part, roots.get(name, MISSING), was)
            self._drain()
        return found

    def _drain(self) -> None:
        while self._waiting:
            self._tried(self._waiting.popleft())

    def _tried(self, work: Callable[[], Any]) -> Any:
        try:
            return work()
        except (TooShort, *OUT_OF_MEMORY):
            raise
        except Exception as error:  # code of the program, or a graph that does not fit it
            pass_on(error)
            self.problems.append(f"{describe(error):.200}")
            return MISSING

    # -- one part ------------------------------------------------------------------------------------------------------

    def _merged(self, name: Any, part: Any, live: Any, was: _Was, *, is_member: bool = False) -> Any:
        """Return what must stand in a place that has ``live`` now; ``MISSING`` if that cannot be had."""
        if live is not MISSING and was.fresh is not MISSING and self._is_setting(name, part, live, was):
            return live
        return self._place(part, live, was, is_member=is_member)

    def _is_setting(self, name: Any, part: Any, live: Any, was: _Was) -> bool:
        if not compare.is_unchanged(self._graph, part, self._first, was.first):
            return False
        if live is None and self._is_of_first_round(self._graph[part[0]] if is_node(part) else _holding(part)):
            return False
        then, now = (
            g[each[0]] if is_node(each) else each for g, each in ((self._graph, part), (self._fresh, was.fresh))
        )
        if is_node(part) and is_node(was.fresh):
            is_other = then.kind is Kind.VALUE and not same(then.data, now.data)
            is_other = is_other or (then.label != now.label and then.kind is not Kind.GENERATOR)
            return is_other and self._objects[was.fresh[0]] is live
        is_untouched = self._objects[was.fresh[0]] is live if is_node(was.fresh) else same(now, live)
        return is_untouched and not same(part, was.fresh) and not self._rules.overrules(name, part, live)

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

    def _has_new_size(self, node: GraphNode, was: _Was) -> bool:
        """Return whether a container has other keys or another length because of a new setting."""
        if was.first is None or was.fresh is None or Kind.LONG in (was.first.kind, was.fresh.kind):
            return False
        is_other = list(node.places()) == list(was.first.places()) != list(was.fresh.places())
        return is_other and bool(was.fresh.items or not self._is_of_first_round(node))

    def _place(self, part: Any, live: Any, was: _Was = _NEW, *, is_member: bool = False) -> Any:
        if not is_node(part):
            return self._renamed(part) if type(part) is str else part
        index, node, live = part[0], self._graph[part[0]], bare(live)
        if index in self._rules.own or not (self._is_deep or node.kind in IMMUTABLE):
            return live
        if node.is_record and not self._rules.renames and id(live) not in self._rules.in_place:
            return self._record(index, node)
        first = compare.first_of(self._graph, part, self._first, was.first)
        if node.kind in IMMUTABLE:
            fresh = self._fresh[was.fresh[0]] if is_node(was.fresh) else None
            return self._tried(lambda: self._immutable(node, live, _Was(first, fresh)))
        if node.kind is Kind.TENSOR and node.data[0] == ValueSource.KEPT:
            return self._of_model(index, node, live, first, is_member=is_member)
        if index not in self._placed:
            twin = self._pairs.get(node.first) if first is not None and node.first is not None else None
            if twin is not None and was.first == [node.first] and self._is_made_by_head(live, node):
                twin = None
            if twin is not None and first is not None and self._is_impostor(node, first, self._objects[twin], live):
                twin = None
            target = live if twin is None else self._objects[twin]
            is_free = twin is not None or not (id(live) in self._taken or id(live) in self._reserved)
            nodes = _Was(first, self._fresh[twin]) if twin is not None else _Was()
            made = self._tried(lambda: self._mutable(index, target if is_free else MISSING, target, nodes, is_member))
            if made is MISSING:
                return MISSING
            self._placed[index] = made
            self._taken.add(id(made))
        return self._placed[index]

    def _record(self, index: int, node: GraphNode) -> Any:
        if index not in self._placed:
            made = self._placed[index] = self._built.setdefault(index, [] if node.keys is None else {})
            made.clear()
            made.extend(node.items) if node.keys is None else made.update(zip(node.keys, node.items, strict=True))
            self._taken.add(id(made))
        return self._placed[index]

    def _is_impostor(self, node: GraphNode, first: GraphNode, twin: Any, live: Any) -> bool:
        """Return whether a container in a new place may only have the address of one that the set-up had made and the
        program had dropped. Here that one may still be in use."""
        if twin is live or type(twin) not in (dict, list) or node.kind is not Kind.OBJECT:
            return False
        has_other_keys = bool(node.keys and first.keys) and set(node.places()).isdisjoint(first.places())
        return has_other_keys or not self._is_final

    def _is_made_by_head(self, live: Any, node: GraphNode) -> bool:
        """The earlier baseline is from the first forward, so it has what the heads of the loops make before that."""
        return id(live) not in self._of_set_up and _view(live, node, looks=False) is not None

    def _renamed(self, text: str) -> str:
        for old, new in self._rules.renames.items():
            if old in text and new not in text:
                return text.replace(old, new)
        return text

    def _immutable(self, node: GraphNode, live: Any, was: _Was) -> Any:
        if node.kind is Kind.SCOPE:
            self._waiting.append(lambda: self._fill_scope(node, live, was))
            return live
        view = _view(live, node)
        if node.kind is Kind.VALUE:
            data = self._renamed(node.data) if node.label in values.PATHS else node.data
            return (
                live
                if view and same(view.data, data)
                else values.make_value(GraphNode(node.kind, node.label, data=data))
            )
        if self._has_new_size(node, was) and view:
            return live
        items = self._items(node, view, was)[1]
        if view and len(items) == len(view.items) and all(map(_is_same, items, view.items)):
            return live
        self._drain()  # a partial copies its keywords
        return (
            views.joined(node, items, live)
            if len(items) == len(node.items) or node.label in (views.REFERENCE, views.FINISHED)
            else MISSING
        )

    def _mutable(self, index: int, live: Any, like: Any, was: _Was, is_member: bool) -> Any:
        """``live``: the object that may be changed. ``like``: the one whose parts may be."""
        node = self._graph[index]
        is_alike = _view(live, node, looks=False) is not None
        match node.kind:
            case Kind.OBJECT:
                return self._object(index, live if is_alike else MISSING, like, was)
            case Kind.TENSOR | Kind.ARRAY:
                return self._tensor(index, live if is_alike else MISSING, like, was, is_member)
            case Kind.STATE if values.is_table(node) and was.first is not None and was.first.data == node.data:
                pass  # the set-up has made it
            case Kind.STATE if self._is_final and not (self._round and node.label == values.SHARED):
                return values.with_state(
                    node, live if is_alike else MISSING
                )  # loader workers count on in the shared one
            case Kind.FILE if self._is_final:
                return file_at(node, self._renamed(node.data[0]), live)
            case Kind.PASS if self._is_final:
                parts = node.parts()
                moved, has_moved = self._rules.move_pass(node, live, lambda name, now: self._whole(parts[name], now))
                self._has_moved |= has_moved
                return moved if self._builds or moved is live else MISSING
            case Kind.GENERATOR if self._is_final and not hides(self._graph, [index], self._rules.own):
                return self._generator(index, live, was)
            case Kind.ITERATOR if self._is_final and not hides(self._graph, [index], self._rules.own):
                return self._iterator(node, like)
        return live if is_alike else MISSING

    def _whole(self, part: Any, live: Any) -> Any:
        made = self._place(part, live)
        self._drain()
        return made

    # -- objects -------------------------------------------------------------------------------------------------------

    def _object(self, index: int, live: Any, like: Any, was: _Was) -> Any:
        node = self._graph[index]
        is_ours = self._built.get(index) is live or id(live) in self._rules.in_place
        if was.first is None and type(live) in views.CONTAINERS and not is_ours:
            live = MISSING
        if live is not MISSING:
            like = live
        elif node.data == views.NAMED:
            live = like = like if _view(like, node) is not None else self._function(node)
        elif self._rules.makes_objects or _view(like, node) is not None or not self._is_of_library(node):
            live = self._built[index] = views.empty(node, like)
            if names.libraries_of([node.label]) & self._libraries:  # it holds functions of its base classes too
                self._libraries |= names.libraries_of(map(names.label_of, type(live).__mro__))
            if not self._builds and isinstance(live, _BUILT_BY_PROGRAM):
                return MISSING
        kind = type(live)
        is_data = (hasattr(kind, "__iter__") or hasattr(kind, "__next__")) and not issubclass(
            kind, (*views.CONTAINERS, torch.nn.Module, type)
        )
        if live is not MISSING and (self._is_final or not is_data):
            self._waiting.append(lambda: self._fill(node, live, like, was))
        return live

    def _is_of_library(self, node: GraphNode) -> bool:
        return not is_own_module(node.label.partition(":")[0]) and bool(names.libraries_of([node.label]))

    def _function(self, node: GraphNode) -> Any:
        found, code = names.find_callable(node.label, self._libraries), node.parts().get(views.CODE)
        is_found = code is None or (type(found) is types.FunctionType and names.label_of_code(found) == code)
        return found if is_found else names.new_closure(node.label, str(code), self._libraries)

    def _fill(self, node: GraphNode, target: Any, like: Any, was: _Was) -> None:
        view = _view(like, node)
        if view is not None and view.kind is Kind.STATE:  # formats 5 and 6 have the parts of Grain's iterators
            return
        self._fill_attributes(node, target, view, was, is_new=target is not like)
        if isinstance(target, views.CONTAINERS):
            keys, items = self._items(node, view, was)
            is_set, is_stale = isinstance(target, set), False
            if any(map(is_node, node.items if is_set else node.keys or ())):
                self._drain()  # an object is hashed by its parts, which may have changed since it was put in
                has: Any = set.__contains__ if is_set else dict.__contains__
                is_stale = not all(has(target, each) for each in (items if is_set else keys or ()))
            old = [*(view.keys or ()), *view.items] if view is not None and target is like else None
            new = [*(keys or ()), *items]
            if is_stale or old is None or len(old) != len(new) or not all(map(_is_same, old, new)):
                views.set_items(target, keys, items)

    def _fill_attributes(
        self, node: GraphNode, target: Any, view: GraphNode | None, was: _Was, *, is_new: bool = False
    ) -> None:
        here = dict(zip(view.names, view.values, strict=True)) if view is not None else {}
        first, fresh = compare.unassigned(node, was.first), was.fresh.parts() if was.fresh is not None else {}
        is_inner = node.kind is Kind.SCOPE and was.first is None
        is_module = issubclass(type(target), torch.nn.Module)
        for name, part in zip(node.names, node.values, strict=True):
            live = here.get(name, MISSING)
            if (
                is_inner
                and type(live) in ATOMS
                and name not in (node.data or ())
                and (part, live) in self._rules.replaced
            ):
                continue
            place = _Was(first.get(name, MISSING), fresh.get(name, MISSING))
            value = self._merged(name, part, live, place, is_member=is_module and name[0] in ".:")
            if value is not MISSING and name[0] != BESIDE and (is_new or not _is_same(value, live)):
                views.set_attribute(target, name, value)
        if node.kind is Kind.OBJECT and self._is_final and not is_new:
            for name in sorted(here.keys() - set(node.names), reverse=True):
                if name in first or (is_module and was.first is None and name[0] in views.MEMBERS):
                    views.set_attribute(target, name, MISSING)

    def _items(self, node: GraphNode, view: GraphNode | None, was: _Was) -> tuple[list[Any] | None, list[Any]]:
        """Return the keys and the items that a container must have, without those that cannot be had."""
        if was.first is None and node.keys is None and not self._rules.renames and not any(map(is_node, node.items)):
            return None, list(node.items)
        here = dict(zip(view.places(), view.items, strict=True)) if view is not None else {}
        first, fresh = (each.parts() if each is not None else {} for each in was)
        keys_here = list(view.keys or ()) if view is not None else []
        found = {}
        for at, (place, part) in enumerate(zip(node.places(), node.items, strict=True)):
            live = here.get(place, MISSING)
            item = self._merged(place, part, live, _Was(first.get(place, MISSING), fresh.get(place, MISSING)))
            key = (
                None
                if node.keys is None
                else self._place(node.keys[at], keys_here[at] if at < len(keys_here) else MISSING)
            )
            if key is not MISSING and (item := live if item is MISSING else item) is not MISSING:
                found[place] = key, item
        if view is not None and self._has_new_size(node, was) and not self._rules.overrules("", None, None):
            keys = view.keys or [None] * len(view.items)
            found = {
                place: found.get(place, (key, item))
                for place, key, item in zip(view.places(), keys, view.items, strict=True)
            }
        return None if node.keys is None else [key for key, _ in found.values()], [item for _, item in found.values()]

    # -- tensors -------------------------------------------------------------------------------------------------------

    def _of_model(self, index: int, node: GraphNode, live: Any, first: GraphNode | None, *, is_member: bool) -> Any:
        """A model shows best which tensor is which: a variable may be in another place of its list."""
        twin = self._pairs.get(node.first) if node.first is not None else None
        if is_member:
            known = self._of_models.get(index, MISSING) if not isinstance(live, torch.Tensor) else live
            live = self._tensors.kept(node, known, may_build=self._builds and twin is None)
            self._of_models |= {index: live} if live is not MISSING else {}
        live = self._of_models.get(index, live if twin is None else self._objects[twin])
        if not isinstance(live, torch.Tensor):
            return MISSING
        described = Described(*node.data)
        if first is not None and not described.is_parameter and described.dtype != Described(*first.data).dtype:
            live.data = live.data.to(DTYPES[described.dtype])  # the first forward has converted this buffer
        is_setting = (
            twin is not None and first is not None and first.data[5] == described.grad != self._fresh[twin].data[5]
        )
        if described.is_parameter and live.is_leaf and live.requires_grad != bool(described.grad) and not is_setting:
            live.requires_grad_(bool(described.grad))
        return live

    def _lacks(self, node: GraphNode, live: Any) -> bool:
        """Return whether the set-up has not made this constant. Then the first round had, such as a row in a shuffle
        buffer, and what stands in its place now may be another one."""
        if live is MISSING or id(live) in self._of_set_up:
            return live is MISSING
        digest = digest_of_tensor if node.kind is Kind.TENSOR else digest_of_array
        return bool(digest(live) != Described(*node.data).where)

    def _tensor(self, index: int, live: Any, like: Any, was: _Was, is_member: bool) -> Any:
        node = self._graph[index]
        described, is_old = Described(*node.data), was.first is not None and live is not MISSING
        if (
            described.holds == ValueSource.CONSTANT
            and node.first is not None
            and self._first
            and self._lacks(node, live)
        ):
            if (made := self._tensors.constant(self._first[node.first])) is not MISSING or live is MISSING:
                return made
            self.lost.add(index)
        if described.holds == ValueSource.CONSTANT or (described.holds == ValueSource.VIEW and is_old):
            return live
        if described.holds == ValueSource.VIEW:
            base = self._rules.in_place.get(id(getattr(live, "_base", None)), MISSING)
            made = self._tensors.view(node, self._place(node.items[0], base))
            if (
                self._rules.is_at_forward
                and made is not MISSING
                and live is not MISSING
                and id(live) not in self._of_set_up
            ):
                live.data, made = made, live
            return made
        keeps_shape = (
            is_old and was.fresh.data is not None and was.first.data[2] == described.shape != was.fresh.data[2]
        )
        if node.kind is Kind.ARRAY:
            return self._tensors.array(node, live, in_place=is_old, keeps_shape=keeps_shape)
        is_built = id(live) in self._rules.in_place and not described.grad
        in_place = live is not MISSING and (is_old or is_member or described.is_parameter or is_built)
        rebinds = self._rules.is_at_forward and live is not MISSING and id(live) not in self._of_set_up
        target = live if in_place or rebinds or described.is_sharded else like
        made = self._tensors.stored(index, node, target, in_place=in_place, keeps_shape=keeps_shape, rebinds=rebinds)
        if described.is_parameter and made is not MISSING:
            made.requires_grad_(bool(described.grad))
        return made

    # -- frames and iterators ------------------------------------------------------------------------------------------

    def _fill_scope(self, node: GraphNode, scope: Scope, was: _Was, *, with_loops: bool = True) -> None:
        view = GraphNode(node.kind, "", list(found := scope.variables()), list(found.values()))
        self._fill_attributes(node, scope, view, was)
        frame = scope.frame
        if frame is None or not (self._is_final and with_loops and frames.has_known_layout()):
            return
        flow = flow_of(frame.f_code)
        assigned, unread = flow.variables(frame.f_lasti)
        for name, each in found.items():  # the first round's batch would need memory beside the captured one
            is_stale = name in assigned and name in unread and name not in node.names
            if is_stale and issubclass(type(each), torch.Tensor) and each.is_cuda:
                scope.assign(name, None)
        slots, running = flow.iterators(frames.offset(frame)), flow.instructions[flow.index(frame.f_lasti)].opname
        is_asked = node.kind is Kind.SCOPE and running in ("FOR_ITER", "SEND") and not frames.is_shown(frame)
        for slot, part in (
            list(zip(slots, node.items, strict=False))[: len(slots) - is_asked] if len(slots) == len(node.items) else ()
        ):
            live = frames.on_stack(frame, slot)
            if hasattr(type(live), "__next__") and hasattr(type(made := self._whole(part, live)), "__next__"):
                frames.put_on_stack(frame, slot, made)
            self._is_outermost &= node.kind is not Kind.SCOPE

    def _iterator(self, node: GraphNode, like: Any) -> Any:
        view = _view(like, node)
        arguments = self._items(node, view, _Was())[1]
        state = self._place(node.values[0], view.values[0] if view is not None else MISSING)
        if self._is_outermost and view is not None and type(arguments[0]) is type(view.items[0]) is range:
            rest, stop = arguments[0], view.items[0].stop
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
            made.__setstate__(state)
        return made

    def _generator(self, index: int, live: Any, was: _Was) -> Any:
        node = self._graph[index]
        if node.data == views.ENDED:
            live = live if type(live) is types.GeneratorType else (_ for _ in ())
            live.close()
            return live
        is_alike = _view(live, node, looks=False) is not None
        for generator in ([live] if is_alike and (node.data or not views.yield_of(live)) else []) + [None]:
            made = self._placed[index] = generator or _new_generator(node.label, self._libraries)
            if made is not MISSING and self._run_to_yield(node, made, was):
                return made
        del self._placed[index]
        return MISSING

    def _run_to_yield(self, node: GraphNode, generator: Any, was: _Was) -> bool:
        for _ in range(MAX_YIELDS):
            at, frame = views.yield_of(generator), generator.gi_frame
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


def _new_generator(label: str, libraries: Collection[str]) -> Any:
    """Return a generator of this function that has not begun. Its arguments are written like its other variables."""
    function = names.find(label) if label.startswith("torch.") else names.find_callable(label, libraries)
    function = inspect.unwrap(function) if type(function) is types.FunctionType else None
    if function is None or not inspect.isgeneratorfunction(function):
        return MISSING
    code = function.__code__
    named = code.co_varnames[code.co_argcount : code.co_argcount + code.co_kwonlyargcount]
    return function(*[None] * code.co_argcount, **dict.fromkeys(named))


def _view(live: Any, node: GraphNode, *, looks: bool = True) -> GraphNode | None:
    """Return the node of an object if it is of the same class as this one. Without ``looks`` it may lack its parts."""
    if live is MISSING or (type(live) in ATOMS and node.label not in ("str", "builtins:str")):
        return None
    if not looks and node.label == names.label_of(type(live)) and node.data != views.NAMED:
        return node
    view = views.look(live)
    return view if view.label == node.label and (view.data == views.NAMED) is (node.data == views.NAMED) else None


def _holding(atom: Any) -> GraphNode:
    return GraphNode(Kind.TUPLE, "", items=[] if atom is None else [atom])


def _is_same(a: Any, b: Any) -> bool:
    return bare(a) is bare(b) or (type(a) in ATOMS and same(a, b))
