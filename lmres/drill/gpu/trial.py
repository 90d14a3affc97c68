"""Run the GPU trial: train once without protection, and once with protection and a killed worker.

This module only measures. ``lmres.cli.doctor.gpu_checks`` decides whether the results are acceptable.
"""

import contextlib
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

from lmres.drill.bench import WARM_TIMEOUT_S
from lmres.drill.cluster import Cluster, ClusterError, Node, wait_until
from lmres.drill.gpu.reports import Checked, FinalState, Machine, Pinned, RankReport, Timing, parse_reports
from lmres.gemini.memory import Segment
from lmres.observer.client import Observer, RunAddress
from lmres.observer.events import EventFields
from lmres.policy.schema import parse_policy

PROBE = Path(__file__).with_name("probe.py")
ASSUMPTIONS_SCRIPT = Path(__file__).with_name("check_assumptions.py")
PROGRAM = Path(__file__).with_name("program.py")
STRATEGIES = {"ddp": "DDP", "fsdp2": "FSDP2", "graph": "FSDP2 in a CUDA graph"}
"""The name of each strategy, with its description for the user."""
DEFAULT_POLICY = "schema_version: 1\n"
NO_HEALTH_CHECKS = "detection.health.checks: []\n"
"""Added to each policy, so that a full disk or a busy host does not quarantine the only node."""
ENVIRONMENT = {
    "NCCL_SOCKET_IFNAME": "lo",
    "GLOO_SOCKET_IFNAME": "lo",
    # NVIDIA's containers turn TF32 on. Its rounding would amplify differences in the order of a reduction.
    "NVIDIA_TF32_OVERRIDE": "0",
}
LOG_LINES = 12

R = TypeVar("R", bound=RankReport)


class TrialTimeout(ClusterError):
    """The trial has reached its deadline. The host may only be slow."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """The settings of the training script. By default, the state is 100 MB and a step takes 50 ms on a 2 GHz GPU.

    Attributes:
        spin_cycles: The duration of each step's spin kernel, in GPU clock cycles.
        kill_step: The step after which the protected run loses a worker.
    """

    device: str = "cuda"
    width: int = 1024
    blocks: int = 8
    spin_cycles: int = 100_000_000
    kill_step: int = 150
    steps: int = 170


@dataclass(frozen=True, slots=True, kw_only=True)
class RunResult:
    """The reports of a run, by rank, and its agent's events. ``timings`` are from before the kill."""

    timings: list[Timing]
    final_states: list[FinalState]
    events: list[EventFields]

    def events_named(self, name: str) -> list[EventFields]:
        return [event for event in self.events if event["event"] == name]


def probe_machine(folder: Path, deadline_s: float) -> Machine:
    """Describe the visible GPUs. ``deadline_s`` is on the monotonic clock. Raises ClusterError."""
    with Cluster(folder / "probe") as cluster:
        node = cluster.run("probe", [sys.executable, str(PROBE)])
        _wait(node, "the list of GPUs", lambda: node.process.poll() == 0, deadline_s)
        return parse_reports(node.log_lines(), Machine)[0]


def check_assumptions(folder: Path, gpus: int, names: Sequence[str], stall_s: float) -> list[Checked]:
    """Check assumptions about the hardware. Raises ClusterError.

    Args:
        folder: The folder for logs.
        gpus: The number of visible GPUs.
        names: The assumptions, in the order of their table.
        stall_s: The time limit for each result.
    """
    with Cluster(folder / "assumptions", env=ENVIRONMENT) as cluster:
        node = cluster.run("checks", [sys.executable, str(ASSUMPTIONS_SCRIPT), str(cluster.folder), str(gpus), *names])

        def has_result(name: str) -> bool:
            return any(result.name == name for result in parse_reports(node.log_lines(), Checked))

        for name in names:
            _wait(node, f"the check {name}", partial(has_result, name), time.monotonic() + stall_s)
        return parse_reports(node.log_lines(), Checked)


@dataclass(frozen=True, slots=True, kw_only=True)
class PinningTimes:
    """How long one process per GPU needs to pin ``total_bytes`` between them, and to exit after SIGKILL."""

    total_bytes: int
    pin_s: float
    exit_s: float
    failed_chunks: int


def time_pinning(folder: Path, ranks: int, total_bytes: int, deadline_s: float) -> PinningTimes:
    """Pin shared memory in one process per GPU, and kill these processes. Raises ClusterError.

    This process keeps the memory, as a vault does, so an exit has to unpin it but not to free it.

    Args:
        folder: The folder for logs.
        ranks: The number of GPUs.
        total_bytes: The size of all buffers together.
        deadline_s: The deadline, on the monotonic clock.
    """
    with contextlib.ExitStack() as stack:
        segments = [stack.enter_context(contextlib.closing(Segment(total_bytes // ranks))) for _ in range(ranks)]
        cluster = stack.enter_context(Cluster(folder / "pinning"))
        nodes = [
            cluster.run(f"gpu{index}", [sys.executable, str(PROBE), str(index), f"/proc/{os.getpid()}/fd/{segment.fd}"])
            for index, segment in enumerate(segments)
        ]
        reports = [_wait_for_pinning(node, deadline_s) for node in nodes]

        killed_s = time.monotonic()
        for node in nodes:
            node.process.kill()
        for node in nodes:
            _wait_for_exit(node, deadline_s)
        return PinningTimes(
            total_bytes=total_bytes,
            pin_s=max(report.pin_s for report in reports),
            exit_s=time.monotonic() - killed_s,
            failed_chunks=sum(report.failed_chunks for report in reports),
        )


def _wait_for_pinning(node: Node, deadline_s: float) -> Pinned:
    _wait(node, "the pinning of host memory", lambda: bool(parse_reports(node.log_lines(), Pinned)), deadline_s)
    return parse_reports(node.log_lines(), Pinned)[0]


def _wait_for_exit(node: Node, deadline_s: float) -> None:
    _wait(node, "the exit of a killed process", lambda: node.process.poll() is not None, deadline_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuTrial:
    """Runs the baseline and the protected training for one parallelization strategy.

    Each run raises ClusterError if it fails, and always terminates all its processes.

    Attributes:
        folder: The folder for logs and temporary files. The caller removes it.
        strategy: One of ``STRATEGIES``.
        ranks: The number of workers, one per GPU.
        workload: The settings of the training script.
        deadline_s: The deadline of the trial, on the monotonic clock.
        policy: The policy of the protected run, as YAML with dotted keys.
    """

    folder: Path
    strategy: str
    ranks: int
    workload: Workload
    deadline_s: float
    policy: str = DEFAULT_POLICY

    def run_baseline(self) -> RunResult:
        """Train without a policy, and so without snapshots or detection."""
        with self._cluster("baseline", policy=None, max_restarts=0) as cluster:
            (cluster.folder / "gate").touch()
            node, timings = self._train_to_kill_step(cluster)
            return self._finish(node, timings, generation=1)

    def run_with_kill(self, before_kill: Callable[[Node], None] | None = None) -> RunResult:
        """Train with protection, and kill the last rank. ``before_kill`` may inspect the node while it waits."""
        with self._cluster("protected", policy=self.policy + NO_HEALTH_CHECKS, max_restarts=1) as cluster:
            node, timings = self._train_to_kill_step(cluster)
            self._wait_until_recoverable(cluster, node)
            if before_kill is not None:
                before_kill(node)
            os.kill(node.worker_pids(1)[-1], signal.SIGKILL)
            (cluster.folder / "gate").touch()  # the other ranks now enter a collective with a dead peer
            return self._finish(node, timings, generation=2)

    def _cluster(self, name: str, *, policy: str | None, max_restarts: int) -> Cluster:
        folder = Path(tempfile.mkdtemp(prefix=f"{self.strategy}-{name}-", dir=self.folder))
        script = shutil.copy(PROGRAM, folder / "train.py")  # variables in the files of lmres are not captured
        config = {**asdict(self.workload), "strategy": self.strategy, "gate": str(folder / "gate")}
        return Cluster(
            folder,
            nnodes="1",
            nproc=self.ranks,
            max_restarts=max_restarts,
            policy=policy,
            env=ENVIRONMENT,
            program=(str(script), json.dumps(config)),
        )

    def _train_to_kill_step(self, cluster: Cluster) -> tuple[Node, list[Timing]]:
        node = cluster.start("trial", args={"--local-addr": "127.0.0.1"})
        return node, self._wait_for_reports(node, Timing, f"step {self.workload.kill_step}", generation=1)

    def _wait_until_recoverable(self, cluster: Cluster, node: Node) -> None:
        """Wait up to ``WARM_TIMEOUT_S`` for a safe snapshot and for warm workers.

        If either is still missing, the trial continues, and the result of the recovery shows the problem.
        """
        give_up_s = time.monotonic() + WARM_TIMEOUT_S
        is_cold = not parse_policy(self.policy, source="the trial").workers.warm
        with Observer(RunAddress(cluster.endpoint, cluster.run_id)) as observer:

            def is_ready() -> bool:
                leases = [entry.lease for entry in observer.read_leases().values()]
                has_snapshot = any(lease and lease.keeping and lease.keeping.safe_step for lease in leases)
                return (has_snapshot and (is_cold or cluster.is_warm(1))) or time.monotonic() > give_up_s

            _wait(node, "a complete snapshot", is_ready, self.deadline_s)

    def _finish(self, node: Node, timings: list[Timing], *, generation: int) -> RunResult:
        final_states = self._wait_for_reports(node, FinalState, "the last step", generation=generation)
        _wait(node, "the end of the run", lambda: node.process.poll() == 0, self.deadline_s, generation)
        return RunResult(timings=timings, final_states=final_states, events=node.events())

    def _wait_for_reports(self, node: Node, kind: type[R], what: str, *, generation: int) -> list[R]:
        """Wait until every rank has printed a report, and return the reports in rank order.

        Args:
            node: The node whose log is read.
            kind: The class of the reports.
            what: A description of the awaited point in the run, for error messages.
            generation: The generation whose workers must not fail.
        """

        def by_rank() -> dict[int, R]:
            return {report.rank: report for report in parse_reports(node.log_lines(), kind)}

        _wait(node, what, lambda: len(by_rank()) == self.ranks, self.deadline_s, generation)
        return [report for _, report in sorted(by_rank().items())]


def _wait(node: Node, what: str, condition: Callable[[], bool], deadline_s: float, generation: int = 1) -> None:
    """Wait for a condition, failing early if the run fails.

    Args:
        node: The node to monitor.
        what: A description of the condition, for error messages.
        condition: The function to poll.
        deadline_s: The deadline, on the monotonic clock.
        generation: The generation whose workers must not fail.

    Raises:
        ClusterError: If the node exits or the workers fail first.
        TrialTimeout: If the deadline passes.
    """

    def describe(problem: str) -> str:
        lines = [line for line in node.log_lines() if line.strip() and not line.startswith("report ")]
        return "\n".join([problem, *lines[-LOG_LINES:]])

    def is_met() -> bool:
        exit_code = node.process.poll()  # read first: the node may exit just after it meets the condition
        for plan in node.events("plan_committed", from_generation=generation):
            if plan["failure_class"] != "none":
                raise ClusterError(describe(f"unplanned failure before {what}: {plan['reason']}"))
        if condition():
            return True
        if exit_code is not None:
            raise ClusterError(describe(f"exit code {exit_code} while waiting for {what}"))
        if time.monotonic() > deadline_s:
            raise TrialTimeout(describe(f"the time limit expired while waiting for {what}"))
        return False

    wait_until(what, is_met, timeout_s=float("inf"))  # is_met enforces the deadline
