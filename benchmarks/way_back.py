"""Measure the processor time that fast-forward takes for one step: of plain loops, and of each training framework.

    python -m benchmarks.way_back plain scheduled --steps 2000 --against OTHER/.venv/bin/python
    .venv/frameworks/bin/python -m benchmarks.way_back [--steps 100] [NAME ...]

Two workers train, and one is killed. The new workers measure their main thread while they skip steps
(``programs/skip_timer.py``). With ``--against``, another installation of lmres does the same at the same time, so both
meet the same load. The frameworks need the environment of ``tests/run.sh``.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks import own_share
from benchmarks.measure import show
from benchmarks.products import HERE, START_S
from benchmarks.step_cost import SIZES
from benchmarks.trial import Trial
from lmres.drill.cluster import wait_until

POLICY = """schema_version: 1
adapter: benchmarks.programs.skip_timer:SkipTimer
checkpoint: {interval_steps: 8}
workers: {resume: fast_forward, warm: false}
"""
PLAIN = {"plain": [HERE / "plain.py"], "scheduled": [HERE / "plain.py", "--scheduled"]}
PLAIN["stream"] = [HERE / "stream.py"]
PROGRAMS = PLAIN | own_share.PROGRAMS


def trial_of(name: str, steps: int, python: str, folder: Path) -> Trial:
    """Return a run whose workers find the benchmarks of this tree, but the lmres of their own Python."""
    (folder / "path").mkdir(parents=True)
    (folder / "path" / "benchmarks").symlink_to(HERE.parent)
    env = dict(zip(("GPT_WIDTH", "GPT_LAYERS", "GPT_BATCH"), map(str, SIZES[100]), strict=True))
    path = HERE.parents[1] if python == sys.executable else folder / "path"
    env |= {"PYTHONPATH": str(path), "TIMES_DIR": str(folder), "PLAIN_STEPS": str(steps)}
    policy = POLICY.replace("interval_steps: 8", f"interval_steps: {max(8, steps // 20)}")
    program = list(map(str, PROGRAMS[name]))
    return Trial(folder / "run", nnodes="1:1", nproc=2, program=program, policy=policy, env=env, python=python)


def skipped_step_ms(name: str, steps: int, pythons: Sequence[str], top: Path) -> list[float]:
    """Kill a worker after so many steps. Return for each Python the mean time of a skipped step on the slower rank."""
    folders, limit_s = [top / str(at) for at in range(len(pythons))], START_S + 5 * steps
    with contextlib.ExitStack() as stack:
        trials = [stack.enter_context(trial_of(name, steps, *each)) for each in zip(pythons, folders, strict=True)]
        agents = [trial.start("a") for trial in trials]
        wait_until(
            f"step {steps}",
            lambda: all(any(f"step {steps}" in line for line in agent.log_lines()) for agent in agents),
            limit_s,
        )
        for agent in agents:
            os.kill(agent.worker_pids(1)[0], signal.SIGKILL)
        wait_until(
            "all ranks are back", lambda: all(len(t.all_events("checkpoint_restored")) >= 2 for t in trials), limit_s
        )
    return [max(float(file.read_text()) for file in folder.glob("skipped-*")) for folder in folders]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(PROGRAMS), metavar="NAME", help=", ".join(PROGRAMS))
    parser.add_argument("--steps", type=int, default=100, help="when the worker is killed; a multiple of 100 if plain")
    parser.add_argument("--against", metavar="PYTHON", help="the Python of another installation of lmres")
    options = parser.parse_args()
    if options.steps < 30 or (options.steps % 100 and PLAIN.keys() & options.names):
        parser.error(f"--steps is {options.steps}; it must be at least 30, and a multiple of 100 for the plain loops")
    pythons = [sys.executable, *([str(Path(options.against).absolute())] if options.against else [])]
    rows = [["", "skipped step ms", *(["the other one", "ratio"] if options.against else [])]]
    with tempfile.TemporaryDirectory(prefix="lmres-back-") as top, contextlib.ExitStack() as stack:
        stack.callback(os.chdir, Path.cwd())
        os.chdir(top)  # ``python -m`` looks for lmres in the working directory first
        for name in options.names:
            times = skipped_step_ms(name, options.steps, pythons, Path(top, name))
            rows.append([name, *(f"{each:.3f}" for each in times), *(f"{times[0] / each:.3f}" for each in times[1:])])
            print(*rows[-1], flush=True)
    show(rows)


if __name__ == "__main__":
    main()
