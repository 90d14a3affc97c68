"""Compare this version of ``lmres`` with another one: the time from the launch of a healthy job to its first step.

    python -m benchmarks.healthy_start PYTHON [--starts 5]

``PYTHON`` is an interpreter that has the other version installed. The versions take turns. Each start has two new hosts
that share nothing, so the second one asks for the secret. That needs root.

- ``plan``: seconds until both agents have the first plan. ``step``: until the first step
- ``processor``: the processor time that all processes of one host have used by then, as the mean of both hosts
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

import psutil

from benchmarks.measure import show
from tests.e2e.kit.host_jobs import Job
from tests.e2e.kit.separate_hosts import separate_hosts

LINE = "lmres run -- torchrun --nnodes=2 --rdzv-backend=c10d --rdzv-endpoint=host0:29400 train.py"


def processor_s(job: Job) -> float:
    launcher = psutil.Process(job.process.pid)
    total_s = 0.0
    for process in (launcher, *launcher.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:4])
    return total_s


def measure(python: str) -> dict[str, float]:
    """Start one job, and return its figures."""
    with tempfile.TemporaryDirectory(prefix="lmres-start-") as folder, separate_hosts(Path(folder)) as site:
        hosts = [site.add("host0"), site.add("host1")]
        start_s = time.time()
        jobs = [host.run(LINE, PATH=f"{Path(python).parent}:{os.environ['PATH']}") for host in hosts]
        site.wait("the plan", lambda: all(host.events("plan_committed") for host in hosts))
        figures = {"plan s": time.time() - start_s, "plan processor s": statistics.mean(map(processor_s, jobs))}
        jobs[0].wait_step(1)
        return figures | {"step s": time.time() - start_s, "step processor s": statistics.mean(map(processor_s, jobs))}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("python", type=os.path.abspath)
    parser.add_argument("--starts", type=int, default=5, help="of each version")
    options = parser.parse_args()
    pythons = {"other": options.python, "this": sys.executable}
    starts = {name: list[dict[str, float]]() for name in pythons}
    for number in range(options.starts):
        for name in list(pythons)[:: 1 if number % 2 else -1]:
            starts[name].append(measure(pythons[name]))
            print(name, *(f"{what}={value:.2f}" for what, value in starts[name][-1].items()), flush=True)

    rows = [["median", *pythons, "difference"]]
    for what in starts["this"][0]:
        other, this = (statistics.median(start[what] for start in starts[name]) for name in pythons)
        rows.append([what, f"{other:.2f}", f"{this:.2f}", f"{this - other:+.2f}"])
    show(rows)


if __name__ == "__main__":
    main()
