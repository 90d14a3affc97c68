"""Compare the price of a snapshot between programs whose hosts run ahead of the simulated GPU by different amounts.

    python -m benchmarks.device_prices [--runs 5] [--seconds 90]

The programs do the same work in steps of 0.1 s. They read the loss in every step, every 10th or every 50th, with or
without a CUDA graph. They mostly sleep, so all six run at once. The price, the step time and the interval are those
that ``lmres status`` shows at the end. Only their ratios mean anything.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import statistics
import tempfile
import time
from pathlib import Path

from benchmarks.measure import show
from benchmarks.products import HERE, START_S
from benchmarks.trial import Trial
from lmres.gemini.protocol.interval import IntervalChoice
from lmres.observer.client import Observer, RunAddress

PROGRAMS = list(itertools.product(("1", "10", "50"), ("eager", "graph")))
ON_DEVICE = {"PYTHONPATH": str(Path(__file__).parents[1] / "tests" / "device" / "site-packages")}
POLICY = "schema_version: 1\nworkers.warm: false\n"


def measure(folder: Path, seconds: float) -> list[IntervalChoice]:
    """Return the last choice of each program's tuner."""
    with contextlib.ExitStack() as stack:
        trials = []
        for arguments in PROGRAMS:
            program = [str(HERE / "logs_rarely.py"), *arguments]
            trial = Trial(folder / "-".join(arguments), nnodes="1", program=program, policy=POLICY, env=ON_DEVICE)
            trials.append(stack.enter_context(trial))
        for node in [trial.start("a") for trial in trials]:
            node.wait_event("training_resumed", 3 * START_S)
        time.sleep(seconds)
        return [read_choice(trial) for trial in trials]


def read_choice(trial: Trial) -> IntervalChoice:
    with Observer(RunAddress(trial.endpoint, trial.run_id)) as observer:
        (node,) = observer.status().nodes
    assert node.state is not None and node.state.interval_choice is not None, "the worker has reported no interval"
    return node.state.interval_choice


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=90)
    args = parser.parse_args()
    runs = []
    for _ in range(args.runs):
        with tempfile.TemporaryDirectory() as folder:
            runs.append(measure(Path(folder), args.seconds))
        print("prices in ms:", *(f"{1000 * choice.cost_s:.1f}" for choice in runs[-1]), flush=True)

    rows = [["loss read every", "steps", "price ms", "step ms", "interval", "prices assumed"]]
    for arguments, choices in zip(PROGRAMS, zip(*runs, strict=True), strict=True):
        price_ms = statistics.median(1000 * choice.cost_s for choice in choices)
        step_ms = statistics.median(1000 * choice.step_s for choice in choices)
        steps = statistics.median(choice.steps for choice in choices)
        assumed = sum(choice.is_cost_assumed for choice in choices)
        rows.append([*arguments, f"{price_ms:.1f}", f"{step_ms:.0f}", f"{steps:g}", str(assumed)])
    show(rows)


if __name__ == "__main__":
    main()
