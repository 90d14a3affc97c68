"""Pack the long containers and the records in a registered state, for ``values``.

A *record* is a named tuple or an instance of a dataclass. Its class must belong to the program or to a third-party
package, and a restore only finds it among the classes that exist already.
"""

import dataclasses
import functools
import sys
from collections import deque
from typing import Any, TypeAlias

import msgspec
import torch

from lmres.adapters.capture import packed_format
from lmres.adapters.capture.packed_format import MIN_ITEMS, Column, Table
from lmres.adapters.capture.packing import Packer, Unpackable, class_label
from lmres.adapters.capture.tensors import readonly_view
from lmres.adapters.capture.unpacking import Unpacked, split_blocks
from lmres.errors import CaptureError
from lmres.system.classes import subclasses
from lmres.system.collector import gc_paused

Block: TypeAlias = torch.Tensor | list[torch.Tensor]
"""Bytes, or tensors that are still to be stacked."""


def is_record_class(cls: type) -> bool:
    package = str(cls.__module__).partition(".")[0]
    if package in sys.stdlib_module_names or package in ("torch", "lmres") or hasattr(cls, "__del__"):
        return False
    if issubclass(cls, tuple):
        return hasattr(cls, "_fields") and not cls.__dictoffset__
    return dataclasses.is_dataclass(cls) and cls.__new__ is object.__new__ and not issubclass(cls, torch.nn.Module)


def is_worth_packing(value: Any) -> bool:
    """Return whether a value is a long container, other than the ``state_dict`` of a model."""
    if type(value) is dict and len(value) >= MIN_ITEMS:
        key, item = next(iter(value.items()))
        return not (type(key) is str and isinstance(item, torch.Tensor))
    return type(value) in (list, deque) and len(value) >= MIN_ITEMS


class _StatePacker(Packer):
    def is_record_class(self, cls: type) -> bool:
        return is_record_class(cls)

    def check_leaves(self, values: list[Any]) -> None:
        cls = type(values[0])
        if is_record_class(cls):
            raise Unpackable("a record has an empty slot")
        if cls is not torch.Tensor and issubclass(cls, torch.Tensor):
            raise Unpackable("a shard is restored with the help of the live tensor at its position")


def pack(*containers: Any) -> tuple[list[Block], list[object]] | None:
    """Pack the items of some containers.

    Returns:
        The blocks, of which the first has the tables, and the leaves. None if the items cannot be packed.
    """
    packer = _StatePacker()
    with gc_paused():
        columns = packer.add(*containers)
    if columns is None:
        return None
    encoded = torch.frombuffer(bytearray(packed_format.encode([packer.tables, columns])), dtype=torch.uint8)
    blocks = [each if type(each) is list else torch.from_numpy(each.reshape(-1).view("u1")) for each in packer.blocks]
    return [encoded, *blocks], packer.leaves


def unpack(blocks: list[torch.Tensor], leaves: list[object]) -> list[Any]:
    """Reverse ``pack``, and return a list of items for each container.

    Raises:
        CaptureError: If a class of records does not exist, or the data is damaged.
    """
    encoded, *data = blocks
    find_class = functools.cache(_find_record_class)
    try:
        tables, columns = msgspec.msgpack.decode(readonly_view(encoded), type=tuple[list[Table], list[Column]])
        with gc_paused():
            unpacked = Unpacked(tables, leaves, split_blocks(tables, data), find_class)
        return list(map(unpacked.items, columns))
    except (msgspec.MsgspecError, LookupError, TypeError, ValueError) as error:
        raise CaptureError(f"the saved state has packed objects that cannot be read: {error}") from error


def _find_record_class(label: str) -> type:
    """Return the class under that name in its module, or else the newest one with that name, such as a local class."""
    module, _, name = label.partition(":")
    named = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    for cls in [named] if isinstance(named, type) else reversed(subclasses(object)):
        if cls.__qualname__ == name and class_label(cls) == label and is_record_class(cls):
            return cls
    raise CaptureError(
        f"the saved state has a {name} of the module {module}, but the program has no such named tuple or dataclass."
        " Define it before the restore"
    )
