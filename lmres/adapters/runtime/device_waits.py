"""Tell waiting for a GPU from our own work.

On the CPU, a rank waits for slower ranks inside its backward. On a GPU the host runs ahead, and that wait falls into
whichever call next needs the device, which may be ours. So no time limit may run while the device is behind, and
other ranks are known to have reached a step only when the device has finished it.
"""

import time

import torch

from lmres.adapters.runtime import cuda_graphs

_devices: set[torch.device] = set()
"""The GPUs that the program trains on. Touching any other one would create a CUDA context there."""


def register_device(device: torch.device) -> None:
    if device.type == "cuda":
        _devices.add(device)


def has_device() -> bool:
    return bool(_devices)


def is_device_busy() -> bool:
    """Return whether this thread's current streams have unfinished work."""
    if cuda_graphs.is_recording():
        return False
    try:
        return not all(torch.cuda.current_stream(device).query() for device in tuple(_devices))
    except RuntimeError:  # the error is sticky, so the program's next call reports it
        return False


def wait_for_device() -> float:
    """Wait for the work on this thread's current streams, and return the seconds that this took.

    There is no timeout: the agent detects a hang here as it does in the program's own ``loss.item()``.
    """
    start_s = time.monotonic()
    if is_device_busy():
        for device in tuple(_devices):
            # Unlike Stream.synchronize, this does not trigger the program's torch.cuda.set_sync_debug_mode.
            torch.cuda.current_stream(device).record_event().synchronize()
    return time.monotonic() - start_s


def wait_for_all_streams() -> None:
    """Wait also for side streams, such as those of prefetchers and of overlapped collectives."""
    for device in tuple(_devices):
        torch.cuda.synchronize(device)


def is_in_backward() -> bool:
    """Return whether this thread runs a backward. For a GPU that is autograd's own thread, not the caller's."""
    return bool(torch._C._current_graph_task_id() != -1)
