"""Account for the cost of protection, and separate its one-time part from the steady part.

A worker's first snapshots are slower and more frequent than later ones, and replay begins with a calibration that
checks a layer in every step. As a fraction of the first seconds, those costs say nothing about the run. They are
therefore summed in seconds, and the fraction is measured only from the periods that follow.
"""

import math
from collections.abc import Mapping

DECAY_S = 30.0
"""The time constant of the exponential moving average of the steady cost."""
MIN_STEADY_S = 3.0
"""The steady cost is reported once it has been measured for this long, and for a whole snapshot interval."""
MAX_STARTUP_S = 600.0
"""Costs that continue for longer than this count as steady, even if the snapshot interval has not settled."""


class OverheadAccount:
    """Sums one worker's costs over the periods between its captures.

    Attributes:
        startup_s: The cost of the periods before the steady state, and of replay's calibration.
        is_steady: Whether the steady state has begun.
    """

    def __init__(self) -> None:
        self.startup_s = 0.0
        self._startup_wall_s = 0.0
        self._was_settled = False
        self.is_steady = False
        self._is_known = False
        self._steady_steps = 0
        self._wall_s = 0.0
        self._spent_s: dict[str, float] = {}

    def add_period(self, spent_s: Mapping[str, float], *, wall_s: float, steps: int, settled_interval: int) -> None:
        """Record the period that a capture has just ended.

        Args:
            spent_s: The costs of the period, by source.
            wall_s: The duration of the period.
            steps: The number of steps in the period.
            settled_interval: The snapshot interval when the period began, or 0 if that was still being measured.
        """
        # The period in which the interval changes is cut short, because captures are at multiples of the interval.
        is_regular = settled_interval > 0 and (steps >= settled_interval or self._was_settled)
        self._was_settled = settled_interval > 0
        self.is_steady = self.is_steady or is_regular or self._startup_wall_s > MAX_STARTUP_S
        if not self.is_steady:
            self.startup_s += sum(spent_s.values())
            self._startup_wall_s += wall_s
            return

        weight = math.exp(-wall_s / DECAY_S)
        self._spent_s = {source: weight * self._spent_s.get(source, 0.0) + took_s for source, took_s in spent_s.items()}
        self._wall_s = weight * self._wall_s + wall_s
        self._steady_steps += steps
        self._is_known = self._is_known or (self._steady_steps >= settled_interval and self._wall_s >= MIN_STEADY_S)

    def shares(self, unfinished_s: Mapping[str, float], since_s: float) -> dict[str, float]:
        """Return the recent steady cost by source, as fractions of the time. The result is empty until it is known.

        Args:
            unfinished_s: The costs of the period since the last capture, for the sources that are known so far. They
                count once that period is longer than all recent periods together.
            since_s: The duration of that period.
        """
        if not self._is_known:
            return {}
        shares = {source: spent_s / self._wall_s for source, spent_s in self._spent_s.items()}
        if since_s > self._wall_s:
            for source, took_s in unfinished_s.items():
                shares[source] = (self._spent_s[source] + took_s) / (self._wall_s + since_s)
        return shares
