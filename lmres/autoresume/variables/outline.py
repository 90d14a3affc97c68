"""Summarizes a large object of a library in a bounded time, without running any of its code.

Such an object cannot be pickled for each snapshot. Its *outline* has the values and identities of its first parts,
and a sample of each array. A change of the outline is only a suspicion, because the object may have filled a cache.
"""

import gc
import sys
import types
import weakref
from collections import deque
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import torch
import xxhash

from lmres.autoresume.variables import resources, views
from lmres.autoresume.variables.nodes import ATOMS, Kind

MAX_OBJECTS = 512
MAX_ITEMS = 64
"""The number of items of a container that are part of an outline."""
SAMPLED_ELEMENTS = 256
_BYTES_PER_ITEM = 32
_CONTAINERS = (list, tuple, set, frozenset, deque)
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


def outline_of(root: object) -> Outline:
    outline = Outline()
    found = [root]
    seen = {id(root)}
    for holder in found:  # the list grows during the iteration
        for key, part in _parts(holder, outline):
            cls = type(part)
            outline.parts[id(holder), key] = hash(repr(part) if cls is float else part) if cls in ATOMS else id(part)
            if cls not in ATOMS and id(part) not in seen and len(found) < MAX_OBJECTS:
                seen.add(id(part))
                found.append(part)
    return outline


def _parts(value: Any, outline: Outline) -> list[tuple[object, object]]:
    """Return the parts of one object with their keys, and add its size and its sample to the outline."""
    cls = type(value)
    if views.is_code(value) or resources.is_resource_class(cls) or views.is_mapped(value):
        return []
    if issubclass(cls, torch.Tensor):
        return [("version", value.is_inference() or value._version)]
    numpy = sys.modules.get("numpy")
    if numpy is not None and issubclass(cls, numpy.ndarray):
        return [*_array_parts(numpy.ndarray.view(value, numpy.ndarray), outline), *views.instance_dict(value).items()]
    if cls is dict:
        outline.size_bytes += len(value) * _BYTES_PER_ITEM
        return [("length", len(value)), *enumerate(islice(value.values(), MAX_ITEMS))]
    if cls in _CONTAINERS:
        items = list(islice(value, MAX_ITEMS))
        if all(type(item) is weakref.ref for item in items) and cls is list and items:  # a list of observers
            return []
        outline.size_bytes += len(value) * _BYTES_PER_ITEM
        return [("length", len(value)), *enumerate(items)]
    if cls in (bytes, bytearray):
        outline.size_bytes += len(value)
        return [("length", len(value))]
    if views.kind_of(value) is Kind.STATE:
        return [("state", ascii(views.to_node(value).data))]

    if any(type(vars(base).get("nbytes")) is types.GetSetDescriptorType for base in cls.__mro__):
        outline.size_bytes += value.nbytes  # a buffer of an extension, such as an Arrow array
    views.instance_dict(value)  # an object has other referents until its ``__dict__`` is first used
    return list(enumerate(gc.get_referents(value)[:MAX_ITEMS]))


def _array_parts(array: Any, outline: Outline) -> list[tuple[object, object]]:
    outline.size_bytes += array.nbytes
    sample = array.flat[:: (array.size // SAMPLED_ELEMENTS) | 1]
    digest = xxhash.xxh3_64_intdigest(sample.tobytes(), seed=array.size)
    if not array.dtype.hasobject:
        outline.samples.add(digest)
    return [("sample", digest)]
