"""Track which collectives the GPU has started and completed. The host only queues them, and runs ahead of the GPU.

A *span* is a pair of CUDA events on the caller's stream, around a call that launches a collective or waits for one. A
background thread polls the spans in the order they were queued, and writes the device's progress to the progress page.
The oldest incomplete span shows what the device is doing. If its first event has completed, the device is waiting for
other ranks. Otherwise all earlier waits are over, and the device is running the program's kernels.

While collectives are not recorded one by one, the only spans are a few marks in each step. The ``RecorderReader`` then
adds what it learns from torch's flight recorder.

Invariants:

1. Events are only recorded and queried, so the host never waits for the device.
2. The timeline creates no stream and retains no ``Work``. A new stream could share a hardware queue with the program's
   streams, and a ``Work`` holds device memory.
3. During CUDA graph capture, events are neither recorded nor queried, because either would invalidate the capture.
4. No lock is held while an event is recorded, because recording blocks when the launch queue is full.
5. After an error, the timeline stops and logs one message. The agent then has no information about this device.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import math
import os
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TypeVar

import torch

from lmres.adapters.detectors.watch.groups import PageMemory, WatchedGroup
from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.link.page import DEVICE, DEVICE_OFFSET, DEVICE_STATE_OFFSET, DEVICE_STATES, QUEUED_SPANS_OFFSET, WORD
from lmres.system.log_output import write_log_line

LAUNCH, WAIT, MARK = range(3)
POLL_S = 0.1
MAX_SPANS = 4096
"""Maximum number of incomplete spans; further spans are dropped. A launch queue holds about a thousand entries."""
STALL_RETENTION_NS = 30_000_000_000
"""How long a stall stays on the page after it ends, because NCCL's watchdog unblocks the device before it aborts."""
_POLLER_TIMEOUT_S = 2.0
"""Maximum time to wait for the polling thread, which may be blocked in the driver."""
_R = TypeVar("_R")
_THREAD_LOCAL = 1  # CU_STREAM_CAPTURE_MODE_THREAD_LOCAL


@dataclass(slots=True, eq=False)
class DeviceSpan:
    """The CUDA events and the timestamps of one call on the device timeline.

    Attributes:
        kind: ``LAUNCH``, ``WAIT`` or ``MARK``. A mark has a single event, which is both its beginning and its end.
        device: The index of the CUDA device.
        group: The process group of the launched collective, if any.
        seq: The collective's sequence number in the group, or 0.
        tag: An arbitrary value for the listeners.
        queued_ns: The host time before the call.
        returned_ns: The host time after the call.
        pending_ns: The latest host time at which the end event was known to be incomplete.
        begin_ns: The device time of the begin event, from an arbitrary origin. Set only if there are listeners.
        end_ns: The device time of the end event, set together with ``begin_ns``.
    """

    kind: int
    device: int
    group: WatchedGroup | None
    seq: int
    tag: object
    queued_ns: int
    returned_ns: int
    pending_ns: int
    stream: torch.cuda.Stream | None = None
    begin: torch.cuda.Event | None = None
    end: torch.cuda.Event | None = None
    is_enqueued: bool = False
    is_cancelled: bool = False
    begin_ns: int = 0
    end_ns: int = 0


class DeviceTimeline:
    """Records a worker's spans, and polls their events in a background thread.

    Args:
        page: The progress page.
        on_started: Called with the group and the sequence number of each collective that the device has started.
    """

    def __init__(self, page: PageMemory, on_started: Callable[[WatchedGroup, int], None]) -> None:
        self.enabled = False
        """Whether spans are recorded. The first collective on a CUDA device enables the timeline."""
        self.waiters: set[int] = set()
        """Ids of the threads whose waits get spans. Other threads wait for host work, such as a checkpoint."""
        self._reader = _SpanReader(page, on_started)
        self.dropped = 0
        """The number of gaps, in which spans are missing."""
        self._page = page
        self._device = 0
        self._spans: deque[DeviceSpan] = deque()
        self._queued = 0
        self._queue_lock = threading.RLock()  # reentrant, because the program's signal handler may launch a collective
        self._poll_lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._stopped = threading.Event()
        self._in_graph = False
        self._recorded_state: str | None = None
        self._has_recorded_progress = False

    def add_listener(self, listener: Callable[[DeviceSpan], None]) -> None:
        """Call ``listener`` from the polling thread with each completed span, in the order of their launch."""
        self._reader.listeners.append(listener)

    # -- the program's threads ----------------------------------------------------------------------------------------

    def launch(self, device: int, group: WatchedGroup, seq: int) -> DeviceSpan | None:
        """Open a span for the launch of a collective. The first call starts the polling thread."""
        self._device = device
        if self._thread is None:
            self._start()
        if not self.enabled:
            self._enqueue(None)  # count the launch, so that the page does not show the device as finished
            return None
        return self.open(LAUNCH, group=group, seq=seq)

    def open(
        self, kind: int, *, group: WatchedGroup | None = None, seq: int = 0, tag: object = None, will_close: bool = True
    ) -> DeviceSpan | None:
        """Begin a span by recording its first event on the current stream.

        Args:
            kind: ``LAUNCH``, ``WAIT`` or ``MARK``. A mark needs no ``close``.
            group: The process group of the launched collective, if any.
            seq: The collective's sequence number in the group, or 0.
            tag: An arbitrary value for the listeners.
            will_close: Whether ``close`` is certain to be called. If not, the span is polled only once it is closed.

        Returns:
            The span, or None if the timeline is disabled or full, a CUDA graph is being captured, or recording failed.
        """
        if not self.enabled or self._in_graph:
            return None
        if len(self._spans) >= MAX_SPANS:
            self.dropped += 1
            return None

        now_ns = time.monotonic_ns()
        span = DeviceSpan(kind, self._device, group, seq, tag, now_ns, now_ns, now_ns)
        try:
            if torch.cuda.is_current_stream_capturing():
                return None
            span.stream = torch.cuda.current_stream(span.device)
            if will_close:
                self._enqueue(span)
            span.begin = self._record_event(span)
            if kind == MARK:
                span.returned_ns = time.monotonic_ns()
                span.end = span.begin
        except BaseException as error:
            self._cancel_span(span, error)
            return None
        return span

    def mark(self, tag: object = None) -> None:
        """Add a ``MARK`` span, like ``open``. This is the short path for the few marks of a quiet step."""
        if not self.enabled or self._in_graph or len(self._spans) >= MAX_SPANS:
            return
        now_ns = time.monotonic_ns()
        span = DeviceSpan(MARK, self._device, None, 0, tag, now_ns, now_ns, now_ns)
        try:
            if torch.cuda.is_current_stream_capturing():
                return
            pool = self._reader.event_pools[span.device]
            event = pool.pop() if pool else torch.cuda.Event(enable_timing=True)
            with self._queue_lock:
                self._queued += 1
                WORD.pack_into(self._page, QUEUED_SPANS_OFFSET, self._queued)
                self._spans.append(span)
            event.record(torch.cuda.current_stream(span.device))
            span.begin = event
            span.end = event
        except BaseException as error:
            self._cancel_span(span, error)

    def close(self, span: DeviceSpan | None) -> None:
        """End a span by recording its second event. Does nothing for None."""
        if span is None or not self.enabled:
            return
        try:
            if not span.is_enqueued:
                self._enqueue(span)
            span.returned_ns = time.monotonic_ns()
            span.end = self._record_event(span)
        except BaseException as error:
            self._cancel_span(span, error)

    def run_in_wait_span(self, function: Callable[..., _R], *args: object, **kwargs: object) -> _R:
        """Record a ``WAIT`` span around a call of ``function``, which makes the current stream wait for collectives."""
        span = self.open(WAIT)
        try:
            return function(*args, **kwargs)
        finally:
            self.close(span)

    def detach(self) -> None:
        """Disable the timeline in a forked child, which has neither the device nor the polling thread."""
        self.enabled = False
        self._stopped = threading.Event()
        self._poll_lock = threading.Lock()

    def stop(self) -> None:
        """Stop and join the polling thread. A thread that is inside torch at interpreter exit aborts the process."""
        self.enabled = False
        self._stopped.set()
        if self._thread is not None and self._thread.is_alive():
            self._thread.join(_POLLER_TIMEOUT_S)

    def _start(self) -> None:
        with self._queue_lock:
            if self._thread is not None:
                return
            self._thread = threading.Thread(target=self._run, name="lmres-device", daemon=True)

        cuda_graphs.before_recording.append(self._on_capture_begin)
        cuda_graphs.after_recording.append(self._on_capture_end)
        atexit.register(self.stop)
        self.enabled = True
        try:
            self._thread.start()
        except RuntimeError as error:  # the process has reached its thread limit
            self._fail(error)

    def _on_capture_begin(self) -> None:
        """Suspend the timeline for a CUDA graph capture, and wait for a running poll to end."""
        self._in_graph = True
        if self._poll_lock.acquire(timeout=_POLLER_TIMEOUT_S):
            self._poll_lock.release()

    def _on_capture_end(self, _: object) -> None:
        self._in_graph = False

    def _enqueue(self, span: DeviceSpan | None) -> None:
        """Increment the page's count of queued spans, and pass the span, if any, to the polling thread."""
        with self._queue_lock:
            self._queued += 1
            WORD.pack_into(self._page, QUEUED_SPANS_OFFSET, self._queued)
            if span is not None:
                span.is_enqueued = True
                self._spans.append(span)

    def _record_event(self, span: DeviceSpan) -> torch.cuda.Event:
        try:
            event = self._reader.event_pools[span.device].pop()
        except IndexError:
            event = torch.cuda.Event(enable_timing=True)
        event.record(span.stream)
        return event

    def _cancel_span(self, span: DeviceSpan, error: BaseException) -> None:
        """Cancel a span whose event was not recorded. Re-raise an interrupt, and otherwise disable the timeline."""
        span.is_cancelled = True
        if not isinstance(error, Exception):
            raise error
        reraise_if_from_signal(error)
        self._fail(error)

    def _fail(self, error: Exception) -> None:
        """Disable the timeline and log the error once. The program's next CUDA call raises a device error anyway."""
        if self.enabled:
            self.enabled = False
            self._stopped.set()
            cause = f"{type(error).__name__}: {error}".splitlines()[0]
            write_log_line(
                f"lmres: GPU progress monitoring stopped in this worker ({cause}); if this GPU hangs, lmres cannot"
                " identify it as the cause"
            )

    # -- the polling thread --------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self._stopped.wait(POLL_S):
                self.poll()
        except Exception as error:
            self._fail(error)

    def poll(self) -> None:
        """Consume the completed spans, and write the device's progress to the progress page."""
        with self._poll_lock:
            previous_count = self._reader.completed_events
            now_ns = time.monotonic_ns()
            for _ in range(len(self._spans)):
                if not self.enabled or self._in_graph:
                    return
                if not self._reader.pop_if_completed(self._spans):
                    break
            has_progressed = self._has_recorded_progress or self._reader.completed_events != previous_count
            self._has_recorded_progress = False
            is_idle = not self._spans and self._recorded_state is None
            self._reader.publish(now_ns, has_progressed=has_progressed, is_idle=is_idle)

    # -- the thread that reads the flight recorder --------------------------------------------------------------------

    @property
    def completed_events(self) -> int:
        return self._reader.completed_events

    @property
    def has_earlier_work(self) -> bool:
        """Whether the device has yet to complete a span, other than that of a launch which is still running."""
        spans = self._spans.copy()
        return any(span.kind != LAUNCH or span.end is not None for span in spans)

    @property
    def device(self) -> int:
        """The index of the device on which the last collective was launched."""
        return self._device

    @property
    def pending_mark_ns(self) -> float:
        """The host time of the oldest mark that the device had not reached at the last poll, or infinity."""
        return next((span.queued_ns for span in self._spans.copy() if span.kind == MARK), math.inf)

    @property
    def last_tag(self) -> object:
        """The tag of the last span that the device has completed."""
        return self._reader.last_tag

    def record_state(self, state: str | None, *, has_progressed: bool = False) -> None:
        """Publish the device's state according to the flight recorder, or None if no operation is unfinished there."""
        self._recorded_state = state
        self._has_recorded_progress |= has_progressed
        WORD.pack_into(self._page, DEVICE_STATE_OFFSET, DEVICE_STATES.index(state))

    @contextlib.contextmanager
    def querying(self) -> Iterator[bool]:
        """Hold back graph captures while this thread queries events. Yields False if a capture is in progress."""
        with self._poll_lock:
            may_query = self.enabled and not self._in_graph
            if may_query:
                _prepare_thread(self._device)
            yield may_query


class _SpanReader:
    """The polling thread's side of the timeline, which tracks the device's progress through the spans.

    Attributes:
        event_pools: The completed events that can be reused, by device index.
    """

    def __init__(self, page: PageMemory, on_started: Callable[[WatchedGroup, int], None]) -> None:
        self._page = page
        self._on_started = on_started
        self.listeners: list[Callable[[DeviceSpan], None]] = []
        self.event_pools: defaultdict[int, list[torch.cuda.Event]] = defaultdict(list)
        self.completed_events = 0
        """The number of completed events, counting two per span. It is odd while the device is inside a span."""
        self.last_tag: object = None
        self._last_progress_ns = 0
        self._longest_stall = (0, 0)
        self._current_device = -1
        self._clock: tuple[torch.cuda.Event | None, int] = (None, 0)

    def publish(self, now_ns: int, *, has_progressed: bool, is_idle: bool) -> None:
        """Write the progress to the page, with the longest recent stall."""
        if has_progressed or not self._last_progress_ns:
            self._last_progress_ns = now_ns

        current_stall_ns = now_ns - self._last_progress_ns
        longest_stall_ns, recorded_at_ns = self._longest_stall
        if current_stall_ns >= longest_stall_ns or now_ns - recorded_at_ns > STALL_RETENTION_NS:
            longest_stall_ns = current_stall_ns
            self._longest_stall = (current_stall_ns, now_ns)

        DEVICE.pack_into(
            self._page, DEVICE_OFFSET, self.completed_events, self._last_progress_ns, now_ns, longest_stall_ns
        )
        if is_idle:  # a device without work does not stall
            self._last_progress_ns = 0

    def pop_if_completed(self, spans: deque[DeviceSpan]) -> bool:
        """Remove the oldest span if it has completed, and return whether it has."""
        span = spans[0]
        if span.is_cancelled:
            self.completed_events = (self.completed_events | 1) + 1  # the next even number
            spans.popleft()
            return True
        if span.device != self._current_device:
            self._switch_device(span.device)

        queried_ns = time.monotonic_ns()
        end_event = span.end
        has_ended = end_event is not None and end_event.query()
        if end_event is not None and not has_ended:
            span.pending_ns = queried_ns

        if self.completed_events % 2 == 0:
            has_begun = has_ended or (span.begin is not None and span.kind != MARK and span.begin.query())
            if not has_begun:
                return False
            if span.group is not None and span.seq:
                self._on_started(span.group, span.seq)
            self.completed_events += 1
        if not has_ended:
            return False

        self.completed_events += 1
        spans.popleft()
        self._on_span_completed(span)
        return True

    def _switch_device(self, device: int) -> None:
        """Prepare the polling thread to query the events of another device."""
        _prepare_thread(device)
        self._current_device = device
        _, last_ns = self._clock
        self._clock = (None, last_ns)

    def _on_span_completed(self, span: DeviceSpan) -> None:
        """Compute a span's device times, call the listeners, and recycle the events.

        The span's end event is kept, because the next span's times are measured from it.
        """
        self.last_tag = span.tag
        last_event, last_ns = self._clock
        if self.listeners:
            span.begin_ns = last_ns
            if last_event is not None:
                span.begin_ns += _elapsed_ns(last_event, span.begin)
            span.end_ns = span.begin_ns
            if span.kind != MARK:
                span.end_ns += _elapsed_ns(span.begin, span.end)
            for listener in self.listeners:
                listener(span)
        self._clock = (span.end, span.end_ns)

        event_pool = self.event_pools[span.device]
        if last_event is not None:
            event_pool.append(last_event)
        if span.kind != MARK:
            event_pool.append(span.begin)


def _prepare_thread(device: int) -> None:
    """Prepare a background thread to query the events of a device."""
    torch.cuda.set_device(device)  # otherwise this thread's first call would create a context on device 0

    # Use thread-local capture mode. Otherwise this thread's queries would invalidate a graph capture that bypasses
    # ``torch.cuda.CUDAGraph``.
    with contextlib.suppress(OSError, AttributeError):  # not NVIDIA's driver
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
        driver.cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(_THREAD_LOCAL)))


def _elapsed_ns(first: torch.cuda.Event, second: torch.cuda.Event) -> int:
    return round(float(first.elapsed_time(second)) * 1e6)
