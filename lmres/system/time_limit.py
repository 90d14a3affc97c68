"""A limit for a wait for other processes, which does not run while this process is stopped (``silence.py``)."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator

from lmres.system.silence import Silence

TURN_S = 0.25


class TimeLimit:
    """Begins now. It runs only while a thread calls ``is_over`` about every ``turn_s`` or more often."""

    def __init__(self, limit_s: float, turn_s: float = TURN_S) -> None:
        self.limit_s = limit_s
        self._turn_s = turn_s
        self._silence = Silence(limit_ms=limit_s * 1000, turn_ms=round(turn_s * 1000), looked_ms=_now_ms())

    def restart(self) -> None:
        self._silence.heard(_now_ms())

    def is_over(self) -> bool:
        return self._silence.is_over(_now_ms())

    def next_turn_s(self) -> float:
        """Return how long the caller may block before it looks again."""
        remaining_s = self.limit_s - self._silence.silent_ms / 1000
        return max(0.0, min(self._turn_s, remaining_s))

    def wait(self, has_come: Callable[[float], object]) -> bool:
        """Return whether something comes within the limit. ``has_come`` waits for it so many seconds, as
        ``Event.wait`` does."""
        while not has_come(self.next_turn_s()):
            if self.is_over():
                return False
        return True

    def missed_s(self) -> float:
        """Return for how long this process has not run, as far as it shows."""
        self.is_over()
        return self._silence.missed_ms / 1000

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
