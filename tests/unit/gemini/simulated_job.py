"""Simulated steps, transfers and faults for the real interval tuner.

The *loss* is the time of snapshots and of repeated steps; the restarts themselves are the same for any interval. The
best fixed interval knows the true cost and fault rate, and meets the default policy as the tuner must: the budget, and
a snapshot every ten minutes if that is affordable.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass

from lmres.gemini.protocol.interval import MAX_INTERVAL_S, CostSample, IntervalConfig, IntervalTuner
from lmres.gemini.protocol.replay_pace import RESERVED_SHARE

EVALUATION_STEPS = 250
EVALUATION_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One simulated job. ``slowdown`` is the relative delay of the steps during a transfer."""

    transfer_s: float
    slowdown: float = 0.0
    step_s: float = 8.6
    noise: float = 0.02
    capture_s: float = 0.03
    vault_s: float = 0.0
    slow_link_s: float = 0.0

    @property
    def cost_s(self) -> float:
        return self.capture_s + self.slowdown * self.transfer_s


class Training:
    """The steps of one generation, which follow a tuner.

    Attributes:
        work_s: The time that the steps would have taken without snapshots.
        spent_s: The time that snapshots have added.
    """

    def __init__(self, job: Job, config: IntervalConfig, chance: random.Random) -> None:
        self.job = job
        self.tuner = IntervalTuner(config)
        self.work_s = 0.0
        self.spent_s = 0.0
        self._chance = chance
        self._step = 0
        self._captures: list[tuple[int, float, float]] = []  # the step, ``work_s`` and ``spent_s`` before each

    def lag_at(self, at_s: float) -> float:
        """Train up to this time, and return the work that a fault would undo then."""
        self.run(at_s)
        safe = (work_s for _, work_s, _ in reversed(self._captures) if work_s + self.job.transfer_s <= at_s)
        return at_s - next(safe, 0.0)

    def run(self, until_s: float) -> None:
        """Train until ``work_s`` reaches this time."""
        job = self.job
        tuner = self.tuner
        while self.work_s < until_s:
            self._step += 1
            step_s = job.step_s * max(0.1, self._chance.gauss(1, job.noise))
            if self._step % EVALUATION_STEPS == 0:
                step_s += EVALUATION_S * job.step_s / 8.6
            remaining_s = self._captures[-1][1] + job.transfer_s - self.work_s if self._captures else 0.0
            delay_s = job.slowdown * min(step_s, max(0.0, remaining_s))
            self.work_s += step_s
            self.spent_s += delay_s

            is_safe = remaining_s <= step_s
            if tuner.needs_step:
                tuner.add_step(step_s + delay_s, is_safe=is_safe)
            tuner.set_group_interval(tuner.choice.steps)
            if is_safe and tuner.is_due(self._step):
                self._capture()

    def _capture(self) -> None:
        job = self.job
        if self._captures and self.tuner.is_adaptive:
            step, work_s, spent_s = self._captures[-1]
            sample = CostSample(
                steps=self._step - step,
                wall_s=self.work_s - work_s + self.spent_s - spent_s,
                capture_s=job.capture_s,
                background_s=job.vault_s,
                transfer_s=job.transfer_s,
                slow_link_s=job.slow_link_s,
            )
            self.tuner.add_sample(sample)
        self._captures = [*self._captures[-2:], (self._step, self.work_s, self.spent_s)]
        self.spent_s += job.capture_s


def loss(job: Job, mtbf_s: float, faults: int, *, interval_steps: int = 0, seed: int = 0) -> float:
    """Return the fraction of the time that a job loses with a fixed interval, or by default with the tuner.

    The times between faults are the quantiles of their distribution, in a random order. The work that a fault undoes
    is averaged over several moments around each of these times, so that it varies less.
    """
    chance = random.Random(seed)
    uptimes_s = [-math.log(1 - (number + 0.5) / faults) * mtbf_s for number in range(faults)]
    chance.shuffle(uptimes_s)
    run_s = 0.0
    lost_s = 0.0
    slowdown = None
    for failures, uptime_s in enumerate(uptimes_s):
        config = IntervalConfig(
            interval_steps=interval_steps, run_s=run_s, failures=failures, replay_steps=10, slowdown=slowdown
        )
        training = Training(job, config, chance)
        lags_s = [training.lag_at(at_s) for at_s in sorted(uptime_s * chance.uniform(0.8, 1.2) for _ in range(16))]
        lost_s += training.spent_s * uptime_s / training.work_s + sum(lags_s) / len(lags_s)
        run_s += uptime_s
        slowdown = training.tuner.choice.slowdown or slowdown
    return lost_s / run_s


def best_interval(job: Job, mtbf_s: float) -> int:
    """Return the best fixed interval in steps, within the limits of the default policy."""
    share = (1 - RESERVED_SHARE) * IntervalConfig().overhead_budget
    shortest = max(math.ceil(job.transfer_s / job.step_s), math.ceil(job.cost_s / (share * job.step_s)))
    longest = max(shortest, math.floor(MAX_INTERVAL_S / job.step_s))

    def expected_loss(steps: int) -> float:
        return job.cost_s / (steps * job.step_s) + _lost_share(steps * job.step_s, job.transfer_s, mtbf_s)

    return min(range(shortest, longest + 1), key=expected_loss)


def relative_loss(job: Job, mtbf_s: float, faults: int) -> float:
    """Return the tuner's loss relative to that of the best fixed interval."""
    return loss(job, mtbf_s, faults) / loss(job, mtbf_s, faults, interval_steps=best_interval(job, mtbf_s))


def _lost_share(interval_s: float, transfer_s: float, mtbf_s: float) -> float:
    """Return the share of the work that faults undo, if each snapshot takes ``transfer_s`` to become safe."""
    safe_s = interval_s * math.exp(-transfer_s / mtbf_s) / math.expm1(min(interval_s / mtbf_s, 100))
    return 1 - safe_s / mtbf_s


def reference_job(state_gb: float, link_gbps: float, slowdown: float, noise: float = 0.02) -> Job:
    transfer_s = state_gb * 8 / (0.8 * link_gbps)
    return Job(transfer_s=transfer_s, slowdown=slowdown, noise=noise, vault_s=state_gb / 3 / 8)
