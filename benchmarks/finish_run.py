"""One run of ``benchmarks/finish.py``: start a product on separate hosts, inject the faults, and act as scheduler."""

from __future__ import annotations

import itertools
import math
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from benchmarks.finish_products import HOSTS, Product
from benchmarks.finish_score import REPLICAS, Fault, Progress, Run, Step, parse_step
from benchmarks.products import HERE, START_S
from lmres.drill.cluster import POLL_S, GrowingFile
from tests.e2e.kit.host_jobs import Job
from tests.e2e.kit.separate_hosts import Host, Site, separate_hosts

STEP_S = 0.25
"""The sleep in each step."""
WARM_UP_STEPS = 12
"""The clock starts after these steps, because all hosts import torch at once at the start, on the same few cores."""
PROGRAM = HERE / "paced_ddp.py"
PROGRAM_ENV = {"TRIAL_WIDTH": "512", "TRIAL_BATCH": "16", "TRIAL_STEP_S": str(STEP_S)}
"""The weights and moments of this perceptron have 13 MB."""
PHASES = ("detect_s", "decide_s", "stop_s", "rendezvous_s", "start_s", "restore_s", "first_step_s", "steps_lost")
_OTHER_FILES = ("paced.py", "paced_torchft.py", "perceptron.py", "heartbeats.py")


class Training:
    """A product on its hosts. A launcher that exits is started again at once."""

    def __init__(self, site: Site, product: Product) -> None:
        self.progress = Progress()
        self.relaunches = 0
        self._site = site
        self._product = product
        self._hosts = {name: site.add(name) for name in HOSTS}
        self._launchers: dict[str, Job] = {}
        self._logs: dict[str, GrowingFile[Step | None]] = {}
        self._last_report_s: dict[str, float] = {}
        if product.service:
            self._hosts[HOSTS[0]].run(product.service)
        for name in HOSTS if product.holds_spare else HOSTS[:REPLICAS]:
            self._launch(name)

    def train_to(self, full_steps: int, deadline_s: float) -> float | None:
        """Wait for the batches of so many full steps. Returns their Unix time, or None at the deadline."""
        while (reached_s := self.progress.time_of(full_steps)) is None and time.time() < deadline_s:
            time.sleep(POLL_S)
            self._read_steps()
            for name in [name for name, job in self._launchers.items() if job.exit_code is not None]:
                self.relaunches += 1
                self._launch(name)
        return reached_s

    def inject(self, fault: Fault) -> str:
        """Cause the fault on a host that trains, other than the first host. Returns the host's name."""
        training = sorted(self._last_report_s, key=self._last_report_s.__getitem__)[-REPLICAS:]
        eligible = sorted(set(training) - {HOSTS[0]})
        name = eligible[fault.victim % len(eligible)]
        if fault.kind == "kill":
            self._launchers[name].kill_worker()
        elif fault.kind == "hang":
            self._hosts[name].path("hang").touch()
        else:
            self._power_off(self._hosts[name])
        return name

    def bring_back(self, name: str) -> None:
        """Boot a lost host with empty disks. It becomes the spare."""
        self._hosts[name] = self._site.add(name)
        if self._product.holds_spare:
            self._launch(name)

    def _power_off(self, host: Host) -> None:
        host.power_off()
        idle = self._hosts.keys() - self._launchers.keys()
        for records in (self._hosts, self._launchers, self._logs, self._last_report_s):
            del records[host.name]
        for name in idle:
            self._launch(name)

    def _launch(self, name: str) -> None:
        job = self._hosts[name].run(self._product.line.format(number=HOSTS.index(name)), **PROGRAM_ENV)
        self._launchers[name] = job
        self._logs[name] = GrowingFile(job.log_path, parse_step)

    def _read_steps(self) -> None:
        new = {name: list(filter(None, log.new())) for name, log in self._logs.items()}
        self._last_report_s |= {name: steps[-1].at_s for name, steps in new.items() if steps}
        self.progress.add(step for steps in new.values() for step in steps)


def run_once(product: Product, faults: Sequence[Fault], folder: Path, *, steps: int, limit_s: float) -> Run:
    """Train through the faults, and return the record of the run. Its times count from the end of the warm-up.

    Args:
        product: What to run.
        faults: The schedule.
        folder: Where the hosts' disks and logs are kept.
        steps: The run has finished when it has trained on the batches of so many full steps.
        limit_s: After this long the run is ended, and its ``total_s`` is None.
    """
    files = {name: (HERE / name).read_text() for name in _OTHER_FILES} | dict(product.files)
    with separate_hosts(folder, program=PROGRAM, files=files, is_shared=True) as site:
        training = Training(site, product)
        launch_s = time.time()
        start_s = training.train_to(WARM_UP_STEPS, launch_s + START_S)
        if start_s is None:
            return {"total_s": None, "start_s": None, "faults": []}

        psutil.cpu_percent()
        deadline_s = start_s + limit_s
        injected = []
        for fault in faults:
            due_s = training.train_to(WARM_UP_STEPS + fault.step, deadline_s)
            if due_s is None:
                break
            host = training.inject(fault)
            injected.append({"kind": fault.kind, "step": fault.step, "at_s": due_s - start_s, "host": host})
            # The host returns after the recovery, whose cores its imports would take. One step may have been under way.
            if fault.kind == "power" and training.train_to(WARM_UP_STEPS + fault.step + 2, deadline_s):
                training.bring_back(host)
        end_s = training.train_to(WARM_UP_STEPS + steps, deadline_s)
        _attach_recoveries(injected, site.events("recovery_completed"), start_s)
        return {
            "total_s": end_s and end_s - start_s,
            "start_s": start_s - launch_s,
            "faults": injected,
            "repeated_batches": training.progress.repeated_batches,
            "dropped_batches": training.progress.dropped_batches,
            "relaunches": training.relaunches,
            "cpu_percent": psutil.cpu_percent(),
        }


def _attach_recoveries(faults: list[dict[str, Any]], events: list[dict[str, Any]], start_s: float) -> None:
    """Give each fault the phases of the recoveries that the agents of ``lmres`` completed before the next fault."""
    for fault, after in itertools.pairwise([*faults, {"at_s": math.inf}]):
        own = [event for event in events if fault["at_s"] <= event["time"] - start_s < after["at_s"]]
        fault["recoveries"] = [{phase: event[phase] for phase in PHASES} for event in own]


def time_save(folder: Path) -> float:
    """Return the seconds that the program needs to write its checkpoint into the folder."""
    command = [sys.executable, str(PROGRAM), "--time-save", f"--checkpoint={folder / 'timed.pt'}"]
    env = {**os.environ, **PROGRAM_ENV, "OMP_NUM_THREADS": "1"}
    return float(subprocess.check_output(command, env=env, timeout=START_S))
