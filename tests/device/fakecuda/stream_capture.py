"""CUDA's stream capture: which streams record instead of running, and which calls are illegal meanwhile.

1. A capture begins on one stream. Another stream joins it by waiting for an event that was recorded in it. All work of
   such a stream must be joined back into the first stream before the capture ends.
2. A capturing stream cannot wait for work outside its capture, and the default stream cannot join one.
3. No thread may query or synchronize a capturing stream, a captured event, or the whole device.
4. *Unsafe calls* are all other queries and synchronizations, and the calls that allocate, free or register memory. The
   mode ``global`` forbids them in all threads, ``thread_local`` in the thread that began the capture, and ``relaxed``
   in none.
5. An illegal call fails and invalidates the capture. Each later launch in the capture fails too, and so does its end.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import TYPE_CHECKING, NoReturn

from . import context

if TYPE_CHECKING:
    from .streams import Stream

MODES = ("global", "thread_local", "relaxed")
Progress = dict[int, int]
"""A position in a capture. By the id of each stream: how many of its kernels precede that position."""

active: list[Capture] = []


class Capture:
    """The kernels between the beginning and the end of a capture, in the order of their launches.

    ``before_replay`` and ``after_replay`` have the host's work around each replay, by its owner. These functions get
    the stream of the replay.
    """

    def __init__(self, origin: Stream, mode: str, pool: tuple[int, int]) -> None:
        self.origin, self.mode, self.pool = origin, mode, pool
        self.thread = threading.get_ident()
        self.is_valid = True
        self.kernels: list[Callable[[], object]] = []
        self.before_replay: dict[Hashable, Callable[[Stream], None]] = {}
        self.after_replay: dict[Hashable, Callable[[Stream], None]] = {}
        self._marks: list[CapturedMark] = []  # events of C++ refer to them weakly
        self._progress: dict[Stream, Progress] = {origin: {}}
        origin.capture = self
        active.append(self)

    def add(self, stream: Stream, kernel: Callable[[], object]) -> None:
        self._check_valid()
        self.kernels.append(kernel)
        progress = self._progress[stream]
        progress[stream.stream_id] = progress.get(stream.stream_id, 0) + 1

    def mark(self, stream: Stream) -> CapturedMark:
        self._check_valid()
        mark = CapturedMark(self, dict(self._progress[stream]))
        self._marks.append(mark)
        return mark

    def join(self, stream: Stream, position: Progress) -> None:
        """Let the later kernels of a stream depend on a position in this capture."""
        self._check_valid()
        if not stream.stream_id:
            self.refuse(context.CAPTURE_IMPLICIT)
        if stream.capture not in (None, self):
            stream.capture.is_valid = False
            self.refuse(context.CAPTURE_MERGE)
        stream.capture = self
        progress = self._progress.setdefault(stream, {})
        for stream_id, count in position.items():
            progress[stream_id] = max(count, progress.get(stream_id, 0))

    def end(self) -> None:
        """Return all streams to normal operation. Raises if the capture has not produced a graph."""
        active.remove(self)
        for stream in self._progress:
            stream.capture = None
        if self.mode != "relaxed" and self.thread != threading.get_ident():
            self.refuse(context.CAPTURE_WRONG_THREAD)
        self._check_valid()
        joined = self._progress[self.origin]
        for stream, progress in self._progress.items():
            if progress.get(stream.stream_id, 0) > joined.get(stream.stream_id, 0):
                self.refuse(context.CAPTURE_UNJOINED)

    def refuse(self, code: int) -> NoReturn:
        """Fail an illegal call."""
        self.is_valid = False
        raise context.error(code)

    def _check_valid(self) -> None:
        context.enter()
        if not self.is_valid:
            raise context.error(context.CAPTURE_INVALIDATED)


@dataclass(eq=False)
class CapturedMark:
    """The recording of an event in a capture. It only orders captured kernels, and no replay completes it."""

    capture: Capture
    position: Progress

    def add_waiter(self, stream: Stream) -> None:
        self._check_active()
        self.capture.join(stream, self.position)

    def refuse_query(self) -> NoReturn:
        self._check_active()
        self.capture.refuse(context.CAPTURED_EVENT)

    def _check_active(self) -> None:
        if self.capture not in active:
            raise context.error(context.INVALID_VALUE)


def admits_unsafe_call() -> bool:
    """Return whether this thread may make an unsafe call now. Invalidates each capture that forbids the call."""
    thread = threading.get_ident()
    return _invalidate(lambda each: each.mode == "global" or (each.mode == "thread_local" and each.thread == thread))


def check_unsafe_call() -> None:
    if active and not admits_unsafe_call():
        raise context.error(context.CAPTURE_UNSUPPORTED)


def check_device_synchronization() -> None:
    if not _invalidate(lambda each: True):
        raise context.error(context.CAPTURE_UNSUPPORTED)


def _invalidate(is_affected: Callable[[Capture], bool]) -> bool:
    """Return True if no capture is affected."""
    affected = [each for each in list(active) if is_affected(each)]
    for each in affected:
        each.is_valid = False
    return not affected
