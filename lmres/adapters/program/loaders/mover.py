"""Move the iterator of a data loader to the place of a captured one.

=================================================== ==================================================================
loader                                              how it is moved
=================================================== ==================================================================
a map-style data set                                its pass begins again as it did, and the sampler skips the indices
with workers                                        the same; each worker loads its last note and fetches what follows
a stream in this process                            its generators are written like all others
a stream that cannot be seen into, with a state     it loads its own state
a loader or a dataset of a registered kind          the kind sets its position; see ``kinds.base``
a stream that cannot be seen into, without a state  it is read up to its place
=================================================== ==================================================================

A stream is also read up to its place if its state lacks its shuffle buffer, or if another way has proved wrong.
"""

import time
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any

import torch
from torch.utils import _pytree as pytree
from torch.utils.data.dataloader import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter as LoaderIterator

from lmres.adapters.capture import rng
from lmres.adapters.program.loaders import streams
from lmres.adapters.program.loaders.kinds import registry
from lmres.adapters.program.loaders.passes import Pass, Passes, PassMove, PassPlace, is_stream, length_of, pass_of
from lmres.adapters.program.loaders.workers import WorkerNote, skippable_batches
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.variables import write
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.names import label_of
from lmres.adapters.variables.nodes import Graph, GraphNode
from lmres.adapters.variables.opaque import hides
from lmres.errors import ResumeError
from lmres.system.log_output import say

PROGRESS_EVERY_S = 5.0
FIRST_BATCHES = 64
_DIFFERS = "the data order differs"
IN_THREAD = f"{_DIFFERS}: another thread reads the data loader, so its position cannot be restored"


@dataclass(eq=False)
class Mover:
    """Moves the iterators of one graph. ``is_others``: it is another rank's, so only its counts are used.
    ``reads_again``: no state of a stream or a loader is trusted. ``has_loaded``: the program has loaded a checkpoint of
    its own, so its streams may not begin where they did."""

    _passes: Passes
    _graph: Graph
    _: KW_ONLY
    is_others: bool = False
    reads_again: bool = False
    has_loaded: bool = False

    def __post_init__(self) -> None:
        self.has_read = False
        """A stream was reread up to its position."""
        self.has_set = False
        """A pass was restored from a state instead."""
        self.differences: list[str] = []
        self.faults: list[str] = []
        self.doubts: list[str] = []
        self.stretch = 1.0
        """How many batches a pass has now for each that it had."""
        self._moved: dict[int, tuple[LoaderIterator, int]] = {}

    def __call__(self, node: GraphNode, live: object, put: write.Place) -> tuple[object, bool]:
        """See ``Rules.move_pass``."""
        moved_iterator, moved_to = self._moved.get(id(node), (None, 0))
        live_pass = pass_of(live)
        live_loader = live_pass.loader() if live_pass is not None else MISSING
        loader = put("loader", live_loader)
        place = PassPlace(*node.data)
        parts = node.parts()
        is_from_graph = "stream" in parts and self._trusts_states and not hides(self._graph, parts["stream"])

        if moved_iterator is not None and not is_from_graph:
            moved_pass = pass_of(moved_iterator)
            if moved_pass is not None and moved_pass.delivered == moved_to:
                return moved_iterator, False
        if place.is_in_thread:
            self.differences.append(IN_THREAD)
            return live, False
        if loader is MISSING:
            self.differences.append(f"{_DIFFERS}: a data loader is missing in the restarted program")
            return live, False

        iterator = moved_iterator
        if iterator is None:
            iterator = self._iterator(node, live, loader)
        if is_from_graph:
            self._restore_from_graph(iterator, place, put)
            has_used_state = True
        elif "origin" in parts:
            has_used_state = self._restore_seekable(iterator, loader, place, dict(put("origin", MISSING)))
        else:
            has_used_state = self._restore_from_state(iterator, loader, node, put)

        if has_used_state:
            _pass(iterator).doubt_until(place.delivered + FIRST_BATCHES)
            self.has_set = True
        else:
            _pass(iterator).doubt_until(0)
            if is_stream(iterator):
                self.has_read = True
        self._moved[id(node)] = iterator, _pass(iterator).delivered
        has_moved = moved_iterator is None or not is_from_graph
        return iterator, has_moved

    @property
    def _trusts_states(self) -> bool:
        return not (self.is_others or self.reads_again)

    def _iterator(self, node: GraphNode, live: object, loader: DataLoader) -> LoaderIterator:
        used_ids = {id(iterator) for iterator, _ in self._moved.values()}
        for candidate in (live, *self._passes):
            loader_pass = pass_of(candidate)
            if loader_pass is None or id(candidate) in used_ids or label_of(type(candidate)) != node.label:
                continue
            if loader_pass.loader() is loader or (candidate is live and not node.parts().get("stream")):
                return candidate
        with rng.kept_rng():
            return loader._get_iterator()

    def _restore_from_graph(self, iterator: LoaderIterator, place: PassPlace, put: write.Place) -> None:
        """Restore the iterator of an in-process stream from its captured variables."""
        fetcher = iterator._dataset_fetcher
        stream = put("stream", fetcher.dataset_iter)
        if stream is MISSING:
            self.differences.append(f"{_DIFFERS}: the position of {_name(iterator)} could not be restored")
            return
        fetcher.ended = put("ended", MISSING)
        fetcher.dataset_iter = stream
        _pass(iterator).take_over(place)
        _count(iterator, place.delivered)

    def _restore_seekable(
        self, iterator: LoaderIterator, loader: DataLoader, place: PassPlace, origin: dict[str, Any]
    ) -> bool:
        """Restore a pass over a dataset of a ``SeekableStreamKind``. Return whether that relies on a saved state."""
        dataset = loader.dataset
        kind = registry.find_seekable_kind(dataset)
        if kind is None:
            raise TypeError(f"the snapshot is of a seekable dataset, but the loader now has a {type(dataset).__name__}")
        can_skip = self._trusts_states and bool(place.batch_size) and kind.can_skip(dataset)

        with rng.kept_rng():
            if loader.num_workers:
                iterator._shutdown_workers()
            count = self._scaled(place, loader)
            if can_skip and loader.batch_size not in (None, place.batch_size):
                count = place.delivered * place.batch_size // loader.batch_size

            skipped = count
            if place.is_over:
                kind.seek_to_end(dataset, origin)
            elif can_skip:
                kind.seek(dataset, origin, count * loader.batch_size)
            else:
                kind.seek(dataset, origin, 0)
                skipped = 0
            self._begin(iterator, loader, place, None, {}, skipped, origin)
            self._fetch(iterator, count - skipped, [])
        return can_skip or _has_worker_positions(iterator, place)

    def _restore_from_state(
        self, iterator: LoaderIterator, loader: DataLoader, node: GraphNode, put: write.Place
    ) -> bool:
        """Restore a pass from its saved states, or else by skipping or rereading. Return whether a state was used."""
        place = PassPlace(*node.data)
        lacks_buffer = is_stream(iterator) and streams.lacks_buffer(loader.dataset)
        is_trusted = self._trusts_states and (self.has_loaded or not lacks_buffer)

        state = None
        if is_trusted and "state" in node.names:
            state = put("state", MISSING)
        if state is not None and lacks_buffer:
            self.differences.append(f"{_DIFFERS}: the state of {_name(iterator)} lacks its shuffle buffer")
        if not is_trusted and is_stream(iterator):
            initial_notes = {worker: note for worker, note in place.notes.items() if not WorkerNote(*note).count}
            place = place._replace(notes=initial_notes)

        with rng.kept_rng():
            self.move(iterator, loader, place, state)
        return state is not None or _has_worker_positions(iterator, place)

    def move(self, iterator: LoaderIterator, loader: DataLoader, place: PassPlace, state: Any = None) -> None:
        """Begin the pass again in the same object, which the program holds. This draws from the generators."""
        stale_batches = list(_pass(iterator).batches)
        if state is not None and not loader.num_workers and is_stream(iterator):
            self._load_later(iterator, loader, place, state)
            return
        if loader.num_workers:
            iterator._shutdown_workers()
        if not self.is_others:
            _pass(iterator).restore_sampler(place, loader)

        count = self._scaled(place, loader)
        is_same_position = count == place.delivered and not self.is_others
        notes = {}
        if is_same_position:
            stale_batches = []  # the snapshot has the right ones
            for worker, note in place.notes.items():
                if worker < loader.num_workers:
                    notes[int(worker)] = WorkerNote(*note)

        # Workers that persist go to the end of a pass that is over, since they carry their state into the next one.
        has_all_notes = len(notes) == loader.num_workers
        must_exhaust = place.is_over and loader.persistent_workers and state is None and has_all_notes
        if must_exhaust:
            place = place._replace(is_over=False, indices=0)

        if state is not None or place.is_over:  # no worker has anything to catch up on
            notes = {worker: WorkerNote(0, note.data) for worker, note in notes.items()}
            skipped = count
        elif is_same_position and loader.num_workers:
            skipped = skippable_batches(notes, loader.num_workers)
        elif is_stream(iterator):
            skipped = 0
        else:
            skipped = max(0, count - len(stale_batches))

        sampler_attributes = dict(getattr(loader.sampler, "__dict__", {}))
        self._begin(iterator, loader, place, state, notes, skipped)
        if state is not None and not loader.num_workers:
            # The sampler may look at what it has loaded only at its first index, and until then it is written.
            sampler = loader.sampler
            attributes = getattr(sampler, "__dict__", {})
            loaded = {name: value for name, value in attributes.items() if sampler_attributes.get(name) is not value}
            if loaded:
                _pass(iterator).load_later(state, lambda: vars(sampler).update(loaded))

        remaining = count - skipped
        if must_exhaust:
            remaining += 1  # only one more fetch shows the end
        self._fetch(iterator, remaining, stale_batches)

        loader_pass = _pass(iterator)
        loader_pass.move.draws.clear()
        can_compare = not self.is_others and state is None and not place.is_over
        if loader_pass.problem:
            self.differences.append(f"{_DIFFERS}: a loader worker could not load its state ({loader_pass.problem})")
        elif can_compare and place.indices not in (0, loader_pass.place(iterator).indices):
            self.differences.append(f"{_DIFFERS}: a data loader returned different samples at the restored position")

    def note_length(self, then: int, now: int) -> None:
        """Note that a pass has another number of batches now."""
        self.stretch = now / then

    def _scaled(self, place: PassPlace, loader: DataLoader) -> int:
        """Return how many batches must count as delivered, if the pass has another length now."""
        length = length_of(loader)
        if not (length and place.length) or length == place.length:
            return place.delivered
        if self.is_others or (loader.batch_size or 0) != place.batch_size:
            self.note_length(place.length, length)
            if not place.delivered:
                return 0
            scaled = (place.delivered - 1) * length // place.length + 1
            return min(length, max(1, scaled))

        remaining = place.length - place.delivered  # the program may leave out the batches before its own checkpoint
        if remaining < length < place.length:
            return length - remaining
        return place.delivered

    def _begin(
        self,
        iterator: LoaderIterator,
        loader: DataLoader,
        place: PassPlace,
        state: object,
        notes: dict[int, WorkerNote],
        skipped: int,
        origin: dict[str, Any] | None = None,
    ) -> None:
        kind = registry.find_loader_kind(loader)

        def skip() -> None:
            if place.first and not self.is_others:
                rng.set_rng(rng.unpack(place.first))
            index_count = skipped if state is None and not place.is_over else 0
            _pass(iterator).skip(iterator._sampler_iter, index_count)
            if state is None and place.is_over:
                iterator._sampler_iter = iter(())
            elif state is not None and kind is not None:
                kind.on_first_index(iterator)

        move = PassMove(notes, began_s=place.began_s)
        if loader.num_workers and state is None:
            move.rounds = skipped // loader.num_workers
        if place.first or skipped:
            move.before_first = skip
        if not self.is_others:
            rng.set_rng(rng.unpack(place.made))
            if state is None and not is_stream(iterator):
                move.draws = {int(position): packed for position, packed in (place.draws or {}).items()}
        first_batch_hash = place.indices if is_stream(iterator) else 0
        self._passes.move_next(move, first_batch_hash)

        if kind is None:
            type(iterator).__init__(iterator, loader)
        else:
            kind.restart(loader, iterator, state)
        _pass(iterator).begin_at(skipped, origin, is_over=place.is_over)
        if state is None:
            _count(iterator, skipped)

    def _load_later(self, iterator: LoaderIterator, loader: DataLoader, place: PassPlace, state: Any) -> None:
        def load() -> None:
            kind = registry.find_loader_kind(loader)
            if kind is None:
                streams.load(iterator._dataset_fetcher, state)
                return
            with rng.kept_rng():
                kind.restart_stream(loader, iterator, state)
            _pass(iterator).take_over(place)

        _pass(iterator).take_over(place)
        _count(iterator, place.delivered)
        _pass(iterator).load_later(state, load)

    def _fetch(self, iterator: LoaderIterator, count: int, held: list[object]) -> None:
        """Fetch so many batches. The last ones replace the contents of those that the program holds."""
        loader_pass = _pass(iterator)
        rng_before = rng.pack(rng.get_rng())
        last_log_s = time.monotonic()
        for number in range(count):
            try:
                next(iterator)
            except ResumeError:
                self.faults.append(f"{_name(iterator)} failed to load its saved state")
                self._passes.note_error()
                return
            except Exception as error:  # the program has met this error before, and has gone on
                pass_on(error)
            if loader_pass.is_over:
                break
            if time.monotonic() - last_log_s >= PROGRESS_EVERY_S:
                last_log_s = time.monotonic()
                say(
                    f"lmres: {_name(iterator)} has no usable saved state; rereading it to restore its position:"
                    f" batch {number} of {count}"
                )

        for stale_batch, fetched_batch in zip(reversed(held), reversed(loader_pass.batches), strict=False):
            overwrite(stale_batch, fetched_batch)
        if count and not held and not loader_pass.workers and rng_before != rng.pack(rng.get_rng()):
            self.doubts.append(
                f"{_name(iterator)} was read again and uses the global random generators, so its data may differ;"
                " give it its own generator"
            )


def _pass(iterator: LoaderIterator) -> Pass:
    loader_pass = pass_of(iterator)
    assert loader_pass is not None
    return loader_pass


def _has_worker_positions(iterator: LoaderIterator, place: PassPlace) -> bool:
    """Return whether a DataLoader worker has saved a position in the middle of its stream."""
    return is_stream(iterator) and any(WorkerNote(*note).count for note in place.notes.values())


def _count(iterator: LoaderIterator, delivered: int) -> None:
    iterator._num_yielded = delivered
    loader_pass = _pass(iterator)
    if loader_pass.kind is not None:
        prefetched = loader_pass.asked if loader_pass.workers else 0
        loader_pass.kind.set_sampler_count(iterator, delivered + prefetched)


def _name(iterator: LoaderIterator) -> str:
    if is_stream(iterator):
        return f"the iterable dataset {type(iterator._dataset).__name__}"
    return "a data loader"


def overwrite(old: Any, new: Any) -> None:
    """Give the tensors of a batch the values of another one."""
    for target, source in zip(_tensors_in(old), _tensors_in(new), strict=False):
        if type(target) is type(source) is torch.Tensor and target.dtype == source.dtype:
            target.data = source.to(target.device)


def _tensors_in(batch: object) -> list[torch.Tensor]:
    if isinstance(batch, Mapping):
        batch = dict(batch)
    return [leaf for leaf in pytree.tree_leaves(batch) if torch.is_tensor(leaf)]
