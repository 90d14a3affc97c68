"""Tell a spike of the loss from its noise, from a bump that passes, and from other data. Pure.

An *episode* begins with a loss far from its level, or with an update far larger than any before. It ends when the loss
is back. If the loss stays high instead, the shape of the episode says why:

- After a change of the data the loss jumps once, and then falls, fastest at first. That is a ``shift``.
- Any later *turn* shows a cause that has gone on or has ended: the loss rises further, or suddenly falls faster. That
  is a ``spike``, and its cause has lasted until the last turn. So is any episode with a wild update.
- But a loss that jumps again and again has no level, as in reinforcement learning. So turns count only if it has been
  quiet for longer than they took, and has risen at most twice. Or if it has grown ``HUGE`` times.

A learning rate that has fallen and rises again, as in a warm restart, explains a higher loss: the level is unknown.

PaLM (Chowdhery et al. 2022, section 5.1) went back to before a spike, and left out the batches around it.
"""

from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median
from typing import Literal, NamedTuple

HISTORY, RECENT = 64, 16
"""The steps from which the noise and the level are taken."""
PATIENCE, LONGEST = 32, 256
"""The steps for which the loss must stay high after its last turn, and after which any episode is the new level."""
LEAD, MARGIN = 8, 2
"""An episode may have begun so many steps before it is noticed, and its cause so many more."""
NEWS = {"spike": (1000, 2), "shift": (10_000, 10)}
"""After a message, another needs so many steps, or so many times the loss."""
WILD = 5
HIGH = 1.6
HUGE = 30
NEAR = 0.2
"""Of the distance that begins an episode. A median of many steps tells a much smaller one from noise."""


class HighLoss(NamedTuple):
    """The loss has gone from ``level`` to ``loss`` since ``step``. ``until``: the last step of its cause."""

    kind: Literal["spike", "shift"]
    step: int
    until: int
    level: float
    loss: float


@dataclass(kw_only=True)
class SpikeJudge:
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

    def add(self, step: int, loss: float, update: float, rate: float) -> HighLoss | None:
        """Judge a step by its finite loss, the size of its update and its learning rate."""
        if self.rate < min(rate, self.top_rate) and rate < WILD * self.top_rate:
            self.calm = []
            self.episode = []
            self.far = 0.0
        self.rate = rate
        is_wild = update > WILD * self.top_update > 0
        if not self.episode:
            if not (self.far and (is_wild or self._is_far(loss))):
                self.quiet += 1
                self._learn(step, [loss], update)
                return None
            self.is_wild = False
            while len(self.episode) < LEAD and self.calm[-1] > self.level + self.far / 2:
                self.episode.insert(0, self.calm.pop())
        self.episode.append(loss)
        self.is_wild |= is_wild
        found = None if (is_back := self._is_back()) else self._high_loss(step)
        if is_back or len(self.episode) >= LONGEST or (found is not None and found.kind == "spike"):
            if sum(map(self._is_far, self.episode)) >= LEAD // 2:
                self.quiet = max(-2 * LONGEST, min(0, self.quiet) - 2 * len(self.episode))
            last = self.episode[len(self.episode) // 2 :]
            self.episode = []
            self.calm = self.calm if is_back else []
            self._learn(0, last[-HISTORY:], update)
        return found

    def blown_up(self, step: int) -> HighLoss | None:
        """Return the spike that has led to NaN in this step, if there is one."""
        losses = self.episode
        if len(losses) < 2 or losses[-1] <= self.level + self.far:
            return None
        return HighLoss("spike", step - len(losses), step, self.level, losses[-1])

    def is_news(self, found: HighLoss) -> bool:
        """Return whether to tell people: not if they have lately heard of a loss that was nearly as high."""
        steps, factor = NEWS[found.kind]
        if found.step < self.told[0] + steps and found.loss < factor * self.told[1]:
            return False
        self.told = found.step, found.loss
        return True

    def _learn(self, step: int, losses: list[float], update: float) -> None:
        calm = (self.calm + losses)[-HISTORY:]
        self.calm = calm
        self.top_update = max(self.top_update, update)
        self.top_rate = max(self.top_rate, self.rate)
        if len(calm) < RECENT:
            self.far = 0.0
        elif step % LEAD == 0 or not self.far:
            self.level = min(median(calm), median(calm[-RECENT:]))
            self.top_level = max(self.top_level, self.level)
            noise = _noise(calm)
            stair = median(calm[-LEAD:]) - median(calm[-2 * LEAD : -LEAD])
            if stair > max(2.5 * noise, self.level / 10):
                self.quiet = min(0, self.quiet)
            # A loss that is not positive has no scale. One that has nearly vanished keeps that of its beginning.
            self.far = max(6 * noise, self.level / 5, self.top_level / 50) if self.level > 0 else 0.0

    def _is_far(self, loss: float) -> bool:
        return not min(self.level / 2, self.level - self.far) <= loss <= self.level + self.far

    def _is_back(self) -> bool:
        last = self.episode[-min(PATIENCE, max(3, len(self.episode) // 2)) :]
        is_near = self.level / 2 <= median(last) <= self.level + self.far * NEAR
        return len(self.episode) > len(last) and is_near and not any(map(self._is_far, last[-3:]))

    def _high_loss(self, step: int) -> HighLoss | None:
        losses = self.episode
        if len(losses) < PATIENCE or len(losses) % LEAD:
            return None
        before, now = (median(part) - self.level for part in (losses[-PATIENCE:-RECENT], losses[-RECENT:]))
        if now <= max(self.far * NEAR, 0.6 * before):  # it is on its way back
            return None
        (turn, rises), first = _turns(losses, self.far / 2), step - len(losses) + 1
        times = [abs(loss - self.level) / self.level + 1 for loss in losses]
        is_high = max(median(times[at : at + 5]) for at in range(len(times) - 4)) > HIGH
        is_rare = rises <= 1 and self.quiet > 1.25 * max(PATIENCE, turn)
        if self.is_wild or (turn and ((is_high and is_rare) or max(times) > HUGE)):
            is_due = len(losses) >= min(turn + PATIENCE, LONGEST)
            if not is_due:
                return None
            return HighLoss("spike", first, first + turn, self.level, self.level + now)
        is_due = len(losses) >= 2 * PATIENCE and now > self.far / 2
        if not is_due:
            return None
        return HighLoss("shift", first, first, self.level, self.level + now)


def _noise(losses: list[float]) -> float:
    """Return about the standard deviation, whatever the trend is."""
    return median(abs(after - before) for before, after in pairwise(losses))


def _turns(losses: list[float], least: float) -> tuple[int, int]:
    """Return the last place at which the loss rises, or falls much faster than before, by ``least``; 0 for none. And
    return how often it has begun to rise."""
    least = max(least, 4 * _noise(losses))
    turn = 0
    rises = list[int]()
    share = max(0.1, 4 * median(abs(after / before - 1) if before else 0 for before, after in pairwise(losses)))
    ahead = [median(losses[at : at + 3]) for at in range(len(losses) - 2)]
    for at in range(1, len(ahead)):
        before = ahead[max(0, at - 3)]
        change = ahead[at] - before
        fallen = max(0.0, ahead[max(0, at - 6)] - before)
        enough = max(least, abs(before) * min(share, 0.5))
        is_faster = at >= 6 and min(losses[at - 3 : at]) - max(losses[at : at + 3]) - 1.5 * fallen > enough
        is_drop = losses[at - 1] > 4 * max(losses[at : at + 3]) > 0
        if at >= LEAD and median(losses[at : at + LEAD]) - median(losses[at - LEAD : at]) > enough / 2:
            rises.append(at)
        if change > enough or is_faster or is_drop:
            turn = at
    return turn, sum(after - before > LEAD for before, after in pairwise([LEAD, *rises]))
