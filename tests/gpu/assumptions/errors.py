"""Which CUDA errors a process can recover from, and how it can tell."""

from collections.abc import Callable

import torch

from lmres.adapters.capture.pinning import MemoryPinner
from tests.gpu.assumptions.streams import register, shared_buffer


def failed_registration_is_recoverable() -> None:
    """The error of a failed ``cudaHostRegister`` can be cleared, so that it does not reach the program's kernels."""
    values = torch.ones(4, device="cuda")
    buffer = shared_buffer()
    assert register(buffer) == 0, "shared memory cannot be registered"
    is_registered = MemoryPinner(values.device)._register_chunk(buffer.data_ptr(), buffer.nbytes)
    assert not is_registered, "the same memory was registered twice"
    assert values.sum().item() == 4


def stream_query_repeats_device_assert() -> None:
    """A crashing worker uses ``Stream.query()`` to find out whether its CUDA context is broken."""
    stream = torch.cuda.current_stream()
    values = torch.ones(4, device="cuda")
    out_of_range = torch.tensor([9], device="cuda")
    _expect_device_assert(lambda: values.gather(0, out_of_range).item())
    _expect_device_assert(stream.query)


def _expect_device_assert(call: Callable[[], object]) -> None:
    try:
        call()
    except RuntimeError as error:
        if "device-side assert" not in str(error):
            raise
    else:
        raise AssertionError(f"{call} has not raised the device-side assert")
