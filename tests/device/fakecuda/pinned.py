"""Pinned host memory: torch's caching allocator of it, and ``cudaHostRegister``.

A freed block is reused for the same power of two, and keeps its bytes. A queued copy holds its host tensor, so a block
is not reused before its copies have ended, as in torch. A new block is full of NaN.
"""

from __future__ import annotations

import ctypes
import math
import os
import threading
from collections import defaultdict

import torch

from . import context, stream_capture, streams, tables
from .counters import call, registrations, stats

REGISTRABLE = float(os.environ.get("FAKECUDA_REGISTRABLE", math.inf))
"""More bytes than these cannot be registered at one time."""
MOST_BYTES = 2 << 30
"""The most that one call can register, as with some Linux kernels."""

_libc = ctypes.CDLL(None)
_lock = threading.RLock()
_registered: dict[int, int] = {}
_allocated: dict[int, int] = {}
"""Both: sizes by address."""
_library = torch.library.Library("aten", "IMPL")


class _HostBlock:
    """torch frees it by posting its semaphore. That needs no Python, so it works also while the interpreter ends."""

    def __init__(self, size: int) -> None:
        self.address = _never_freed(size)
        ctypes.memset(self.address, 255, size)
        self.semaphore = ctypes.c_void_p(_never_freed(64))
        _libc.sem_init(self.semaphore, 0, 0)

    def take(self) -> bool:
        return _libc.sem_trywait(self.semaphore) == 0


_blocks: defaultdict[int, list[_HostBlock]] = defaultdict(list)


def _never_freed(size: int) -> int:
    _libc.aligned_alloc.restype = ctypes.c_void_p
    return _libc.aligned_alloc(ctypes.c_size_t(64), ctypes.c_size_t(size))


def _allocate(nbytes: int) -> tuple[int, int, int]:
    """Return the address, the C function that frees it, and the argument of that function."""
    context.open_driver()
    size = max(64, 1 << (nbytes - 1).bit_length())
    with _lock:
        block = next((each for each in _blocks[size] if each.take()), None)
        if block is None:
            if not (streams.current_stream().is_capturing() or stream_capture.admits_unsafe_call()):
                context.failed(context.CAPTURE_UNSUPPORTED)  # no exception can pass from here into C++
            block = _HostBlock(size)
            _blocks[size].append(block)
            _allocated[block.address] = size
            stats["pinned_allocations"] += 1
    return block.address, ctypes.cast(_libc.sem_post, ctypes.c_void_p).value, block.semaphore.value


def pinned_bytes(address: int) -> int:
    """Return how many bytes are pinned in one piece from this address on."""
    with _lock:
        ranges = [*_registered.items(), *_allocated.items()]
    return next((start + size - address for start, size in ranges if start <= address < start + size), 0)


def register(address: int, size: int, flags: int) -> int:
    context.enter()
    if not stream_capture.admits_unsafe_call():
        return context.failed(context.CAPTURE_UNSUPPORTED)
    if not address or not 0 < size <= MOST_BYTES:
        return context.failed(context.INVALID_VALUE)
    with _lock:
        if any(start < address + size and address < start + n for start, n in (_registered | _allocated).items()):
            return context.failed(context.ALREADY_REGISTERED)
        if sum(_registered.values()) + size > REGISTRABLE:
            return context.failed(context.NO_MEMORY)
        _registered[address] = size
    stats["registered"] += 1
    registrations[call("cudaHostRegister")] += 1
    return 0


def unregister(address: int) -> int:
    """Waits for the device, because a copy may still use the memory."""
    if context.sticky:
        return context.sticky
    if not stream_capture.admits_unsafe_call():
        return context.failed(context.CAPTURE_UNSUPPORTED)
    if address not in _registered:
        return context.failed(context.NOT_REGISTERED)
    streams.wait_for_queues("cudaHostUnregister")
    with _lock:
        del _registered[address]
    stats["unregistered"] += 1
    return 0


def _is_pinned(tensor: torch.Tensor, device: torch.device | None = None) -> bool:
    return pinned_bytes(tensor.untyped_storage().data_ptr()) > 0


def install() -> None:
    tables.set_pinned_allocator(_allocate)
    _library.impl("is_pinned", _is_pinned, "CPU")
