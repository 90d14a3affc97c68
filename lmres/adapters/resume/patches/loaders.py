"""Provide batches during fast-forward.

Samplers run, so that orders and epochs are right. Fetching is skipped, and the program gets one cached batch of the
right size. These batches are still fetched for real:

- the last few batches of each iterator that exists when the wanted step is reached. The program may hold them (it
  fetches ahead), and the dataset may draw from the process's random generators, whose states were noted;
- with loader workers, an iterable dataset or a loader of torchdata, the batches after a bookmark (``bookmarks``), or
  all if there is none. Iterators of earlier epochs over a map-style dataset are gone by then, with their workers;
- every batch of an iterator that ``itertools.cycle`` stores (``cycles``), because it repeats these batches;
- every batch when the program starts from its own checkpoint, because its iterators differ from the noted ones. They
  begin with other states of the generators, so in another order.

At the wanted step, iterators that are elsewhere are set to the noted place and order (``put_back``). The states of
the process's generators are noted when an iterator is created and at its last deliveries.

A stream in this process may keep what it has drawn from them earlier, as in a shuffle buffer. Fast-forward gives it
other numbers if the skipped steps had drawn too. So the last batches of a stream that draws are compared.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import sys
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.utils import _pytree as pytree

from lmres.adapters.capture.rng import Noted, kept_rng, set_rng, unpack
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.resume.bookmarks.batches import CachedTensor, digest
from lmres.adapters.resume.bookmarks.followers import PASS, Followers
from lmres.adapters.resume.bookmarks.movers import loader_generators
from lmres.adapters.resume.bookmarks.passes import LOADED, is_far
from lmres.adapters.resume.bookmarks.source import kept_generators
from lmres.adapters.resume.interfaces import FETCHED_STEPS, LoaderEngine
from lmres.adapters.resume.registry import WeakRegistry
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi.registry import order_problem

REAL_DELIVERIES = 4
KEPT_ITERATORS = 64
"""Iterators that a program uses at the same time."""
_DRAWS_EVERY = 16
"""One in so many batches of a stream shows whether it draws from the process's generators."""
_TRAILS = 0
"""No iterator has this number, so the notes have the bookmarks there."""


class LiveIterator:
    """The notes about one iterator in a live program. ``loader``: the number of its data loader, in the order of their
    first use. ``batches``: how many it has, 0 if that is not known."""

    def __init__(self, rng_made: Noted, loader: int, batches: int) -> None:
        self.rng_made = rng_made
        self.loader = loader
        self.batches = batches
        self.delivered = 0
        self.rng_last: list[Noted] = []
        self.generators: list[bytes] = []
        """The states of the loader's own generators when the iterator was created."""
        self.last_batches: deque[list[Callable[[], Any]]] = deque(maxlen=REAL_DELIVERIES)
        """Weak references to their tensors, while the order may be wrong. The program may hold them, to fetch ahead."""
        self.digests: deque[tuple[int, int]] = deque(maxlen=REAL_DELIVERIES)
        """The numbers and hashes of the last batches, if this is a stream that draws from the process's generators."""
        self.kept = False  # ``itertools.cycle`` stores its batches
        self.iterator: Callable[[], Any] | None = None

    @property
    def is_gone(self) -> bool:
        return self.iterator is not None and self.iterator() is None

    @property
    def place(self) -> int:
        """Return a number for the last indices that the sampler gave, 0 if there are none."""
        indices = getattr(self.iterator(), "_lmres_indices", None) if self.iterator is not None else None
        return zlib.crc32(repr(indices).encode()) if indices is not None else 0

    def is_at(self, known: dict[str, Any]) -> bool:
        """Return whether it is at the captured place. That is not known if another thread takes its batches."""
        iterator = self.iterator() if self.iterator is not None else None
        if not self.kept and getattr(iterator, "_num_yielded", 0) > self.delivered:
            return True
        return self.delivered == known["delivered"] and known["place"] in (0, self.place)

    def deliver(self) -> None:
        """Note that a batch is about to be delivered."""
        self.delivered += 1
        self.rng_last.append(Noted())
        del self.rng_last[:-REAL_DELIVERIES]

    def note_streamed(self, batch: Any, *, draws: bool) -> tuple[int, int] | None:
        """Note the batch that a stream in this process has just delivered. Return its entry in ``digests``, if any.
        ``draws``: the stream is known to draw from the process's generators."""
        is_tried = self.delivered % _DRAWS_EVERY == 1
        if not (draws or self.digests or (is_tried and self.rng_last[-1].packed() != Noted().packed())):
            return None
        try:
            self.digests.append((self.delivered, digest(batch)))
        except Exception as error:  # a batch that cannot be hashed is not compared
            pass_on(error)
            return None
        return self.digests[-1]

    def skip(self, count: int) -> None:
        """Note that batches are left out. The state of the generators means nothing then."""
        self.delivered += count
        self.rng_last.clear()
        self.last_batches.clear()

    def take_over(self, known: dict[str, Any]) -> None:
        """Use the captured notes, because this iterator is at the same place."""
        self.delivered, self.batches, self.generators = known["delivered"], known["batches"], known["generators"]
        self.rng_made, self.rng_last = Noted(known["rng_made"]), [Noted(state) for state in known["rng_last"]]
        self.digests = deque(known["digests"].items(), maxlen=REAL_DELIVERIES)


class Loaders:
    """Keeps the notes about all iterators, by number in the order of creation. ``live`` are those of this process.
    ``wanted`` are those that were captured, to be reached by fast-forward."""

    def __init__(self, engine: LoaderEngine) -> None:
        self.live: dict[int, LiveIterator] = {}
        self.wanted: dict[int, dict[str, Any]] = {}
        self._engine = engine
        self._used = WeakRegistry()
        self._batches: dict[Any, Any] = {}
        self.followers = Followers(engine)
        self.keeping = False
        """``itertools.cycle`` stores the batches of the next iterator."""
        self.fetches_all = False
        """The way back uses torch's own iterators and fetches every batch, because a hop will move them."""
        self.doubts: list[str] = []
        """Why the next batches may differ from those before the restart, although the iterators are at their place."""
        engine.hooks.ended.append(self._batches.clear)
        engine.hooks.restored.append(self.forget_batches)

    @property
    def returning(self) -> bool:
        return bool(self._engine.resume_step) and not self._engine.jump and self._engine.phase != "live"

    @property
    def exact(self) -> bool:
        """Return whether iterators have the same numbers as before. Not if the program loaded its own checkpoint."""
        return not self._engine.started_at

    def made(self, loader: Any) -> tuple[int, dict[str, Any] | None]:
        """Return the number of a new iterator, and its captured notes if there are any."""
        number = self._engine.count_iterator()
        known = self.wanted.get(number) if self.returning and self.exact else None
        if known is not None:
            set_rng(known["rng_made"])
        self.live[number] = LiveIterator(Noted(), self._used.use(loader, 0), _length(loader))
        self.live[number].generators = [as_bytes(g.get_state()) for g in loader_generators(loader) if _is_of_torch(g)]
        # Not by number: while a program reads one epoch, it may create and drop many iterators for evaluations.
        for old in [n for n, iterator in self.live.items() if iterator.is_gone]:
            del self.live[old]
        for old in sorted(self.live)[:-KEPT_ITERATORS]:
            del self.live[old]
        return number, known

    def place_of(self, iterator: Any) -> tuple[int, int] | None:
        """Return the number of an iterator and its deliveries, None if it has no notes."""
        number = vars(iterator).get("_lmres", (0,))[0]
        return (number, self.live[number].delivered) if number in self.live else None

    def move(self, iterator: Any, number: int, delivered: int) -> None:
        """Note that an iterator was given the state that the one of this number had after so many deliveries."""
        old, _, loader = iterator._lmres
        live = self.live[number] = self.live.pop(old)
        if (known := self.wanted.get(number)) is not None:
            live.take_over(known)
        live.delivered, iterator._lmres = delivered, (number, known, loader)

    def forget_batches(self) -> None:
        for live in self.live.values():
            live.last_batches.clear()

    def watch(self, number: int, iterator: Any) -> None:
        """Drop the notes when the iterator is gone."""
        self.live[number].iterator = weakref.ref(iterator)

    def note_delivery(self, number: int) -> None:
        if (live := self.live.get(number)) is not None:
            live.deliver()

    def note_skipped(self, number: int, count: int = 1) -> None:
        if (live := self.live.get(number)) is not None:
            live.skip(count)

    def note_batch(self, iterator: Any, batch: Any, *, is_streamed: bool) -> None:
        """Note a real batch. ``is_streamed``: a stream in this process gave it, so it may have to be compared."""
        number, known, _ = iterator._lmres
        if (live := self.live.get(number)) is None:
            return
        if self.returning and iterator._auto_collation:  # else it may be a tensor of the data set
            live.last_batches.append([weakref.ref(each) for each in _tensors(batch)])
        if not is_streamed:
            return
        then = known["digests"] if known is not None and self.returning else {}
        count, now = live.note_streamed(batch, draws=bool(then)) or (0, 0)
        if then.get(count, now) != now and self.rng_of_delivery(known, count) is not None:
            self.doubts.append(
                f"{type(iterator._dataset).__name__} gives other samples than before the restart. It draws from the"
                " process's random generators: give it one of its own"
            )

    def may_last(self, loader: Any, known: dict[str, Any] | None) -> bool:
        """Return whether a new iterator may still be in use at the wanted step. ``known``: its captured notes."""
        engine = self._engine
        if not engine.other_ranks:
            return known is not None
        batches = _length(loader)  # no notes tell, but a step takes one batch at least
        return bool(
            loader.persistent_workers or not batches or engine.steps + batches >= engine.resume_step - FETCHED_STEPS
        )

    def skippable(self, iterator: Any) -> int:
        """Return how many batches of an iterator without workers over a map-style dataset need not be fetched."""
        engine, (number, known, loader) = self._engine, iterator._lmres
        live = self.live.get(number)
        if not (is_far(engine) and self.returning and self.exact) or self.fetches_all or live is None or live.kept:
            return 0
        if loader is None or loader.num_workers or _is_iterable(loader):
            return 0
        if known is None or live.delivered >= known["delivered"]:
            return sys.maxsize
        return max(0, int(known["delivered"]) - len(known["rng_last"]) - live.delivered)

    def rng_of_delivery(self, known: dict[str, Any] | None, count: int) -> Any:
        """Return the generator state noted at the ``count``-th delivery, None if that was not one of the last."""
        if known is None:
            return None
        index = count - (known["delivered"] - len(known["rng_last"])) - 1
        return known["rng_last"][index] if 0 <= index < len(known["rng_last"]) else None

    def cached(self, loader: Any, indices: Any) -> Any:
        """Return the cached batch of this size."""
        size = len(indices) if hasattr(indices, "__len__") else 0
        key = (id(loader), size)
        if key not in self._batches:
            from torch.utils.data.dataloader import _DatasetKind

            with self._engine.ours, kept_rng():
                fetcher = _DatasetKind.create_fetcher(
                    loader._dataset_kind,
                    loader.dataset,
                    loader._auto_collation,
                    loader.collate_fn,
                    loader.drop_last,
                )
                with kept_generators(fetcher) if loader.num_workers else contextlib.nullcontext():
                    batch = fetcher.fetch(indices)  # later workers begin as copies of this dataset
                self._batches[key] = pytree.tree_map_only(torch.Tensor, CachedTensor, batch)
        return pytree.tree_map_only(CachedTensor, CachedTensor.delivered, self._batches[key])

    def notes(self) -> dict[int, Any]:
        """Return the notes for the captured state: the deliveries, the noted generator states, the loader, the number
        of batches, the place, the loader's own generators and the digests of each iterator."""
        trails = self.followers.notes()
        notes: dict[int, Any] = {_TRAILS: trails} if trails else {}
        return notes | {
            number: (
                live.delivered,
                [noted.packed() for noted in (live.rng_made, *live.rng_last)],
                live.loader,
                live.batches,
                live.place,
                live.generators,
                list(live.digests),
            )
            for number, live in self.live.items()
            if not live.is_gone
        }

    def want(self, notes: dict[int, Any]) -> None:
        """Set the captured notes as the ones to reach."""
        if _TRAILS in notes:
            self.followers.want(notes.pop(_TRAILS))
        for number, (delivered, states, loader, batches, place, *newer) in notes.items():
            made, *last = map(unpack, states)
            self.wanted[number] = {
                "delivered": delivered,
                "rng_made": made,
                "rng_last": last,
                "loader": loader,
                "batches": batches,
                "place": place,
                "generators": newer[0] if newer else [],  # format 1 lacks them
                "digests": dict(newer[1]) if len(newer) > 1 else {},  # and format 2 lacks these
            }

    @property
    def is_misplaced(self) -> bool:
        """Whether fast-forward has brought an iterator to another place than the captured one."""
        here = {number: live for number, live in self.live.items() if not live.is_gone}
        both = here.keys() & self.wanted.keys()
        return (
            not all(here[number].is_at(self.wanted[number]) for number in both) if both else bool(here and self.wanted)
        )

    def put_back(self) -> str:
        """Set the program's iterators to the place and the order of the captured ones. Return why that is not possible,
        or an empty text. Captured iterators without a counterpart are ignored: they may have been garbage."""
        here = {number: live for number, live in self.live.items() if not live.is_gone}
        left, pairs = dict(self.wanted), {}
        # Iterators are paired in their order if there is only one, or if their loaders are not known.
        is_in_order = len(here) == len(left) and (len(left) == 1 or not any(each["loader"] for each in left.values()))
        for live in [here[number] for number in sorted(here, reverse=True)]:
            alike = [number for number, known in left.items() if is_in_order or known["loader"] == live.loader]
            if not alike:
                return "a data loader is in use that was not in use before the restart"
            known = left.pop(max(alike))
            iterator: Any = live.iterator() if live.iterator is not None else None
            reason = _why_not_again(live, iterator, known)
            if reason is not None and not (known["place"] and live.place == known["place"]):
                return f"a data loader cannot be set to its place: {reason}"
            pairs[max(alike)] = live, known, iterator, reason is None
        for number, (live, known, iterator, can_begin_again) in pairs.items():
            if can_begin_again:
                self._place(live, iterator, iterator._lmres[2], known)
            else:  # the program itself has continued there
                live.take_over(known)
            iterator._lmres = number, None, iterator._lmres[2]
        self.live = {number: pair[0] for number, pair in pairs.items()}
        return "a data loader gives other samples at the same place" if self.is_misplaced else ""

    def _place(self, live: LiveIterator, iterator: Any, loader: Any, known: dict[str, Any]) -> None:
        set_rng(known["rng_made"])
        if loader.num_workers:
            iterator._shutdown_workers()
        live.rng_made, live.delivered, live.generators = Noted(), 0, known["generators"]
        for generator, state in zip(loader_generators(loader), live.generators, strict=True):
            generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
        live.rng_last.clear()
        if (mine := vars(iterator).pop(PASS, None)) is not None:
            mine.follower.forget(LOADED)
        type(iterator).__init__(iterator, loader)
        fetches = loader.num_workers or _is_iterable(loader)
        for count in range(1, known["delivered"] + 1):
            rng = self.rng_of_delivery(known, count)
            if rng is not None:
                set_rng(rng)
            live.deliver()
            try:
                if rng is not None or fetches:
                    batch, back = next(iterator), known["delivered"] - count + 1
                    if back <= len(live.last_batches):
                        _overwrite(live.last_batches[-back], batch)
                else:
                    iterator._next_index()
                    iterator._num_yielded += 1
            except StopIteration:
                return  # the last attempt may have ended it before the restart, too


def _is_of_torch(generator: Any) -> bool:
    return isinstance(generator, torch.Generator)


def _overwrite(batch: list[Callable[[], Any]], right: Any) -> None:
    """Give the tensors of a batch the values of another one."""
    for old, new in zip((each() for each in batch), _tensors(right), strict=False):
        if type(old) is type(new) is torch.Tensor and old.dtype == new.dtype:
            old.data = new.to(old.device)


def _tensors(batch: Any) -> list[Any]:
    return list(filter(torch.is_tensor, pytree.tree_leaves(dict(batch) if isinstance(batch, Mapping) else batch)))


def _length(loader: Any) -> int:
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return 0


def _why_not_again(live: LiveIterator, iterator: Any, known: dict[str, Any]) -> str | None:
    """Return why an iterator cannot begin again in the order that it had before the restart. None: it can."""
    from torch.utils.data import dataloader

    if type(iterator) not in (dataloader._SingleProcessDataLoaderIter, dataloader._MultiProcessingDataLoaderIter):
        return f"it has iterators of its own ({type(iterator).__name__})"
    if live.kept:
        return "itertools.cycle stores its batches"
    loader = iterator._lmres[2]
    if loader is None:
        return "it keeps its workers"
    if iterator._num_yielded > live.delivered:
        return "another thread uses it"
    batches, generators = known["batches"], loader_generators(loader)
    if len(generators) != len(known["generators"]) or not all(map(_is_of_torch, generators)):
        return "it has a random generator of its own"
    if problem := order_problem(loader):
        return problem
    if batches and live.batches != batches:  # it may contain only those after the checkpoint
        return f"it has {live.batches} batches, but had {batches}"
    return None


def _is_iterable(loader: Any) -> bool:
    from torch.utils.data.dataloader import _DatasetKind

    return bool(loader._dataset_kind == _DatasetKind.Iterable)


class SkippedIterator:
    """Replaces an iterator with loader workers that will be gone before fast-forward ends."""

    def __init__(self, loaders: Loaders, engine: LoaderEngine, loader: Any, make: Any, number: int) -> None:
        self._loaders = loaders
        self._engine = engine
        self._loader = loader
        self._make = make
        self._number = number
        self._real: Any = None
        # Draw from the generators in the same order as a real iterator.
        torch.empty((), dtype=torch.int64).random_(generator=loader.generator)
        sampler = iter(loader._index_sampler)
        first = list(itertools.islice(sampler, 1))
        self._sampler = itertools.chain(first, sampler)

    def __iter__(self) -> SkippedIterator:
        return self

    def __len__(self) -> int:
        return len(self._loader)

    def __next__(self) -> Any:
        if self._real is None and not is_far(self._engine):
            self._begin()
        if self._real is not None:
            return next(self._real)
        with self._engine.ours:
            indices = next(self._sampler)
        self._loaders.note_skipped(self._number)
        return self._loaders.cached(self._loader, indices)

    def pass_over(self, count: int) -> int:
        """Leave out up to so many batches, and return how many there were."""
        if self._real is not None or not is_far(self._engine):
            return 0
        with self._engine.ours:
            passed, _ = _last_of(self._sampler, count)
        self._loaders.note_skipped(self._number, passed)
        return passed

    def _begin(self) -> None:
        """Continue with real workers, because fast-forward ended while this iterator was in use."""
        with self._engine.ours, kept_rng():
            if (
                self._engine.is_followed
            ):  # the batches since the death were never used, so no worker has to draw for them
                rest = copy.copy(self._loader)
                vars(rest).update(
                    {"batch_sampler" if rest._auto_collation else "sampler": self._sampler}, generator=None
                )
                self._real = self._make(rest)
                return
            self._real = self._make(self._loader)
            for _ in range(self._loaders.live[self._number].delivered):
                next(self._real)


def pass_over(iterator: Any, count: int) -> int:
    """Leave out up to so many batches of a data loader's iterator during fast-forward, at the speed of its sampler.
    Return how many. It stops at the end of the pass, and before the first batch that must be fetched."""
    if isinstance(iterator, SkippedIterator):
        return iterator.pass_over(count)
    own = getattr(iterator, "__dict__", {})
    if count > 0 and PASS in own:
        return _leave_out(iterator, count, is_attempt=False) if own[PASS].skips(iterator) else 0
    loaders = own.get("_lmres_loaders")
    if count <= 0 or loaders is None or not (count := min(count, loaders.skippable(iterator))):
        return 0
    with loaders._engine.ours:
        passed, indices = _last_of(iterator._sampler_iter, count)
    if passed:
        iterator._num_yielded, iterator._lmres_indices = iterator._num_yielded + passed, indices
        loaders.note_skipped(iterator._lmres[0], passed)
    return passed


def advance(iterator: Any, count: int) -> int:
    """Take so many batches and drop them, without fetching where that is possible. Return how many there were."""
    passed = pass_over(iterator, count)
    return passed + sum(1 for _ in itertools.islice(iterator, count - passed))


def _last_of(sampler: Any, count: int) -> tuple[int, Any]:
    """Take up to so many indices. Return how many there were, and the last ones."""
    last = deque(enumerate(itertools.islice(sampler, count), 1), maxlen=1)
    return last[0] if last else (0, None)


def _leave_out(iterator: Any, count: int, *, is_attempt: bool = True) -> int:
    """Move an iterator towards its bookmark. ``is_attempt``: the end of the pass counts as a delivery."""
    passed: int = vars(iterator)[PASS].skip(iterator, count)
    if "_lmres" in vars(iterator):
        iterator._lmres_loaders.note_skipped(iterator._lmres[0], passed or is_attempt)
    return passed


def install(engine: LoaderEngine) -> Loaders:
    from torch.utils.data import dataloader

    loaders = Loaders(engine)
    make = dataloader.DataLoader._get_iterator
    base = dataloader._BaseDataLoaderIter
    single = dataloader._SingleProcessDataLoaderIter
    iterable = dataloader._DatasetKind.Iterable
    _note_indices(base, iterable)
    loaders.followers.install()
    deliver = base.__next__

    @functools.wraps(make)
    def _get_iterator(self: Any) -> Any:
        if not engine.outside():
            return make(self)
        kept, loaders.keeping = loaders.keeping, False
        if kept:
            _sync_generators(engine, always=True)
        number, known = loaders.made(self)
        loaders.live[number].kept = kept
        with engine.ours:
            if (
                engine.skipping
                and not loaders.may_last(self, known)
                and not (kept or loaders.fetches_all)
                and self.num_workers
                and self._dataset_kind != iterable
                and loaders.exact
            ):
                skipped = SkippedIterator(loaders, engine, self, make, number)
                loaders.watch(number, skipped)
                return skipped
            iterator = make(self) if kept else loaders.followers.iterate(self, number, make)
        # A loader whose workers persist has its iterator. If that had the loader, too, neither would be freed.
        iterator._lmres = (number, known, None if self.persistent_workers else self)
        iterator._lmres_loaders = loaders
        loaders.watch(number, iterator)
        return iterator

    @functools.wraps(deliver)
    def __next__(self: Any) -> Any:
        followed = self.__dict__.get(PASS)
        if followed is not None and followed.skips(self):
            if not _leave_out(self, 1):
                raise StopIteration
            return followed.stand_in()
        mine = self.__dict__.get("_lmres")
        if mine is None or not engine.outside():
            return deliver(self)
        number, known, loader = mine
        live = loaders.live.get(number)
        if live is not None and live.kept:
            return _stored_delivery(engine, deliver, self)
        is_local, is_stream = isinstance(self, single), self._dataset_kind == iterable
        if loaders.returning and is_local and loaders.exact and (not is_stream or (known and known["digests"])):
            rng = loaders.rng_of_delivery(known, live.delivered + 1 if live is not None else 0)
            if rng is not None:
                set_rng(rng)
            elif is_far(engine) and not (loaders.fetches_all or is_stream):
                with engine.ours:
                    indices = self._next_index()
                self._num_yielded += 1
                loaders.note_skipped(number)
                return loaders.cached(loader, indices)
        loaders.note_delivery(number)
        with engine.ours:
            batch = deliver(self)
            loaders.note_batch(self, batch, is_streamed=is_local and is_stream)
        return batch

    dataloader.DataLoader._get_iterator = _get_iterator
    base.__next__ = __next__
    return loaders


def _note_indices(base: Any, iterable: int) -> None:
    next_index = base._next_index

    @functools.wraps(next_index)
    def _next_index(self: Any) -> Any:
        indices = next_index(self)
        if self._dataset_kind != iterable:
            self._lmres_indices = indices
        return indices

    base._next_index = _next_index


def _sync_generators(engine: LoaderEngine, *, always: bool = False) -> bytes | None:
    """Restore the generators that were noted here before the restart. When live, return their states, to be noted."""
    noted = engine.logged_generators()
    if noted is not None:
        set_rng(unpack(noted))
        return None
    now = Noted().packed()
    if always:
        engine.log_generators(now)
    return now


def _stored_delivery(engine: LoaderEngine, deliver: Any, iterator: Any) -> Any:
    """Deliver a real batch. The generator states are noted only if fetching draws from them."""
    before = _sync_generators(engine)
    with engine.ours:
        batch = deliver(iterator)
    if before is not None and before != Noted().packed():
        engine.log_generators(before)
    return batch
