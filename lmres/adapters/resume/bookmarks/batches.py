"""Describe batches, and make stand-ins for them.

A program may count the tokens of a batch, or leave out one that is too long. So a stand-in has the *form* of the batch
that it replaces: the shapes of its tensors, and its numbers. Everything else is that of the loader's first batch.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

import torch
import xxhash

from lmres.adapters.capture.tensors import as_bytes

Form = list[Any]

SMALL_BYTES = 1 << 16
HASHED_ELEMENTS = 1 << 16
MAX_LEAVES = 1024


def form_of(batch: Any) -> Form:
    """Return the shape of each tensor as a list, each number itself, and None for anything else."""
    return [list(leaf.shape) if _is_tensor(leaf) else leaf if _is_number(leaf) else None for leaf in _leaves(batch, [])]


def _is_number(leaf: Any) -> bool:
    """The log has no room for whole numbers of more than 64 bits, such as hashes."""
    return type(leaf) in (float, bool) or (type(leaf) is int and -(1 << 63) <= leaf < 1 << 64)


def is_alike(first: Form, other: Form) -> bool:
    """Return whether a stand-in with the other form can be made from a batch with the first."""
    return len(first) == len(other) <= MAX_LEAVES and all(
        type(a) is type(b) and (type(a) is not list or a == b or (len(a) == len(b) and all(a)))
        for a, b in zip(first, other, strict=True)
    )


def digest(batch: Any) -> int:
    """Return a hash of the values. Of large tensors it covers a sample, and of those on a device only the shape."""
    hashed = xxhash.xxh3_64(repr(form_of(batch)).encode())
    for leaf in _leaves(batch, []):
        if is_hashed(leaf):
            flat = leaf.detach().reshape(-1)
            sample = flat[:: flat.numel() // HASHED_ELEMENTS | 1]
            hashed.update(as_bytes(sample.clone(memory_format=torch.contiguous_format)))
    return hashed.intdigest()


def can_be_checked(batch: Any) -> bool:
    return any(map(is_hashed, _leaves(batch, [])))


def is_hashed(leaf: Any) -> bool:
    return _is_tensor(leaf) and leaf.is_cpu


class CachedTensor:
    """A tensor of a cached batch. It is kept on the host, since a loader may have batches of many sizes."""

    def __init__(self, tensor: Any) -> None:
        self._device = tensor.device if tensor.is_cuda and type(tensor) is torch.Tensor else None
        self._tensor = tensor if self._device is None else tensor.cpu()
        self._is_small = tensor.numel() * tensor.element_size() <= SMALL_BYTES

    def delivered(self, shape: list[int] | None = None) -> Any:
        """Return the tensor, cut or repeated to this shape. A small one is copied, because the program may write into
        it or keep it."""
        tensor = self._tensor
        for axis, size in enumerate(shape or ()):
            if size != tensor.shape[axis]:
                tensor = tensor.index_select(axis, torch.arange(size, device="cpu") % tensor.shape[axis])
        if self._device is not None:
            return tensor.to(self._device)
        return tensor.clone() if self._is_small and tensor is self._tensor else tensor


class StandIns:
    """Makes batches like a real one."""

    def __init__(self, batch: Any) -> None:
        self._batch = _mapped(batch, lambda leaf: CachedTensor(leaf.detach().clone()) if _is_tensor(leaf) else leaf)

    def make(self, form: Form | None = None) -> Any:
        if form is None:
            return _mapped(self._batch, _delivered)
        parts = iter(form)
        return _mapped(self._batch, lambda leaf: _delivered(leaf, next(parts)))


def _delivered(leaf: Any, part: Any = None) -> Any:
    return leaf.delivered(part) if type(leaf) is CachedTensor else leaf if part is None else part


def _is_tensor(value: Any) -> bool:
    return type(value) is torch.Tensor and value.layout is torch.strided and not value.is_nested


def _parts(value: Any) -> Any:
    """Return what a container holds, None for a leaf. A list of texts, such as file names, is a leaf."""
    if isinstance(value, (torch.Tensor, CachedTensor)):
        return None
    if isinstance(value, (list, tuple)):
        return value if not value or not isinstance(value[0], (str, bytes)) else None
    if isinstance(value, MutableMapping):
        return value.values()
    return vars(value).values() if dataclasses.is_dataclass(value) and hasattr(value, "__dict__") else None


def _leaves(value: Any, found: list[Any]) -> list[Any]:
    parts = _parts(value)
    if parts is None:
        found.append(value)
    else:
        for part in parts:
            _leaves(part, found)
    return found


def _mapped(value: Any, change: Callable[[Any], Any]) -> Any:
    parts = _parts(value)
    if parts is None:
        return change(value)
    new = [_mapped(part, change) for part in parts]
    if isinstance(value, (list, tuple)):
        return type(value)(*new) if hasattr(value, "_fields") else type(value)(new)
    made = copy.copy(value)
    items = made if isinstance(value, Mapping) else vars(made)
    for key, part in zip(list(items), new, strict=True):
        items[key] = part
    return made
