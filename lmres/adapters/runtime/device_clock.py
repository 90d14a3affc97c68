"""Find out when a GPU reaches given points of the program, without making the host wait.

The host only queues work, and may be many steps ahead of the GPU. A *mark* is a CUDA event on the current stream. CUDA
gives the exact time between two marks. Their time on the host's clock is known only within bounds: a mark is reached
after it was last found pending, and before it is found complete.
"""

import math
import time
from collections import deque
from dataclasses import dataclass
from typing import Generic, TypeVar

import torch

from lmres.adapters.runtime import cuda_graphs

Tag = TypeVar("Tag")


@dataclass(slots=True)
class _Mark(Generic[Tag]):
    """``pending_s`` is the latest host time at which the GPU had not reached the event."""

    tag: Tag
    event: torch.cuda.Event
    pending_s: float


class DeviceClock(Generic[Tag]):
    """The marks that the training thread has put on one GPU.

    CUDA errors are left to the program: they are sticky, so its next call raises them too.

    Attributes:
        host_offset_s: Converts a device time to ``time.monotonic``. It may be wrong by the time between two marks.
    """

    def __init__(self, device: torch.device) -> None:
        self.host_offset_s = -math.inf
        self._device = device
        self._marks: deque[_Mark[Tag]] = deque()
        self._spare_events: list[torch.cuda.Event] = []
        self._reached_event: torch.cuda.Event | None = None
        self._reached_s = 0.0

    def mark(self, tag: Tag) -> None:
        """Put a mark behind the work that is queued on the current stream."""
        if cuda_graphs.is_recording():
            return
        pending_s = time.monotonic()
        try:
            event = self._spare_events.pop() if self._spare_events else torch.cuda.Event(enable_timing=True)
            event.record(torch.cuda.current_stream(self._device))
        except RuntimeError:
            return
        self._marks.append(_Mark(tag, event, pending_s))

    def take_reached(self) -> list[tuple[Tag, float]]:
        """Return the tags of the marks that the GPU has reached since the last call, with their device times."""
        reached: list[tuple[Tag, float]] = []
        try:
            while self._marks and not cuda_graphs.is_recording():
                queried_s = time.monotonic()
                if not self._marks[0].event.query():
                    self._marks[0].pending_s = queried_s
                    break
                mark = self._marks.popleft()
                self._advance_to(mark)
                reached.append((mark.tag, self._reached_s))
        except RuntimeError:
            self._marks.clear()
        return reached

    def _advance_to(self, mark: _Mark[Tag]) -> None:
        if self._reached_event is not None:
            elapsed_ms = float(self._reached_event.elapsed_time(mark.event))
            self._reached_s += max(0.0, elapsed_ms / 1000)  # negative if the program has changed streams
            self._spare_events.append(self._reached_event)
        self._reached_event = mark.event

        earliest_s = mark.pending_s - self._reached_s
        latest_s = time.monotonic() - self._reached_s
        self.host_offset_s = min(max(self.host_offset_s, earliest_s), latest_s)
