"""``lmres simulate``: simulate a planned run, and recommend a standby count, checkpoint intervals and a mode."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Mapping, Sequence
from html import escape
from pathlib import Path
from random import Random

import msgspec

from lmres.cli.command import input_path, number_in_range, write_file
from lmres.cli.output import CommandOutput
from lmres.cli.text import format_table, output_width, wrap
from lmres.drill.outages import TRACE_DAYS, TRACE_SERVERS
from lmres.drill.trace import read_trace
from lmres.errors import ConfigError
from lmres.fleet.faults import DAY_S, KINDS, RATES, REPAIR_S, RUN_LOSS_RATE, Fault, drawn, replay_trace
from lmres.fleet.history import measure_rates, median_restart_s
from lmres.fleet.sizing import (
    LINK_GBPS,
    REQUEUE_S,
    RESTART_S,
    RESTORE_S_PER_GIB,
    PlannedRun,
    SimulationResult,
    SizingAdvice,
    advise,
)
from lmres.observer.event_files import read_events
from lmres.policy.load import read_policy
from lmres.policy.messages import format_value, suggest_name
from lmres.system.formatting import format_duration, pluralize

MAX_NODES = 100_000
MIN_RUNS = 10
MAX_RUNS = 200
TARGET_TOTAL_FAULTS = 10_000
"""Target number of faults across all simulated runs, subject to ``MIN_RUNS`` and ``MAX_RUNS``.

Runs with many faults vary less, so fewer of them are needed.
"""
MAX_TOTAL_FAULTS = 2_000_000
COLORS = ("#bbbbbb", "#0072b2", "#e69f00", "#d55e00", "#cc79a7", "#009e73", "#56b4e9", "#f0e442", "#000000")
"""A palette that color-blind readers can distinguish (Okabe and Ito)."""
PLOT_HEIGHT = 320
MARGIN_LEFT = 60
MARGIN_TOP = 50
BAR_SPACING = 70
MAX_BAR_RATIO = 3.0
"""Bars are clipped at this multiple of the shortest bar, so that the shorter bars remain comparable."""


def configure(parser: argparse.ArgumentParser) -> None:
    parse_count = number_in_range(int, 0, MAX_NODES)
    parse_seconds = number_in_range(float, 0.001, 1e6, "seconds")

    parser.add_argument(
        "--nodes", required=True, type=number_in_range(int, 1, MAX_NODES), help="number of training nodes"
    )
    parser.add_argument(
        "--days", default=30.0, type=number_in_range(float, 0.01, 3650, "days"), help="length of the run (default: 30)"
    )

    rate_source = parser.add_mutually_exclusive_group()
    rate_source.add_argument(
        "--rates",
        nargs="+",
        metavar="RATE",
        default=["llama3"],
        help=f"failure rates: {', '.join(RATES)} or KIND=FAULTS_PER_NODE_AND_DAY; "
        "later rates override earlier ones, and add to the trace (default: llama3)",
    )
    rate_source.add_argument(
        "--events",
        nargs="+",
        metavar="STATE_DIR",
        type=input_path,
        help="estimate the failure rates and the restart time from the events of a real run",
    )

    parser.add_argument(
        "--repair-hours",
        default=REPAIR_S / 3600,
        type=number_in_range(float, 0.001, 1e6, "hours"),
        help="mean time to repair a host, except for the faults of the trace (default: 132)",
    )
    parser.add_argument("--step-s", default=5.0, type=parse_seconds, help="seconds per optimizer step (default: 5)")
    parser.add_argument(
        "--state-gib",
        default=4.0,
        type=number_in_range(float, 0.001, 1e6),
        help="size of the training state per worker, in GiB (default: 4)",
    )
    parser.add_argument(
        "--link-gbps",
        default=LINK_GBPS,
        type=number_in_range(float, 0.001, 1e6, "Gb/s"),
        help="rate of the link over which state travels, as 'lmres status -v' shows it, in Gb/s (default: 100)",
    )
    parser.add_argument(
        "--restart-s",
        type=parse_seconds,
        help="seconds from the detection of a fault to the next step (default: estimated from --state-gib)",
    )
    parser.add_argument(
        "--requeue-s",
        default=REQUEUE_S,
        type=parse_seconds,
        help="additional seconds that a job without lmres needs to restart, for comparison (default: 600)",
    )
    parser.add_argument(
        "--bench",
        metavar="FILE",
        type=input_path,
        help="estimate the restart time from the saved output of 'lmres bench --json'",
    )
    parser.add_argument(
        "--replica-nodes",
        default=0,
        type=parse_count,
        help="nodes per replica group; adds quorum mode to the comparison",
    )
    parser.add_argument(
        "--standbys", nargs="+", metavar="N", type=parse_count, default=[], help="compare only these standby counts"
    )
    parser.add_argument("--policy", metavar="FILE", help="policy file (default: the default policy)")
    parser.add_argument("--seed", default=0, type=int, help="random seed of the first simulated run (default: 0)")
    parser.add_argument("--plot", metavar="FILE.svg", help="write a chart of the host time that is not spent training")


def parse_rates(specs: Sequence[str]) -> dict[str, float]:
    """Parse the presets and ``KIND=RATE`` values of ``--rates`` into failure rates by kind. Later values win.

    The whole run is lost at ``RUN_LOSS_RATE`` unless ``run_lost`` is given, because checkpoints depend on that rate.

    Raises:
        ConfigError: If a preset or kind is unknown, or a rate is invalid.
    """
    rates = dict(RUN_LOSS_RATE)
    for spec in specs:
        kind, separator, value = spec.partition("=")
        if not separator and spec in RATES:
            rates |= RATES[spec]
        elif separator and kind in KINDS:
            try:
                rates[kind] = number_in_range(float, 0, 1000)(value)
            except argparse.ArgumentTypeError as error:
                raise ConfigError(f"--rates {kind}: {error}") from error
        else:
            valid_names = KINDS if separator else RATES
            raise ConfigError(f"--rates: unknown {format_value(spec)}; {suggest_name(kind, valid_names)}")
    return rates


class _BenchRecovery(msgspec.Struct):
    total_s: float | None
    detect_s: float | None


class _BenchFault(msgspec.Struct):
    agents: list[_BenchRecovery]


class _BenchReport(msgspec.Struct):
    """The subset of the output of ``lmres bench --json`` that the simulation uses."""

    faults: dict[str, _BenchFault]


def _read_bench_restart_s(path: str) -> float | None:
    """Read the median restart time from saved ``lmres bench --json`` output, or return None if it has none.

    Raises:
        ConfigError: If the file cannot be read or has another format.
    """
    try:
        report = msgspec.json.decode(Path(path).read_bytes(), type=_BenchReport)
    except OSError as error:
        raise ConfigError(f"--bench {path}: cannot be read ({error.strerror})") from error
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise ConfigError(f"--bench {path}: expected the output of 'lmres bench --json' ({error})") from error
    return median_restart_s(
        msgspec.to_builtins(recovery) for fault in report.faults.values() for recovery in fault.agents
    )


def _make_fault_sampler(
    arguments: argparse.Namespace, rates: Mapping[str, float]
) -> Callable[[int], list[list[Fault]]]:
    """Return a function that, given a number of hosts, samples a chronological list of faults for each simulated run.

    Raises:
        ConfigError: If the simulation would exceed ``MAX_TOTAL_FAULTS``.
    """
    days = arguments.days
    trace = read_trace() if "trace" in arguments.rates else ()
    trace_rate = len(trace) / TRACE_SERVERS / TRACE_DAYS
    rate_per_node = sum(rate for kind, rate in rates.items() if kind != "run_lost") + trace_rate
    faults_per_run = 1 + rate_per_node * arguments.nodes * days
    num_runs = round(min(MAX_RUNS, max(MIN_RUNS, TARGET_TOTAL_FAULTS / faults_per_run)))
    if num_runs * faults_per_run > MAX_TOTAL_FAULTS:
        raise ConfigError(
            f"--days: found {days:g}, which gives {faults_per_run:.2g} faults, too many to simulate; use fewer days"
        )

    def sample_faults(hosts: int) -> list[list[Fault]]:
        faults_by_run = []
        for run_index in range(num_runs):
            random = Random(arguments.seed + run_index)
            faults = drawn(rates, repair_s=3600 * arguments.repair_hours, hosts=hosts, days=days, random=random)
            faults += replay_trace(trace, hosts=hosts, days=days, random=random)
            faults_by_run.append(sorted(faults, key=lambda fault: fault.at_s))
        return faults_by_run

    return sample_faults


def _build_planned_run(
    arguments: argparse.Namespace, rates: Mapping[str, float], measured_restart_s: float | None
) -> PlannedRun:
    """Build the run to simulate. Its restart time is ``--restart-s``, else the measured time, else an estimate."""
    startup_s = RESTART_S
    if arguments.bench:
        startup_s = _read_bench_restart_s(arguments.bench) or RESTART_S
    estimated_restart_s = startup_s + RESTORE_S_PER_GIB * arguments.state_gib

    run_loss_interval_s = math.inf
    if rates.get("run_lost"):
        run_loss_interval_s = DAY_S / rates["run_lost"]

    replicas = 0
    if arguments.replica_nodes:
        replicas = arguments.nodes // arguments.replica_nodes

    return PlannedRun(
        nodes=arguments.nodes,
        days=arguments.days,
        step_s=arguments.step_s,
        state_gib=arguments.state_gib,
        restart_s=arguments.restart_s or measured_restart_s or estimated_restart_s,
        run_loss_interval_s=run_loss_interval_s,
        policy=read_policy(arguments.policy),
        replicas=replicas,
        requeue_s=arguments.requeue_s,
        link_gbps=arguments.link_gbps,
    )


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    if arguments.plot and not arguments.plot.endswith(".svg"):
        raise ConfigError(f"--plot: found {format_value(arguments.plot)}; expected a file name that ends in .svg")

    rates = parse_rates(arguments.rates)
    measured_restart_s = None
    if arguments.events:
        events, _ = read_events(arguments.events)
        measured_rates, measured_restart_s = measure_rates(events)
        del events  # The events can be large, and the simulation does not need them.
        rates = RUN_LOSS_RATE | measured_rates

    run = _build_planned_run(arguments, rates, measured_restart_s)
    advice = advise(run, _make_fault_sampler(arguments, rates), arguments.standbys)

    if arguments.plot:
        write_file("--plot", arguments.plot, _render_svg(run, advice))
    report = {"restart_s": run.restart_s, "rates": rates, **msgspec.to_builtins(advice)}
    output.emit(report, render(run, advice, width=output_width()))
    return 0


def _format_percent(fraction: float) -> str:
    if fraction >= 0.0005 or not fraction:
        return f"{100 * fraction:.1f} %"
    return f"{100 * fraction:.2f} %"


def _lost_time_by_cause(row: SimulationResult) -> dict[str, float]:
    """Return the fraction of time lost to each cause, omitting fractions that would be displayed as zero."""
    return {cause: fraction for cause, fraction in row.lost.items() if fraction >= 0.00005}


def render(run: PlannedRun, advice: SizingAdvice, *, width: int) -> str:
    """Format the recommendation, a table with one row per standby count, and a breakdown of the lost time."""
    rows = [["standbys", "mode", "goodput", "bad run", "work of all hosts", "waits for a standby", "run ends"]]
    for row in advice.rows:
        standbys = str(row.standbys)
        if row is advice.best:
            standbys += " *"
        waiting_hours = row.lost["no standby"] * run.days * 24
        percentages = map(_format_percent, (row.goodput, row.low, row.work))
        rows.append([standbys, row.mode, *percentages, f"{waiting_hours:.1f} h", f"{row.ends:.1f}"])

    lines = wrap(_format_recommendation(run, advice), width=width)
    lines += ["", *format_table(rows, width=width), ""]
    for footnote in _format_footnotes(run, advice):
        lines += wrap(footnote, width=width)
    return "\n".join(lines)


def _format_recommendation(run: PlannedRun, advice: SizingAdvice) -> str:
    best = advice.best
    goodput_range = f"{_format_percent(best.low)} to {_format_percent(best.high)}"
    if advice.durable_steps:
        checkpoints = f"checkpoint.durable.interval_steps: {advice.durable_steps}"
    else:
        checkpoints = "no checkpoint files"
    return (
        f"Keep {pluralize(best.standbys, 'standby')} for {pluralize(run.nodes, 'node')}, with mode: {best.mode}, "
        f"checkpoint.interval_steps: {advice.capture_steps or 'auto'} and {checkpoints}. Expect a goodput of "
        f"{_format_percent(best.goodput)}: nine of ten runs of {pluralize(run.days, 'day')} get {goodput_range}."
    )


def _format_footnotes(run: PlannedRun, advice: SizingAdvice) -> list[str]:
    best = advice.best
    baseline = advice.plain
    lost_time = ", ".join(
        f"{cause} {_format_percent(fraction)}" for cause, fraction in _lost_time_by_cause(best).items()
    )
    return [
        "* Recommended: this number maximizes the useful work of all hosts in a bad run (5th percentile).",
        f"Lost on average with {pluralize(best.standbys, 'standby')}: {lost_time or 'nothing'}.",
        f"Excluding waits for hosts, overhead and failures cost {100 * advice.cost:.2f} %, with a snapshot "
        f"every {format_duration(advice.interval_s)}. A plain job (without lmres) with the same spare hosts loses "
        f"{100 * baseline.cost:.2f} %, with a checkpoint every {format_duration(baseline.interval_s)}.",
        f"Assumed: {advice.faults_per_day:.3g} faults a day, steps of {run.step_s:g} s, {run.state_gib:g} GiB of state "
        f"for each worker, a link of {run.link_gbps:g} Gb/s, "
        f"restarts of {run.restart_s:.3g} s, {advice.snapshot_s:.2g} s for a snapshot. The plain job "
        f"waits {baseline.write_s:.3g} s for a checkpoint, and {run.requeue_s:g} s more for a restart.",
    ]


# -- Stacked bar chart, in SVG so that any browser can display it ------------------------------------------------------


def _render_svg(run: PlannedRun, advice: SizingAdvice) -> str:
    """Draw the unused host time as one stacked bar per standby count.

    Each bar is labeled with its total in percent, and with an arrow if it is clipped.
    """
    bars = [_unused_host_time(run, row) for row in advice.rows]
    causes = list(dict.fromkeys(cause for bar in bars for cause in bar))
    colors = dict(zip(causes, COLORS, strict=False))
    totals = [sum(bar.values()) for bar in bars]
    axis_max = min(max(totals), MAX_BAR_RATIO * min(totals)) or 1.0
    bars_width = BAR_SPACING * len(bars)
    bottom = MARGIN_TOP + PLOT_HEIGHT

    title = f"Time of all hosts that is not used for training, {pluralize(run.nodes, 'node')}"
    elements = [_svg_text(MARGIN_LEFT, 24, title, size=15)]

    for index, (row, bar, total) in enumerate(zip(advice.rows, bars, totals, strict=True)):
        x = MARGIN_LEFT + BAR_SPACING * index
        y = float(bottom)
        for cause, fraction in bar.items():
            height = min(PLOT_HEIGHT * fraction / axis_max, y - MARGIN_TOP)
            y -= height
            elements.append(f'<rect x="{x}" y="{y:.1f}" width="46" height="{height:.1f}" fill="{colors[cause]}"/>')

        total_label = f"{100 * total:.1f} %"
        if total > axis_max * 1.001:
            total_label += " ↑"
        weight = "bold" if row is advice.best else "normal"
        elements.append(_svg_text(x + 23, y - 6, total_label, weight=weight, anchor="middle"))
        elements.append(_svg_text(x + 23, bottom + 18, str(row.standbys), weight=weight, anchor="middle"))
    elements.append(
        _svg_text(MARGIN_LEFT + bars_width / 2 - 12, bottom + 38, "standbys (bold: recommended)", anchor="middle")
    )

    legend_x = MARGIN_LEFT + bars_width + 10
    for index, cause in enumerate(reversed(causes)):
        legend_y = MARGIN_TOP + 22 * index
        elements.append(f'<rect x="{legend_x}" y="{legend_y}" width="14" height="14" fill="{colors[cause]}"/>')
        elements.append(_svg_text(legend_x + 20, legend_y + 12, cause))

    size = f'width="{MARGIN_LEFT + bars_width + 190}" height="{bottom + 50}"'
    body = "\n".join(elements)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif">\n'
        f'<rect width="100%" height="100%" fill="white"/>\n{body}\n</svg>\n'
    )


def _unused_host_time(run: PlannedRun, row: SimulationResult) -> dict[str, float]:
    """Return the fractions of the total host time, standbys included, that are not spent training, by cause."""
    active_fraction = run.nodes / (run.nodes + row.standbys)
    fractions = {"idle standbys": 1 - active_fraction}
    for cause, fraction in _lost_time_by_cause(row).items():
        fractions[cause] = active_fraction * fraction
    return fractions


def _svg_text(x: float, y: float, text: str, *, size: int = 12, weight: str = "normal", anchor: str = "start") -> str:
    """Return an SVG ``<text>`` element.

    Args:
        x: The horizontal position of the anchor.
        y: The vertical position of the baseline.
        text: The content, which this function escapes.
        size: The font size in pixels.
        weight: The value of ``font-weight``.
        anchor: The value of ``text-anchor``.
    """
    style = f'font-size="{size}" font-weight="{weight}" text-anchor="{anchor}"'
    return f'<text x="{x:.1f}" y="{y:.1f}" {style}>{escape(text)}</text>'
