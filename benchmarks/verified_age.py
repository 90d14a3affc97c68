"""Measure how old the verified state gets, and how long it takes to find and undo a wrong result.

    python -m benchmarks.verified_age [--cases default rare] [--modules 80] [--identical] [--step-s 1]

Two agents train a chain of linear layers, which all differ unless ``--identical`` is given. The layers are real but
small, and the program SLEEPS for most of each step, so that the 45 minutes can run beside other work. The result
therefore holds only for models whose replay fits into the overhead budget at the default interval, and says nothing
about the cost for large modules. The cases run at the same time:

- ``default``: the default policy. In a young run, snapshots are seconds or a few minutes apart.
- ``rare``: a snapshot every 512 steps, as in a large run after days without a failure.
- ``files``: the default policy with a checkpoint directory, in which the verified state is then kept.

After two passes, one layer of one rank starts to compute wrongly. At the default interval that is just after its
replay, which is the worst moment. The columns:

- ``oldest s``: the highest age in ``lmres status``, or the time since the first step while no state is verified.
- ``found s``, ``undone s``: from the fault to its detection, and to the first step from the restored state.
- ``repeated``: the steps that the run must then compute again. Their time is not part of ``undone s``.
- ``waits %``: the median share of the time that training waited for snapshots and replays, from ``lmres status``.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.measure import show
from benchmarks.products import HERE, START_S
from benchmarks.trial import Trial
from lmres.drill.cluster import ClusterError, ends_of_logs
from lmres.observer.client import Observer, RunAddress
from lmres.policy.schema import Corruption

POLICIES = {
    "default": "",
    "rare": "checkpoint.interval_steps: 512",
    "files": "checkpoint.durable.directory: {folder}/files",
}
POLL_S = 2.0


@dataclass
class Case:
    """A running case, and what ``lmres status`` has shown about it."""

    trial: Trial
    observer: Observer
    fault_step: int
    oldest_s: float = 0.0
    waiting_shares: list[float] = field(default_factory=list)

    def poll(self) -> dict[str, float] | None:
        """Read the status. Return the result once the run has recovered, and raise ClusterError if it is wrong."""
        status = self.observer.status()
        steps = self.trial.lines("step", self.trial.agents[0])
        faults = self.trial.all_events("fault_detected", failure_class="silent_corruption")
        if not faults and status.state == "running":
            age_s = status.verified_age_s
            self.oldest_s = max(self.oldest_s, time.time() - steps[0].at_s if age_s is None else age_s)
            if status.waiting_share is not None:
                self.waiting_shares.append(status.waiting_share)

        original = {line.number: line for line in steps if line.pid == steps[0].pid}
        resumed = next((line for line in steps if line.pid != steps[0].pid), None)
        if resumed is None:
            return None
        if not faults or self.fault_step not in original:
            raise ClusterError(f"the run restarted without the planted fault\n{ends_of_logs(self.trial.folder)}")
        if resumed.number > self.fault_step or resumed.more != original[resumed.number].more:
            raise ClusterError(f"step {resumed.number} does not have the weights from before the fault")

        fault_s = original[self.fault_step].at_s
        return {
            "oldest s": self.oldest_s,
            "found s": faults[0]["time"] - fault_s,
            "undone s": resumed.at_s - fault_s,
            "repeated": max(original) + 1 - resumed.number,
            "waits %": 100 * statistics.median(self.waiting_shares),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=POLICIES, default=["default", "rare"])
    parser.add_argument("--modules", type=int, default=80)
    parser.add_argument("--identical", action="store_true")
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--step-s", type=float, default=1.0)
    options = parser.parse_args()

    # The first pass takes one step per module, and the next two passes take a replay interval per module.
    interval = Corruption().interval_steps
    fault_turn = options.modules // interval + 2 * options.modules + 1
    fault_step = fault_turn * interval + 1
    program = [
        str(HERE / "many_modules.py"),
        f"--modules={options.modules}",
        f"--width={options.width}",
        f"--step-s={options.step_s}",
        f"--fault-step={fault_step}",
        f"--fault-module={fault_turn % options.modules}",
    ]
    if options.identical:
        program.append("--identical")

    with tempfile.TemporaryDirectory(prefix="lmres-verified-") as top, contextlib.ExitStack() as stack:
        running: dict[str, Case] = {}
        for name in options.cases:
            folder = Path(top, name)
            policy = f"schema_version: 1\n{POLICIES[name].format(folder=folder)}\n"
            trial = stack.enter_context(Trial(folder, nnodes="2:2", program=program, policy=policy))
            trial.form("a", "b")
            trial.wait_training(2, START_S)
            observer = stack.enter_context(Observer(RunAddress(trial.endpoint, trial.run_id)))
            running[name] = Case(trial, observer, fault_step)

        deadline_s = time.monotonic() + START_S + 3 * fault_step * options.step_s
        while running:
            if time.monotonic() > deadline_s:
                raise ClusterError(f"the wrong result was not undone in time in: {', '.join(running)}")
            time.sleep(POLL_S)
            for name, case in list(running.items()):
                if (result := case.poll()) is not None:
                    show([["case", *result], [name, *(f"{value:.4g}" for value in result.values())]])
                    del running[name]


if __name__ == "__main__":
    main()
