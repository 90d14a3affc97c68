"""Runs a campaign: starts the run, injects the faults, and compares the final state with a fault-free run."""

import contextlib
import math
import random
import shlex
import shutil
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from lmres.drill.campaign import Campaign, ScheduledFaults
from lmres.drill.cluster import C10D, Cluster, ClusterError, wait_until
from lmres.drill.faults import FAULT_KINDS
from lmres.drill.nodes import START_TIMEOUT_S, DrillNodes, RunFailed
from lmres.drill.score import (
    MIN_VOTERS,
    BurstScore,
    InjectedFault,
    ObservedStep,
    ScoringRules,
    score_bursts,
    step_problems,
)
from lmres.errors import ExitCode, LmresError
from lmres.observer.client import Observer, RunAddress
from lmres.observer.events import EventFields
from lmres.observer.requests import stop_run
from lmres.policy.paths import escape_dollars
from lmres.policy.schema import AUTO, Policy, policy_to_yaml
from lmres.system.atomic_files import write_atomically

PROGRAM = Path(__file__).with_name("training.py")
STEP_S = 0.03
TICK_S = 0.05
POLL_INTERVAL_S = 0.3
RECOVERY_TIMEOUT_S = 180.0
"""The campaign ends if the run has not recovered from a fault after this time."""
READY_TIMEOUT_S = 60.0
"""How long to wait until all nodes are in use again and have warm workers."""
STEPS_BETWEEN_FAULTS = 30
"""Steps to train before each listed fault, so that the detectors know the normal speed and have compared states."""
USER_PROGRAM_GRACE_S = 60.0
"""How long a user's program may keep running after the last fault, before the drill stops the run."""
EXIT_TIMEOUT_S = 120.0
HELPER_EXIT_TIMEOUT_S = 45.0
"""How long helper processes may take to exit. The store first waits for killed agents to return."""
REFERENCE_RUN_TIMEOUT_S = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillResult:
    """The outcome of a campaign.

    Attributes:
        bursts: The score of each burst of faults.
        steps: All observed training steps.
        degraded: A description of each fallback to a lower resume level.
        digest: The digest of the final state, or None if the program printed none.
        problems: The failed checks that do not belong to a burst.
        is_quorum: Whether the run used quorum mode.
        events: The events of all agents on which the scores are based.
    """

    bursts: tuple[BurstScore, ...]
    steps: tuple[ObservedStep, ...]
    degraded: tuple[str, ...]
    digest: str | None
    problems: tuple[str, ...]
    is_quorum: bool = False
    events: tuple[EventFields, ...] = ()

    @property
    def passed(self) -> bool:
        return not self.problems and not any(burst.problems for burst in self.bursts)


def drill_policy(campaign: Campaign, folder: Path) -> Policy:
    """Adapt the campaign's policy for a drill.

    This adds a health command that the drill can make fail, removes the webhook, and replaces the checkpoint directory
    with one in ``folder``.
    """
    checkpoint = campaign.policy.checkpoint
    if checkpoint.durable.directory is not None:
        directory = escape_dollars(str(folder / "checkpoints"))
        checkpoint = replace(checkpoint, durable=replace(checkpoint.durable, directory=directory))

    detection = campaign.policy.detection
    marker_file = f"{shlex.quote(str(folder))}/unhealthy-$LMRES_NODE_ID"
    command = f"if test -e {marker_file}; then cat {marker_file}; exit 1; fi"
    if detection.health.command is not None:
        command = f"{command}; {detection.health.command}"
    health = replace(detection.health, command=command)

    observe = replace(campaign.policy.observe, webhook=None)  # injected faults must not page anyone
    return replace(campaign.policy, checkpoint=checkpoint, detection=replace(detection, health=health), observe=observe)


def scoring_rules(campaign: Campaign) -> ScoringRules:
    """Derive the expected behavior of the run from the campaign's cluster size and policy."""
    ranks = campaign.cluster.active * campaign.cluster.workers
    detection = campaign.policy.detection
    settings = campaign.policy.reactions
    reactions = {"straggler": settings.straggler, "silent_corruption": settings.corruption}
    if campaign.policy.only_reports:
        reactions["node_unhealthy"] = "report"
    if ranks < MIN_VOTERS:  # with two ranks, the straggler cannot be identified
        reactions["straggler"] = "report"

    hang_s = 0 if detection.hang_timeout_s == AUTO else detection.hang_timeout_s
    replica_nodes = None
    if campaign.policy.mode == "quorum":
        replica_nodes = campaign.policy.quorum.replica_nodes
    return ScoringRules(
        ranks=ranks,
        report_only_classes=frozenset(name for name, reaction in reactions.items() if reaction == "report"),
        settle_s=5 + max(campaign.policy.heartbeat.full_timeout_s, hang_s),
        replica_nodes=replica_nodes,
    )


@dataclass(slots=True, kw_only=True)
class CampaignRunner:
    """Injects a campaign's faults on schedule, and waits for the recoveries.

    Attributes:
        report_progress: A callback that receives one line of text per injected fault.
        injected: The faults injected so far.
    """

    campaign: Campaign
    nodes: DrillNodes
    report_progress: Callable[[str], None]
    injected: list[InjectedFault] = field(default_factory=list)
    _burst_number: int = 0
    _last_poll_s: float = 0.0
    _has_recovered: bool = True

    def run(self, schedule: Iterable[ScheduledFaults]) -> None:
        """Inject all scheduled faults, and wait for the last recovery.

        Raises:
            ClusterError: If the run ends early, stalls or does not recover.
        """
        steps = self.nodes.steps
        limit_s = self.campaign.minutes * 60
        self._poll_until("the first step", lambda: bool(steps), START_TIMEOUT_S)

        start_s = time.monotonic()
        for scheduled in schedule:
            is_listed = scheduled.wait_for == "complete"
            self._wait_until_due(scheduled, start_s)
            if not is_listed and time.monotonic() - start_s > limit_s:
                break
            if self._has_recovered:
                self._burst_number += 1
            for kind in scheduled.kinds:
                fault = self.nodes.inject(kind, self._burst_number, scheduled.repair_delay_s)
                if fault is not None:
                    self._record_fault(fault)
                elif is_listed:
                    raise RunFailed(
                        f"cannot inject {kind}: no node is suitable; the run has not recovered from earlier faults"
                    )
        self._wait_for_recovery()

    def _record_fault(self, fault: InjectedFault) -> None:
        self.injected.append(fault)
        if fault.rank is None:
            location = fault.node
        else:
            location = f"rank {fault.rank} on {fault.node}"
        self.report_progress(f"{FAULT_KINDS[fault.kind].description}: {location}")
        self._has_recovered = False

    def _wait_until_due(self, scheduled: ScheduledFaults, start_s: float) -> None:
        if scheduled.wait_for != "nothing":
            self._wait_for_recovery()
        if scheduled.wait_for == "complete":
            # Repeated steps do not count, because a run that fails again and again without a new step ends.
            highest_step = max(step.number for step in self.nodes.steps)
            target_step = max(highest_step + STEPS_BETWEEN_FAULTS, scheduled.step)
            self._poll_until(
                "all nodes to be in use again", self.nodes.all_ready, READY_TIMEOUT_S, raise_on_timeout=False
            )
            self._poll_until(f"step {target_step}", lambda: self.nodes.steps[-1].number >= target_step)
        due_s = max(start_s + scheduled.at_s, time.monotonic() + scheduled.gap_s)
        self._poll_until("the next fault", lambda: time.monotonic() >= due_s)

    def _wait_for_recovery(self) -> None:
        self._poll_until("the recovery", lambda: self._has_recovered, RECOVERY_TIMEOUT_S)
        self.nodes.repair_quarantined()

    def scores(self, faults: Sequence[InjectedFault]) -> list[BurstScore]:
        return score_bursts(faults, self.nodes.events, self.nodes.steps, scoring_rules(self.campaign))

    def _poll_until(
        self, what: str, condition: Callable[[], bool], timeout_s: float = math.inf, *, raise_on_timeout: bool = True
    ) -> None:
        """Monitor the run and repair its nodes until a condition holds.

        Args:
            what: A description of the condition, for error messages.
            condition: The function to poll.
            timeout_s: How long to wait.
            raise_on_timeout: Whether a timeout raises an error instead of returning.

        Raises:
            RunFailed: If the run ends or stalls, or on timeout if ``raise_on_timeout`` is set.
        """
        deadline_s = time.monotonic() + timeout_s
        while True:
            if not self.nodes.tick(has_recovered=self._has_recovered):
                raise RunFailed(
                    f"the program ended before all faults were injected, while the drill waited for {what}; "
                    "let it train for more steps"
                )
            if time.monotonic() >= self._last_poll_s + POLL_INTERVAL_S:
                self.nodes.read_output()
                if not self._has_recovered:
                    current_burst = [fault for fault in self.injected if fault.burst == self._burst_number]
                    self._has_recovered = self.scores(current_burst)[0].recovered
                elif self.nodes.steps and time.time() - self.nodes.steps[-1].at_s > RECOVERY_TIMEOUT_S:
                    raise RunFailed(
                        f"the program completed no step for {RECOVERY_TIMEOUT_S:.0f} s, although no fault was injected"
                    )
                if condition():
                    return
                self._last_poll_s = time.monotonic()
            if time.monotonic() > deadline_s:
                if raise_on_timeout:
                    raise RunFailed(f"timed out: waited {timeout_s:.0f} s for: {what}")
                return
            time.sleep(TICK_S)

    def finish(self) -> list[str]:
        """End the run, and check that it shut down cleanly.

        Returns:
            A description of each unexpected exit code, leftover process and leftover socket.

        Raises:
            ClusterError: If the run fails or does not end in time.
        """
        nodes = self.nodes
        cluster = self.nodes.cluster
        nodes.repair_live_nodes()
        # An agent that joins too late would wait for a run that is over.
        self._poll_until("all agents to join", nodes.all_joined, START_TIMEOUT_S)
        if not self.campaign.program:
            write_atomically(cluster.folder / "last-step", b"1")

        expected_code = 0
        try:
            timeout_s = USER_PROGRAM_GRACE_S if self.campaign.program else EXIT_TIMEOUT_S
            wait_until("the end of the program", lambda: not nodes.tick(has_recovered=True), timeout_s)
        except RunFailed:
            raise
        except ClusterError:
            if not self.campaign.program:
                raise
            expected_code = int(ExitCode.STOPPED)
            stop_run(nodes.observer, "the drill is over", discard=True)
        wait_until("all agents to end", lambda: not cluster.living(), EXIT_TIMEOUT_S)

        nodes.read_output()
        wrong_codes = {name: code for name, code in nodes.exit_codes().items() if code != expected_code}
        problems = [
            f"{name} ended with exit code {code}; expected: {expected_code}" for name, code in wrong_codes.items()
        ]
        with contextlib.suppress(ClusterError):
            wait_until("the helper processes to end", lambda: not cluster.processes(), HELPER_EXIT_TIMEOUT_S)
        problems += [f"process {process.pid} was left behind" for process in cluster.processes()]
        # Killed nodes are not checked, because they cannot remove their sockets.
        paths = (path for name in nodes.exit_codes() for path in (cluster.folder / name).rglob("*"))
        return problems + [f"socket {path} was left behind" for path in paths if path.is_socket()]


def read_final_digests(cluster: Cluster) -> set[str]:
    """Return the digests of the final state that the program has printed, as lines ``digest DIGEST``."""
    lines = (line for node in cluster.nodes.values() for line in node.log_lines())
    return {line.removeprefix("digest ") for line in lines if line.startswith("digest ")}


def _run_without_faults(cluster: Cluster, ranks: int, last_step: int) -> set[str]:
    """Run the cluster's program again under plain torchrun, and return the digests of its final state."""
    folder = cluster.folder / "undisturbed"
    env = {**cluster.env, "DRILL_FOLDER": str(folder), "DRILL_STEP_S": "0"}
    with Cluster(folder, nnodes="1:1", nproc=ranks, program=cluster.program, env=env) as reference:
        write_atomically(folder / "last-step", str(last_step).encode())  # for the built-in program
        reference.start("alone", args=C10D).wait_exit(REFERENCE_RUN_TIMEOUT_S)
        return read_final_digests(reference)


def run_campaign(
    campaign: Campaign,
    schedule: Iterable[ScheduledFaults],
    folder: Path,
    report_progress: Callable[[str], None],
    *,
    step_s: float = STEP_S,
) -> DrillResult:
    """Run a campaign and score it. All its processes are terminated before this function returns or raises.

    Args:
        campaign: The campaign to run.
        schedule: The faults to inject, usually from ``schedule_faults``.
        folder: The folder for logs and state. It is created if necessary.
        report_progress: A callback that receives progress messages.
        step_s: The simulated compute time per step of the built-in program.
    """
    size = campaign.cluster
    ranks = campaign.cluster.active * campaign.cluster.workers
    names = tuple(f"node{number}" for number in range(1, size.active + size.standbys + 1))
    folder.mkdir(parents=True, exist_ok=True)
    cluster = Cluster(
        folder,
        nnodes=f"{size.active}:{len(names)}",
        nproc=size.workers,
        max_restarts=100_000,
        policy=policy_to_yaml(drill_policy(campaign, folder)),
        program=campaign.program or (str(shutil.copy(PROGRAM, folder)),),
        env={"DRILL_FOLDER": str(folder), "DRILL_STEP_S": str(step_s), "DRILL_MODE": campaign.policy.mode},
    )
    observer = Observer(RunAddress(cluster.endpoint, cluster.run_id))
    rng = random.Random(campaign.seed)
    nodes = DrillNodes(cluster=cluster, observer=observer, prints_steps=not campaign.program, names=names, rng=rng)
    runner = CampaignRunner(campaign=campaign, nodes=nodes, report_progress=report_progress)

    digest = None
    problems = []
    with cluster, observer:
        try:
            nodes.start()
            runner.run(schedule)
            report_progress("all faults were injected; waiting for the program to finish")
            problems = runner.finish()
            # Missing replicas skip batches in quorum mode, so a fault-free run would end in a different state.
            if campaign.policy.mode == "quorum":
                if not campaign.program:
                    digest = max(nodes.steps, key=lambda step: step.at_s).digest
                    problems += step_problems(nodes.steps, runner.injected, ranks)
            elif final_digests := read_final_digests(cluster):
                report_progress("running the program again without faults, to compare the final state")
                expected_digests = _run_without_faults(cluster, ranks, last_step=nodes.steps[-1].number)
                digest = ", ".join(sorted(final_digests))
                if final_digests != expected_digests:
                    reference_digest = ", ".join(sorted(expected_digests))
                    problems.append(f"the final state differs: digest {digest}; without faults: {reference_digest}")
        except LmresError as error:
            problems.append(str(error))

    degradations = [event for event in nodes.events if event["event"] == "resume_degraded"]
    degraded = {f"{event['from']} to {event['to']}: {event['reason']}" for event in degradations}
    return DrillResult(
        bursts=tuple(runner.scores(runner.injected)),
        steps=tuple(nodes.steps),
        degraded=tuple(sorted(degraded)),
        digest=digest,
        problems=tuple(problems),
        is_quorum=campaign.policy.mode == "quorum",
        events=tuple(nodes.events),
    )
