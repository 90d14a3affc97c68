"""Measure how much a snapshot slows training after its capture, while it is copied, hashed and sent.

    capture                     safe
    ───┼────┬────┬────┬────┬────┼────┬────┬────┬────┬────┬────┬────┼──▶ steps
       ├──────── loaded steps ───────┼──────────── idle steps ─────┤

Each snapshot gives one *comparison*: the time of its loaded steps, minus that of as many idle steps. The loaded steps
include the one after the snapshot is safe, because another rank passes a delay on one step late. Both
groups are close in time, so a drift of the step time cancels out. An evaluation or a save in either group makes an
outlier, which is clipped.
"""

import math
import statistics
from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

MIN_COMPARISONS = 4
MAX_COMPARISONS = 128
IDLE_STEPS_PER_LOADED = 2
"""Limits the idle steps of a comparison, so that both groups meet an evaluation about equally often."""
RESTART_MARGIN_FACTOR = 1.1
"""An estimate counts less after each restart, so that a run forgets how it once behaved."""
CLIP_DEVIATIONS = 5.0
"""Comparisons are clipped at this many median absolute deviations from their median."""


class SlowdownEstimate(NamedTuple):
    """The seconds by which a snapshot delays the steps, and the margin of error."""

    mean_s: float
    margin_s: float


@dataclass(slots=True)
class _Comparison:
    loaded_steps: int = 0
    loaded_s: float = 0.0
    idle_steps: int = 0
    idle_s: float = 0.0
    is_safe: bool = False
    is_idle: bool = False


class Slowdown:
    """The comparisons of the recent snapshots.

    Args:
        earlier: The estimate of the run's previous workers. It counts until new comparisons contradict it.

    Attributes:
        estimate: The result, or None until there are enough comparisons.
    """

    def __init__(self, earlier: SlowdownEstimate | None = None) -> None:
        if earlier is not None:
            earlier = SlowdownEstimate(earlier.mean_s, RESTART_MARGIN_FACTOR * earlier.margin_s)
        self.estimate = earlier
        self._earlier = earlier
        self._differences_s: deque[float] = deque(maxlen=MAX_COMPARISONS)
        self._open: _Comparison | None = None

    @property
    def is_comparing(self) -> bool:
        """Whether ``add_step`` needs the next step."""
        return self._open is not None

    def begin(self) -> None:
        """Start the comparison for a new capture."""
        self._open = _Comparison()

    def add_step(self, step_s: float, *, is_safe: bool) -> bool:
        """Add a step to the open comparison, and return whether that has ended it.

        Args:
            step_s: The duration of the step, without the time for which a capture or a replay has blocked it.
            is_safe: Whether the snapshot was safe at the end of the step.
        """
        comparison = self._open
        if comparison is None:
            return False
        if comparison.is_idle:
            comparison.idle_steps += 1
            comparison.idle_s += step_s
        else:
            comparison.loaded_steps += 1
            comparison.loaded_s += step_s
            comparison.is_idle = comparison.is_safe
            comparison.is_safe = comparison.is_safe or is_safe
        return comparison.idle_steps >= IDLE_STEPS_PER_LOADED * comparison.loaded_steps and self.end()

    def end(self) -> bool:
        """End the open comparison. Return whether it counts, for which it needs some idle steps."""
        comparison, self._open = self._open, None
        if comparison is None or 4 * comparison.idle_steps < max(1, comparison.loaded_steps):
            return False
        idle_step_s = comparison.idle_s / comparison.idle_steps
        self._differences_s.append(comparison.loaded_s - comparison.loaded_steps * idle_step_s)
        if len(self._differences_s) >= MIN_COMPARISONS:
            self.estimate = _combine(_estimate(sorted(self._differences_s)), self._earlier)
        return True

    def price_s(self, assumed_s: float) -> float:
        """Return the slowdown to plan with: the assumed one within the margin of error, but at least the mean."""
        if self.estimate is None:
            return assumed_s
        mean_s, margin_s = self.estimate
        return max(0.0, mean_s, min(assumed_s, mean_s + margin_s))


def _combine(new: SlowdownEstimate, earlier: SlowdownEstimate | None) -> SlowdownEstimate:
    """Weight two estimates by their precision, unless they contradict each other."""
    if earlier is None or abs(new.mean_s - earlier.mean_s) >= 2 * (new.margin_s + earlier.margin_s):
        return new
    weight = earlier.margin_s**2 / (new.margin_s**2 + earlier.margin_s**2)
    return SlowdownEstimate(weight * new.mean_s + (1 - weight) * earlier.mean_s, math.sqrt(weight) * new.margin_s)


def _estimate(differences_s: list[float]) -> SlowdownEstimate:
    count = len(differences_s)
    median_s = differences_s[count // 2]  # the higher one of two, which errs on the side of fewer snapshots
    limit_s = CLIP_DEVIATIONS * statistics.median_high(abs(difference_s - median_s) for difference_s in differences_s)
    clipped_s = [min(max(difference_s, median_s - limit_s), median_s + limit_s) for difference_s in differences_s]
    mean_s = sum(clipped_s) / count
    error_s = math.sqrt(sum((difference_s - mean_s) ** 2 for difference_s in clipped_s) / (count - 1) / count)
    return SlowdownEstimate(mean_s, (1 + 6 / count) * error_s)  # a few comparisons may underestimate their own spread
