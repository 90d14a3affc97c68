"""Measure how long a peer has been silent, excluding any time during which this process was suspended.

A scheduler suspends a job by stopping all its processes, while the clocks keep running. A process can detect this only
as a gap between two of its clock checks. Therefore:

1. The time between two checks counts for at most two ticks.
2. A gap longer than the whole timeout restarts the measurement, because the peer may have been suspended shortly before
   this process and may continue shortly after it.

A timeout may thus expire late, but never because of a suspension. Times are in milliseconds on the local monotonic
clock.
"""

from dataclasses import dataclass


@dataclass(slots=True, kw_only=True)
class SilenceTimer:
    """A timeout for hearing from a peer, which does not advance while this process is suspended.

    Attributes:
        limit_ms: How long the peer may be silent.
        tick_ms: The expected interval between calls to ``is_expired``.
        last_check_ms: The time of the last check. Initialize it to the start of the wait.
        silent_ms: The silence counted so far.
    """

    limit_ms: float
    tick_ms: int
    last_check_ms: int
    silent_ms: int = 0
    suspended_ms: int = 0
    """The total time that was not counted, because this process appeared to be suspended."""

    def reset(self, now_ms: int) -> None:
        """Restart the measurement after hearing from the peer."""
        self.last_check_ms = now_ms
        self.silent_ms = 0

    def is_expired(self, now_ms: int) -> bool:
        """Advance the timer to ``now_ms``, and return whether it has expired. It stays expired until ``reset``."""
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
