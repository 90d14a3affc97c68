"""Measure the host time that protection adds to a job with thousands of collectives in a step.

    python -m benchmarks.large_job [--programs pipeline flat] [--starts 5] [--nvrx]

A GPU job is slowed down once its training thread cannot launch kernels fast enough. The programs therefore have tiny
tensors, and the figure is the processor time of the training thread, as the mean over all ranks:

- ``pipeline``: 32 layers in two stages with tensor parallelism, and 32 microbatches. Each of the four ranks makes 2,048
  all-reduces and 64 sends and receives in a step.
- ``flat``: one rank makes 400 all-reduces, and hardly anything else.

Runs under plain ``c10d`` and under ``lmres`` with the default policy take turns. Under ``lmres``, the measurement begins
after the first steps, in which each collective is recorded. Run nothing else on the machine.

- ``ms``: the mean of the measured steps, including their snapshots and replays; ``ratio``: relative to ``c10d``
- ``typical``: the same ratio for the median step
- ``first steps``: the same ratio for steps 5 to 25

All figures are medians of the starts. ``--nvrx`` adds NVIDIA's ``ft_launcher`` with a heartbeat in each step, which
must be installed for this interpreter. Its straggler detector needs a GPU.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import tempfile
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from benchmarks.measure import show
from benchmarks.products import FT_LAUNCHER, HERE, START_S
from benchmarks.trial import Trial
from lmres.drill.cluster import C10D

MAX_STEP_S = 10.0
FIRST_STEPS = range(5, 25)
PLAIN_WARM_UP = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """A program, with the number of steps that ``lmres`` gets before the measurement, and the number to measure."""

    arguments: tuple[str, ...]
    ranks: int
    warm_up: int
    steps: int


PROGRAMS = {
    "pipeline": Program(arguments=(), ranks=4, warm_up=64, steps=16),
    "flat": Program(arguments=("--flat",), ranks=1, warm_up=200, steps=256),
}


def launch(trial: Trial, product: str) -> None:
    if product == "lmres":
        trial.set_policy("schema_version: 1\n")
        trial.start("a")
    elif product == "c10d":
        trial.start("a", args=C10D)
    else:
        flags = ["--nnodes=1", f"--nproc-per-node={trial.nproc}", f"--rdzv-endpoint={trial.endpoint}"]
        trial.run("a", [trial.python, "-m", FT_LAUNCHER, *flags, str(HERE / "heartbeats.py"), *trial.program])


def step_times_ms(product: str, program: Program, steps: int, folder: Path) -> list[float]:
    """Train for so many steps, and return the training threads' mean processor time for each but the first."""
    command = [str(HERE / "large_job.py"), *program.arguments]
    with Trial(folder, nnodes="1:1", nproc=program.ranks, program=command, max_restarts=0) as trial:
        launch(trial, product)
        trial.wait_training(program.ranks, START_S)
        trial.wait_step(steps + 2, steps * MAX_STEP_S)
        totals_s = defaultdict(list)
        for line in trial.lines("step"):
            totals_s[line.number].append(float(line.more[0]))
    means_s = [statistics.mean(totals_s[step]) for step in range(1, steps + 2)]
    return [1000 * (after_s - before_s) for before_s, after_s in itertools.pairwise(means_s)]


def measure(program: Program, products: list[str], folder: Path) -> dict[str, list[float]]:
    """Run each product once, and return its columns."""
    times_ms = {}
    for product in products:
        warm_up = program.warm_up if product == "lmres" else PLAIN_WARM_UP
        times_ms[product] = step_times_ms(product, program, warm_up + program.steps, folder / product)

    plain_ms = times_ms["c10d"][-program.steps :]
    columns = {}
    for product, all_ms in times_ms.items():
        measured_ms = all_ms[-program.steps :]
        columns[product] = [
            statistics.mean(measured_ms),
            statistics.mean(measured_ms) / statistics.mean(plain_ms),
            statistics.median(measured_ms) / statistics.median(plain_ms),
            statistics.mean(all_ms[FIRST_STEPS.start : FIRST_STEPS.stop]) / statistics.mean(plain_ms),
        ]
    return columns


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", nargs="+", choices=list(PROGRAMS), default=list(PROGRAMS))
    parser.add_argument("--starts", type=int, default=5, help="how often each product is started")
    parser.add_argument("--nvrx", action="store_true", help="also measure NVIDIA's launcher and heartbeats")
    parser.add_argument("--folder", type=Path, help="keep the logs here (default: a folder that is removed)")
    options = parser.parse_args()
    products = ["c10d", "lmres", *(["nvrx"] if options.nvrx else [])]

    rows = [["program", "product", "ms", "ratio", "typical", "first steps", "range of the ratio"]]
    with tempfile.TemporaryDirectory(prefix="lmres-large-job-") as temporary:
        for name in options.programs:
            starts = []
            for start in range(options.starts):
                folder = (options.folder or Path(temporary)) / f"{name}-{start}"
                starts.append(measure(PROGRAMS[name], products[:: -1 if start % 2 else 1], folder))
                print(name, *(f"{product} {values[0]:.1f} ms" for product, values in starts[-1].items()), flush=True)
            for product in products:
                columns = list(zip(*(start[product] for start in starts), strict=True))
                medians = [f"{statistics.median(column):.3f}" for column in columns]
                rows.append([name, product, *medians, f"{min(columns[1]):.3f} to {max(columns[1]):.3f}"])
    print()
    show(rows)


if __name__ == "__main__":
    main()
