"""Track each pass over a DataLoader: its initial state, its delivered batches and the states of its workers.

The data order of a pass depends on the states of the RNGs and the sampler at its start. These states are recorded once
per pass, so each batch only needs to be counted.
"""

import functools
import itertools
import sys
import time
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from threading import get_ident
from typing import Any, NamedTuple, NoReturn

import torch
from torch.utils.data._utils.fetch import _IterableDatasetFetcher
from torch.utils.data.dataloader import DataLoader, _DatasetKind
from torch.utils.data.dataloader import _BaseDataLoaderIter as LoaderIterator

from lmres.adapters.capture import rng
from lmres.adapters.interpose import patches, table, training_thread
from lmres.adapters.loaders import streams
from lmres.adapters.loaders.kinds import registry
from lmres.adapters.loaders.reference import LoaderReference
from lmres.adapters.loaders.sampler_changes import Numbers, SamplerChanges
from lmres.adapters.loaders.sampler_draws import SamplerDraws
from lmres.adapters.loaders.samplers import loader_length, sampler_sizes, save_sampler
from lmres.adapters.loaders.trail import STATE_ROOT, Trail, TrailRecorder
from lmres.adapters.loaders.workers import Restart, Task, WorkerAnswer, WorkerNote, skippable_batches
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.schema.findings import describe_loader
from lmres.adapters.spi.engine import Memory
from lmres.adapters.spi.hints import WALKED_ATTRIBUTES
from lmres.adapters.variables import shared_values, views
from lmres.adapters.variables.counted import RngUse
from lmres.adapters.variables.names import label_of
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.adapters.variables.opaque import has_opaque_source
from lmres.adapters.variables.serialization import serialize_objects
from lmres.adapters.verification.step_hashes import hash_batch
from lmres.errors import ResumeError
from lmres.system.log_output import write_log_line
from lmres.system.torch_support import explain_error

_PASS_ATTRIBUTE = "_lmres_pass"
_LEDGER_ATTRIBUTE = "_lmres_ledger"
HELD_BATCHES = 2
"""The number of batches that the program may hold: the current batch and one prefetched batch."""
FetchAsOf = Callable[[float, Callable[[], object]], object]
"""Runs a fetch in a worker, with the checkpoints that existed at a Unix time. It must be picklable."""


class LoaderPosition(NamedTuple):
    """The captured position of a loader pass, stored as the ``data`` of the iterator's graph node.

    Attributes:
        delivered: The number of batches returned to the program, including fetches that raised an error.
        is_over: Whether the iterator is exhausted.
        rng_at_creation: The packed global RNG states when the iterator was created.
        rng_at_first_index: The packed global RNG states when the first index was drawn.
        sampler: The serialized ``sampling_objects`` at the start of the pass.
        length: The number of batches per pass, or 0 if it is unknown.
        batch_size: The loader's batch size, or 0 if it has none.
        indices: A hash of the most recent indices or, for an iterable dataset, of the first batch.
        notes: The fields of each worker's latest ``WorkerNote``, by worker id.
        is_in_thread: Whether a thread other than the training thread fetched the last batch.
    """

    delivered: int
    is_over: bool
    rng_at_creation: bytes
    rng_at_first_index: bytes
    sampler: bytes
    length: int
    batch_size: int
    indices: int
    notes: dict[int, Any]
    is_in_thread: bool
    start_time_s: float = 0.0
    """The Unix time at which the pass started, or 0 if it is unknown."""
    draws: dict[int, bytes] | None = None
    """The RNG states for the sampler's recent draws; see ``SamplerDraws``. None if unknown."""
    changes: dict[int, Numbers] | None = None
    """The program's recent changes to the sampler; see ``SamplerChanges``. None if unknown."""
    trail: Sequence[Any] | None = None
    """The fields of a ``Trail``, if a resume would rely on a dataset's state."""
    rng_at_last_fetch: bytes = b""
    """The packed global RNG states before the last fetch, if that has followed the step and may use them."""


@dataclass(slots=True)
class PendingLoaderRestore:
    """The deferred work of restoring a loader pass. A pass that was not restored has the default values."""

    worker_states: Mapping[int, WorkerNote] = field(default_factory=dict)
    """The state that each worker must load, by worker id."""
    skipped_per_worker: int = 0
    """The number of batches that were skipped for each worker."""
    before_first_index: Callable[[], None] | None = None
    """Called before the first index is drawn from the sampler."""
    state: object = None
    load: Callable[[], None] | None = None
    """Loads ``state`` at the next fetch. Until then, the restore may still overwrite the dataset's attributes."""
    start_time_s: float = 0.0
    """Checkpoints written after this Unix time are hidden from iterable datasets in workers."""
    probation_end: int = 0
    """Fetch errors up to this batch count are attributed to the loaded state. 0 if no state was loaded."""
    draws: dict[int, bytes] = field(default_factory=dict)
    """The RNG states with which the sampler repeats its draws until the pass reaches its position."""
    changes: dict[int, Numbers] = field(default_factory=dict)
    """The changes to the sampler that are repeated on the way there."""


class LoaderPass:
    """The live state of one pass over a DataLoader, stored as an attribute of the iterator.

    ``LoaderPosition`` documents most attributes.
    """

    def __init__(self, loader: DataLoader, rng_at_creation: bytes) -> None:
        self.kind = registry.find_loader_kind(loader)
        """None unless the loader tracks its own position."""
        self.loader: Callable[[], DataLoader]
        if loader.persistent_workers or (self.kind is not None and self.kind.holds_iterator):
            self.loader = LoaderReference(loader)
        else:
            self.loader = lambda: loader
        self.num_workers: int = loader.num_workers
        self.length = loader_length(loader)
        self.rng_at_creation = rng_at_creation
        self.rng_at_first_index = b""
        self.rng_at_last_fetch = b""
        self.sampler = b""
        self.sampler_sizes = sampler_sizes(loader)
        self.start_time_s = time.time()
        self.delivered = 0
        self.requested = 0
        self.is_over = False
        self.is_in_thread = False
        self.indices: object = None
        self.draws = SamplerDraws()
        self.rng_use = RngUse()
        self.changes = SamplerChanges(loader)
        self.first_batch_hash = 0
        """The hash of an iterable dataset's first batch. A reread pass must start with the same batch."""
        self.worker_states: dict[int, WorkerNote] = {}
        self.load_error = ""
        self.start_state: dict[str, Any] | None = None
        """The state of a seekable dataset at the start of the pass; see ``streams.get_start_state``."""
        self.passes_before = streams.count_passes(loader.dataset)
        self.pending = PendingLoaderRestore()
        self.batches: deque[object] = deque(maxlen=HELD_BATCHES)
        """The most recent batches that were delivered during a resume."""
        self.trails: TrailRecorder | None = None
        """None unless a resume may rely on the ``state_dict`` of an iterable dataset. Workers report that."""
        self._is_state_unknown = isinstance(loader.dataset, torch.utils.data.IterableDataset) and not self.num_workers
        if self._is_state_unknown:
            self._record_from_start()

    def _record_from_start(self) -> None:
        self.trails = TrailRecorder(self.num_workers, Trail(0, {}, b"", b"", b"", []))

    def continue_trail(self, trail: Trail | None) -> None:
        """Replace what a restore has recorded with the trail that leads to the restored position, if any."""
        if self.trails is not None or trail is not None:
            self.trails = TrailRecorder(self.num_workers, trail)

    @property
    def first_sampler(self) -> tuple[bytes, tuple[int, int]]:
        """The sampler's state and its sizes at the start of the pass."""
        return self.sampler, self.sampler_sizes

    @property
    def is_starting(self) -> bool:
        """Whether workers have been asked for the first batch, so that the pass may begin at any moment."""
        return bool(self.num_workers) and not (self.delivered or self.is_over)

    def position(self, iterator: LoaderIterator) -> LoaderPosition:
        """Return the current position, for a snapshot."""
        indices = self.first_batch_hash
        if self.indices is not None and not is_stream(iterator):
            indices = _hash_indices(self.indices)
        skippable = self.delivered
        if self.num_workers:
            skippable = skippable_batches(self.worker_states, self.num_workers)
        trail = None
        changes_shared_values = any(note.totals for note in self.worker_states.values())  # a replay would count again
        if self.trails is not None and not changes_shared_values:
            trail = self.trails.ending_at(self.delivered)

        return LoaderPosition(
            delivered=self.delivered,
            is_over=self.is_over,
            rng_at_creation=self.rng_at_creation,
            rng_at_first_index=self.rng_at_first_index,
            sampler=self.sampler,
            length=self.length,
            batch_size=getattr(self.loader(), "batch_size", None) or 0,
            indices=indices,
            notes=self.notes(),
            is_in_thread=self.is_in_thread,
            start_time_s=self.pending.start_time_s or self.start_time_s,
            draws=self.draws.states_from(skippable - 1),
            changes=self.changes.recent.copy(),
            trail=None if trail is None else list(trail),
            rng_at_last_fetch=self.rng_at_last_fetch,
        )

    def notes(self) -> dict[int, Any]:
        """Return the states of the workers in the form of ``LoaderPosition.notes``."""
        return {worker: [note.count, note.data] for worker, note in self.worker_states.items()}

    def extend_trails(self, iterator: LoaderIterator, batch: object) -> None:
        """Record a delivered batch. After an error, a resume uses the dataset's state untested."""
        assert self.trails is not None
        try:
            if self._is_state_unknown and not streams.has_own_state(iterator._dataset_fetcher):
                self.trails = None
                return
            self._is_state_unknown = False
            self.trails.on_batch(batch, functools.partial(begin_trail, iterator))
        except Exception as error:
            reraise_if_from_signal(error)
            self.trails = None
            name = type(iterator._dataset).__name__
            write_log_line(f"lmres: a resume cannot test the state of the dataset {name}: {explain_error(error):.200}")

    def adopt_position(self, position: LoaderPosition) -> None:
        """Copy the bookkeeping of a captured position into this pass, without moving the iterator."""
        self.rng_at_creation = position.rng_at_creation
        self.rng_at_first_index = position.rng_at_first_index
        self.sampler = position.sampler
        self.delivered = position.delivered
        self.is_over = position.is_over
        self.first_batch_hash = position.indices

    def start_at(self, delivered: int, start_state: dict[str, Any] | None, *, is_over: bool) -> None:
        """Mark a restarted pass as having already returned ``delivered`` batches."""
        if self.pending.before_first_index is not None:  # no index was prefetched for a worker
            self.before_index()
        self.delivered = delivered
        self.start_state = start_state
        self.is_over = is_over

    def skip(self, indices: Iterator[object], count: int) -> None:
        """Record the RNG states, and then discard the first ``count`` items of the sampler's iterator."""
        self.rng_at_first_index = rng.pack(rng.get_rng())
        if not count:
            return
        changed_at = sorted(position for position in self.pending.changes if position < count - 1)
        for start, stop in itertools.pairwise([0, *changed_at, count - 1]):
            self.changes.before_draw(start, self.pending.changes)
            if last := deque(itertools.islice(indices, stop - start), maxlen=1):
                self.indices = last[0]
            self.changes.after_draw()
        self.draws.position = count - 1
        self.draw(lambda: next(indices, self.indices))

    def draw(self, next_indices: Callable[[], object]) -> None:
        """Set ``indices`` to the sampler's next item. During a restore, repeat the conditions of the original draw."""
        self.changes.before_draw(self.draws.position, self.pending.changes)
        self.indices = self.draws.draw(next_indices, self.pending.draws)
        self.changes.after_draw()

    def set_probation_end(self, batch: int) -> None:
        self.pending.probation_end = batch

    def defer_load(self, state: object, load: Callable[[], None]) -> None:
        """Schedule ``load`` for the next fetch. Until then, snapshots store ``state`` as the state of the pass."""
        self.pending.state = state
        self.pending.load = load

    def before_index(self) -> None:
        """Prepare to draw an index. The first call records the RNG states, or skips to the restored position."""
        before_first = self.pending.before_first_index
        self.pending.before_first_index = None
        if before_first is not None:
            before_first()
        elif not self.rng_at_first_index:
            self.rng_at_first_index = rng.pack(rng.get_rng())

    def make_task(self, iterator: LoaderIterator, indices: object, fetch_as_of: FetchAsOf | None) -> Task:
        """Wrap a batch's indices in a ``Task``. Each worker's first task also carries the state to restore."""
        is_stateful = self.kind is not None
        task = Task(indices, is_stateful, is_stateful and is_stream(iterator))
        if self.requested > self.num_workers:
            return task

        task.count = self.pending.skipped_per_worker
        if (ledger := get_ledger(iterator)) is not None:
            task.ledger = ledger.path
        if is_stateful:  # a stateful loader may start with any worker
            task.notes = self.pending.worker_states
        else:
            task.notes = {
                worker: note for worker, note in self.pending.worker_states.items() if worker == self.requested - 1
            }
            if is_stream(iterator) and self.pending.start_time_s and fetch_as_of is not None:
                task.first_fetch = functools.partial(fetch_as_of, self.pending.start_time_s)
        return task

    def unwrap_answer(self, answer: WorkerAnswer) -> object:
        """Record the state and any load error in a worker's answer, and return its batch."""
        self.load_error = self.load_error or answer.problem
        if answer.note is not None:
            self.worker_states[answer.worker] = answer.note
        if answer.has_dataset_state and self.trails is None:
            self._record_from_start()
        return answer.batch


def _hash_indices(indices: Any) -> int:
    """Hash the indices of a batch, except for objects whose ``repr`` contains a memory address."""
    if hasattr(indices, "tolist"):
        indices = indices.tolist()
    if not isinstance(indices, (list, tuple)):
        indices = [indices]
    stable_indices = [index for index in indices if type(index) is int or " at 0x" not in repr(index)]
    return zlib.crc32(repr(stable_indices).encode())


def get_loader_pass(iterator: object) -> LoaderPass | None:
    """Return the pass of a tracked DataLoader iterator, or None for any other object."""
    if not issubclass(type(iterator), LoaderIterator):
        return None
    return vars(iterator).get(_PASS_ATTRIBUTE)


def get_ledger(iterator: LoaderIterator) -> shared_values.Ledger | None:
    ledger: shared_values.Ledger | None = vars(iterator).get(_LEDGER_ATTRIBUTE)
    return ledger


def _settled_totals(reference: weakref.ref[LoaderIterator], worker: int) -> shared_values.Totals | None:
    """Return a worker's changes to shared values at its saved state, or None if a resume would not fetch from there."""
    loader_pass = get_loader_pass(reference())
    if loader_pass is None:
        return None
    notes = loader_pass.worker_states
    if loader_pass.is_over:  # see ``LoaderRestorer.move``
        is_persistent = loader_pass.loader().persistent_workers
        if not is_persistent or loader_pass.kind is not None or len(notes) < loader_pass.num_workers:
            return None
    return (notes[worker].totals if worker in notes else None) or {}


def is_stream(iterator: LoaderIterator) -> bool:
    """Return whether the iterator reads an ``IterableDataset``."""
    return bool(iterator._dataset_kind == _DatasetKind.Iterable)


def _iterator_node(iterator: LoaderIterator) -> GraphNode:
    """Build the node that represents a DataLoader iterator in the object graph."""
    loader_pass = get_loader_pass(iterator)
    label = label_of(type(iterator))
    if loader_pass is None:
        fetcher = vars(iterator).get("_dataset_fetcher")
        if hasattr(fetcher, "dataset_iter"):
            return GraphNode(Kind.OBJECT, label, ["_dataset_fetcher"], [fetcher])
        return GraphNode(Kind.HIDDEN, label)
    loader = loader_pass.loader()
    parts = {"loader": loader}
    if loader_pass.start_state is None and loader_pass.delivered and not loader_pass.is_over:
        loader_pass.start_state = streams.get_start_state(loader.dataset)
    if loader_pass.start_state is None and loader_pass.is_starting:
        loader_pass.start_state = streams.get_pending_state(loader.dataset, loader_pass.passes_before)
    if loader_pass.start_state is not None:
        parts["origin"] = loader_pass.start_state

    kind = loader_pass.kind
    is_local_stream = loader_pass.start_state is None and is_stream(iterator) and not loader_pass.num_workers
    if loader_pass.pending.load is not None:
        parts["state"] = loader_pass.pending.state
    elif kind is not None:
        if is_local_stream and _may_use_graph(iterator, loader_pass):
            parts |= _stream_parts(iterator)
        parts["state"] = kind.get_state(loader, iterator)
    elif is_local_stream:
        if _may_use_graph(iterator, loader_pass):
            parts |= _stream_parts(iterator)
        parts["state"] = streams.get_state(iterator._dataset_fetcher)
    return GraphNode(Kind.PASS, label, list(parts), list(parts.values()), data=list(loader_pass.position(iterator)))


def begin_trail(iterator: LoaderIterator) -> Trail | None:
    """Save the current position of a pass as the start of a trail.

    Returns:
        None if a resume would restore the pass without the dataset's state. Its trails are then no longer recorded.
    """
    loader_pass = get_loader_pass(iterator)
    assert loader_pass is not None
    loader = loader_pass.loader()
    if not loader_pass.num_workers and _is_in_graph(iterator, loader_pass):
        loader_pass.trails = None
        return None

    state = None
    if loader_pass.kind is not None:
        state = loader_pass.kind.get_state(loader, iterator)
    elif not loader_pass.num_workers:
        state = streams.get_state(iterator._dataset_fetcher)
    roots = {"dataset": loader.dataset}
    saved_state, _ = serialize_objects(roots | {STATE_ROOT: state}, excluded=[loader.dataset], is_whole=True)
    if loader_pass.num_workers:
        return Trail(loader_pass.delivered, loader_pass.notes(), saved_state, b"", b"", [])
    saved_dataset, _ = serialize_objects(roots)
    return Trail(loader_pass.delivered, {}, saved_state, saved_dataset, rng.pack(rng.get_rng()), [])


def _may_use_graph(iterator: LoaderIterator, loader_pass: LoaderPass) -> bool:
    """Return whether the object graph includes the iterator of an in-process stream."""
    if loader_pass.kind is not None:
        return loader_pass.kind.prefers_object_graph
    return registry.find_stream_kind(iterator._dataset_fetcher.dataset) is None


def _is_in_graph(iterator: LoaderIterator, loader_pass: LoaderPass) -> bool:
    """Return whether the object graph holds the whole position of an in-process stream."""
    if not _may_use_graph(iterator, loader_pass):
        return False
    _, graph = serialize_objects(_stream_parts(iterator))
    return not has_opaque_source(graph, graph[0].parts()["stream"])


def _stream_parts(iterator: LoaderIterator) -> dict[str, object]:
    fetcher = iterator._dataset_fetcher
    return {"stream": fetcher.dataset_iter, "ended": fetcher.ended}


class LoaderTracker:
    """Patches torch's DataLoader iterators to track their passes. Iterating over it yields the live iterators."""

    def __init__(self, engine: Memory, fetch_as_of: FetchAsOf | None = None) -> None:
        self.before_fetch: Callable[[LoaderPass], None] | None = None
        self.captured_step = -1
        """The step of the pending capture. The loop's header may fetch the next batch before it."""
        self._fetch_as_of = fetch_as_of
        self._is_tracked: Callable[[DataLoader], bool] = lambda loader: engine.is_protected
        self._next_restore: tuple[PendingLoaderRestore, int] | None = None
        self._retained_batches = HELD_BATCHES
        self._on_error: Callable[[], None] = lambda: None
        self._fail: Callable[[str], None] | None = None
        self._engine = engine
        self._numbers = itertools.count()
        self._iterators: weakref.WeakValueDictionary[int, LoaderIterator] = weakref.WeakValueDictionary()

        views.SPECIAL[LoaderIterator] = _iterator_node
        WALKED_ATTRIBUTES[_IterableDatasetFetcher] = ("dataset_iter", "ended")
        patches.wrap(table.LOADERS, LoaderIterator, "__init__", self._wrap_init)
        patches.wrap(table.LOADERS, LoaderIterator, "_next_index", self._wrap_next_index)
        patches.wrap(table.LOADERS, LoaderIterator, "__next__", self._wrap_next)

    def __iter__(self) -> Iterator[LoaderIterator]:
        return iter(list(self._iterators.values()))

    def running(self) -> list[tuple[int, int]]:
        """Return the length and the number of delivered batches of each pass that has not ended."""
        return [(each.length, each.delivered) for each in filter(None, map(get_loader_pass, self)) if not each.is_over]

    def track_only(self, is_tracked: Callable[[DataLoader], bool]) -> None:
        """Select the loaders whose further passes are tracked."""
        self._is_tracked = is_tracked

    def pass_counts(self, objects: Sequence[object]) -> list[tuple[int, int]]:
        """Return the index and the pass count of each dataset among ``objects`` that counts its passes.

        The count outlives the iterators. It is omitted while a pass is starting, whose restore sets it.
        """
        classes = {cls for cls in set(map(type, objects)) if issubclass(cls, torch.utils.data.IterableDataset)}
        if not classes:
            return []
        starting = [each.loader().dataset for each in filter(None, map(get_loader_pass, self)) if each.is_starting]
        counts = (
            (index, streams.count_passes(obj))
            for index, obj in enumerate(objects)
            if type(obj) in classes and not any(obj is dataset for dataset in starting)
        )
        return [(index, count) for index, count in counts if count is not None]

    def retain_batches(self, count: int) -> None:
        """Set how many recent batches each new pass retains during a resume."""
        self._retained_batches = count

    def drop_batches(self) -> None:
        """Drop the batches that were kept during the resume."""
        for loader_pass in filter(None, map(get_loader_pass, self)):
            loader_pass.batches.clear()

    def report_load_error(self) -> None:
        """Report to the error callback that a dataset has failed to load its saved state."""
        self._on_error()

    def set_error_callback(self, on_error: Callable[[], None]) -> None:
        """Call ``on_error`` when a pass raises an exception soon after it was restored from a saved state."""
        self._on_error = on_error

    def set_fault_callback(self, fail: Callable[[str], None]) -> None:
        """Call ``fail`` to end the attempt if a worker loses its position after the restore, at its first fetch."""
        self._fail = fail

    def _refuse_position(self, iterator: LoaderIterator, problem: str) -> NoReturn:
        message = f"a loader worker could not restore {describe_loader(type(iterator._dataset).__name__)}: {problem}"
        self._on_error()
        if self._engine.phase == "live" and self._fail is not None:
            self._fail(message)
        raise ResumeError(message)

    def restore_next_pass(self, move: PendingLoaderRestore, first_batch_hash: int) -> None:
        """Attach a pending restore, and the captured hash of the first batch, to the next pass that starts."""
        self._next_restore = move, first_batch_hash

    def _start_pass(self, iterator: LoaderIterator, loader: DataLoader, rng_at_creation: bytes) -> LoaderPass:
        """Attach a new ``LoaderPass`` to an iterator, and save the initial state of the sampler."""
        if get_loader_pass(iterator) is None:
            self._iterators[next(self._numbers)] = iterator
        loader_pass = LoaderPass(loader, rng_at_creation)
        vars(iterator)[_PASS_ATTRIBUTE] = loader_pass
        loader_pass.batches = deque(maxlen=self._retained_batches)

        loader_pass.sampler = save_sampler(loader)
        if self._engine.phase == "seek" and self._engine.lost_times:  # a checkpoint of a lost step may be incomplete
            last_lost_interval = self._engine.lost_times[-1]
            loader_pass.pending.start_time_s = last_lost_interval[0]
        if self._next_restore is not None:
            loader_pass.pending, loader_pass.first_batch_hash = self._next_restore
            loader_pass.worker_states = dict(loader_pass.pending.worker_states)
            self._next_restore = None
        return loader_pass

    def _wrap_init(self, original: Callable[..., object]) -> Callable[..., object]:
        def call(iterator: LoaderIterator, loader: DataLoader, *args: object, **kwargs: object) -> None:
            # fastai creates these iterators for its own loader class, which is not tracked. Without workers, its
            # dataset iterators are captured through the object graph.
            if self._is_tracked(loader) and isinstance(loader, DataLoader) and "sampler" in vars(loader):
                self._start_pass(iterator, loader, rng.pack(rng.get_rng()))
                if (old_ledger := get_ledger(iterator)) is not None:  # a resume has stopped the earlier workers
                    old_ledger.undo_since_mark()
                if loader.num_workers and "multiprocessing.sharedctypes" in sys.modules:
                    settled = functools.partial(_settled_totals, weakref.ref(iterator))
                    vars(iterator)[_LEDGER_ATTRIBUTE] = shared_values.Ledger(loader.num_workers, settled)
                if loader.persistent_workers and not patches.is_installed(table.PERSISTENT_WORKERS):
                    patches.wrap(table.PERSISTENT_WORKERS, LoaderIterator, "_reset", self._wrap_reset)
            previous_dataset = vars(iterator).get("_dataset")
            original(iterator, loader, *args, **kwargs)
            if previous_dataset is not None and previous_dataset is vars(loader).get("dataset"):
                # A DataLoader subclass may expose a different dataset outside its ``__iter__``.
                iterator._dataset = previous_dataset

        return call

    def _wrap_reset(self, original: Callable[..., object]) -> Callable[..., object]:
        def call(
            iterator: LoaderIterator, loader: DataLoader, first_iter: bool = False, *args: object, **kwargs: object
        ) -> None:
            old_pass = get_loader_pass(iterator)
            if old_pass is not None and not first_iter:  # persistent workers carry their state into the next pass
                new_pass = self._start_pass(iterator, loader, old_pass.rng_at_creation)
                new_pass.rng_at_first_index = rng.pack(rng.get_rng())
                # A stateful loader saves its seed, so ``Restart`` must not replace the seed. Its workers send their
                # state with every batch anyway.
                if new_pass.kind is not None:
                    new_pass.worker_states = {
                        worker: note._replace(count=0) for worker, note in old_pass.worker_states.items()
                    }
                    unloaded = (
                        worker
                        for worker, goal in old_pass.pending.worker_states.items()
                        if goal is old_pass.worker_states[worker]
                    )
                    new_pass.pending.worker_states = {worker: new_pass.worker_states[worker] for worker in unloaded}
                elif not isinstance(loader.dataset, torch.utils.data.IterDataPipe):
                    iterator._shared_seed = Restart(new_pass.worker_states, old_pass.pending.worker_states)
            original(iterator, loader, first_iter, *args, **kwargs)

        return call

    def _wrap_next_index(self, original: Callable[..., object]) -> Callable[..., object]:
        def call(iterator: LoaderIterator) -> object:
            loader_pass: LoaderPass | None = vars(iterator).get(_PASS_ATTRIBUTE)
            if loader_pass is None:
                return original(iterator)
            if not loader_pass.rng_at_first_index or loader_pass.pending.before_first_index is not None:
                loader_pass.before_index()
            loader_pass.draw(functools.partial(original, iterator))
            indices = loader_pass.indices
            loader_pass.requested += 1
            if loader_pass.num_workers:
                return loader_pass.make_task(iterator, indices, self._fetch_as_of)
            return indices

        return call

    def _wrap_next(self, original: Callable[..., object]) -> Callable[..., object]:
        engine = self._engine

        def call(iterator: LoaderIterator) -> object:
            loader_pass: LoaderPass | None = vars(iterator).get(_PASS_ATTRIBUTE)
            if loader_pass is None:
                return original(iterator)
            loader_pass.is_in_thread = get_ident() != training_thread.ident
            if self.before_fetch is not None and not loader_pass.is_in_thread:
                with engine.ours:
                    self.before_fetch(loader_pass)
            may_draw = loader_pass.rng_use.is_found or not (loader_pass.delivered or loader_pass.num_workers)
            is_held = may_draw and self.captured_step == engine.steps
            loader_pass.rng_at_last_fetch = rng.pack(rng.get_rng()) if is_held else b""
            load, loader_pass.pending.load = loader_pass.pending.load, None
            try:
                with engine.ours:
                    if load is not None:
                        batch = streams.load_and_fetch(iterator._dataset, load, functools.partial(original, iterator))
                    elif loader_pass.rng_use.tests_left and not loader_pass.num_workers:
                        batch = loader_pass.rng_use.fetch(original, iterator)
                    else:
                        batch = original(iterator)
            except StopIteration:
                finished_pass: LoaderPass = vars(iterator)[_PASS_ATTRIBUTE]
                if finished_pass.start_state is None:
                    finished_pass.start_state = streams.get_start_state(iterator._dataset)
                finished_pass.is_over = True
                raise
            except Exception:  # the program may continue with the next batch
                vars(iterator)[_PASS_ATTRIBUTE].delivered += 1
                if loader_pass.delivered <= loader_pass.pending.probation_end:
                    self._on_error()
                raise

            current_pass: LoaderPass = vars(iterator)[_PASS_ATTRIBUTE]  # loading a state may have started a new pass
            current_pass.delivered += 1
            if type(batch) is WorkerAnswer:
                if batch.has_lost_position:
                    self._refuse_position(iterator, batch.problem)
                batch = current_pass.unwrap_answer(batch)
            if current_pass.delivered == 1 and is_stream(iterator):
                batch_hash = hash_batch(((batch,), {}))
                if type(batch_hash) is int:
                    current_pass.first_batch_hash = batch_hash % 2**32 or current_pass.first_batch_hash
            if current_pass.trails is not None:
                with engine.ours:
                    current_pass.extend_trails(iterator, batch)
            if engine.phase != "live" and engine.resume_step:
                current_pass.batches.append(batch)
            return batch

        return call
