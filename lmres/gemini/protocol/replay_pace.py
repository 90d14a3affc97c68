"""Choose how often replay runs, and tell all ranks which model part is due at which step.

A snapshot is certified one replay pass after its capture, so the duration of a pass bounds the work that silent data
corruption can cost. Each rank requests an interval from its measured costs (``choose_replay_interval``), and the
coordinator announces a ``ReplayPace`` for the longest request. The snapshot interval plays no part in it.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

TARGET_PASS_S = 600.0
"""Replay takes more than ``USUAL_SHARE`` of the budget only to complete a pass within this time."""
USUAL_SHARE = 0.125
"""The share of the overhead budget that replay takes if a pass is short enough."""
RESERVED_SHARE = 0.25
"""The share of the overhead budget that snapshots leave for replay."""
MAX_SHARE = 0.5
"""The largest share of the overhead budget that replay takes, if snapshots do not need it."""
_TOLERANCE = 1.2
"""An affordable interval is kept unless the new one is longer by this factor, because a change wakes every vault."""


class ReplayLoad(NamedTuple):
    """The work of one replay pass on one rank.

    Attributes:
        parts: The number of model parts, each of which takes one replay.
        cost_s: The mean cost of a replay, or 0 until it is measured.
    """

    parts: int = 0
    cost_s: float = 0.0


@dataclass(frozen=True, slots=True)
class ReplayPace:
    """The steps at which all ranks replay. Each replay has a number, its *turn*, which selects the model part.

    Attributes:
        interval: The number of steps between two replays.
        first_step: The step of the first replay at this pace.
        first_turn: The turn of that replay.
    """

    interval: int
    first_step: int = 0
    first_turn: int = 0

    def turn_at(self, step: int) -> int | None:
        """Return the turn of the replay after ``step``, or None if no replay is due."""
        turns, remainder = divmod(step - self.first_step, self.interval)
        if turns < 0 or remainder:
            return None
        return self.first_turn + turns

    def next_step(self, step: int) -> int:
        """Return the first step after ``step`` at which a replay is due."""
        return self.first_step + max(0, (step - self.first_step) // self.interval + 1) * self.interval

    def with_interval(self, interval: int, *, after_step: int) -> "ReplayPace":
        """Return a pace that continues this rotation with another interval, without skipping a model part.

        The first replay after ``after_step`` is the same under both paces. The new pace therefore has a whole interval
        to reach all ranks. A rank that receives it later is not compared until then.
        """
        if interval == self.interval:
            return self
        first_step = self.next_step(after_step)
        return ReplayPace(interval, first_step, self.first_turn + (first_step - self.first_step) // self.interval)


def choose_replay_interval(
    load: ReplayLoad, *, step_s: float, budget: float, snapshot_overhead: float, previous: int
) -> int:
    """Return the number of steps between two replays that this rank requests, before the policy's minimum applies.

    Args:
        load: The measured work of a replay pass.
        step_s: The duration of a step.
        budget: The fraction of the run time that snapshots and replays may take together.
        snapshot_overhead: The fraction of the run time that snapshots take.
        previous: The interval that this rank requested last.
    """
    max_overhead = min(MAX_SHARE * budget, max(RESERVED_SHARE * budget, budget - snapshot_overhead))
    affordable = math.ceil(load.cost_s / (max_overhead * step_s))
    usual = math.ceil(load.cost_s / (USUAL_SHARE * budget * step_s))
    timely = math.floor(TARGET_PASS_S / (max(1, load.parts) * step_s))

    wanted = max(affordable, min(usual, timely))
    if max(affordable, wanted / _TOLERANCE) <= previous <= wanted:
        return previous
    return wanted
