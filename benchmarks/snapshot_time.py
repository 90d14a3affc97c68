"""Measure the processor time that one snapshot takes on the training thread.

    python -m benchmarks.snapshot_time [--baseline PATH] [--starts 5] [--snapshots 10] [--layers 32]

Two agents with one worker each train a narrow model with the structure of Llama under FSDP2 (389 modules with 32
layers), and take a snapshot in every second step. The tensors are tiny, so the time is that of describing the state,
which does not depend on the width. It includes collecting the state, starting the copy, checking the gradients and
sealing (``programs/timed_snapshots.py``). It excludes the thread that copies.

``--baseline`` names a second source tree, such as the result of ``git archive COMMIT | tar -x -C PATH``. Its run trains
at the same time, so that other load on the machine affects both alike.

- ``ms``, ``baseline ms``: the median of the snapshots of both ranks, for each start
- ``ratio``: ``ms`` relative to ``baseline ms``
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.measure import show
from benchmarks.products import HERE, START_S
from benchmarks.trial import Trial
from lmres.drill.cluster import ClusterError, Node, wait_until

PROGRAM = str(HERE / "timed_snapshots.py")
THIS_TREE = HERE.parents[1]
POLICY = "schema_version: 1\ncheckpoint: {interval_steps: 2}\n"
SKIPPED = 3
"""The first snapshots fill the caches and create the views of each buffer, so they are not counted."""
MAX_SNAPSHOT_S = 20.0
"""The longest wait for one snapshot, including the steps before it."""


def snapshot_times_ms(trial: Trial, node: Node) -> list[float]:
    """Return the time of each snapshot that the node's worker has sealed so far, without the first ``SKIPPED``."""
    spent_s_by_count: dict[int, float] = {}
    for line in trial.lines("step", node):
        count, spent_s = line.more
        spent_s_by_count.setdefault(int(count), float(spent_s))
    totals_s = [spent_s for count, spent_s in spent_s_by_count.items() if count >= SKIPPED]
    return [1000 * (after_s - before_s) for before_s, after_s in itertools.pairwise(totals_s)]


def measure(trees: Sequence[Path], folder: Path, *, snapshots: int, layers: int) -> list[float]:
    """Train with all source trees at the same time, and return the median time of a snapshot in ms for each.

    Raises:
        ClusterError: A run has failed or is too slow, or a worker has imported ``lmres`` from another tree.
    """
    program = [PROGRAM, f"--layers={layers}"]
    with contextlib.ExitStack() as stack:
        trials = []
        for index, tree in enumerate(trees):
            trial = Trial(folder / str(index), nnodes="2:2", program=program, policy=POLICY)
            trials.append(stack.enter_context(trial))
            for name in "ab":  # ``python -m`` imports from the working directory first
                trial.start(name, env={"PYTHONPATH": str(tree)}, prefix=["env", f"--chdir={tree}"])

        for tree, trial in zip(trees, trials, strict=True):
            trial.wait_training(2, START_S)
            imported = {" ".join(line.more) for line in trial.lines("life")}
            if imported != {str(tree)}:
                raise ClusterError(f"the workers have imported lmres from {sorted(imported)}, not from {tree}")

        def has_enough() -> bool:
            return all(len(snapshot_times_ms(trial, node)) >= snapshots for trial in trials for node in trial.agents)

        wait_until(f"{snapshots} snapshots of each worker", has_enough, (SKIPPED + snapshots) * MAX_SNAPSHOT_S)
        return [
            statistics.median(time_ms for node in trial.agents for time_ms in snapshot_times_ms(trial, node))
            for trial in trials
        ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=Path, help="a source tree to compare with")
    parser.add_argument("--starts", type=int, default=5, help="how often the runs are started")
    parser.add_argument("--snapshots", type=int, default=10, help="measured on each rank after each start")
    parser.add_argument("--layers", type=int, default=32, help="each has 12 modules and 9 parameters")
    parser.add_argument("--folder", type=Path, help="keep the logs here (default: a folder that is removed)")
    options = parser.parse_args()
    trees = [THIS_TREE]
    header = ["start", "ms"]
    if options.baseline:
        trees.append(options.baseline.resolve())
        header += ["baseline ms", "ratio"]

    rows: dict[str, list[float]] = {}
    with tempfile.TemporaryDirectory(prefix="lmres-snapshot-time-") as temporary:
        top = (options.folder or Path(temporary)).resolve()
        for start in map(str, range(1, options.starts + 1)):
            time_ms, *baseline = measure(trees, top / start, snapshots=options.snapshots, layers=options.layers)
            rows[start] = [time_ms, *baseline, *(time_ms / baseline_ms for baseline_ms in baseline)]
            print(start, *(f"{value:.2f}" for value in rows[start]), flush=True)
    rows["median"] = [statistics.median(column) for column in zip(*rows.values(), strict=True)]
    print()
    show([header, *([name, *(f"{value:.2f}" for value in values)] for name, values in rows.items())])


if __name__ == "__main__":
    main()
