"""Count what the loop takes from sources that cannot be set to a place, and take as many items in a new process.

A *source* is a queue, or an iterator that takes its items from something that cannot be seen into: a reader, a thread,
another process. Only the outermost ones count, which the program's variables and loops hold. Each gets a ``Counted`` in
its place at the first forward after it was made, and the count begins there.
"""

import contextlib
import functools
import queue
import time
import types
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

from lmres.adapters.capture import rng
from lmres.adapters.proof.batch_sketch import sketches_match
from lmres.adapters.proof.step_hashes import Number, awaited, sketch_of
from lmres.adapters.spi.engine import Position
from lmres.adapters.variables import frames, opaque, views
from lmres.adapters.variables.bytecode import flow_of
from lmres.adapters.variables.counted import Counted
from lmres.adapters.variables.nodes import BESIDE, Graph, Kind, is_node
from lmres.adapters.variables.walk import Walk
from lmres.system.log_output import say

PROGRESS_EVERY_S = 5.0
QUEUE_S = 30
"""How long a queue that is read again may take for one item."""
MAX_ANSWERS = 16
_HOLDERS = (Kind.SCOPE, Kind.OBJECT, Kind.TUPLE)
_ONLY_ITERATORS = ("builtins", "itertools", "_csv", "multiprocessing.pool")
"""The program cannot tell a stand-in from an iterator of these modules. Others get one only in a ``for`` loop."""


class SourceCount(NamedTuple):
    """What a snapshot has of one source. ``node``: in its graph. The others are as in ``Counted``."""

    node: int
    since: int
    taken: int
    at_forward: int
    first_batch: int
    first_sketch: int = 0

    def began_like(self, counted: Counted) -> bool:
        """Return whether a source of this process is known to have given the same first batch."""
        is_equal = counted.first_batch == self.first_batch != 0
        return is_equal or sketches_match(counted.first_sketch, self.first_sketch)


class Sources:
    """The counted sources of this process."""

    def __init__(self, engine: Position) -> None:
        self.are_stale = True
        """A source may have been made since the last ``watch``."""
        self._engine = engine
        self._counted: weakref.WeakValueDictionary[int, Counted] = weakref.WeakValueDictionary()

    def note_new_epoch(self) -> None:
        """Look for sources again, if there are any. The last epoch's may still be alive beside their successors."""
        self.are_stale |= bool(self._counted)

    def at_forward(self) -> None:
        for each in self._counted.values() if self._counted else ():
            each.at_forward = each.taken

    def watch(self, found: Walk, batch: Callable[[], Number]) -> None:
        """Count the sources of this walk from now on. ``batch``: returns the hash of the batch of this forward."""
        self.are_stale = False
        new = {}
        for index, holder, place in _held(found.graph):
            source = found.objects[index]
            known = self._counted.get(id(source))
            counted = known or Counted(source, self._engine.steps, self._ended)
            if _put(found, index, holder, place, counted) and known is None:
                new[index] = self._counted[id(source)] = counted
        for index, counted in new.items():
            counted.first_batch = awaited(batch())
            counted.first_sketch = sketch_of(batch())
            inner = (at for at, _ in opaque.inside(found.graph, [index]) if at != index and at in new)
            counted.feeds = [new[at] for at in inner if not opaque.is_queue(found.graph[at])]

    def _ended(self, since: int) -> None:
        self.are_stale |= self._engine.steps > since + 1  # else each round makes its own

    def taken(self, found: Walk) -> list[SourceCount]:
        """Return the counts for the snapshot of this walk. A queue counts only if each step has taken from it."""
        if self._counted:
            places = {id(each): at for at, each in enumerate(found.objects)}
        else:
            places = {}
        held = [(places[key], each) for key, each in self._counted.items() if key in places and each.since >= 0]
        held.sort(key=lambda pair: -len(list(opaque.inside(found.graph, [pair[0]]))))  # one may take from another
        return [
            SourceCount(at, each.since, each.taken, each.at_forward, each.first_batch, each.first_sketch)
            for at, each in held
            if each.taken >= (max(1, self._engine.steps - each.since - 1) if opaque.is_queue(found.graph[at]) else 0)
        ]

    def lacking(self, source: object, then: SourceCount, step: int, own_step: int) -> tuple[int, bool]:
        """Return how many items lie between this source and its place at ``step``, and whether that is a guess.

        The set-up may have moved it to the program's own checkpoint of ``own_step``. Then it has begun with another
        batch, and the items until that step are estimated from those of a step."""
        mine = self._counted.get(id(source))
        rate = then.at_forward / max(1, step - 1 - then.since)
        began_alike = mine is not None and then.began_like(mine)
        is_moved = own_step > then.since and not began_alike
        before_forward = max(0, round(rate) - (then.taken - then.at_forward))
        made = mine.taken if mine is not None else -before_forward
        count = then.taken - made - (round(rate * (own_step - then.since)) if is_moved else 0)
        return count, (is_moved or mine is None) and rate != round(rate)

    def is_counted(self, source: object) -> bool:
        return id(source) in self._counted

    def begins_otherwise(self, source: object, then: SourceCount) -> bool:
        """Return whether this source has given another first batch than the captured one, as if a clock shuffled it."""
        mine = self._counted.get(id(source))
        if mine is None or mine.since != then.since or not (mine.first_batch and then.first_batch):
            return False
        return not then.began_like(mine)

    def take(self, source: Any, count: int, name: str, alive: Callable[[], None]) -> tuple[str, str]:
        """Take so many items. Return why the source is not at its place, and a doubt; each may be empty."""
        if hasattr(source, "__next__"):
            take: Callable[[], object] = functools.partial(next, self._counted.get(id(source)) or source)
        else:
            take = functools.partial(_get, source, alive)
        last: deque[object] = deque(maxlen=0 if hasattr(source, "__next__") else MAX_ANSWERS)
        before = rng.pack(rng.get_rng())
        told_s = time.monotonic()
        for number in range(count):
            try:
                last.append(take())
            except queue.Empty:  # it has only answers to the program's own items
                for item in last:
                    source.put(item)
                return "", f"{name} has given only {number} of {count} items again"
            except StopIteration:
                return f"{name} has given only {number} of {count} items again", ""
            alive()
            if time.monotonic() - told_s >= PROGRESS_EVERY_S:
                told_s = time.monotonic()
                say(f"lmres: {name} cannot be set to its place, so it is read up to it: item {number} of {count}")
        if before != rng.pack(rng.get_rng()):
            return "", f"{name} was read again, and draws from the process's random generators: give it one of its own"
        return "", ""

    def go_on(
        self, found: Walk, twins: Mapping[int, int], taken: Collection[SourceCount], placed: Collection[int]
    ) -> None:
        """Continue the counts of a restored snapshot. ``placed``: its nodes that are at their places."""
        self.watch(found, lambda: 0)
        known = {
            id(found.objects[twins[each.node]]): each for each in taken if each.node in placed and each.node in twins
        }
        if self._counted:
            places = {id(each): at for at, each in enumerate(found.objects)}
        else:
            places = {}
        for key, counted in self._counted.items():
            if key in places and found.graph[places[key]].kind is Kind.ITERATOR:  # the restore has made it anew
                inner = (found.objects[at] for at, _ in opaque.inside(found.graph, [places[key]]) if at != places[key])
                iterators = (each for each in inner if hasattr(type(each), "__next__"))
                counted.feeds = [self._counted[id(each)] for each in iterators if id(each) in self._counted]
            then = known.get(key, SourceCount(node=0, since=-1, taken=0, at_forward=0, first_batch=0))
            _, counted.since, counted.taken, counted.at_forward, counted.first_batch, counted.first_sketch = then


def _get(source: queue.Queue[object], alive: Callable[[], None]) -> object:
    for _ in range(QUEUE_S):
        with contextlib.suppress(queue.Empty):
            return source.get(timeout=1)
        alive()
    raise queue.Empty


def _held(graph: Graph) -> Iterator[tuple[int, int, Any]]:
    """Yield each source with each of its holders, and its place there."""
    waiting = [part[0] for name, part in graph[0].parts().items() if name[0] != BESIDE and is_node(part)]
    seen = set(waiting)
    for holder in waiting:  # the list grows
        for place, part in graph[holder].parts().items() if not graph[holder].is_plain else ():
            node = graph[part[0]] if is_node(part) else None
            if node is None or part[0] in seen:
                continue
            if node.kind in _HOLDERS:
                seen.add(part[0])
                waiting.append(part[0])
            elif opaque.is_queue(node) or (node.kind is not Kind.PASS and opaque.may_hide(graph, part)):
                yield part[0], holder, place


def _put(found: Walk, index: int, holder: int, place: Any, counted: Counted) -> bool:
    """Put the stand-in in one place of its source, and return whether that was possible."""
    owner = found.objects[holder]
    source = counted.source
    kind = found.graph[holder].kind
    if opaque.is_queue(found.graph[index]):
        with contextlib.suppress(TypeError):  # it is written in C
            vars(source)["get"] = counted
            vars(source)["put"] = counted.put_in_queue
            return True
    if not hasattr(type(source), "__next__") or kind is Kind.TUPLE:
        return False
    if kind is Kind.SCOPE and type(place) is int:
        flow = flow_of(owner.frame.f_code)
        frame = owner.frame
        slots = flow.iterators(frame.f_lasti)
        if place == len(slots) - 1 and flow.instructions[flow.index(frame.f_lasti)].opname in ("FOR_ITER", "SEND"):
            return False  # the running instruction has taken it
        frames.put_on_stack(frame, slots[place], counted)
    elif type(source) is not types.GeneratorType and type(source).__module__ not in _ONLY_ITERATORS:
        return False
    elif type(place) is str:
        views.set_attribute(owner, place, counted)
    elif type(owner) is list or (type(owner) is dict and type(place) is tuple):
        owner[place[0] if type(place) is tuple else place] = counted
    else:
        return False
    return True
