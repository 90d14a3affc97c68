"""Get and set the state of an iterable dataset, through its registered kind or else through ``state_dict``."""

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data._utils.fetch import _BaseDatasetFetcher as Fetcher

from lmres.adapters.loaders.kinds import registry
from lmres.adapters.variables.names import is_walked
from lmres.errors import ResumeError
from lmres.system.torch_support import explain_error

_MAX_WRAPPER_DEPTH = 4
_MAX_WRAPPED_DATASETS = 64


def has_state_dict(value: object) -> bool:
    """Return whether an object has ``state_dict`` and ``load_state_dict``, and is not an ``nn.Module``."""
    cls = type(value)
    return hasattr(cls, "state_dict") and hasattr(cls, "load_state_dict") and not isinstance(value, torch.nn.Module)


def is_stateful(loader: DataLoader) -> bool:
    """Return whether a DataLoader tracks its own position."""
    return registry.find_loader_kind(loader) is not None


def has_own_state(fetcher: Fetcher) -> bool:
    """Return whether a fetcher's iterable dataset has a ``state_dict`` for which no registered kind vouches."""
    dataset = fetcher.dataset
    if (
        not hasattr(fetcher, "dataset_iter")
        or registry.find_stream_kind(dataset)
        or registry.find_seekable_kind(dataset)
    ):
        return False
    return has_state_dict(dataset) or has_state_dict(fetcher.dataset_iter)


def get_state(fetcher: Fetcher) -> object:
    """Return the state of a fetcher's dataset for ``set_state``, or None if no state describes its position."""
    dataset = fetcher.dataset
    kind = registry.find_stream_kind(dataset)
    if kind is not None:
        return kind.get_state(dataset)

    iterator = fetcher.dataset_iter
    if iterator is dataset:
        iterator = None
    if not (has_state_dict(dataset) or has_state_dict(iterator)):
        return None
    if omits_shuffle_buffer(dataset) or _loads_states_of_all_ranks(dataset):
        return None
    try:
        return [part.state_dict() if has_state_dict(part) else None for part in (dataset, iterator)]
    except TypeError:  # this ``state_dict`` requires arguments
        return None


def _loads_states_of_all_ranks(dataset: object) -> bool:
    method = getattr(type(dataset), "load_state_dict", None)
    code = getattr(method, "__code__", None)
    return code is not None and code.co_varnames[1:2] == ("state_dicts",)


def get_start_state(dataset: IterableDataset) -> dict[str, Any] | None:
    """Return the state at which the current pass started, or None unless the dataset has a ``SeekableStreamKind``."""
    kind = registry.find_seekable_kind(dataset)
    if kind is None:
        return None
    return kind.get_start_state(dataset)


def get_pending_state(dataset: IterableDataset, passes_before: int | None) -> dict[str, Any] | None:
    """Like ``get_start_state``, for a pass without a batch yet. ``passes_before``: ``count_passes`` at its creation."""
    kind = registry.find_seekable_kind(dataset)
    if kind is None or passes_before is None:
        return None
    return kind.get_pending_state(dataset, passes_before)


def count_passes(dataset: object) -> int | None:
    """Return how many passes over a dataset have begun, or None unless it has a kind that counts them."""
    kind = registry.find_seekable_kind(dataset)
    if kind is None:
        return None
    return kind.count_passes(dataset)


def set_pass_count(dataset: object, count: int) -> None:
    kind = registry.find_seekable_kind(dataset)
    if kind is not None:
        kind.set_pass_count(dataset, count)


def set_state(fetcher: Fetcher, state: Any) -> None:
    """Load a result of ``get_state`` into a fetcher's dataset and iterator."""
    fetcher.ended = False
    kind = registry.find_stream_kind(fetcher.dataset)
    if kind is not None:
        kind.set_state(fetcher.dataset, state)
        fetcher.dataset_iter = iter(fetcher.dataset)
        return

    dataset_state, iterator_state = state
    if dataset_state is not None:
        fetcher.dataset.load_state_dict(dataset_state)
        fetcher.dataset_iter = iter(fetcher.dataset)
    if iterator_state is not None:
        fetcher.dataset_iter.load_state_dict(iterator_state)


def load_and_fetch(dataset: IterableDataset, load_state: Callable[[], None], fetch: Callable[[], object]) -> object:
    """Load a dataset's state, and return its next batch.

    Attributes that the load has set and the fetch has not changed are reverted afterwards. Otherwise, many datasets
    would start every later pass at the loaded position too.

    Raises:
        ResumeError: If ``load_state`` fails.
    """
    old_attributes = [(owner, dict(getattr(owner, "__dict__", {}))) for owner in _nested_datasets(dataset)]
    try:
        load_state()
    except Exception as error:
        raise ResumeError(
            f"the iterable dataset {type(dataset).__name__} failed to load its saved state: {explain_error(error)}"
        ) from error

    changes = []
    for owner, attributes in old_attributes:
        for name, old_value in attributes.items():
            # Revert only to values that the captured process had too. For numbers, this is the case if the owner's
            # attributes were restored from the snapshot.
            is_empty = old_value is None or (type(old_value) is dict and not old_value)
            can_revert = is_empty or (type(old_value) in (bool, int, float) and is_walked(type(owner).__module__))
            if can_revert and vars(owner).get(name, old_value) is not old_value:
                changes.append((owner, name, old_value, vars(owner)[name]))

    try:
        return fetch()
    finally:
        for owner, name, old_value, loaded_value in changes:
            if vars(owner).get(name) is loaded_value:
                vars(owner)[name] = old_value


def _nested_datasets(dataset: IterableDataset, depth: int = _MAX_WRAPPER_DEPTH) -> Iterator[object]:
    """Yield a dataset and, recursively, the stateful iterable datasets that it wraps."""
    yield dataset
    if not depth:
        return
    for value in list(getattr(dataset, "__dict__", {}).values()):
        if type(value) in (list, tuple):
            candidates = value[:_MAX_WRAPPED_DATASETS]
        else:
            candidates = [value]
        for candidate in candidates:
            if has_state_dict(candidate) and hasattr(candidate, "__iter__"):
                yield from _nested_datasets(candidate, depth - 1)


def omits_shuffle_buffer(dataset: IterableDataset) -> bool:
    """Return whether this dataset, or one that it wraps, has a shuffle buffer that its state leaves out."""
    return any(map(registry.omits_shuffle_buffer, _nested_datasets(dataset)))
