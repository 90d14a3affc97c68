"""Choose the snapshot interval that minimizes the combined cost of snapshots and of steps lost to failures.

If a snapshot costs C seconds and the mean time between failures (MTBF) is M seconds, the optimal interval is sqrt(2 C
M) (Young, CACM 1974). C is the time for which a capture blocks, plus the slowdown that the steps show afterwards (see
``slowdown``). M is estimated from the run's failures. Five limits then apply, in increasing order of priority:

1. A snapshot is taken at least every ``MAX_INTERVAL_S``, so that replicas are compared.
2. Snapshots and replay stay within the overhead budget. Monitoring is paid at any interval, so it does not count.
   During a *burst* of failures, the default budget yields, and M is the time between the failures of the burst.
3. A snapshot is taken for each checkpoint.
4. A capture waits until the previous snapshot is safe, because it would find no buffer before.
5. The interval does not exceed the policy's ``max_interval_s``.

The first snapshots are a *trial*: their interval leaves some steps without a snapshot in flight. If
snapshots later follow each other without a gap, such an interval returns every ``REFRESH_S``.

Replay has its own interval (see ``replay_pace``).

Ranks measure different costs but must capture the same steps. Each rank therefore only requests an interval, and the
coordinator picks the longest request. A change may cost a snapshot, so intervals have only four values in each octave:
8, 10, 12, 14, 16, 20 and so on. In quorum mode they are powers of two, as those at which the replicas are compared.

A rank that has missed a capture does not wait for the next regular one. As soon as it has a buffer, it requests an
extra snapshot at a step ``PROPAGATION_DELAY_S`` ahead, so that the request reaches all ranks in time.
"""

import math
import statistics
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple, TypeAlias

from lmres.gemini.protocol.overhead import OverheadAccount
from lmres.gemini.protocol.replay_pace import RESERVED_SHARE, TARGET_PASS_S, ReplayLoad, choose_replay_interval
from lmres.gemini.protocol.retention import is_permanent_step
from lmres.gemini.protocol.slowdown import Slowdown, SlowdownEstimate

INITIAL_MTBF_S = 600.0
"""The MTBF that is assumed at the start of a run. It also caps the estimate right after each failure."""
MTBF_UPTIME_FACTOR = 4
"""Failures come in bursts, so the cap on the MTBF grows by this multiple of the time since the last failure."""
BURST_S = 600.0
"""A burst lasts while two failures are at most this old."""
MAX_INTERVAL_S = 600.0
INITIAL_INTERVAL_S = 5.0
"""The maximum training time between two captures until their cost is known."""
MAX_TRIAL_SAMPLES = 10
"""The trial ends after this many periods with idle steps, even if those could not be compared."""
MIN_SAMPLES = 3
REFRESH_S = 1800.0
TRANSFER_WEIGHT = 0.05
"""The relative slowdown during a snapshot's transfer that is assumed until the steps show the real one."""
TRANSFER_MARGIN = 1.05
PROPAGATION_DELAY_S = 0.25
"""The time for a message to reach all ranks. A snapshot that is safe this soon has no transfer cost."""
LINK_HYSTERESIS = 0.8
"""Copies leave the fastest network only if that reduces the lost time to this fraction."""
SAMPLE_WINDOW = 5
HYSTERESIS = 1.2
"""The interval is kept for a change in the measurements of less than this factor."""

IntervalReason: TypeAlias = Literal[
    "unmeasured", "failures", "corruption", "files", "budget", "device", "transfer", "bound", "fixed"
]


@dataclass(frozen=True, slots=True, kw_only=True)
class IntervalConfig:
    """The policy settings and the failure history from which the snapshot interval is chosen.

    Attributes:
        interval_steps: A fixed snapshot interval, or 0 to adapt the interval to measurements.
        overhead_budget: The fraction of the run time that snapshots and replay may cost.
        max_interval_s: The maximum training time between two captures, regardless of their cost.
        keep_every: Multiples of this step number are always captured. 0 disables that.
        checkpoint_interval_s: The time between two checkpoints, each of which needs a new snapshot.
        checkpoint_interval_steps: The number of steps between two checkpoints.
        replay_steps: The minimum number of steps between two replays, or 0 to disable replay.
        run_s: The duration of the run before this worker started.
        failures: The number of failures during that time.
        failure_ages_s: How long before this worker's start the latest failures occurred. Empty if the budget is firm.
        is_quorum_mode: In quorum mode, a snapshot is needed only if all replicas are lost. That is assumed to be ten
            times rarer than a single failure, and the initial interval is longer.
        slowdown: What the run's previous workers have measured, if anything. A trial is then not needed.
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
    failure_ages_s: tuple[float, ...] = ()
    is_quorum_mode: bool = False
    slowdown: SlowdownEstimate | None = None

    @property
    def first_interval(self) -> int:
        """The snapshot interval that applies until a rank has requested one."""
        if self.interval_steps:
            return self.interval_steps
        return 64 if self.is_quorum_mode else 1

    def burst_mtbf_s(self, uptime_s: float) -> float:
        """Return the mean time between the failures of the current burst and now, or infinity if there is none."""
        ages_s = [age_s + uptime_s for age_s in self.failure_ages_s if age_s + uptime_s <= BURST_S]
        return max(ages_s) / (len(ages_s) - 1) if len(ages_s) > 1 else math.inf

    def expected_mtbf_s(self, uptime_s: float) -> float:
        """Estimate the mean time between failures after this worker has trained for ``uptime_s`` seconds."""
        mean_s = (INITIAL_MTBF_S + self.run_s + uptime_s) / (1 + self.failures)
        expected_s = min(mean_s, INITIAL_MTBF_S + MTBF_UPTIME_FACTOR * uptime_s, self.burst_mtbf_s(uptime_s))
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
        calibration_s: The part of ``replay_s`` that belongs to replay's calibration, which each worker runs only once.
        background_s: The CPU time that the copy thread and the vault took away from the program.
        agent_s: The CPU time that the agent took away, which does not depend on captures.
        transfer_s: The time that the newest safe snapshot took to become safe, or 0 if none is safe yet.
        copy_steps: The number of steps until the device finished the copy. No other capture can start during them.
        slow_link_s: The time that the copy would take on the store's network, or 0 if no faster network is chosen.
    """

    steps: int
    wall_s: float
    patches_s: float = 0.0
    capture_s: float = 0.0
    replay_s: float = 0.0
    calibration_s: float = 0.0
    background_s: float = 0.0
    agent_s: float = 0.0
    transfer_s: float = 0.0
    copy_steps: int = 0
    slow_link_s: float = 0.0

    @property
    def assumed_slowdown_s(self) -> float:
        """The delay of the steps after the capture that is assumed until the steps show it."""
        return self.background_s + TRANSFER_WEIGHT * max(0.0, self.transfer_s - PROPAGATION_DELAY_S)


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
        is_cost_assumed: Whether the steps have not shown the slowdown in ``cost_s`` yet.
        spares_fast_link: Whether periodic copies should use the store's network, because they slow training otherwise.
        slowdown: What the steps have shown with copies on the fastest network, for the next workers.
    """

    steps: int = 0
    replay_steps: int = 0
    replay_parts: int = 0
    reason: IntervalReason = "unmeasured"
    step_s: float = 0.0
    cost_s: float = 0.0
    between_failures_s: float = 0.0
    is_cost_assumed: bool = True
    spares_fast_link: bool = False
    slowdown: SlowdownEstimate | None = None


class _Price(NamedTuple):
    """What one snapshot costs, and how long it takes until it is safe."""

    cost_s: float
    transfer_s: float


class _Grid(NamedTuple):
    """Rounds a number of steps to an interval, which is at least 1 and has so many significant bits."""

    bits: int

    def down(self, steps: float) -> int:
        whole = max(1, math.floor(steps))
        return whole - whole % self._unit(whole)

    def up(self, steps: float) -> int:
        whole = max(1, math.ceil(steps))
        return whole + -whole % self._unit(whole)

    def nearest(self, steps: float) -> int:
        return self.up(steps) if steps**2 > self.down(steps) * self.up(steps) else self.down(steps)

    def _unit(self, whole: int) -> int:
        return 1 << max(0, whole.bit_length() - self.bits)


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
        needs_step: Whether ``add_step`` needs the next step.
    """

    def __init__(self, rules: IntervalConfig) -> None:
        self.rules = rules
        self.interval = rules.first_interval
        self.is_adaptive = rules.interval_steps == 0
        self.choice = IntervalChoice(reason="unmeasured" if self.is_adaptive else "fixed")
        self.needs_step = False
        self._samples: deque[CostSample] = deque(maxlen=SAMPLE_WINDOW)
        self._grid = _Grid(1 if rules.is_quorum_mode else 3)
        self._slowdowns = {False: Slowdown(rules.slowdown), True: Slowdown()}  # by whether copies spare the fast link
        self._spares_fast_link = False
        self._fast_link: _Price | None = None  # the latest price while copies used the fast link
        self._trial_samples = 0
        self._longest_trial_steps = 0
        self._compared_at_s = 0.0
        self._uptime_s = 0.0
        self._account = OverheadAccount()
        self._late_after_s = rules.max_interval_s or math.inf
        if self.is_adaptive:
            self._late_after_s = min(INITIAL_INTERVAL_S, self._late_after_s)

    def set_group_interval(self, agreed: int) -> None:
        """Adopt the interval that the coordinator has chosen. 0 means that no rank has requested one."""
        if self.is_adaptive or self.rules.max_interval_s is not None:
            self.interval = agreed or self.rules.first_interval

    def set_group_link(self, *, spares_fast_link: bool) -> None:
        """Adopt the group's choice of the network for periodic copies. Each network has its own slowdown."""
        if spares_fast_link != self._spares_fast_link:
            self._slowdown.end()
            self.needs_step = False
            self._spares_fast_link = spares_fast_link
            self._trial_samples = 0
            self._samples.clear()

    @property
    def _slowdown(self) -> Slowdown:
        return self._slowdowns[self._spares_fast_link]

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
        """Record the costs of the period that a new capture has just ended, and recompute ``choice``."""
        if self._slowdown.end():
            self._compared_at_s = self._uptime_s
        self._slowdown.begin()
        self.needs_step = True
        is_settled = len(self._samples) >= MIN_SAMPLES and self.choice.reason != "unmeasured"
        settled_interval = max(self.interval, self.choice.steps) if is_settled else 0
        self._samples.append(sample)
        if sample.wall_s > sample.transfer_s:  # otherwise the period had no idle steps
            self._trial_samples += 1
        self._uptime_s += sample.wall_s
        self._choose()
        self._accumulate(sample, settled_interval)

    def add_step(self, step_s: float, *, is_safe: bool) -> bool:
        """Record a step after a capture (see ``Slowdown.add_step``). Return whether ``choice`` was recomputed."""
        has_compared = self._slowdown.add_step(step_s, is_safe=is_safe)
        self.needs_step = self._slowdown.is_comparing
        if not has_compared:
            return False
        self._compared_at_s = self._uptime_s
        self._choose()
        return True

    def _choose(self) -> None:
        rules = self.rules
        samples = self._samples
        step_times_s = ((recent.wall_s - recent.capture_s - recent.replay_s) / recent.steps for recent in samples)
        step_s = statistics.median(max(1e-6, time_s) for time_s in step_times_s)
        capture_s = _low_value(recent.capture_s for recent in samples)
        transfer_s = statistics.median_high([recent.transfer_s for recent in samples if recent.transfer_s] or [0.0])
        price = _Price(capture_s + self._slowdown_s(), transfer_s)

        steps = rules.interval_steps
        reason: IntervalReason = "fixed"
        if self.is_adaptive:
            steps, reason = self._snapshot_interval(price, step_s)
            late_s = max(2 * steps * step_s, INITIAL_INTERVAL_S)
            self._late_after_s = min(late_s, rules.max_interval_s or math.inf)
        if rules.max_interval_s is not None and steps * step_s > rules.max_interval_s:
            steps = self._grid.down(rules.max_interval_s / step_s)
            reason = "bound"

        self.choice = replace(
            self.choice,
            steps=steps,
            reason=reason,
            step_s=round(step_s, 6),
            cost_s=round(price.cost_s, 6),
            between_failures_s=round(rules.expected_mtbf_s(self._uptime_s)),
            is_cost_assumed=self._slowdown.estimate is None,
            spares_fast_link=self._prefers_slow_link(price, capture_s, step_s),
            slowdown=self._slowdowns[False].estimate,
        )

    def _slowdown_s(self) -> float:
        return self._slowdown.price_s(_low_value(recent.assumed_slowdown_s for recent in self._samples))

    def _prefers_slow_link(self, price: _Price, capture_s: float, step_s: float) -> bool:
        """Return whether less time would be lost with copies on the store's network than on the fastest one."""
        if not self._spares_fast_link:
            self._fast_link = price
        fast_slowdown = self._slowdowns[False].estimate
        slow_link_s = self._samples[-1].slow_link_s
        if not slow_link_s or self._fast_link is None or fast_slowdown is None:
            return False

        # The fast link is charged only what the steps have proven, and the slow one nothing until they have.
        proven_s = max(0.0, fast_slowdown.mean_s - 2 * fast_slowdown.margin_s)
        fast_loss = self._loss(_Price(capture_s + proven_s, self._fast_link.transfer_s), step_s)
        slow_slowdown = self._slowdowns[True].estimate
        slow_cost_s = capture_s + (0.0 if slow_slowdown is None else max(0.0, slow_slowdown.mean_s))
        slow_loss = self._loss(_Price(slow_cost_s, slow_link_s), step_s)
        return slow_loss < fast_loss * (1.0 if self._spares_fast_link else LINK_HYSTERESIS)

    def _loss(self, price: _Price, step_s: float) -> float:
        """Return the fraction of the time that snapshots at this price and the repeated steps would take."""
        steps, _ = self._optimal_interval(price, step_s)
        interval_s = steps * step_s
        lost_s = interval_s / 2 + price.transfer_s
        return price.cost_s / interval_s + lost_s / self.rules.expected_mtbf_s(self._uptime_s)

    def set_replay_load(self, load: ReplayLoad) -> None:
        """Recompute the replay interval in ``choice``. With a fixed snapshot interval, it is the policy's minimum."""
        choice = self.choice
        steps = self.rules.replay_steps
        if steps and self.is_adaptive and choice.step_s:
            wanted = choose_replay_interval(
                load,
                step_s=choice.step_s,
                budget=self.rules.overhead_budget,
                snapshot_overhead=choice.cost_s / (choice.steps * choice.step_s),
                previous=choice.replay_steps,
            )
            steps = max(steps, wanted)
        self.choice = replace(choice, replay_steps=steps, replay_parts=load.parts)

    def _snapshot_interval(self, price: _Price, step_s: float) -> tuple[int, IntervalReason]:
        """Return the optimal interval, adjusted for hysteresis and for the need to compare steps."""
        loaded_steps = math.ceil(price.transfer_s / step_s) + 1
        trial_steps = self._grid.up(max(4, 1.5 * loaded_steps))
        has_estimate = self._slowdown.estimate is not None
        is_on_trial = not has_estimate and self._trial_samples < MAX_TRIAL_SAMPLES
        if is_on_trial and trial_steps > 2 * self._longest_trial_steps > 0:
            self._trial_samples = 0  # the periods so far were far too short, and their snapshots are still queued
        self._longest_trial_steps = max(self._longest_trial_steps, trial_steps)

        previous_steps = self.choice.steps
        steps, reason = self._optimal_interval(price, step_s)
        is_too_early = len(self._samples) < MIN_SAMPLES  # the first capture into each buffer is slower
        if is_on_trial or (is_too_early and steps > trial_steps):
            return max(trial_steps, min(steps, self.rules.first_interval)), "unmeasured"
        if steps < previous_steps and self.choice.reason != "unmeasured":
            tolerated_steps, _ = self._optimal_interval(price, step_s / HYSTERESIS)
            if previous_steps <= tolerated_steps and previous_steps <= max(steps, self._checkpoint_steps(step_s)):
                steps = previous_steps
        elif reason == "failures" and steps / HYSTERESIS <= previous_steps < steps:
            steps = max(previous_steps, self._shortest_interval(price, step_s)[0])
        if has_estimate and steps < trial_steps and self._uptime_s - self._compared_at_s > REFRESH_S:
            return trial_steps, "unmeasured"
        return steps, reason

    def _accumulate(self, sample: CostSample, settled_interval: int) -> None:
        spent = {
            "steps": sample.patches_s,
            "captures": sample.capture_s,
            "copies": self._slowdown_s(),
            "replays": sample.replay_s - sample.calibration_s,
            "beside": sample.agent_s,
        }
        self._account.startup_s += sample.calibration_s
        wall_s = max(1e-6, sample.wall_s - sample.calibration_s)
        self._account.add_period(spent, wall_s=wall_s, steps=sample.steps, settled_interval=settled_interval)

    def _optimal_interval(self, price: _Price, step_s: float) -> tuple[int, IntervalReason]:
        """Return the best snapshot interval in steps, and the constraint that determined it."""
        rules = self.rules
        max_interval_s = MAX_INTERVAL_S
        pass_s = self.choice.replay_parts * self.choice.replay_steps * step_s
        if rules.checkpoint_interval_s and pass_s > TARGET_PASS_S:
            # Replay certifies checkpoints, which are up to one interval old when written. Make up for the slow pass.
            max_interval_s /= 2

        young_s = young_interval_s(price.cost_s, rules.expected_mtbf_s(self._uptime_s))
        upper_bounds: dict[IntervalReason, float] = {
            "failures": self._grid.nearest(young_s / step_s),
            "corruption": self._grid.down(max_interval_s / step_s),
            "files": self._checkpoint_steps(step_s),
        }
        reason = min(upper_bounds, key=upper_bounds.__getitem__)
        longest = (int(upper_bounds[reason]), reason)
        return max(longest, self._shortest_interval(price, step_s), key=lambda bound: bound[0])

    def _checkpoint_steps(self, step_s: float) -> float:
        """Return the longest interval that gives each checkpoint a new snapshot, or infinity without checkpoints."""
        rules = self.rules
        steps = min((rules.checkpoint_interval_s or math.inf) / step_s, rules.checkpoint_interval_steps or math.inf)
        return self._grid.down(steps) if steps < math.inf else math.inf

    def _shortest_interval(self, price: _Price, step_s: float) -> tuple[int, IntervalReason]:
        share = self.rules.overhead_budget * (1 - RESERVED_SHARE if self.rules.replay_steps else 1)
        lower_bounds: dict[IntervalReason, int] = {
            "transfer": self._grid.up(TRANSFER_MARGIN * price.transfer_s / step_s),
            "device": self._grid.up(statistics.median(sample.copy_steps for sample in self._samples)),
        }
        if self.rules.burst_mtbf_s(self._uptime_s) == math.inf:
            budget_steps = self._grid.up(price.cost_s / (share * step_s))
            checkpoint_steps = self._checkpoint_steps(step_s)
            if budget_steps <= checkpoint_steps:
                lower_bounds["budget"] = budget_steps
            else:
                lower_bounds["files"] = int(checkpoint_steps)
        reason = max(lower_bounds, key=lower_bounds.__getitem__)
        return lower_bounds[reason], reason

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
        max_steps = self._grid.down(self._late_after_s * steps / since_s)
        if max_steps >= (self.choice.steps or self.interval):
            return False
        reason: IntervalReason = "bound" if self._late_after_s == self.rules.max_interval_s else self.choice.reason
        self.choice = replace(self.choice, steps=max_steps, reason=reason, step_s=round(since_s / steps, 6))
        return True

    def is_overdue(self, *, steps: int, work_s: float) -> bool:
        """Return whether this many steps and seconds without a capture far exceed the planned interval."""
        return work_s > self._late_after_s + 1 and steps > self.interval

    @property
    def is_steady(self) -> bool:
        """Whether the costs no longer count as those of the first steps."""
        return self._account.is_steady

    @property
    def startup_cost_s(self) -> float | None:
        """The seconds that protection has cost only once in this worker, or None before the first sample."""
        return round(self._account.startup_s, 3) if self._uptime_s else None

    def overhead(self, since_s: float = 0.0, capture_s: float = 0.0, replay_s: float = 0.0) -> dict[str, float]:
        """Return the recent steady cost of protection by source, as fractions of the run time.

        The unfinished period since the last capture is included once it is longer than all recent periods together.

        Args:
            since_s: The duration of the unfinished period.
            capture_s: The time for which captures blocked the program in that period.
            replay_s: The time for which replays blocked the program in that period, without the calibration.

        Returns:
            The fractions ``captures``, ``copies`` (the slowdown after a capture), ``replays``, ``steps`` (the hooks in
            every step) and ``beside`` (the CPU time that the agent took). Empty until the steady cost is known.
        """
        unfinished_s = {}
        if self._samples:
            unfinished_s = {"captures": capture_s, "copies": self._slowdown_s(), "replays": replay_s}
        return self._account.shares(unfinished_s, since_s)


def young_interval_s(cost_s: float, mtbf_s: float) -> float:
    """Return Young's optimal time between snapshots, given the cost of a snapshot and the MTBF."""
    return math.sqrt(2 * cost_s * mtbf_s)


def blocking_fraction(overhead: Mapping[str, float]) -> float:
    """Return the portion of ``IntervalTuner.overhead`` during which captures and replays blocked the program."""
    return overhead.get("captures", 0.0) + overhead.get("replays", 0.0)


def total_fraction(overhead: Mapping[str, float]) -> float:
    """Return the sum of all sources of ``IntervalTuner.overhead``."""
    return sum(overhead.values())


def _low_value(values: Iterable[float]) -> float:
    """Return one of the lowest of the recent measurements, because unrelated load only inflates them."""
    in_order = sorted(values)
    return in_order[len(in_order) // SAMPLE_WINDOW]
