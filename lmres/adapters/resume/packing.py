"""Turn the position of a framework's loop into text and back (``jump``).

A state may come from a file, and a pickle can run any code. So a *plain* position may only name harmless classes, and
the objects that the reader itself offers.
"""

from __future__ import annotations

import base64
import io
import pickle
import sys
import types
import zlib
from collections.abc import Sequence
from typing import Any

import torch

from lmres.adapters.capture.tensors import as_bytes

_HARMLESS = {
    *(("collections", name) for name in ("OrderedDict", "defaultdict", "deque")),
    *(("builtins", name) for name in ("complex", "dict", "float", "int", "list", "range", "set", "slice")),
    *((module, "PosixPath") for module in ("pathlib", "pathlib._local")),
    ("datetime", "timedelta"),
    ("functools", "partial"),
    ("torch", "device"),
    ("torch", "Size"),
}


def pack(value: Any, shared: Sequence[Any] = ()) -> str:
    """Return a value as text. Objects in ``shared`` are not copied: the next process has its own."""
    numbers, file = {_identity(each): number for number, each in reversed(list(enumerate(shared)))}, io.BytesIO()
    tensors: dict[int, tuple[int, Any]] = {}
    numpy = sys.modules.get("numpy")

    class PositionPickler(pickle.Pickler):
        def persistent_id(self, obj: Any) -> Any:
            kind = type(obj)
            if (number := numbers.get(_identity(obj))) is not None:
                return number
            if kind is torch.Tensor:
                number, _ = tensors.setdefault(id(obj), (len(tensors), obj))
                data = as_bytes(obj.detach().cpu().contiguous())
                return "tensor", number, obj.dtype, tuple(obj.shape), obj.device.type, data
            if kind is torch.dtype:
                return "dtype", str(obj).removeprefix("torch.")
            is_array = numpy is not None and (kind is numpy.ndarray or issubclass(kind, numpy.generic))
            if is_array and obj.dtype.kind in "biufc":
                return "array", obj.dtype.str, obj.shape, kind.__name__ != "ndarray", obj.tobytes()
            return None

    PositionPickler(file).dump(value)
    return base64.b64encode(zlib.compress(file.getvalue(), 1)).decode()


def unpack(text: str, shared: Sequence[Any] = (), *, is_plain: bool) -> Any:
    """Return the value that ``pack`` got. Raises UnpicklingError if it should be plain and is not."""
    tensors: dict[int, torch.Tensor] = {}

    class PositionUnpickler(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            if is_plain and (module, name) not in _HARMLESS:
                raise pickle.UnpicklingError(f"it has a {module}.{name}, which needs workers.resume: framework")
            return super().find_class(module, name)

        def persistent_load(self, pid: Any) -> Any:
            match pid:
                case ("tensor", number, dtype, shape, device, data):
                    flat = torch.frombuffer(bytearray(data), dtype=dtype) if data else torch.empty(0, dtype=dtype)
                    return tensors.setdefault(number, flat.reshape(shape).to(device, copy=True))
                case ("dtype", name) if isinstance(vars(torch).get(name), torch.dtype):
                    return vars(torch)[name]
                case ("array", dtype, shape, is_scalar, data):
                    import numpy

                    array = numpy.frombuffer(data, dtype).reshape(shape).copy()
                    return array[()] if is_scalar else array
            return shared[pid]

    return PositionUnpickler(io.BytesIO(zlib.decompress(base64.b64decode(text)))).load()


def _identity(thing: Any) -> Any:
    """A bound method is a new object each time that it is read."""
    return (id(thing.__self__), id(thing.__func__)) if type(thing) is types.MethodType else id(thing)


class History:
    """Packs a list that grows with the run, such as a framework's log: each entry once, however often it is noted."""

    def __init__(self) -> None:
        self.parts: list[str] = []
        self._copies: list[Any] = []

    def update(self, entries: list[Any]) -> list[str]:
        """Return the packed parts of the whole list."""
        if entries[: len(self._copies)] != self._copies:  # the program has changed older entries
            self.parts, self._copies = [], []
        if new := entries[len(self._copies) :]:
            self._add(pack(new), new)
        return list(self.parts)

    def load(self, parts: list[str], *, is_plain: bool) -> list[Any]:
        """Return the entries in these parts, and continue after them."""
        entries: list[Any] = []
        self.parts, self._copies = [], []
        for part in parts:
            new = unpack(part, is_plain=is_plain)
            self._add(part, new)
            entries += new
        return entries

    def _add(self, part: str, entries: list[Any]) -> None:
        self.parts.append(part)
        self._copies += [dict(entry) if type(entry) is dict else entry for entry in entries]
