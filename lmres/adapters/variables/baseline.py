"""Remember what the program's set-up has made, and recognise what has not changed since, such as data sets.

The set-up of the next process makes these again, so they are not captured. Only a hash of a sample is, because a set-up
may make other data each time. A tensor is constant while it has the same version counter and the same values in a
sample of its elements. The counter alone is not enough: averages are often updated through ``.data``.
"""

import weakref
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

import torch
import xxhash

from lmres.adapters.capture.arriving import Guess
from lmres.adapters.capture.fingerprint import guess_trace, trace
from lmres.adapters.capture.tensors import is_freed
from lmres.adapters.variables.nodes import ATOMS, Graph
from lmres.errors import CaptureError

SAMPLED_ITEMS = 128
"""Of a long container, so many items are looked into."""
COMPARED_ITEMS = 1 << 16
"""Up to this length, every item of a container must be the same object."""
HASHED_BYTES = 16 << 20
"""Of a larger array only ``SAMPLED_ELEMENTS`` are hashed."""
SAMPLED_ELEMENTS = 4096
_TRACED_ITEMS = 4
_SEQUENCES = (list, tuple, deque)


class Baseline:
    """The walk at the end of the set-up. It keeps no object of the program alive."""

    def __init__(self) -> None:
        self.graph: Graph = []
        self._nodes: dict[int, tuple[int, type, weakref.ref[object] | None]] = {}
        self._tensors: dict[int, tuple[int, bytes]] = {}
        self._long: dict[int, tuple[object, list[weakref.ref[object]]]] = {}

    def add(self, value: Any, index: int) -> None:
        kind = type(value)
        # A weak reference to a parameter would keep ``Module.to`` from swapping it.
        is_weak = kind.__weakrefoffset__ and not (issubclass(kind, torch.Tensor) and value.requires_grad)
        self._nodes[id(value)] = index, kind, weakref.ref(value) if is_weak else None

    def index_of(self, value: object) -> int | None:
        """Return the node that this object had. A list may have the id of one that is gone; the writer sees to that."""
        known = self._nodes.get(id(value))
        if known is None or known[1] is not type(value) or (known[2] is not None and known[2]() is not value):
            return None
        return known[0]

    def add_tensor(self, tensor: torch.Tensor) -> int:
        """Remember a tensor's values, and return a hash of their sample."""
        traced = _traced(tensor)
        self._tensors[id(tensor)] = version_of(tensor), traced
        return xxhash.xxh3_64_intdigest(traced)

    def is_constant(self, tensor: torch.Tensor, guesses: list[Guess] | None) -> bool:
        """Return whether a tensor of the set-up is unchanged. With ``guesses`` the sample of a tensor on a device is
        not awaited: it counts as unchanged, and that guess is added to the list."""
        key = id(tensor)
        version, traced = self._tensors.get(key, (-1, b""))
        if version != version_of(tensor) or (traced and is_freed(tensor)):
            return False
        if traced and guesses is not None and tensor.is_cuda:
            guesses.append(guess_trace(tensor, traced, on_wrong=lambda: self._tensors.pop(key, None)))
            return True
        return not traced or traced == trace(tensor)

    def add_long(self, container: Any) -> None:
        sample = sample_of(container)
        tensors = list(islice((each for each in leaves(sample) if isinstance(each, torch.Tensor)), _TRACED_ITEMS))
        for tensor in tensors:
            self.add_tensor(tensor)
        self._long[id(container)] = _signature(container, sample), list(map(weakref.ref, tensors))

    def is_constant_long(self, container: Any, guesses: list[Guess] | None) -> bool:
        signature, tensors = self._long.get(id(container), (None, []))
        if signature is not None and signature == _signature(container, sample_of(container)):
            return all((tensor := each()) is not None and self.is_constant(tensor, guesses) for each in tensors)
        self._long.pop(id(container), None)
        return False


def version_of(tensor: torch.Tensor) -> int:
    """Return the tensor's version counter. Tensors from inference mode have none."""
    return 0 if tensor.is_inference() else int(tensor._version)


def _items(container: Any) -> Any:
    if isinstance(container, dict):
        return dict.values(container)
    return container


def sample_of(container: Any) -> Sequence[object]:
    """Return some items of a long container."""
    if isinstance(container, (list, tuple, str, bytes)):
        return [*container[:: len(container) // SAMPLED_ITEMS + 1], container[-1]]
    items = _items(container)
    half = SAMPLED_ITEMS // 2
    return [*islice(items, half), *(() if isinstance(container, (set, frozenset)) else islice(reversed(items), half))]


def leaves(items: Iterable[Any], depth: int = 2) -> Iterator[Any]:
    """Yield these items, and the first parts of those that have some."""
    for item in items:
        yield item
        kind = type(item)
        if depth and kind not in ATOMS and not issubclass(kind, (torch.Tensor, type)):
            if kind in _SEQUENCES or issubclass(kind, dict):
                inner = item
            else:
                inner = getattr(item, "__dict__", ())
            yield from leaves(islice(_items(inner), 8), depth - 1)


def objects_in(container: Any) -> Iterable[object]:
    """Return the items of a long container and those of its records, unless a sample shows only plain data."""
    sample = leaves(sample_of(container), 1) if container else ()
    if not any(type(each).__module__ not in ("builtins", "torch", "numpy") for each in sample):
        return ()
    items = list(_items(container))
    records = (each for each in items if issubclass(type(each), (*_SEQUENCES, dict)))
    return [*items, *(part for record in records for part in _items(record))]


def _signature(container: Any, sample: Sequence[object]) -> object:
    is_compared = len(container) <= COMPARED_ITEMS and not isinstance(container, (str, bytes))
    parts = [
        each if type(each) in ATOMS else (id(each), version_of(each) if isinstance(each, torch.Tensor) else _size(each))
        for each in leaves(sample)
    ]
    if not is_compared:
        return len(container), parts
    items = tuple(_items(container))  # the id of a number may be that of the one it has replaced
    return len(container), parts, hash(items if set(map(type, items)) <= ATOMS else tuple(map(id, items)))


def _size(value: Any) -> int:
    if type(value) in (*_SEQUENCES, dict, set):
        return len(value)
    return 0


def digest_of_long(container: Any) -> int:
    """Return a hash that is the same in the next process. The order of a set is not."""
    hashed = xxhash.xxh3_64(b"%d" % len(container))
    for each in () if isinstance(container, (set, frozenset)) else leaves(sample_of(container)[::_TRACED_ITEMS]):
        if type(each) in ATOMS:
            hashed.update(ascii(each).encode())
        elif type(each) is torch.Tensor and each.is_cpu and each.layout is torch.strided:
            hashed.update(_traced(each))
    return hashed.intdigest()


def digest_of_tensor(tensor: torch.Tensor) -> int:
    return xxhash.xxh3_64_intdigest(_traced(tensor))


def _traced(tensor: torch.Tensor) -> bytes:
    try:
        return trace(tensor)
    except CaptureError:  # then only its counter is compared
        return b""


def digest_of_array(array: Any) -> int:
    if type(array).__name__ != "ndarray":
        raw = memoryview(array).cast("B")
        return xxhash.xxh3_64_intdigest(raw if raw.nbytes <= HASHED_BYTES else bytes(raw[:: raw.nbytes >> 16 | 1]))
    if array.nbytes > HASHED_BYTES:
        array = array.flat[:: array.size // SAMPLED_ELEMENTS | 1]
    return xxhash.xxh3_64_intdigest(array.reshape(-1).view("u1") if array.flags.c_contiguous else array.tobytes())
