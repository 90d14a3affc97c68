"""Tell a spike of the loss from its noise, from a bump that passes, and from other data. Pure.

An *episode* begins with a loss far from its level, or with an update far larger than any before. It ends when the loss
is back. If the loss stays high instead, the shape of the episode says why:

- After a change of the data the loss jumps once, and then falls, fastest at first. That is a ``shift``.
- Any later *turn* shows a cause that has gone on or has ended: the loss rises further, or suddenly falls faster. That
  is a ``spike``, and its cause has lasted until the last turn. So is any episode with a wild update.
- But a loss that jumps again and again has no level, as in reinforcement learning. So turns count only if it has been
  quiet for longer than they took, and has risen at most twice. Or if it has grown ``HUGE_LOSS_RATIO`` times.

A learning rate that has fallen and rises again, as in a warm restart, explains a higher loss: the level is unknown.

PaLM (Chowdhery et al. 2022, section 5.1) went back to before a spike, and left out the batches around it.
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
"""Number of steps for which the loss must stay high after its last turn."""
MAX_EPISODE_STEPS = 256
"""Number of steps after which any episode becomes the new level."""
LEAD_STEPS = 8
"""An episode may have begun this many steps before it is noticed."""
MARGIN_STEPS = 2
"""The cause of an episode may precede it by this many steps."""
REPORT_THRESHOLDS = {"spike": (1000, 2), "shift": (10_000, 10)}
"""After a message, another needs so many steps, or so many times the loss."""
OUTLIER_FACTOR = 5
HIGH_LOSS_RATIO = 1.6
HUGE_LOSS_RATIO = 30
RECOVERY_FRACTION = 0.2
"""Of the distance that begins an episode. A median of many steps tells a much smaller one from noise."""


class LossAnomaly(NamedTuple):
    """The loss has gone from ``level`` to ``loss`` since ``step``. ``until``: the last step of its cause."""

    kind: Literal["spike", "shift"]
    step: int
    until: int
    level: float
    loss: float


@dataclass(kw_only=True)
class SpikeDetector:
    """Gets the numbers of each step. Its fields are plain values, so that a snapshot can hold them.

    ``far``: the distance from the ``level`` that begins an episode; 0 while it is not known. ``top_level``,
    ``top_update``, ``top_rate``: the highest outside of episodes. ``told``: the step and the loss of the last news.
    ``quiet``: the steps since the loss last rose for more than a few batches, less twice the length of such episodes.
    """

    calm: list[float] = field(default_factory=list)
    episode: list[float] = field(default_factory=list)
    is_wild: bool = False
    level: float = 0.0
    far: float = 0.0
    rate: float = 0.0
    top_level: float = 0.0
    top_update: float = 0.0
    top_rate: float = 0.0
    quiet: int = 0
    told: tuple[int, float] = (0, 0.0)

    def add(self, step: int, loss: float, update: float, rate: float) -> LossAnomaly | None:
        """Judge a step by its finite loss, the size of its update and its learning rate."""
        if self.rate < min(rate, self.top_rate) and rate < OUTLIER_FACTOR * self.top_rate:
            self.calm = []
            self.episode = []
            self.far = 0.0
        self.rate = rate

        is_outlier_update = self.top_update > 0 and update > OUTLIER_FACTOR * self.top_update
        if not self.episode:
            starts_episode = self.far != 0 and (is_outlier_update or self._is_outlier(loss))
            if not starts_episode:
                self.quiet += 1
                self._update_baseline(step, [loss], update)
                return None
            self._start_episode()

        self.episode.append(loss)
        self.is_wild |= is_outlier_update
        if self._has_recovered():
            self._end_episode(update, has_recovered=True)
            return None

        anomaly = self._classify_episode(step)
        is_spike = anomaly is not None and anomaly.kind == "spike"
        if is_spike or len(self.episode) >= MAX_EPISODE_STEPS:
            self._end_episode(update, has_recovered=False)
        return anomaly

    def spike_before_nan(self, step: int) -> LossAnomaly | None:
        """Return the spike that has led to NaN in this step, if there is one."""
        losses = self.episode
        if len(losses) < 2 or losses[-1] <= self.level + self.far:
            return None
        return LossAnomaly("spike", step - len(losses), step, self.level, losses[-1])

    def should_report(self, anomaly: LossAnomaly) -> bool:
        """Return whether to tell people: not if they have lately heard of a loss that was nearly as high."""
        steps, factor = REPORT_THRESHOLDS[anomaly.kind]
        reported_step, reported_loss = self.told
        if anomaly.step < reported_step + steps and anomaly.loss < factor * reported_loss:
            return False
        self.told = (anomaly.step, anomaly.loss)
        return True

    def _start_episode(self) -> None:
        self.is_wild = False
        while len(self.episode) < LEAD_STEPS and self.calm[-1] > self.level + self.far / 2:
            self.episode.insert(0, self.calm.pop())

    def _end_episode(self, update: float, *, has_recovered: bool) -> None:
        num_outliers = sum(1 for loss in self.episode if self._is_outlier(loss))
        if num_outliers >= LEAD_STEPS // 2:
            self.quiet = max(-2 * MAX_EPISODE_STEPS, min(0, self.quiet) - 2 * len(self.episode))

        second_half = self.episode[len(self.episode) // 2 :]
        self.episode = []
        if not has_recovered:
            self.calm = []
        self._update_baseline(0, second_half[-HISTORY_STEPS:], update)

    def _update_baseline(self, step: int, losses: list[float], update: float) -> None:
        history = (self.calm + losses)[-HISTORY_STEPS:]
        self.calm = history
        self.top_update = max(self.top_update, update)
        self.top_rate = max(self.top_rate, self.rate)
        if len(history) < RECENT_STEPS:
            self.far = 0.0
        elif step % LEAD_STEPS == 0 or not self.far:
            self.level = min(median(history), median(history[-RECENT_STEPS:]))
            self.top_level = max(self.top_level, self.level)
            noise = _estimate_noise(history)
            recent_jump = median(history[-LEAD_STEPS:]) - median(history[-2 * LEAD_STEPS : -LEAD_STEPS])
            if recent_jump > max(2.5 * noise, self.level / 10):
                self.quiet = min(0, self.quiet)
            # A loss that is not positive has no scale. One that has nearly vanished keeps that of its beginning.
            if self.level > 0:
                self.far = max(6 * noise, self.level / 5, self.top_level / 50)
            else:
                self.far = 0.0

    def _is_outlier(self, loss: float) -> bool:
        return not min(self.level / 2, self.level - self.far) <= loss <= self.level + self.far

    def _has_recovered(self) -> bool:
        window = min(CONFIRM_STEPS, max(3, len(self.episode) // 2))
        recent = self.episode[-window:]
        is_near = self.level / 2 <= median(recent) <= self.level + self.far * RECOVERY_FRACTION
        return len(self.episode) > len(recent) and is_near and not any(map(self._is_outlier, recent[-3:]))

    def _classify_episode(self, step: int) -> LossAnomaly | None:
        losses = self.episode
        if len(losses) < CONFIRM_STEPS or len(losses) % LEAD_STEPS:
            return None

        earlier_excess = median(losses[-CONFIRM_STEPS:-RECENT_STEPS]) - self.level
        excess = median(losses[-RECENT_STEPS:]) - self.level
        if excess <= max(self.far * RECOVERY_FRACTION, 0.6 * earlier_excess):  # the loss is recovering
            return None

        last_turn, num_rises = _find_turning_points(losses, self.far / 2)
        first_step = step - len(losses) + 1
        ratios = [abs(loss - self.level) / self.level + 1 for loss in losses]
        is_high = max(median(ratios[i : i + 5]) for i in range(len(ratios) - 4)) > HIGH_LOSS_RATIO
        is_rare = num_rises <= 1 and self.quiet > 1.25 * max(CONFIRM_STEPS, last_turn)
        has_spike_shape = last_turn > 0 and ((is_high and is_rare) or max(ratios) > HUGE_LOSS_RATIO)

        if self.is_wild or has_spike_shape:
            if len(losses) < min(last_turn + CONFIRM_STEPS, MAX_EPISODE_STEPS):
                return None
            return LossAnomaly("spike", first_step, first_step + last_turn, self.level, self.level + excess)
        if len(losses) >= 2 * CONFIRM_STEPS and excess > self.far / 2:
            return LossAnomaly("shift", first_step, first_step, self.level, self.level + excess)
        return None


def _estimate_noise(losses: list[float]) -> float:
    """Return about the standard deviation, whatever the trend is."""
    return median(abs(after - before) for before, after in pairwise(losses))


def _find_turning_points(losses: list[float], min_change: float) -> tuple[int, int]:
    """Return the last place at which the loss rises, or falls much faster than before, by ``least``; 0 for none. And
    return how often it has begun to rise."""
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
