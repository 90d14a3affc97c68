"""Tell whether this host has a core to spare, for work that is worth doing only if it delays no worker."""

import os

import psutil

WINDOW_MS = 300
"""The least time over which the load is averaged. The kernel counts in ticks of 10 ms."""
MIN_IDLE_CORES = 0.7


class IdleCores:
    """Measures the idle time of the cores on which this process may run."""

    def __init__(self, now_ms: int) -> None:
        self._read_ms = now_ms
        self._idle_s = _idle_s()
        self._has_spare = False

    def has_spare(self, now_ms: int) -> bool:
        """Return whether a core was idle for most of the latest complete window."""
        if now_ms - self._read_ms >= WINDOW_MS:
            idle_s = _idle_s()
            self._has_spare = 1000 * (idle_s - self._idle_s) >= MIN_IDLE_CORES * (now_ms - self._read_ms)
            self._read_ms = now_ms
            self._idle_s = idle_s
        return self._has_spare


def _idle_s() -> float:
    allowed = os.sched_getaffinity(0)
    cores = psutil.cpu_times(percpu=True)
    return float(sum(times.idle + times.iowait for number, times in enumerate(cores) if number in allowed))
