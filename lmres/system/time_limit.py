"""Timeouts for waiting on other processes, which pause while this process is suspended (see ``silence.py``)."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator

from lmres.system.silence import SilenceTimer

DEFAULT_TICK_S = 0.25


class TimeLimit:
    """A timeout that starts on creation, and excludes any time during which this process is suspended.

    Args:
        limit_s: The timeout in seconds.
        tick_s: The polling interval. Some thread must call ``is_expired`` at least about this often, because longer
            gaps are treated as suspensions.
    """

    def __init__(self, limit_s: float, tick_s: float = DEFAULT_TICK_S) -> None:
        self.limit_s = limit_s
        self._tick_s = tick_s
        self._timer = SilenceTimer(limit_ms=limit_s * 1000, tick_ms=round(tick_s * 1000), last_check_ms=_now_ms())

    def restart(self) -> None:
        self._timer.reset(_now_ms())

    def is_expired(self) -> bool:
        return self._timer.is_expired(_now_ms())

    def remaining_s(self) -> float:
        """Return how many seconds were left at the last call of ``is_expired``."""
        return max(0.0, self.limit_s - self._timer.silent_ms / 1000)

    def next_tick_s(self) -> float:
        """Return how many seconds the caller may block before it must call ``is_expired`` again."""
        return min(self._tick_s, self.remaining_s())

    def wait(self, wait_fn: Callable[[float], object]) -> bool:
        """Wait for a condition, and return whether it was met before the timeout expired.

        Args:
            wait_fn: Blocks for up to the given number of seconds and returns whether the condition is met, like
                ``Event.wait``.
        """
        while not wait_fn(self.next_tick_s()):
            if self.is_expired():
                return False
        return True

    def suspended_s(self) -> float:
        """Estimate how many seconds this process has been suspended, from the gaps between checks."""
        self.is_expired()
        return self._timer.suspended_ms / 1000

    @contextlib.contextmanager
    def running(self) -> Iterator[TimeLimit]:
        """Advance the timeout from a background thread, for use around a call that blocks for longer than a tick."""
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
