"""Recommend the number of standbys, the snapshot and checkpoint intervals, and the mode for a planned run.

An extra standby pays off if it saves more work than the same host would contribute as an active node. The best count
therefore maximizes the useful work per host, including standbys. Counts are compared at the 5th percentile of goodput,
because the user plans a single run, which may be an unlucky one.
"""

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from lmres.fleet.faults import DAY_S, HOST_FAULT_KINDS, Fault
from lmres.fleet.losses import SOURCES, Times, detection_times, overhead_of, quorum_mode_losses, restarting
from lmres.fleet.slots import Interruption, interruptions
from lmres.gemini.protocol.interval import (
    MAX_TRIAL_SAMPLES,
    CostSample,
    IntervalConfig,
    IntervalTuner,
    young_interval_s,
)
from lmres.gemini.protocol.replay_pace import ReplayLoad
from lmres.policy.schema import Policy

MIN_SAVING: Final = 0.005
"""The fraction of the run's time that a non-default setting must save to be recommended."""

CAPTURE_S: Final = 0.015
COPY_S_PER_GIB: Final = 0.4
"""The capture time per GiB, measured on CPUs. The copy blocks the program only if it takes longer than a step."""
RESTART_S: Final = 0.3
RESTORE_S_PER_GIB: Final = 0.6
"""The restore time per GiB. Like ``RESTART_S``, measured on CPUs with a tiny program that starts immediately."""
WRITE_S_PER_GIB: Final = 1.0
"""The assumed checkpoint write time per GiB. The real value depends on the file system."""
LINK_GBPS: Final = 100.0
TRANSFER_S_PER_GIB: Final = 0.7
"""The assumed time per GiB to copy a snapshot to another host, with eight workers sharing ``LINK_GBPS``."""
REPLAY_STEPS: Final = 0.02
"""The assumed cost of replaying one layer, as a fraction of a step."""
REPLAY_PARTS: Final = 80
"""The assumed number of replays in one replay pass."""
REQUEUE_S: Final = 600.0
"""The assumed time for the scheduler to restart a failed job, and for its processes to import their modules."""

Mode = Literal["restart", "quorum"]


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedRun:
    """The parameters of the training run to simulate.

    Attributes:
        nodes: The number of active nodes.
        days: The duration of the run.
        step_s: The duration of one step.
        state_gib: The size of one worker's training state.
        restart_s: The time from the detection of a fault to the next new step.
        run_loss_interval_s: The mean time between losses of the whole run.
        policy: The run's policy.
        replicas: The number of replica groups in quorum mode, or 0 if that mode cannot be used.
        requeue_s: The additional restart time of a job without lmres.
        link_gbps: The rate of the link over which a host's state travels, in Gb/s.
    """

    nodes: int
    days: float
    step_s: float
    state_gib: float
    restart_s: float
    run_loss_interval_s: float
    policy: Policy
    replicas: int = 0
    requeue_s: float = REQUEUE_S
    link_gbps: float = LINK_GBPS

    @property
    def transfer_s(self) -> float:
        """The time to move a host's state to another host."""
        return TRANSFER_S_PER_GIB * self.state_gib * LINK_GBPS / self.link_gbps

    @property
    def slow_link_s(self) -> float:
        """How much longer that takes than at ``LINK_GBPS``, which the restart time and the restore time allow for."""
        return max(0.0, self.transfer_s - TRANSFER_S_PER_GIB * self.state_gib)


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulationResult:
    """Statistics over all simulated runs with one standby count.

    Attributes:
        standbys: The number of standbys.
        mode: The usable mode that lost the least time. The statistics refer to this mode.
        goodput: The median fraction of the run's time that is spent on useful training.
        low: The 5th percentile of the goodput.
        high: The 95th percentile of the goodput.
        work: The useful fraction of all hosts' time, including the standbys, at the goodput ``low``.
        ends: The mean number of times that the job exits and must be restarted.
        lost: The mean fraction of the run's time that is lost, by source.
    """

    standbys: int
    mode: Mode
    goodput: float
    low: float
    high: float
    work: float
    ends: float
    lost: Mapping[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class BaselineJob:
    """The result for a job without lmres that writes blocking checkpoints, for comparison.

    Attributes:
        cost: The fraction of time lost to checkpoints and failures, excluding the waits for hosts.
        interval_s: The training time between two checkpoints.
        write_s: How long each checkpoint blocks the job.
    """

    cost: float
    interval_s: float
    write_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class SizingAdvice:
    """The recommended settings for a planned run, with the simulation results behind them.

    Attributes:
        best: The result for the recommended standby count.
        capture_steps: The recommended snapshot interval, or None if ``auto`` is about as good.
        durable_steps: The recommended checkpoint interval, or None if the whole run is never lost and so needs none.
        faults_per_day: The mean number of faults per day, without standbys.
        rows: The result for each simulated standby count, in ascending order.
        cost: The fraction of time that ``best`` loses to snapshots and failures, excluding the waits for hosts.
        snapshot_s: The training time that one snapshot costs.
        interval_s: The training time between two snapshots.
        plain: The result for the same job without lmres.
    """

    best: SimulationResult
    capture_steps: int | None
    durable_steps: int | None
    faults_per_day: float
    rows: tuple[SimulationResult, ...]
    cost: float
    snapshot_s: float
    interval_s: float
    plain: BaselineJob


def _rounded_steps(interval_s: float, step_s: float) -> int:
    """Convert an interval to steps, rounded to two significant digits to avoid false precision."""
    return max(1, int(float(f"{interval_s / step_s:.2g}")))


def advise(
    run: PlannedRun, sample_runs: Callable[[int], Sequence[Sequence[Fault]]], standbys: Sequence[int] = ()
) -> SizingAdvice:
    """Simulate a run with several standby counts, and recommend the best settings.

    Args:
        run: The run to simulate.
        sample_runs: Takes a number of hosts, and returns one fault timeline per simulated run.
        standbys: The standby counts to compare. If empty, search for the best count.
    """
    end_s = run.days * DAY_S
    baseline_runs = sample_runs(run.nodes)
    times, capture_steps = _choose_timings(run, baseline_runs)
    repair_s = math.fsum(
        min(fault.repair_s, end_s) for faults in baseline_runs for fault in faults if fault.kind in HOST_FAULT_KINDS
    )
    hosts_in_repair = repair_s / end_s / len(baseline_runs)
    # By default, span the range from too few standbys to too many: 0, then the mean number of hosts in repair plus an
    # increasing number of standard deviations.
    counts = sorted(set(standbys))
    if not counts:
        estimates = (
            math.ceil(hosts_in_repair + deviations * math.sqrt(hosts_in_repair)) for deviations in (1, 2, 4, 7, 12)
        )
        counts = sorted({0, *estimates})

    runs = sample_runs(run.nodes + counts[-1])
    rows = {count: simulate_runs(run, runs, times, standbys=count) for count in counts}
    if not standbys:  # refine the search around the best count
        best_index = counts.index(max(rows, key=lambda count: rows[count].work))
        low = counts[max(0, best_index - 1)]
        high = counts[min(best_index + 1, len(counts) - 1)]
        for count in range(low, high, max(1, (high - low) // 6)):
            rows[count] = simulate_runs(run, runs, times, standbys=count)

    best_row = max(rows.values(), key=lambda row: (row.work, -row.standbys))
    durable_steps = None
    if run.run_loss_interval_s < math.inf:
        durable_steps = _rounded_steps(times.durable_s, run.step_s)
    return SizingAdvice(
        best=best_row,
        capture_steps=capture_steps,
        durable_steps=durable_steps,
        faults_per_day=sum(map(len, baseline_runs)) / len(baseline_runs) / run.days,
        rows=tuple(rows[count] for count in sorted(rows)),
        cost=overhead_of(best_row.lost),
        snapshot_s=times.capture_s,
        interval_s=times.interval_s,
        plain=_simulate_baseline(run, runs, best_row.standbys),
    )


def _choose_timings(run: PlannedRun, runs: Sequence[Sequence[Fault]]) -> tuple[Times, int | None]:
    """Choose the snapshot and checkpoint intervals for the sampled fault timelines.

    Returns:
        The durations to simulate with, and the recommended snapshot interval in steps (None to keep ``auto``).
    """
    end_s = run.days * DAY_S
    step_s = run.step_s
    checkpoint = run.policy.checkpoint
    rollback_count = sum(1 for faults in runs for fault in faults if fault.kind not in ("node_unhealthy", "run_lost"))
    mtbf_s = end_s * len(runs) / max(1, rollback_count)

    # Find the interval that ``interval_steps: auto`` would choose in the middle of the run, halfway between two faults.
    interval_config = IntervalConfig(
        overhead_budget=checkpoint.budget,
        max_interval_s=checkpoint.max_interval_s,
        run_s=end_s / 2,
        failures=int(end_s / 2 / mtbf_s),
        replay_steps=run.policy.detection.corruption.interval_steps if run.policy.vaults_compare_replays else 0,
    )
    tuner = IntervalTuner(interval_config)
    quiet_steps = math.ceil(min(mtbf_s, end_s) / 2 / MAX_TRIAL_SAMPLES / step_s)
    blocking_s = CAPTURE_S + max(0.0, COPY_S_PER_GIB * run.state_gib - step_s)
    lag_s = run.transfer_s
    sample = CostSample(
        steps=quiet_steps, wall_s=quiet_steps * step_s + blocking_s, capture_s=blocking_s, transfer_s=lag_s
    )
    for _ in range(MAX_TRIAL_SAMPLES):
        tuner.add_sample(sample)
    tuner.set_replay_load(ReplayLoad(REPLAY_PARTS, REPLAY_STEPS * step_s))
    replay_interval = tuner.choice.replay_steps

    def overhead(steps: int) -> float:
        return tuner.choice.cost_s / (steps * step_s) + steps * step_s / (2 * mtbf_s)

    optimal_steps = _rounded_steps(young_interval_s(tuner.choice.cost_s, mtbf_s), step_s)
    if overhead(tuner.choice.steps) - overhead(optimal_steps) > MIN_SAVING:
        capture_steps = optimal_steps
        interval_s = step_s * optimal_steps
    else:
        capture_steps = None
        interval_s = step_s * tuner.choice.steps

    times = Times(
        detect_s=detection_times(run.policy),
        restart_s=run.restart_s,
        interval_s=interval_s,
        capture_s=tuner.choice.cost_s,
        lag_s=lag_s,
        durable_s=max(
            interval_s, min(end_s, young_interval_s(WRITE_S_PER_GIB * run.state_gib, run.run_loss_interval_s))
        ),
        join_s=RESTORE_S_PER_GIB * run.state_gib + run.slow_link_s,
        fetch_s=run.slow_link_s,
        replay_share=REPLAY_STEPS / replay_interval if replay_interval else 0.0,
    )
    return times, capture_steps


def _simulate_baseline(run: PlannedRun, runs: Sequence[Sequence[Fault]], standbys: int) -> BaselineJob:
    """Simulate a job without lmres, assuming the same faults, spare hosts and detection times."""
    end_s = run.days * DAY_S
    write_s = WRITE_S_PER_GIB * run.state_gib
    stops_by_run = [
        interruptions(faults, nodes=run.nodes, standbys=standbys, policy=run.policy.recovery) for faults in runs
    ]
    mtbf_s = end_s * len(runs) / max(1, sum(map(len, stops_by_run)))
    interval_s = max(run.step_s, min(end_s, young_interval_s(write_s, mtbf_s)))
    times = Times(
        detect_s=detection_times(run.policy),
        restart_s=run.requeue_s + run.restart_s,
        interval_s=interval_s,
        capture_s=write_s,
        durable_s=interval_s,
    )
    costs = (overhead_of(restarting(stops, times, end_s=end_s)) for stops in stops_by_run)
    return BaselineJob(cost=statistics.mean(costs) / end_s, interval_s=interval_s, write_s=write_s)


def simulate_runs(run: PlannedRun, runs: Sequence[Sequence[Fault]], times: Times, *, standbys: int) -> SimulationResult:
    """Simulate the run once per fault timeline, and summarize the results.

    If quorum mode can be used, both modes are simulated and the better one is reported.

    Args:
        run: The run to simulate.
        runs: The fault timelines, each in chronological order.
        times: The durations of snapshots and recoveries.
        standbys: The number of standbys.
    """
    end_s = run.days * DAY_S
    recovery = run.policy.recovery
    stops_by_run = [interruptions(faults, nodes=run.nodes, standbys=standbys, policy=recovery) for faults in runs]
    losses_by_mode: dict[Mode, list[dict[str, float]]] = {
        "restart": [restarting(stops, times, end_s=end_s) for stops in stops_by_run]
    }
    if run.replicas > 1:
        losses_by_mode["quorum"] = [
            quorum_mode_losses(stops, times, end_s=end_s, replicas=run.replicas) for stops in stops_by_run
        ]

    mode = min(losses_by_mode, key=lambda mode: math.fsum(sum(lost.values()) for lost in losses_by_mode[mode]))
    goodputs = [max(0.0, 1 - math.fsum(lost.values()) / end_s) for lost in losses_by_mode[mode]]
    p5, *_, p95 = statistics.quantiles(goodputs, n=20, method="inclusive")
    return SimulationResult(
        standbys=standbys,
        mode=mode,
        goodput=statistics.median(goodputs),
        low=p5,
        high=p95,
        work=p5 * run.nodes / (run.nodes + standbys),
        ends=statistics.mean(_count_job_exits(stops, end_s) for stops in stops_by_run),
        lost={source: statistics.mean(lost[source] for lost in losses_by_mode[mode]) / end_s for source in SOURCES},
    )


def _count_job_exits(stops: Sequence[Interruption], end_s: float) -> int:
    """Count how often the job exits before ``end_s``, ignoring faults that occur while it is already down."""
    count = 0
    restarted_s = 0.0
    for stop in stops:
        if stop.ends_job and restarted_s <= stop.at_s < end_s:
            count += 1
        restarted_s = max(restarted_s, stop.filled_s)
    return count
