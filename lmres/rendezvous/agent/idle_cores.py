"""Tell whether this host has cores to spare, for work that is worth doing only if it delays no worker."""

import os

import psutil

WINDOW_MS = 300
"""The least time over which the load is averaged. The kernel counts in ticks of 10 ms."""
MAX_WINDOW_MS = 2_000
"""A longer time since the last reading says little about the present load."""
MIN_IDLE_CORES = 1.5
"""One core also falls idle while a worker waits for a slower one, which then needs it."""


class IdleCores:
    """Measures the idle time of the cores on which this process may run."""

    def __init__(self, now_ms: int) -> None:
        self._read_ms = now_ms
        self._idle_s = _idle_s()
        self._has_spare = False

    def has_spare(self, now_ms: int) -> bool:
        """Return whether more than one core was idle in the latest complete window."""
        window_ms = now_ms - self._read_ms
        if window_ms >= WINDOW_MS:
            idle_s = _idle_s()
            self._has_spare = (
                window_ms <= MAX_WINDOW_MS and 1000 * (idle_s - self._idle_s) >= MIN_IDLE_CORES * window_ms
            )
            self._read_ms = now_ms
            self._idle_s = idle_s
        return self._has_spare


def _idle_s() -> float:
    allowed = os.sched_getaffinity(0)
    cores = psutil.cpu_times(percpu=True)
    return float(sum(times.idle + times.iowait for number, times in enumerate(cores) if number in allowed))
