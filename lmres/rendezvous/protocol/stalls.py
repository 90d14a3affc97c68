"""Measure for how long a node's workers have ended no step, so that the status shows a stall long before a hang alarm.

The measurement is only displayed. It cannot tell a frozen worker from an evaluation, and never causes a restart.
"""

from collections import deque
from dataclasses import dataclass, field

MIN_STALL_MS = 3_000
STALL_GAPS = 3
"""A stall is a wait of this many usual gaps between steps, and of at least ``MIN_STALL_MS``."""
_RECENT_GAPS = 8


@dataclass(slots=True)
class StallClock:
    """Tracks when the step counter of a node's workers has changed.

    The usual gap is the second longest of the recent ones. This ignores a single evaluation, but not the regular waits
    of a host that runs ahead of its GPU.

    Attributes:
        changed_ms: When the step or the generation last changed.
    """

    changed_ms: int
    _position: tuple[int, int | None] = (0, None)
    _gaps_ms: deque[int] = field(default_factory=lambda: deque(maxlen=_RECENT_GAPS))
    _has_stepped: bool = False

    def observe(self, generation: int, step: int | None, now_ms: int) -> None:
        """Record the newest step that the workers of ``generation`` have completed, or None if it is unknown."""
        if (generation, step) == self._position:
            return
        previous_generation, _ = self._position
        self._has_stepped = bool(step) and generation == previous_generation
        if self._has_stepped:
            self._gaps_ms.append(now_ms - self.changed_ms)
        self._position = generation, step
        self.changed_ms = now_ms

    def stalled_s(self, now_ms: int) -> int | None:
        """Return the seconds since the last step if that is unusually long. Return None during the workers' setup."""
        if not self._has_stepped:
            return None
        usual_ms = min(sorted(self._gaps_ms)[-2:])
        waited_ms = now_ms - self.changed_ms
        return waited_ms // 1000 if waited_ms >= max(MIN_STALL_MS, STALL_GAPS * usual_ms) else None
