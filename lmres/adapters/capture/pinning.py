"""Register a vault's memories as pinned, so that a device can write to them while the host continues.

Registering takes about 0.1 s for each GB and holds a lock of the driver, which the program needs to launch its kernels.
So a thread registers each memory in small pieces, with pauses. A copy that overtakes that thread registers the pieces
that it needs. If a piece cannot be registered, the copies are still correct, but slower.

Unregistering waits for the device, so a memory stays registered until it is no longer used.

Other threads use the first device by default, which would cost each process some hundred megabytes on it. So every call
names its device.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass

import torch
from torch import cuda

from lmres.adapters.capture.transfer import next_pin_boundary
from lmres.system.log_output import write_log_line

CUDA_HOST_REGISTER_PORTABLE = 1
"""``cudaHostRegisterPortable``: the memory is pinned for all devices."""
PAUSE_S = 0.01
MemoryRegion = tuple[int, int]


def region_of(memory: memoryview) -> MemoryRegion:
    """Return address and length of a memory that is not empty."""
    return torch.frombuffer(memory, dtype=torch.uint8).data_ptr(), memory.nbytes


@dataclass(slots=True)
class _PinnedBuffer:
    """The addresses from ``untried`` to ``end`` are still to be registered. ``pieces``: those that are."""

    mapped: memoryview
    next_address: int
    end: int
    chunk_addresses: list[int]


class MemoryPinner:
    """The pinned memories of one process. ``refused``: how many pieces could not be registered."""

    def __init__(self, device: torch.device) -> None:
        self.failed_chunks = 0
        self._device = device
        self._lock = threading.Lock()
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="lmres-pins")
        self._buffers: dict[MemoryRegion, _PinnedBuffer] = {}

    def add(self, buffers: Sequence[memoryview]) -> None:
        """Begin to register the memories that are new, the small ones first."""
        for memory in sorted(filter(len, buffers), key=len):
            region = region_of(memory)
            if region in self._buffers:
                continue
            address, size = region
            buffer = _PinnedBuffer(memory, next_address=address, end=address + size, chunk_addresses=[])
            self._buffers[region] = buffer
            self._executor.submit(self._register, buffer, buffer.end, time.sleep)

    def ensure_pinned(self, views: Sequence[torch.Tensor], pause: Callable[[float], object] = lambda _: None) -> None:
        """Return when the pieces under these views were tried. ``pause`` is called between two of them. Any thread."""
        unfinished = [buffer for buffer in list(self._buffers.values()) if buffer.next_address < buffer.end]
        for buffer in unfinished:
            view_ends = (view.data_ptr() + view.nbytes for view in views)
            needed_end = max((end for end in view_ends if end <= buffer.end), default=0)
            self._register(buffer, needed_end, pause)

    def unpin_except(self, regions: Sequence[MemoryRegion], after: Future[None] | None = None) -> None:
        """Begin to unregister all other memories, so that they can be unmapped. ``after``: the end of a copy that
        still writes to them."""
        if after is not None:
            self._executor.submit(after.result)
        unused = [region for region in self._buffers if region not in regions]
        for region in unused:
            self._executor.submit(self._unregister, self._buffers.pop(region))

    def wait(self) -> None:
        """Wait until everything that was begun is done."""
        self._executor.submit(int).result()

    def _register(self, buffer: _PinnedBuffer, end: int, pause: Callable[[float], object]) -> None:
        while buffer.next_address < end:
            with self._lock:
                start = buffer.next_address
                stop = min(next_pin_boundary(buffer.next_address), buffer.end)
                if start < stop and self._register_chunk(start, stop - start):
                    buffer.chunk_addresses.append(start)
                buffer.next_address = stop
            if stop < end:
                pause(PAUSE_S)

    def _register_chunk(self, address: int, size: int) -> bool:
        try:
            with cuda.device(self._device):
                error_code = int(cuda.cudart().cudaHostRegister(address, size, CUDA_HOST_REGISTER_PORTABLE))
                if not error_code:
                    return True
                self._clear_cuda_error()
                reason = f"CUDA error {error_code}"
        except RuntimeError as error:
            reason = str(error)

        self.failed_chunks += 1
        if self.failed_chunks == 1:
            write_log_line(
                f"lmres: {size} bytes of host memory cannot be pinned ({reason}); snapshots still work, but training"
                " waits for each copy from the GPU"
            )
        return False

    def _unregister(self, buffer: _PinnedBuffer) -> None:
        for address in buffer.chunk_addresses:
            with cuda.device(self._device):
                error_code = int(cuda.cudart().cudaHostUnregister(address))
                if error_code:
                    self._clear_cuda_error()

    def _clear_cuda_error(self) -> None:
        """Clear the error of a failed call, which would otherwise appear at the next kernel that this thread starts."""
        with contextlib.suppress(RuntimeError):
            torch.zeros(1, device=self._device)
