"""Measure a peer's silence. Time in which this process was itself stopped is no peer's silence.

A scheduler suspends a job by stopping all its processes, and the clocks go on. A process can see that only as a gap
between two of its looks at the clock. So:

1. The time between two looks counts for at most two turns.
2. After a gap as long as the whole limit, the measurement begins again. The peer may have been stopped a moment before
   this process, and may continue a moment after it.

So a limit may end late, but never because of a stop. Times are milliseconds of this process's monotonic clock.
"""

from dataclasses import dataclass


@dataclass(slots=True, kw_only=True)
class SilenceTimer:
    """``limit_ms``: how long the peer may be silent. ``tick_ms``: how often this process looks while it runs.
    ``last_check_ms``: its last look; at first, when the wait begins."""

    limit_ms: float
    tick_ms: int
    last_check_ms: int
    silent_ms: int = 0
    suspended_ms: int = 0
    """The time in all that did not count."""

    def reset(self, now_ms: int) -> None:
        """Note a sign of the peer."""
        self.last_check_ms = now_ms
        self.silent_ms = 0

    def is_expired(self, now_ms: int) -> bool:
        """Look at the clock, and return whether the peer has been silent for the limit. That lasts until ``heard``."""
        if self.silent_ms < self.limit_ms:
            gap_ms = max(0, now_ms - self.last_check_ms)
            counted_ms = min(gap_ms, 2 * self.tick_ms)
            self.suspended_ms += gap_ms - counted_ms
            if gap_ms > max(counted_ms, self.limit_ms):
                self.silent_ms = 0
            else:
                self.silent_ms += counted_ms
            self.last_check_ms += gap_ms
        return self.silent_ms >= self.limit_ms
