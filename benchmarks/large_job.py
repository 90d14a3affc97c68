"""Measure the host time that protection adds to a job with thousands of collectives in a step.

    python -m benchmarks.large_job [--programs pipeline flat] [--starts 1]

A GPU job is slowed down once its training thread cannot launch kernels fast enough. The programs therefore have tiny
tensors, and the figure is the processor time of the training thread for a step, as the mean over all ranks:

- ``pipeline``: 32 layers in two stages with tensor parallelism, and 32 microbatches. Each of the four ranks makes 2,048
  all-reduces and 64 sends and receives in a step. On two cores, one start takes ten minutes.
- ``flat``: one rank makes 400 all-reduces, and hardly anything else.

The program trains under plain ``c10d`` and under ``lmres`` at the same time, so that the load of the machine affects
both alike. The measurement begins after the first steps, in which ``lmres`` records each collective. To end these
sooner, the policy sets ``detection.straggler.windows`` to 1. Each start is measured in five consecutive blocks.

- ``ms``: the mean step of a block, including snapshots and replays; ``ratio``: relative to ``c10d`` in that block
- ``first steps``: the same ratio for steps 5 to 25

All figures are medians of the blocks or starts.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import statistics
import tempfile
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from benchmarks.measure import show
from benchmarks.products import HERE, START_S
from benchmarks.trial import Trial
from lmres.drill.cluster import C10D

PRODUCTS = ("c10d", "lmres")
POLICY = "schema_version: 1\ndetection.straggler.windows: 1\n"
BLOCKS = 5
FIRST_STEPS = (5, 25)
MAX_STEP_S = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """A program, with the number of steps before the measurement, and the number in each block."""

    arguments: tuple[str, ...]
    ranks: int
    warm_up: int
    block: int


PROGRAMS = {
    "pipeline": Program(arguments=(), ranks=4, warm_up=40, block=4),
    "flat": Program(arguments=("--flat",), ranks=1, warm_up=1500, block=256),
}


def launch(trial: Trial, product: str) -> None:
    if product == "lmres":
        trial.set_policy(POLICY)
        trial.start("a")
    else:
        trial.start("a", args=C10D)


def step_ms(trial: Trial, start_s: float, end_s: float) -> float:
    """Return the training threads' mean processor time for the steps that ended in this span of Unix time."""
    lines_by_pid = defaultdict(list)
    for line in trial.lines("step"):
        lines_by_pid[line.pid].append(line)
    return 1000 * statistics.mean(
        float(line.more[0]) - float(previous.more[0])
        for lines in lines_by_pid.values()
        for previous, line in itertools.pairwise(lines)
        if start_s < line.at_s <= end_s
    )


def measure(program: Program, folder: Path) -> list[dict[str, float]]:
    """Train with both products at once. Return the time of a step by product, in the first steps and in each block."""
    command = [str(HERE / "large_job.py"), *program.arguments]
    bounds = [program.warm_up + block * program.block for block in range(BLOCKS + 1)]
    with contextlib.ExitStack() as stack:
        trials = {}
        for product in PRODUCTS:
            trial = Trial(folder / product, nnodes="1:1", nproc=program.ranks, program=command)
            trials[product] = stack.enter_context(trial)
        for product, trial in trials.items():  # lmres is last, so that its steps do not become slower
            launch(trial, product)
            trial.wait_training(program.ranks, START_S)
        trial.wait_step(bounds[-1] + 1, bounds[-1] * MAX_STEP_S)

        ends_s = {line.number: line.at_s for line in trial.lines("step")}
        return [
            {product: step_ms(trial, ends_s[first], ends_s[last]) for product, trial in trials.items()}
            for first, last in (FIRST_STEPS, *itertools.pairwise(bounds))
        ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", nargs="+", choices=list(PROGRAMS), default=list(PROGRAMS))
    parser.add_argument("--starts", type=int, default=1, help="how often the runs are started")
    parser.add_argument("--folder", type=Path, help="keep the logs here (default: a folder that is removed)")
    options = parser.parse_args()

    rows = [["program", "product", "ms", "ratio", "range", "first steps"]]
    with tempfile.TemporaryDirectory(prefix="lmres-large-job-") as temporary:
        for name in options.programs:
            top = options.folder or Path(temporary)
            starts = [measure(PROGRAMS[name], top / f"{name}-{start}") for start in range(options.starts)]
            blocks = [block for _, *measured in starts for block in measured]
            for product in PRODUCTS:
                ratios = [block[product] / block["c10d"] for block in blocks]
                rows.append(
                    [
                        name,
                        product,
                        f"{statistics.median(block[product] for block in blocks):.1f}",
                        f"{statistics.median(ratios):.3f}",
                        f"{min(ratios):.3f} to {max(ratios):.3f}",
                        f"{statistics.median(first[product] / first['c10d'] for first, *_ in starts):.2f}",
                    ]
                )
    print()
    show(rows)


if __name__ == "__main__":
    main()
