"""Choose how often the state is captured: so that snapshots and repeated steps together cost least. Pure.

If a snapshot costs C seconds and a failure comes every M seconds, that interval is sqrt(2 C M) (Young, CACM 1974). C is
measured, and M follows the run's own failures. Then three limits apply, of which a later one wins:

1. A snapshot comes at least every ``MAX_INTERVAL_S``, since replicas are compared at it, and for each checkpoint.
2. Protection stays within the overhead budget. What each step and each second pay anyway is taken off first.
3. The policy's ``max_interval_s``.

Replays of parts of the model get their interval in the same way, from a smaller share of the budget.

Ranks measure different costs but must capture the same steps. Each rank therefore only requests an interval, and the
vaults agree on the longest request. Every interval is a power of two, so its steps are also steps of every shorter
interval.

A rank that has missed a capture does not wait for the next interval. As soon as it has memory, it asks all ranks for a
step that lies ``PROPAGATION_DELAY_S`` ahead, so that they hear of it in time (``extra_step``).
"""

import math
import statistics
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

from lmres.gemini.protocol.retention import is_permanent_step

INITIAL_MTBF_S = 600.0
"""The time between failures that a run is assumed to have at its start, and after each failure."""
MTBF_UPTIME_FACTOR = 4
"""Failures come in groups. So the next one is expected within so many times the time since the last one."""
MAX_INTERVAL_S = 600.0
INITIAL_INTERVAL_S = 5.0
"""The most work between two captures until their cost is known."""
MAX_INITIAL_GROWTH = 4
"""At first an interval grows at most by this factor, since the first captures are dearer than later ones."""
TRANSFER_WEIGHT = 0.05
"""How much a training is assumed to slow down while its snapshot is hashed and crosses the network."""
PROPAGATION_DELAY_S = 0.25
"""The time in which all ranks hear of something. A snapshot that is safe so soon has caused no traffic to speak of."""
MIN_BUDGET_SHARE = 0.75
"""The part of the budget that captures and replays get even if the steps alone use it up."""
REPLAY_SHARE = 0.25
"""The part that replays get of what the steps leave."""
SAMPLE_WINDOW = 5
HYSTERESIS = 1.2
"""An interval is not halved for a change of less than this factor."""
REPLAY_COST_DECAY = 0.9
OVERHEAD_DECAY_S = 30.0
"""In the reported cost, a span that is so much older counts 1/e as much."""

IntervalReason: TypeAlias = Literal[
    "unmeasured", "failures", "corruption", "files", "budget", "device", "bound", "fixed"
]


@dataclass(frozen=True, slots=True, kw_only=True)
class IntervalConfig:
    """What the policy and the history of the run say about the interval.

    Attributes:
        interval_steps: A fixed interval; 0 if it is measured.
        overhead_budget: The share of the time that protection may cost.
        max_interval_s: The most work between two captures, whatever they cost.
        keep_every: Its multiples are due too; 0 for none.
        files_s, files_steps: The intervals of checkpoints, each of which needs a new snapshot.
        replay_steps: The least interval of replays; 0 for none.
        run_s, failures: The run's time and its failures before this worker started.
        is_of_replica: In quorum mode a snapshot is needed only if all replicas are lost. That is taken to be ten times
            rarer than a failure, and the first interval is long.
    """

    interval_steps: int = 0
    overhead_budget: float = 0.01
    max_interval_s: float | None = None
    keep_every: int = 0
    checkpoint_interval_s: float | None = None
    checkpoint_interval_steps: int | None = None
    replay_steps: int = 0
    run_s: float = 0.0
    failures: int = 0
    is_quorum_mode: bool = False

    @property
    def first_interval(self) -> int:
        """The interval until the ranks have asked for one."""
        if self.interval_steps:
            return self.interval_steps
        return 64 if self.is_quorum_mode else 1

    def expected_mtbf_s(self, uptime_s: float) -> float:
        """Return the expected time between two failures, after this worker has trained for so long."""
        mean_s = (INITIAL_MTBF_S + self.run_s + uptime_s) / (1 + self.failures)
        expected_s = min(mean_s, INITIAL_MTBF_S + MTBF_UPTIME_FACTOR * uptime_s)
        if self.is_quorum_mode:
            return expected_s * 10
        return expected_s


@dataclass(frozen=True, slots=True, kw_only=True)
class CostSample:
    """The time from one capture to the next, and how much of it protection took.

    Attributes:
        steps_s: The patches in all steps.
        capture_s, replay_s: The program waited.
        beside_s: Processor time that the copying thread and the vault took from the program.
        agent_s: The same for the agent, which does not depend on captures.
        safe_after_s: From the capture until its step was safe.
        copy_steps: Steps that the program made until its device had finished the copy. No other capture can begin
            meanwhile.
    """

    steps: int
    wall_s: float
    patches_s: float = 0.0
    capture_s: float = 0.0
    replay_s: float = 0.0
    background_s: float = 0.0
    agent_s: float = 0.0
    safe_after_s: float = 0.0
    copy_steps: int = 0

    @property
    def cost_s(self) -> float:
        """What its snapshot has cost."""
        return self.capture_s + self.background_s + TRANSFER_WEIGHT * max(0.0, self.safe_after_s - PROPAGATION_DELAY_S)


@dataclass(frozen=True, slots=True, kw_only=True)
class IntervalChoice:
    """The intervals that one rank requests, and why.

    Attributes:
        steps, replay_steps: Between two captures, and between two replays. 0: no request.
        step_s, cost_s: The usual time of a step, and the cost of a snapshot. 0 until they are measured.
    """

    steps: int = 0
    replay_steps: int = 0
    reason: IntervalReason = "unmeasured"
    step_s: float = 0.0
    cost_s: float = 0.0
    between_failures_s: float = 0.0


class BufferShortage:
    """Measures the training that a rank does while it has no free buffer for a snapshot.

    The longest step is left out. It may contain a callback or a breakpoint, which is no work that a fault would undo,
    and during which the other ranks cannot release the buffers either.
    """

    def __init__(self, step: int, now_s: float) -> None:
        self.steps = 0
        self._first_step = step
        self._began_s = now_s
        self._last_s = now_s
        self._longest_s = 0.0

    def extend(self, step: int, now_s: float) -> None:
        """Note that no buffer is free at the boundary after this step either."""
        self.steps = step - self._first_step
        self._longest_s = max(self._longest_s, now_s - self._last_s)
        self._last_s = now_s

    @property
    def work_s(self) -> float:
        return self._last_s - self._began_s - self._longest_s


class IntervalTuner:
    """Keeps the capture ``interval`` that is in force, in steps, and the ``choice`` of this rank."""

    def __init__(self, rules: IntervalConfig) -> None:
        self.rules = rules
        self.interval = rules.first_interval
        self.is_adaptive = rules.interval_steps == 0
        self.choice = IntervalChoice(reason="unmeasured" if self.is_adaptive else "fixed")
        self._samples: deque[CostSample] = deque(maxlen=SAMPLE_WINDOW)
        self._replay_s = 0.0
        self._uptime_s = 0.0
        self._wall_s = 0.0
        self._spent_s: dict[str, float] = {}
        self._late_after_s = rules.max_interval_s or math.inf
        if self.is_adaptive:
            self._late_after_s = min(INITIAL_INTERVAL_S, self._late_after_s)

    def set_group_interval(self, agreed: int) -> None:
        """Use the interval that the group has agreed on; 0 if no rank has asked for one."""
        if self.is_adaptive or self.rules.max_interval_s is not None:
            self.interval = agreed or self.rules.first_interval

    def is_due(self, step: int) -> bool:
        fixed = self.rules.interval_steps or self.interval
        return step > 0 and (step % self.interval == 0 or step % fixed == 0 or self.is_permanent(step))

    def is_permanent(self, step: int) -> bool:
        """Return whether this step must be captured, because it stays in files."""
        return is_permanent_step(step, self.rules.keep_every)

    def previous_due_step(self, step: int) -> int:
        """Return the last step of the interval before this one."""
        return (step - 1) // self.interval * self.interval

    def extra_step(self, step: int, step_s: float) -> int | None:
        """Return the step to ask for in place of a missed capture; None if the next regular one is too near."""
        lead_steps = 1 + math.ceil(PROPAGATION_DELAY_S / max(step_s, 1e-6))
        if step + 2 * lead_steps <= self.previous_due_step(step) + self.interval:
            return step + lead_steps
        return None

    def add_sample(self, sample: CostSample) -> None:
        """Add a finished span, and choose anew."""
        rules = self.rules
        spans = self._samples
        self._accumulate(sample)
        step_times_s = ((recent.wall_s - recent.capture_s - recent.replay_s) / recent.steps for recent in spans)
        step_s = statistics.median(max(1e-6, time_s) for time_s in step_times_s)
        costs_s = sorted(recent.cost_s for recent in spans)
        cost_s = costs_s[len(spans) // SAMPLE_WINDOW]  # other load only adds to a measurement

        steps = rules.interval_steps
        replay_steps = 0
        reason: IntervalReason = "fixed"
        if self.is_adaptive:
            fixed_overhead = min((recent.agent_s + recent.patches_s) / recent.wall_s for recent in spans)
            remaining_budget = max(rules.overhead_budget - fixed_overhead, MIN_BUDGET_SHARE * rules.overhead_budget)
            steps, reason = self._snapshot_interval(cost_s, (1 - REPLAY_SHARE) * remaining_budget, step_s)
            replay_steps, _ = self._optimal_interval(self._replay_s, REPLAY_SHARE * remaining_budget, step_s)
            late_s = max(2 * steps * step_s, INITIAL_INTERVAL_S)
            self._late_after_s = min(late_s, rules.max_interval_s or math.inf)
        if rules.max_interval_s is not None and steps * step_s > rules.max_interval_s:
            steps = _floor_power_of_two(rules.max_interval_s / step_s)
            reason = "bound"

        self.choice = IntervalChoice(
            steps=steps,
            replay_steps=max(rules.replay_steps, replay_steps) if rules.replay_steps else 0,
            reason=reason,
            step_s=round(step_s, 6),
            cost_s=round(cost_s, 6),
            between_failures_s=round(rules.expected_mtbf_s(self._uptime_s)),
        )

    def _snapshot_interval(self, cost_s: float, share: float, step_s: float) -> tuple[int, IntervalReason]:
        """Return the optimal interval, adjusted for hysteresis, the device's copy time and the initial growth limit."""
        previous_steps = self.choice.steps
        steps, reason = self._optimal_interval(cost_s, share, step_s)
        if steps < previous_steps:
            tolerated_steps, _ = self._optimal_interval(cost_s, share, step_s / HYSTERESIS)
            if previous_steps <= tolerated_steps:
                steps = previous_steps

        copy_steps = statistics.median(span.copy_steps for span in self._samples)
        if steps < copy_steps:
            steps = _ceil_power_of_two(copy_steps)
            reason = "device"

        if len(self._samples) < SAMPLE_WINDOW:
            max_steps = MAX_INITIAL_GROWTH * (previous_steps or self.rules.first_interval)
            if steps > max_steps:
                return max_steps, "unmeasured"
        return steps, reason

    def _accumulate(self, sample: CostSample) -> None:
        self._samples.append(sample)
        self._uptime_s += sample.wall_s
        self._replay_s = max(sample.replay_s, REPLAY_COST_DECAY * self._replay_s)  # most spans have none

        background_s = sample.background_s + sample.agent_s
        weight = math.exp(-sample.wall_s / OVERHEAD_DECAY_S)
        spent = {
            "steps": sample.patches_s,
            "captures": sample.capture_s,
            "replays": sample.replay_s,
            "beside": background_s,
        }
        self._spent_s = {source: weight * self._spent_s.get(source, 0.0) + took_s for source, took_s in spent.items()}
        self._wall_s = weight * self._wall_s + sample.wall_s

    def _optimal_interval(self, cost_s: float, share: float, step_s: float) -> tuple[int, IntervalReason]:
        """Return the interval for something that costs ``cost_s`` each time, and may take this share of the time."""
        rules = self.rules
        upper_bounds: dict[IntervalReason, float] = {
            "failures": young_interval_s(cost_s, rules.expected_mtbf_s(self._uptime_s)) / step_s,
            "corruption": MAX_INTERVAL_S / step_s,
            "files": min(
                (rules.checkpoint_interval_s or math.inf) / step_s, rules.checkpoint_interval_steps or math.inf
            ),
        }
        reason = min(upper_bounds, key=upper_bounds.__getitem__)
        steps = _floor_power_of_two(upper_bounds[reason])
        min_affordable_steps = _ceil_power_of_two(cost_s / (share * step_s))
        if min_affordable_steps > steps:
            return min_affordable_steps, "budget"
        return steps, reason

    def shorten_if_late(self, *, steps: int, since_s: float) -> bool:
        """Return whether steps have become so slow that the next capture must come sooner, and request that."""
        if since_s < self._late_after_s or steps < 1:
            return False
        max_steps = _floor_power_of_two(self._late_after_s * steps / since_s)
        if max_steps >= (self.choice.steps or self.interval):
            return False
        reason: IntervalReason = "bound" if self._late_after_s == self.rules.max_interval_s else self.choice.reason
        self.choice = replace(self.choice, steps=max_steps, reason=reason, step_s=round(since_s / steps, 6))
        return True

    def is_overdue(self, *, steps: int, work_s: float) -> bool:
        """Return whether so much work without a capture is far more than was planned."""
        return work_s > self._late_after_s + 1 and steps > self.interval

    def overhead(self, since_s: float = 0.0, capture_s: float = 0.0, replay_s: float = 0.0) -> dict[str, float]:
        """Return the recent cost of protection by source, as fractions of the run time. ``captures`` and ``replays``
        are timed. ``steps`` and ``beside`` are estimates, which only serve to choose the interval.

        The arguments describe the running span. It counts once it is longer than the recent ones together.
        """
        shares = {source: spent_s / self._wall_s for source, spent_s in self._spent_s.items()}
        if shares and since_s > self._wall_s:
            shares["captures"] = (self._spent_s["captures"] + capture_s) / (self._wall_s + since_s)
            shares["replays"] = (self._spent_s["replays"] + replay_s) / (self._wall_s + since_s)
        return shares


def young_interval_s(cost_s: float, mtbf_s: float) -> float:
    """Return the interval with the least loss, if a copy costs ``cost_s`` and a fault comes every ``between_s``."""
    return math.sqrt(2 * cost_s * mtbf_s)


def replay_interval(snapshot_interval: int, wanted: int) -> int:
    """Return the steps between two replays, which come at steps that have a snapshot."""
    return snapshot_interval * math.ceil(wanted / snapshot_interval)


def blocking_fraction(overhead: Mapping[str, float]) -> float:
    """Return the measured part of ``IntervalTuner.overhead``: the program waited for captures and replays."""
    return overhead.get("captures", 0.0) + overhead.get("replays", 0.0)


def _ceil_power_of_two(steps: float) -> int:
    """Return the smallest power of two that is not below ``steps``."""
    return 1 << math.ceil(math.log2(max(steps, 1.0)))


def _floor_power_of_two(steps: float) -> int:
    """Return the largest power of two that is not above ``steps``, and at least 1."""
    return 1 << math.floor(math.log2(max(steps, 1.0)))
