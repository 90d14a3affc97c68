"""Move the iterator of a data loader to the place of a captured one.

=================================================== ==================================================================
loader                                              how it is moved
=================================================== ==================================================================
a map-style data set                                its pass begins again as it did, and the sampler skips the indices
with workers                                        the same; each worker loads its last note and fetches what follows
a stream in this process                            its generators are written like all others
a stream that cannot be seen into, with a state     it loads its own state, and so does a loader of torchdata
a stream of Mosaic                                  it is told its epoch, and how many samples to leave out
a stream that cannot be seen into, without a state  it is read up to its place
=================================================== ==================================================================

A stream is also read up to its place if its state lacks its shuffle buffer, or if another way has proved wrong.
"""

import functools
import itertools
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
from lmres.adapters.program.loaders.passes import Pass, Passes, PassMove, PassPlace, is_stream, length_of, pass_of
from lmres.adapters.program.loaders.workers import WorkerNote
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
IN_THREAD = f"{_DIFFERS}: another thread takes the batches"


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
        self.has_read = self.has_set = False
        """A stream was read up to its place; a pass has got a state instead."""
        self.differences: list[str] = []
        self.faults: list[str] = []
        self.doubts: list[str] = []
        self.stretch = 1.0
        """How many batches a pass has now for each that it had."""
        self._moved: dict[int, tuple[LoaderIterator, int]] = {}

    def __call__(self, node: GraphNode, live: object, put: write.Place) -> tuple[object, bool]:
        """See ``Rules.move_pass``."""
        known, count = self._moved.get(id(node), (None, 0))
        mine = pass_of(live)
        loader = put("loader", mine.loader() if mine is not None else MISSING)
        place = PassPlace(*node.data)
        parts = node.parts()
        is_trusted = not (self.is_others or self.reads_again)
        is_written = "stream" in parts and is_trusted and not hides(self._graph, parts["stream"])
        if known is not None and not is_written and (now := pass_of(known)) is not None and now.delivered == count:
            return known, False
        if loader is MISSING or place.is_in_thread:
            self.differences.append(IN_THREAD if place.is_in_thread else f"{_DIFFERS}: a data loader is missing")
            return live, False
        iterator = known if known is not None else self._iterator(node, live, loader)
        state = None
        if is_written:
            fetcher = iterator._dataset_fetcher
            if (stream := put("stream", fetcher.dataset_iter)) is MISSING:
                self.differences.append(f"{_DIFFERS}: {_name(iterator)} could not be set to its place")
            else:
                fetcher.dataset_iter, fetcher.ended = stream, put("ended", MISSING)
                _pass(iterator).take_over(place)
                _count(iterator, place.delivered)
        elif "origin" in parts:
            origin = dict(put("origin", MISSING))
            if is_trusted and place.batch_size and streams.can_skip(loader.dataset):
                state = origin
            else:
                state = None
            with rng.kept_rng():
                self._move_told(iterator, loader, place, origin, skips=state is not None)
        else:
            lacks_buffer = is_stream(iterator) and streams.lacks_buffer(loader.dataset)
            is_trusted = is_trusted and not (lacks_buffer and not self.has_loaded)
            state = put("state", MISSING) if "state" in parts and is_trusted else None
            if state is not None and lacks_buffer:
                self.differences.append(f"{_DIFFERS}: the state of {_name(iterator)} lacks its shuffle buffer")
            if not is_trusted and is_stream(iterator):
                place = place._replace(notes={worker: note for worker, note in place.notes.items() if not note[0]})
            with rng.kept_rng():
                self.move(iterator, loader, place, state)
        has_notes = is_stream(iterator) and any(note[0] for note in place.notes.values())
        is_set = is_written or state is not None or has_notes
        _pass(iterator).doubt_until(place.delivered + FIRST_BATCHES if is_set else 0)
        if is_set:
            self.has_set = True
        elif is_stream(iterator):
            self.has_read = True
        self._moved[id(node)] = iterator, _pass(iterator).delivered
        return iterator, known is None or not is_written

    def _iterator(self, node: GraphNode, live: object, loader: DataLoader) -> LoaderIterator:
        taken = {id(each) for each, _ in self._moved.values()}
        for each in (live, *self._passes):
            mine = pass_of(each)
            is_free = mine is not None and id(each) not in taken and label_of(type(each)) == node.label
            if is_free and (_pass(each).loader() is loader or (each is live and not node.parts().get("stream"))):
                return each
        with rng.kept_rng():
            return loader._get_iterator()

    def move(self, iterator: LoaderIterator, loader: DataLoader, place: PassPlace, state: Any = None) -> None:
        """Begin the pass again in the same object, which the program holds. This draws from the generators."""
        held = list(_pass(iterator).batches)
        if state is not None and not loader.num_workers and is_stream(iterator):
            self._load_later(iterator, loader, place, state)
            return
        if loader.num_workers:
            iterator._shutdown_workers()
        if not self.is_others:
            _pass(iterator).restore_sampler(place, loader)
        count = self._scaled(place, loader)
        is_same = count == place.delivered and not self.is_others
        noted = place.notes.items() if is_same else ()
        notes = {int(worker): WorkerNote(*note) for worker, note in noted if worker < loader.num_workers}
        # Workers that persist go to the end of a pass that is over, since they carry their state into the next one.
        runs_out = place.is_over and loader.persistent_workers and state is None and len(notes) == loader.num_workers
        place = place._replace(is_over=False, indices=0) if runs_out else place
        if state is not None or place.is_over:  # no worker has anything to catch up on
            notes = {worker: WorkerNote(0, note.data) for worker, note in notes.items()}
            skipped = count
        elif is_same and loader.num_workers:
            counts = (notes[worker].count if worker in notes else 0 for worker in range(loader.num_workers))
            skipped = min(counts) * loader.num_workers
        elif is_stream(iterator):
            skipped = 0
        else:
            skipped = max(0, count - (0 if is_same else len(held)))
        before = dict(getattr(loader.sampler, "__dict__", {}))
        self._begin(iterator, loader, place, state, notes, skipped)
        if state is not None and not loader.num_workers:
            # The sampler may look at what it has loaded only at its first index, and until then it is written.
            sampler = loader.sampler
            after = getattr(loader.sampler, "__dict__", {})
            if loaded := {name: each for name, each in after.items() if before.get(name) is not each}:
                _pass(iterator).load_later(state, lambda: vars(sampler).update(loaded))
        lacking = count - skipped + (1 if runs_out else 0)  # only one more fetch shows the end
        self._fetch(iterator, lacking, held if not is_same else [])
        mine = _pass(iterator)
        is_checked = not self.is_others and state is None and not place.is_over
        mine.move.draws.clear()
        if mine.problem:
            self.differences.append(f"{_DIFFERS}: a loader worker could not load its state ({mine.problem})")
        elif is_checked and place.indices not in (0, mine.place(iterator).indices):
            self.differences.append(f"{_DIFFERS}: a data loader gives other samples at the same place")

    def _move_told(
        self, iterator: LoaderIterator, loader: DataLoader, place: PassPlace, origin: dict[str, Any], *, skips: bool
    ) -> None:
        """Move the pass of a stream that can be told how many batches to leave out."""
        if loader.num_workers:
            iterator._shutdown_workers()
        dataset = loader.dataset
        count = self._scaled(place, loader)
        if skips and loader.batch_size not in (None, place.batch_size):
            count = place.delivered * place.batch_size // loader.batch_size
        if place.is_over:
            dataset.next_epoch = max(dataset.next_epoch, origin["epoch"] + 1)
        else:
            streams.load_after(dataset, origin, count * loader.batch_size if skips else 0)
        skipped = count if skips or place.is_over else 0
        self._begin(iterator, loader, place, None, {}, skipped, origin)
        self._fetch(iterator, count - skipped, [])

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
            return min(length, max(1, (place.delivered - 1) * length // place.length + 1))
        left = place.length - place.delivered  # the program may leave out the batches before its own checkpoint
        if left < length < place.length:
            return length - left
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
        def skip() -> None:
            if place.first and not self.is_others:
                rng.set_rng(rng.unpack(place.first))
            indices = iterator._sampler_iter
            _pass(iterator).skip(indices, skipped if state is None and not place.is_over else 0)
            if state is None and place.is_over:
                iterator._sampler_iter = iter(())
            elif state is not None and type(indices) is itertools.islice:  # torchdata skips lazily without a state
                iterator._sampler_iter = itertools.chain(list(itertools.islice(indices, 1)), indices)

        if loader.num_workers and state is None:
            rounds = skipped // loader.num_workers
        else:
            rounds = 0
        move = PassMove(notes, rounds, skip if place.first or skipped else None, began_s=place.began_s)
        if not self.is_others:
            rng.set_rng(rng.unpack(place.made))
            if state is None and not is_stream(iterator):
                move.draws = {int(position): packed for position, packed in (place.draws or {}).items()}
        self._passes.move_next(move, place.indices if is_stream(iterator) else 0)
        type(iterator).__init__(iterator, loader, *([state] if streams.is_stateful(loader) else []))
        _pass(iterator).begin_at(skipped, origin, is_over=place.is_over)
        if state is None:
            _count(iterator, skipped)

    def _load_later(self, iterator: LoaderIterator, loader: DataLoader, place: PassPlace, state: Any) -> None:
        def load() -> None:
            if streams.is_stateful(loader):
                with rng.kept_rng():
                    iterator.load_state_dict(state)
                _pass(iterator).take_over(place)
            else:
                streams.load(iterator._dataset_fetcher, state)

        _pass(iterator).take_over(place)
        _count(iterator, place.delivered)
        _pass(iterator).load_later(state, load)

    def _fetch(self, iterator: LoaderIterator, count: int, held: list[object]) -> None:
        """Fetch so many batches. The last ones replace the contents of those that the program holds."""
        mine = _pass(iterator)
        before = rng.pack(rng.get_rng())
        told_s = time.monotonic()
        for number in range(count):
            try:
                next(iterator)
            except ResumeError:
                self.faults.append(f"{_name(iterator)} cannot load its own state")
                self._passes.note_error()
                return
            except Exception as error:  # the program has met this error before, and has gone on
                pass_on(error)
            if mine.is_over:
                break
            if time.monotonic() - told_s >= PROGRESS_EVERY_S:
                told_s = time.monotonic()
                say(
                    f"lmres: {_name(iterator)} has no state that can be loaded, so it is read up to its place:"
                    f" batch {number} of {count}"
                )
        for old, new in zip(reversed(held), reversed(mine.batches), strict=False):
            overwrite(old, new)
        if count and not held and not mine.workers and before != rng.pack(rng.get_rng()):
            self.doubts.append(
                f"{_name(iterator)} was read again, and draws from the process's random generators:"
                " give it one of its own"
            )


def _pass(iterator: LoaderIterator) -> Pass:
    mine = pass_of(iterator)
    assert mine is not None
    return mine


def _count(iterator: LoaderIterator, delivered: int) -> None:
    iterator._num_yielded = delivered
    if hasattr(iterator, "_sampler_iter_yielded"):
        iterator._sampler_iter_yielded = delivered + (_pass(iterator).asked if _pass(iterator).workers else 0)


def _name(iterator: LoaderIterator) -> str:
    if is_stream(iterator):
        return f"the stream {type(iterator._dataset).__name__}"
    return "a data loader"


def overwrite(old: Any, new: Any) -> None:
    """Give the tensors of a batch the values of another one."""
    tensors = functools.partial(filter, torch.is_tensor)
    old, new = (dict(each) if isinstance(each, Mapping) else each for each in (old, new))
    for mine, right in zip(tensors(pytree.tree_leaves(old)), tensors(pytree.tree_leaves(new)), strict=False):
        if type(mine) is type(right) is torch.Tensor and mine.dtype == right.dtype:
            mine.data = right.to(mine.device)
