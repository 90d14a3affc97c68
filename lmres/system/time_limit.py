"""A limit for a wait for other processes, which does not run while this process is stopped (``silence.py``)."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator

from lmres.system.silence import SilenceTimer

DEFAULT_TICK_S = 0.25


class TimeLimit:
    """Begins now. It runs only while a thread calls ``is_expired`` about every ``turn_s`` or more often."""

    def __init__(self, limit_s: float, tick_s: float = DEFAULT_TICK_S) -> None:
        self.limit_s = limit_s
        self._tick_s = tick_s
        self._timer = SilenceTimer(limit_ms=limit_s * 1000, tick_ms=round(tick_s * 1000), last_check_ms=_now_ms())

    def restart(self) -> None:
        self._timer.reset(_now_ms())

    def is_expired(self) -> bool:
        return self._timer.is_expired(_now_ms())

    def next_tick_s(self) -> float:
        """Return how long the caller may block before it looks again."""
        remaining_s = self.limit_s - self._timer.silent_ms / 1000
        return max(0.0, min(self._tick_s, remaining_s))

    def wait(self, wait_fn: Callable[[float], object]) -> bool:
        """Return whether something comes within the limit. ``has_come`` waits for it so many seconds, as
        ``Event.wait`` does."""
        while not wait_fn(self.next_tick_s()):
            if self.is_expired():
                return False
        return True

    def suspended_s(self) -> float:
        """Return for how long this process has not run, as far as it shows."""
        self.is_expired()
        return self._timer.suspended_ms / 1000

    @contextlib.contextmanager
    def running(self) -> Iterator[TimeLimit]:
        """Let a thread look at the clock during the block, for a call that blocks longer than a turn."""
        has_ended = threading.Event()
        thread = threading.Thread(target=self.wait, args=(has_ended.wait,), name="lmres-limit", daemon=True)
        thread.start()
        try:
            yield self
        finally:
            has_ended.set()
            thread.join()


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000


NO_LIMIT = TimeLimit(math.inf)
