"""Detect loss spikes, and distinguish them from noise, transient bumps and data shifts. This module does no I/O.

An *episode* starts when the loss moves far from its *level* (its recent median), or when a parameter update is far
larger than any previous update. It ends when the loss returns to its level. If the loss stays high, the shape of the
episode indicates the cause:

- After a change in the data, the loss jumps once and then falls, fastest at first. This is a ``shift``.
- A later *turning point*, where the loss rises further or suddenly falls faster, shows that a disturbance has continued
  or just ended. This is a ``spike``, whose cause lasted until the last turning point. An episode with an outlier update
  is also a spike.
- A loss that jumps repeatedly, as in reinforcement learning, has no stable level. Turning points therefore count only
  if the loss was stable for longer than the span that they cover and rose at most twice, or if it grew by a factor of
  ``HUGE_LOSS_RATIO``.

A learning rate that rises again after decaying, as in a warm restart, explains a higher loss and resets the level.

Rolling back to before a spike and skipping the batches around it follows PaLM (Chowdhery et al. 2022, section 5.1).
"""

from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median
from typing import Literal, NamedTuple

HISTORY_STEPS = 64
"""Number of steps from which the noise is estimated."""
RECENT_STEPS = 16
"""Number of recent steps from which the level is estimated."""
CONFIRM_STEPS = 32
"""Number of steps for which the loss must stay high after its last turning point to confirm a spike."""
MAX_EPISODE_STEPS = 256
"""Number of steps after which any episode becomes the new level."""
LEAD_STEPS = 8
"""An episode may have begun this many steps before it is noticed."""
MARGIN_STEPS = 2
"""The cause of an episode may precede it by this many steps."""
REPORT_THRESHOLDS = {"spike": (1000, 2), "shift": (10_000, 10)}
"""Rate limit by kind, as (steps, factor): report again only after that many steps, or at that multiple of the loss."""
OUTLIER_FACTOR = 5
HIGH_LOSS_RATIO = 1.6
HUGE_LOSS_RATIO = 30
RECOVERY_FRACTION = 0.2
"""The loss has recovered once its excess is within this fraction of the deviation that starts an episode.

The margin can be this tight because a median over many steps is far less noisy than a single loss.
"""


class LossAnomaly(NamedTuple):
    """A sustained increase of the training loss.

    Attributes:
        step: The first step of the episode.
        until: The last step in which the cause was active.
        level: The typical loss before the episode.
        loss: The elevated loss when the anomaly was detected.
    """

    kind: Literal["spike", "shift"]
    step: int
    until: int
    level: float
    loss: float


@dataclass(kw_only=True)
class SpikeDetector:
    """An online detector of loss spikes and shifts. Call ``add`` after each step.

    Attributes:
        baseline_losses: The recent losses outside of episodes, from which the level and the noise are estimated.
        episode_losses: The losses of the current episode, or empty if there is none.
        has_outlier_update: Whether an update of the current episode was far larger than ``largest_update``.
        level: The typical loss.
        outlier_distance: How far above ``level`` a loss starts an episode, or 0 while that is unknown.
        learning_rate: That of the previous step.
        highest_level: The highest level so far.
        largest_update: The largest update outside of episodes.
        highest_learning_rate: The highest learning rate outside of episodes.
        stable_steps: The steps since the loss last rose for more than a few batches, minus twice the length of such
            rises. After a rise of 20 steps and 50 calm ones, it is 10.
        last_reported: The step and loss of the last reported anomaly.
    """

    baseline_losses: list[float] = field(default_factory=list)
    episode_losses: list[float] = field(default_factory=list)
    has_outlier_update: bool = False
    level: float = 0.0
    outlier_distance: float = 0.0
    learning_rate: float = 0.0
    highest_level: float = 0.0
    largest_update: float = 0.0
    highest_learning_rate: float = 0.0
    stable_steps: int = 0
    last_reported: tuple[int, float] = (0, 0.0)

    def add(self, step: int, loss: float, update: float, learning_rate: float) -> LossAnomaly | None:
        """Record one training step, and return the loss anomaly that it confirms, if any.

        Args:
            step: The step number.
            loss: The step's loss, which must be finite.
            update: The magnitude of the step's parameter update.
            learning_rate: The step's learning rate.
        """
        is_rising_again = self.learning_rate < min(learning_rate, self.highest_learning_rate)
        if is_rising_again and learning_rate < OUTLIER_FACTOR * self.highest_learning_rate:
            self.reset_level()
        self.learning_rate = learning_rate

        is_outlier_update = self.largest_update > 0 and update > OUTLIER_FACTOR * self.largest_update
        if not self.episode_losses:
            starts_episode = self.outlier_distance != 0 and (is_outlier_update or self._is_outlier(loss))
            if not starts_episode:
                self.stable_steps += 1
                self._update_baseline(step, [loss], update)
                return None
            self._start_episode()

        self.episode_losses.append(loss)
        self.has_outlier_update |= is_outlier_update
        if self._has_recovered():
            self._end_episode(update, has_recovered=True)
            return None

        anomaly = self._classify_episode(step)
        is_spike = anomaly is not None and anomaly.kind == "spike"
        if is_spike or len(self.episode_losses) >= MAX_EPISODE_STEPS:
            self._end_episode(update, has_recovered=False)
        return anomaly

    def reset_level(self) -> None:
        """Estimate the level anew, because a known cause has changed it."""
        self.baseline_losses = []
        self.episode_losses = []
        self.outlier_distance = 0.0

    def spike_before_nan(self, step: int) -> LossAnomaly | None:
        """Return the ongoing loss spike that led up to a NaN at ``step``, or None if the loss was not elevated."""
        losses = self.episode_losses
        if len(losses) < 2 or losses[-1] <= self.level + self.outlier_distance:
            return None
        return LossAnomaly("spike", step - len(losses), step, self.level, losses[-1])

    def should_report(self, anomaly: LossAnomaly) -> bool:
        """Rate-limit reports: return False if a similar loss was reported recently, else record this report."""
        steps, factor = REPORT_THRESHOLDS[anomaly.kind]
        reported_step, reported_loss = self.last_reported
        if anomaly.step < reported_step + steps and anomaly.loss < factor * reported_loss:
            return False
        self.last_reported = (anomaly.step, anomaly.loss)
        return True

    def _start_episode(self) -> None:
        """Start an episode, and backdate it by up to ``LEAD_STEPS`` losses that were already elevated."""
        self.has_outlier_update = False
        while (
            len(self.episode_losses) < LEAD_STEPS and self.baseline_losses[-1] > self.level + self.outlier_distance / 2
        ):
            self.episode_losses.insert(0, self.baseline_losses.pop())

    def _end_episode(self, update: float, *, has_recovered: bool) -> None:
        """End the episode and add its second half to the history, which is cleared first unless the loss recovered."""
        num_outliers = sum(1 for loss in self.episode_losses if self._is_outlier(loss))
        if num_outliers >= LEAD_STEPS // 2:
            self.stable_steps = max(-2 * MAX_EPISODE_STEPS, min(0, self.stable_steps) - 2 * len(self.episode_losses))

        second_half = self.episode_losses[len(self.episode_losses) // 2 :]
        self.episode_losses = []
        if not has_recovered:
            self.baseline_losses = []
        self._update_baseline(0, second_half[-HISTORY_STEPS:], update)

    def _update_baseline(self, step: int, losses: list[float], update: float) -> None:
        """Add losses to the history, and periodically re-estimate the level and the outlier threshold."""
        history = (self.baseline_losses + losses)[-HISTORY_STEPS:]
        self.baseline_losses = history
        self.largest_update = max(self.largest_update, update)
        self.highest_learning_rate = max(self.highest_learning_rate, self.learning_rate)
        if len(history) < RECENT_STEPS:
            self.outlier_distance = 0.0
        elif step % LEAD_STEPS == 0 or not self.outlier_distance:
            self.level = min(median(history), median(history[-RECENT_STEPS:]))
            self.highest_level = max(self.highest_level, self.level)
            noise = _estimate_noise(history)
            recent_jump = median(history[-LEAD_STEPS:]) - median(history[-2 * LEAD_STEPS : -LEAD_STEPS])
            if recent_jump > max(2.5 * noise, self.level / 10):
                self.stable_steps = min(0, self.stable_steps)
            # A non-positive loss provides no scale, so detection is disabled. A loss near zero keeps the scale of its
            # highest earlier level.
            if self.level > 0:
                self.outlier_distance = max(6 * noise, self.level / 5, self.highest_level / 50)
            else:
                self.outlier_distance = 0.0

    def _is_outlier(self, loss: float) -> bool:
        return not min(self.level / 2, self.level - self.outlier_distance) <= loss <= self.level + self.outlier_distance

    def _has_recovered(self) -> bool:
        window = min(CONFIRM_STEPS, max(3, len(self.episode_losses) // 2))
        recent = self.episode_losses[-window:]
        is_near = self.level / 2 <= median(recent) <= self.level + self.outlier_distance * RECOVERY_FRACTION
        return len(self.episode_losses) > len(recent) and is_near and not any(map(self._is_outlier, recent[-3:]))

    def _classify_episode(self, step: int) -> LossAnomaly | None:
        """Classify the current episode as a spike or a shift, or return None if it is undecided or recovering."""
        losses = self.episode_losses
        if len(losses) < CONFIRM_STEPS or len(losses) % LEAD_STEPS:
            return None

        earlier_excess = median(losses[-CONFIRM_STEPS:-RECENT_STEPS]) - self.level
        excess = median(losses[-RECENT_STEPS:]) - self.level
        if excess <= max(self.outlier_distance * RECOVERY_FRACTION, 0.6 * earlier_excess):  # the loss is recovering
            return None

        last_turn, num_rises = _find_turning_points(losses, self.outlier_distance / 2)
        first_step = step - len(losses) + 1
        ratios = [abs(loss - self.level) / self.level + 1 for loss in losses]
        is_high = max(median(ratios[i : i + 5]) for i in range(len(ratios) - 4)) > HIGH_LOSS_RATIO
        is_rare = num_rises <= 1 and self.stable_steps > 1.25 * max(CONFIRM_STEPS, last_turn)
        has_spike_shape = last_turn > 0 and ((is_high and is_rare) or max(ratios) > HUGE_LOSS_RATIO)

        if self.has_outlier_update or has_spike_shape:
            if len(losses) < min(last_turn + CONFIRM_STEPS, MAX_EPISODE_STEPS):
                return None
            return LossAnomaly("spike", first_step, first_step + last_turn, self.level, self.level + excess)
        if len(losses) >= 2 * CONFIRM_STEPS and excess > self.outlier_distance / 2:
            return LossAnomaly("shift", first_step, first_step, self.level, self.level + excess)
        return None


def _estimate_noise(losses: list[float]) -> float:
    """Estimate the losses' standard deviation from consecutive differences, which makes it robust to trends."""
    return median(abs(after - before) for before, after in pairwise(losses))


def _find_turning_points(losses: list[float], min_change: float) -> tuple[int, int]:
    """Find where the loss rises, or falls much faster than before, by at least ``min_change``.

    Returns:
        The index of the last turning point (0 if there is none), and the number of separate rises.
    """
    min_change = max(min_change, 4 * _estimate_noise(losses))
    relative_noise = median(abs(after / before - 1) if before else 0 for before, after in pairwise(losses))
    min_fraction = max(0.1, 4 * relative_noise)
    smoothed = [median(losses[i : i + 3]) for i in range(len(losses) - 2)]

    last_turn = 0
    rises: list[int] = []
    for i in range(1, len(smoothed)):
        before = smoothed[max(0, i - 3)]
        change = smoothed[i] - before
        earlier_fall = max(0.0, smoothed[max(0, i - 6)] - before)
        threshold = max(min_change, abs(before) * min(min_fraction, 0.5))
        falls_faster = i >= 6 and min(losses[i - 3 : i]) - max(losses[i : i + 3]) - 1.5 * earlier_fall > threshold
        is_drop = losses[i - 1] > 4 * max(losses[i : i + 3]) > 0
        if i >= LEAD_STEPS and median(losses[i : i + LEAD_STEPS]) - median(losses[i - LEAD_STEPS : i]) > threshold / 2:
            rises.append(i)
        if change > threshold or falls_faster or is_drop:
            last_turn = i

    num_rises = sum(1 for before, after in pairwise([LEAD_STEPS, *rises]) if after - before > LEAD_STEPS)
    return last_turn, num_rises
