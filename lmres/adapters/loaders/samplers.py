"""Save and restore what determines the order of a DataLoader's batches, apart from the global RNGs."""

import torch
from torch.utils.data import DataLoader

from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.variables.serialization import restore_objects, root_classes, serialize_objects


def loader_length(loader: DataLoader) -> int:
    """Return the number of batches per pass, or 0 if the sampler has no length."""
    try:
        # After ``len(loader)``, torch warns if an iterable dataset yields more items than it reported.
        return len(loader._index_sampler)
    except (TypeError, NotImplementedError):
        return 0


def sampler_sizes(loader: DataLoader) -> tuple[int, int]:
    """Return the number of batches and of samples per pass. Either is 0 if it is unknown."""
    try:
        return loader_length(loader), len(loader.sampler)
    except Exception as error:  # beside a batch sampler, torch never asks for this length, so it may raise anything
        reraise_if_from_signal(error)
        return loader_length(loader), 0


def sampling_objects(loader: DataLoader) -> dict[str, object]:
    roots = {name: getattr(loader, name) for name in ("batch_sampler", "sampler", "generator")}
    if isinstance(loader.dataset, torch.utils.data.IterableDataset) and not loader.num_workers:
        roots["dataset"] = loader.dataset
    return roots


def save_sampler(loader: DataLoader) -> bytes:
    """Serialize the ``sampling_objects``. The result is empty if that is not possible."""
    roots = sampling_objects(loader)
    try:
        return serialize_objects(roots, excluded=() if "dataset" in roots else [loader.dataset])[0]
    except Exception as error:  # on a resume, the batches show whether the state was needed
        reraise_if_from_signal(error)
        return b""


def restore_sampler(loader: DataLoader, saved: bytes, own: bytes, own_sizes: tuple[int, int]) -> None:
    """Restore a result of ``save_sampler``, unless the sampler's class has changed.

    If the user has changed its size, for example to remove a bad batch, only its random generators are reset.

    Args:
        loader: Has the samplers.
        saved: Their earlier state.
        own: The state that this process has given them.
        own_sizes: The ``sampler_sizes`` in that state.
    """
    # The first two classes are those of the batch sampler and the sampler.
    if not saved or (own and root_classes(saved)[:2] != root_classes(own)[:2]):
        return
    samplers = [getattr(sampler, "__dict__", {}) for sampler in (loader.batch_sampler, loader.sampler)]
    attributes = [dict(sampler) for sampler in samplers]
    sizes = sampler_sizes(loader)
    restore_objects(saved, sampling_objects(loader))
    if own_sizes == sizes != sampler_sizes(loader):
        for sampler, own_attributes in zip(samplers, attributes, strict=True):
            sampler.update(own_attributes)
