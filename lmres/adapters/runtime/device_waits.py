"""Separates the time spent waiting for a GPU from the time that lmres itself takes.

In CPU training, a rank waits for slower ranks inside its backward pass. With a GPU the host runs ahead, so the wait
moves to the next call that synchronizes with the device, which may be in lmres. Timeouts must therefore not run while
the device has pending work, and other ranks are only known to have reached a step once the device has finished that
step.
"""

import time

import torch

from lmres.adapters.runtime import cuda_graphs

devices: set[torch.device] = set()
"""The GPUs that the program trains on. Accessing any other GPU would create a CUDA context on it."""


def register_device(device: torch.device) -> None:
    """Record that the program trains on a device. Devices other than GPUs are ignored."""
    if device.type == "cuda":
        devices.add(device)


def has_device() -> bool:
    return bool(devices)


def is_device_busy() -> bool:
    """Return whether this thread's current streams have unfinished work."""
    if cuda_graphs.is_recording():
        return False
    try:
        return not all(torch.cuda.current_stream(device).query() for device in tuple(devices))
    except RuntimeError:  # CUDA errors are sticky, so the program's next call raises this error too
        return False


def has_failed() -> bool:
    """Return whether a device has a sticky error, such as a failed assertion in a kernel."""
    try:
        for device in tuple(devices):
            torch.cuda.current_stream(device).query()
    except RuntimeError:
        return True
    return False


def wait_for_device() -> float:
    """Wait for the work on this thread's current streams, and return the seconds that this took.

    There is no timeout: the agent detects a hang here as it does in the program's own ``loss.item()``.
    """
    start_s = time.monotonic()
    if is_device_busy():
        for device in tuple(devices):
            # Unlike Stream.synchronize, this does not trigger the program's torch.cuda.set_sync_debug_mode.
            torch.cuda.current_stream(device).record_event().synchronize()
    return time.monotonic() - start_s


def wait_for_all_streams() -> None:
    """Wait for all streams of the program's GPUs, including those of prefetchers and overlapped collectives."""
    for device in tuple(devices):
        torch.cuda.synchronize(device)


def is_in_backward() -> bool:
    """Return whether this thread is running a backward pass.

    For GPU tensors, the pass runs in an autograd thread and not in the thread that called ``backward``.
    """
    return bool(torch._C._current_graph_task_id() != -1)
