"""Tell files that were written before a moment from those that are written after it.

A file gets its time from a clock that moves only every few milliseconds. So the present time does not divide them.
"""

from __future__ import annotations

import time

_FILE_CLOCK = 5  # CLOCK_REALTIME_COARSE
_POLL_S = 0.001
_MAX_POLLS = 100


def dividing_time() -> float:
    """Return a time above that of each file written so far, and not above that of a later one. Waits for the clock's
    next tick, and not much longer if the clock is set back."""
    now_ns = time.clock_gettime_ns(time.CLOCK_REALTIME)
    for _ in range(_MAX_POLLS):
        if time.clock_gettime_ns(_FILE_CLOCK) > now_ns:
            break
        time.sleep(_POLL_S)
    return time.clock_gettime(_FILE_CLOCK)
