"""Give a registered data loader a state, and continue its pass after a restore. ``adapters.loaders`` has the position.

The program's first ``iter(loader)`` after a restore continues the pass that was running. It draws no random numbers,
since the uninterrupted program has not called ``iter`` there. If that pass had delivered all its batches, it continues
empty, unless the program has set the sampler to another epoch. An iterator that only looks at a batch does not count.

With another number of ranks, a pass of a ``DistributedSampler`` continues at the first batch that has unused samples.
"""

import contextlib
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DistributedSampler, IterableDataset

from lmres.adapters.capture import rng
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.interpose import patches, table
from lmres.adapters.loaders import samplers, streams
from lmres.adapters.loaders.mover import OTHER_SAMPLES, LoaderRestorer
from lmres.adapters.loaders.passes import LoaderPass, LoaderPosition, LoaderTracker, get_loader_pass

_NOTES = "lmres"
"""The key for what a loader's own state lacks. Torchdata ignores it. Without it, these values are unknown."""
_BATCH_COUNTS = ("_sampler_iter_yielded", "_num_yielded", "_snapshot_step")
_SAMPLE_COUNTS = ("samples_yielded", "yielded")
_DATASET_STATES = ("dataset_state", "fetcher_state", "_worker_snapshots")
_tracked: "dict[int, LoaderState]" = {}
"""The states of the registered loaders, by the id of the loader."""
_patched_classes: set[type] = set()
State = dict[str, Any]


class _HeldPass:
    """The iterator that the program gets. The loader may keep the real one after the program has dropped its pass."""

    def __init__(self, iterator: Any, on_fetch: Callable[["_HeldPass"], None]) -> None:
        self._iterator = iterator
        self._on_fetch = on_fetch

    def __iter__(self) -> "_HeldPass":
        return self

    def __next__(self) -> object:
        self._on_fetch(self)
        return next(self._iterator)

    def __len__(self) -> int:
        return len(self._iterator)

    def __getattr__(self, name: str) -> object:
        return getattr(object.__getattribute__(self, "_iterator"), name)


class LoaderState:
    """The position of torch's ``DataLoader`` or torchdata's ``StatefulDataLoader``, with its sampler and generators.

    Attributes:
        source: The loader.
        old_world_size: The number of ranks of the state that is about to be loaded, if that differs.
    """

    def __init__(self, loader: Any) -> None:
        self.source = loader
        self.old_world_size = 0
        self._is_stateful = streams.is_stateful(loader)
        self._name = ""
        self._is_observed = False
        self._passes: LoaderTracker | None = None
        self._on_difference: Callable[[str], None] = lambda _: None
        self._pending: State | None = None
        """The loaded state, until the program continues its pass."""
        self._on_trial: tuple[State, object, object] | None = None
        """That state, the call that has continued it and its iterator, until a step shows that this was the loop."""
        self._current: Callable[[], _HeldPass | None] = lambda: None
        self._used: weakref.WeakKeyDictionary[_HeldPass, None] = weakref.WeakKeyDictionary()
        """The passes that were begun or advanced since the state was last read, in that order."""

    def track(self, name: str, passes: LoaderTracker, on_difference: Callable[[str], None]) -> None:
        """Follow the loader's passes from now on. ``on_difference`` is told if one continues at a wrong position."""
        self._name = name
        self._passes = passes
        self._on_difference = on_difference
        _tracked[id(self.source)] = self
        self._is_observed = False
        owner = next(cls for cls in type(self.source).__mro__ if cls.__module__.startswith(("torch.", "torchdata.")))
        if owner not in _patched_classes:
            _patched_classes.add(owner)
            patches.wrap(table.REGISTERED_LOADERS, owner, "__iter__", _wrap_iter)

    def observe(self, name: str, passes: LoaderTracker, on_difference: Callable[[str], None]) -> None:
        """Like ``track``, but let the program have the loader's own iterators, which its variables then hold."""
        self.track(name, passes, on_difference)
        self._is_observed = True

    @property
    def _sampler(self) -> Any:
        return getattr(self.source.batch_sampler, "sampler", self.source.sampler)

    @property
    def _batch_size(self) -> int | None:
        batch_sampler = self.source.batch_sampler
        return 1 if batch_sampler is None else getattr(batch_sampler, "batch_size", None)

    @property
    def _length(self) -> int | None:
        return samplers.loader_length(self.source) or None

    @property
    def _generators(self) -> list[torch.Generator]:
        candidates = (self.source.generator, getattr(self._sampler, "generator", None))
        return [generator for generator in candidates if isinstance(generator, torch.Generator)]

    def _set_generators(self, states: Iterable[torch.Tensor]) -> None:
        for generator, state in zip(self._generators, states, strict=False):
            generator.set_state(state.cpu())

    def _restore_sampler(self, saved: bytes) -> None:
        loader = self.source
        samplers.restore_sampler(loader, saved, samplers.save_sampler(loader), samplers.sampler_sizes(loader))

    # -- saving --------------------------------------------------------------------------------------------------------

    def state_dict(self) -> State:
        if self._pending is not None or self._passes is None:
            return self._pending or {}
        self._on_trial = None
        loader = self.source
        running = self._find_running()
        iterator = loader._iterator if running is None else running._iterator
        loader_pass = get_loader_pass(iterator)
        epoch = getattr(self._sampler, "epoch", None)
        notes = {
            "epoch": epoch if type(epoch) is int else None,
            "length": self._length,
            "batch_size": self._batch_size,
            "replicas": getattr(self._sampler, "num_replicas", None),
            "generators": [generator.get_state() for generator in self._generators],
        }
        if loader_pass is not None:
            notes["position"] = list(loader_pass.position(iterator)._replace(start_time_s=0.0, trail=None))
        is_over = running is None and not isinstance(loader.dataset, IterableDataset)  # a stream may go on
        if is_over:
            notes["sampler"] = samplers.save_sampler(loader)

        if not self._is_stateful:
            return {"batches": None if is_over or loader_pass is None else loader_pass.delivered, _NOTES: notes}
        if loader_pass is not None and loader_pass.pending.load is not None:
            state: Any = loader_pass.pending.state
        else:
            state = loader.next_iter_state if iterator is None else without_stale_position(iterator.state_dict())
        return {**(state or {}), **({"_iterator_finished": True} if state and is_over else {}), _NOTES: notes}

    def running_pass(self) -> LoaderPass | None:
        running = self._find_running()
        return None if running is None else get_loader_pass(running._iterator)

    def _find_running(self) -> _HeldPass | None:
        """Return the pass that feeds the training: the same as before, unless only others have advanced."""
        if self._is_observed:
            passes = ((each, get_loader_pass(each)) for each in self._passes or () if not _is_over(each))
            own = (each for each, loader_pass in passes if loader_pass and loader_pass.loader() is self.source)
            return next((_HeldPass(each, self._used.setdefault) for each in own), None)
        current = self._current()
        used = [each for each in list(self._used) if not _is_over(each._iterator)]
        self._used.clear()
        if used and current not in used:
            current = used[0]
            self._current = weakref.ref(current)
        return None if current is None or _is_over(current._iterator) else current

    # -- restoring -----------------------------------------------------------------------------------------------------

    def load_state_dict(self, state: State) -> None:
        notes = state.get(_NOTES, {})
        if not self.old_world_size and notes.get("batch_size") == self._batch_size:
            self._restore_sampler(notes.get("sampler", b""))
        if notes.get("epoch") is not None:
            self._sampler.epoch = notes["epoch"]
        self._set_generators(notes.get("generators", ()))
        if self.old_world_size and self._is_distributed:
            state = self._convert(state)
        self._pending = state or None
        if self._is_stateful:  # the program may ask the loader itself for its state
            self.source.next_iter_state = None
            self.source.load_state_dict(self._own_state(state) or {})

    def loaded_position(self) -> tuple[int, int]:
        """Return the length of the loaded pass and its number of delivered batches, or zeros if none was running."""
        batches = _batches(self._pending or {})
        return (0, 0) if batches is None else (self._length or 0, batches)

    def _own_state(self, state: State) -> State | None:
        """Return the part of a state that torchdata has made, if any."""
        return {key: value for key, value in state.items() if key != _NOTES and self._is_stateful} or None

    def iterate(self, create: Callable[[], Any], call: object) -> object:
        """Implement ``iter(loader)``, whose original is ``create``. ``call`` identifies the place in the program."""
        state, self._pending = self._pending, None
        trial, self._on_trial = self._on_trial, None
        if trial is not None and trial[1] != call and not (self._used or _is_over(trial[2])):
            state = trial[0]  # that call has only looked at a batch
        if state is not None and self._is_stateful:
            self.source.next_iter_state = None
            self.source.load_state_dict({})

        if state is not None and self._continues(state):
            with self._without_draws():
                iterator = create()
                self._move(iterator, state)
            self._on_trial = state, call, iterator
        else:
            if state is not None:
                self._repeat_last_pass(state)
            iterator = create()
        if self._is_observed:
            return iterator
        held = _HeldPass(iterator, self._used.setdefault)
        self._used[held] = None
        return held

    def _continues(self, state: State) -> bool:
        """Return whether the pass that the program begins is that of the state."""
        batches = _batches(state)
        epoch = state.get(_NOTES, {}).get("epoch")
        is_same_epoch = epoch is None or epoch == self._sampler.epoch
        if not is_same_epoch and 0 < (batches or 0) < (self._length or 0):
            self._on_difference(
                f"{self._name!r} was in the middle of epoch {epoch}, but the program continues with epoch"
                f" {self._sampler.epoch}: register the epoch"
            )
        return is_same_epoch and batches is not None

    def _repeat_last_pass(self, state: State) -> None:
        """Restore what outlives a pass: persistent workers, and torchdata's state of a finished one."""
        loader = self.source
        has_workers = loader.persistent_workers and "position" in state.get(_NOTES, {})
        with self._without_draws():
            if has_workers:
                sampler = samplers.save_sampler(loader)
                loader._iterator = loader._get_iterator()
                self._move(loader._iterator, state)
                self._restore_sampler(sampler)
            elif _batches(state) is None and (own_state := self._own_state(state)):
                loader.load_state_dict(own_state)
                loader._iterator = loader._get_iterator()

    def _move(self, iterator: Any, state: State) -> None:
        assert self._passes is not None
        notes = state.get(_NOTES, {})
        if "position" in notes:
            position = LoaderPosition(*notes["position"])
        else:  # it was resized or migrated
            self._set_generators(state.get("generators", ()))
            start_rng = as_bytes(state["rng"]) if "rng" in state else rng.pack(rng.get_rng())
            sizes = self._length or 0, self.source.batch_size or 0
            position = LoaderPosition(_batches(state) or 0, False, start_rng, b"", b"", *sizes, 0, {}, False)
        restorer = LoaderRestorer(self._passes, [], from_other_rank=notes.get("is_converted", False))
        restorer.move(iterator, self.source, position, self._own_state(state))
        for problem in (*restorer.faults, *restorer.differences):
            if problem is not OTHER_SAMPLES:  # the user may have changed the data, and the batches are compared
                self._on_difference(f"{self._name!r}: {problem}")

    @contextlib.contextmanager
    def _without_draws(self) -> Iterator[None]:
        states = [generator.get_state() for generator in self._generators]
        with rng.preserve_rng():
            yield
        self._set_generators(states)

    # -- another number of ranks ---------------------------------------------------------------------------------------

    @property
    def _is_distributed(self) -> bool:
        return isinstance(self._sampler, DistributedSampler) and self._batch_size is not None

    def can_convert(self, state: State) -> bool:
        """Return whether a state is valid with any number of ranks."""
        has_datasets = any(state.get(key) for key in _DATASET_STATES[:2])
        return not has_datasets and (self._is_distributed or _batches(state) is None)

    def resize_problem(self, state: State) -> str:
        """Return why a state that was the same on all ranks is not valid with the new number, if so."""
        if self._is_distributed or state.get(_NOTES, {}).get("length", self._length) == self._length:
            return ""
        return f"the length of the data loader {self._name!r} has changed, and it has no DistributedSampler"

    def _convert(self, state: State) -> State:
        notes = {key: value for key, value in state.get(_NOTES, {}).items() if key != "position"}
        length = self._length or 0
        batch_size = self._batch_size or 1
        replicas = self._sampler.num_replicas
        old_batches = _batches(state) or 0
        samples = old_batches * (notes.get("batch_size") or batch_size) * (notes.get("replicas") or self.old_world_size)
        batches = length if old_batches == notes.get("length") else min(length, samples // (batch_size * replicas))
        counts = dict.fromkeys(("batches", *_BATCH_COUNTS), batches) | {"_steps_since_snapshot": 0}
        counts |= dict.fromkeys(_SAMPLE_COUNTS, min(len(self._sampler), batches * batch_size))

        def convert(key: str, value: Any) -> Any:
            if type(value) is dict and key not in _DATASET_STATES:
                return {inner: convert(inner, child) for inner, child in value.items()}
            return counts.get(key, value)

        notes |= {"length": length, "batch_size": batch_size, "replicas": replicas, "is_converted": True}
        return {**(convert("", state) if old_batches else state), _NOTES: notes}


def is_registered(loader: object) -> bool:
    return id(loader) in _tracked


def _wrap_iter(original: Callable[[Any], Any]) -> Callable[..., object]:
    def __iter__(loader: Any) -> object:
        state = _tracked.get(id(loader))
        caller = sys._getframe(1)
        if state is None:
            return original(loader)
        return state.iterate(lambda: original(loader), (caller.f_code, caller.f_lasti))

    return __iter__


def _is_over(iterator: object) -> bool:
    loader_pass = get_loader_pass(iterator)
    return loader_pass is None or loader_pass.is_over


def _batches(state: State) -> int | None:
    """Return the number of batches that a state's pass has delivered, or None if no pass is running."""
    if state.get("_iterator_finished", True):
        return state.get("batches")
    if "_snapshot" in state:  # of torchdata's loader with workers
        return int(state["_snapshot"]["_snapshot_step"] + state["_steps_since_snapshot"])
    return int(state["_num_yielded"])


def without_stale_position(state: Any) -> Any:
    """Correct the state of a torchdata loader whose pass has not begun, wherever it is nested in dictionaries.

    ``StatefulDistributedSampler`` resets its count only when the first index is drawn. Until then the state has the
    count of the previous epoch, with which a restored loader would skip the whole new one.
    """
    if type(state) is not dict:
        return state
    sampler = state.get("sampler_state")
    count = state.get("samples_yielded")
    if type(count) is int and count == 0 and type(sampler) is dict and "yielded" in sampler:
        return {**state, "sampler_state": {**sampler, "yielded": 0}}
    return {key: without_stale_position(value) for key, value in state.items()}
