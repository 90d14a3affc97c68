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

from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.fingerprint import assume_signature, value_signature
from lmres.adapters.capture.tensors import is_freed
from lmres.adapters.variables.nodes import ATOMS, Graph
from lmres.errors import CaptureError

SAMPLED_ITEMS = 128
"""Of a long container, so many items are looked into."""
MAX_COMPARED_ITEMS = 1 << 16
"""Up to this length, every item of a container must be the same object."""
MAX_HASHED_BYTES = 16 << 20
"""Of a larger array only ``SAMPLED_ELEMENTS`` are hashed."""
SAMPLED_ELEMENTS = 4096
_SAMPLED_TENSORS = 4
_MAX_CHILDREN = 8
_SEQUENCES = (list, tuple, deque)


class Baseline:
    """The walk at the end of the set-up. It keeps no object of the program alive."""

    def __init__(self) -> None:
        self.graph: Graph = []
        self._nodes: dict[int, tuple[int, type, weakref.ref[object] | None]] = {}
        self._tensors: dict[int, tuple[int, bytes]] = {}
        self._long_containers: dict[int, tuple[object, list[weakref.ref[object]]]] = {}

    def add(self, value: Any, index: int) -> None:
        cls = type(value)
        # A weak reference to a parameter would keep ``Module.to`` from swapping it.
        reference = None
        if cls.__weakrefoffset__ and not (issubclass(cls, torch.Tensor) and value.requires_grad):
            reference = weakref.ref(value)
        self._nodes[id(value)] = index, cls, reference

    def index_of(self, value: object) -> int | None:
        """Return the node that this object had. A list may have the id of one that is gone; the writer sees to that."""
        entry = self._nodes.get(id(value))
        if entry is None:
            return None
        index, cls, reference = entry
        if cls is not type(value) or (reference is not None and reference() is not value):
            return None
        return index

    def add_tensor(self, tensor: torch.Tensor) -> int:
        """Remember a tensor's values, and return a hash of their sample."""
        sample = _sample_bytes(tensor)
        self._tensors[id(tensor)] = version_of(tensor), sample
        return xxhash.xxh3_64_intdigest(sample)

    def is_constant(self, tensor: torch.Tensor, guesses: list[DeviceAssumption] | None) -> bool:
        """Return whether a tensor of the set-up is unchanged. With ``guesses`` the sample of a tensor on a device is
        not awaited: it counts as unchanged, and that guess is added to the list."""
        key = id(tensor)
        version, sample = self._tensors.get(key, (-1, b""))
        if version != version_of(tensor) or (sample and is_freed(tensor)):
            return False
        if sample and guesses is not None and tensor.is_cuda:
            guesses.append(assume_signature(tensor, sample, on_violation=lambda: self._tensors.pop(key, None)))
            return True
        return not sample or sample == value_signature(tensor)

    def add_long_container(self, container: Any) -> None:
        sample = sample_of(container)
        sampled_tensors = (leaf for leaf in nested_items(sample) if isinstance(leaf, torch.Tensor))
        tensors = list(islice(sampled_tensors, _SAMPLED_TENSORS))
        for tensor in tensors:
            self.add_tensor(tensor)
        self._long_containers[id(container)] = _signature(container, sample), list(map(weakref.ref, tensors))

    def is_constant_container(self, container: Any, guesses: list[DeviceAssumption] | None) -> bool:
        signature, tensor_references = self._long_containers.get(id(container), (None, []))
        if signature is None or signature != _signature(container, sample_of(container)):
            self._long_containers.pop(id(container), None)
            return False
        for reference in tensor_references:
            tensor = reference()
            if tensor is None or not self.is_constant(tensor, guesses):
                return False
        return True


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
        stride = len(container) // SAMPLED_ITEMS + 1
        return [*container[::stride], container[-1]]

    items = _items(container)
    half = SAMPLED_ITEMS // 2
    sample = list(islice(items, half))
    if not isinstance(container, (set, frozenset)):
        sample.extend(islice(reversed(items), half))
    return sample


def nested_items(items: Iterable[Any], depth: int = 2) -> Iterator[Any]:
    """Yield these items, and the first parts of those that have some."""
    for item in items:
        yield item
        cls = type(item)
        if depth and cls not in ATOMS and not issubclass(cls, (torch.Tensor, type)):
            if cls in _SEQUENCES or issubclass(cls, dict):
                children = item
            else:
                children = getattr(item, "__dict__", ())
            yield from nested_items(islice(_items(children), _MAX_CHILDREN), depth - 1)


def objects_in(container: Any) -> Iterable[object]:
    """Return the items of a long container and those of its records, unless a sample shows only plain data."""
    if not container:
        return ()
    sample = nested_items(sample_of(container), depth=1)
    if all(type(item).__module__ in ("builtins", "torch", "numpy") for item in sample):
        return ()
    items = list(_items(container))
    records = (item for item in items if issubclass(type(item), (*_SEQUENCES, dict)))
    return [*items, *(part for record in records for part in _items(record))]


def _signature(container: Any, sample: Sequence[object]) -> object:
    parts = []
    for leaf in nested_items(sample):
        if type(leaf) in ATOMS:
            parts.append(leaf)
        elif isinstance(leaf, torch.Tensor):
            parts.append((id(leaf), version_of(leaf)))
        else:
            parts.append((id(leaf), _size(leaf)))
    if len(container) > MAX_COMPARED_ITEMS or isinstance(container, (str, bytes)):
        return len(container), parts

    items = tuple(_items(container))
    if set(map(type, items)) <= ATOMS:  # the id of a number may be that of the one it has replaced
        items_hash = hash(items)
    else:
        items_hash = hash(tuple(map(id, items)))
    return len(container), parts, items_hash


def _size(value: Any) -> int:
    if type(value) in (*_SEQUENCES, dict, set):
        return len(value)
    return 0


def digest_of_container(container: Any) -> int:
    """Return a hash that is the same in the next process. The order of a set is not."""
    hasher = xxhash.xxh3_64(b"%d" % len(container))
    if isinstance(container, (set, frozenset)):
        return hasher.intdigest()
    for leaf in nested_items(sample_of(container)[::_SAMPLED_TENSORS]):
        if type(leaf) in ATOMS:
            hasher.update(ascii(leaf).encode())
        elif type(leaf) is torch.Tensor and leaf.is_cpu and leaf.layout is torch.strided:
            hasher.update(_sample_bytes(leaf))
    return hasher.intdigest()


def digest_of_tensor(tensor: torch.Tensor) -> int:
    return xxhash.xxh3_64_intdigest(_sample_bytes(tensor))


def _sample_bytes(tensor: torch.Tensor) -> bytes:
    try:
        return value_signature(tensor)
    except CaptureError:  # then only its counter is compared
        return b""


def digest_of_array(array: Any) -> int:
    if type(array).__name__ != "ndarray":
        raw = memoryview(array).cast("B")
        if raw.nbytes <= MAX_HASHED_BYTES:
            return xxhash.xxh3_64_intdigest(raw)
        odd_stride = (raw.nbytes >> 16) | 1
        return xxhash.xxh3_64_intdigest(bytes(raw[::odd_stride]))

    if array.nbytes > MAX_HASHED_BYTES:
        odd_stride = (array.size // SAMPLED_ELEMENTS) | 1
        array = array.flat[::odd_stride]
    if array.flags.c_contiguous:
        return xxhash.xxh3_64_intdigest(array.reshape(-1).view("u1"))
    return xxhash.xxh3_64_intdigest(array.tobytes())
