"""Choose how often the state is captured when the policy says ``auto``: as often as the overhead budget allows.

The budget covers everything that protection costs. First comes what each step pays anyway. Captures get most of the
rest, and replays of parts of the model get what remains. The interval never gets longer than ``MAX_LOSS_S`` of work,
even if the budget is exceeded. A fault costs that and the time until a capture is safe (``gemini.protocol.lag``).

Ranks measure different costs but must capture the same steps. Each rank therefore only requests an interval, and the
vaults agree on the longest request. Every interval is a power of two, so its steps are also steps of every shorter
interval.

A rank that has missed a capture does not wait for the next interval. As soon as it has memory, it asks all ranks for a
step that lies ``LEAD_S`` ahead, so that they hear of it in time (``extra_step``).
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass

from lmres.gemini.protocol.retention import is_lasting

MAX_LOSS_S = 5.0
LEAD_S = 0.25
OVERDUE_S = MAX_LOSS_S + 1.0
"""So much work without a capture is reported. An extra step that comes soon stays below it."""
LEAST_SHARE = 0.05
"""The part of the budget that captures and replays get even if the steps alone use it up."""
REPLAY_SHARE = 0.25
"""The part that replays get of what the steps leave."""
RECENT = 5
SHORTER_BELOW = 0.75
FADES = 0.9
MEMORY_S = 30.0
"""In the reported cost, a span that is so much older counts 1/e as much."""
FIRST_OF_REPLICA = 64
"""The first interval in ``mode: quorum``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CostSpan:
    """The time from one capture to the next, and how much of it protection took.

    ``steps_s``: the patches in all steps. ``capture_s``, ``replay_s``: the program waited. ``beside_s``:
    processor time that other threads and processes took from the program. ``copy_steps``: steps that the program made
    until its device had finished the copy. No other capture can begin meanwhile.
    """

    steps: int
    wall_s: float
    steps_s: float = 0.0
    capture_s: float = 0.0
    replay_s: float = 0.0
    beside_s: float = 0.0
    copy_steps: int = 0


class CapturePace:
    """Keeps the capture interval (in steps) and the intervals that this rank requests. ``interval`` is in force.
    ``wanted`` and ``replays_wanted`` are the requests for captures and replays, 0 before the first measurement."""

    def __init__(self, interval_steps: int, overhead_budget: float, keep_every: int = 0) -> None:
        """Create the pace. ``interval_steps`` 0 means measured. ``overhead_budget`` is a fraction of the step time.
        ``keep_every``: its multiples are due too; 0 for none."""
        self.interval = interval_steps or 1
        self.is_measured = interval_steps == 0
        self.wanted = self.replays_wanted = 0
        self.step_s = 0.0
        """The usual time of a step, 0 before the first measurement."""
        self._budget = overhead_budget
        self._keep_every = keep_every
        self._spans: deque[CostSpan] = deque(maxlen=RECENT)
        self._replay_s = 0.0
        self._spent_s: dict[str, float] = {}
        self._wall_s = 0.0

    def is_due(self, step: int) -> bool:
        return step > 0 and (step % self.interval == 0 or self.is_kept(step))

    def is_kept(self, step: int) -> bool:
        """Return whether this step must be captured, because it stays in files."""
        return is_lasting(step, self._keep_every)

    def due_before(self, step: int) -> int:
        """Return the last step of the interval before this one."""
        return (step - 1) // self.interval * self.interval

    def extra_step(self, step: int, step_s: float) -> int | None:
        """Return the step to ask for in place of a missed capture; None if the next regular one is too near."""
        lead = 1 + math.ceil(LEAD_S / max(step_s, 1e-6))
        return step + lead if step + 2 * lead <= self.due_before(step) + self.interval else None

    def passed(self, span: CostSpan) -> None:
        """Add a finished span and update the requested intervals."""
        self._spans.append(span)
        spent = {"steps": span.steps_s, "captures": span.capture_s, "replays": span.replay_s, "beside": span.beside_s}
        weight = math.exp(-span.wall_s / MEMORY_S)
        self._spent_s = {source: weight * self._spent_s.get(source, 0.0) + took_s for source, took_s in spent.items()}
        self._wall_s = weight * self._wall_s + span.wall_s
        step_s = statistics.median(max(1e-6, (s.wall_s - s.capture_s - s.replay_s) / s.steps) for s in self._spans)
        self.step_s = step_s
        idle = min(s.beside_s / s.wall_s for s in self._spans)  # the part that does not depend on captures
        left = max(self._budget - idle - span.steps_s / span.wall_s, LEAST_SHARE * self._budget)
        cost_s = statistics.median(s.capture_s + s.beside_s - idle * s.wall_s for s in self._spans)
        self._replay_s = max(span.replay_s, FADES * self._replay_s)  # most spans have none
        affordable = cost_s / ((1 - REPLAY_SHARE) * left * step_s)
        interval = _shortest(self.wanted, max(affordable, statistics.median(s.copy_steps for s in self._spans)))
        self.wanted = min(interval, _longest(step_s))
        self.replays_wanted = _shortest(self.replays_wanted, self._replay_s / (REPLAY_SHARE * left * step_s))

    def is_late(self, *, steps: int, since_s: float) -> bool:
        """Return whether steps are so slow that the next capture must come sooner, and request that. Before the first
        measurement this shortens the first interval."""
        if not self.is_measured or since_s < MAX_LOSS_S or steps < 1:
            return False
        longest = _longest(since_s / steps)
        if longest >= (self.wanted or self.interval):
            return False
        self.wanted = longest
        return True

    @property
    def overhead(self) -> dict[str, float]:
        """Return the recent cost of protection by source, as fractions of the run time. ``captures`` and ``replays``
        are timed. ``steps`` and ``beside`` are estimates, which only serve to choose the interval."""
        return {source: spent_s / self._wall_s for source, spent_s in self._spent_s.items()}


def waiting_share(overhead: Mapping[str, float]) -> float:
    """Return the measured part of ``CapturePace.overhead``: the program waited for captures and replays."""
    return overhead.get("captures", 0.0) + overhead.get("replays", 0.0)


def _shortest(before: int, needed: float) -> int:
    """Return the smallest power of two that is long enough. Near a border the old value stays, to avoid changes."""
    interval = 1 << max(0, math.ceil(math.log2(max(needed, 1.0))))
    return before if before // 2 == interval and needed > SHORTER_BELOW * interval else interval


def _longest(step_s: float) -> int:
    """Return the longest interval whose steps take at most ``MAX_LOSS_S``."""
    return 1 << max(0, math.floor(math.log2(max(MAX_LOSS_S / step_s, 1.0))))
