"""Choose the number of standbys, the intervals and the mode for a planned run.

One more standby is worth it if the run gains more than this host could have done as an active node. So the best number
is the one with which all hosts together do the most work. A bad run decides, because a person plans only one run.
"""

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from lmres.fleet.faults import DAY_S, HOST_FAULT_KINDS, Fault
from lmres.fleet.losses import DETECT_S, SOURCES, Times, overhead_of, quorum_mode_losses, restarting
from lmres.fleet.slots import Interruption, interruptions
from lmres.gemini.protocol.interval import SAMPLE_WINDOW, CostSample, IntervalConfig, IntervalTuner, young_interval_s
from lmres.policy.schema import Policy

MIN_SAVING: Final = 0.005
"""A setting other than the default must save at least this part of the time."""

CAPTURE_S: Final = 0.015
COPY_S_PER_GIB: Final = 0.4
"""Measured on CPUs. The copy runs beside the program, which waits only if the copy takes longer than a step."""
RESTART_S: Final = 0.3
RESTORE_S_PER_GIB: Final = 0.6
"""Measured on CPUs, with a tiny program that starts at once."""
WRITE_S_PER_GIB: Final = 1.0
"""An assumption: it depends on the file system."""
TRANSFER_S_PER_GIB: Final = 0.7
"""An assumption: eight workers share 100 Gb/s to another host."""
REPLAY_STEPS: Final = 0.02
"""An assumption: the replay of one layer, at each snapshot, takes this part of a step."""
REQUEUE_S: Final = 600.0
"""An assumption: the scheduler starts a failed job again, and its processes import their modules."""

Mode = Literal["restart", "quorum"]


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedRun:
    """A run to size.

    ``state_gib``: the state of one worker. ``restart_s``: from the detection of a fault to the next new step.
    ``run_loss_interval_s``: the mean time between losses of the whole run. ``replicas``: copies of the model that can train in
    quorum mode, 0 if it can not be used. ``requeue_s``: how much longer the restart of a plain job takes.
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


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulationResult:
    """The result for one number of standbys, over all random runs. Shares are parts of the run's time.

    ``goodput``: the median; nine of ten runs are between ``low`` and ``high``. ``work``: the part of the time of all
    hosts, standbys too, that is used for training in a run with the goodput ``low``. ``ends``, ``lost``: how often a
    run ends, and what it loses by source, on average.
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
    """A job that waits ``write_s`` for a checkpoint after each ``interval_s``. ``cost``: as in ``SizingAdvice``."""

    cost: float
    interval_s: float
    write_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class SizingAdvice:
    """``capture_steps``: None if ``auto`` is as good. ``durable_steps``: None if no files are needed, because the whole
    run is never lost. ``rows``: one for each number of standbys. ``cost``: the share of the time that protection and
    failures take in the ``best`` row, without the waits for hosts. ``snapshot_s``, ``interval_s``: the cost of one
    snapshot, and the work between two."""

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
    """Return the interval in steps, with two digits: more would look exact."""
    return max(1, int(float(f"{interval_s / step_s:.2g}")))


def advise(
    run: PlannedRun, sample_runs: Callable[[int], Sequence[Sequence[Fault]]], standbys: Sequence[int] = ()
) -> SizingAdvice:
    """Play the run with several numbers of standbys. ``draw`` returns the faults of so many hosts in each run."""
    end_s = run.days * DAY_S
    baseline_runs = sample_runs(run.nodes)
    times, capture_steps = _choose_timings(run, baseline_runs)
    repair_s = math.fsum(
        min(fault.repair_s, end_s) for faults in baseline_runs for fault in faults if fault.kind in HOST_FAULT_KINDS
    )
    hosts_in_repair = repair_s / end_s / len(baseline_runs)
    # From too few standbys to too many: the average number of hosts in repair, and more.
    counts = sorted(set(standbys))
    if not counts:
        estimates = (
            math.ceil(hosts_in_repair + deviations * math.sqrt(hosts_in_repair)) for deviations in (1, 2, 4, 7, 12)
        )
        counts = sorted({0, *estimates})

    runs = sample_runs(run.nodes + counts[-1])
    rows = {count: simulate_runs(run, runs, times, standbys=count) for count in counts}
    if not standbys:  # look closer around the best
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
    """Return the times of the run with the best intervals, and ``capture_steps``."""
    end_s = run.days * DAY_S
    step_s = run.step_s
    checkpoint = run.policy.checkpoint
    rollback_count = sum(1 for faults in runs for fault in faults if fault.kind not in ("node_unhealthy", "run_lost"))
    mtbf_s = end_s * len(runs) / max(1, rollback_count)

    # As ``interval_steps: auto`` chooses in the middle of the run, halfway between two faults.
    rules = IntervalConfig(
        overhead_budget=checkpoint.overhead_budget,
        max_interval_s=checkpoint.max_interval_s,
        run_s=end_s / 2,
        failures=int(end_s / 2 / mtbf_s),
    )
    pace = IntervalTuner(rules)
    quiet_steps = math.ceil(min(mtbf_s, end_s) / 2 / SAMPLE_WINDOW / step_s)
    blocking_s = CAPTURE_S + max(0.0, COPY_S_PER_GIB * run.state_gib - step_s) + REPLAY_STEPS * step_s
    lag_s = TRANSFER_S_PER_GIB * run.state_gib
    span = CostSample(
        steps=quiet_steps, wall_s=quiet_steps * step_s + blocking_s, capture_s=blocking_s, safe_after_s=lag_s
    )
    for _ in range(SAMPLE_WINDOW):
        pace.add_sample(span)

    def overhead(steps: int) -> float:
        return span.cost_s / (steps * step_s) + steps * step_s / (2 * mtbf_s)

    optimal_steps = _rounded_steps(young_interval_s(span.cost_s, mtbf_s), step_s)
    if overhead(pace.choice.steps) - overhead(optimal_steps) > MIN_SAVING:
        capture_steps = optimal_steps
        interval_s = step_s * optimal_steps
    else:
        capture_steps = None
        interval_s = step_s * pace.choice.steps

    times = Times(
        detect_s=DETECT_S,
        restart_s=run.restart_s,
        interval_s=interval_s,
        capture_s=span.cost_s,
        lag_s=lag_s,
        durable_s=max(
            interval_s, min(end_s, young_interval_s(WRITE_S_PER_GIB * run.state_gib, run.run_loss_interval_s))
        ),
        join_s=RESTORE_S_PER_GIB * run.state_gib,
    )
    return times, capture_steps


def _simulate_baseline(run: PlannedRun, runs: Sequence[Sequence[Fault]], standbys: int) -> BaselineJob:
    """Play the same faults, with the same spare hosts, for a job without ``lmres``. It notices a fault as soon."""
    end_s = run.days * DAY_S
    write_s = WRITE_S_PER_GIB * run.state_gib
    stops_by_run = [
        interruptions(faults, nodes=run.nodes, standbys=standbys, policy=run.policy.recovery) for faults in runs
    ]
    mtbf_s = end_s * len(runs) / max(1, sum(map(len, stops_by_run)))
    interval_s = max(run.step_s, min(end_s, young_interval_s(write_s, mtbf_s)))
    times = Times(
        detect_s=DETECT_S,
        restart_s=run.requeue_s + run.restart_s,
        interval_s=interval_s,
        capture_s=write_s,
        durable_s=interval_s,
    )
    costs = (overhead_of(restarting(stops, times, end_s=end_s)) for stops in stops_by_run)
    return BaselineJob(cost=statistics.mean(costs) / end_s, interval_s=interval_s, write_s=write_s)


def simulate_runs(run: PlannedRun, runs: Sequence[Sequence[Fault]], times: Times, *, standbys: int) -> SimulationResult:
    """Play the run once for each list of faults. If quorum mode can be used, the better mode counts."""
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
    """Return how often the run ends. While it waits to be started again, it can not end once more."""
    count = 0
    restarted_s = 0.0
    for stop in stops:
        if stop.ends_job and restarted_s <= stop.at_s < end_s:
            count += 1
        restarted_s = max(restarted_s, stop.filled_s)
    return count
