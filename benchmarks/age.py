"""Compare the resume of an old run with that of a young one, with the default policy.

    python -m benchmarks.age [--young 1000] [--old 100000] [--kills 5] [NAME ...]

Each program trains a tiny model in two runs of one agent and one worker. All runs train at the same time until they
have their age, and then wait. The two workers of a program are killed in turns. The figures are medians:

- ``cpu``: processor time of the new worker and its loader workers until its first step is complete. The start is warm,
  and the import of a framework is subtracted. So this is the setup, the seeking, the restore and that step.
- ``wall``: seconds from the kill to the same moment, so with the agent's restart and those imports

The program asks for a capture shortly before each kill (``programs/aging.py``), since tiny steps are captured only once
in thousands. Each recovery must have the level ``exact``; ``verified`` says what was compared.

The frameworks run in ``.venv/frameworks``, which ``tests/run.sh --release frameworks`` makes.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from benchmarks.measure import show
from benchmarks.products import HERE
from benchmarks.programs.aging import ROUND, WAITS_AFTER
from benchmarks.trial import ProgramLine, Trial
from lmres.drill.cluster import BOUND_S, ClusterError, ends_of_logs, wait_until

PLAIN = ("range", "epochs", "workers")
FRAMEWORKS = ("transformers", "lightning", "megatron")
OLD = dict.fromkeys((*PLAIN, *FRAMEWORKS), 100_000) | {"megatron": 5000}
MAX_KILLS = 50
MAX_STEP_S = 0.2
AGING_POLL_S = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class WayBack:
    cpu_s: float
    wall_s: float
    verified: str


class AgedRun:
    """A run that trains until step ``age``. Its data suffice for step ``oldest``, so both runs have the same setup."""

    def __init__(self, name: str, age: int, oldest: int, folder: Path) -> None:
        self.age, self._folder, self._kills = age, folder, 0
        python = Path(sys.prefix, "frameworks", "bin", "python")
        script = "aged.py" if name in PLAIN else "aged_frameworks.py"
        self.trial = Trial(
            folder,
            nnodes="1:1",
            program=[str(HERE / script), name, str(oldest + ROUND * (MAX_KILLS + 1))],
            policy="schema_version: 1\n",
            env={"AGE": str(age), "AGE_FOLDER": str(folder), "HF_HUB_OFFLINE": "1", "TORCHDYNAMO_DISABLE": "1"},
            max_restarts=MAX_KILLS,
            python=str(python) if name in FRAMEWORKS and python.exists() else sys.executable,
        )

    @property
    def _stop(self) -> int:
        return self.age + ROUND * self._kills + WAITS_AFTER

    def waiting(self) -> ProgramLine | None:
        """Return the worker's last line if it waits for the next kill. Raises ClusterError if the run has ended."""
        if not self.trial.agents[0].is_alive:
            raise ClusterError(f"the run in {self._folder} has ended\n{ends_of_logs(self._folder)}")
        return next((line for line in self.trial.lines("step") if line.number == self._stop), None)

    def kill(self) -> WayBack:
        """Kill the worker, and return when the new one waits in its turn. Raises ClusterError."""
        victim, known = wait_until("the worker", self.waiting), len(self.trial.lines("step"))
        killed_s = time.time()
        os.kill(victim.pid, signal.SIGKILL)
        (self._folder / str(self._stop)).touch()
        self._kills += 1
        wait_until("the new worker", self.waiting)
        first = self.trial.lines("step")[known]
        agent, generation = self.trial.agents[0], self._kills + 1
        event = agent.wait_event("recovery_completed", generation=generation)
        if lower := agent.events("resume_degraded"):
            raise ClusterError(f"{self._folder.name}: expected the level exact, found {lower[0]}")
        if (step := agent.wait_event("checkpoint_restored", generation=generation)["step"]) != first.number - 1:
            raise ClusterError(f"{self._folder.name}: step {step} was restored, but the next line has {first.number}")
        imports_s = sum(float(line.more[0]) for line in self.trial.lines("life") if line.pid == first.pid)
        cpu_s = float(first.more[0]) - imports_s
        return WayBack(cpu_s=cpu_s, wall_s=first.at_s - killed_s, verified=event["verified"])


def row(name: str, young: AgedRun, old: AgedRun, kills: int) -> list[str]:
    found: dict[AgedRun, list[WayBack]] = {young: [], old: []}
    for turn in range(kills):
        for run in (young, old)[:: -1 if turn % 2 else 1]:
            found[run].append(run.kill())
    cells = [name, str(young.age), str(old.age)]
    for figure in ("cpu_s", "wall_s"):
        young_s, old_s = (statistics.median(getattr(each, figure) for each in ways) for ways in found.values())
        cells += [f"{young_s:.3f}", f"{old_s:.3f}", f"{old_s / young_s:.2f}"]
    return [*cells, ", ".join(sorted({each.verified for ways in found.values() for each in ways}))]


def wait_for_ages(runs: list[AgedRun]) -> None:
    end_s = time.monotonic() + BOUND_S + MAX_STEP_S * sum(run.age for run in runs)
    while not all([run.waiting() for run in runs]):  # noqa: C419 - each call also checks that its run lives
        if time.monotonic() > end_s:
            raise ClusterError("not all runs have reached their age in time")
        time.sleep(AGING_POLL_S)
    for run in runs:
        run.trial.wait_warm(BOUND_S)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(OLD), metavar="NAME", help=", ".join(OLD))
    parser.add_argument("--young", type=int, default=1000, metavar="STEP")
    parser.add_argument("--old", type=int, metavar="STEP", help=f"default: {OLD['range']}, megatron {OLD['megatron']}")
    parser.add_argument("--kills", type=int, default=5, help="in each run")
    parser.add_argument("--folder", type=Path, help="keep the logs here (default: a folder that is removed)")
    options = parser.parse_args()
    if unknown := sorted(set(options.names) - set(OLD)):
        parser.error(f"found {unknown[0]}, expected one of {', '.join(OLD)}")
    olds = {name: options.old or OLD[name] for name in options.names}
    if not ROUND <= options.young < min(olds.values()) or not 1 <= options.kills <= MAX_KILLS:
        parser.error(f"expected {ROUND} <= --young < --old, and 1 to {MAX_KILLS} kills")
    rows = [["", "young", "old", "cpu young", "cpu old", "ratio", "wall young", "wall old", "ratio", "verified"]]
    with tempfile.TemporaryDirectory(prefix="lmres-age-") as temporary, contextlib.ExitStack() as stack:
        top = (options.folder or Path(temporary)).absolute()
        pairs = {
            name: [AgedRun(name, age, old, top / f"{name}-{age}") for age in (options.young, old)]
            for name, old in olds.items()
        }
        runs = [pair[at] for at in (1, 0) for pair in reversed(pairs.values())]  # the longest ones first
        for run in runs:
            stack.enter_context(run.trial).form("a")
        wait_for_ages(runs)
        for name, (young, old) in pairs.items():
            rows.append(row(name, young, old, options.kills))
            print(*rows[-1], file=sys.stderr, flush=True)
    show(rows)


if __name__ == "__main__":
    main()
