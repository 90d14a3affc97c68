"""Log the plain values that the program reads from tensors, and answer from the log during fast-forward."""

from __future__ import annotations

import contextlib
import ctypes
import sys
import threading
from typing import Any

import torch
from torch.compiler import is_compiling

from lmres.adapters.resume.interfaces import LogEngine
from lmres.adapters.resume.patches.wrap import layer, reads, shield
from lmres.adapters.resume.variables.bytecode import site_of

VALUES = ("item", "__float__", "__int__", "__index__")
"""These return the only element of a tensor."""
METHODS = ("__bool__", "__complex__", "equal", "allclose", "is_nonzero")
FUNCTIONS = ("equal", "allclose", "is_nonzero")
MAX_LIST = 4096
MAX_ARRAY = 64
_C_TYPES: dict[Any, Any] = {torch.float32: ctypes.c_float, torch.float64: ctypes.c_double}


def install(engine: LogEngine) -> None:
    for name in METHODS:
        reads(engine, torch.Tensor, name)
    for name in VALUES:
        reads(engine, torch.Tensor, name, on_answer=_write_back)
    for name in FUNCTIONS:
        reads(engine, torch, name)
    reads(engine, torch.amp.GradScaler, "get_scale")
    shield(engine, torch.Tensor, "__repr__")
    _lists(engine)
    _arrays(engine)


def _write_back(tensor: Any, value: Any) -> None:
    """Write a value from the log into its tensor, because the program may keep the tensor too (a memory of actions).
    Only a tensor with memory of its own is changed: any other may be a part of a data set, and of another row."""
    if type(tensor) is not torch.Tensor or not owns_memory(tensor):
        return
    # Operators would take a tenth of a skipped step. But a leaf needs them: its version shows that it was changed.
    kind = None if tensor.is_leaf or tensor.ndim or not tensor.is_cpu else _C_TYPES.get(tensor.dtype)
    if kind is not None and (at := tensor.data_ptr()):
        kind.from_address(at).value = value
    else:
        tensor.detach().fill_(value)


def owns_memory(tensor: Any) -> bool:
    """Return whether no other tensor can have a part of this one's memory that it does not have."""
    return bool(tensor.untyped_storage().nbytes() == tensor.nbytes)


def _lists(engine: LogEngine) -> None:
    """Log ``tolist()`` only for tensors of at most ``MAX_LIST`` elements, since larger ones are data."""
    original = torch.Tensor.tolist

    def tolist(self: Any) -> Any:
        if is_compiling() or not engine.logging or not engine.outside() or self.numel() > MAX_LIST:
            return original(self)
        if type(self).__name__ == "FakeTensor":  # a compiler reads it, not the program
            return original(self)
        return engine.read(original, (self,), site_of(sys._getframe(1)))

    torch.Tensor.tolist = layer(original, tolist)


def _arrays(engine: LogEngine) -> None:
    """Log ``numpy()`` of small arrays. During fast-forward the logged values are written into the array, or into a copy
    if its memory may belong to a data set."""
    original = torch.Tensor.numpy
    main = threading.get_ident()

    def numpy(self: Any, *args: Any, **kwargs: Any) -> Any:
        array = original(self, *args, **kwargs)
        if is_compiling() or engine.inside or not engine.logging or threading.get_ident() != main:
            return array
        if array.dtype.kind not in "biuf" or (array.size > MAX_ARRAY and not engine.has_room(array.nbytes)):
            return array
        elements = array.tolist if array.size <= MAX_ARRAY else array.tobytes
        logged = engine.read(elements, (), site_of(sys._getframe(1)))
        if engine.skipping:
            array = array if owns_memory(self) else array.copy()
            with contextlib.suppress(TypeError, ValueError):  # another replica may have read an array of another shape
                array[...] = type(array)(array.shape, array.dtype, logged) if isinstance(logged, bytes) else logged
        return array

    torch.Tensor.numpy = layer(original, numpy)
