"""Capture the tensors in containers that are too long to be walked item by item.

Examples are a replay memory, features by sample, the losses of all steps, and a list of names and averaged weights. The
tensors of one shape and type become one tensor, a *bundle*. After a restart each gets its part of the bundle.

A container counts as constant while a sample of its items is the same as when the program's loop began: a data set must
not be copied at each capture. If the tensors need more than ``MAX_BYTES``, only the newest ones are compared. On a
device their elements are captured for that, because a hash would wait for the device.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any

import torch
import xxhash

from lmres.adapters.capture.tensors import bytes_of, quiet
from lmres.adapters.capture.transfer import copy_all, stack_into
from lmres.adapters.resume.variables.constants import trace_of, version_of

MAX_BYTES = 64 << 20
MAX_TENSORS = 1 << 16
SAMPLED = 8
"""The first and last items of a sample."""
SAMPLE = ".sample"
"""The end of the path of what is only compared."""


class Bundles:
    """Bundles the tensors of one program. ``long``: containers by path."""

    def __init__(self) -> None:
        self._first: dict[str, Any] | None = None

    def begin(self, long: Mapping[str, Any]) -> None:
        """Remember the containers when the loop begins."""
        self._first = {path: _signature(container) for path, container in long.items()}

    def collect(self, long: Mapping[str, Any], known: Collection[int]) -> tuple[dict[str, list[Any]], dict[str, str]]:
        """Return the tensors to bundle, and hashes of those that are too large, by path. ``known``: ids of tensors that
        are captured elsewhere."""
        groups: dict[str, list[Any]] = {}
        samples: dict[str, str] = {}
        first = self._first
        if first is None:
            return groups, samples
        for path, container in long.items():
            if first.get(path) == _signature(container):
                continue
            tensors = list(islice((t for t in _tensors(_items(container)) if id(t) not in known), MAX_TENSORS + 1))
            if len(tensors) > MAX_TENSORS or sum(t.numel() * t.element_size() for t in tensors) > MAX_BYTES:
                newest = list(_tensors(_sample(container)))
                if on_device := [tensor for tensor in newest if tensor.is_cuda]:
                    groups[path + SAMPLE] = [_elements(on_device)]
                else:
                    samples[path + SAMPLE] = _hash(newest)
                continue
            for tensor in tensors:
                kind = f"{path}[{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}]"
                groups.setdefault(kind, []).append(tensor)
        return groups, samples


def bundle(tensors: list[Any], *, waits: bool = True) -> Any:
    """Return the tensors as one, on the host: a device may have no room for it. Unless it ``waits``, the bundle of
    tensors on a device has no values, and the capture copies them (``State.parts``)."""
    with quiet():
        if not tensors[0].is_cuda:
            return torch.stack(tensors)
        made = torch.empty((len(tensors), *tensors[0].shape), dtype=tensors[0].dtype, device="cpu")
        if waits:
            stack_into(made, tensors)
        return made


def unbundle(bundle: Any, tensors: list[Any]) -> None:
    """Give each tensor its part."""
    with quiet():
        copy_all(tensors, bundle.unbind())


def _items(container: Any) -> Iterable[Any]:
    return dict.values(container) if isinstance(container, dict) else container


def _sample(container: Any) -> list[Any]:
    items = _items(container)
    return [*islice(items, SAMPLED), *islice(reversed(items), SAMPLED)]  # type: ignore[call-overload]


def _tensors(items: Iterable[Any], depth: int = 2) -> Iterator[Any]:
    """Yield the plain tensors in these items, and in tuples, lists, dictionaries and attributes below them."""
    for item in items:
        if isinstance(item, torch.Tensor):
            if type(item) is torch.Tensor and item.layout is torch.strided:
                yield item
        elif depth and isinstance(item, (tuple, list, dict)):
            yield from _tensors(_items(item), depth - 1)


def _signature(container: Any) -> Any:
    sample = _sample(container)
    versions = [(id(t), version_of(t)) for t in _tensors(sample)]
    return len(container), list(map(id, sample)), versions


def _elements(tensors: list[Any]) -> Any:
    """Return the bytes of a few elements of each tensor, on the device of the first."""
    with quiet():
        some = [tensor[tuple(slice(None, None, size // 2 | 1) for size in tensor.shape)] for tensor in tensors]
        return torch.cat([bytes_of(each).to(tensors[0].device) for each in some])


def _hash(tensors: Iterable[Any]) -> str:
    digest = xxhash.xxh3_64()
    for tensor in tensors:
        digest.update(trace_of(tensor) or b"")
    return digest.hexdigest()
