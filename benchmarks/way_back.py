"""Measure the processor time that fast-forward takes for one step of each training framework.

    .venv/frameworks/bin/python -m benchmarks.way_back [--steps 100] [NAME ...]

Two agents train the programs of ``own_share``, and one worker is killed. The new workers measure their main thread
while they skip steps (``programs/skip_timer.py``). This needs the environment of ``tests/run.sh``.
"""

from __future__ import annotations

import argparse
import os
import signal
import tempfile
from pathlib import Path

from benchmarks.measure import show
from benchmarks.own_share import PROGRAMS
from benchmarks.products import HERE, START_S
from benchmarks.step_cost import SIZES
from benchmarks.trial import Trial
from lmres.drill.cluster import wait_until

POLICY = """schema_version: 1
adapter: benchmarks.programs.skip_timer:SkipTimer
checkpoint: {interval_steps: 8}
workers: {resume: exact, warm: false}
"""


def skipped_step_ms(name: str, steps: int, folder: Path) -> float:
    """Kill a worker after so many steps. Return the mean time of a skipped step on the slower rank."""
    env = dict(zip(("GPT_WIDTH", "GPT_LAYERS", "GPT_BATCH"), map(str, SIZES[100]), strict=True))
    env |= {"PYTHONPATH": str(HERE.parents[1]), "TIMES_DIR": str(folder)}
    with Trial(folder, nnodes="2:2", program=list(map(str, PROGRAMS[name])), policy=POLICY, env=env) as trial:
        agent, _ = trial.form("a", "b")
        limit_s = START_S + 5 * steps
        wait_until(f"step {steps}", lambda: any(f"step {steps}" in line for line in agent.log_lines()), limit_s)
        os.kill(agent.worker_pids(1)[0], signal.SIGKILL)
        wait_until("both ranks are back", lambda: len(trial.all_events("checkpoint_restored")) >= 2, limit_s)
        return max(float(file.read_text()) for file in folder.glob("skipped-*"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(PROGRAMS), metavar="NAME", help=", ".join(PROGRAMS))
    parser.add_argument("--steps", type=int, default=100, help="when the worker is killed; at least 30")
    options = parser.parse_args()
    rows = [["", "skipped step ms"]]
    with tempfile.TemporaryDirectory(prefix="lmres-back-") as top:
        for name in options.names:
            rows.append([name, f"{skipped_step_ms(name, options.steps, Path(top, name)):.2f}"])
            print(*rows[-1], flush=True)
    show(rows)


if __name__ == "__main__":
    main()
