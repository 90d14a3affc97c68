"""Measure how the way back of a plain loop grows with the age of the run.

    python -m benchmarks.age [--styles range epochs workers stream] [--resume hop] [--kills 3] [AGE ...]

An agent trains a tiny model (``programs/aged.py``). A few steps after each age its worker is killed several times. The
figure is the median processor time of the new worker and its loader workers, from the start of its loop until it is at
that step again. Its weights there must have the same bits as before the kill, and its level must be ``exact``.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import tempfile
from pathlib import Path

from benchmarks.measure import show
from benchmarks.trial import ProgramLine, Trial
from lmres.drill.cluster import wait_until

PROGRAM = Path(__file__).parent / "programs" / "aged.py"
STYLES = ("range", "epochs", "workers", "stream")
INTERVAL = 500
LOST_STEPS = 10
POLICY = "schema_version: 1\ncheckpoint: {{interval_steps: {interval}}}\nworkers: {{resume: {resume}}}\n"


def ways_back_s(style: str, options: argparse.Namespace, folder: Path) -> list[float]:
    """Return the time of the way back at each age."""
    stops = [age + LOST_STEPS for age in options.ages]
    program = [str(PROGRAM), style, str(folder), *map(str, stops)]
    policy, restarts = POLICY.format(interval=INTERVAL, resume=options.resume), options.kills * len(stops)
    with Trial(folder / "run", nnodes="1:1", program=program, policy=policy, max_restarts=restarts) as trial:
        trial.form("a")

        def arrivals(stop: int, count: int) -> list[ProgramLine]:
            def lines() -> list[ProgramLine]:
                return [line for line in trial.lines("step") if line.number == stop and len(line.more) == 2]

            wait_until(f"step {stop}", lambda: len(lines()) >= count, 120 + stop / 100)
            return lines()

        arrivals(stops[0], 1)
        trial.wait_warm(120)  # else only the later ages would have warm starts
        times = []
        for stop in stops:
            for kill in range(options.kills):
                os.kill(arrivals(stop, kill + 1)[-1].pid, signal.SIGKILL)
            first, *later = arrivals(stop, options.kills + 1)
            if any(line.more[1] != first.more[1] for line in later) or trial.all_events("resume_degraded"):
                raise SystemExit(f"{style}: the run is not the same at step {stop}")
            missed = [line for line in trial.agents[0].log_lines() if "could not hop" in line]
            if missed:
                raise SystemExit(f"{style}, step {stop}: {missed[0]}")
            times.append(statistics.median(float(line.more[0]) for line in later))
            (folder / str(stop)).touch()
        return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("ages", nargs="*", type=int, default=[1000, 100_000], metavar="AGE")
    parser.add_argument("--styles", nargs="+", choices=STYLES, default=STYLES)
    parser.add_argument("--resume", choices=("hop", "auto"), default="hop")
    parser.add_argument("--kills", type=int, default=3, choices=range(1, 6), help="at each age")
    options = parser.parse_args()
    if any(age <= 0 or age % INTERVAL for age in options.ages) or options.ages != sorted(set(options.ages)):
        parser.error(f"found the ages {options.ages}, expected rising multiples of {INTERVAL}")
    rows = [["loop", *(f"s at step {age}" for age in options.ages), "last / first"]]
    for style in options.styles:
        with tempfile.TemporaryDirectory(prefix="lmres-age-") as folder:
            times = ways_back_s(style, options, Path(folder))
        rows.append([style, *(f"{each:.3f}" for each in times), f"{times[-1] / times[0]:.2f}"])
        print(*rows[-1], flush=True)
    show(rows)


if __name__ == "__main__":
    main()
