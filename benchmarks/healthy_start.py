"""Measure the start of a healthy job: the time from its launch to its first steps, relative to plain torchrun.

    python -m benchmarks.healthy_start [--hosts 1 3] [--starts 5] [--steps 20]

The launches take turns: plain torchrun with ``c10d``, the same command after ``lmres run --``, and torchrun with
``--rdzv-backend=lm_resiliency``. Each start has new hosts that share nothing, with one worker each. That needs root.
The hosts use the processors of this machine. One start of each launch comes first and is not counted, because it fills
the file cache and writes the bytecode. Run nothing else on the machine.

- ``first step``: seconds from the launch until all ranks have completed a step
- ``last step``: the same for ``--steps`` steps. Each computes for 50 ms, so work that is only deferred shows here.
- ``processor``: the processor time that all processes have used by then

Each figure is the median of the starts, and each ratio is relative to the median of plain torchrun.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import tempfile
import time
from pathlib import Path

import psutil

from benchmarks.measure import show
from benchmarks.products import HERE
from tests.e2e.kit.host_jobs import Job
from tests.e2e.kit.separate_hosts import separate_hosts

TORCHRUN = "torchrun --nnodes={hosts} --rdzv-endpoint=host0:29400 --rdzv-id=start"
LAUNCHES = {
    "torchrun": f"{TORCHRUN} --rdzv-backend=c10d",
    "lmres run": f"lmres run -- {TORCHRUN} --rdzv-backend=c10d",
    "backend": f"{TORCHRUN} --rdzv-backend=lm_resiliency --rdzv-conf=policy=default --max-restarts=3",
}
PROGRAM = HERE / "healthy_start.py"


def processor_s(job: Job) -> float:
    launcher = psutil.Process(job.process.pid)
    total_s = 0.0
    for process in (launcher, *launcher.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:4])
    return total_s


def measure(launch: str, source: str, hosts: int, steps: int) -> dict[str, float]:
    """Start one job, and return its figures in seconds."""
    line = f"{LAUNCHES[launch].format(hosts=hosts)} train.py"
    with (
        tempfile.TemporaryDirectory(prefix="lmres-start-") as folder,
        separate_hosts(Path(folder), files={"train.py": source}) as site,
    ):
        for number in range(hosts):
            site.add(f"host{number}")
        start_s = time.time()
        jobs = [host.run(line) for host in site.hosts]

        def await_step_s(step: int) -> float:
            return max(float(job.wait_for(rf"^step {step} at (\S+)\n")[0]) for job in jobs) - start_s

        figures = {"first step": await_step_s(1), "last step": await_step_s(steps)}
        figures["processor"] = sum(map(processor_s, jobs))
        if launch != "torchrun":
            site.wait("the protection", lambda: any(job.find("the run is protected") for job in jobs))
        return figures


def compare(source: str, hosts: int, starts: int, steps: int) -> list[list[str]]:
    """Let the launches take turns, and return a row for each."""
    names = list(LAUNCHES)
    found = {name: list[dict[str, float]]() for name in names}
    for number in range(starts):
        first = number % len(names)
        for name in names[first:] + names[:first]:
            figures = measure(name, source, hosts, steps)
            found[name].append(figures)
            print(f"{hosts} {name}:", *(f"{what} {value:.2f}" for what, value in figures.items()), sep="  ", flush=True)

    rows = []
    for name in names:
        row = [str(hosts), name]
        for what in found[name][0]:
            ours, plain = (statistics.median(start[what] for start in found[each]) for each in (name, "torchrun"))
            row += [f"{ours:.2f}", f"{ours / plain:.2f}"]
        rows.append(row)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, nargs="+", default=[1, 3])
    parser.add_argument("--starts", type=int, default=5, help="of each launch")
    parser.add_argument("--steps", type=int, default=20)
    options = parser.parse_args()
    source = PROGRAM.read_text()
    for launch in LAUNCHES:
        measure(launch, source, hosts=1, steps=1)
    rows = [row for hosts in options.hosts for row in compare(source, hosts, options.starts, options.steps)]
    show([["hosts", "launch", "first step s", "ratio", "last step s", "ratio", "processor s", "ratio"], *rows])


if __name__ == "__main__":
    main()
