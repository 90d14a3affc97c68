"""Work on a GPU beside the program's streams, and copies of its tensors in the host's memory.

A program may use all of its GPU's memory, so what must be kept for a repetition is kept on the host. Nothing here makes
the host wait, except ``HostCopy.values``. For tensors on the CPU all of it is an ordinary copy, or nothing.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import Literal

import torch


@contextlib.contextmanager
def writable(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield the tensor's memory. Autograd does not see what is written there, as in torch's own collectives."""
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        yield tensor if tensor.is_sparse else tensor.data


def overwrite(tensor: torch.Tensor, values: torch.Tensor, *, waits: bool = True) -> None:
    """Copy values into a tensor, which may require a gradient or come from ``inference_mode``. Without ``waits`` a copy
    between a GPU and pinned memory is only enqueued."""
    with writable(tensor) as memory:
        memory.copy_(values, non_blocking=not waits and not tensor.is_sparse)


@functools.cache
def _stream(device: torch.device, use: Literal["copies", "free"]) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)


@contextlib.contextmanager
def aside(device: torch.device) -> Iterator[None]:
    """Use a stream that never waits for the program's streams. Any thread may do that: a new one is on GPU 0."""
    if device.type != "cuda":
        yield
        return
    with torch.cuda.device(device), torch.cuda.stream(_stream(device, "free")):
        yield


@contextlib.contextmanager
def behind(device: torch.device) -> Iterator[torch.cuda.Stream]:
    """Use a stream that continues where the current one is now, and does not hold that one up. Yields the stream."""
    stream = _stream(device, "copies")
    stream.wait_stream(torch.cuda.current_stream(device))
    with torch.cuda.device(device), torch.cuda.stream(stream):
        yield stream


def on_host_like(tensor: torch.Tensor) -> torch.Tensor:
    """Return memory for the values of a tensor. That for a GPU is pinned, and comes from torch's cache."""
    if not tensor.is_cuda or tensor.is_sparse:
        return torch.empty_like(tensor, device="cpu")
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)


class HostCopy:
    """The values that a tensor has at this place of the current stream. ``memory``: where to keep them."""

    def __init__(self, tensor: torch.Tensor, memory: torch.Tensor | None = None) -> None:
        self.memory = on_host_like(tensor) if memory is None else memory
        overwrite(self.memory, tensor, waits=False)
        self._copied = torch.cuda.current_stream(tensor.device).record_event() if tensor.is_cuda else None

    def values(self) -> torch.Tensor:
        """Wait for the copy, and return it."""
        if self._copied is not None and not self._copied.query():
            self._copied.synchronize()
        return self.memory

    def restore(self, tensor: torch.Tensor) -> None:
        """Write the values into a tensor, on the current stream."""
        if self._copied is not None:
            torch.cuda.current_stream(tensor.device).wait_event(self._copied)
        overwrite(tensor, self.memory, waits=False)


def restorer(tensor: torch.Tensor) -> functools.partial[None]:
    """Return a function that gives a tensor its present values again. Until then only a ``DeviceGroup`` may write to
    it: that waits for the copy, and the program's stream does not."""
    with behind(tensor.device) if tensor.is_cuda else contextlib.nullcontext():
        return functools.partial(HostCopy(tensor).restore, tensor)
