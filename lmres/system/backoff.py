"""When to restart a vault that died. Pure.

The first restart is immediate, because the training state is unprotected without a vault. A vault that dies repeatedly
most likely finds too little memory. So the delays grow, to leave the memory to the training program.
"""

from dataclasses import dataclass

RESTART_DELAYS_MS = (0, 2_000, 5_000, 10_000, 30_000, 60_000)
RESET_AFTER_MS = 2 * RESTART_DELAYS_MS[-1]
"""A vault that lived this long counts as healthy: the next restart is immediate again."""
CRASH_LOOP_RESTARTS = 5
"""After this many restarts in a row the agent reports that protection stays off."""


@dataclass(slots=True)
class RestartBackoff:
    """Restarts of one vault. ``starts``: restarts in a row; ``due_ms``: the earliest time of the next one."""

    starts: int = 0
    due_ms: int = 0
    _last_start_ms: int = 0

    def is_crash_looping(self, now_ms: int) -> bool:
        """Return whether the vault died repeatedly within a short time."""
        return self.starts >= CRASH_LOOP_RESTARTS and now_ms - self._last_start_ms < RESET_AFTER_MS

    def record_start(self, now_ms: int) -> None:
        """Count a start, whether or not the vault then runs."""
        if now_ms - self._last_start_ms >= RESET_AFTER_MS:
            self.starts = 0
        self._last_start_ms = now_ms
        delay_ms = RESTART_DELAYS_MS[min(self.starts, len(RESTART_DELAYS_MS) - 1)]
        self.due_ms = now_ms + delay_ms
        self.starts += 1
