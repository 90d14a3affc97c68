"""Measure how long a training with slow steps and a large state waits for snapshots, with the default policy.

    python -m benchmarks.waiting [--runs 5] [--seconds 120] [--width 2880] [--batch 960]

Two agents train the perceptron with DDP. With the default width it has 400 MB of state; choose ``--batch`` for the time
of a step. The columns:

- ``snapshots %``: the waits that ``checkpoint_captured`` reports, on the rank where their sum is highest, as a share of
  the time since the first step. That includes the first snapshots, with which their cost is measured.
- ``status %``: what ``lmres status`` shows at the end. It includes replays, and forgets the start. It is ``nan`` if
  the run has made too few steps to know its steady cost.
"""

from __future__ import annotations

import argparse
import math
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from benchmarks.measure import show
from benchmarks.products import HERE, START_S
from benchmarks.trial import Trial
from lmres.observer.client import Observer, RunAddress


def measure(folder: Path, env: dict[str, str], seconds: float) -> dict[str, float]:
    program = [str(HERE / "perceptron_ddp.py")]
    with Trial(folder, nnodes="2:2", program=program, policy="schema_version: 1\n", env=env) as trial:
        trial.form("a", "b")
        trial.wait_training(2, START_S)
        time.sleep(seconds)
        with Observer(RunAddress(trial.endpoint, trial.run_id)) as observer:
            status = observer.status()
        steps, waited_ms = trial.lines("step", trial.agents[0]), Counter[int]()
        for event in trial.all_events("checkpoint_captured"):
            waited_ms[event["rank"]] += event["blocking_ms"]
    wall_s = steps[-1].at_s - steps[0].at_s
    return {
        "step s": wall_s / (len(steps) - 1),
        "interval": max(node.state.interval_steps for node in status.nodes if node.state is not None),
        "snapshots %": max(waited_ms.values()) / 10 / wall_s,
        "status %": math.nan if status.waiting_share is None else 100 * status.waiting_share,
    }


def median_of_known(values: Iterable[float]) -> float:
    return statistics.median([value for value in values if not math.isnan(value)] or [math.nan])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=120.0, help="of each run")
    parser.add_argument("--width", default="2880")
    parser.add_argument("--batch", default="960")
    options = parser.parse_args()
    env = {"TRIAL_WIDTH": options.width, "TRIAL_BATCH": options.batch}
    with tempfile.TemporaryDirectory(prefix="lmres-waiting-") as top:
        runs = [measure(Path(top, str(run)), env, options.seconds) for run in range(options.runs)]
    median = {name: median_of_known(run[name] for run in runs) for name in runs[0]}
    rows = {**{str(number): run for number, run in enumerate(runs, 1)}, "median": median}
    show([["run", *median], *([name, *(f"{value:.3g}" for value in row.values())] for name, row in rows.items())])


if __name__ == "__main__":
    main()
