"""Count what the loop takes from sources that cannot be set to a place, and take as many items in a new process.

A *source* is a queue, or an iterator that takes its items from something that cannot be seen into: a reader, a thread,
another process. Only the outermost ones count, which the program's variables and loops hold. Each gets a ``CountedSource`` in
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
from lmres.adapters.spi.engine import Position
from lmres.adapters.variables import frames, opaque, views
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.counted import UNKNOWN_START, CountedSource
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX, Graph, Kind, is_node
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.verification.batch_sketch import sketches_match
from lmres.adapters.verification.step_hashes import HashValue, resolve_hash, sketch_of
from lmres.system.log_output import write_log_line

LOG_INTERVAL_S = 5.0
QUEUE_TIMEOUT_S = 30
"""How long a queue that is read again may take for one item."""
MAX_REQUEUED_ITEMS = 16
_HOLDER_KINDS = (Kind.SCOPE, Kind.OBJECT, Kind.TUPLE)
_PLAIN_ITERATOR_MODULES = ("builtins", "itertools", "_csv", "multiprocessing.pool")
"""The program cannot tell a stand-in from an iterator of these modules. Others get one only in a ``for`` loop."""


class SourceCount(NamedTuple):
    """What a snapshot has of one source. ``node``: in its graph. The others are as in ``CountedSource``."""

    node: int
    since: int
    taken: int
    at_forward: int
    first_batch: int
    first_sketch: int = 0

    def has_same_first_batch(self, counted: CountedSource) -> bool:
        """Return whether a source of this process is known to have given the same first batch."""
        is_equal = counted.first_batch == self.first_batch != 0
        return is_equal or sketches_match(counted.first_sketch, self.first_sketch)


class SourceTracker:
    """The counted sources of this process."""

    def __init__(self, engine: Position) -> None:
        self.needs_scan = True
        """A source may have been made since the last ``watch``."""
        self._engine = engine
        self._counted: weakref.WeakValueDictionary[int, CountedSource] = weakref.WeakValueDictionary()

    def on_new_epoch(self) -> None:
        """Look for sources again, if there are any. The last epoch's may still be alive beside their successors."""
        if self._counted:
            self.needs_scan = True

    def on_forward(self) -> None:
        if not self._counted:
            return
        for counted in self._counted.values():
            counted.at_forward = counted.taken

    def watch(self, walk: WalkResult, batch_hash: Callable[[], HashValue]) -> None:
        """Count the sources of this walk from now on. ``batch``: returns the hash of the batch of this forward."""
        self.needs_scan = False
        added = {}
        for index, holder, place in _find_sources(walk.graph):
            source = walk.objects[index]
            existing = self._counted.get(id(source))
            counted = existing or CountedSource(source, self._engine.steps, self._on_source_freed)
            if _install_counter(walk, index, holder, place, counted) and existing is None:
                added[index] = counted
                self._counted[id(source)] = counted

        for index, counted in added.items():
            counted.first_batch = resolve_hash(batch_hash())
            counted.first_sketch = sketch_of(batch_hash())
            upstream = (
                other for other, _ in opaque.iter_upstream(walk.graph, [index]) if other != index and other in added
            )
            counted.feeds = [added[other] for other in upstream if not opaque.is_queue(walk.graph[other])]

    def _on_source_freed(self, since: int) -> None:
        if self._engine.steps > since + 1:  # else each round makes its own
            self.needs_scan = True

    def counts(self, walk: WalkResult) -> list[SourceCount]:
        """Return the counts for the snapshot of this walk. A queue counts only if each step has taken from it."""
        if not self._counted:
            return []

        index_by_id = {id(value): index for index, value in enumerate(walk.objects)}
        counts = []
        for source_id, counted in self._counted.items():
            index = index_by_id.get(source_id)
            if index is None or counted.since == UNKNOWN_START:
                continue
            min_items = 0
            if opaque.is_queue(walk.graph[index]):
                min_items = max(1, self._engine.steps - counted.since - 1)
            if counted.taken >= min_items:
                count = SourceCount(
                    index, counted.since, counted.taken, counted.at_forward, counted.first_batch, counted.first_sketch
                )
                counts.append(count)

        def upstream_nodes(count: SourceCount) -> int:
            return len(list(opaque.iter_upstream(walk.graph, [count.node])))

        return sorted(counts, key=upstream_nodes, reverse=True)  # one may take from another

    def items_to_skip(
        self, source: object, saved: SourceCount, step: int, user_checkpoint_step: int
    ) -> tuple[int, bool]:
        """Return how many items lie between this source and its place at ``step``, and whether that is a guess.

        The set-up may have moved it to the program's own checkpoint of ``own_step``. Then it has begun with another
        batch, and the items until that step are estimated from those of a step."""
        counted = self._counted.get(id(source))
        items_per_step = saved.at_forward / max(1, step - 1 - saved.since)
        has_same_start = counted is not None and saved.has_same_first_batch(counted)
        is_moved = user_checkpoint_step > saved.since and not has_same_start

        if counted is None:
            items_before_forward = max(0, round(items_per_step) - (saved.taken - saved.at_forward))
            count = saved.taken + items_before_forward
        else:
            count = saved.taken - counted.taken
        if is_moved:
            count -= round(items_per_step * (user_checkpoint_step - saved.since))
        is_estimate = (is_moved or counted is None) and items_per_step != round(items_per_step)
        return count, is_estimate

    def is_counted(self, source: object) -> bool:
        return id(source) in self._counted

    def first_batch_differs(self, source: object, saved: SourceCount) -> bool:
        """Return whether this source has given another first batch than the captured one, as if a clock shuffled it."""
        counted = self._counted.get(id(source))
        if counted is None or counted.since != saved.since or not (counted.first_batch and saved.first_batch):
            return False
        return not saved.has_same_first_batch(counted)

    def skip_items(self, source: Any, count: int, name: str, report_progress: Callable[[], None]) -> tuple[str, str]:
        """Take so many items. Return why the source is not at its place, and a doubt; each may be empty."""
        if hasattr(source, "__next__"):
            next_item: Callable[[], object] = functools.partial(next, self._counted.get(id(source)) or source)
            max_kept = 0
        else:
            next_item = functools.partial(_get_from_queue, source, report_progress)
            max_kept = MAX_REQUEUED_ITEMS

        recent_items: deque[object] = deque(maxlen=max_kept)
        rng_before = rng.pack(rng.get_rng())
        last_log_s = time.monotonic()
        for number in range(count):
            try:
                recent_items.append(next_item())
            except queue.Empty:  # it has only answers to the program's own items
                for item in recent_items:
                    source.put(item)
                return "", f"{name} was empty after {number} of the {count} items needed to restore its position"
            except StopIteration:
                return f"{name} ended after {number} of the {count} items needed to restore its position", ""
            report_progress()
            if time.monotonic() - last_log_s >= LOG_INTERVAL_S:
                last_log_s = time.monotonic()
                write_log_line(
                    f"lmres: {name} is not seekable; rereading it to restore its position: item {number} of {count}"
                )

        if rng_before != rng.pack(rng.get_rng()):
            warning = (
                f"{name} was read again and uses the global random generators, so its data may differ;"
                " give it its own generator"
            )
            return "", warning
        return "", ""

    def restore_counts(
        self,
        walk: WalkResult,
        matches: Mapping[int, int],
        counts: Collection[SourceCount],
        restored_nodes: Collection[int],
    ) -> None:
        """Continue the counts of a restored snapshot. ``placed``: its nodes that are at their places."""
        self.watch(walk, lambda: 0)
        if not self._counted:
            return

        saved_counts = {}
        for count in counts:
            if count.node in restored_nodes and count.node in matches:
                source = walk.objects[matches[count.node]]
                saved_counts[id(source)] = count

        index_by_id = {id(value): index for index, value in enumerate(walk.objects)}
        unknown = SourceCount(node=0, since=UNKNOWN_START, taken=0, at_forward=0, first_batch=0)
        for source_id, counted in self._counted.items():
            index = index_by_id.get(source_id)
            if index is not None and walk.graph[index].kind is Kind.ITERATOR:  # the restore has made it anew
                upstream = (
                    walk.objects[inner] for inner, _ in opaque.iter_upstream(walk.graph, [index]) if inner != index
                )
                iterator_ids = (id(value) for value in upstream if hasattr(type(value), "__next__"))
                counted.feeds = [self._counted[key] for key in iterator_ids if key in self._counted]

            saved = saved_counts.get(source_id, unknown)
            counted.since = saved.since
            counted.taken = saved.taken
            counted.at_forward = saved.at_forward
            counted.first_batch = saved.first_batch
            counted.first_sketch = saved.first_sketch


def _get_from_queue(source: queue.Queue[object], report_progress: Callable[[], None]) -> object:
    for _ in range(QUEUE_TIMEOUT_S):
        with contextlib.suppress(queue.Empty):
            return source.get(timeout=1)
        report_progress()
    raise queue.Empty


def _find_sources(graph: Graph) -> Iterator[tuple[int, int, Any]]:
    """Yield each source with each of its holders, and its place there."""
    pending = [part[0] for name, part in graph[0].parts().items() if name[0] != SYNTHETIC_PREFIX and is_node(part)]
    seen = set(pending)
    for holder in pending:  # the list grows
        if graph[holder].is_plain:
            continue
        for key, part in graph[holder].parts().items():
            if not is_node(part) or part[0] in seen:
                continue
            index = part[0]
            node = graph[index]
            if node.kind in _HOLDER_KINDS:
                seen.add(index)
                pending.append(index)
            elif opaque.is_queue(node) or (node.kind is not Kind.PASS and opaque.may_have_opaque_source(graph, part)):
                yield index, holder, key


def _install_counter(walk: WalkResult, index: int, holder: int, part_key: Any, counted: CountedSource) -> bool:
    """Put the stand-in in one place of its source, and return whether that was possible."""
    owner = walk.objects[holder]
    source = counted.source
    kind = walk.graph[holder].kind
    if opaque.is_queue(walk.graph[index]):
        with contextlib.suppress(TypeError):  # it is written in C
            vars(source)["get"] = counted
            vars(source)["put"] = counted.put_in_queue
            return True
    if not hasattr(type(source), "__next__") or kind is Kind.TUPLE:
        return False

    if kind is Kind.SCOPE and type(part_key) is int:
        frame = owner.frame
        flow = control_flow(frame.f_code)
        slots = flow.iterator_slots(frame.f_lasti)
        if part_key == len(slots) - 1 and flow.instructions[flow.index(frame.f_lasti)].opname in ("FOR_ITER", "SEND"):
            return False  # the running instruction has taken it
        frames.write_stack(frame, slots[part_key], counted)
    elif type(source) is not types.GeneratorType and type(source).__module__ not in _PLAIN_ITERATOR_MODULES:
        return False
    elif type(part_key) is str:
        views.set_attribute(owner, part_key, counted)
    elif type(owner) is list or (type(owner) is dict and type(part_key) is tuple):
        key = part_key[0] if type(part_key) is tuple else part_key
        owner[key] = counted
    else:
        return False
    return True
