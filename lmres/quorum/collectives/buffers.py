"""Allocate large host buffers cheaply. The page faults of a new buffer take several times as long as filling it."""

import contextlib
import ctypes
import mmap
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence

import torch

from lmres.gemini.madvise import KEEP_ON_FORK, POPULATE_WRITE, WIPE_ON_FORK, advise

_SLICE_BYTES = 4 << 20
"""A multiple of the huge page size. It is small, because prefaulting blocks the allocations of other threads."""
_COST_DECAY = 0.97
"""Lowers the estimated cost of the unused page size with each slice, so that it is eventually measured again."""


def prefault(tensors: Sequence[torch.Tensor], is_cancelled: Callable[[], bool] = lambda: False) -> None:
    """Allocate the pages of contiguous CPU tensors, from the last to the first, without changing their contents.

    Huge pages are usually several times cheaper than small pages. The opposite holds in a virtual machine that returns
    its free huge pages to the host. Each slice therefore gets the page size that was cheaper when last measured.
    """
    cost_s = {"small": 0.0, "huge": 0.0}
    for tensor in reversed(tensors):
        first = tensor.data_ptr() - tensor.data_ptr() % mmap.PAGESIZE
        end = tensor.data_ptr() + tensor.nbytes
        while end > first and not is_cancelled():
            start = max(first, (end - 1) // _SLICE_BYTES * _SLICE_BYTES)
            pages = _view(start, end)
            end = start
            is_whole_slice = len(pages) == _SLICE_BYTES
            cheaper, other = sorted(cost_s, key=cost_s.__getitem__)
            start_s = time.thread_time()
            with contextlib.suppress(OSError):  # each page is then allocated when it is first written
                if is_whole_slice and cheaper == "huge":
                    advise(pages, mmap.MADV_HUGEPAGE)
                advise(pages, POPULATE_WRITE)
            if is_whole_slice:
                cost_s[cheaper] = time.thread_time() - start_s
                cost_s[other] *= _COST_DECAY


@contextlib.contextmanager
def hidden_from_forks(tensors: Sequence[torch.Tensor]) -> Iterator[None]:
    """Keep the pages of unused CPU tensors out of the processes that are forked during the block.

    A DataLoader's workers would otherwise share these pages. Writing to the tensors would then copy them, and the
    workers would keep the old pages allocated.
    """

    def advise_all(advice: int) -> None:
        for tensor in tensors:
            start = tensor.data_ptr() + -tensor.data_ptr() % mmap.PAGESIZE  # only pages that hold nothing else
            end = (tensor.data_ptr() + tensor.nbytes) // mmap.PAGESIZE * mmap.PAGESIZE
            if start < end:
                advise(_view(start, end), advice)

    try:
        with contextlib.suppress(OSError):  # this costs only memory
            advise_all(WIPE_ON_FORK)
        yield
    finally:
        advise_all(KEEP_ON_FORK)


def _view(start: int, end: int) -> memoryview:
    return memoryview((ctypes.c_char * (end - start)).from_address(start))


def allocate_like(tensor: torch.Tensor) -> torch.Tensor:
    """Return an uninitialized, contiguous CPU tensor with the same shape and dtype. A large tensor is prefaulted."""
    with torch.inference_mode(False):
        buffer = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    if buffer.nbytes >= 2 * _SLICE_BYTES:
        prefault([buffer])
    return buffer


def _empty_bytes(size: int) -> torch.Tensor:
    return torch.empty(size, dtype=torch.uint8, device="cpu")


class ReceiveBuffers:
    """Byte buffers that one thread prepares for a transfer, while another thread waits for it or already receives."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_size: defaultdict[int, deque[torch.Tensor]] = defaultdict(deque)
        self._until_used = contextlib.ExitStack()
        self._is_taken = False
        self._is_closed = False

    def prepare(self, sizes: Iterable[int]) -> None:
        """Allocate buffers of these sizes, and prefault them until ``close``.

        A transfer may begin meanwhile. It fills the buffers from the other end, so the threads share the page faults.
        """
        with self._lock:
            if self._is_taken or self._is_closed:
                return
            buffers = [_empty_bytes(size) for size in sizes]
            self._until_used.enter_context(hidden_from_forks(buffers))
            for buffer in buffers:
                self._by_size[buffer.nbytes].append(buffer)
        prefault(buffers, lambda: self._is_closed)

    def take(self, sizes: Iterable[int]) -> list[torch.Tensor]:
        """Return a buffer of each size, prepared if possible. The remaining buffers are freed."""
        with self._lock:
            self._is_taken = True
            self._until_used.close()
            buffers = [self._by_size[size].popleft() if self._by_size[size] else _empty_bytes(size) for size in sizes]
            has_unused = any(self._by_size.values())
        if has_unused:
            self.close()
        return buffers

    def close(self) -> None:
        """Stop prefaulting, and free the buffers that were not taken."""
        with self._lock:
            self._is_closed = True
            self._until_used.close()
            self._by_size.clear()
