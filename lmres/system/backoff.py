"""Restart backoff for a vault or an embedded etcd member. This module does no I/O and reads no clock.

The first restart is immediate, because the training state is unprotected without a vault. A vault that dies repeatedly
is most likely running out of memory, so the delays grow to leave that memory to the training program.
"""

from dataclasses import dataclass

RESTART_DELAYS_MS = (0, 2_000, 5_000, 10_000, 30_000, 60_000)
RESET_AFTER_MS = 2 * RESTART_DELAYS_MS[-1]
"""A process that has run for this long counts as healthy, and its backoff is reset."""
CRASH_LOOP_RESTARTS = 5
"""Number of consecutive vault restarts after which the agent reports that the workers remain unprotected."""


@dataclass(slots=True)
class RestartBackoff:
    """Tracks the restarts of one process, and computes when the next restart is allowed.

    Attributes:
        starts: The number of consecutive restarts.
        due_ms: The earliest time of the next restart.
    """

    starts: int = 0
    due_ms: int = 0
    _last_start_ms: int = 0

    def is_crash_looping(self, now_ms: int) -> bool:
        """Return whether the process has died repeatedly within a short time."""
        return self.starts >= CRASH_LOOP_RESTARTS and now_ms - self._last_start_ms < RESET_AFTER_MS

    def record_start(self, now_ms: int) -> None:
        """Count a start attempt, successful or not, and update ``due_ms``."""
        if now_ms - self._last_start_ms >= RESET_AFTER_MS:
            self.starts = 0
        self._last_start_ms = now_ms
        delay_ms = RESTART_DELAYS_MS[min(self.starts, len(RESTART_DELAYS_MS) - 1)]
        self.due_ms = now_ms + delay_ms
        self.starts += 1
