"""Read and load the state that a stream keeps by itself, with ``state_dict`` and ``load_state_dict``."""

import os
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data._utils.fetch import _BaseDatasetFetcher as Fetcher

from lmres.adapters.variables.names import is_walked
from lmres.errors import ResumeError
from lmres.system.torch_names import describe

_DEPTH = 4


def has_state(value: object) -> bool:
    kind = type(value)
    return hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict") and not isinstance(value, torch.nn.Module)


def is_stateful(loader: DataLoader) -> bool:
    """Return whether this is a loader of torchdata, whose iterators keep their state."""
    return "next_iter_state" in getattr(loader, "__dict__", ())


def state_of(fetcher: Fetcher) -> list[object] | None:
    """Return the states of a fetcher's stream and of its iterator, None if they do not tell its place."""
    dataset = fetcher.dataset
    iterator = fetcher.dataset_iter
    parts: tuple[Any, Any] = dataset, (iterator if iterator is not dataset else None)
    if not any(map(has_state, parts)) or lacks_buffer(dataset) or _loads_states_of_all_ranks(dataset):
        return None
    try:
        return [part.state_dict() if has_state(part) else None for part in parts]
    except TypeError:  # it needs arguments
        return None


def _loads_states_of_all_ranks(dataset: object) -> bool:
    code = getattr(getattr(type(dataset), "load_state_dict", None), "__code__", None)
    return code is not None and code.co_varnames[1:2] == ("state_dicts",)


def origin_of(dataset: IterableDataset) -> dict[str, Any] | None:
    """Return the state at which the present pass has begun, if the stream is of Mosaic's kind: its state is an epoch
    and the samples that all ranks have taken, and it keeps both in shared memory."""
    code = getattr(getattr(type(dataset), "state_dict", None), "__code__", None)
    is_told = code is not None and code.co_varnames[1 : code.co_argcount] == ("num_samples", "from_beginning")
    return dataset.state_dict(0, False) if is_told else None


def can_skip(dataset: IterableDataset) -> bool:
    """Return whether a stream with an ``origin_of`` gives one item for each sample: no subclass packs or filters."""
    return "state_dict" in vars(next(each for each in type(dataset).__mro__ if "__iter__" in vars(each)))


def load_after(dataset: IterableDataset, origin: dict[str, Any], samples: int) -> None:
    """Let the next pass begin so many samples of each rank after a state of ``origin_of``."""
    ranks = int(os.environ.get("WORLD_SIZE", "1")) // (dataset.replication or 1)
    place = min(origin["sample_in_epoch"] + samples * ranks, dataset.epoch_size)
    dataset.next_epoch = origin["epoch"]  # it ignores the state of an earlier epoch
    dataset.load_state_dict(origin | {"sample_in_epoch": place})


def load(fetcher: Fetcher, state: list[object]) -> None:
    of_dataset, of_iterator = state
    if of_dataset is not None:
        fetcher.dataset.load_state_dict(of_dataset)
        fetcher.dataset_iter = iter(fetcher.dataset)
    if of_iterator is not None:
        fetcher.dataset_iter.load_state_dict(of_iterator)


def first_fetch(dataset: IterableDataset, load_state: Callable[[], None], fetch: Callable[[], object]) -> object:
    """Load a state and return the next batch. What the load has set, and the fetch has left as it is, is taken back:
    many streams would begin each later pass there too."""
    before = [(owner, dict(getattr(owner, "__dict__", {}))) for owner in _owners(dataset)]
    try:
        load_state()
    except Exception as error:
        raise ResumeError(
            f"the stream {type(dataset).__name__} cannot load its own state: {describe(error)}"
        ) from error
    loaded = []
    for owner, attributes in before:
        for name, value in attributes.items():
            # Only values that the earlier process had too. It had if the owner's attributes were written back.
            is_empty = value is None or (type(value) is dict and not value)
            is_known = is_empty or (type(value) in (bool, int, float) and is_walked(type(owner).__module__))
            if is_known and vars(owner).get(name, value) is not value:
                loaded.append((owner, name, value, vars(owner)[name]))
    try:
        return fetch()
    finally:
        for owner, name, value, new in loaded:
            if vars(owner).get(name) is new:
                vars(owner)[name] = value


def _owners(dataset: IterableDataset, depth: int = _DEPTH) -> Iterator[object]:
    """Yield the stream, and the streams with a state that it wraps."""
    yield dataset
    for value in list(getattr(dataset, "__dict__", {}).values()) if depth else ():
        for part in value[:64] if type(value) in (list, tuple) else [value]:
            if has_state(part) and hasattr(part, "__iter__"):
                yield from _owners(part, depth - 1)


def lacks_buffer(dataset: IterableDataset) -> bool:
    """Return whether this is, or wraps, a stream of Hugging Face with a shuffle buffer, which its state leaves out."""
    stages = [getattr(owner, "_ex_iterable", None) for owner in _owners(dataset)]
    for stage in stages:  # the list grows
        own = getattr(stage, "__dict__", {})
        if "buffer_size" in own:
            return True
        stages += own.get("ex_iterables") or ([own["ex_iterable"]] if "ex_iterable" in own else [])
    return False
