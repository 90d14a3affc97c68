"""Summarizes a large object of a library in a bounded time, without running any of its code.

Such an object cannot be pickled for each snapshot. Its *outline* has the values and identities of its first parts,
and a sample of each array. A change of the outline is only a suspicion, because the object may have filled a cache.
"""

import gc
import sys
import types
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import torch
import xxhash

from lmres.adapters.variables import resources, views
from lmres.adapters.variables.nodes import ATOMS, Kind

MAX_OBJECTS = 512
MAX_ITEMS = 64
"""The number of items of a container that are part of an outline."""
SAMPLED_ELEMENTS = 128
_BYTES_PER_ITEM = 32
_MAPPINGS = (dict, defaultdict, OrderedDict, Counter)
_CONTAINERS = (*_MAPPINGS, list, tuple, set, frozenset, deque, bytes, bytearray)
Location = tuple[int, object]
"""The id of an object, and the key of one of its parts."""


@dataclass(slots=True)
class Outline:
    """The summary of an object. It contains ids, so it is only valid in this process.

    Attributes:
        parts: A hash of the value or the identity of each part.
        samples: A hash of a sample of each array.
        size_bytes: A lower estimate of the object's size.
    """

    parts: dict[Location, int] = field(default_factory=dict)
    samples: set[int] = field(default_factory=set)
    size_bytes: int = 0

    def changes(self, later: "Outline") -> set[Location]:
        """Return the locations that have another value in a later outline."""
        return {location for location, value in self.parts.items() if later.parts.get(location, value) != value}


_Parts = Iterable[tuple[object, object]]
_PartReader = Callable[[Any, Outline], _Parts]
"""Returns the parts of one object with their keys, and adds its size and its sample to the outline."""
_readers: dict[type, _PartReader] = {}


def outline_of(root: object) -> Outline:
    outline = Outline()
    parts = outline.parts
    found = [root]
    seen = {id(root)}
    for holder in found:  # the list grows during the iteration
        read = _readers.get(type(holder)) or _readers.setdefault(type(holder), _choose_reader(holder))
        holder_id = id(holder)
        for key, part in read(holder, outline):
            if type(part) in ATOMS:
                parts[holder_id, key] = hash(part) if part == part else 0  # noqa: PLR0124 (NaN is hashed by its id)
                continue
            part_id = id(part)
            parts[holder_id, key] = part_id
            if part_id not in seen and len(found) < MAX_OBJECTS:
                seen.add(part_id)
                found.append(part)
    return outline


def _choose_reader(value: object) -> _PartReader:
    cls = type(value)
    numpy = sys.modules.get("numpy")
    if numpy is not None and issubclass(cls, numpy.ndarray):
        return _array_parts
    if issubclass(cls, torch.Tensor):
        return lambda tensor, _: [("version", tensor.is_inference() or tensor._version)]
    if cls in _CONTAINERS:
        return _container_parts
    if views.is_code(value) or resources.is_resource_class(cls):
        return lambda *_: ()
    if views.kind_of(value) is Kind.STATE:
        return lambda holder, _: [("state", ascii(views.to_node(holder).data))]
    if any(type(vars(base).get("nbytes")) is types.GetSetDescriptorType for base in cls.__mro__):
        return _buffer_parts
    return _object_parts


def _object_parts(value: object, outline: Outline) -> _Parts:
    views.instance_dict(value)  # an object has other referents until its ``__dict__`` is first used
    return enumerate(gc.get_referents(value)[:MAX_ITEMS])


def _buffer_parts(value: Any, outline: Outline) -> _Parts:
    """Add the size of an extension's buffer, such as an Arrow array."""
    outline.size_bytes += value.nbytes
    return ()


def _container_parts(value: Any, outline: Outline) -> _Parts:
    length = ("length", len(value))
    if type(value) in (bytes, bytearray):
        outline.size_bytes += len(value)
        return [length]
    if type(value) is list and value and type(value[0]) is weakref.ref:  # the observers of an object come and go
        return ()
    outline.size_bytes += len(value) * _BYTES_PER_ITEM
    return [length, *enumerate(islice(value.values() if type(value) in _MAPPINGS else value, MAX_ITEMS))]


def _array_parts(value: Any, outline: Outline) -> _Parts:
    if views.is_mapped(value):
        return ()
    ndarray = sys.modules["numpy"].ndarray
    array = ndarray.view(value, ndarray)
    outline.size_bytes += array.nbytes
    sample = array.flat[:: (array.size // SAMPLED_ELEMENTS) | 1]
    digest = xxhash.xxh3_64_intdigest(sample.tobytes(), seed=array.size)
    if not array.dtype.hasobject:
        outline.samples.add(digest)
    return [("sample", digest), *views.instance_dict(value).items()]
