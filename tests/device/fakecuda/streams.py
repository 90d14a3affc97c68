"""Streams and events. A stream is a thread that runs functions in order, later than the host has launched them.

With ``CUDA_DEVICE_MAX_CONNECTIONS=1`` all streams share one work queue for kernels, and one for each direction of
copies. Operations begin in the order of their queue. So one that waits for its stream holds up all behind it, while
those that have begun overlap. Events take no place in a queue.
"""

from __future__ import annotations

import atexit
import contextlib
import itertools
import os
import sys
import threading
import time
import warnings
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

import torch

from . import context, seeds, stream_capture, timing
from .counters import count_sync
from .stream_capture import Capture, CapturedMark

LAG_S = float(os.environ.get("FAKECUDA_LAG_S", "0"))
"""Each kernel and copy on a side stream starts this late."""
DEPTH = int(os.environ.get("FAKECUDA_DEPTH", "1024"))
"""The length of a launch queue. The host blocks when it is full."""
HAS_ONE_CONNECTION = os.environ.get("CUDA_DEVICE_MAX_CONNECTIONS") == "1"
_EXIT_S = 1.0
_CUDA = 1

sync_debug_mode = 0
by_id: dict[int, Stream] = {}
_used: list[Stream] = []
_local = threading.local()
_ids = itertools.count()
_order = threading.RLock()
_last_begun: dict[str, threading.Event] = {}
"""For each work queue: set when its newest operation has begun."""


class Stream(torch.Stream):
    """``launched`` and ``completed`` count its operations. ``lag_s`` may be changed at any time. While ``capture`` is
    set, launches go there and nothing is queued."""

    __module__ = "torch.cuda.streams"  # a snapshot must treat it as torch's own, and not as an unknown library's

    def __new__(cls, *_: Any, stream_id: int | None = None, **__: Any) -> Stream:
        if stream_id is not None:
            return by_id[stream_id]
        return super().__new__(cls, stream_id=next(_ids), device_index=0, device_type=_CUDA)

    def __init__(self, device: Any = None, priority: int = 0, lag_s: float = LAG_S, **existing: int) -> None:
        if existing:
            return
        self.cuda_stream = self.stream_id
        if self.stream_id:  # the default stream exists before CUDA is initialized
            context.enter()
        self.priority, self.lag_s = priority, lag_s
        self.launched = self.completed = 0
        self._queue: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._room: SimpleQueue[None] = SimpleQueue()  # one item for each free place in the queue
        self._launching = threading.RLock()
        self._outer: list[Stream] = []
        self._awaited: threading.Event | None = None
        self.schedule: timing.Schedule | None = None
        self.capture: Capture | None = None
        by_id[self.stream_id] = self

    def launch(self, kernel: Callable[[], object], work_queue: str = "kernels") -> None:
        """Queue a function. If it raises, the device has a sticky error."""
        if self.capture is not None:
            self.capture.add(self, kernel)
            return

        def run() -> None:
            if self.lag_s:
                time.sleep(self.lag_s)
            if not context.sticky:
                kernel()

        if not HAS_ONE_CONNECTION:
            self.enqueue(run)
            return
        with _order:
            before, begun = _last_begun.get(work_queue), threading.Event()
            if before is not None and not before.is_set():
                self.wait_for(before)
            self.enqueue(lambda: (begun.set(), run()))
            _last_begun[work_queue] = begun

    def enqueue(self, operation: Callable[[], object]) -> None:
        """Queue a function that has no lag, and that runs also after a sticky error."""
        context.enter()
        with self._launching:
            if not self.launched:
                self._start()
            self._room.get()
            self.launched += 1
            if self.schedule is not None:
                self.schedule.note_launch(self.launched)
            self._queue.put(operation)

    def wait_for(self, flag: threading.Event) -> None:
        """Let later operations wait until the flag is set."""

        def wait() -> None:
            _local.running._awaited = flag  # a graph may be replayed on any stream
            flag.wait()

        if self.capture is None:
            self.enqueue(wait)
        else:
            self.capture.add(self, wait)

    @property
    def is_at_rest(self) -> bool:
        """Return whether it has nothing to do, or waits."""
        return self.completed == self.launched or not (self._awaited is None or self._awaited.is_set())

    def _start(self) -> None:
        for _ in range(DEPTH):
            self._room.put(None)
        if seeds.is_set():
            self.schedule = timing.Schedule(self.stream_id)
        _used.append(self)
        threading.Thread(target=self._run, name=f"{timing.STREAM_THREAD}-{self.stream_id}", daemon=True).start()

    def _run(self) -> None:
        _local.running = self
        with torch.no_grad(), torch._C._AutoDispatchBelowADInplaceOrView():
            while True:
                try:
                    self._run_next()
                except Exception as error:  # such as an index out of range; CUDA prints the assertion too
                    sys.stderr.write(f"fakecuda: a kernel has failed: {error!r}\n")
                    context.break_device(context.ASSERT)
                self.completed += 1
                self._room.put(None)

    def _run_next(self) -> None:
        operation = self._queue.get()
        if self.schedule is not None:
            self.schedule.wait_for_start(self.completed + 1)
        operation()

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        event.wait(self)

    def wait_stream(self, other: Stream) -> None:
        self.wait_event(_chosen(other).record_event())

    def query(self) -> bool:
        if self.capture is not None:
            self.capture.refuse(context.CAPTURE_UNSUPPORTED)
        stream_capture.check_unsafe_call()
        return self._is_idle()

    def _is_idle(self) -> bool:
        context.enter()
        return self.completed == self.launched

    def synchronize(self, what: str = "Stream.synchronize") -> None:
        """Only this kind of wait is seen by ``torch.cuda.set_sync_debug_mode``, as in torch."""
        if sync_debug_mode == 2:
            raise RuntimeError("called a synchronizing CUDA operation")
        if sync_debug_mode == 1:
            warnings.warn("called a synchronizing CUDA operation", stacklevel=2)
        self.wait_on_host(what)

    def wait_on_host(self, what: str = "Stream.synchronize") -> None:
        count_sync(what, waits=not self.query())
        self.drain()

    def drain(self) -> None:
        """Wait for all that was launched. This is not counted: it is for the simulator's own needs."""
        if not self._is_idle():
            # Block in this frame. Hang detection would take a deeper one, which CUDA does not have, for rare work.
            mark = Mark(self)
            mark.release()
            threading.Event.wait(mark)
        context.enter()

    def is_capturing(self) -> bool:
        return self.capture is not None

    def __enter__(self) -> Stream:
        self._outer.append(current_stream())
        set_stream(self)
        return self

    def __exit__(self, *_: object) -> None:
        set_stream(self._outer.pop())


class Mark(threading.Event):
    """One recording of an event. It is set when its stream has reached it."""

    def __init__(self, stream: Stream) -> None:
        super().__init__()
        self.reached_s = 0.0
        stream.enqueue(self.reach)
        self._schedule = stream.schedule
        self._number = stream.launched

    def wait(self, timeout: float | None = None) -> bool:
        self.release()
        return super().wait(timeout)

    def release(self) -> None:
        """Call this before waiting. With seeded timing, the operations before this mark are no longer held back."""
        if self._schedule is not None and not self.is_set():
            if timing.is_background_thread():
                super().wait(timing.BACKGROUND_WAIT_S)
            self._schedule.release(self._number)

    def reach(self) -> None:
        self.reached_s = time.perf_counter()
        self.set()


class Event:
    """An event that was never recorded counts as complete. A wait is for the newest recording before the wait."""

    def __init__(
        self, enable_timing: bool = False, blocking: bool = False, interprocess: bool = False, external: bool = False
    ) -> None:
        self.enable_timing, self._is_external = enable_timing, external
        self.mark: Mark | CapturedMark | None = None

    @property
    def device(self) -> torch.device | None:
        return None if self.mark is None else context.DEVICE

    def record(self, stream: Stream | None = None) -> None:
        stream = _chosen(stream)
        self._check_internal(stream)
        self.mark = Mark(stream) if stream.capture is None else stream.capture.mark(stream)

    def wait(self, stream: Stream | None = None) -> None:
        if self.mark is None:
            return
        stream = _chosen(stream)
        self._check_internal(stream)
        if isinstance(self.mark, CapturedMark):
            self.mark.add_waiter(stream)
        elif stream.capture is not None:
            stream.capture.refuse(context.CAPTURE_ISOLATION)
        else:
            stream.wait_for(self.mark)

    def _check_internal(self, stream: Stream) -> None:
        if self._is_external and stream.capture is not None:
            raise NotImplementedError("the simulated device cannot capture an event with external=True")

    def query(self) -> bool:
        if self.mark is None:
            return True
        if isinstance(self.mark, CapturedMark):
            self.mark.refuse_query()
        stream_capture.check_unsafe_call()
        is_reached = self.mark.is_set()
        context.enter()  # after the look: a failed kernel before the mark must not pass for a completed one
        return is_reached

    def synchronize(self) -> None:
        if self.mark is not None:
            count_sync("Event.synchronize", waits=not self.query())
            self.mark.wait()
            context.enter()

    def elapsed_time(self, end_event: Event) -> float:
        """Return milliseconds."""
        if not (self.enable_timing and end_event.enable_timing):
            raise ValueError("Both events must be created with argument 'enable_timing=True'.")
        if self.mark is None or end_event.mark is None:
            raise ValueError("Both events must be recorded before calculating elapsed time.")
        if not (self.query() and end_event.query()):
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return (end_event.mark.reached_s - self.mark.reached_s) * 1000


default = Stream(lag_s=0)


def current_stream(device: Any = None) -> Stream:
    return getattr(_local, "stream", default)


def set_stream(chosen: Stream | None) -> None:
    _local.stream = _chosen(chosen)


def _chosen(stream: torch.Stream | None) -> Stream:
    return current_stream() if stream is None else by_id[stream.stream_id]


class StreamContext:
    """Not a generator: ``torch.cuda.graph`` may enter it again, and never leaves it after a failed capture."""

    def __init__(self, chosen: Stream | None) -> None:
        self._chosen, self._before = chosen, default

    def __enter__(self) -> None:
        self._before = current_stream()
        set_stream(self._chosen)

    def __exit__(self, *_: object) -> None:
        set_stream(self._before)


def stream(chosen: Stream | None) -> StreamContext:
    return StreamContext(chosen)


def launch(kernel: Callable[[], object]) -> None:
    """Queue a function on the current stream."""
    current_stream().launch(kernel)


def synchronize(what: str = "torch.cuda.synchronize") -> None:
    """Wait for all streams. This is illegal during any capture."""
    stream_capture.check_device_synchronization()
    wait_for_queues(what)


def wait_for_queues(what: str) -> None:
    """Wait for the queued operations of all streams, as the runtime does before it releases memory."""
    context.enter()
    count_sync(what, waits=not all(each._is_idle() for each in _used))
    for each in list(_used):
        each.drain()


def settle(timeout_s: float = 60) -> None:
    """Wait until the device has done all that it can do while its gates are closed. This is not counted as a sync."""
    end = time.monotonic() + timeout_s
    while True:
        before = [each.completed for each in _used]
        if all(each.is_at_rest for each in _used) and before == [each.completed for each in _used]:
            return
        if time.monotonic() > end:
            raise TimeoutError(f"waited {timeout_s:g} s for the kernels of the device to end")
        time.sleep(0.002)


@atexit.register
def _before_exit() -> None:
    """Let queued kernels end: a thread that is inside torch when the interpreter ends aborts the process."""
    before = None
    while not context.is_bad_fork and before != (before := [each.completed for each in _used]):
        with contextlib.suppress(TimeoutError):  # a collective may hang for ever, but a busy machine makes progress
            settle(_EXIT_S)
