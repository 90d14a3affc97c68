"""Pin a vault's buffers with ``cudaHostRegister``, so that a device can write to them asynchronously.

Pinning takes about 0.1 s per GB, and holds a driver lock that the program needs to launch kernels. A background thread
therefore pins each buffer in small chunks, with pauses in between. A copy that gets ahead of this thread pins the
chunks that it needs. If a chunk cannot be pinned, copies are still correct, but slower.

Unpinning synchronizes with the device, so a buffer stays pinned for as long as it is in use.

Every CUDA call selects its device explicitly. Other threads default to device 0, on which each process would then
allocate a few hundred megabytes.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass

import torch
from torch import cuda

from lmres.adapters.capture.executor import SerialExecutor
from lmres.adapters.capture.transfer import next_pin_boundary
from lmres.system.log_output import write_log_line

CUDA_HOST_REGISTER_PORTABLE = 1
"""``cudaHostRegisterPortable``: the memory is pinned for all devices."""
PAUSE_S = 0.01
MemoryRegion = tuple[int, int]


def region_of(memory: memoryview) -> MemoryRegion:
    """Return the address and the length of a non-empty buffer."""
    return torch.frombuffer(memory, dtype=torch.uint8).data_ptr(), memory.nbytes


@dataclass(slots=True)
class _PinnedBuffer:
    """The progress of pinning one buffer.

    Attributes:
        mapped: The buffer. This reference keeps it mapped.
        next_address: The first address for which pinning has not been attempted yet.
        end: The address at which the buffer ends.
        chunk_addresses: The start address of each pinned chunk.
    """

    mapped: memoryview
    next_address: int
    end: int
    chunk_addresses: list[int]


class MemoryPinner:
    """Pins and unpins the snapshot buffers of this process in a background thread.

    Attributes:
        failed_chunks: The number of chunks that could not be pinned.
    """

    def __init__(self, device: torch.device) -> None:
        self.failed_chunks = 0
        self._device = device
        self._lock = threading.Lock()
        self._executor = SerialExecutor("lmres-pins")
        self._buffers: dict[MemoryRegion, _PinnedBuffer] = {}

    def add(self, buffers: Sequence[memoryview]) -> None:
        """Start pinning the buffers that have not been added before, smallest first."""
        for memory in sorted(filter(len, buffers), key=len):
            region = region_of(memory)
            if region in self._buffers:
                continue
            address, size = region
            buffer = _PinnedBuffer(memory, next_address=address, end=address + size, chunk_addresses=[])
            self._buffers[region] = buffer
            self._executor.submit(self._register, buffer, buffer.end, time.sleep)

    def ensure_pinned(self, views: Sequence[torch.Tensor], pause: Callable[[float], object] = lambda _: None) -> None:
        """Block until pinning has been attempted for all memory behind the views. Thread-safe.

        Args:
            views: Tensors that point into the added buffers.
            pause: Called between two chunks, with the number of seconds to wait.
        """
        unfinished = [buffer for buffer in list(self._buffers.values()) if buffer.next_address < buffer.end]
        for buffer in unfinished:
            view_ends = (view.data_ptr() + view.nbytes for view in views)
            needed_end = max((end for end in view_ends if end <= buffer.end), default=0)
            self._register(buffer, needed_end, pause)

    def unpin_except(self, regions: Sequence[MemoryRegion], after: Future[None] | None = None) -> None:
        """Start unpinning the buffers that are no longer needed, so that they can be unmapped.

        Args:
            regions: The buffers that stay pinned.
            after: A future to wait for first, if a copy still writes to the buffers.
        """
        if after is not None:
            self._executor.submit(after.result)
        unused = [region for region in self._buffers if region not in regions]
        for region in unused:
            self._executor.submit(self._unregister, self._buffers.pop(region))

    def wait(self) -> None:
        """Block until all requested pinning and unpinning has completed."""
        self._executor.submit(int).result()

    def _register(self, buffer: _PinnedBuffer, end: int, pause: Callable[[float], object]) -> None:
        """Pin a buffer chunk by chunk, at least up to the address ``end``."""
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
        """Pin one chunk, and return whether that succeeded. Only the first failure is logged."""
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
        """Consume the error of a failed CUDA call, which this thread's next kernel launch would otherwise raise."""
        with contextlib.suppress(RuntimeError):
            torch.ones(1, device=self._device)  # zeros would be a memset, and no kernel
