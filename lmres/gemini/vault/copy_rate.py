"""Limit the rate at which a vault sends peer copies, to leave network bandwidth for training."""

import threading
import time

TIME_SLICE_S = 0.01
"""How much transfer time one send may use. Short slices let connections alternate quickly, so that none times out."""


class CopyRateLimiter:
    """A thread-safe bandwidth limit that all of a vault's outgoing peer copies share.

    Args:
        bytes_per_s: The maximum total rate, or None for no limit.
    """

    def __init__(self, bytes_per_s: float | None) -> None:
        self._bytes_per_s = bytes_per_s
        self._unlimited = threading.Event()
        self._lock = threading.Lock()
        self._next_send_s = 0.0

    def set_unlimited(self, is_unlimited: bool) -> None:
        """Suspend the limit, or apply it again."""
        if is_unlimited:
            self._unlimited.set()
        else:
            self._unlimited.clear()

    def acquire(self, requested_bytes: int) -> int:
        """Block until the caller may send, and return the allowed number of bytes, at most ``requested_bytes``."""
        rate = self._bytes_per_s
        if rate is None or self._unlimited.is_set():
            return requested_bytes

        allowed_bytes = min(requested_bytes, max(1, int(rate * TIME_SLICE_S)))
        now_s = time.monotonic()
        with self._lock:
            send_at_s = max(self._next_send_s, now_s - TIME_SLICE_S)  # a thread that woke up late may catch up
            self._next_send_s = send_at_s + allowed_bytes / rate
        self._unlimited.wait(send_at_s - now_s)
        return allowed_bytes

    def min_transfer_s(self, size: int) -> float:
        """Return the time to send ``size`` bytes at the rate limit, or 0 if no limit is configured."""
        if self._bytes_per_s is None:
            return 0.0
        return size / self._bytes_per_s
