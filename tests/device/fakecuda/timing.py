"""Seeded timing: the host runs many kernels ahead of the device, and the ranks have unequal speeds.

The seed divides the operations of each stream into bursts. A burst starts when the host has launched all of it, so the
host's lead is counted in operations and hardly depends on the load of the machine. An operation starts earlier if the
host or another stream waits for it, or when it has been queued for ``MAX_HOLD_S``.
"""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections import deque
from queue import Empty, SimpleQueue

import torch

from . import seeds

BURST_LENGTHS = (16, 64, 256, 512)
MAX_HOLD_S = 0.1
"""Lets the device make progress while the host sleeps, polls an event, or waits for another rank."""
BACKGROUND_WAIT_S = 0.015
"""A background thread waits this long before it hurries a stream, so that the training thread keeps its lead."""
OPERATION_S = (0.0, 20e-6, 50e-6, 100e-6)
"""The mean durations of an operation. Each of four neighbouring ranks gets another one."""
STREAM_THREAD = "fakecuda-stream"


def operation_s() -> float:
    """Return the mean duration of an operation on this rank."""
    durations = seeds.for_job("speeds").sample(OPERATION_S, len(OPERATION_S))
    return durations[seeds.rank() % len(durations)]


def is_background_thread() -> bool:
    """Return whether the caller is neither the main thread, nor autograd's thread, nor a stream."""
    thread = threading.current_thread()
    if thread is threading.main_thread() or thread.name.startswith(STREAM_THREAD):
        return False
    return torch._C._current_graph_task_id() == -1


class Schedule:
    """Decides when the operations of one stream start. They are numbered from 1."""

    def __init__(self, stream_id: int) -> None:
        self._random: random.Random = seeds.for_process(f"stream {stream_id}")
        self._operation_s = operation_s()
        self._burst_end = 0
        self._released = 0
        self._releases: SimpleQueue[int] = SimpleQueue()
        self._queued: deque[tuple[float, float]] = deque()
        """For each queued operation: the latest time of its start, and its duration."""

    def note_launch(self, number: int) -> None:
        """Called by the host. The first operation of a burst takes the time of all, which saves many short sleeps."""
        duration_s = 0.0
        if number > self._burst_end:
            length = self._random.choice(BURST_LENGTHS)
            duration_s = length * self._operation_s * self._random.uniform(0, 2)
            self._burst_end += length
        self._queued.append((time.monotonic() + MAX_HOLD_S, duration_s))
        if number == self._burst_end:
            self.release(number)

    def release(self, number: int) -> None:
        """Let the operations up to this one start. Thread-safe."""
        self._releases.put(number)

    def wait_for_start(self, number: int) -> None:
        """Called by the stream's thread before each operation."""
        deadline, duration_s = self._queued.popleft()
        with contextlib.suppress(Empty):  # the deadline has passed
            while self._released < number:
                self._released = self._releases.get(timeout=max(deadline - time.monotonic(), 0))
        if duration_s:
            time.sleep(duration_s)
