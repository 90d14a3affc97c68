"""Keep the state from which the program fetches its next batch.

Without tracing, the first sign of a new step is its forward pass, and the snapshot is taken there. By then the program
has fetched a batch, which a restarted program must fetch again. Before a snapshot, a *mark* therefore copies what the
fetch will advance::

    optimizer.step()           the mark
    scheduler.step()
    batch = next(batches)      an added loader renews its part of the mark, which covers the start of an epoch
    model(batch)               the snapshot

The mark has the global RNG states and the *data sources* among the added states. These are the iterable objects, and
those that have changed between their registration and the first forward pass of the run.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec
import torch
from torch.utils.data import dataloader

from lmres.adapters.capture import rng, values
from lmres.adapters.capture.tensors import as_bytes, plain_tensor_ops
from lmres.adapters.declared.metadata import EARLY_SUFFIX, RngPoint
from lmres.adapters.interpose import patches, table
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Activity, Guard

SOURCES_KEY = "added states that change before the forward pass"
"""Key in ``learned`` for the names of the data sources that are not iterable."""
MAX_DEVICE_COPY_BYTES = 1 << 20
"""A larger tensor on a device is not copied for the mark, and so has its value at the forward pass."""


def is_iterable(added: object) -> bool:
    """Return whether an added state yields data. Its running iterator would not survive a second load."""
    return isinstance(added, (Iterable, Iterator)) and not is_weights(added)


def is_weights(added: object) -> bool:
    return isinstance(added, (torch.Tensor, torch.nn.Module, torch.optim.Optimizer))


def read_global_rng() -> bytes:
    """Serialize the global RNG states, including that of the current GPU. This does not wait for the device."""
    on_device = as_bytes(torch.cuda.get_rng_state()) if torch.cuda.is_initialized() else None
    return msgspec.msgpack.encode((rng.pack(rng.get_rng()), on_device))


def write_global_rng(data: bytes) -> None:
    on_host, on_device = msgspec.msgpack.decode(data)
    rng.set_rng(rng.unpack(on_host))
    if on_device is not None and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(torch.frombuffer(bytearray(on_device), dtype=torch.uint8))


def _without_stale_position(state: Any) -> Any:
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
    return {key: _without_stale_position(value) for key, value in state.items()}


class _CopiedState:
    """A copy of an object's ``state_dict``, which a snapshot stores in place of the object."""

    def __init__(self, added: Any) -> None:
        tensors: list[torch.Tensor] = []

        def copy_tensor(tensor: torch.Tensor, _: object) -> str:
            with plain_tensor_ops():
                is_copied = tensor.is_cpu or tensor.nbytes <= MAX_DEVICE_COPY_BYTES
                tensors.append(tensor.detach().clone() if is_copied else tensor)
            return str(len(tensors) - 1)

        state = _without_stale_position(added.state_dict())
        self._encoded = values.encode(state, (f"the state of a {type(added).__name__}",), copy_tensor)
        self._tensors = tensors

    def state_dict(self) -> object:
        return values.decode(self._encoded, lambda index, _: self._tensors[int(index)])

    def load_state_dict(self, state: object) -> None:
        raise TypeError("a copy is only stored; a restore loads the original object")

    def has_values_of(self, other: "_CopiedState") -> bool:
        """Compare two copies. This may wait for the device."""
        pairs = zip(self._tensors, other._tensors, strict=False)
        return self._encoded == other._encoded and all(
            type(old) is not torch.Tensor or old.device != new.device or torch.equal(old, new) for old, new in pairs
        )


@dataclass(slots=True)
class _Mark:
    """The state before the next batch.

    Attributes:
        fetched: The names of the loaders that have delivered a batch since.
    """

    rng: bytes
    states: dict[str, _CopiedState]
    rng_point: RngPoint = "step"
    fetched: set[str] = field(default_factory=set)


class LoaderFetches:
    """Reports the fetches of those DataLoader iterators that an added state holds as an attribute.

    Args:
        added_states: The objects that the program has added, by name.
    """

    def __init__(self, added_states: Mapping[str, object]) -> None:
        self.listener: Callable[[str], contextlib.AbstractContextManager[None]] | None = None
        """Returns a context for one fetch, given the name of the added state. None while nothing is of interest."""
        self._added_states = added_states
        self._is_installed = False

    def install(self) -> None:
        if not self._is_installed:
            self._is_installed = True
            patches.wrap(table.LOADERS, dataloader._BaseDataLoaderIter, "__next__", self._wrap)

    def _wrap(self, original: Callable[..., object]) -> Callable[..., object]:
        def __next__(iterator: object) -> object:
            listener = self.listener
            name = None if listener is None else self._holder_of(iterator)
            if listener is None or name is None:
                return original(iterator)
            with listener(name):
                return original(iterator)

        return __next__

    def _holder_of(self, iterator: object) -> str | None:
        for name, added in self._added_states.items():
            if added is iterator or any(value is iterator for value in getattr(added, "__dict__", {}).values()):
                return name
        return None


class BatchStart:
    """Finds the data sources among the added states, and takes the marks.

    Args:
        engine: Remembers the data sources across restarts.
        guard: Keeps errors away from the program.
        added_states: The objects that the program has added, by name.
    """

    def __init__(self, engine: StepEngine, guard: Guard, added_states: Mapping[str, object]) -> None:
        self._engine = engine
        self._guard = guard
        self._added_states = added_states
        self._fetches = LoaderFetches(added_states)
        self._initial: dict[str, _CopiedState | None] = {}
        """The state of each possible source at its registration, or None if it could not be read yet."""
        self._mark: _Mark | None = None

    @property
    def has_mark(self) -> bool:
        return self._mark is not None

    def on_state_added(self, name: str) -> None:
        added = self._added_states[name]
        if is_iterable(added):  # reading a loader's state would start its workers
            self._fetches.install()
        elif not is_weights(added) and not self._engine.step_state.attempts:
            try:
                self._initial[name] = _CopiedState(added)
            except Exception:  # the object may be incomplete; a lasting error is reported by the first snapshot
                self._initial[name] = None

    def find_sources(self) -> None:
        """Note which added states have changed since their registration. Call it at the first forward pass."""
        initial, self._initial = self._initial, {}
        changed = {
            name
            for name, before in initial.items()
            if before is None or not before.has_values_of(_CopiedState(self._added_states[name]))
        }
        if changed and not self._engine.resume_step:  # a resume has changed them all
            self._engine.learned[SOURCES_KEY] = sorted(changed)

    def mark(self) -> None:
        """Copy the state before the next batch."""
        sources = self._engine.learned.get(SOURCES_KEY, ())
        states = {
            name: _CopiedState(added)
            for name, added in self._added_states.items()
            if name in sources or is_iterable(added)
        }
        self._mark = _Mark(read_global_rng(), states)
        self._fetches.listener = self._renewing

    def clear(self) -> None:
        self._mark = None
        self._fetches.listener = None

    @contextlib.contextmanager
    def _renewing(self, name: str) -> Iterator[None]:
        """Renew the mark before each fetch of a loader, until one delivers a batch. The others have ended an epoch."""
        mark = self._mark
        if mark is None or name in mark.fetched or not self._engine.outside():
            yield
            return

        def renew() -> None:
            mark.states[name] = _CopiedState(self._added_states[name])
            if not mark.fetched:
                mark.rng = read_global_rng()
                mark.rng_point = "fetch"

        self._guard.run(renew, Activity.SNAPSHOTS)
        yield
        mark.fetched.add(name)

    def marked_states(self) -> dict[str, object]:
        """Return the marked states by the names under which they are stored. An iterable has no other value."""
        states = self._mark.states if self._mark is not None else {}
        return {
            name if is_iterable(self._added_states[name]) else name + EARLY_SUFFIX: state
            for name, state in states.items()
        }

    def marked_rng(self) -> tuple[RngPoint, bytes]:
        """Return when the RNG states were marked and their values, or empty values if nothing was drawn since."""
        if self._mark is None or self._mark.rng == read_global_rng():
            return "", b""
        return self._mark.rng_point, self._mark.rng
