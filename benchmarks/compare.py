"""Compare ``lmres`` with other products: seconds from a fault until the run is past the step where it was.

    python -m benchmarks.compare [--runs 5] [--rival NAME=PYTHON ...] [--only NAME ...] [--faults ...] [--costs ...]
                                 [--sizes small large] [--seed N] [--bound 60] [--json FILE]

Everything runs on one host with at least two cores, with gloo and one worker per agent. ``--rival`` gives the Python
interpreter that has a product installed: ``ft_launcher`` (nvidia-resiliency-ext), ``lm-resiliency`` or ``torchft``.
``c10d`` and ``lmres`` use this interpreter by default. If a product is missing or does not start, the table says why.
torchft's nightly of 2026-10-26 needs OpenTelemetry 1.39; it does not import with 1.46.

The faults happen during training (``benchmarks/products.py`` says how each product is started):

- ``crash``: SIGKILL to a worker
- ``busy``: the same, while another process keeps one core busy
- ``early``: the same at step 10, without a wait for standbys or warm workers
- ``hang``: SIGSTOP to a worker
- ``node``: SIGKILL to an agent and its workers. For ``c10d``, a new agent is started at the same moment.

A crash is measured at each size, and the other faults at the first one. Each run has its fault at another random step
between the first two checkpoints, the same for all products. If a product is ready only later, the fault comes at the
same place between two later checkpoints.

Runs are interleaved: every product once, then all again. The columns, with times in seconds after the fault:

- ``past``: first step that the run had not made before (torchft: first committed step without the victim)
- ``again``: steps that were computed a second time until then
- ``step``: first step of the new processes
- ``life``: first line of the last new process. This includes detection, stopping, rendezvous and launch.
- ``group``: its process group is ready. This also includes the imports.
- ``at step``, ``a step ms``: when the fault came, and what a step took before it

"no next step in N s", or "not noticed in N s" for a hang, means that no step came within ``--bound``. After two such
runs in a row the product is not tried again with this fault.

``--costs`` measures the parts of ``benchmarks/costs.py``: all by default, none with ``--costs none``.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks import costs
from benchmarks.measure import SIZES, Case, Run, cell, one, random_steps, show, summary
from benchmarks.products import FAULTS, HANG_S, Product, products
from lmres.errors import LmresError

BASES = ("c10d", "torchft")
MAX_FAILED_RUNS = 2
"""After this many runs in a row without a next step, a product is not tried again."""


def measure(
    chosen: list[Product],
    cases: list[Case],
    steps: list[int],
    bound_s: float,
    top: Path,
) -> dict[str, dict[str, list[Run]]]:
    """Measure all products and cases, interleaved. Returns the runs by case and product."""
    found: dict[str, dict[str, list[Run]]] = {str(case): {} for case in cases}
    for number, step in enumerate(steps):
        for case in cases:
            for product in chosen:
                before = found[str(case)].setdefault(product.name, [])
                if len(before) >= MAX_FAILED_RUNS and all(r.get("step_s") is None for r in before[-MAX_FAILED_RUNS:]):
                    continue
                run = one(product, case, top / f"{case}-{product.name}-{number}", bound_s, step=step)
                before.append(run)
                shown = run.get("past_s")
                words = f"{shown:.2f} s" if shown is not None else run.get("failed", "no step")[:200]
                print(f"run {number + 1}, {case}, {product.name}: {words}", file=sys.stderr, flush=True)
    return found


def rows_of(found: dict[str, dict[str, list[Run]]], chosen: list[Product], bound_s: float) -> list[list[str]]:
    spans = ("step_s", "life_s", "group_s")
    head = ["past s", "min to max", "again", "step s", "life s", "group s", "at step", "a step ms", "runs"]
    rows = [["case", "product", *head, *(f"to {name}" for name in BASES), "note"]]
    for case, by_name in found.items():
        bases = [summary(by_name.get(name, []), "past_s")["median"] for name in BASES]
        for product in (p for p in chosen if p.name in by_name):
            runs = by_name[product.name]
            steps = summary(runs, "past_s")
            notes = [product.note] if product.note else []
            if steps["recovered"] < len(runs):
                failed = [run["failed"] for run in runs if "failed" in run]
                late = len(runs) - steps["recovered"] - len(failed)
                if late:
                    what = "not noticed" if case.startswith("hang") else "no next step"
                    notes.insert(0, f"{what} in {bound_s:.0f} s" + (f" ({late})" if steps["recovered"] else ""))
                notes = [f"did not start: {_last(failed[-1])}", *notes] if failed else notes
            median = steps["median"]
            again, *times, age, step_ms = (summary(runs, k)["median"] for k in ("again", *spans, "age", "one_step_ms"))
            rows.append(
                [
                    case,
                    product.name,
                    cell(median),
                    "-" if median is None else f"{steps['min']:.2f} to {steps['max']:.2f}",
                    _count(again),
                    *map(cell, times),
                    *map(_count, (age, step_ms)),
                    f"{steps['recovered']}/{len(runs)}",
                    *(f"{median / base:.2f}" if median is not None and base else "-" for base in bases),
                    "; ".join(notes),
                ]
            )
    return rows


def phase_rows(found: dict[str, dict[str, list[Run]]]) -> list[list[str]]:
    """Return rows with the median phases that the first agent reported."""
    rows: list[list[str]] = []
    for fault, by_name in found.items():
        reported = [run["phases"] for run in by_name.get("lmres", []) if run.get("phases")]
        names = list(reported[0]) if reported else []
        if not rows and names:
            rows.append(["lmres", *(name.removesuffix("_s") for name in names)])
        if names:
            rows.append([fault, *(cell(summary(reported, name)["median"]) for name in names)])
    return rows


def _count(value: float | None) -> str:
    return "-" if value is None else f"{value:.0f}"


def cases_of(faults: list[str], sizes: list[str]) -> list[Case]:
    return [Case(fault, size) for fault in faults for size in sizes if fault == "crash" or size == sizes[0]]


def _last(text: str) -> str:
    lines = [line for line in text.splitlines() if line.strip()]
    return f"{lines[0]} .. {lines[-1]}"[:160] if len(lines) > 1 else text[:160]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--rival", action="append", default=[], metavar="NAME=PYTHON")
    parser.add_argument("--only", nargs="+", metavar="NAME", help="measure only these products")
    parser.add_argument("--faults", nargs="*", default=list(FAULTS), choices=FAULTS)
    parser.add_argument("--sizes", nargs="+", default=list(SIZES), choices=SIZES)
    parser.add_argument("--seed", type=int, help="for the steps of the faults")
    parser.add_argument("--costs", nargs="+", default=list(costs.PARTS), choices=[*costs.PARTS, "none"])
    parser.add_argument("--bound", type=float, default=60.0, help="seconds to wait for the next step")
    parser.add_argument("--folder", type=Path, help="keep the logs here (default: a folder that is removed)")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    for pair in options.rival:
        name, _, python = pair.partition("=")
        if name not in [p.name for p in products({})] or not Path(python).is_file():
            parser.error(f"--rival: found {pair!r}; expected NAME=PYTHON with a known product and its interpreter")
    return options


def main() -> None:
    options = parse()
    known = products(dict(pair.split("=", 1) for pair in options.rival))
    asked = [p for p in known if not options.only or p.name in options.only]
    missing = {p.name: reason for p in asked if (reason := p.missing())}
    chosen = [p for p in asked if p.name not in missing]
    results: dict[str, Any] = {"missing": missing, "hang_timeout_s": HANG_S, "bound_s": options.bound}
    with tempfile.TemporaryDirectory(prefix="lmres-compare-") as temporary:
        top = options.folder or Path(temporary)
        if options.faults:
            cases = cases_of(options.faults, options.sizes)
            steps = random_steps(options.runs, random.Random(options.seed))
            found = measure(chosen, cases, steps, options.bound, top)
            results["faults"] = found
            rows = rows_of(found, chosen, options.bound)
            rows += [["all", name, *["-"] * 11, f"not run: {reason}"] for name, reason in missing.items()]
            show(rows)
            if any(run.get("phases") for runs in found.values() for run in runs.get("lmres", [])):
                print()
                show(phase_rows(found))
        by_name = {p.name: p for p in chosen}
        for part in options.costs:
            if part == "none" or "lmres" not in by_name:
                continue
            try:
                result, rows = costs.PARTS[part](by_name, options.runs, top / part)
            except (LmresError, OSError) as error:
                result, rows = {"failed": str(error)}, [[part, f"could not be measured: {_last(str(error))}"]]
            results[part] = result
            print(f"\n{part}: {costs.PARTS[part].__doc__}")
            show(rows)
    if options.json:
        options.json.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
