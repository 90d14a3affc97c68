"""Measure the time to finish a training under faults, with ``lmres`` and with its rivals.

    python -m benchmarks.finish FILE.json --rival torchft=PYTHON --rival nvrx=PYTHON [--runs 5] [--healthy 1]
                                [--only NAME ...] [--minutes N] [--chart FILE.svg]

"Time to finish" in ``docs/numbers.md`` has the method. This command prints that section's tables, and draws its chart.
The rivals' settings and their runs at the defaults come from ``benchmarks/finish_search.py``.

It needs root, iproute2 and a quiet machine. Each round runs every product once, with the same faults. Each run is added
to the file when it ends, and the same command continues an interrupted measurement. ``--runs 0 --healthy 0`` only
prints.

``--rival`` gives the interpreters that have ``torchft-nightly`` and ``nvidia-resiliency-ext``. Install the same build
of torch there, because each of their restarts imports it. torchft's nightly of 2026-10-26 needs OpenTelemetry 1.39. The
wheels of NVRx 0.7.1 need Python 3.12 and glibc 2.39, so elsewhere pip takes an old release. Its launcher needs none
of their native code, and pip installs them anyway with ``--target``, ``--python-version`` and ``--platform``.
"""

from __future__ import annotations

import argparse
import compileall
import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import lmres
from benchmarks.finish_chart import HEADLINE, chart
from benchmarks.finish_products import Product, add_arguments, own_products, rival, versions
from benchmarks.finish_report import LABELS, OURS, SETTINGS, tables
from benchmarks.finish_run import run_healthy, run_with_faults
from benchmarks.finish_score import BASELINE, MATURE_STEP, pause_order, schedule
from benchmarks.finish_search import SETTINGS_FILE
from lmres.drill.cluster import exit_on_signals
from lmres.system.atomic_files import write_atomically

MEASURED = [name for name in LABELS if not name.endswith("-defaults")]


def open_results(file: Path) -> dict[str, Any]:
    """Return the results so far, or new ones with the settings that the search has found."""
    if file.exists():
        return json.loads(file.read_text())
    found = json.loads(SETTINGS_FILE.read_text())
    rivals = {name: each for name, each in found["rivals"].items() if each.keys() >= set(SETTINGS)}
    return {"save_every": found["save_every"], "rivals": rivals, "runs": [], "healthy": []}


def product_of(name: str, options: argparse.Namespace, results: dict[str, Any]) -> Product:
    """Raises ValueError for a rival that is not installed, or whose settings were not searched for its version."""
    if name in own_products():
        return own_products()[name]
    name, _, setting = name.partition("-")
    searched = results["rivals"].get(name, {})
    if (installed := versions(name, options.pythons)) != searched.get("versions"):
        raise ValueError(f"found no settings for {installed}; run benchmarks.finish_search, and give a new file")
    return rival(name, searched[setting]["timeouts"], options.pythons, results["save_every"])


def missing_runs(options: argparse.Namespace, results: dict[str, Any]) -> Iterator[tuple[str, int, str]]:
    """Yield the list in the results, the round and the product of each run that is still to be made."""
    for number in range(max(options.runs, options.healthy)):
        for part, rounds, names in (("runs", options.runs, MEASURED), ("healthy", options.healthy, OURS)):
            done = {run["product"] for run in results[part] if run["round"] == number}
            if number < rounds:
                yield from ((part, number, name) for name in names if name in options.only and name not in done)


def measure(options: argparse.Namespace, results: dict[str, Any]) -> None:
    """Make the runs that the results lack, and write the file after each."""
    deadline_s = time.monotonic() + 60 * options.minutes
    missing = list(missing_runs(options, results))
    products = {name: product_of(name, options, results) for name in {name for _, _, name in missing}}
    if missing:  # pip has compiled the rivals, but a clone may lack the bytecode
        compileall.compile_dir(Path(lmres.__file__).parent, quiet=1)
    for part, number, name in missing:
        if time.monotonic() > deadline_s:
            print("the time is over; the same command continues the measurement", file=sys.stderr)
            return
        logs = options.folder and options.folder / f"{part}-{number}-{name}"
        if part == "healthy":
            run = {"evictions": run_healthy(products[name], pause_order(number), logs, first_step=MATURE_STEP)}
        else:
            run = run_with_faults(products[name], [] if name == BASELINE else schedule(number), logs)
        results[part].append({"round": number, "product": name, **run})
        write_atomically(options.file, f"{json.dumps(results, indent=1)}\n".encode(), mode=0o644)
        print(f"round {number + 1}, {name}: {run}", file=sys.stderr, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path, help="the results, as JSON")
    add_arguments(parser, MEASURED)
    parser.add_argument("--runs", type=int, default=5, help="rounds with faults, including those in the file")
    parser.add_argument("--healthy", type=int, default=1, help="healthy runs of each mode of lmres")
    parser.add_argument(
        "--chart", type=Path, help="draw the results into this SVG file, and three bars into NAME-short.svg"
    )
    options = parser.parse_args()
    exit_on_signals()
    try:
        results = open_results(options.file)
        measure(options, results)
        print(tables(results))
    except ValueError as error:
        sys.exit(str(error))
    if options.chart:
        options.chart.write_text(chart(results))
        options.chart.with_stem(f"{options.chart.stem}-short").write_text(chart(results, HEADLINE))


if __name__ == "__main__":
    main()
