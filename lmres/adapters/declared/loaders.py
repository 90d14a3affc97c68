"""Store and restore the position of a registered data loader.

The program's first ``iter(loader)`` after a restore continues the pass that was running. It draws no random numbers,
since the uninterrupted program has not called ``iter`` there. If that pass had delivered all its batches, it continues
empty, unless the program has set the sampler to another epoch.

With another number of ranks, a pass of a ``DistributedSampler`` continues at the first batch that has unused samples.
"""

import abc
import contextlib
import itertools
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler

from lmres.adapters.capture import rng
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.interpose import patches, table

_NOTES = "lmres"
"""The key for what a loader's own state lacks. Torchdata ignores it. Without it, these values are unknown."""
_BATCH_COUNTS = ("_sampler_iter_yielded", "_num_yielded", "_snapshot_step")
_SAMPLE_COUNTS = ("samples_yielded", "yielded")
_DATASET_STATES = ("dataset_state", "fetcher_state", "_worker_snapshots")
_tracked: "dict[int, TorchLoaderState]" = {}
"""The states of the registered loaders of torch, by the id of the loader."""


def is_torchdata_loader(obj: object) -> bool:
    return isinstance(obj, DataLoader) and hasattr(obj, "next_iter_state")


class LoaderState(abc.ABC):
    """The position of a loader, with its sampler's epoch and its generators.

    Attributes:
        source: The loader.
        old_world_size: The number of ranks of the state that is about to be loaded, if that differs.
    """

    def __init__(self, loader: Any) -> None:
        self.source = loader
        self.old_world_size = 0
        self._name = ""
        self._on_difference: Callable[[str], None] = lambda _: None
        self._pending: dict[str, Any] | None = None
        """The loaded state, until the program continues its pass."""

    def track(self, name: str, on_difference: Callable[[str], None]) -> None:
        self._name = name
        self._on_difference = on_difference

    @abc.abstractmethod
    def _read_pass(self) -> dict[str, Any]:
        """Return the state of the current pass."""

    @abc.abstractmethod
    def _batches(self, state: dict[str, Any]) -> int | None:
        """Return the number of batches that a state's pass has delivered, or None if no pass is running."""

    @abc.abstractmethod
    def _with_batches(self, state: dict[str, Any], batches: int) -> dict[str, Any]:
        """Return a state whose pass has delivered this number of batches."""

    @property
    def _sampler(self) -> Any:
        return getattr(self.source.batch_sampler, "sampler", self.source.sampler)

    @property
    def _batch_size(self) -> int | None:
        batch_sampler = self.source.batch_sampler
        return 1 if batch_sampler is None else getattr(batch_sampler, "batch_size", None)

    @property
    def _length(self) -> int | None:
        with contextlib.suppress(TypeError):  # an iterable dataset or a sampler may have no length
            return len(self.source._index_sampler)
        return None

    @property
    def _generators(self) -> list[torch.Generator]:
        candidates = (self.source.generator, getattr(self._sampler, "generator", None))
        return [generator for generator in candidates if isinstance(generator, torch.Generator)]

    def _set_generators(self, states: Iterable[torch.Tensor]) -> None:
        for generator, state in zip(self._generators, states, strict=False):
            generator.set_state(state.cpu())

    def state_dict(self) -> dict[str, Any]:
        if self._pending is not None:
            return self._pending
        epoch = getattr(self._sampler, "epoch", None)
        notes = {
            "epoch": epoch if type(epoch) is int else None,
            "length": self._length,
            "batch_size": self._batch_size,
            "replicas": getattr(self._sampler, "num_replicas", None),
            "generators": [generator.get_state() for generator in self._generators],
        }
        state = self._read_pass()
        return {**state, _NOTES: notes} if state else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        notes = state.get(_NOTES, {})
        if notes.get("epoch") is not None:
            self._sampler.epoch = notes["epoch"]
        self._set_generators(notes.get("generators", ()))
        if self.old_world_size and self._is_distributed and self._batches(state):
            state = self._convert(state)
        self._pending = state or None

    def _begin_pass(self) -> dict[str, Any] | None:
        """Return the loaded state if the pass that the program begins is to continue it."""
        state, self._pending = self._pending, None
        batches = self._batches(state) if state else None
        if state is None or batches is None:
            return None
        epoch = state.get(_NOTES, {}).get("epoch")
        if epoch is None or epoch == self._sampler.epoch:
            return state
        if 0 < batches < (self._length or 0):
            self._on_difference(
                f"{self._name!r} was in the middle of epoch {epoch}, but the program continues with epoch"
                f" {self._sampler.epoch}: register the epoch"
            )
        return None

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

    def can_convert(self, state: dict[str, Any]) -> bool:
        """Return whether a state is valid with any number of ranks."""
        has_datasets = any(state.get(key) for key in _DATASET_STATES[:2])
        return not has_datasets and (self._is_distributed or self._batches(state) is None)

    def resize_problem(self, state: dict[str, Any]) -> str:
        """Return why a state that was the same on all ranks is not valid with the new number, if so."""
        if self._is_distributed or state.get(_NOTES, {}).get("length", self._length) == self._length:
            return ""
        return f"the length of the data loader {self._name!r} has changed, and it has no DistributedSampler"

    def _convert(self, state: dict[str, Any]) -> dict[str, Any]:
        notes = state.get(_NOTES, {})
        length = self._length or 0
        batch_size = self._batch_size or 1
        replicas = self._sampler.num_replicas
        old_batches = self._batches(state) or 0
        samples = old_batches * (notes.get("batch_size") or batch_size) * (notes.get("replicas") or self.old_world_size)
        batches = length if old_batches == notes.get("length") else min(length, samples // (batch_size * replicas))
        notes = {**notes, "length": length, "batch_size": batch_size, "replicas": replicas}
        return {**self._with_batches(state, batches), _NOTES: notes}


class StatefulLoaderState(LoaderState):
    """The position of torchdata's ``StatefulDataLoader``."""

    def _read_pass(self) -> dict[str, Any]:
        loader = self.source
        if loader._iterator is None:  # ``state_dict`` would start a pass
            return dict(loader.next_iter_state or {})
        return dict(without_stale_position(loader.state_dict()))

    def _batches(self, state: dict[str, Any]) -> int | None:
        if state.get("_iterator_finished", True):
            return None
        if "_snapshot" in state:  # of a loader with workers
            return int(state["_snapshot"]["_snapshot_step"] + state["_steps_since_snapshot"])
        return int(state["_num_yielded"])

    def _with_batches(self, state: dict[str, Any], batches: int) -> dict[str, Any]:
        samples = min(len(self._sampler), batches * (self._batch_size or 1))
        counts = dict.fromkeys(_BATCH_COUNTS, batches) | dict.fromkeys(_SAMPLE_COUNTS, samples)
        counts["_steps_since_snapshot"] = 0

        def convert(key: str, value: Any) -> Any:
            if type(value) is dict and key not in _DATASET_STATES:
                return {inner: convert(inner, child) for inner, child in value.items()}
            return counts.get(key, value)

        return dict(convert("", state))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        loader = self.source
        loader.next_iter_state = None
        loader.load_state_dict(self._pending or {})
        if self._pending is not None and "_get_iterator" not in vars(loader):
            patches.set_attribute(table.REGISTERED_LOADERS, loader, "_get_iterator", self._first_iterator)

    def _first_iterator(self) -> object:
        loader = self.source
        del loader._get_iterator
        has_ended = self._pending is not None and self._batches(self._pending) is None
        if self._begin_pass() is None and not has_ended:
            loader.next_iter_state = None
            return loader._get_iterator()
        with self._without_draws():  # after a pass that has ended, torchdata begins a new one by itself
            return loader._get_iterator()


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


class _CountedPass:
    """The iterator that the program gets from a registered ``DataLoader``. ``batches`` is None after its end."""

    def __init__(self, iterator: Iterator[object], batches: int) -> None:
        self._iterator = iterator
        self.batches: int | None = batches

    def __iter__(self) -> "_CountedPass":
        return self

    def __next__(self) -> object:
        batches, self.batches = self.batches, None
        batch = next(self._iterator)
        self.batches = (batches or 0) + 1
        return batch

    def __len__(self) -> int:
        return len(self._iterator)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> object:
        return getattr(object.__getattribute__(self, "_iterator"), name)


class _SkippingSampler:
    """Omits the first batches of a sampler's next pass, so that the workers do not load them."""

    def __init__(self, sampler: Any, batches: int) -> None:
        self._sampler = sampler
        self._batches = batches

    def __iter__(self) -> Iterator[object]:
        batches, self._batches = self._batches, 0
        yield from itertools.islice(self._sampler, batches, None)

    def __len__(self) -> int:
        return len(self._sampler)


class TorchLoaderState(LoaderState):
    """The position of torch's ``DataLoader``: the random states from which its pass began, and a count of batches."""

    def __init__(self, loader: Any) -> None:
        super().__init__(loader)
        self._running: Callable[[], _CountedPass | None] = lambda: None
        self._start: dict[str, Any] = {}

    def track(self, name: str, on_difference: Callable[[str], None]) -> None:
        super().track(name, on_difference)
        if not _tracked:
            patches.wrap(table.REGISTERED_LOADERS, DataLoader, "__iter__", self._wrap_iter)
        _tracked[id(self.source)] = self

    @staticmethod
    def _wrap_iter(original: Callable[[Any], Any]) -> Callable[..., object]:
        def __iter__(loader: Any) -> object:
            state = _tracked.get(id(loader))
            return original(loader) if state is None else state._iterate(lambda: original(loader))

        return __iter__

    def _read_pass(self) -> dict[str, Any]:
        running = self._running()
        if running is None or running.batches is None:
            return {"batches": None} if self._name else {}
        return {"batches": running.batches, **self._start}

    def _batches(self, state: dict[str, Any]) -> int | None:
        return state.get("batches")

    def _with_batches(self, state: dict[str, Any], batches: int) -> dict[str, Any]:
        return {**state, "batches": batches}

    def _iterate(self, create_iterator: Callable[[], Any]) -> _CountedPass:
        state = self._begin_pass()
        if state is None:
            global_rng = torch.frombuffer(bytearray(rng.pack(rng.get_rng())), dtype=torch.uint8)
            self._start = {"rng": global_rng, "generators": [generator.get_state() for generator in self._generators]}
            running = _CountedPass(create_iterator(), 0)
        else:
            self._start = {"rng": state["rng"], "generators": state["generators"]}
            with self._without_draws():
                rng.set_rng(rng.unpack(as_bytes(state["rng"])))
                self._set_generators(state["generators"])
                running = _CountedPass(self._seek(create_iterator, state["batches"]), state["batches"])
        self._running = weakref.ref(running)
        return running

    def _seek(self, create_iterator: Callable[[], Any], batches: int) -> Any:
        loader = self.source
        if not loader.num_workers:
            iterator = create_iterator()
            for _ in range(min(batches, self._length or batches)):
                iterator._next_index()
            return iterator

        attribute = "sampler" if loader.batch_sampler is None else "batch_sampler"
        sampler = vars(loader)[attribute]
        vars(loader)[attribute] = _SkippingSampler(sampler, batches)
        loader._iterator = None  # persistent workers would keep the sampler of their first pass
        try:
            return create_iterator()
        finally:
            vars(loader)[attribute] = sampler
