"""Measure the time to finish a training under faults, with ``lmres`` and with its rivals.

    python -m benchmarks.finish FILE.json --rival torchft=PYTHON --rival nvrx=PYTHON [--runs 5] [--only NAME ...]
                                [--timeout 15] [--faults kill power hang] [--steps 90] [--seed 0] [--limit 150]
    python -m benchmarks.finish_chart FILE.json FILE.svg

It needs root, iproute2 and a quiet machine. ``--rival`` gives the interpreters that have ``torchft-nightly`` and
``nvidia-resiliency-ext``; install the same build of torch there, because each of their restarts imports it. torchft's
nightly of 2026-10-26 needs OpenTelemetry 1.39. Each run is added to the file when it ends, and the same command
continues an interrupted measurement. ``--runs 0`` only prints.

**The job.** Three hosts share nothing but a network and one directory (``tests/e2e/kit/separate_hosts.py``). Two train
a perceptron with 13 MB of state over gloo, and one is a spare. A step is mostly a sleep of 0.25 s that stands for the
GPU, so that the hosts do not compete for the cores. The clock starts after a warm-up of 12 steps, and stops when the
model has been trained on the batches of ``--steps`` further full steps. A repeated step counts once, and a product that
drops batches makes up for them with more steps.

**The faults** come at seeded steps. In each round, all products get the same schedule, one product at a time.

- ``kill``: SIGKILL to a worker.
- ``power``: a host's link goes down and its processes end, so that no peer gets a FIN or a RST. It returns with empty
  disks once the training has continued.
- ``hang``: a worker's training thread blocks forever.

No fault hits the host of the store or the lighthouse. A launcher that exits is started again at once.

**The settings** are each product's defaults or those of its documentation, and the output states them. The exception
is ``--timeout``: it is every product's hang timeout, and a heartbeat timeout that is longer by default is lowered to
it. Under torchrun and NVRx the program writes checkpoints, at the interval that Young's formula gives for the measured
cost of a save and the schedule's rate of faults. ``lmres`` is not told that rate, and ``lmres-tuned`` takes its
snapshots at that same interval.

**The table** has medians with their ranges, in seconds. ``lost`` is the time beyond that of plain torchrun without
faults or checkpoints. A fault is charged with all time lost until the next one, including the cost of saves and
monitoring. A run that exceeds ``--limit`` or does not start counts as infinitely slow. ``cpu %`` is the load of the
whole machine, and ``start`` lasts from the launch to the end of the warm-up.

Faults are far more frequent here than in a real job, and a restart builds no large model and compiles nothing. The
seconds for each fault therefore say more than their share of the total does. They include the timeout, which every
product waits for after a hang or a loss of power. ``lmres`` takes its first snapshots at short intervals, so in an
older job it repeats more steps than here.
"""

from __future__ import annotations

import argparse
import compileall
import json
import math
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import lmres
from benchmarks.finish_products import Product, products
from benchmarks.finish_run import PHASES, STEP_S, run_once, time_save
from benchmarks.finish_score import BASELINE, KINDS, LABELS, OURS, best_interval, best_rival, outcomes, schedule
from benchmarks.measure import cell, show, summary
from lmres.drill.cluster import exit_on_signals
from lmres.system.atomic_files import write_atomically

MIN_STEPS_PER_FAULT = 8
COUNTS = {
    "repeated_batches": "repeated batches",
    "dropped_batches": "dropped batches",
    "relaunches": "relaunches",
    "start_s": "start",
    "cpu_percent": "cpu %",
}


def open_results(options: argparse.Namespace, folder: Path) -> dict[str, Any]:
    """Return the results so far, or new ones with the checkpoint interval. Raises ValueError for another setup."""
    setup = {name: getattr(options, name) for name in ("steps", "faults", "seed", "timeout", "limit")}
    setup |= {"step_s": STEP_S, "cores": os.cpu_count()}
    if not options.file.exists():
        save_s = time_save(folder)
        save_every = best_interval(save_s, options.steps / len(options.faults), STEP_S)
        return {"setup": setup, "save_s": save_s, "save_every": save_every, "products": {}, "runs": []}
    results = json.loads(options.file.read_text())
    if options.runs and results["setup"] != setup:
        raise ValueError(f"{options.file} has the setup {results['setup']}, not {setup}; give another file")
    return results


def describe(name: str, product: Product) -> dict[str, str]:
    """Return a product's version and settings. Raises ValueError if it cannot be imported."""
    module = product.package.removesuffix("-nightly").replace("-", "_")
    look = f"import {module}, importlib.metadata as m; print(m.version({product.package!r}), m.version('torch'))"
    done = subprocess.run([product.python, "-c", look], capture_output=True, text=True, timeout=60, check=False)
    if done.returncode != 0:
        raise ValueError(f"{done.stderr}{product.python} cannot import {module}; give --rival {name}=PYTHON, or --only")
    version, torch = done.stdout.split()[-2:]
    return {"version": version, "torch": torch, "settings": product.settings, "command": product.line}


def measure(options: argparse.Namespace, results: dict[str, Any], top: Path) -> None:
    """Make the runs that the results lack, interleaved, and write the file after each."""
    known = products(options.pythons, options.timeout, results["save_every"])
    chosen = [name for name in known if name == BASELINE or name in options.only]
    done = {(run["round"], run["product"]) for run in results["runs"]}
    missing = [(number, name) for number in range(options.runs) for name in chosen if (number, name) not in done]
    results["products"] |= {name: describe(name, known[name]) for name in dict.fromkeys(name for _, name in missing)}
    if missing:  # pip has compiled the rivals, but a clone may lack the bytecode
        compileall.compile_dir(Path(lmres.__file__).parent, quiet=1)
    for number, name in missing:
        faults = [] if name == BASELINE else schedule(options.seed, number, options.faults, options.steps)
        folder = Path(tempfile.mkdtemp(prefix=f"{number}-{name}-", dir=top))
        run = run_once(known[name], faults, folder, steps=options.steps, limit_s=options.limit)
        results["runs"].append({"round": number, "product": name, **run})
        write_atomically(options.file, f"{json.dumps(results, indent=1)}\n".encode(), mode=0o644)
        words = "not finished" if run["total_s"] is None else f"{run['total_s']:.1f} s"
        print(f"round {number + 1}, {name}: {words}", file=sys.stderr, flush=True)


def seconds(value: float) -> str:
    return "unfinished" if math.isinf(value) else f"{value:.1f}"


def spread(values: Sequence[float]) -> str:
    if not values:
        return "-"
    if min(values) == max(values):
        return seconds(values[0])
    return f"{seconds(statistics.median(values))} ({seconds(min(values))} to {seconds(max(values))})"


def phase_rows(results: dict[str, Any]) -> list[list[str]]:
    """Return the medians of the phases that the agents of ``lmres`` reported, for each kind of fault."""
    events: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for run in results["runs"]:
        for fault in run["faults"]:
            events.setdefault((run["product"], fault["kind"]), []).extend(fault["recoveries"])
    rows = [
        [name, KINDS[kind], *(cell(summary(found, phase)["median"]) for phase in PHASES)]
        for (name, kind), found in sorted(events.items())
        if found
    ]
    return [["recovery of", "after", *PHASES], *rows]


def report(results: dict[str, Any]) -> None:
    found = outcomes(results)
    rows = [["product", "finished", "time to finish", "lost", *KINDS.values(), *COUNTS.values()]]
    for name, outcome in found.items():
        finished = f"{sum(map(math.isfinite, outcome.totals_s))} of {len(outcome.runs)}"
        by_kind = map(spread, outcome.lost_by_kind_s.values())
        counts = (cell(summary(outcome.runs, key)["median"]) for key in COUNTS)
        rows.append([name, finished, spread(outcome.totals_s), seconds(outcome.lost_s), *by_kind, *counts])
    show(rows)
    if rival := best_rival(found):
        for name in (name for name in OURS if name in found):
            ratio = found[name].lost_s / found[rival].lost_s
            print(f"time lost by {name}, relative to the best rival ({rival}): {ratio:.2f}")
    print()
    show(phase_rows(results))
    print(f"\nsetup: {results['setup']}")
    print(f"a save takes {1000 * results['save_s']:.0f} ms, so the best interval is {results['save_every']} steps")
    for name, product in results["products"].items():
        print(f"{name} ({product['version']}, torch {product['torch']}): {product['settings']}")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path, help="the results, as JSON")
    parser.add_argument("--rival", action="append", default=[], metavar="NAME=PYTHON")
    parser.add_argument("--runs", type=int, default=5, help="of each product, including those in the file")
    parser.add_argument("--only", nargs="+", default=list(LABELS), choices=LABELS, help=f"{BASELINE} always runs")
    parser.add_argument("--timeout", type=int, default=15, help="seconds, for the hangs and heartbeats of all products")
    parser.add_argument("--faults", nargs="+", default=list(KINDS), choices=KINDS, help="of one run; kinds may repeat")
    parser.add_argument("--steps", type=int, default=90)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--limit", type=float, default=150.0, help="seconds after which a run counts as unfinished")
    parser.add_argument("--folder", type=Path, help="keep the logs here (default: a folder that is removed)")
    options = parser.parse_args()
    options.pythons = {}
    for pair in options.rival:
        name, _, python = pair.partition("=")
        if name not in ("torchft", "nvrx") or not Path(python).is_file():
            parser.error(f"--rival: found {pair!r}; expected torchft=PYTHON or nvrx=PYTHON, with an interpreter's path")
        options.pythons[name] = str(Path(python).absolute())
    if options.steps < MIN_STEPS_PER_FAULT * len(options.faults):
        parser.error(f"--steps: found {options.steps}; expected at least {MIN_STEPS_PER_FAULT} for each fault")
    if options.runs and os.geteuid() != 0:
        parser.error("the hosts are namespaces, which need root")
    return options


def main() -> None:
    options = parse()
    exit_on_signals()
    with tempfile.TemporaryDirectory(prefix="lmres-finish-") as temporary:
        top = options.folder or Path(temporary)
        top.mkdir(parents=True, exist_ok=True)
        try:
            results = open_results(options, top)
            measure(options, results, top)
            report(results)
        except ValueError as error:
            sys.exit(str(error))


if __name__ == "__main__":
    main()
