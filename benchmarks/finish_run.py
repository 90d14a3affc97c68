"""One run of ``benchmarks/finish.py``: start a product on separate hosts, disturb it, and act as its scheduler."""

from __future__ import annotations

import contextlib
import math
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from benchmarks.finish_products import HOSTS, Product
from benchmarks.finish_score import (
    LIMIT_S,
    OUTAGE_S,
    PAUSE_S,
    REPLICAS,
    STALLED,
    STEP_S,
    STEPS,
    Fault,
    Progress,
    Run,
    Step,
    parse_step,
)
from benchmarks.products import HERE, START_S
from lmres.drill.cluster import POLL_S, GrowingFile
from tests.e2e.kit.host_jobs import Job
from tests.e2e.kit.separate_hosts import Site, separate_hosts

PAUSE_LIMIT_S = 90.0
"""A healthy run has failed if it has not got past a pause in this time."""
WATCHDOG_S = 60.0
"""Without a watchdog, torchft at its defaults never gets past a hang: a quorum times out as its join timeout ends."""
SETTLE_STEPS = 12
"""The steps after a pause, in which an eviction still counts as its result."""
PROGRAM = HERE / "paced_ddp.py"
PROGRAM_ENV = {
    "TRIAL_WIDTH": "512",  # the weights and moments then have 13 MB
    "TRIAL_BATCH": "16",
    "TRIAL_STEP_S": str(STEP_S),
    "TRIAL_PAUSE_S": str(PAUSE_S),
    "TRIAL_LAST_STEP": str(STEPS),
    "TRIAL_REPLICAS": str(REPLICAS),
    "TRIAL_LOADER_WORKERS": "0",  # one would keep a killed worker's connections open, which would delay the rivals
}
_STARTING = threading.Lock()
"""Runs of the search overlap, since they mostly sleep. Their imports do not."""
_OTHER_FILES = ("paced.py", "paced_torchft.py", "perceptron.py", "heartbeats.py")


class Training:
    """A product on its hosts. A launcher that exits is started again at once."""

    def __init__(self, site: Site, product: Product, env: dict[str, str]) -> None:
        self.progress = Progress()
        self.limit_s = START_S  # since the launch
        self._product = product
        self._env = env
        self._hosts = {name: site.add(name) for name in HOSTS}
        self._launchers: dict[str, Job] = {}
        self._logs: dict[str, GrowingFile[Step | None]] = {}
        self._last_report_s: dict[str, float] = {}
        self.launch_s = time.time()
        if product.service:
            self._hosts[HOSTS[0]].run(product.service)
        for name in HOSTS if product.holds_spare else HOSTS[:REPLICAS]:
            self._launch(name)

    def train_to(self, full_steps: int, wait_s: float = math.inf) -> float | None:
        """Wait for the batches of so many full steps. Returns the seconds since the launch, or None at a limit."""
        deadline_s = min(self.launch_s + self.limit_s, time.time() + wait_s)
        while (reached_s := self.progress.time_of(full_steps)) is None and time.time() < deadline_s:
            time.sleep(POLL_S)
            self._read_steps()
            for name in [name for name, job in self._launchers.items() if job.exit_code is not None]:
                self._launch(name)
        return reached_s and round(reached_s - self.launch_s, 2)

    def suffer(self, fault: Fault) -> None:
        name = self._victim()
        if fault.kind == "kill":
            self._launchers[name].kill_worker()
        elif fault.kind == "power":
            self._power_off(name)
        else:
            self._hosts[name].path("hang").touch()
            if not self._product.ends_hung_worker:
                self.train_to(fault.step + 3, WATCHDOG_S)  # one step may have been under way
                self._launchers[name].kill_worker()

    def pause(self, kind: str) -> None:
        """Cause a pause that ends by itself."""
        host = self._hosts[self._victim()]
        if kind == "outage":
            end_s = time.monotonic() + OUTAGE_S
            host.disconnect()
            time.sleep(max(0.0, end_s - time.monotonic()))
            host.reconnect()
        else:
            host.path(kind).touch()

    def _victim(self) -> str:
        """Return a host that trains, other than the first host."""
        return max(self._last_report_s.keys() - {HOSTS[0]}, key=self._last_report_s.__getitem__)

    def _power_off(self, name: str) -> None:
        self._hosts[name].power_off()
        idle = self._hosts.keys() - self._launchers.keys()
        for records in (self._hosts, self._launchers, self._logs, self._last_report_s):
            del records[name]
        for spare in idle:
            self._launch(spare)

    def _launch(self, name: str) -> None:
        job = self._hosts[name].run(self._product.line, **self._env)
        self._launchers[name] = job
        self._logs[name] = GrowingFile(job.log_path, partial(parse_step, launcher=job.log_path.name))

    def _read_steps(self) -> None:
        new = {name: list(filter(None, log.new())) for name, log in self._logs.items()}
        self._last_report_s |= {name: steps[-1].at_s for name, steps in new.items() if steps}
        self.progress.add(step for steps in new.values() for step in steps)


@contextlib.contextmanager
def _training(product: Product, logs: Path | None, **env: str) -> Iterator[Training]:
    """Yield a product after its first step. The hosts' disks and logs are kept in the folder ``logs``, if any."""
    files = {name: (HERE / name).read_text() for name in _OTHER_FILES} | dict(product.files)
    with tempfile.TemporaryDirectory(prefix="lmres-finish-") as temporary:
        if logs:
            logs.parent.mkdir(parents=True, exist_ok=True)
            temporary = tempfile.mkdtemp(prefix=f"{logs.name}-", dir=logs.parent)  # noqa: PLW2901
        with separate_hosts(Path(temporary), program=PROGRAM, files=files, is_shared=True) as site:
            with _STARTING:
                training = Training(site, product, PROGRAM_ENV | env)
                training.train_to(1)
            yield training


def run_with_faults(product: Product, faults: Sequence[Fault], logs: Path | None) -> Run:
    """Train through the faults. The times count from the launch, and ``total_s`` is None if the run was cut off."""
    with _training(product, logs) as training:
        training.limit_s = LIMIT_S
        start_s = training.train_to(1)
        injected = []
        for fault in faults:
            if (due_s := training.train_to(fault.step)) is None:
                break
            injected.append({"kind": fault.kind, "step": fault.step, "at_s": due_s})
            training.suffer(fault)
        return {
            "total_s": training.train_to(STEPS),
            "start_s": start_s,
            "faults": injected,
            "weights": training.progress.weights,
            "repeated_batches": training.progress.repeated_batches,
            "dropped_batches": training.progress.dropped_batches,
        }


def run_healthy(
    product: Product, pauses: Sequence[str], logs: Path | None, *, first_step: int, ends_early: bool = False
) -> list[str]:
    """Train through pauses that end by themselves, and return those that evicted a worker.

    If the training does not start or continue, the list ends with ``STALLED``.

    Args:
        product: What to run.
        pauses: Keys of ``PAUSES``.
        logs: The folder for the hosts' disks and logs, if they are kept.
        first_step: When the first pause comes.
        ends_early: Whether to end the run at the first eviction.
    """
    evictions = []
    with _training(product, logs, TRIAL_LOADER_WORKERS="1") as training:
        training.limit_s += first_step * STEP_S
        step = first_step
        for kind in pauses:
            if (reached_s := training.train_to(step)) is None:
                return [*evictions, STALLED]
            since = training.progress.steps[-1].number
            training.pause(kind)
            training.limit_s = reached_s + PAUSE_LIMIT_S
            step += SETTLE_STEPS
            if training.train_to(step) is None:
                return [*evictions, kind, STALLED]
            if training.progress.has_evicted_since(since):
                evictions.append(kind)
                if ends_early:
                    break
                step += 2 * SETTLE_STEPS  # the evicted worker returns meanwhile
                training.limit_s += PAUSE_LIMIT_S
    return evictions


def time_save() -> float:
    """Return the seconds that the program needs to write its checkpoint."""
    env = {**os.environ, **PROGRAM_ENV, "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory(prefix="lmres-finish-") as folder:
        command = [sys.executable, str(PROGRAM), "--time-save", f"--checkpoint={folder}/timed.pt"]
        return float(subprocess.check_output(command, env=env, timeout=START_S))
