"""Give everything that ``Session.add_state`` accepts the interface of ``state_dict`` and ``load_state_dict``."""

import sys
from collections import deque
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, is_dataclass
from dataclasses import fields as dataclass_fields
from typing import Any

import torch
import xxhash
from torch.utils.data import DataLoader, IterableDataset

from lmres.adapters.capture import rng, values
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.declared.loader_marks import LoaderMark
from lmres.adapters.declared.loaders import LoaderState, is_registered
from lmres.adapters.loaders import streams
from lmres.adapters.loaders.passes import LoaderTracker
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.verification import ranks
from lmres.errors import CaptureError

_ACCEPTED = (
    "a tensor, a random generator, a data loader, an object with state_dict and load_state_dict, or a dict, list or"
    " object of plain values"
)


@dataclass(frozen=True, slots=True, eq=False)
class PlainState:
    """The items of a container or the attributes of an object. A restore writes them in place.

    Attributes:
        fields: The keys or attributes that are state, or None for all of them.
    """

    source: Any
    fields: Sequence[str] | None = None

    def state_dict(self) -> Any:
        source = self.source
        if isinstance(source, (list, set, deque)):
            return {"items": list(source)}
        if isinstance(source, Mapping):
            return dict(source) if self.fields is None else {key: source[key] for key in self.fields}
        return dict(vars(source)) if self.fields is None else {name: getattr(source, name) for name in self.fields}

    def load_state_dict(self, state: Any) -> None:
        source = self.source
        if isinstance(source, (list, set, deque)):
            source.clear()
            add_all = source.update if isinstance(source, set) else source.extend
            add_all(state["items"])
            return

        current = self.state_dict()
        is_mapping = isinstance(source, MutableMapping)
        for key in [key for key in current if is_mapping and key not in state]:
            del source[key]
        for key, value in state.items():
            if _is_same_kind_of_tensor(current.get(key), value):  # the program may have another reference to it
                current[key].copy_(value)
            elif is_mapping:
                source[key] = value
            else:
                setattr(source, key, value)


def _is_same_kind_of_tensor(live: object, saved: object) -> bool:
    if not isinstance(live, torch.Tensor) or not isinstance(saved, torch.Tensor):
        return False
    return (live.shape, live.dtype, live.device) == (saved.shape, saved.dtype, saved.device)


def is_stateful(obj: object) -> bool:
    return hasattr(obj, "state_dict") and hasattr(obj, "load_state_dict")


def register(states: dict[str, Any], name: str, obj: object, fields: Sequence[str] | None) -> None:
    """Add an object to ``states`` for ``Session.add_state``. Raises ValueError like that method.

    Args:
        states: The registered objects, by name.
        name: The name of the new object.
        obj: The program's object, which is wrapped if it has no ``state_dict``.
        fields: The attributes or keys to store, or None for the whole object.
    """
    if name not in states:
        states[name] = _adapt(f"add_state({name!r})", obj, fields)
    elif not _is_same_object(source_of(states[name]), obj):
        raise ValueError(f"add_state({name!r}): this name is already used for another object")


def _is_same_object(registered: object, obj: Any) -> bool:
    if _is_array(obj) and isinstance(registered, torch.Tensor):
        return bool(registered.data_ptr() == obj.ctypes.data)
    return registered is obj


def _is_array(obj: object) -> bool:
    return "numpy" in sys.modules and isinstance(obj, sys.modules["numpy"].ndarray)


def _adapt(call: str, obj: Any, fields: Sequence[str] | None) -> object:
    if fields is not None:
        return _plain_state(call, obj, [fields] if isinstance(fields, str) else list(fields))
    if hasattr(obj, "data_ptr") or is_stateful(obj):
        return obj
    if rng.is_generator(obj):
        return rng.GeneratorState(obj)
    if _is_array(obj):
        return torch.from_numpy(obj)
    if isinstance(obj, DataLoader):
        if isinstance(obj.dataset, IterableDataset):
            raise ValueError(
                f"{call}: the position in an iterable dataset cannot be restored through a DataLoader. Use torchdata's"
                " StatefulDataLoader, or register a dataset that has state_dict and load_state_dict"
            )
        return LoaderState(obj)
    if is_dataclass(obj) and not hasattr(obj, "__dict__"):
        return _plain_state(call, obj, [field.name for field in dataclass_fields(obj)])
    if isinstance(obj, (dict, list, set, deque)) or (hasattr(obj, "__dict__") and not callable(obj)):
        return _plain_state(call, obj, None)
    raise ValueError(
        f"{call}: expected {_ACCEPTED}, found a {type(obj).__name__}. Keep single values in a dict or a SimpleNamespace"
    )


def _plain_state(call: str, obj: object, fields: Sequence[str] | None) -> PlainState:
    state = PlainState(obj, fields)
    try:
        values.encode(state.state_dict(), (call,), lambda *_: "", put_rows=lambda *_: "")
    except (AttributeError, KeyError) as error:
        raise ValueError(f"{call}: a field is missing: {error}. Give it a value first") from error
    except CaptureError as error:
        raise ValueError(f"{error}. Register that object by itself, and select the others with fields=") from error
    return state


def source_of(state: object) -> Any:
    """Return the object that the program has registered."""
    if isinstance(state, rng.GeneratorState):
        return state.generator
    return state.source if isinstance(state, (PlainState, LoaderState, LoaderMark)) else state


def named_generators(states: Mapping[str, object]) -> dict[str, object]:
    """Return the registered random generators, under names that differ from those of the global ones."""
    return {f"added {name}": each.generator for name, each in states.items() if isinstance(each, rng.GeneratorState)}


def with_position(state: Any) -> Any:
    """Return a ``LoaderState`` for a loader that was registered with its own ``state_dict``, and else the object."""
    return LoaderState(state) if isinstance(state, DataLoader) and streams.is_stateful(state) else state


def track_loaders(
    states: dict[str, Any], passes: Callable[[], LoaderTracker], on_difference: Callable[[str], None]
) -> None:
    """Begin to follow the registered data loaders. ``on_difference`` is told if one continues at a wrong position."""
    for name, state in states.items():
        states[name] = with_position(state)
        if isinstance(states[name], LoaderState):
            states[name].track(name, passes(), on_difference)
            passes().track_only(is_registered)


def prepare_resize(states: Mapping[str, Any], stored: Mapping[str, Any], resharding: Resharding) -> None:
    """Check that the registered objects can continue with another number of ranks. All ranks must call this.

    A generator only gives other random numbers, and a ``DistributedSampler`` is converted. Any other object must have
    had the same state on all old ranks, apart from its shards, and must begin alike on all new ones.

    Args:
        states: The registered objects, before the restore.
        stored: The encoded states in the donor's snapshot.
        resharding: Reads the snapshots of the old ranks.

    Raises:
        ReshardRefused: On all ranks, if an object cannot continue.
    """
    problem = ""
    initial_values = {}
    for name, state in states.items():
        if isinstance(state, LoaderState):
            state.old_world_size = resharding.old_world_size
            if name not in stored or state.can_convert(_outline_of(stored[name])):
                continue
        if name not in stored or isinstance(state, rng.GeneratorState):
            continue
        if resharding.differs_between_ranks(name):
            problem = problem or f"the registered state {name!r} differs between the ranks"
        elif isinstance(state, LoaderState):
            problem = problem or state.resize_problem(_outline_of(stored[name]))
        elif not isinstance(state, (torch.Tensor, torch.nn.Module)):
            initial_values[name] = _digest_of_plain_values(name, state)

    names = sorted(states)
    own_values = [initial_values.get(name, "") for name in names]
    *some_values, problem = ranks.first_nonempty([*own_values, problem], "states at the start")
    differing = [name for name, own, other in zip(names, own_values, some_values, strict=True) if own != other]
    if differing and not problem:
        problem = f"the registered state {differing[0]!r} differs between the ranks"
    (problem,) = ranks.first_nonempty([problem], "states of ranks")
    if problem:
        raise resharding.refusal(problem)


def _outline_of(encoded: object) -> Any:
    """Decode a state without reading its tensors."""
    return values.decode(encoded, lambda *_: torch.empty(0), unpacks=False)


def _digest_of_plain_values(name: str, state: Any) -> str:
    """Return a digest of a state without its tensors, or a constant if the object has no state before its first use."""
    try:
        encoded = values.encode(state.state_dict(), (name,), lambda *_: "")
    except Exception as error:
        reraise_if_from_signal(error)
        return "unknown"
    return xxhash.xxh3_64_hexdigest(repr(encoded).encode())
