"""The vault's event loop: sockets, timers, and threads that return their results to the loop.

Only the loop's thread changes the vault's tables. Long work (hashing, fetching, allocating memory, files) runs in
``LoopExecutor``, and its result arrives as a call in the loop. Selectors are used instead of asyncio, because descriptors
travel over these sockets, and because the process stays small and starts fast.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import math
import os
import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")
_MAX_WAIT_S = 1.0
_MAX_WAKEUP_DELAY_S = 0.5
_POLL_S = 0.005
LOW_PRIORITY_NICE = 5
"""On a busy processor such a thread gets about a third of the time of a normal one."""


class _Timer(NamedTuple):
    due_s: float
    sequence_number: int
    callback: Callable[[], None]


class EventLoop:
    """An event loop for one thread. ``problem`` gets the exceptions of callbacks, which must not end the vault."""

    def __init__(self, on_error: Callable[[BaseException], None]) -> None:
        self._on_error = on_error
        self._selector = selectors.DefaultSelector()
        self._timers: list[_Timer] = []
        self._sequence_numbers = itertools.count()
        self._callbacks: deque[Callable[[], None]] = deque()
        self._conditions: list[Callable[[], None]] = []
        self._wake_read, self._wake_write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._selector.register(self._wake_read, selectors.EVENT_READ, lambda _: os.read(self._wake_read, 4096))
        self._running = False
        self.active_time_s = 0.0
        """Seconds in which this loop really ran. Time in which the process was stopped does not count."""

    def watch(
        self, fd: int | socket.socket, callback: Callable[[int], None], events: int = selectors.EVENT_READ
    ) -> None:
        """Call ``call`` with the events of this descriptor. It replaces an earlier callback."""
        try:
            self._selector.modify(fd, events, callback)
        except KeyError:
            self._selector.register(fd, events, callback)

    def unwatch(self, fd: int | socket.socket) -> None:
        with contextlib.suppress(KeyError, ValueError):
            self._selector.unregister(fd)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        heapq.heappush(self._timers, _Timer(time.monotonic() + delay_s, next(self._sequence_numbers), callback))

    def call_at_next_tick(self, callback: Callable[[], None]) -> None:
        """Call it at the clock's next full second. Waking the loop costs more than most calls, so they share that."""
        next_second_s = math.floor(time.monotonic()) + 1
        heapq.heappush(self._timers, _Timer(next_second_s, next(self._sequence_numbers), callback))

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Run ``call`` in the loop soon. This is the only method for other threads."""
        self._callbacks.append(callback)
        with contextlib.suppress(OSError):
            os.write(self._wake_write, b"\0")

    def call_when(
        self, condition: Callable[[], bool], callback: Callable[[], None], timeout_s: float = math.inf
    ) -> None:
        """Call ``call`` as soon as the condition holds, or after ``limit_s``. Each round of the loop checks that."""
        deadline_s = time.monotonic() + timeout_s

        def check() -> None:
            if condition() or time.monotonic() >= deadline_s:
                callback()
            else:
                self._conditions.append(check)

        check()

    def stop(self) -> None:
        self._running = False

    def run(self) -> None:
        self._running = True
        last_s = time.monotonic()
        while self._running:
            wait_s = _POLL_S if self._conditions else _MAX_WAIT_S
            if self._timers:
                wait_s = max(0.0, min(wait_s, self._timers[0].due_s - time.monotonic()))
            ready = self._selector.select(0.0 if self._callbacks else wait_s)

            now_s = time.monotonic()
            self.active_time_s += min(now_s - last_s, wait_s + _MAX_WAKEUP_DELAY_S)
            last_s = now_s

            for key, events in ready:
                self._run_callback(partial(key.data, events))
            while self._timers and self._timers[0].due_s <= now_s:
                self._run_callback(heapq.heappop(self._timers).callback)
            for _ in range(len(self._callbacks)):
                self._run_callback(self._callbacks.popleft())

            conditions, self._conditions = self._conditions, []
            for check in conditions:
                self._run_callback(check)

    def _run_callback(self, callback: Callable[[], object]) -> None:
        try:
            callback()
        except Exception as error:
            self._on_error(error)


class LoopExecutor:
    """Up to ``count`` threads, which run jobs in order. ``low_priority``: with the processor time that training leaves.

    The vault process does not wait for them when it ends.
    """

    def __init__(self, loop: EventLoop, name: str, max_workers: int, *, low_priority: bool = False) -> None:
        self._loop = loop
        self._pool = ThreadPoolExecutor(max_workers, name, initializer=lower_priority if low_priority else None)
        self._jobs: set[Future[Any]] = set()

    def run(
        self, job: Callable[[], T], on_done: Callable[[T | None, Exception | None], None], *, inline: bool = False
    ) -> None:
        """Run ``job`` in a thread, or here if it ``is_quick``. Then call ``done`` in the loop, with the result or the
        exception."""

        def on_finished(future: Future[T]) -> None:
            self._jobs.discard(future)
            if not future.cancelled():
                error = future.exception()
                result = future.result() if error is None else None
                self._loop.call_soon(lambda: on_done(result, error))  # type: ignore[arg-type]

        future: Future[T]
        if inline:
            future = Future()
            try:
                future.set_result(job())
            except Exception as error:
                future.set_exception(error)
        else:
            future = self._pool.submit(job)
        self._jobs.add(future)
        future.add_done_callback(on_finished)

    def join(self, timeout_s: float) -> None:
        """Drop the jobs that have not begun, and wait for the others."""
        self._pool.shutdown(wait=False, cancel_futures=True)
        wait(list(self._jobs), timeout_s)


def lower_priority() -> None:
    with contextlib.suppress(OSError):  # it may not be permitted
        thread_id = threading.get_native_id()
        niceness = os.getpriority(os.PRIO_PROCESS, thread_id)
        os.setpriority(os.PRIO_PROCESS, thread_id, niceness + LOW_PRIORITY_NICE)
