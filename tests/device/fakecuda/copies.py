"""Copies, and when they make the host wait.

| | ``non_blocking`` | otherwise |
| --- | --- | --- |
| device to device | returns | returns |
| pinned memory, both ways | returns; the memory is read or written later | waits for the stream |
| pageable memory to the device | returns; the memory was read | waits for the stream |
| device to pageable memory | waits for the stream | waits for the stream |

Between host and device only plain bytes move. Another type or layout needs a temporary tensor on that side.
A CUDA graph can capture only the copies that return at once and do not involve pageable memory.
"""

from __future__ import annotations

import threading

import torch

from . import context, streams
from .counters import stats
from .pinned import pinned_bytes
from .tensors import host


class CopyGate(threading.Event):
    """``reached`` is set when a copy waits for it."""

    def __init__(self, stream: streams.Stream, least_bytes: int) -> None:
        super().__init__()
        self.stream, self.least_bytes, self.reached = stream, least_bytes, threading.Event()


_held: CopyGate | None = None


def hold_copies(*, stream: streams.Stream, least_bytes: int) -> CopyGate:
    """Let this stream's later copies to the host of at least this size last until the returned gate is set."""
    global _held
    _held = CopyGate(stream, least_bytes)
    return _held


def copy_(into: torch.Tensor, source: torch.Tensor, non_blocking: bool = False) -> torch.Tensor:
    if source.shape != into.shape:
        source = source.expand(into.shape)
    if not into.numel():
        return into
    if into.is_cuda and source.is_cuda:
        _launch(into, source)
        return into
    on_device, on_host = (into, source) if into.is_cuda else (source, into)
    is_plain = into.dtype == source.dtype and _have_one_layout(into, source)
    if not is_plain and not (on_device.is_contiguous() and into.dtype == source.dtype):
        torch.empty(into.shape, dtype=on_host.dtype, device=context.DEVICE)  # the temporary: only its size matters
    pinned = pinned_bytes(on_host.data_ptr()) if is_plain or on_host.is_contiguous() else 0
    if 0 < pinned < on_host.nbytes:
        raise context.error(context.INVALID_VALUE)
    if not pinned and streams.current_stream().is_capturing():
        raise RuntimeError(
            "Cannot copy between CPU and CUDA tensors during CUDA graph capture unless the CPU tensor is pinned. "
            "Please use tensor.pin_memory() or allocate the tensor with pin_memory=True."
        )
    if not pinned:
        stats["pageable_bytes"] += on_host.nbytes
    _launch(into, source.clone() if into.is_cuda and not pinned else source)
    if not non_blocking or not (pinned or into.is_cuda):
        streams.current_stream().synchronize("copy to the device" if into.is_cuda else "copy to the host")
    return into


def _launch(into: torch.Tensor, source: torch.Tensor) -> None:
    to, of = _alias(into), _alias(source)
    stream, is_to_host, held = streams.current_stream(), not into.is_cuda, _held

    def copy() -> None:
        if is_to_host and held is not None and held.stream is stream and to.nbytes >= held.least_bytes:
            held.reached.set()
            held.wait()
        to.copy_(of)

    stream.launch(copy, "to the host" if is_to_host else "kernels" if source.is_cuda else "to the device")


def _alias(tensor: torch.Tensor) -> torch.Tensor:
    if not tensor.is_cuda:
        return tensor.detach()
    alias = host(tensor).conj() if tensor.is_conj() else host(tensor)
    return alias._neg_view() if tensor.is_neg() else alias


def _have_one_layout(one: torch.Tensor, other: torch.Tensor) -> bool:
    if one.is_contiguous() and other.is_contiguous():
        return True
    order = sorted(range(one.dim()), key=one.stride, reverse=True)
    return one.permute(order).is_contiguous() and other.permute(order).is_contiguous()
