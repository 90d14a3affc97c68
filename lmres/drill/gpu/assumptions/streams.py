"""The calls that take a snapshot return while an earlier kernel still runs."""

import mmap

import torch

from lmres.adapters.capture.pinning import CUDA_HOST_REGISTER_PORTABLE
from lmres.adapters.capture.transfer import copy_all
from lmres.drill.gpu.assumptions.verdict import require

LONG_KERNEL_CYCLES = 6_000_000_000
"""Three seconds on a GPU with 2 GHz."""
COPY_BYTES = 4 << 20


def launch_long_kernel() -> torch.cuda.Event:
    """Occupy the current stream, and return an event that completes after that.

    Run each operation under test once before: CUDA loads a kernel at its first launch, which may wait for the device.
    """
    torch.cuda.synchronize()
    torch.cuda._sleep(LONG_KERNEL_CYCLES)
    return torch.cuda.current_stream().record_event()


def event_query_does_not_block() -> None:
    kernel_end = launch_long_kernel()
    require(not kernel_end.query(), "Event.query() has waited for the kernel")
    require(not torch.cuda.current_stream().query(), "Stream.query() has waited for the kernel")


def copy_to_pinned_memory_does_not_block() -> None:
    _check_copy(torch.empty(COPY_BYTES, dtype=torch.uint8, pin_memory=True))


def copy_to_registered_memory_does_not_block() -> None:
    target = shared_buffer()
    require(register(target) == 0, "shared memory cannot be registered")
    _check_copy(target)


def shared_buffer() -> torch.Tensor:
    """Return a tensor in shared memory, like the buffers of a vault."""
    return torch.frombuffer(mmap.mmap(-1, COPY_BYTES), dtype=torch.uint8)


def register(buffer: torch.Tensor) -> int:
    """Pin the buffer, and return CUDA's error code."""
    return int(torch.cuda.cudart().cudaHostRegister(buffer.data_ptr(), buffer.nbytes, CUDA_HOST_REGISTER_PORTABLE))


def _check_copy(target: torch.Tensor) -> None:
    source = torch.zeros(COPY_BYTES, dtype=torch.uint8, device="cuda")
    copy_all([target], [source], non_blocking=True)
    source.fill_(1)
    kernel_end = launch_long_kernel()
    copy_all([target], [source], non_blocking=True)
    copy_end = torch.cuda.current_stream().record_event()
    require(not kernel_end.query(), "the copy has blocked the host until the end of the kernel")
    copy_end.synchronize()
    require(target.all(), "the event has completed before the data arrived")
