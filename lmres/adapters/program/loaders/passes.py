"""Follow each pass over a data loader: how it began, how many batches it has delivered, and what its workers noted.

The order of a pass depends on the random generators and on the sampler at its beginning. So these are noted once for
each pass, and a batch costs only a count.
"""

import functools
import itertools
import time
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch.utils.data._utils.fetch import _IterableDatasetFetcher
from torch.utils.data.dataloader import DataLoader, _DatasetKind
from torch.utils.data.dataloader import _BaseDataLoaderIter as LoaderIterator

from lmres.adapters.capture import rng
from lmres.adapters.interpose import patches, table, training_thread
from lmres.adapters.program.loaders import streams
from lmres.adapters.program.loaders.kinds import registry
from lmres.adapters.program.loaders.sampler_draws import SamplerDraws
from lmres.adapters.program.loaders.workers import Restart, Task, WorkerAnswer, WorkerNote, skippable_batches
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.spi.engine import Memory
from lmres.adapters.variables import views
from lmres.adapters.variables.names import label_of
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.adapters.variables.serialization import restore_objects, root_classes, serialize_objects
from lmres.adapters.verification.step_hashes import hash_batch

_PASS_ATTRIBUTE = "_lmres_pass"
HELD_BATCHES = 2
"""The program may hold so many batches: its present one, and one that it has fetched ahead."""


class LoaderPosition(NamedTuple):
    """The ``data`` of a pass's node. ``made``, ``first``: the packed generators when the iterator was made, and at its
    first index. ``sampler``: frozen at the beginning. ``length``: of the loader, 0 if it has none. ``indices``: a hash
    of the last ones, or of a stream's first batch. ``notes``: of each worker."""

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
    """When the pass began, in Unix seconds. 0 before format 12."""
    draws: dict[int, bytes] | None = None
    """See ``SamplerDraws.states``. None before format 12."""


@dataclass(slots=True)
class PendingLoaderRestore:
    """What is still to be done for a pass that a resume has moved. All other passes have the defaults."""

    worker_states: Mapping[int, WorkerNote] = field(default_factory=dict)
    """The note that each worker loads."""
    skipped_per_worker: int = 0
    """The batches that each worker has left out."""
    before_first_index: Callable[[], None] | None = None
    """Called before the first index is taken."""
    state: object = None
    load: Callable[[], None] | None = None
    """Loads that state of a stream, at the next fetch: before it, the stream's attributes may be written."""
    start_time_s: float = 0.0
    """A stream in a loader worker must not find checkpoints that were written after this time."""
    probation_end: int = 0
    """If the pass has loaded a state, an error up to this batch may come from that."""
    draws: dict[int, bytes] = field(default_factory=dict)
    """The generator states with which the sampler repeats its draws, until the pass is at its place."""


class LoaderPass:
    """One pass over a data loader, as an attribute of its iterator. ``LoaderPosition`` describes most of the fields."""

    def __init__(self, loader: DataLoader, rng_at_creation: bytes) -> None:
        self.kind = registry.find_loader_kind(loader)
        """None unless the loader tracks its own position."""
        self.loader: Callable[[], DataLoader]
        # A loader may hold its iterator. If that held the loader too, neither would be freed.
        if loader.persistent_workers or (self.kind is not None and self.kind.holds_iterator):
            self.loader = weakref.ref(loader)
        else:
            self.loader = lambda: loader
        self.num_workers: int = loader.num_workers
        self.length = loader_length(loader)
        self.rng_at_creation = rng_at_creation
        self.rng_at_first_index = b""
        self.sampler = b""
        self.start_time_s = time.time()
        self.delivered = 0
        self.requested = 0
        self.is_over = False
        self.is_in_thread = False
        self.indices: object = None
        self.draws = SamplerDraws()
        self.first_batch_hash = 0
        """Of a stream, as a hash. One that is read again must begin with the same."""
        self.worker_states: dict[int, WorkerNote] = {}
        self.load_error = ""
        self.start_state: dict[str, Any] | None = None
        """See ``streams.get_start_state``."""
        self.pending = PendingLoaderRestore()
        self.batches: deque[object] = deque(maxlen=HELD_BATCHES)
        """The last ones that were delivered during a resume."""

    def position(self, iterator: LoaderIterator) -> LoaderPosition:
        indices = self.first_batch_hash
        if self.indices is not None and not is_stream(iterator):
            indices = _hash_indices(self.indices)
        skippable = self.delivered
        if self.num_workers:
            skippable = skippable_batches(self.worker_states, self.num_workers)

        return LoaderPosition(
            delivered=self.delivered,
            is_over=self.is_over,
            rng_at_creation=self.rng_at_creation,
            rng_at_first_index=self.rng_at_first_index,
            sampler=self.sampler,
            length=self.length,
            batch_size=getattr(self.loader(), "batch_size", None) or 0,
            indices=indices,
            notes={worker: list(note) for worker, note in self.worker_states.items()},
            is_in_thread=self.is_in_thread,
            start_time_s=self.pending.start_time_s or self.start_time_s,
            draws=self.draws.states_from(skippable - 1),
        )

    def adopt_position(self, position: LoaderPosition) -> None:
        """Count as the captured pass from now on."""
        self.rng_at_creation = position.rng_at_creation
        self.rng_at_first_index = position.rng_at_first_index
        self.sampler = position.sampler
        self.delivered = position.delivered
        self.is_over = position.is_over
        self.first_batch_hash = position.indices

    def start_at(self, delivered: int, start_state: dict[str, Any] | None, *, is_over: bool) -> None:
        """Count a moved pass as if it had delivered so many batches."""
        if self.pending.before_first_index is not None:  # no worker has asked for an index
            self.before_index()
        self.delivered = delivered
        self.start_state = start_state
        self.is_over = is_over

    def skip(self, indices: Iterator[object], count: int) -> None:
        """Note the generators, and leave out so many indices."""
        self.rng_at_first_index = rng.pack(rng.get_rng())
        if not count:
            return
        if last := deque(itertools.islice(indices, count - 1), maxlen=1):
            self.indices = last[0]
        self.draws.position = count - 1
        self.indices = self.draws.draw(lambda: next(indices, self.indices), self.pending.draws)

    def restore_sampler(self, position: LoaderPosition, loader: DataLoader) -> None:
        """Do so unless a new setting has changed the size of the batches or the kind of the sampler."""
        if not position.sampler or (loader.batch_size or 0) != position.batch_size:
            return
        # The first two classes are those of the batch sampler and the sampler.
        if not self.sampler or root_classes(position.sampler)[:2] == root_classes(self.sampler)[:2]:
            restore_objects(position.sampler, sampling_objects(loader))

    def set_probation_end(self, batch: int) -> None:
        self.pending.probation_end = batch

    def defer_load(self, state: object, load: Callable[[], None]) -> None:
        self.pending.state = state
        self.pending.load = load

    def before_index(self) -> None:
        """Call it before an index is taken. At the first one it notes the generators, or skips to the place."""
        before_first = self.pending.before_first_index
        self.pending.before_first_index = None
        if before_first is not None:
            before_first()
        elif not self.rng_at_first_index:
            self.rng_at_first_index = rng.pack(rng.get_rng())

    def make_task(self, iterator: LoaderIterator, indices: object) -> Task:
        is_stateful = self.kind is not None and self.loader() is not None
        task = Task(indices, is_stateful, is_stateful and is_stream(iterator))
        if self.requested > self.num_workers:
            return task

        task.count = self.pending.skipped_per_worker
        if is_stateful:  # such a loader may begin with any worker
            task.notes = self.pending.worker_states
        else:
            task.notes = {
                worker: note for worker, note in self.pending.worker_states.items() if worker == self.requested - 1
            }
            if is_stream(iterator):
                task.began_s = self.pending.start_time_s
        return task

    def unwrap_answer(self, answer: WorkerAnswer) -> object:
        self.load_error = self.load_error or answer.problem
        if answer.note is not None:
            self.worker_states[answer.worker] = answer.note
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
    if not issubclass(type(iterator), LoaderIterator):
        return None
    return vars(iterator).get(_PASS_ATTRIBUTE)


def is_stream(iterator: LoaderIterator) -> bool:
    return bool(iterator._dataset_kind == _DatasetKind.Iterable)


def loader_length(loader: DataLoader) -> int:
    try:
        return len(loader._index_sampler)  # that of the loader would make a stream warn when it gives more
    except (TypeError, NotImplementedError):
        return 0


def sampling_objects(loader: DataLoader) -> dict[str, object]:
    """Return what decides the order of a pass, beside the random generators of the process."""
    roots = {name: getattr(loader, name) for name in ("batch_sampler", "sampler", "generator")}
    if isinstance(loader.dataset, torch.utils.data.IterableDataset) and not loader.num_workers:
        roots["dataset"] = loader.dataset
    return roots


def _iterator_node(iterator: LoaderIterator) -> GraphNode:
    loader_pass = get_loader_pass(iterator)
    label = label_of(type(iterator))
    if loader_pass is None:
        fetcher = vars(iterator).get("_dataset_fetcher")
        if hasattr(fetcher, "dataset_iter"):
            return GraphNode(Kind.OBJECT, label, ["_dataset_fetcher"], [fetcher])
        return GraphNode(Kind.HIDDEN, label)
    loader = loader_pass.loader()
    if loader is None:
        return GraphNode(Kind.HIDDEN, label)

    parts = {"loader": loader}
    if loader_pass.start_state is None and loader_pass.delivered and not loader_pass.is_over:
        loader_pass.start_state = streams.get_start_state(loader.dataset)
    if loader_pass.start_state is not None:
        parts["origin"] = loader_pass.start_state

    kind = loader_pass.kind
    is_local_stream = loader_pass.start_state is None and is_stream(iterator) and not loader_pass.num_workers
    if loader_pass.pending.load is not None:
        parts["state"] = loader_pass.pending.state
    elif kind is not None:
        if is_local_stream and kind.prefers_object_graph:
            parts |= _stream_parts(iterator)
        parts["state"] = kind.get_state(loader, iterator)
    elif is_local_stream:
        if registry.find_stream_kind(iterator._dataset_fetcher.dataset) is None:
            parts |= _stream_parts(iterator)
        parts["state"] = streams.get_state(iterator._dataset_fetcher)
    return GraphNode(Kind.PASS, label, list(parts), list(parts.values()), data=list(loader_pass.position(iterator)))


def _stream_parts(iterator: LoaderIterator) -> dict[str, object]:
    fetcher = iterator._dataset_fetcher
    return {"stream": fetcher.dataset_iter, "ended": fetcher.ended}


class LoaderTracker:
    """Patches torch's iterators, and knows those that are in use."""

    def __init__(self, engine: Memory) -> None:
        self._next_restore: tuple[PendingLoaderRestore, int] | None = None
        self._retained_batches = HELD_BATCHES
        self._on_error: Callable[[], None] = lambda: None
        self._engine = engine
        self._numbers = itertools.count()
        self._iterators: weakref.WeakValueDictionary[int, LoaderIterator] = weakref.WeakValueDictionary()

        views.SPECIAL[LoaderIterator] = _iterator_node
        views.walk_only(_IterableDatasetFetcher, ("dataset_iter", "ended"))
        patches.wrap(table.LOADERS, LoaderIterator, "__init__", self._wrap_init)
        patches.wrap(table.LOADERS, LoaderIterator, "_next_index", self._wrap_next_index)
        patches.wrap(table.LOADERS, LoaderIterator, "__next__", self._wrap_next)

    def __iter__(self) -> Iterator[LoaderIterator]:
        return iter(list(self._iterators.values()))

    def retain_batches(self, count: int) -> None:
        """Keep so many of the last batches of each later pass, during a resume."""
        self._retained_batches = count

    def drop_batches(self) -> None:
        """Drop the batches that were kept during the resume."""
        for loader_pass in filter(None, map(get_loader_pass, self)):
            loader_pass.batches.clear()

    def report_load_error(self) -> None:
        """Note that a stream could not load its state."""
        self._on_error()

    def set_error_callback(self, on_error: Callable[[], None]) -> None:
        """Call this function when a pass raises soon after it was set to its place."""
        self._on_error = on_error

    def restore_next_pass(self, move: PendingLoaderRestore, first_batch_hash: int) -> None:
        """Let the next pass that begins be a moved one. ``first_batch_hash``: as in ``LoaderPass``."""
        self._next_restore = move, first_batch_hash

    def _start_pass(self, iterator: LoaderIterator, loader: DataLoader, rng_at_creation: bytes) -> LoaderPass:
        if get_loader_pass(iterator) is None:
            self._iterators[next(self._numbers)] = iterator
        loader_pass = LoaderPass(loader, rng_at_creation)
        vars(iterator)[_PASS_ATTRIBUTE] = loader_pass
        loader_pass.batches = deque(maxlen=self._retained_batches)

        roots = sampling_objects(loader)
        excluded = () if "dataset" in roots else [loader.dataset]
        try:
            loader_pass.sampler, _ = serialize_objects(roots, excluded=excluded)
        except Exception as error:  # the hash of the indices shows whether that matters
            reraise_if_from_signal(error)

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
            # fastai makes these iterators for an object of its own. Without workers, their streams are walked.
            if self._engine.is_protected and isinstance(loader, DataLoader) and "sampler" in vars(loader):
                self._start_pass(iterator, loader, rng.pack(rng.get_rng()))
                if loader.persistent_workers and not patches.is_installed(table.PERSISTENT_WORKERS):
                    patches.wrap(table.PERSISTENT_WORKERS, LoaderIterator, "_reset", self._wrap_reset)
            previous_dataset = vars(iterator).get("_dataset")
            original(iterator, loader, *args, **kwargs)
            if previous_dataset is not None and previous_dataset is vars(loader).get("dataset"):
                iterator._dataset = previous_dataset  # outside of its ``__iter__``, a subclass may show another one

        return call

    def _wrap_reset(self, original: Callable[..., object]) -> Callable[..., object]:
        def call(
            iterator: LoaderIterator, loader: DataLoader, first_iter: bool = False, *args: object, **kwargs: object
        ) -> None:
            old_pass = get_loader_pass(iterator)
            if old_pass is not None and not first_iter:  # workers that persist carry their state into the next pass
                new_pass = self._start_pass(iterator, loader, old_pass.rng_at_creation)
                new_pass.rng_at_first_index = rng.pack(rng.get_rng())
                if new_pass.kind is not None:  # each batch has a note. Such a loader saves its seed, so it must stay
                    new_pass.worker_states = {
                        worker: WorkerNote(0, note.data) for worker, note in old_pass.worker_states.items()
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
            indices = loader_pass.draws.draw(lambda: original(iterator), loader_pass.pending.draws)
            loader_pass.indices = indices
            loader_pass.requested += 1
            if loader_pass.num_workers:
                return loader_pass.make_task(iterator, indices)
            return indices

        return call

    def _wrap_next(self, original: Callable[..., object]) -> Callable[..., object]:
        engine = self._engine

        def call(iterator: LoaderIterator) -> object:
            loader_pass: LoaderPass | None = vars(iterator).get(_PASS_ATTRIBUTE)
            if loader_pass is None:
                return original(iterator)
            loader_pass.is_in_thread = not training_thread.is_current()
            try:
                with engine.ours:
                    if loader_pass.pending.load is None:
                        batch = original(iterator)
                    else:
                        load = loader_pass.pending.load
                        loader_pass.pending.load = None
                        batch = streams.load_and_fetch(iterator._dataset, load, functools.partial(original, iterator))
            except StopIteration:
                finished_pass: LoaderPass = vars(iterator)[_PASS_ATTRIBUTE]
                if finished_pass.start_state is None:
                    finished_pass.start_state = streams.get_start_state(iterator._dataset)
                finished_pass.is_over = True
                raise
            except Exception:  # the program may go on with the next batch
                vars(iterator)[_PASS_ATTRIBUTE].delivered += 1
                if loader_pass.delivered <= loader_pass.pending.probation_end:
                    self._on_error()
                raise

            current_pass: LoaderPass = vars(iterator)[_PASS_ATTRIBUTE]  # a load may have begun it anew
            current_pass.delivered += 1
            if type(batch) is WorkerAnswer:
                batch = current_pass.unwrap_answer(batch)
            if current_pass.delivered == 1 and is_stream(iterator):
                batch_hash = hash_batch(((batch,), {}))
                if type(batch_hash) is int:
                    current_pass.first_batch_hash = batch_hash % 2**32 or current_pass.first_batch_hash
            if engine.phase != "live" and engine.resume_step:
                current_pass.batches.append(batch)
            return batch

        return call
