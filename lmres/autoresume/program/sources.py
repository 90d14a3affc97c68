"""Restore non-seekable data sources by counting the consumed items and skipping as many after a restart.

A *source* is a queue, or an iterator that is fed by something opaque, such as a reader, a thread or another process.
Only the outermost sources, which the program's variables and loops hold, are counted. Counting starts at the first
forward after a source is created, when a ``CountedSource`` proxy replaces it.

A source that only evaluations read is reread too. No repeated step could show whether it has reached its position, so
its last item is compared. If that differs, the source has no repeatable order, and the difference is an equivalent one.
"""

import contextlib
import functools
import queue
import threading
import time
import types
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import torch

from lmres.adapters.capture import rng
from lmres.adapters.loaders.trail import hash_data
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.schema.findings import Finding
from lmres.adapters.schema.metadata import SourceCount
from lmres.adapters.spi.engine import Position
from lmres.adapters.variables import frames, opaque, views
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.counted import UNKNOWN_START, CountedSource, EvaluationUse
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX, Graph, GraphNode, Kind, Part, is_node
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.verification.batch_sketch import sketches_match
from lmres.adapters.verification.step_hashes import HashValue, resolve_hash, sketch_of
from lmres.system.log_output import write_log_line

LOG_INTERVAL_S = 5.0
QUEUE_TIMEOUT_S = 30
"""How long to wait for each item when rereading a queue."""
MAX_REQUEUED_ITEMS = 16
_POLL_S = 0.005
_HOLDER_KINDS = (Kind.SCOPE, Kind.OBJECT, Kind.TUPLE)
_PLAIN_ITERATOR_MODULES = ("builtins", "itertools", "_csv", "multiprocessing.pool")
"""Modules whose iterators are indistinguishable from a proxy. Other iterators are proxied only in ``for`` loops."""


class SourceTracker:
    """Counts the items that the program consumes from non-seekable sources, and skips them on a resume."""

    def __init__(self, engine: Position) -> None:
        self.needs_scan = True
        """Whether a source may have been created since the last call of ``watch``."""
        self._engine = engine
        self._last_skipped = 0
        self.counted: weakref.WeakValueDictionary[int, CountedSource] = weakref.WeakValueDictionary()

    def on_new_epoch(self) -> None:
        """Request a new scan if any source is counted. The last epoch's sources may be replaced but still alive."""
        if self.counted:
            self.needs_scan = True

    def on_forward(self) -> None:
        """Record how many items each source has delivered before this forward."""
        if not self.counted:
            return
        for counted in self.counted.values():
            if not counted.evaluation_use.feeds_training and self._engine.steps > counted.since:
                counted.evaluation_use.end_step(has_taken=counted.taken != counted.at_forward)
            counted.at_forward = counted.taken
            counted.is_hashed = self._engine.phase != "live"

    def prepare_capture(self) -> None:
        """Hash the items until the next forward. The loop's header may take one that the snapshot then holds."""
        for counted in self.counted.values():
            counted.is_hashed = True

    def on_evaluation_forward(self, module: torch.nn.Module) -> bool:
        """Record a model's call between two steps that is no training forward. The result only serves quorum mode."""
        if self.counted and next(module.parameters(), None) is not None:
            for counted in self.counted.values():
                counted.evaluation_use.is_evaluated |= counted.taken != counted.at_forward
        return False

    def watch(self, walk: WalkResult, batch_hash: Callable[[], HashValue]) -> None:
        """Find the sources in an object graph, and start counting their items.

        Args:
            walk: The program's objects.
            batch_hash: Returns the hash of the current forward's batch.
        """
        self.needs_scan = False
        added = {}
        for index, holder, place in _find_sources(walk.graph):
            source = walk.objects[index]
            existing = self.counted.get(id(source))
            counted = existing or CountedSource(source, self._engine.steps, self._on_source_freed, _hash_item)
            if _install_counter(walk, index, holder, place, counted) and existing is None:
                added[index] = counted
                self.counted[id(source)] = counted

        for index, counted in added.items():
            counted.is_hashed = self._engine.phase != "live"
            counted.first_batch = resolve_hash(batch_hash())
            counted.first_sketch = sketch_of(batch_hash())
            upstream = (
                other for other, _ in opaque.iter_upstream(walk.graph, [index]) if other != index and other in added
            )
            counted.feeds = [added[other] for other in upstream if not opaque.is_queue(walk.graph[other])]
            if opaque.is_queue(walk.graph[index]):
                counted.runs_ahead = not self._engine.steps and _queued_items(counted.source) > 0
                counted.evaluation_use.feeds_training = _has_bound_get(walk, counted.source)  # its reads are not seen

    def _on_source_freed(self, since: int) -> None:
        if self._engine.steps > since + 1:  # otherwise each iteration creates a new source
            self.needs_scan = True

    def counts(self, walk: WalkResult) -> list[SourceCount]:
        """Return the counts to store in a snapshot.

        A queue is included only if it averages an item per step, or if it prefetches the batches of an evaluation.
        """
        if not self.counted:
            return []

        index_by_id = {id(value): index for index, value in enumerate(walk.objects)}
        counts = []
        for source_id, counted in self.counted.items():
            index = index_by_id.get(source_id)
            if index is None or counted.since == UNKNOWN_START:
                continue
            count = SourceCount(
                index, counted.since, counted.taken, counted.at_forward, counted.first_batch, counted.first_sketch
            )
            node = walk.graph[index]
            is_queue = opaque.is_queue(node)
            if counted.is_for_evaluation and (self._is_prefetched(counted, node) if is_queue else counted.taken):
                waiting = _queued_items(counted.source) if node.kind is Kind.HIDDEN else 0
                counts.append(count._replace(is_for_evaluation=True, last_item=counted.last_item, waiting=waiting))
            elif not is_queue or counted.taken >= max(1, self._engine.steps - counted.since - 1):
                counts.append(count._replace(last_item=counted.last_item))

        def upstream_nodes(count: SourceCount) -> int:
            return len(list(opaque.iter_upstream(walk.graph, [count.node])))

        return sorted(counts, key=upstream_nodes, reverse=True)  # downstream first, as sources may be chained

    def _is_prefetched(self, counted: CountedSource, node: GraphNode) -> bool:
        """Return whether a new setup would fill a queue again, unlike a queue with the results of the loop's jobs."""
        capacity = vars(counted.source).get("maxsize", 0)
        counted.runs_ahead |= 0 < capacity <= _queued_items(counted.source)
        if node.first is None:
            return False
        if counted.runs_ahead or (not counted.taken and node.kind is not Kind.HIDDEN):
            return True
        has_jobs = any(other.has_puts for other in self.counted.values())
        return not has_jobs and bool(counted.taken or capacity > 0)

    def items_to_skip(
        self, source: object, saved: SourceCount, step: int, user_checkpoint_step: int, *, is_read_by_loop: bool
    ) -> tuple[int, bool]:
        """Compute how many items to skip to bring a source to its captured position.

        The setup may have already advanced the source to a user checkpoint, which shows as a different first batch. The
        items up to that checkpoint are then estimated from the average number of items per step.

        Args:
            source: The live source.
            saved: The source's captured counters.
            step: The step of the snapshot.
            user_checkpoint_step: The step of the user checkpoint that the setup has loaded, or 0.
            is_read_by_loop: Whether the head of a running loop reads the source, so that seeking has taken an item.

        Returns:
            The number of items, and whether that number is an estimate.
        """
        counted = self.counted.get(id(source))
        if saved.is_for_evaluation:
            return saved.taken - (0 if counted is None else counted.taken), False
        items_per_step = saved.at_forward / max(1, step - 1 - saved.since)
        is_moved = self.seems_moved(source, saved, user_checkpoint_step)

        if counted is None:
            items_before_forward = max(0, round(items_per_step) - (saved.taken - saved.at_forward))
            count = saved.taken + (0 if is_read_by_loop else items_before_forward)
        else:
            count = saved.taken - counted.taken
        if is_moved:
            count -= round(items_per_step * (user_checkpoint_step - saved.since))
        is_estimate = (is_moved or counted is None) and items_per_step != round(items_per_step)
        return count, is_estimate

    def repeat_warmup_items(
        self, source: object, saved: SourceCount, count: int, feeds: Collection[tuple[object, SourceCount]]
    ) -> None:
        """Keep a new iterator from taking its feed too far, because a warm-up has read that through an earlier one.

        Args:
            source: The live iterator, such as an ``islice``.
            saved: Its captured counters.
            count: The number of its items that are about to be discarded.
            feeds: The live sources that it reads, with their counters. Only one that has kept pace with it counts.
        """
        for feed, saved_feed in () if self.is_counted(source) else feeds:
            counted = self.counted.get(id(feed))
            if counted is not None and saved_feed.since + saved_feed.taken == saved.since + saved.taken:
                counted.repeats = max(0, min(counted.taken, count - (saved_feed.taken - counted.taken)))
                return

    def seems_moved(self, source: object, saved: SourceCount, user_checkpoint_step: int) -> bool:
        """Return whether the setup may have advanced a source to the user checkpoint, because it begins otherwise."""
        counted = self.counted.get(id(source))
        has_same_start = counted is not None and _has_same_first_batch(saved, counted)
        return user_checkpoint_step > saved.since and not (has_same_start or saved.is_for_evaluation)

    def has_other_last_item(self, source: object, saved: SourceCount) -> bool:
        """Return whether a source is not known to have delivered the captured last item. Call after ``skip_items``."""
        counted = self.counted.get(id(source))
        return saved.last_item not in (0, self._last_skipped if counted is None else counted.last_item)

    def is_counted(self, source: object) -> bool:
        return id(source) in self.counted

    def new_nodes(self, walk: WalkResult) -> list[int]:
        """Return the nodes of the sources that are too new to have an average of items per step."""
        new_ids = {key for key, counted in self.counted.items() if counted.since >= self._engine.steps - 1}
        return [index for index, value in enumerate(walk.objects) if id(value) in new_ids] if new_ids else []

    def uses_global_rng(self, source: object) -> bool:
        counted = self.counted.get(id(source))
        return counted is not None and counted.rng_use.is_found

    def first_batch_differs(self, source: object, saved: SourceCount) -> bool:
        """Return whether a source started with a different batch than the captured one, as with a time-based seed."""
        counted = self.counted.get(id(source))
        if counted is None or counted.since != saved.since or not (counted.first_batch and saved.first_batch):
            return False
        if saved.is_for_evaluation:  # the first batch is that of the training
            return False
        return not _has_same_first_batch(saved, counted)

    def skip_items(
        self, source: Any, saved: SourceCount, count: int, name: str, report_progress: Callable[[], None]
    ) -> tuple[str, Finding | None]:
        """Consume and discard items from a source.

        Args:
            source: An iterator or a queue.
            saved: The source's captured counters.
            count: The number of items to discard.
            name: The source's name in messages.
            report_progress: Called after each item, and while waiting for a queue.

        Returns:
            An error if the source ended too early, or an empty string; and a finding if its data may differ.
        """
        if hasattr(source, "__next__"):
            next_item: Callable[[], object] = functools.partial(next, self.counted.get(id(source)) or source)
            max_kept = 1
        else:
            next_item = functools.partial(_get_from_queue, source, report_progress)
            max_kept = MAX_REQUEUED_ITEMS

        recent_items: deque[object] = deque(maxlen=max_kept)
        rng_before = rng.pack(rng.get_rng())
        last_log_s = time.monotonic()
        for number in range(count):
            try:
                recent_items.append(next_item())
            except queue.Empty:  # the queue only holds responses to the program's requests, so put them back
                for item in recent_items:
                    source.put(item)
                return "", Finding("queue_empty", (name, str(number), str(count)))
            except StopIteration:
                return f"{name} ended after {number} of the {count} items needed to restore its position", None
            report_progress()
            if time.monotonic() - last_log_s >= LOG_INTERVAL_S:
                last_log_s = time.monotonic()
                write_log_line(
                    f"lmres: {name} is not seekable; rereading it to restore its position: item {number} of {count}"
                )

        self._last_skipped = _hash_item(recent_items[-1]) if saved.last_item and recent_items else 0
        if saved.waiting and not _await_items(source, saved.waiting, report_progress) and not saved.taken:
            return "", Finding("queue_not_refilled", (name,))
        if saved.is_for_evaluation and recent_items and self._last_skipped != saved.last_item:
            return "", Finding("random_evaluation", (name,))
        if rng_before != rng.pack(rng.get_rng()):
            return "", Finding("source_uses_global_rng", (name,))
        return "", None

    def restore_counts(
        self,
        walk: WalkResult,
        matches: Mapping[int, int],
        counts: Collection[SourceCount],
        restored_nodes: Collection[int],
    ) -> None:
        """Continue counting from the values in a restored snapshot.

        Args:
            walk: The program's objects after the restore.
            matches: Maps node indices in the captured graph to indices in ``walk``.
            counts: The captured counters.
            restored_nodes: The captured nodes whose positions were restored. All other positions become unknown.
        """
        self.watch(walk, lambda: 0)
        if not self.counted:
            return

        saved_counts = {}
        for count in counts:
            if (count.node in restored_nodes or count.is_idle) and count.node in matches:
                source = walk.objects[matches[count.node]]
                saved_counts[id(source)] = count

        index_by_id = {id(value): index for index, value in enumerate(walk.objects)}
        unknown = SourceCount(node=0, since=UNKNOWN_START, taken=0, at_forward=0, first_batch=0)
        for source_id, counted in self.counted.items():
            index = index_by_id.get(source_id)
            if index is not None and walk.graph[index].kind is Kind.ITERATOR:  # the restore has recreated this iterator
                upstream = (
                    walk.objects[inner] for inner, _ in opaque.iter_upstream(walk.graph, [index]) if inner != index
                )
                iterator_ids = (id(value) for value in upstream if hasattr(type(value), "__next__"))
                counted.feeds = [self.counted[key] for key in iterator_ids if key in self.counted]

            saved = saved_counts.get(source_id, unknown)
            counted.repeats = 0
            counted.since = saved.since
            counted.taken = saved.taken
            counted.at_forward = saved.at_forward
            counted.first_batch = saved.first_batch
            counted.first_sketch = saved.first_sketch
            counted.evaluation_use = EvaluationUse(is_known=saved.is_for_evaluation)
            counted.evaluation_use.feeds_training = not saved.is_for_evaluation and saved.taken != 0
            counted.last_item = saved.last_item


def _hash_item(item: object) -> int:
    try:
        return hash_data(item)
    except Exception as error:  # an item can be any object, and 0 stands for an unknown hash
        reraise_if_from_signal(error)
        return 0


def _queued_items(source: object) -> int:
    """Return the length of a queue between threads. That of a queue between processes is not needed."""
    return source.qsize() if isinstance(source, queue.Queue) else 0


def _has_bound_get(walk: WalkResult, source: object) -> bool:
    methods = (obj for obj in walk.objects if type(obj) is types.MethodType)
    return any(method.__self__ is source and method.__name__ == "get" for method in methods)


def _await_items(source: object, count: int, report_progress: Callable[[], None]) -> bool:
    """Wait until a queue holds ``count`` items. Return False if it stops growing before."""
    size = 0
    deadline_s = time.monotonic() + QUEUE_TIMEOUT_S
    while size < count:
        if _queued_items(source) > size:
            size = _queued_items(source)
            deadline_s = time.monotonic() + QUEUE_TIMEOUT_S
        elif are_threads_idle() or time.monotonic() > deadline_s:
            return False
        else:
            report_progress()
            threading.Event().wait(_POLL_S)
    return True


def are_threads_idle() -> bool:
    """Return whether the program has other threads, and all of them wait for a job, so that none will fill a queue."""
    threads = [thread for thread in threading.enumerate() if not thread.name.startswith("lmres")]
    return sum(map(views.count_waiters, views.CHANNELS)) == len(threads) - 1 > 0


def _get_from_queue(source: queue.Queue[object], report_progress: Callable[[], None]) -> object:
    for _ in range(QUEUE_TIMEOUT_S):
        if are_threads_idle() and source.empty():
            break
        with contextlib.suppress(queue.Empty):
            return source.get(timeout=1)
        report_progress()
    raise queue.Empty


def _find_sources(graph: Graph) -> Iterator[tuple[int, int, Any]]:
    """Yield (source index, holder index, key within the holder) for every reference to a source."""
    pending = [part[0] for name, part in graph[0].parts().items() if name[0] != SYNTHETIC_PREFIX and is_node(part)]
    seen = set(pending)
    for holder in pending:  # breadth-first: the list grows during the loop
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
            elif opaque.is_queue(node) or (node.kind is not Kind.PASS and _may_need_rereading(graph, part)):
                yield index, holder, key


def _may_need_rereading(graph: Graph, part: Part) -> bool:
    """Return whether an iterator has an opaque source, or nests generators, which a restore cannot always create."""
    if opaque.may_have_opaque_source(graph, part):
        return True
    kinds = [graph[index].kind for index, _ in opaque.iter_upstream(graph, part)]
    return kinds.count(Kind.GENERATOR) > 1 and Kind.PASS not in kinds


def _install_counter(walk: WalkResult, index: int, holder: int, part_key: Any, counted: CountedSource) -> bool:
    """Replace one reference to a source with its counting proxy. For a queue, replace ``get`` and ``put`` instead.

    Args:
        walk: The program's objects.
        index: The source's index in ``walk``.
        holder: The index of the scope or object that references the source.
        part_key: The key of the reference within the holder.
        counted: The proxy to install.

    Returns:
        Whether the proxy could be installed.
    """
    owner = walk.objects[holder]
    source = counted.source
    kind = walk.graph[holder].kind
    if opaque.is_queue(walk.graph[index]):
        with contextlib.suppress(TypeError):  # a queue written in C has no ``__dict__``
            vars(source)["get"] = counted
            vars(source)["put"] = counted.put_in_queue
            return True
    if not hasattr(type(source), "__next__") or kind is Kind.TUPLE:
        return False

    is_plain = type(source) is types.GeneratorType or type(source).__module__ in _PLAIN_ITERATOR_MODULES
    if kind is Kind.SCOPE and type(part_key) is int:
        frame = owner.frame
        flow = control_flow(frame.f_code)
        slots = flow.iterator_slots(frame.f_lasti)
        if part_key == len(slots) - 1 and flow.instructions[flow.index(frame.f_lasti)].opname in ("FOR_ITER", "SEND"):
            return False  # the current instruction is already using the iterator
        frames.write_stack(frame, slots[part_key], counted)
        # The walk omits a variable that only the loop's header reads, but a resume may run that header again.
        for name in [name for name, value in owner.variables().items() if value is source and is_plain]:
            owner.assign(name, counted)
    elif not is_plain:
        return False
    elif type(part_key) is str:
        views.set_attribute(owner, part_key, counted)
    elif type(owner) is list or (type(owner) is dict and type(part_key) is tuple):
        key = part_key[0] if type(part_key) is tuple else part_key
        owner[key] = counted
    else:
        return False
    return True


def _has_same_first_batch(saved: SourceCount, counted: CountedSource) -> bool:
    """Return whether a live source is known to have produced the same first batch as the captured source."""
    is_equal = counted.first_batch == saved.first_batch != 0
    return is_equal or sketches_match(counted.first_sketch, saved.first_sketch)
