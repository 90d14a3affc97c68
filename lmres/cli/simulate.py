"""``lmres simulate``: play a planned run, and recommend its number of standbys, its intervals and its mode."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Mapping, Sequence
from html import escape
from pathlib import Path
from random import Random

import msgspec

from lmres.cli.command import CommandOutput, between, file_to_read, write_file
from lmres.cli.text import columns, duration_text, table, wrap
from lmres.drill.outages import DAYS, SERVERS
from lmres.drill.trace import read_trace
from lmres.errors import ConfigError
from lmres.fleet.faults import DAY_S, KINDS, RATES, REPAIR_S, RUN_LOST, Fault, drawn, replayed
from lmres.fleet.history import measured, restart_s
from lmres.fleet.sizing import REQUEUE_S, RESTART_S, RESTORE_S_PER_GIB, Advice, PlannedRun, Played, advise
from lmres.observer.event_files import read_events
from lmres.policy.load import read_policy
from lmres.policy.messages import nearest_name, shown
from lmres.system.words import counted

HELP = "play a planned run: how many standbys it needs, which intervals, and what goodput it gets"
MAX_NODES = 100_000
LEAST_RUNS = 10
MOST_RUNS = 200
FAULTS = 10_000
"""In all random runs together, if their number allows it. Runs with many faults differ less, so fewer are enough."""
MAX_FAULTS = 2_000_000
COLORS = ("#bbbbbb", "#0072b2", "#e69f00", "#d55e00", "#cc79a7", "#009e73", "#56b4e9", "#f0e442", "#000000")
"""Colors that stay apart for color-blind readers (Okabe and Ito)."""
HEIGHT = 320
LEFT = 60
TOP = 50
STEP = 70
HIGHEST = 3.0
"""A bar that is more times higher than the lowest one is cut, so that the others can be compared."""


def configure(parser: argparse.ArgumentParser) -> None:
    count = between(int, 0, MAX_NODES)
    amount = between(float, 0.001, 1e6)
    seconds = between(float, 0.001, 1e6, "seconds")
    hours = between(float, 0.001, 1e6, "hours")
    add = parser.add_argument
    source = parser.add_mutually_exclusive_group()
    add("--nodes", required=True, type=between(int, 1, MAX_NODES), help="number of nodes that train")
    add("--days", default=30.0, type=between(float, 0.01, 3650, "days"), help="length of the run (default: 30)")
    text = f"{', '.join(RATES)} or KIND=FAULTS_PER_NODE_AND_DAY; later ones replace earlier ones (default: llama3)"
    source.add_argument("--rates", nargs="+", metavar="RATE", default=["llama3"], help=text)
    text = "take rates and restart time from this run"
    source.add_argument("--events", nargs="+", metavar="STATE_DIR", type=file_to_read, help=text)
    add("--repair-hours", default=REPAIR_S / 3600, type=hours, help="mean time of a host's repair (default: 132)")
    add("--step-s", default=5.0, type=seconds, help="time of an optimizer step (default: 5)")
    add("--state-gib", default=4.0, type=amount, help="training state of one worker (default: 4)")
    add("--restart-s", type=seconds, help="from the detection of a fault to the next step (default: by --state-gib)")
    text = "how much longer the restart of a plain job takes, for the comparison (default: 600)"
    add("--requeue-s", default=REQUEUE_S, type=seconds, help=text)
    text = "take the restart time from this output of 'lmres bench --json'"
    add("--bench", metavar="FILE", type=file_to_read, help=text)
    add("--replica-nodes", default=0, type=count, help="nodes in one replica of the model, to compare quorum mode")
    add("--standbys", nargs="+", metavar="N", type=count, default=[], help="compare only these numbers of standbys")
    add("--policy", metavar="FILE", help="policy of the run (default: all defaults)")
    add("--seed", default=0, type=int, help="seed of the first random run (default: 0)")
    add("--plot", metavar="FILE.svg", help="draw where the time of all hosts goes")


def parse_rates(words: Sequence[str]) -> dict[str, float]:
    """Return the rates by kind. Raises ConfigError."""
    rates: dict[str, float] = {}
    for word in words:
        kind, is_pair, value = word.partition("=")
        if not is_pair and word in RATES:
            rates |= RATES[word]
        elif is_pair and kind in KINDS:
            try:
                rates[kind] = between(float, 0, 1000)(value)
            except argparse.ArgumentTypeError as error:
                raise ConfigError(f"--rates {kind}: {error}") from error
        else:
            raise ConfigError(f"--rates: unknown {shown(word)}; {nearest_name(kind, KINDS if is_pair else RATES)}")
    return rates


class _Recovery(msgspec.Struct):
    total_s: float | None
    detect_s: float | None


class _Killed(msgspec.Struct):
    agents: list[_Recovery]


class _Bench(msgspec.Struct):
    """What is needed of the output of ``lmres bench --json``."""

    faults: dict[str, _Killed]


def _bench_restart_s(path: str) -> float | None:
    """Return the restart time in this file, None if it has none. Raises ConfigError."""
    try:
        found = msgspec.json.decode(Path(path).read_bytes(), type=_Bench)
    except OSError as error:
        raise ConfigError(f"--bench {path}: can not be read ({error.strerror})") from error
    except msgspec.MsgspecError as error:
        raise ConfigError(f"--bench {path}: expected the output of 'lmres bench --json' ({error})") from error
    return restart_s(msgspec.to_builtins(r) for killed in found.faults.values() for r in killed.agents)


def _drawing(arguments: argparse.Namespace, rates: Mapping[str, float]) -> Callable[[int], list[list[Fault]]]:
    """Return a function that gives the faults of so many hosts in each of the random runs. Raises ConfigError."""
    trace = read_trace() if "trace" in arguments.rates else ()
    per_node = sum(rate for kind, rate in rates.items() if kind != "run_lost") + len(trace) / SERVERS / DAYS
    faults = 1 + per_node * arguments.nodes * arguments.days
    runs = round(min(MOST_RUNS, max(LEAST_RUNS, FAULTS / faults)))
    if runs * faults > MAX_FAULTS:
        raise ConfigError(f"--days: found {arguments.days:g}, with {faults:.2g} faults; give fewer days")

    def draw(hosts: int) -> list[list[Fault]]:
        found = []
        for number in range(runs):
            days = arguments.days
            random = Random(arguments.seed + number)
            drawn_faults = drawn(rates, repair_s=3600 * arguments.repair_hours, hosts=hosts, days=days, random=random)
            drawn_faults += replayed(trace, hosts=hosts, days=days, random=random)
            found.append(sorted(drawn_faults, key=lambda fault: fault.at_s))
        return found

    return draw


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    if arguments.plot and not arguments.plot.endswith(".svg"):
        raise ConfigError(f"--plot: found {shown(arguments.plot)}; give a file that ends in .svg")
    rates = parse_rates(arguments.rates)
    restart = arguments.restart_s
    if arguments.events:
        known, span_s = measured(read_events(arguments.events)[0])
        rates = RUN_LOST | known
        restart = restart or span_s
    starts_s = (_bench_restart_s(arguments.bench) if arguments.bench else None) or RESTART_S
    run = PlannedRun(
        nodes=arguments.nodes,
        days=arguments.days,
        step_s=arguments.step_s,
        state_gib=arguments.state_gib,
        restart_s=restart or starts_s + RESTORE_S_PER_GIB * arguments.state_gib,
        lost_s=DAY_S / rates["run_lost"] if rates.get("run_lost") else math.inf,
        policy=read_policy(arguments.policy),
        replicas=arguments.nodes // arguments.replica_nodes if arguments.replica_nodes else 0,
        requeue_s=arguments.requeue_s,
    )
    advice = advise(run, _drawing(arguments, rates), arguments.standbys)
    if arguments.plot:
        write_file("--plot", arguments.plot, _plot(run, advice))
    plain = {"restart_s": run.restart_s, "rates": rates, **msgspec.to_builtins(advice)}
    output.emit(plain, render(run, advice, width=columns()))
    return 0


def _percent(share: float) -> str:
    if share >= 0.0005 or not share:
        return f"{100 * share:.1f} %"
    return f"{100 * share:.2f} %"


def _losses(row: Played) -> dict[str, float]:
    """Return the lost time of the run by source, if it can be seen at all."""
    return {source: share for source, share in row.lost.items() if share >= 0.00005}


def render(run: PlannedRun, advice: Advice, *, width: int) -> str:
    """Format the recommendation, a row for each number of standbys, and where the time goes."""
    best = advice.best
    span = f"{_percent(advice.best.low)} to {_percent(advice.best.high)}"
    if advice.durable_steps:
        files = f"checkpoint.durable.interval_steps: {advice.durable_steps}"
    else:
        files = "no files"
    head = (
        f"Keep {counted(best.standbys, 'standby')} for {counted(run.nodes, 'node')}, with mode: {best.mode}, "
        f"checkpoint.interval_steps: {advice.capture_steps or 'auto'} and {files}. Expect a goodput of "
        f"{_percent(best.goodput)}: nine of ten runs of {counted(run.days, 'day')} get {span}."
    )
    rows = [["standbys", "mode", "goodput", "bad run", "work of all hosts", "waits for a standby", "run ends"]]
    for row in advice.rows:
        number = f"{row.standbys}{' *' if row is best else ''}"
        waits = row.lost["no standby"] * run.days * 24
        shares = map(_percent, (row.goodput, row.low, row.work))
        rows.append([number, row.mode, *shares, f"{waits:.1f} h", f"{row.ends:.1f}"])
    lost = ", ".join(f"{source} {_percent(share)}" for source, share in _losses(best).items())
    plain = advice.plain
    notes = (
        "* With this number, all hosts together do the most work in a bad run. One run in twenty is worse than that.",
        f"Lost on average with {counted(best.standbys, 'standby')}: {lost or 'nothing'}.",
        f"Without the waits for hosts, protection and failures cost {100 * advice.cost:.2f} %, with a snapshot "
        f"every {duration_text(advice.interval_s)}. A plain job with the same spare hosts loses "
        f"{100 * plain.cost:.2f} %, with a checkpoint every {duration_text(plain.interval_s)}.",
        f"Assumed: {advice.faults_per_day:.3g} faults a day, steps of {run.step_s:g} s, {run.state_gib:g} GiB of state "
        f"for each worker, restarts of {run.restart_s:.3g} s, {advice.snapshot_s:.2g} s for a snapshot. The plain job "
        f"waits {plain.write_s:.3g} s for a checkpoint, and {run.requeue_s:g} s more for a restart.",
    )
    below = [line for text in notes for line in wrap(text, width=width)]
    return "\n".join([*wrap(head, width=width), "", *table(rows, width=width), "", *below])


# -- the picture: stacked bars as SVG, which any browser shows --------------------------------------------------------


def _plot(run: PlannedRun, advice: Advice) -> str:
    """Draw a bar for each number of standbys. Above each is its sum in percent, with an arrow if the bar is cut."""
    found = []
    for row in advice.rows:
        active = run.nodes / (run.nodes + row.standbys)
        found.append({"idle standbys": 1 - active, **{name: active * share for name, share in _losses(row).items()}})
    sources = list(dict.fromkeys(source for parts in found for source in parts))
    colors = dict(zip(sources, COLORS, strict=False))
    totals = [sum(parts.values()) for parts in found]
    top = min(max(totals), HIGHEST * min(totals)) or 1.0
    width = LEFT + STEP * len(found) + 190
    bottom = TOP + HEIGHT
    lines = [_text(LEFT, 24, f"Time of all hosts that is not used for training, {counted(run.nodes, 'node')}", size=15)]
    for number, (row, parts, total) in enumerate(zip(advice.rows, found, totals, strict=True)):
        x = LEFT + STEP * number
        y = float(bottom)
        weight = "bold" if row is advice.best else "normal"
        for source, share in parts.items():
            height = min(HEIGHT * share / top, y - TOP)
            y -= height
            lines.append(f'<rect x="{x}" y="{y:.1f}" width="46" height="{height:.1f}" fill="{colors[source]}"/>')
        more = " ↑" if total > top * 1.001 else ""
        lines.append(_text(x + 23, y - 6, f"{100 * total:.1f} %{more}", weight=weight, anchor="middle"))
        lines.append(_text(x + 23, bottom + 18, str(row.standbys), weight=weight, anchor="middle"))
    lines.append(_text(LEFT + STEP * len(found) / 2 - 12, bottom + 38, "standbys (bold: recommended)", anchor="middle"))
    for number, source in enumerate(reversed(sources)):
        x = LEFT + STEP * len(found) + 10
        y = TOP + 22 * number
        lines.append(f'<rect x="{x}" y="{y}" width="14" height="14" fill="{colors[source]}"/>')
        lines.append(_text(x + 20, y + 12, source))
    size = f'width="{width}" height="{bottom + 50}"'
    body = "\n".join(lines)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif">\n'
        f'<rect width="100%" height="100%" fill="white"/>\n{body}\n</svg>\n'
    )


def _text(x: float, y: float, words: str, *, size: int = 12, weight: str = "normal", anchor: str = "start") -> str:
    style = f'font-size="{size}" font-weight="{weight}" text-anchor="{anchor}"'
    return f'<text x="{x:.1f}" y="{y:.1f}" {style}>{escape(words)}</text>'
