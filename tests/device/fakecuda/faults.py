"""Faults and loads that a program can plant. The kernels go to the current stream, and the host runs on."""

from __future__ import annotations

import sys
import threading
import time

from . import context, streams
from .allocator import allocator
from .nccl import links

CLOCK_HZ = 1e9
"""For ``torch.cuda._sleep``."""
_slowdown = 1.0


def busy(seconds: float) -> None:
    """Launch a kernel that takes this long on a healthy device, and no processor time."""
    duration_s = seconds * _slowdown
    streams.launch(lambda: time.sleep(duration_s))


def slow_down(factor: float) -> None:
    """Let all later kernels of ``busy`` and ``torch.cuda._sleep`` take ``factor`` times as long."""
    global _slowdown
    _slowdown = factor


def hang() -> threading.Event:
    """Launch a kernel that runs until the returned event is set."""
    gate = threading.Event()
    streams.current_stream().wait_for(gate)
    return gate


def device_assert() -> None:
    """Launch a kernel whose assertion fails. From then on each call raises ``torch.AcceleratorError``."""

    def fail() -> None:
        sys.stderr.write("planted.cu:1: kernel: block: [0,0,0], thread: [0,0,0] Assertion `false` failed.\n")
        context.break_device(context.ASSERT)

    streams.launch(fail)


def cut_link(*, is_reported: bool) -> None:
    """Drop all of this rank's NCCL traffic, once the current stream gets here.

    With ``is_reported``, NCCL has an asynchronous error as soon as this rank sends something.
    """
    streams.launch(lambda: links.cut(is_reported=is_reported))


def limit_memory(nbytes: int) -> None:
    """Set the size of the device's memory."""
    allocator.capacity = nbytes
