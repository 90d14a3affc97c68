"""Which CUDA errors a process can recover from, and how it can tell."""

from collections.abc import Callable

import torch

from lmres.adapters.capture.pinning import MemoryPinner
from lmres.drill.gpu.assumptions.streams import register, shared_buffer
from lmres.drill.gpu.assumptions.verdict import AssumptionBroken, require


def failed_registration_is_recoverable() -> None:
    """The error of a failed ``cudaHostRegister`` can be cleared, so that it does not reach the program's kernels."""
    values = torch.ones(4, device="cuda")
    buffer = shared_buffer()
    require(register(buffer) == 0, "shared memory cannot be registered")
    is_registered = MemoryPinner(values.device)._register_chunk(buffer.data_ptr(), buffer.nbytes)
    require(not is_registered, "the same memory was registered twice")
    require(values.sum().item() == 4, "a kernel after the failed pinning has given a wrong sum")


def stream_query_repeats_device_assert() -> None:
    """A crashing worker uses ``Stream.query()`` to find out whether its CUDA context is broken."""
    stream = torch.cuda.current_stream()

    def fail_on_device() -> None:
        torch._assert_async(torch.zeros(1, dtype=torch.bool, device="cuda"))
        stream.synchronize()

    _expect_device_assert(fail_on_device)
    _expect_device_assert(stream.query)


def _expect_device_assert(call: Callable[[], object]) -> None:
    try:
        call()
    except RuntimeError as error:
        if "device-side assert" not in str(error):
            raise
    else:
        raise AssumptionBroken(f"{call.__name__} has not raised the device-side assert")
