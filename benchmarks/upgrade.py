"""Compare this version of ``lmres`` with another one: the time of a step, and the time of a recovery.

    python -m benchmarks.upgrade PYTHON [--step-ms 40] [--starts 3] [--blocks 6] [--kills 2]

``PYTHON`` is an interpreter that has the other version installed. Both versions train the GPT of ``step_cost`` with the
default policy, and take turns as they do there. Then each has a worker killed, in turn, while the other one is stopped.
A recovery lasts from the kill to the first step of the new workers. Run nothing else on the machine.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from benchmarks.measure import show
from benchmarks.products import START_S
from benchmarks.step_cost import BLOCK_S, PROGRAM, SETTLE_S, SIZES, Blocks, compare, signal_all
from benchmarks.trial import Trial

POLICY = "schema_version: 1\nheartbeat: {timeout_s: 120}\n"  # a run is stopped while the other one starts or recovers


def recovery_s(trial: Trial) -> float:
    """Let the run work alone, kill a worker, and stop the run again after its recovery."""
    signal_all(trial.processes(), signal.SIGCONT)
    time.sleep(BLOCK_S)
    resumed = trial.resumed(trial.kill_worker(trial.agents[1]), START_S)
    if resumed is None:
        raise SystemExit(f"no step within {START_S:g} s after the kill; see {trial.folder}")
    time.sleep(BLOCK_S)
    signal_all(trial.processes(), signal.SIGSTOP)
    return resumed.step_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("python", type=os.path.abspath)
    parser.add_argument("--step-ms", type=int, default=40, choices=list(SIZES))
    parser.add_argument("--starts", type=int, default=3, help="how often both runs are started")
    parser.add_argument("--blocks", type=int, default=6, help="measured after each start")
    parser.add_argument("--kills", type=int, default=2, help="of each run, after each start")
    options = parser.parse_args()
    env = dict(zip(("GPT_WIDTH", "GPT_LAYERS", "GPT_BATCH"), map(str, SIZES[options.step_ms]), strict=True))
    pythons = {"other": options.python, "this": sys.executable}
    steps, recoveries = {name: Blocks() for name in pythons}, {name: list[float]() for name in pythons}
    with tempfile.TemporaryDirectory(prefix="lmres-upgrade-") as top:
        os.chdir(top)  # else both would import the lmres of the current folder
        for start in range(options.starts):
            with ExitStack() as running:
                trials = {}
                for name in list(pythons)[:: 1 if start % 2 else -1]:
                    settings = {
                        "nnodes": "2:2",
                        "program": [PROGRAM],
                        "policy": POLICY,
                        "env": env,
                        "python": pythons[name],
                    }
                    trial = trials[name] = running.enter_context(Trial(Path(top, f"{name}{start}"), **settings))
                    trial.form("a", "b")
                    trial.wait_warm(START_S)
                    trial.wait_training(2, START_S)
                    time.sleep(SETTLE_S)
                    signal_all(trial.processes(), signal.SIGSTOP)
                compare(trials, options.blocks, steps)
                for name in [*trials] * options.kills:
                    recoveries[name].append(recovery_s(trials[name]))
                    print(f"{name}: recovered in {recoveries[name][-1]:.2f} s", flush=True)
    rows = {
        "step ms": [steps[name].step_ms for name in pythons],
        "recovery s, median": [statistics.median(recoveries[name]) for name in pythons],
    }
    show([["", *pythons, "ratio"], *([what, f"{a:.2f}", f"{b:.2f}", f"{b / a:.3f}"] for what, (a, b) in rows.items())])


if __name__ == "__main__":
    main()
