"""When to restart a vault that died. Pure.

The first restart is immediate, because the training state is unprotected without a vault. A vault that dies repeatedly
most likely finds too little memory. So the delays grow, to leave the memory to the training program.
"""

from dataclasses import dataclass

DISTANCES_MS = (0, 2_000, 5_000, 10_000, 30_000, 60_000)
CALM_MS = 2 * DISTANCES_MS[-1]
"""A vault that lived this long counts as healthy: the next restart is immediate again."""
HOPELESS = 5
"""After this many restarts in a row the agent reports that protection stays off."""


@dataclass(slots=True)
class Retry:
    """Restarts of one vault. ``starts``: restarts in a row; ``due_ms``: the earliest time of the next one."""

    starts: int = 0
    due_ms: int = 0
    _last_ms: int = 0

    def is_hopeless(self, now_ms: int) -> bool:
        """Return whether the vault died repeatedly within a short time."""
        return self.starts >= HOPELESS and now_ms - self._last_ms < CALM_MS

    def started(self, now_ms: int) -> None:
        """Count a start, whether or not the vault then runs."""
        if now_ms - self._last_ms >= CALM_MS:
            self.starts = 0
        self._last_ms = now_ms
        delay_ms = DISTANCES_MS[min(self.starts, len(DISTANCES_MS) - 1)]
        self.due_ms = now_ms + delay_ms
        self.starts += 1
