"""Converts the leaves of an object graph to plain data and back.

These are immutable values (``Kind.VALUE``), and objects whose state is read and set as a whole (``Kind.STATE``).
"""

import datetime
import decimal
import enum
import fractions
import io
import json
import random
import sys
import uuid
from array import array
from collections.abc import Callable
from pathlib import PosixPath, PurePosixPath
from typing import Any, Protocol

import torch

from lmres.adapters.capture import rng
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.tensors import DTYPES, as_bytes
from lmres.adapters.capture.values import decode, encode
from lmres.adapters.variables import data_classes, names, shared_values
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.migrations import pandas_nodes

PATH_LABELS = ("PosixPath", "PurePosixPath")
SHARED_VALUE_LABEL = "multiprocessing.sharedctypes:Synchronized"


class Records(bytes):
    """The older dicts or tuples of a long list or deque, which formats before 17 have as the first item of its node."""


class StateAccessor(Protocol):
    """Gets and sets the state of a library's objects, which is then captured instead of their attributes."""

    def matches(self, cls: type, /) -> bool: ...

    def get_state(self, value: Any, /) -> object: ...

    def set_state(self, value: Any, state: Any, /) -> None: ...


state_accessors: list[StateAccessor] = []
"""Filled by the registry of data loader kinds."""

_CODECS: dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    str: (str, str),
    bytes: (bytes, bytes),
    Records: (bytes, Records),
    complex: (repr, complex),
    range: (lambda value: [value.start, value.stop, value.step], lambda data: range(*data)),
    PosixPath: (str, PosixPath),
    PurePosixPath: (str, PurePosixPath),
    decimal.Decimal: (str, decimal.Decimal),
    fractions.Fraction: (str, fractions.Fraction),
    uuid.UUID: (str, uuid.UUID),
    datetime.datetime: (datetime.datetime.isoformat, datetime.datetime.fromisoformat),
    datetime.date: (datetime.date.isoformat, datetime.date.fromisoformat),
    datetime.timedelta: (
        lambda value: [value.days, value.seconds, value.microseconds],
        lambda data: datetime.timedelta(*data),
    ),
    torch.Size: (list, torch.Size),
    torch.dtype: (lambda value: str(value).removeprefix("torch."), lambda data: DTYPES.get(data, MISSING)),
    torch.device: (str, torch.device),
}
_DECODERS = {kind.__name__: make for kind, (_, make) in _CODECS.items()}
_NUMPY = "numpy:"
_MAPPED = "memmap"
_PANDAS = "pandas:"
_BIT_GENERATORS = ("PCG64", "PCG64DXSM", "MT19937", "Philox", "SFC64")


def find_viewer(cls: type) -> Callable[[Any], GraphNode] | None:
    """Return the function that builds nodes for instances of a class, or None if this module does not handle it."""
    numpy = sys.modules.get("numpy")
    label = names.label_of(cls)
    if cls in _CODECS:
        to_data, _ = _CODECS[cls]
        return lambda value: GraphNode(Kind.VALUE, cls.__name__, data=to_data(value))
    if issubclass(cls, enum.Enum):
        return lambda value: GraphNode(Kind.VALUE, label, data=str(value._name_))
    if numpy is not None and issubclass(cls, (numpy.number, numpy.bool_, numpy.str_, numpy.datetime64)):
        return lambda value: GraphNode(Kind.VALUE, _NUMPY + value.dtype.str, data=value.tobytes())
    if numpy is not None and cls is numpy.memmap:
        return _memmap_node

    accessor = _find_accessor(cls)
    if accessor is not None:
        return lambda value: GraphNode(Kind.STATE, label, data=json.dumps(encode(accessor.get_state(value), (label,))))

    stateful_types: tuple[type, ...] = (torch.Generator, random.Random, io.StringIO)
    if numpy is not None:
        stateful_types += (numpy.random.Generator, numpy.random.RandomState)
    has_state = issubclass(cls, stateful_types) or label == SHARED_VALUE_LABEL
    if has_state and not issubclass(cls, random.SystemRandom):
        return lambda value: GraphNode(Kind.STATE, label, data=_state_of(value))
    return None


def is_immutable_class(cls: type) -> bool:
    """Return whether the nodes of a class's instances are values that need no live object to be restored."""
    if issubclass(cls, enum.Enum):
        return names.find_class(names.label_of(cls)) is not MISSING
    numpy = sys.modules.get("numpy")
    return cls in _CODECS or (numpy is not None and cls in (numpy.str_, numpy.datetime64, numpy.timedelta64))


def _find_accessor(cls: type) -> StateAccessor | None:
    return next((accessor for accessor in state_accessors if accessor.matches(cls)), None)


def _memmap_node(value: Any) -> GraphNode:
    """Build the node of a ``numpy.memmap``. A read-only, contiguous map is stored as a reference to its file region."""
    root = value
    while type(root.base) is type(value):
        root = root.base
    if value.mode != "r" or not value.filename or not value.flags.c_contiguous or value.dtype.names or not value.size:
        return GraphNode(Kind.INERT, "numpy:memmap")
    offset = root.offset + value.ctypes.data - root.ctypes.data
    return GraphNode(Kind.VALUE, _MAPPED, data=[str(value.filename), value.dtype.str, offset, list(value.shape)])


def is_dataframe(node: GraphNode) -> bool:
    return node.label.startswith("pandas")


def make_value(node: GraphNode) -> object:
    """Recreate the object of a ``Kind.VALUE`` node, or return ``MISSING`` if that is not possible."""
    if node.label == _MAPPED:
        path, dtype, offset, shape = node.data
        numpy = sys.modules["numpy"]
        if numpy.dtype(dtype).hasobject:
            return MISSING
        return numpy.memmap(path, dtype, "r", offset, tuple(shape))
    if node.label in _DECODERS:
        return _DECODERS[node.label](node.data)
    if node.label.startswith(_PANDAS):
        return pandas_nodes.make_time(node.label.removeprefix(_PANDAS), node.data)
    if node.label.startswith(_NUMPY):
        return sys.modules["numpy"].frombuffer(node.data, dtype=node.label.removeprefix(_NUMPY))[0]
    cls = names.find_class(node.label)
    if cls is MISSING:
        cls = data_classes.find_imported(node.label)
    if isinstance(cls, enum.EnumMeta):
        return cls.__members__.get(node.data, MISSING)
    return MISSING


def _state_of(value: Any) -> object:
    if isinstance(value, torch.Generator):
        return [str(value.device), as_bytes(value.get_state())]
    if isinstance(value, random.Random):
        version, words, gauss = random.Random.getstate(value)
        return [version, array("I", words).tobytes(), gauss]
    if isinstance(value, io.StringIO):
        if value.closed:
            return None
        return [value.getvalue(), value.tell()]
    if rng.is_generator(value):
        return json.dumps(rng.get_generator_state(value))
    return shared_values.settled_value(value) if torch.utils.data.get_worker_info() is None else 0


def restore_state(node: GraphNode, live: Any) -> object:
    """Load a ``Kind.STATE`` node into ``live``, or into a new object if ``live`` is ``MISSING``. Return the object."""
    data = node.data
    if is_dataframe(node):
        return pandas_nodes.restore_dataframe(live, data)
    if live is MISSING:
        live = _create_instance(node)

    if isinstance(live, torch.Generator):
        _device, raw_state = data
        live.set_state(torch.frombuffer(bytearray(raw_state), dtype=torch.uint8))
    elif isinstance(live, random.Random):
        version, words, gauss = data
        random.Random.setstate(live, (version, tuple(array("I", words)), gauss))
    elif isinstance(live, io.StringIO):
        if data is not None and not live.closed:
            text, position = data
            newline = live.__getstate__()[1]  # type: ignore[index]
            live.__setstate__((text, newline, position, None))  # type: ignore[attr-defined]
    elif (accessor := _find_accessor(type(live))) is not None:
        accessor.set_state(live, decode(json.loads(data)))
    elif rng.is_generator(live):
        rng.set_generator_state(live, json.loads(data))
    elif live is not MISSING and torch.utils.data.get_worker_info() is None:  # only its owner restores a shared value
        live.get_obj().value = data
    return live


def _create_instance(node: GraphNode) -> object:
    name = node.label.partition(":")[2]
    numpy = sys.modules.get("numpy")
    if node.label.startswith("torch"):
        device = node.data[0]
        return torch.Generator(device)
    if node.label.startswith("numpy") and numpy is not None:
        algorithm = next(candidate for candidate in _BIT_GENERATORS if f'"{candidate}"' in node.data)
        bit_generator = getattr(numpy.random, algorithm)(0)
        if name == "Generator":
            return numpy.random.Generator(bit_generator)
        return numpy.random.RandomState(bit_generator)
    if node.label == "random:Random":
        return random.Random()
    if node.label == "_io:StringIO":
        return io.StringIO()
    return MISSING
