"""Records the objects that the program's setup created, and detects which of them are still unchanged.

Unchanged objects, such as datasets, are not captured, because the next process's setup recreates them. Only the hash of
a sample is stored, to detect a setup that produces different data each time. A tensor counts as constant while its
version counter and a sample of its elements stay the same. The counter alone is not enough, because moving averages are
often updated through ``.data``. ``full_checks`` finds the changes that a sample misses.
"""

import functools
import weakref
from collections.abc import Callable, Iterable, Sequence
from itertools import compress, islice
from typing import Any

import torch
import xxhash

from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.fingerprint import assume_signature, value_signature
from lmres.adapters.capture.nested import SEQUENCES, items_of, nested_items
from lmres.adapters.capture.tensors import is_freed
from lmres.adapters.variables.full_checks import FullChecks
from lmres.adapters.variables.nodes import ATOMS, Graph
from lmres.adapters.variables.outline import Location, Outline
from lmres.adapters.variables.setup_strings import SetupStrings
from lmres.errors import CaptureError

SAMPLED_ITEMS = 128
"""Approximate number of items that are sampled from a long container."""
MAX_COMPARED_ITEMS = 1 << 16
"""Containers up to this length are checked for replaced items in full. Longer containers are only sampled."""
MAX_HASHED_BYTES = 16 << 20
"""Arrays up to this size are hashed in full. Larger arrays are only sampled."""
SAMPLED_ELEMENTS = 4096
_SAMPLED_TENSORS = 4


class Baseline:
    """The object graph at the end of setup, with signatures for detecting later changes.

    A baseline does not keep any of the program's objects alive.
    """

    def __init__(self) -> None:
        self.graph: Graph = []
        self._nodes: dict[int, tuple[int, type, weakref.ref[object] | None]] = {}
        self._tensors: dict[int, tuple[int, bytes]] = {}
        self._long_containers: dict[int, tuple[object, list[weakref.ref[object]]]] = {}
        self._changed: set[int] = set()
        self.digests: dict[int, int] = {}
        """The hash of each small object of a library, and of each tensor that is not dense, by id."""
        self.outlines: dict[int, tuple[Outline, set[Location]]] = {}
        """For each large object of a library, its last outline and the locations that have proved to be caches."""
        self.full_checks = FullChecks(lambda value: self.index_of(value) is not None)

    @functools.cached_property
    def strings(self) -> SetupStrings:
        """The strings that stored graphs must not contain. Use this only after the walk has filled ``graph``."""
        return SetupStrings(self.graph)

    def encode(self) -> bytes:
        return self.strings.encode(self.graph, is_baseline=True)

    def add(self, value: Any, index: int) -> None:
        """Record the index of an object's node in the baseline graph."""
        cls = type(value)
        # A weak reference to a parameter would keep ``Module.to`` from swapping it.
        reference = None
        if cls.__weakrefoffset__ and not (issubclass(cls, torch.Tensor) and value.requires_grad):
            reference = weakref.ref(value)
        self._nodes[id(value)] = index, cls, reference

    def index_of(self, value: object) -> int | None:
        """Return the index of an object's baseline node, or None if the object is not in the baseline.

        An object without weak reference support, such as a list, can be mistaken for a freed object with the same id.
        ``GraphWriter`` guards against that.
        """
        entry = self._nodes.get(id(value))
        if entry is None:
            return None
        index, cls, reference = entry
        if cls is not type(value) or (reference is not None and reference() is not value):
            return None
        return index

    def known_among(self, values: Sequence[object]) -> list[object]:
        """Return those of many objects that are in the baseline."""
        candidates = compress(values, map(self._nodes.__contains__, map(id, values)))
        return [value for value in candidates if self.index_of(value) is not None]

    def mark_changed(self, value: object) -> None:
        """Store an object from now on, even if it gets its initial contents back. The next setup may load others."""
        if self.index_of(value) is not None:
            self._changed.add(id(value))

    def has_changed(self, value: object) -> bool:
        """Return whether an object of the setup is marked as changed, or a full check finds a change now."""
        if id(value) not in self._changed and self.full_checks.has_changed(value):
            self._changed.add(id(value))
        return id(value) in self._changed

    def add_tensor(self, tensor: torch.Tensor) -> int:
        """Record a tensor's version counter and a sample of its values. Return the hash of the sample."""
        sample = _sample_bytes(tensor)
        self._tensors[id(tensor)] = version_of(tensor), sample
        return xxhash.xxh3_64_intdigest(sample)

    def is_constant(self, tensor: torch.Tensor, guesses: list[DeviceAssumption] | None) -> bool:
        """Return whether a tensor from the setup is unchanged.

        Args:
            tensor: The tensor to check.
            guesses: If given, do not wait for the sample of a CUDA tensor. The sample is assumed to be unchanged, and
                the assumption is appended to this list.
        """
        key = id(tensor)
        version, sample = self._tensors.get(key, (-1, b""))
        if version != version_of(tensor) or (sample and is_freed(tensor)) or self.has_changed(tensor):
            return False
        if sample and guesses is not None and tensor.is_cuda:
            guesses.append(assume_signature(tensor, sample, on_violation=lambda: self._tensors.pop(key, None)))
            return True
        return not sample or sample == value_signature(tensor)

    def add_long_container(self, container: Any) -> None:
        """Record the signature of a long container, so that changes can be detected without walking it."""
        sample = sample_of(container)
        sampled_tensors = (leaf for leaf in nested_items(sample) if isinstance(leaf, torch.Tensor))
        tensors = list(islice(sampled_tensors, _SAMPLED_TENSORS))
        for tensor in tensors:
            self.add_tensor(tensor)
        self._long_containers[id(container)] = _signature(container, sample), list(map(weakref.ref, tensors))

    def is_long_container(self, value: object) -> bool:
        """Return whether a value is a long container of the setup in which no change has been found so far."""
        return id(value) in self._long_containers

    def is_constant_container(self, container: Any, guesses: list[DeviceAssumption] | None) -> bool:
        """Return whether a long container from the setup is unchanged. See ``is_constant`` for ``guesses``."""
        signature, tensor_references = self._long_containers.get(id(container), (None, []))
        if signature is None or signature != _signature(container, sample_of(container)):
            self._long_containers.pop(id(container), None)
            return False
        for reference in tensor_references:
            tensor = reference()
            if tensor is None or not self.is_constant(tensor, guesses):
                return False
        return not self.has_changed(container)


def is_only_sampled(container: Any) -> bool:
    """Return whether the signature of a long container can miss a change."""
    if isinstance(container, (str, bytes)):
        return False
    return len(container) > MAX_COMPARED_ITEMS or not set(map(type, items_of(container))) <= ATOMS


def version_of(tensor: torch.Tensor) -> int:
    """Return the tensor's version counter. Tensors from inference mode have none."""
    return 0 if tensor.is_inference() else int(tensor._version)


def sample_of(container: Any) -> Sequence[object]:
    """Return a deterministic sample of the items in a long container."""
    if isinstance(container, (list, tuple, str, bytes)):
        stride = len(container) // SAMPLED_ITEMS + 1
        return [*container[::stride], container[-1]]

    items = items_of(container)
    half = SAMPLED_ITEMS // 2
    sample = list(islice(items, half))
    if not isinstance(container, (set, frozenset)):
        sample.extend(islice(reversed(items), half))
    return sample


def objects_in(container: Any) -> Iterable[object]:
    """Return the items of a long container and of the containers directly inside it.

    The result is empty if a sample contains only built-in, torch and NumPy types.
    """
    if not container:
        return ()
    sample = nested_items(sample_of(container), depth=1)
    if all(type(item).__module__ in ("builtins", "torch", "numpy") for item in sample):
        return ()
    items = list(items_of(container))
    records = (item for item in items if issubclass(type(item), (*SEQUENCES, dict)))
    return [*items, *(part for record in records for part in items_of(record))]


def _signature(container: Any, sample: Sequence[object]) -> object:
    """Return a value for detecting changes to a container. It contains ids, so it is only valid in this process."""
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

    items = tuple(items_of(container))
    if set(map(type, items)) <= ATOMS:  # hash by value, since a new number may reuse the id of the old number
        items_hash = hash(items)
    else:
        items_hash = hash(tuple(map(id, items)))
    return len(container), parts, items_hash


def _size(value: Any) -> int:
    if type(value) in (*SEQUENCES, dict, set):
        return len(value)
    return 0


def digest_of_container(container: Any, rename: Callable[[str], str] = str) -> int:
    """Hash a container's length and a sample of its items, reproducibly across processes.

    For a set only the length is hashed, because its order varies between processes. ``rename`` is applied to
    each string.
    """
    hasher = xxhash.xxh3_64(b"%d" % len(container))
    if isinstance(container, (set, frozenset)):
        return hasher.intdigest()
    for leaf in nested_items(sample_of(container)[::_SAMPLED_TENSORS]):
        if type(leaf) in ATOMS:
            hasher.update(ascii(rename(leaf) if type(leaf) is str else leaf).encode())
        elif type(leaf) is torch.Tensor and leaf.is_cpu and leaf.layout is torch.strided:
            hasher.update(_sample_bytes(leaf))
    return hasher.intdigest()


def digest_of_tensor(tensor: torch.Tensor) -> int:
    """Hash a sample of a tensor's values."""
    return xxhash.xxh3_64_intdigest(_sample_bytes(tensor))


def _sample_bytes(tensor: torch.Tensor) -> bytes:
    try:
        return value_signature(tensor)
    except CaptureError:  # the values are unreadable, so only the version counter is compared
        return b""


def digest_of_array(array: Any) -> int:
    """Hash a NumPy array or another buffer, or a sample of it if it exceeds ``MAX_HASHED_BYTES``."""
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
