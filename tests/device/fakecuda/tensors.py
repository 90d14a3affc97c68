"""Tensors whose device is ``cuda:0``, on blocks of the allocator, and their aliases on the host.

The storage of such a tensor holds a lease of its block. Kernels get aliases, which do not hold the lease. So a tensor
is freed when the host drops it, as with CUDA, whatever is still queued.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Sequence
from functools import cache
from typing import Any

import torch

from . import context, streams
from .allocator import Block, allocator
from .streams import Stream
from .tables import STORAGE_ADDRESS, STORAGE_SIZE

aten = torch.ops.aten
CPU = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
"""Operators that change only sizes and strides have the same kernel on all devices."""
_DL_DEVICE_OFFSET, _DL_CUDA = 8, 2


class Lease:
    def __init__(self, block: Block) -> None:
        self.block, self._free = block, allocator.free

    def __del__(self) -> None:
        self._free(self.block)


def new_storage(nbytes: int) -> torch.UntypedStorage:
    lease = Lease(allocator.allocate(nbytes)) if nbytes else None
    storage = torch._C._construct_storage_from_data_pointer(lease.block.address if lease else 0, context.DEVICE, nbytes)
    storage.lease = lease
    return storage


def resize_storage(storage: torch.UntypedStorage, nbytes: int) -> None:
    """Move the storage to a new block, and free the old one. FSDP frees its parameters in this way."""
    other = new_storage(nbytes)
    if kept := min(nbytes, storage.nbytes()):
        into, source = other.lease.block.memory[:kept], storage.lease.block.memory[:kept]
        streams.launch(lambda: into.copy_(source))
    _swap_memory(storage, other)
    storage.lease, other.lease = other.lease, None


def _swap_memory(storage: torch.UntypedStorage, other: torch.UntypedStorage) -> None:
    """Exchange address and size."""
    for offset in (STORAGE_ADDRESS, STORAGE_SIZE):
        one, two = (ctypes.c_int64.from_address(each._cdata + offset) for each in (storage, other))
        one.value, two.value = two.value, one.value


def allocate(size: Sequence[int], stride: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    context.enter()
    made = aten.as_strided.default.redispatch(CPU, _template(dtype), (0,), (1,))
    return place(made, new_storage(extent(size, stride) * dtype.itemsize), 0, size, stride)


def place(
    tensor: torch.Tensor, storage: torch.UntypedStorage, offset: int, size: Sequence[int], stride: Sequence[int]
) -> torch.Tensor:
    return aten.set_.source_Storage_storage_offset.redispatch(CPU, tensor, storage, offset, size, stride)


def like(value: Any) -> Any:
    return allocate(value.shape, value.stride(), value.dtype) if isinstance(value, torch.Tensor) else value


def extent(size: Sequence[int], stride: Sequence[int]) -> int:
    """Return the number of elements from the first to the last."""
    return 1 + sum((n - 1) * step for n, step in zip(size, stride, strict=True)) if math.prod(size) else 0


@cache
def _template(dtype: torch.dtype) -> torch.Tensor:
    """Return a CUDA tensor to derive others from. The CPU wheel makes one only of a DLPack capsule."""
    prototype = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)
    pointer = prototype(("PyCapsule_GetPointer", ctypes.pythonapi))
    capsule = torch._C._to_dlpack(torch.empty(1, dtype=dtype, device="cpu"))
    ctypes.c_int32.from_address(pointer(capsule, b"dltensor") + _DL_DEVICE_OFFSET).value = _DL_CUDA
    return torch._C._from_dlpack(capsule)


def host(value: Any) -> Any:
    """Return a device tensor as a CPU tensor with the same memory, for use on a stream. Other values stay."""
    if not (isinstance(value, torch.Tensor) and value.is_cuda):
        return torch.device("cpu") if isinstance(value, torch.device) else value
    dtype = value.dtype
    if not value.numel():
        return torch.empty(value.shape, dtype=dtype, device="cpu")
    block = _block(value)
    if block is None:  # its storage was resized to nothing
        context.break_device(context.ILLEGAL_ADDRESS)
        raise context.error(context.ILLEGAL_ADDRESS)
    flat = block.typed.get(dtype)
    if flat is None:
        flat = block.typed[dtype] = block.memory.view(dtype)
    return flat.as_strided(value.shape, value.stride(), value.storage_offset())


def record_stream(tensor: torch.Tensor, stream: Stream) -> None:
    if not tensor.is_cuda:
        raise NotImplementedError("Could not run 'aten::record_stream' with arguments from the 'CPU' backend.")
    if (block := _block(tensor)) is not None:
        block.users.add(streams.by_id[stream.stream_id])


def _block(tensor: torch.Tensor) -> Block | None:
    """By address, because C++ makes storages without a lease for memory that others own."""
    return allocator.blocks.get(tensor.untyped_storage().data_ptr())
