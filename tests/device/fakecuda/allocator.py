"""The caching allocator of device memory, with the rules of torch's own.

1. A block belongs to the stream on which it was allocated. When the host frees it, that stream may reuse it at once,
   although kernels that use it may still be queued. That is safe on this stream, and on no other.
2. After ``record_stream``, a freed block is not reused until the other stream has done what it had queued by then.
3. When the memory is full, the allocator waits for the device, releases its cache, and tries again.
4. A capturing stream allocates from the private pool of its graph. Only captures with that pool reuse its blocks, and
   they stay reserved until the last graph of the pool is gone.
5. During a capture, the cache is not released, and the blocks of rule 2 are not reused.

Blocks are not split or merged: a block is reused for the same size, rounded to 512 bytes. A new block is full of NaN,
and a reused one keeps its bytes. The addresses of blocks are not mapped, so the host crashes if it reads them.
"""

from __future__ import annotations

import os
import threading
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

import torch

from . import context, stream_capture, streams
from .counters import stats
from .streams import Stream

ROUND = 512
FIRST_ADDRESS = 1 << 56
DEFAULT_BYTES = 80 << 30
PoolId = tuple[int, int]


@dataclass(eq=False)
class Block:
    """``memory``: its bytes on the host. ``users``: the streams from ``record_stream``. ``pool``: its private
    pool, if it has one."""

    address: int
    size: int
    stream: Stream
    memory: torch.Tensor
    pool: PoolId | None
    requested: int = 0
    users: set[Stream] = field(default_factory=set)
    typed: dict[torch.dtype, torch.Tensor] = field(default_factory=dict)


class Allocator:
    """``allocated`` and ``reserved`` are bytes, as in ``torch.cuda.memory_stats``."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.allocated = self.reserved = self.peak_allocated = self.peak_reserved = self.retries = self.refusals = 0
        self.blocks: WeakValueDictionary[int, Block] = WeakValueDictionary()  # by address
        self._free: defaultdict[tuple[PoolId | None, Stream, int], list[Block]] = defaultdict(list)
        self._graphs: Counter[PoolId | None] = Counter()  # how many use each private pool
        self._in_use_elsewhere: deque[tuple[Block, list[tuple[Stream, int]]]] = deque()
        self.before_allocating = lambda: None
        self._address = FIRST_ADDRESS
        self._lock = threading.RLock()  # the garbage collector may free a block during an allocation

    def allocate(self, nbytes: int) -> Block:
        context.enter()
        self.before_allocating()
        size, stream = -(-nbytes // ROUND) * ROUND, streams.current_stream()
        block = self._take(stream, size, nbytes)
        if block is None:
            self.retries += 1
            self.empty_cache()
            block = self._take(stream, size, nbytes)
        if block is None:
            self.refusals += 1
            raise torch.OutOfMemoryError(
                f"CUDA out of memory. Tried to allocate {_text(size)}. GPU 0 has a total capacity of "
                f"{_text(self.capacity)} of which {_text(max(self.capacity - self.reserved, 0))} is free. Of the "
                f"allocated memory {_text(self.allocated)} is allocated by PyTorch, and "
                f"{_text(self.reserved - self.allocated)} is reserved by PyTorch but unallocated."
            )
        return block

    def _take(self, stream: Stream, size: int, nbytes: int) -> Block | None:
        with self._lock:
            self._collect()
            pool = None if stream.capture is None else stream.capture.pool
            if free := self._free[pool, stream, size]:
                block = free.pop()
            elif self.reserved + size <= self.capacity:
                if pool is None:  # torch exempts only the cudaMalloc of a capturing stream
                    stream_capture.check_unsafe_call()
                memory = torch.full((size,), 255, dtype=torch.uint8, device="cpu")
                block = Block(self._address, size, stream, memory, pool)
                self.blocks[block.address] = block
                self._address += size
                self.reserved += size
                self.peak_reserved = max(self.peak_reserved, self.reserved)
            else:
                return None
            block.requested = nbytes
            self.allocated += size
            self.peak_allocated = max(self.peak_allocated, self.allocated)
            stats["bytes"] += nbytes
            stats["peak"] = max(stats["peak"], stats["bytes"])
            return block

    def free(self, block: Block) -> None:
        with self._lock:
            self.allocated -= block.size
            stats["bytes"] -= block.requested
            if others := block.users - {block.stream}:
                self._in_use_elsewhere.append((block, [(each, each.launched) for each in others]))
            else:
                self._free[block.pool, block.stream, block.size].append(block)
            block.users.clear()

    def _collect(self) -> None:
        """Return blocks to their pools once the other streams are done with them."""
        if stream_capture.active:
            return
        for _ in range(len(self._in_use_elsewhere)):
            block, uses = entry = self._in_use_elsewhere.popleft()
            if all(each.completed >= launched for each, launched in uses):
                self._free[block.pool, block.stream, block.size].append(block)
            else:
                self._in_use_elsewhere.append(entry)

    def empty_cache(self) -> None:
        if self.reserved == self.allocated or stream_capture.active:
            return
        streams.wait_for_queues("cudaFree")
        with self._lock:
            self._collect()
            for pool, stream, size in list(self._free):
                if not self._graphs[pool]:
                    released = self._free.pop((pool, stream, size))
                    self.reserved -= size * len(released)

    def retain_pool(self, pool: PoolId) -> None:
        """Count one more graph of a private pool. torch refuses a pool that has outlived its graphs."""
        with self._lock:
            if not self._graphs[pool] and any(block.pool == pool for block in list(self.blocks.values())):
                raise RuntimeError("it->second->use_count > 0 INTERNAL ASSERT FAILED")
            self._graphs[pool] += 1

    def release_pool(self, pool: PoolId) -> None:
        with self._lock:
            self._graphs[pool] -= 1

    def reset_peaks(self) -> None:
        self.peak_allocated, self.peak_reserved, stats["peak"] = self.allocated, self.reserved, stats["bytes"]

    def _after_fork(self) -> None:
        self._lock = threading.RLock()  # the child frees tensors too, and another thread may have held the lock


def _text(nbytes: int) -> str:
    for unit, size in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if nbytes > size:
            return f"{nbytes / size:.2f} {unit}"
    return f"{nbytes} bytes"


allocator = Allocator(int(float(os.environ.get("FAKECUDA_MEMORY", DEFAULT_BYTES))))
os.register_at_fork(after_in_child=allocator._after_fork)
