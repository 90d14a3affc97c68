"""Restore DataLoader iterators to the positions that a snapshot has captured.

The method depends on the loader:

* Map-style dataset: the pass restarts from its original state, and the sampler skips the consumed indices.
* Loader with workers: in addition, each worker loads its last saved state and refetches the batches after it.
* In-process iterable dataset: its generators are restored from the object graph, like any other generator.
* Opaque iterable dataset with a ``state_dict``: the dataset loads its saved state.
* Loader or dataset of a registered kind: the kind sets the position; see ``kinds.base``.
* Opaque iterable dataset without a state: the dataset is reread up to its position.

The saved state of an iterable dataset is tested before it is used (``state_check``). The dataset is also reread if its
state omits its shuffle buffer, or if another method has turned out wrong.
"""

import functools
import time
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, replace
from typing import Any

import torch
from torch.utils import _pytree as pytree
from torch.utils.data.dataloader import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter as LoaderIterator

from lmres.adapters.capture import rng
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.loaders import streams
from lmres.adapters.loaders.kinds import registry
from lmres.adapters.loaders.passes import (
    LoaderPass,
    LoaderPosition,
    LoaderTracker,
    PendingLoaderRestore,
    get_loader_pass,
    is_stream,
)
from lmres.adapters.loaders.position_check import find_unrestored
from lmres.adapters.loaders.samplers import loader_length, restore_sampler
from lmres.adapters.loaders.state_check import CheckResult, StateCheck
from lmres.adapters.loaders.trail import Trail
from lmres.adapters.loaders.workers import WorkerNote, skippable_batches
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.schema.findings import ORDER_DIFFERS, Finding, Reason, describe_loader
from lmres.adapters.variables import write
from lmres.adapters.variables.names import label_of
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind, Part
from lmres.adapters.variables.opaque import has_opaque_source
from lmres.adapters.variables.walk import WalkResult
from lmres.errors import ResumeError
from lmres.system.log_output import write_log_line

MAX_REFETCHED = 256
"""Up to this position, workers fetch a whole pass again after its cache was cleared, and so draw the same numbers."""
LOG_INTERVAL_S = 5.0
PROBATION_BATCHES = 64
"""The number of batches after loading a state during which a fetch error is attributed to that state."""
OTHER_SAMPLES = Finding("other_samples")
READ_BY_OTHER_THREAD = Finding("read_by_other_thread")


@dataclass(eq=False)
class LoaderRestorer:
    """Restores the DataLoader iterators of one captured object graph.

    Attributes:
        from_other_rank: Whether another rank captured the graph. Only its batch counts are used then.
        force_reread: Whether to ignore the saved states of datasets and loaders, and reread the data instead.
        has_user_checkpoint: Whether the program has loaded a user checkpoint, so that its iterable datasets may not
            start where they originally did.
        is_same_program: Whether the source and the settings are those of the captured process.
        has_stale_data: Whether the setup has cleared a cache, from which the captured batches may have come.
        differences: The reasons why the data order differs from the captured order.
        faults: Messages about saved states that failed to load.
        warnings: The reasons why reread data may differ.
    """

    _passes: LoaderTracker
    _graph: Graph
    _: KW_ONLY
    from_other_rank: bool = False
    force_reread: bool = False
    has_user_checkpoint: bool = False
    is_same_program: bool = True
    has_stale_data: bool = False

    def __post_init__(self) -> None:
        self.has_reread = False
        """Whether an iterable dataset was reread up to its position."""
        self.has_loaded_state = False
        """Whether a pass was restored from a saved state."""
        self.has_same_batches = False
        """Whether a pass has repeated the batches or the indices before its position."""
        self.other_data: list[Finding] = []
        """The datasets that have a usable state, but yield other data than before."""
        self.lost_data: list[str] = []
        """Messages about datasets whose position cannot be reached without skipping data."""
        self.differences: list[Reason] = []
        self.faults: list[str] = []
        self.warnings: list[Finding] = []
        self.length_ratio = 1.0
        """The current number of batches per pass, divided by the captured number."""
        self._moved: dict[int, tuple[LoaderIterator, int]] = {}
        self._written_streams: dict[int, LoaderIterator] = {}
        """The passes that were restored from the object graph, by the index of their stream's captured node."""

    def __call__(self, node: GraphNode, live: object, restore_part: write.PartRestorer) -> tuple[object, bool]:
        """Restore one iterator. This implements ``WriteRules.move_pass``.

        Args:
            node: The captured iterator.
            live: The object that the restarted program holds in its place.
            restore_part: Restores a child of ``node``, given its name and its live value.

        Returns:
            The iterator that the program should hold, and whether this call has moved it.
        """
        moved_iterator, moved_to = self._moved.get(id(node), (None, 0))
        live_pass = get_loader_pass(live)
        live_loader = live_pass.loader() if live_pass is not None else MISSING
        loader = restore_part("loader", live_loader)
        place = LoaderPosition(*node.data)
        parts = node.parts()
        is_from_graph = (
            "stream" in parts and self._trusts_states and not has_opaque_source(self._graph, parts["stream"])
        )

        if moved_iterator is not None and not is_from_graph:
            moved_pass = get_loader_pass(moved_iterator)
            if moved_pass is not None and moved_pass.delivered == moved_to:
                return moved_iterator, False
        if place.is_in_thread:
            self.differences.append(READ_BY_OTHER_THREAD)
            return live, False
        if loader is MISSING:
            self.differences.append(f"{ORDER_DIFFERS}: a data loader is missing in the restarted program")
            return live, False

        iterator = moved_iterator
        if iterator is None:
            iterator = self._find_or_create_iterator(node, live, loader)
        trail = None
        if is_from_graph:
            self._restore_from_graph(iterator, place, restore_part)
            self._written_streams[parts["stream"][0]] = iterator
            has_used_state = True
        elif "origin" in parts:
            has_used_state = self._restore_seekable(iterator, loader, place, dict(restore_part("origin", MISSING)))
        else:
            result = self._check_state(iterator, loader, place)
            if result in (CheckResult.REPLAYED, CheckResult.REREAD):
                has_used_state = result is CheckResult.REPLAYED
                trail = Trail(*place.trail or ())
            else:
                has_used_state = self._restore_from_state(iterator, loader, node, restore_part)
        _require_pass(iterator).continue_trail(trail)

        if has_used_state:
            _require_pass(iterator).set_probation_end(place.delivered + PROBATION_BATCHES)
            self.has_loaded_state = True
        else:
            _require_pass(iterator).set_probation_end(0)
            if is_stream(iterator):
                self.has_reread = True
        self._moved[id(node)] = iterator, _require_pass(iterator).delivered
        has_moved = moved_iterator is None or not is_from_graph
        return iterator, has_moved

    def check_streams(self, walk: WalkResult, sources: Mapping[int, int]) -> None:
        """Record a fault for each stream that was not rebuilt exactly, so that the next attempt rereads the data.

        Args:
            walk: The program's objects after the restore.
            sources: The counted sources that were written instead of reread: their captured and live node indices.
        """
        pairs: dict[int, Part] = {saved: [live] for saved, live in sources.items()}
        if self._written_streams:
            nodes = {
                id(obj): node for node, obj in zip(walk.graph, walk.objects, strict=True) if node.kind is Kind.PASS
            }
            for saved, iterator in self._written_streams.items():
                if id(iterator) in nodes:
                    pairs[saved] = nodes[id(iterator)].parts().get("stream")
        for saved, live in pairs.items():
            if problem := find_unrestored(self._graph, [saved], walk.graph, live):
                self.faults.append(f"{ORDER_DIFFERS}: {problem}")
                self._passes.report_load_error()

    def refetched_tensors(self) -> set[int]:
        """Return the ids of the program's tensors that get a batch which is fetched again, not the captured one."""
        passes = (_require_pass(iterator) for iterator in self._passes if self._refetches(iterator))
        return {id(tensor) for each in passes for batch in each.batches for tensor in _tensors_in(batch)}

    def _refetches(self, iterator: LoaderIterator) -> bool:
        return self.has_stale_data and not is_stream(iterator) and _require_pass(iterator).kind is None

    @property
    def _trusts_states(self) -> bool:
        return not (self.from_other_rank or self.force_reread)

    def _find_or_create_iterator(self, node: GraphNode, live: object, loader: DataLoader) -> LoaderIterator:
        """Return a matching live iterator that is not restored yet, or else a new iterator over ``loader``."""
        used_ids = {id(iterator) for iterator, _ in self._moved.values()}
        for candidate in (live, *self._passes):
            loader_pass = get_loader_pass(candidate)
            if loader_pass is None or id(candidate) in used_ids or label_of(type(candidate)) != node.label:
                continue
            if loader_pass.loader() is loader or (candidate is live and not node.parts().get("stream")):
                return candidate
        with rng.preserve_rng():
            return loader._get_iterator()

    def _restore_from_graph(
        self, iterator: LoaderIterator, position: LoaderPosition, restore_part: write.PartRestorer
    ) -> None:
        """Restore the iterator of an in-process stream from its captured variables."""
        fetcher = iterator._dataset_fetcher
        stream = restore_part("stream", fetcher.dataset_iter)
        if stream is MISSING:
            self.differences.append(
                f"{ORDER_DIFFERS}: the position of {_describe_source(iterator)} could not be restored"
            )
            return
        fetcher.ended = restore_part("ended", MISSING)
        fetcher.dataset_iter = stream
        _require_pass(iterator).adopt_position(position)
        _set_batch_count(iterator, position.delivered)

    def _restore_seekable(
        self, iterator: LoaderIterator, loader: DataLoader, position: LoaderPosition, start_state: dict[str, Any]
    ) -> bool:
        """Restore a pass over a dataset of a ``SeekableStreamKind``.

        Args:
            iterator: The iterator to restore in place.
            loader: The iterator's DataLoader.
            position: The captured position.
            start_state: The dataset's state at the start of the captured pass.

        Returns:
            Whether the restore relied on a saved state.
        """
        dataset = loader.dataset
        kind = registry.find_seekable_kind(dataset)
        if kind is None:
            raise TypeError(f"the snapshot is of a seekable dataset, but the loader now has a {type(dataset).__name__}")
        can_skip = self._trusts_states and bool(position.batch_size) and kind.can_skip(dataset)
        counts_passes = kind.count_passes(dataset) is not None

        with rng.preserve_rng():
            if counts_passes and _require_pass(iterator).is_starting:
                self._fetch(iterator, 1, [])  # workers agree on the count at a barrier, and must not be stopped there
            if loader.num_workers:
                iterator._shutdown_workers()
            count = self._scaled_batch_count(position, loader)
            if can_skip and loader.batch_size not in (None, position.batch_size):
                count = position.delivered * position.batch_size // loader.batch_size

            skipped = count
            if position.is_over:
                kind.seek_to_end(dataset, start_state)
            elif can_skip:
                if counts_passes and count:
                    skipped -= 1  # only a fetch begins the pass, and the program may never fetch from it again
                kind.seek(dataset, start_state, skipped * loader.batch_size)
            else:
                kind.seek(dataset, start_state, 0)
                skipped = 0
            self._restart_pass(iterator, loader, position, None, {}, skipped, start_state)
            self._fetch(iterator, count - skipped, [])
            if counts_passes and count > skipped:
                kind.finish_seek(dataset, start_state)
        return can_skip or _has_worker_positions(iterator, position)

    def _check_state(self, iterator: LoaderIterator, loader: DataLoader, position: LoaderPosition) -> CheckResult:
        """Try to reach a position in a way that reproduces its trail, and record what speaks against its state."""
        has_trail = position.trail is not None and Trail(*position.trail).hashes and not position.is_over
        if not (has_trail and self._trusts_states) or streams.omits_shuffle_buffer(loader.dataset):
            return CheckResult.UNKNOWN
        if (loader.batch_size or 0) != position.batch_size:
            return CheckResult.UNKNOWN

        trial = replace(self)  # its findings are about positions that may not be used
        move = functools.partial(trial.move, iterator, loader)
        with rng.preserve_rng():
            result = StateCheck(iterator, position, move, is_same_program=self.is_same_program).run()

        source = _describe_source(iterator)
        if result is CheckResult.REREAD:
            write_log_line(f"lmres: the state of {source} omits data that it had read, so the dataset was read again")
        if result in (CheckResult.REPLAYED, CheckResult.REREAD):
            self.has_same_batches = True
        elif result is CheckResult.OTHER_DATA:
            self.other_data.append(Finding("other_batches", (_dataset_name(iterator),)))
        elif result is CheckResult.LOSES_DATA:
            self.lost_data.append(
                f"the state of {source} omits data that it has read, and reading the dataset again gives other"
                " batches: add the pending data to its state_dict"
            )
        return result

    def _restore_from_state(
        self, iterator: LoaderIterator, loader: DataLoader, node: GraphNode, restore_part: write.PartRestorer
    ) -> bool:
        """Restore a pass from its saved states if they are trusted, or else by skipping or rereading batches.

        Args:
            iterator: The iterator to restore in place.
            loader: The iterator's DataLoader.
            node: The captured iterator.
            restore_part: Restores a child of ``node``, given its name and its live value.

        Returns:
            Whether the restore relied on a saved state.
        """
        place = LoaderPosition(*node.data)
        lacks_buffer = is_stream(iterator) and streams.omits_shuffle_buffer(loader.dataset)
        is_trusted = self._trusts_states and (self.has_user_checkpoint or not lacks_buffer)

        state = None
        if is_trusted and "state" in node.names:
            state = restore_part("state", MISSING)
        if state is not None and lacks_buffer:
            self.differences.append(
                f"{ORDER_DIFFERS}: the state of {_describe_source(iterator)} lacks its shuffle buffer"
            )
        if not is_trusted and is_stream(iterator):
            initial_notes = {worker: note for worker, note in place.notes.items() if not WorkerNote(*note).count}
            place = place._replace(notes=initial_notes)

        with rng.preserve_rng():
            self.move(iterator, loader, place, state)
        return state is not None or _has_worker_positions(iterator, place)

    def move(self, iterator: LoaderIterator, loader: DataLoader, position: LoaderPosition, state: Any = None) -> None:
        """Restart a pass and advance it to a position. This changes the global RNG states.

        Args:
            iterator: The iterator to move. It is modified in place, because the program holds a reference to it.
            loader: The iterator's DataLoader.
            position: The target position.
            state: The saved state of the loader or its dataset, or None to skip or reread batches.
        """
        stale_batches = list(_require_pass(iterator).batches)
        if state is not None and not loader.num_workers and is_stream(iterator):
            self._defer_load(iterator, loader, position, state)
            return
        if loader.num_workers:
            iterator._shutdown_workers()
        if not self.from_other_rank and (loader.batch_size or 0) == position.batch_size:
            restore_sampler(loader, position.sampler, *_require_pass(iterator).first_sampler)

        count = self._scaled_batch_count(position, loader)
        is_same_position = count == position.delivered and not (self.from_other_rank or self._refetches(iterator))
        notes = {}
        if is_same_position:
            stale_batches = []  # the snapshot contains the correct batches
            for worker, note in position.notes.items():
                if worker < loader.num_workers:
                    notes[int(worker)] = WorkerNote(*note)

        # Persistent workers must run a finished pass to its end, because they carry their state into the next pass.
        has_all_notes = len(notes) == loader.num_workers
        must_exhaust = position.is_over and loader.persistent_workers and state is None and has_all_notes
        if must_exhaust:
            position = position._replace(is_over=False, indices=0)

        if state is not None or position.is_over:  # the workers have no batches to refetch
            notes = {worker: WorkerNote(0, note.data) for worker, note in notes.items()}
            skipped = count
        elif is_same_position and loader.num_workers:
            skipped = skippable_batches(notes, loader.num_workers)
        elif is_stream(iterator) or (self._refetches(iterator) and loader.num_workers and count <= MAX_REFETCHED):
            skipped = 0
        else:
            skipped = max(0, count - len(stale_batches))

        sampler_attributes = dict(getattr(loader.sampler, "__dict__", {}))
        self._restart_pass(iterator, loader, position, state, notes, skipped)
        if state is not None and not loader.num_workers:
            # The sampler may not use its loaded state until the first index, and the restore may overwrite its
            # attributes before then. Reapply them at the next fetch.
            sampler = loader.sampler
            attributes = getattr(sampler, "__dict__", {})
            loaded = {name: value for name, value in attributes.items() if sampler_attributes.get(name) is not value}
            if loaded:
                _require_pass(iterator).defer_load(state, lambda: vars(sampler).update(loaded))

        remaining = count - skipped
        if must_exhaust:
            remaining += 1  # the end is only detected by one more fetch
        self._fetch(iterator, remaining, stale_batches, position.rng_at_last_fetch if self.has_stale_data else b"")

        loader_pass = _require_pass(iterator)
        loader_pass.pending.draws.clear()
        loader_pass.pending.changes.clear()
        can_compare = not self.from_other_rank and state is None and not position.is_over
        if loader_pass.load_error:
            self.differences.append(
                f"{ORDER_DIFFERS}: a loader worker could not load its state ({loader_pass.load_error})"
            )
        elif can_compare and position.indices not in (0, loader_pass.position(iterator).indices):
            self.differences.append(OTHER_SAMPLES)
        elif can_compare and position.indices and not is_stream(iterator):
            self.has_same_batches = True

    def record_length_change(self, old_length: int, new_length: int) -> None:
        """Record that the number of batches per pass has changed since the snapshot."""
        self.length_ratio = new_length / old_length

    def _scaled_batch_count(self, position: LoaderPosition, loader: DataLoader) -> int:
        """Return the number of batches to treat as delivered, adjusted for any change in the loader's length."""
        length = loader_length(loader)
        if not (length and position.length) or length == position.length:
            return position.delivered
        if self.from_other_rank or (loader.batch_size or 0) != position.batch_size:
            self.record_length_change(position.length, length)
            if not position.delivered:
                return 0
            scaled = (position.delivered - 1) * length // position.length + 1
            return min(length, max(1, scaled))

        # A shorter loader may mean that the program omits the batches that precede its user checkpoint.
        remaining = position.length - position.delivered
        if self.has_user_checkpoint and remaining < length < position.length:
            return length - remaining
        return position.delivered

    def _restart_pass(
        self,
        iterator: LoaderIterator,
        loader: DataLoader,
        pass_position: LoaderPosition,
        state: object,
        worker_states: dict[int, WorkerNote],
        skipped: int,
        start_state: dict[str, Any] | None = None,
    ) -> None:
        """Reinitialize an iterator as at the start of the captured pass, and skip its first batches.

        Args:
            iterator: The iterator to reinitialize in place.
            loader: The iterator's DataLoader.
            pass_position: The captured position, which provides the RNG states.
            state: The saved state of a loader that tracks its own position, or None.
            worker_states: The state that each worker must load, by worker id.
            skipped: The number of batches that count as delivered without being fetched.
            start_state: For a seekable dataset, its state at the start of the pass.
        """
        kind = registry.find_loader_kind(loader)

        def skip() -> None:
            if pass_position.rng_at_first_index and not self.from_other_rank:
                rng.set_rng(rng.unpack(pass_position.rng_at_first_index))
            index_count = skipped if state is None and not pass_position.is_over else 0
            _require_pass(iterator).skip(iterator._sampler_iter, index_count)
            if state is None and pass_position.is_over:
                iterator._sampler_iter = iter(())
            elif state is not None and kind is not None:
                kind.on_first_index(iterator)

        move = PendingLoaderRestore(worker_states, start_time_s=pass_position.start_time_s)
        if loader.num_workers and state is None:
            move.skipped_per_worker = skipped // loader.num_workers
        if pass_position.rng_at_first_index or skipped:
            move.before_first_index = skip
        if not self.from_other_rank:
            rng.set_rng(rng.unpack(pass_position.rng_at_creation))
            if state is None and not is_stream(iterator):
                move.draws = {int(position): packed for position, packed in (pass_position.draws or {}).items()}
                move.changes = {int(position): each for position, each in (pass_position.changes or {}).items()}
        first_batch_hash = pass_position.indices if is_stream(iterator) else 0
        self._passes.restore_next_pass(move, first_batch_hash)

        if kind is None:
            type(iterator).__init__(iterator, loader)
        else:
            kind.restart(loader, iterator, state)
        _require_pass(iterator).start_at(skipped, start_state, is_over=pass_position.is_over)
        if state is None:
            _set_batch_count(iterator, skipped)

    def _defer_load(self, iterator: LoaderIterator, loader: DataLoader, position: LoaderPosition, state: Any) -> None:
        """Make an in-process iterable dataset load its saved state just before the next fetch.

        Args:
            iterator: The iterator to restore.
            loader: The iterator's DataLoader.
            position: The captured position, which the pass adopts immediately.
            state: The saved state of the dataset or the loader.
        """

        def load() -> None:
            kind = registry.find_loader_kind(loader)
            if kind is None:
                streams.set_state(iterator._dataset_fetcher, state)
                return
            with rng.preserve_rng():
                kind.restart_stream(loader, iterator, state)
            _require_pass(iterator).adopt_position(position)

        _require_pass(iterator).adopt_position(position)
        _set_batch_count(iterator, position.delivered)
        _require_pass(iterator).defer_load(state, load)

    def _fetch(self, iterator: LoaderIterator, count: int, stale_batches: list[object], last_rng: bytes = b"") -> None:
        """Fetch batches, and overwrite those that the program holds with the last ones.

        Args:
            iterator: The pass to advance.
            count: The number of batches.
            stale_batches: The batches that the program holds.
            last_rng: The packed global RNG states for the last fetch, if they are known.
        """
        loader_pass = _require_pass(iterator)
        rng_before = rng.pack(rng.get_rng())
        last_log_s = time.monotonic()
        for number in range(count):
            if last_rng and number == count - 1:
                rng.set_rng(rng.unpack(last_rng))
            try:
                next(iterator)
            except ResumeError:
                self.faults.append(f"{_describe_source(iterator)} failed to load its saved state")
                self._passes.report_load_error()
                return
            except Exception as error:  # the program survived this error when it first read the batch
                reraise_if_from_signal(error)
            if loader_pass.is_over:
                break
            if time.monotonic() - last_log_s >= LOG_INTERVAL_S:
                last_log_s = time.monotonic()
                write_log_line(
                    f"lmres: {_describe_source(iterator)} has no usable saved state;"
                    f" rereading it to restore its position: batch {number} of {count}"
                )

        for stale_batch, fetched_batch in zip(reversed(stale_batches), reversed(loader_pass.batches), strict=False):
            overwrite_batch(stale_batch, fetched_batch)
        if count and not stale_batches and not loader_pass.num_workers and rng_before != rng.pack(rng.get_rng()):
            self.warnings.append(Finding("loader_uses_global_rng", (_dataset_name(iterator),)))


def _require_pass(iterator: LoaderIterator) -> LoaderPass:
    loader_pass = get_loader_pass(iterator)
    assert loader_pass is not None
    return loader_pass


def _has_worker_positions(iterator: LoaderIterator, position: LoaderPosition) -> bool:
    """Return whether a DataLoader worker has saved a position in the middle of its stream."""
    return is_stream(iterator) and any(WorkerNote(*note).count for note in position.notes.values())


def _set_batch_count(iterator: LoaderIterator, delivered: int) -> None:
    iterator._num_yielded = delivered
    loader_pass = _require_pass(iterator)
    if loader_pass.kind is not None:
        prefetched = loader_pass.requested if loader_pass.num_workers else 0
        loader_pass.kind.set_sampler_count(iterator, delivered + prefetched)


def _dataset_name(iterator: LoaderIterator) -> str:
    """Return the class name of an iterable dataset, or an empty string for any other."""
    return type(iterator._dataset).__name__ if is_stream(iterator) else ""


def _describe_source(iterator: LoaderIterator) -> str:
    return describe_loader(_dataset_name(iterator))


def overwrite_batch(target_batch: Any, source_batch: Any) -> None:
    """Replace the data of each tensor in ``target_batch`` with that of its counterpart in ``source_batch``."""
    for target, source in zip(_tensors_in(target_batch), _tensors_in(source_batch), strict=False):
        if type(target) is type(source) is torch.Tensor and target.dtype == source.dtype:
            target.data = source.to(target.device)


def _tensors_in(batch: object) -> list[torch.Tensor]:
    if isinstance(batch, Mapping):
        batch = dict(batch)
    return [leaf for leaf in pytree.tree_leaves(batch) if torch.is_tensor(leaf)]
