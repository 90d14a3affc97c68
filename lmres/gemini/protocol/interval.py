"""Choose the snapshot interval that minimizes the combined cost of snapshots and of steps lost to failures.

If a snapshot costs C seconds and the mean time between failures (MTBF) is M seconds, the optimal interval is sqrt(2 C
M) (Young, CACM 1974). C is measured, and M is estimated from the run's failures. Three limits then apply, in increasing
order of priority:

1. A snapshot is taken for each checkpoint, and at least every ``MAX_INTERVAL_S`` so that replicas are compared.
2. Protection stays within the overhead budget, after subtracting the costs that do not depend on the interval.
3. The interval does not exceed the policy's ``max_interval_s``.

Replay gets a share of the same budget, and has its own interval (see ``replay_pace``).

Ranks measure different costs but must capture the same steps. Each rank therefore only requests an interval, and the
coordinator picks the longest request. Every computed interval is a power of two, so its steps are also steps of every
shorter interval.

A rank that has missed a capture does not wait for the next regular one. As soon as it has a buffer, it requests an
extra snapshot at a step ``PROPAGATION_DELAY_S`` ahead, so that the request reaches all ranks in time.
"""

import math
import statistics
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

from lmres.gemini.protocol.replay_pace import RESERVED_SHARE, TARGET_PASS_S, ReplayLoad, choose_replay_interval
from lmres.gemini.protocol.retention import is_permanent_step

INITIAL_MTBF_S = 600.0
"""The MTBF that is assumed at the start of a run. It also caps the estimate right after each failure."""
MTBF_UPTIME_FACTOR = 4
"""Failures come in bursts, so the cap on the MTBF grows by this multiple of the time since the last failure."""
MAX_INTERVAL_S = 600.0
INITIAL_INTERVAL_S = 5.0
"""The maximum training time between two captures until their cost is known."""
MAX_INITIAL_GROWTH = 4
"""The maximum growth factor of the interval during the first samples, because early captures are slower."""
TRANSFER_WEIGHT = 0.05
"""The assumed relative slowdown of training while a snapshot is hashed and replicated."""
PROPAGATION_DELAY_S = 0.25
"""The time for a message to reach all ranks. A snapshot that is safe this soon has no transfer cost."""
MIN_BUDGET_SHARE = 0.25
"""The share of the overhead budget that captures and replays get even if fixed costs exhaust the budget."""
SAMPLE_WINDOW = 5
HYSTERESIS = 1.2
"""The interval is not halved for a change in the measurements of less than this factor."""
OVERHEAD_DECAY_S = 30.0
"""The time constant of the exponential moving average of the reported overhead."""

IntervalReason: TypeAlias = Literal[
    "unmeasured", "failures", "corruption", "files", "budget", "device", "bound", "fixed"
]


@dataclass(frozen=True, slots=True, kw_only=True)
class IntervalConfig:
    """The policy settings and the failure history from which the snapshot interval is chosen.

    Attributes:
        interval_steps: A fixed snapshot interval, or 0 to adapt the interval to measurements.
        overhead_budget: The fraction of the run time that protection may cost.
        max_interval_s: The maximum training time between two captures, regardless of their cost.
        keep_every: Multiples of this step number are always captured. 0 disables that.
        checkpoint_interval_s: The time between two checkpoints, each of which needs a new snapshot.
        checkpoint_interval_steps: The number of steps between two checkpoints.
        replay_steps: The minimum number of steps between two replays, or 0 to disable replay.
        run_s: The duration of the run before this worker started.
        failures: The number of failures during that time.
        is_quorum_mode: In quorum mode, a snapshot is needed only if all replicas are lost. That is assumed to be ten
            times rarer than a single failure, and the initial interval is longer.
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
        """The snapshot interval that applies until a rank has requested one."""
        if self.interval_steps:
            return self.interval_steps
        return 64 if self.is_quorum_mode else 1

    def expected_mtbf_s(self, uptime_s: float) -> float:
        """Estimate the mean time between failures after this worker has trained for ``uptime_s`` seconds."""
        mean_s = (INITIAL_MTBF_S + self.run_s + uptime_s) / (1 + self.failures)
        expected_s = min(mean_s, INITIAL_MTBF_S + MTBF_UPTIME_FACTOR * uptime_s)
        if self.is_quorum_mode:
            return expected_s * 10
        return expected_s


@dataclass(frozen=True, slots=True, kw_only=True)
class CostSample:
    """The cost of protection in the period from one capture to the next.

    Attributes:
        steps: The number of steps in the period.
        wall_s: The duration of the period.
        patches_s: The time spent in lmres's patches during these steps.
        capture_s: The time for which the capture blocked the program.
        replay_s: The time for which replay blocked the program.
        background_s: The CPU time that the copy thread and the vault took away from the program.
        agent_s: The CPU time that the agent took away, which does not depend on captures.
        safe_after_s: The time from the capture until its step was safe.
        copy_steps: The number of steps until the device finished the copy. No other capture can start during them.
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
        """The estimated training time that the snapshot has cost."""
        return self.capture_s + self.background_s + TRANSFER_WEIGHT * max(0.0, self.safe_after_s - PROPAGATION_DELAY_S)


@dataclass(frozen=True, slots=True, kw_only=True)
class IntervalChoice:
    """The intervals that one rank requests, and the measurements behind them.

    Attributes:
        steps: The requested snapshot interval, or 0 for no request.
        replay_steps: The requested number of steps between two replays, or 0 for no request.
        replay_parts: The number of replays in one replay pass, or 0 until it is known.
        reason: The constraint that determined ``steps``.
        step_s: The typical duration of a step, or 0 until it is measured.
        cost_s: The cost of a snapshot, or 0 until it is measured.
        between_failures_s: The estimated mean time between failures.
    """

    steps: int = 0
    replay_steps: int = 0
    replay_parts: int = 0
    reason: IntervalReason = "unmeasured"
    step_s: float = 0.0
    cost_s: float = 0.0
    between_failures_s: float = 0.0


class BufferShortage:
    """Measures how long a rank trains while it has no free snapshot buffer.

    The longest step is excluded, because it may contain a callback or a breakpoint. Such a delay is not work that a
    failure would undo, and the other ranks cannot release buffers during it either.
    """

    def __init__(self, step: int, now_s: float) -> None:
        self.steps = 0
        self._first_step = step
        self._began_s = now_s
        self._last_s = now_s
        self._longest_s = 0.0

    def extend(self, step: int, now_s: float) -> None:
        """Record that there is still no free buffer at the step boundary after ``step``."""
        self.steps = step - self._first_step
        self._longest_s = max(self._longest_s, now_s - self._last_s)
        self._last_s = now_s

    @property
    def work_s(self) -> float:
        """The duration of the shortage, excluding its longest step."""
        return self._last_s - self._began_s - self._longest_s


class IntervalTuner:
    """Decides at which steps a rank captures, and derives the interval that it requests from measured costs.

    Attributes:
        interval: The snapshot interval that is in effect for the group.
        choice: The intervals that this rank currently requests.
    """

    def __init__(self, rules: IntervalConfig) -> None:
        self.rules = rules
        self.interval = rules.first_interval
        self.is_adaptive = rules.interval_steps == 0
        self.choice = IntervalChoice(reason="unmeasured" if self.is_adaptive else "fixed")
        self._samples: deque[CostSample] = deque(maxlen=SAMPLE_WINDOW)
        self._budget = rules.overhead_budget  # the part that remains after fixed costs
        self._uptime_s = 0.0
        self._wall_s = 0.0
        self._spent_s: dict[str, float] = {}
        self._late_after_s = rules.max_interval_s or math.inf
        if self.is_adaptive:
            self._late_after_s = min(INITIAL_INTERVAL_S, self._late_after_s)

    def set_group_interval(self, agreed: int) -> None:
        """Adopt the interval that the coordinator has chosen. 0 means that no rank has requested one."""
        if self.is_adaptive or self.rules.max_interval_s is not None:
            self.interval = agreed or self.rules.first_interval

    def is_due(self, step: int) -> bool:
        """Return whether a regular snapshot is due at this step."""
        fixed = self.rules.interval_steps or self.interval
        return step > 0 and (step % self.interval == 0 or step % fixed == 0 or self.is_permanent(step))

    def is_permanent(self, step: int) -> bool:
        """Return whether this step must be captured because its checkpoint is kept permanently."""
        return is_permanent_step(step, self.rules.keep_every)

    def next_due_step(self, step: int) -> int:
        """Return the first step from ``step`` on at which a regular snapshot is due."""
        intervals = (self.interval, self.rules.interval_steps, self.rules.keep_every)
        return min(step + -step % interval for interval in intervals if interval)

    def previous_due_step(self, step: int) -> int:
        """Return the last multiple of the interval before ``step``."""
        return (step - 1) // self.interval * self.interval

    def outlasts_a_message(self, step_s: float) -> bool:
        """Return whether a message reaches all ranks within one interval, given the duration of a step."""
        return self.interval * step_s >= PROPAGATION_DELAY_S

    def extra_step(self, step: int, step_s: float) -> int | None:
        """Return the step at which to make up for a missed capture, or None if a regular capture is near."""
        lead_steps = 1 + math.ceil(PROPAGATION_DELAY_S / max(step_s, 1e-6))
        if step + 2 * lead_steps <= self.previous_due_step(step) + self.interval:
            return step + lead_steps
        return None

    def add_sample(self, sample: CostSample) -> None:
        """Record the costs of a finished period, and recompute ``choice``."""
        rules = self.rules
        spans = self._samples
        self._accumulate(sample)
        step_times_s = ((recent.wall_s - recent.capture_s - recent.replay_s) / recent.steps for recent in spans)
        step_s = statistics.median(max(1e-6, time_s) for time_s in step_times_s)
        costs_s = sorted(recent.cost_s for recent in spans)
        cost_s = costs_s[len(spans) // SAMPLE_WINDOW]  # take a low sample: unrelated load only inflates the cost

        steps = rules.interval_steps
        reason: IntervalReason = "fixed"
        if self.is_adaptive:
            fixed_overhead = min((recent.agent_s + recent.patches_s) / recent.wall_s for recent in spans)
            self._budget = max(rules.overhead_budget - fixed_overhead, MIN_BUDGET_SHARE * rules.overhead_budget)
            steps, reason = self._snapshot_interval(cost_s, (1 - RESERVED_SHARE) * self._budget, step_s)
            late_s = max(2 * steps * step_s, INITIAL_INTERVAL_S)
            self._late_after_s = min(late_s, rules.max_interval_s or math.inf)
        if rules.max_interval_s is not None and steps * step_s > rules.max_interval_s:
            steps = _floor_power_of_two(rules.max_interval_s / step_s)
            reason = "bound"

        self.choice = replace(
            self.choice,
            steps=steps,
            reason=reason,
            step_s=round(step_s, 6),
            cost_s=round(cost_s, 6),
            between_failures_s=round(rules.expected_mtbf_s(self._uptime_s)),
        )

    def set_replay_load(self, load: ReplayLoad) -> None:
        """Recompute the replay interval in ``choice``. With a fixed snapshot interval, it is the policy's minimum."""
        choice = self.choice
        steps = self.rules.replay_steps
        if steps and self.is_adaptive and choice.step_s:
            wanted = choose_replay_interval(
                load,
                step_s=choice.step_s,
                budget=self._budget,
                snapshot_overhead=choice.cost_s / (choice.steps * choice.step_s),
                previous=choice.replay_steps,
            )
            steps = max(steps, wanted)
        self.choice = replace(choice, replay_steps=steps, replay_parts=load.parts)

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
        """Return the best snapshot interval in steps, and the constraint that determined it.

        Args:
            cost_s: The cost of one snapshot.
            share: The fraction of the run time that snapshots may take.
            step_s: The duration of a step.
        """
        rules = self.rules
        max_interval_s = MAX_INTERVAL_S
        pass_s = self.choice.replay_parts * self.choice.replay_steps * step_s
        if rules.checkpoint_interval_s and pass_s > TARGET_PASS_S:
            # Replay certifies checkpoints, which are up to one interval old when written. Make up for the slow pass.
            max_interval_s /= 2

        upper_bounds: dict[IntervalReason, float] = {
            "failures": young_interval_s(cost_s, rules.expected_mtbf_s(self._uptime_s)) / step_s,
            "corruption": max_interval_s / step_s,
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
        """Request a shorter interval if steps have become so slow that the next capture would be late.

        Args:
            steps: The number of steps since the last capture.
            since_s: The time since the last capture.

        Returns:
            Whether ``choice`` has changed.
        """
        if since_s < self._late_after_s or steps < 1:
            return False
        max_steps = _floor_power_of_two(self._late_after_s * steps / since_s)
        if max_steps >= (self.choice.steps or self.interval):
            return False
        reason: IntervalReason = "bound" if self._late_after_s == self.rules.max_interval_s else self.choice.reason
        self.choice = replace(self.choice, steps=max_steps, reason=reason, step_s=round(since_s / steps, 6))
        return True

    def is_overdue(self, *, steps: int, work_s: float) -> bool:
        """Return whether this many steps and seconds without a capture far exceed the planned interval."""
        return work_s > self._late_after_s + 1 and steps > self.interval

    def overhead(self, since_s: float = 0.0, capture_s: float = 0.0, replay_s: float = 0.0) -> dict[str, float]:
        """Return the recent cost of protection by source, as fractions of the run time.

        The unfinished period since the last capture is included once it is longer than all recent periods together.

        Args:
            since_s: The duration of the unfinished period.
            capture_s: The time for which captures blocked the program in that period.
            replay_s: The time for which replays blocked the program in that period.

        Returns:
            The fractions ``captures``, ``replays``, ``steps`` (the hooks in every step) and ``beside`` (the CPU time
            that background work took from the program). Empty before the first sample.
        """
        shares = {source: spent_s / self._wall_s for source, spent_s in self._spent_s.items()}
        if shares and since_s > self._wall_s:
            shares["captures"] = (self._spent_s["captures"] + capture_s) / (self._wall_s + since_s)
            shares["replays"] = (self._spent_s["replays"] + replay_s) / (self._wall_s + since_s)
        return shares


def young_interval_s(cost_s: float, mtbf_s: float) -> float:
    """Return Young's optimal time between snapshots, given the cost of a snapshot and the MTBF."""
    return math.sqrt(2 * cost_s * mtbf_s)


def blocking_fraction(overhead: Mapping[str, float]) -> float:
    """Return the portion of ``IntervalTuner.overhead`` during which captures and replays blocked the program."""
    return overhead.get("captures", 0.0) + overhead.get("replays", 0.0)


def total_fraction(overhead: Mapping[str, float]) -> float:
    """Return the sum of all sources of ``IntervalTuner.overhead``."""
    return sum(overhead.values())


def _ceil_power_of_two(steps: float) -> int:
    """Return the smallest power of two that is not below ``steps``."""
    return 1 << math.ceil(math.log2(max(steps, 1.0)))


def _floor_power_of_two(steps: float) -> int:
    """Return the largest power of two that is not above ``steps``, and at least 1."""
    return 1 << math.floor(math.log2(max(steps, 1.0)))
