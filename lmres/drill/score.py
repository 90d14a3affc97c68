"""Scores a drill by comparing the injected faults with what the agents reported and did.

The two sources are independent: the drill records each fault, while the agents are unaware of the drill and write their
usual events. Faults injected before the run has recovered from the previous fault are scored together, as one *burst*.

In ``mode: quorum``, the rules for a whole run are applied to each replica and the faults that hit it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise
from statistics import median

from lmres.drill.faults import FAULT_KINDS
from lmres.observer.events import EventFields

STEADY_S = 2.0
"""A step this long after a fault shows that training was not interrupted."""
MIN_VOTERS = 3
"""The minimum number of ranks with which a majority vote can identify the faulty rank."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InjectedFault:
    """The drill's record of a fault that it injected.

    Attributes:
        kind: A key of ``FAULT_KINDS``.
        node: The name of the target node.
        rank: The target rank, or None if the target was not a worker.
        at_s: The Unix time of the fault.
        burst: The number of the burst that the fault belongs to.
        slot: The node's slot, or None for a standby.
        pid: The process id of the target rank, or None if the target was not a worker.
    """

    kind: str
    node: str
    rank: int | None
    at_s: float
    burst: int
    slot: int | None = None
    pid: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedStep:
    """A training step that a worker completed.

    Attributes:
        at_s: The Unix time of the step.
        number: The step number.
        pid: The worker's process id. Only the built-in program reports it, and only in quorum mode.
        digest: The digest of the worker's state after the step, reported together with ``pid``.
    """

    at_s: float
    number: int
    pid: int = 0
    digest: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoringRules:
    """The properties of a run that determine the expected reaction to a fault.

    Attributes:
        ranks: The total number of ranks.
        report_only_classes: The failure classes that cause no restart.
        settle_s: How long training must continue after a burst to rule out delayed effects of its faults.
        replica_nodes: The number of nodes per replica, or None in ``mode: restart``.
    """

    ranks: int
    report_only_classes: frozenset[str] = frozenset()
    settle_s: float = 10.0
    replica_nodes: int | None = None

    def expects_restart(self, fault: InjectedFault) -> bool:
        return (
            FAULT_KINDS[fault.kind].restarts and FAULT_KINDS[fault.kind].failure_class not in self.report_only_classes
        )

    def replica(self, fault: InjectedFault) -> int | None:
        """Return the index of the replica that a fault hit, or None for a standby and in ``mode: restart``."""
        if self.replica_nodes is None or fault.slot is None:
            return None
        return fault.slot // self.replica_nodes


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultScore:
    """How accurately the agents reported one fault.

    Attributes:
        reported_s: The seconds until the first matching report, or None if there was none.
        class_right: Whether the expected failure class was reported, or None if no report is required.
        place_right: Whether a report blamed the right node and rank, or None if no report is required.
    """

    kind: str
    node: str
    rank: int | None
    reported_s: float | None
    class_right: bool | None
    place_right: bool | None


@dataclass(frozen=True, slots=True, kw_only=True)
class BurstScore:
    """How the run handled one burst of faults.

    Attributes:
        at_s: The Unix time of the first fault.
        faults: The score of each fault.
        false_verdicts: The details of reports that blamed a node or rank without an injected fault.
        recovered: Whether training continued.
        step_s: The seconds from the last fault to the first step of the new workers, or None without a restart.
        pause_s: The seconds without a step, or None without a restart. In ``mode: quorum``, the longest time in which
            no replica completed a step.
        steps_lost: The number of steps that were repeated.
        problems: A description of each failed expectation.
    """

    at_s: float
    faults: tuple[FaultScore, ...]
    false_verdicts: tuple[str, ...]
    recovered: bool
    step_s: float | None
    pause_s: float | None
    steps_lost: int
    problems: tuple[str, ...]


def score_bursts(
    injected: Sequence[InjectedFault], events: Iterable[EventFields], steps: Iterable[ObservedStep], rules: ScoringRules
) -> list[BurstScore]:
    """Group the injected faults into bursts, and return the score of each burst in order.

    Args:
        injected: The faults, in the order of their injection.
        events: The events of all agents, in any order.
        steps: The observed steps, in any order.
        rules: The expected behavior of the run.
    """
    if not injected:
        return []

    # Deduplicate: all agents report the same events, and an agent that joins late also reports old plans.
    unique_events: dict[tuple[object, ...], EventFields] = {}
    for event in sorted(events, key=lambda event: float(event["time"])):
        replica = None if event["event"] == "plan_committed" else event.get("replica")
        identity = (event["event"], event["generation"], replica, event.get("detail"))
        unique_events.setdefault(identity, event)
    events = list(unique_events.values())
    steps = sorted(steps, key=lambda step: step.at_s)

    faults_by_burst: dict[int, list[InjectedFault]] = {}
    for fault in injected:
        faults_by_burst.setdefault(fault.burst, []).append(fault)
    bursts = list(faults_by_burst.values())
    end_times = [next_burst[0].at_s for next_burst in bursts[1:]]
    end_times.append(float("inf"))
    return [
        _score_burst(faults, until_s, events, steps, rules) for faults, until_s in zip(bursts, end_times, strict=True)
    ]


def _score_burst(
    faults: list[InjectedFault],
    until_s: float,
    events: list[EventFields],
    steps: list[ObservedStep],
    rules: ScoringRules,
) -> BurstScore:
    """Score the detection of one burst, and the recovery from it.

    Args:
        faults: The faults of the burst, in order.
        until_s: The start of the next burst, or infinity for the last burst.
        events: All events of the run, deduplicated and sorted by time.
        steps: All observed steps, sorted by time.
        rules: The expected behavior of the run.
    """
    since_s = faults[0].at_s
    last_fault_s = faults[-1].at_s
    is_single_fault = len(faults) == 1
    reports = _fault_reports(events, since_s, until_s)
    false_verdicts = _false_verdicts(reports, faults)
    scores = tuple(_score_fault(fault, reports) for fault in faults)
    awaits_report = is_single_fault and scores[0].class_right is not None and scores[0].reported_s is None

    window = [event for event in events if since_s < event["time"] < until_s]
    resumes = [event for event in window if event["event"] == "training_resumed"]
    plans = [event for event in window if event["event"] == "plan_committed" and event["action"] != "stop"]
    must_restart = {rules.replica(fault) for fault in faults if rules.expects_restart(fault)}
    restarted = {resume.get("replica") for resume in resumes}
    if any(fault.kind == "nan" for fault in faults):  # a NaN spreads to all replicas
        must_restart |= restarted

    def has_recovered(replica: int | None) -> bool:
        replica_resumes = [resume for resume in resumes if resume.get("replica") == replica]
        planned_generation = max((plan["generation"] for plan in plans if replica in _plan_replicas(plan)), default=0)
        resumed_generation = max((resume["generation"] for resume in replica_resumes), default=0)
        if planned_generation > resumed_generation:
            return False  # the workers of the newest plan have not completed a step yet

        hit_s = max((fault.at_s for fault in faults if rules.replica(fault) == replica), default=since_s)
        if any(resume["time"] > hit_s for resume in replica_resumes):
            return True
        if awaits_report or (is_single_fault and replica in must_restart):
            return False

        # A fault in a burst may hit a process that another fault has already ended. It then causes no restart, so it is
        # enough that training continues.
        settle_s = rules.settle_s if replica in must_restart else STEADY_S
        return any(last_fault_s + settle_s < step.at_s < until_s for step in steps)

    affected_replicas = {rules.replica(fault) for fault in faults}
    for plan in plans:
        affected_replicas.update(_plan_replicas(plan))
    recovered = all(map(has_recovered, affected_replicas))

    problems = []
    if not recovered:
        scope = " on all replicas" if rules.replica_nodes else ""
        problems.append(f"training did not continue{scope}")
    problems += [f"false verdict: {detail}" for detail in false_verdicts]
    if is_single_fault:
        problems += _report_problems(scores[0], rules)
    if is_single_fault or rules.replica_nodes:
        problems += sorted(map(_describe_needless_restart, restarted - must_restart))

    pause_s, steps_lost = _restart_cost(resumes, events, steps)
    if rules.replica_nodes:
        gaps = (step.at_s - previous.at_s for previous, step in pairwise(steps) if since_s < step.at_s < until_s)
        pause_s = max(gaps, default=None)
    return BurstScore(
        at_s=since_s,
        faults=scores,
        false_verdicts=false_verdicts,
        recovered=recovered,
        step_s=_seconds_to_resume(resumes, last_fault_s),
        pause_s=pause_s,
        steps_lost=steps_lost,
        problems=tuple(problems),
    )


def _fault_reports(events: list[EventFields], since_s: float, until_s: float) -> list[EventFields]:
    """Return the ``fault_detected`` events of a time window, except those about earlier generations."""
    # An agent that was stopped may report faults of its earlier workers after it continues.
    generation_by_replica: dict[int | None, int] = {}
    for generation, plan in sorted(_events_by_generation(events, "plan_committed").items()):
        if plan["time"] <= since_s:
            for replica in _plan_replicas(plan):
                generation_by_replica[replica] = generation

    reports = [event for event in events if event["event"] == "fault_detected" and since_s <= event["time"] < until_s]
    return [report for report in reports if report["generation"] >= generation_by_replica.get(report.get("replica"), 0)]


def _false_verdicts(reports: list[EventFields], faults: list[InjectedFault]) -> tuple[str, ...]:
    """Return the details of the reports that blame a node or rank where no fault was injected."""
    details = set()
    for report in reports:
        # An abort may result from another rank's fault, so an ambiguous report does not count as blame.
        if not report["suspects"] or any(evidence.get("weight") == "ambiguous" for evidence in report["evidence"]):
            continue
        if not any(_blames_fault(report, fault) for fault in faults):
            details.add(report["detail"])
    return tuple(sorted(details))


def _describe_needless_restart(replica: int | None) -> str:
    if replica is None:
        return "the workers were restarted unnecessarily"
    return f"the workers of replica {replica} were restarted unnecessarily"


def _restart_cost(
    resumes: list[EventFields], events: list[EventFields], steps: list[ObservedStep]
) -> tuple[float | None, int]:
    """Return the total seconds without a step (None if nothing restarted), and the number of repeated steps."""
    if not resumes:
        return None, 0
    starts = _events_by_generation(events, "generation_started")
    start_times = {generation: float(start["time"]) for generation, start in starts.items()}
    costs = [
        _pause_and_lost_steps(resume, start_times, steps)
        for resume in _events_by_generation(resumes, "training_resumed").values()
    ]
    return sum(seconds for seconds, _ in costs), sum(steps_lost for _, steps_lost in costs)


def _seconds_to_resume(resumes: list[EventFields], fault_s: float) -> float | None:
    """Return the time from a fault until all restarted replicas had completed a step, or None if none had."""
    delay_by_replica: dict[int | None, float] = {}
    for resume in resumes:
        if resume["time"] > fault_s:
            delay_by_replica.setdefault(resume.get("replica"), resume["time"] - fault_s)
    return max(delay_by_replica.values(), default=None)


def _plan_replicas(plan: EventFields) -> list[int | None]:
    """Return the replicas that the plan starts or stops. None stands for a whole run in ``mode: restart``."""
    return [part["replica"] for part in plan.get("replicas", ())] or [None]


def _blames_fault(report: EventFields, fault: InjectedFault) -> bool:
    """Return whether a report blames the node or rank of this fault, and nothing else."""
    for suspect in report["suspects"]:
        if suspect["node_id"] != fault.node:
            return False
        if fault.rank is not None and suspect["rank"] not in (None, fault.rank):
            return False
    return bool(report["suspects"])


def _score_fault(fault: InjectedFault, reports: list[EventFields]) -> FaultScore:
    expected = FAULT_KINDS[fault.kind].failure_class
    later_reports = [report for report in reports if report["time"] >= fault.at_s]
    localized = [report for report in later_reports if _blames_fault(report, fault)]
    of_expected_class = [report for report in later_reports if report["failure_class"] == expected]
    classified = [report for report in of_expected_class if not report["suspects"] or _blames_fault(report, fault)]

    reported_s = None
    matching = classified or localized
    if matching:
        reported_s = matching[0]["time"] - fault.at_s
    return FaultScore(
        kind=fault.kind,
        node=fault.node,
        rank=fault.rank,
        reported_s=reported_s,
        class_right=None if expected is None else bool(classified),
        place_right=None if expected is None else bool(localized),
    )


def _report_problems(fault_score: FaultScore, rules: ScoringRules) -> Iterator[str]:
    """Yield the problems with the report of a single fault: missing, wrong failure class, or wrong location."""
    expected = FAULT_KINDS[fault_score.kind].failure_class
    if expected is None:
        return
    if fault_score.reported_s is None:
        yield f"the fault was not reported; expected: {expected}"
        return

    if not fault_score.class_right:
        yield f"the fault was reported with the wrong failure class; expected: {expected}"
    can_localize = rules.ranks >= MIN_VOTERS or expected != "silent_corruption"
    if can_localize and not fault_score.place_right:
        yield f"the fault report does not name {fault_score.node}, where the fault was injected"


def _events_by_generation(events: list[EventFields], name: str) -> dict[int, EventFields]:
    return {event["generation"]: event for event in events if event["event"] == name}


def _pause_and_lost_steps(
    resume: EventFields, start_times: Mapping[int, float], steps: list[ObservedStep]
) -> tuple[float, int]:
    """Return the cost of one restart: the seconds without a step, and the number of repeated steps.

    Args:
        resume: The ``training_resumed`` event of the new workers.
        start_times: The Unix time at which each generation's workers were started.
        steps: All observed steps, sorted by time.
    """
    until_s = start_times.get(resume["generation"], resume["time"])
    since_s = max((at_s for generation, at_s in start_times.items() if generation < resume["generation"]), default=0.0)
    previous_steps = [step for step in steps if since_s <= step.at_s < until_s]
    if not previous_steps:
        return 0.0, 0

    pause_s = resume["time"] - previous_steps[-1].at_s
    highest_step = max(step.number for step in previous_steps)
    return pause_s, max(0, highest_step - resume["step"] + 1)


@dataclass(frozen=True, slots=True)
class Effectiveness:
    """The fraction of time that a run would spend training, given a fault rate and the measured cost per fault."""

    faults_per_day: float
    lost_s_per_fault: float
    fraction: float


def estimate_effectiveness(
    scores: Sequence[BurstScore], steps: Iterable[ObservedStep], faults_per_day: float
) -> Effectiveness | None:
    """Extrapolate the effective training time at a given fault rate, or return None if there were no faults.

    A burst costs its pause, plus the median step time for each lost step.
    """
    pairs = pairwise(sorted(steps, key=lambda step: step.at_s))
    step_times = [step.at_s - previous.at_s for previous, step in pairs if step.number != previous.number]
    step_s = median(step_times or [0.0])
    lost_seconds = [(burst.pause_s or 0.0) + burst.steps_lost * step_s for burst in scores]
    if not lost_seconds:
        return None
    mean_s = sum(lost_seconds) / len(lost_seconds)
    return Effectiveness(faults_per_day, mean_s, fraction=max(0.0, 1 - faults_per_day * mean_s / 86_400))


def step_problems(steps: Sequence[ObservedStep], injected: Iterable[InjectedFault], ranks: int) -> Iterator[str]:
    """Check a finished quorum-mode run for missing steps and diverged workers, and yield each problem.

    Only workers that trained at the same time are compared, because steps are repeated with different batches after all
    replicas were lost. Two kinds of steps are excluded: a worker's steps after an injected bit flip, and the last step
    of a lost worker, which the quorum may have finished without it.

    Args:
        steps: The steps of all workers.
        injected: The injected faults.
        ranks: The number of ranks that must complete the last step.
    """
    steps_by_pid: dict[int, list[ObservedStep]] = {}
    for step in steps:
        steps_by_pid.setdefault(step.pid, []).append(step)

    last_step = max(steps, key=lambda step: step.at_s).number
    missing = set(range(1, last_step)) - {step.number for step in steps}
    if missing:
        yield f"no replica completed step {min(missing)}; missing steps in total: {len(missing)}"
    finished_pids = {pid for pid, worker_steps in steps_by_pid.items() if worker_steps[-1].number == last_step}
    if len(finished_pids) < ranks:
        yield f"only {len(finished_pids)} of {ranks} ranks completed the last step, {last_step}"

    flip_times = {fault.pid: fault.at_s for fault in injected if fault.kind in ("flip_bit", "flip_moment")}
    digests = {}
    for pid, worker_steps in steps_by_pid.items():
        for previous, step in pairwise(worker_steps):
            if step.number != previous.number + 1:
                yield f"worker {pid} jumped from step {previous.number} to step {step.number}"
                break
        comparable_steps = worker_steps if pid in finished_pids else worker_steps[:-1]
        flip_s = flip_times.get(pid, float("inf"))
        digests[pid] = {step.number: step.digest for step in comparable_steps if step.at_s <= flip_s}

    for pid, other_pid in combinations(steps_by_pid, 2):
        if not _overlap_in_time(steps_by_pid[pid], steps_by_pid[other_pid]):
            continue
        for number, digest in digests[pid].items():
            if digests[other_pid].get(number, digest) != digest:
                yield f"workers {pid} and {other_pid} have different states after step {number}"
                break


def _overlap_in_time(steps: list[ObservedStep], other_steps: list[ObservedStep]) -> bool:
    return steps[0].at_s <= other_steps[-1].at_s and other_steps[0].at_s <= steps[-1].at_s
