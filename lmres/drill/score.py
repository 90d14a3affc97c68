"""Compare the faults that were caused with what the agents reported and did.

The two are kept apart: the drill notes what it did, where and when; the agents know nothing of it and write their usual
events. Faults that were caused before the run had recovered from the one before are judged together, as one *burst*.

In ``mode: quorum`` each replica is judged by the rules for a whole run, with the faults that hit it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise
from statistics import median

from lmres.drill.faults import KINDS
from lmres.observer.events import EventFields

STEADY_S = 2.0
"""A step this long after a fault shows that training was not interrupted."""
LEAST_VOTERS = 3
"""With fewer ranks, two that differ can not be told apart."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Planted:
    """A fault that was caused. ``at_s``: Unix seconds. ``burst``: its number.

    ``rank`` and ``pid`` are None if it hit a whole node, ``slot`` if that was a standby.
    """

    kind: str
    node: str
    rank: int | None
    at_s: float
    burst: int
    slot: int | None = None
    pid: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class StepSeen:
    """A worker had completed this step of the training. ``at_s``: Unix seconds.

    In ``mode: quorum`` each worker of the built-in program tells its ``pid``, and the ``digest`` of its state.
    """

    at_s: float
    number: int
    pid: int = 0
    digest: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """What to expect of the run.

    - ``ranks``: their number. ``only_reported``: failure classes after which nothing is restarted.
    - ``patience_s``: if training continues for so long after several faults, none of them had a later effect.
    - ``replica_nodes``: None in ``mode: restart``.
    """

    ranks: int
    only_reported: frozenset[str] = frozenset()
    patience_s: float = 10.0
    replica_nodes: int | None = None

    def restarts(self, fault: Planted) -> bool:
        return KINDS[fault.kind].restarts and KINDS[fault.kind].expected not in self.only_reported

    def replica(self, fault: Planted) -> int | None:
        if self.replica_nodes is None or fault.slot is None:
            return None
        return fault.slot // self.replica_nodes


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultScore:
    """How the agents saw one fault. ``reported_s``: seconds until the first report, None without any.

    ``class_right`` and ``place_right`` are None for faults that need no report.
    """

    kind: str
    node: str
    rank: int | None
    reported_s: float | None
    class_right: bool | None
    place_right: bool | None


@dataclass(frozen=True, slots=True, kw_only=True)
class BurstScore:
    """How the run dealt with one fault, or with several at once.

    ``step_s``: seconds from the last fault to the first step of new workers. ``pause_s``: seconds without a step.
    Both are None if nothing was restarted. In ``mode: quorum``, ``pause_s`` is the longest time in which no replica
    made a step. ``problems``: the expectations that do not hold.
    """

    at_s: float
    faults: tuple[FaultScore, ...]
    false_verdicts: tuple[str, ...]
    recovered: bool
    step_s: float | None
    pause_s: float | None
    steps_lost: int
    problems: tuple[str, ...]


def score(
    planted: Sequence[Planted], events: Iterable[EventFields], steps: Iterable[StepSeen], rules: Rules
) -> list[BurstScore]:
    """Return the score of each burst, in order."""
    # All agents report the same, and one that joins later reports old plans too.
    once: dict[tuple[object, ...], EventFields] = {}
    for event in sorted(events, key=lambda e: float(e["time"])):
        replica = None if event["event"] == "plan_committed" else event.get("replica")
        once.setdefault((event["event"], event["generation"], replica, event.get("detail")), event)
    events = list(once.values())
    steps = sorted(steps, key=lambda s: s.at_s)
    bursts: dict[int, list[Planted]] = {}
    for fault in planted:
        bursts.setdefault(fault.burst, []).append(fault)
    parts = list(bursts.values())
    ends = [*(faults[0].at_s for faults in parts[1:]), float("inf")]
    return [_burst(faults, until_s, events, steps, rules) for faults, until_s in zip(parts, ends, strict=True)]


def _burst(
    faults: list[Planted], until_s: float, events: list[EventFields], steps: list[StepSeen], rules: Rules
) -> BurstScore:
    since_s = faults[0].at_s
    last_s = faults[-1].at_s
    committed = _named(events, "plan_committed")
    # An agent that was frozen may still report what happened to its workers before.
    before = {n: g for g, plan in sorted(committed.items()) if plan["time"] <= since_s for n in _replicas(plan)}
    reports = [e for e in events if e["event"] == "fault_detected" and since_s <= e["time"] < until_s]
    reports = [e for e in reports if e["generation"] >= before.get(e.get("replica"), 0)]
    # An abort may also follow from the fault of another rank, so its report accuses no one.
    accusing = [e for e in reports if e["suspects"] and all(o.get("weight") != "ambiguous" for o in e["evidence"])]
    false = {e["detail"] for e in accusing if not any(_names(e, fault) for fault in faults)}
    scores = tuple(_fault(fault, reports) for fault in faults)
    is_reported = len(faults) > 1 or scores[0].class_right is None or scores[0].reported_s is not None

    window = [e for e in events if since_s < e["time"] < until_s]
    starts = [e for e in window if e["event"] == "training_resumed"]
    plans = [e for e in window if e["event"] == "plan_committed" and e["action"] != "stop"]
    needed = {rules.replica(fault) for fault in faults if rules.restarts(fault)}
    started = {e.get("replica") for e in starts}
    needed |= started if any(fault.kind == "nan" for fault in faults) else set()  # it reaches all replicas

    def has_recovered(replica: int | None) -> bool:
        own = [e for e in starts if e.get("replica") == replica]
        newest = max((e["generation"] for e in plans if replica in _replicas(e)), default=0)
        if newest > max((e["generation"] for e in own), default=0):
            return False  # the workers of the newest plan have made no step yet
        hit_s = max((fault.at_s for fault in faults if rules.replica(fault) == replica), default=since_s)
        is_back = any(e["time"] > hit_s for e in own)
        if is_back or (len(faults) == 1 and replica in needed):
            return is_back
        # One of several faults may hit what another one has already ended. So it is enough that training continues.
        calm_s = last_s + (rules.patience_s if replica in needed else STEADY_S)
        return is_reported and any(calm_s < step.at_s < until_s for step in steps)

    recovered = all(map(has_recovered, {*map(rules.replica, faults), *(n for e in plans for n in _replicas(e))}))
    if recovered:
        problems = []
    else:
        problems = ["training did not continue" + (" on all replicas" if rules.replica_nodes else "")]
    problems += [f"false verdict: {detail}" for detail in sorted(false)]
    problems += _problems(scores[0], rules) if len(faults) == 1 else []
    if len(faults) == 1 or rules.replica_nodes:
        whose = sorted("" if replica is None else f" of replica {replica}" for replica in started - needed)
        problems += [f"the workers{of} were restarted without need" for of in whose]
    begun = {g: float(e["time"]) for g, e in _named(events, "generation_started").items()}
    pauses = [_pause(start, begun, steps) for start in _named(starts, "training_resumed").values()]
    pause_s = sum(seconds for seconds, _ in pauses) if pauses else None
    if rules.replica_nodes:
        pause_s = max((b.at_s - a.at_s for a, b in pairwise(steps) if since_s < b.at_s < until_s), default=None)
    back = {e.get("replica"): e["time"] - last_s for e in reversed(starts) if e["time"] > last_s}
    return BurstScore(
        at_s=since_s,
        faults=scores,
        false_verdicts=tuple(sorted(false)),
        recovered=recovered,
        step_s=max(back.values(), default=None),
        pause_s=pause_s,
        steps_lost=sum(lost for _, lost in pauses),
        problems=tuple(problems),
    )


def _replicas(plan: EventFields) -> list[int | None]:
    """Return the replicas that the plan starts or stops. None stands for a whole run in ``mode: restart``."""
    return [part["replica"] for part in plan.get("replicas", ())] or [None]


def _names(report: EventFields, fault: Planted) -> bool:
    """Return whether the report blames the place of this fault, and no other."""
    return bool(report["suspects"]) and all(
        s["node_id"] == fault.node and (fault.rank is None or s["rank"] in (None, fault.rank))
        for s in report["suspects"]
    )


def _fault(fault: Planted, reports: list[EventFields]) -> FaultScore:
    expected = KINDS[fault.kind].expected
    later = [e for e in reports if e["time"] >= fault.at_s]
    named = [e for e in later if _names(e, fault)]
    right = [e for e in later if e["failure_class"] == expected and (not e["suspects"] or _names(e, fault))]
    first = next(iter(right or named), None)
    return FaultScore(
        kind=fault.kind,
        node=fault.node,
        rank=fault.rank,
        reported_s=None if first is None else first["time"] - fault.at_s,
        class_right=None if expected is None else bool(right),
        place_right=None if expected is None else bool(named),
    )


def _problems(found: FaultScore, rules: Rules) -> Iterator[str]:
    """Yield what is wrong with the report of a single fault."""
    expected = KINDS[found.kind].expected
    if expected is not None and found.reported_s is None:
        yield f"not reported; expected: {expected}"
    elif expected is not None:
        if not found.class_right:
            yield f"reported with another class; expected: {expected}"
        if not found.place_right and (rules.ranks >= LEAST_VOTERS or expected != "silent_corruption"):
            yield f"the report does not name {found.node}"


def _named(events: list[EventFields], name: str) -> dict[int, EventFields]:
    return {event["generation"]: event for event in events if event["event"] == name}


def _pause(start: EventFields, begun: Mapping[int, float], steps: list[StepSeen]) -> tuple[float, int]:
    """Return the seconds without a step before this first step of new workers, and how many steps they repeat.

    ``begun``: when the workers of each generation were started.
    """
    until_s = begun.get(start["generation"], start["time"])
    since_s = max((at_s for generation, at_s in begun.items() if generation < start["generation"]), default=0.0)
    made = [step for step in steps if since_s <= step.at_s < until_s]
    if not made:
        return 0.0, 0
    return start["time"] - made[-1].at_s, max(0, max(step.number for step in made) - start["step"] + 1)


@dataclass(frozen=True, slots=True)
class Effectiveness:
    """Which part of its time a run would train, if faults came at this rate and cost as much as here."""

    faults_per_day: float
    lost_s_per_fault: float
    fraction: float


def effectiveness(
    scores: Sequence[BurstScore], steps: Iterable[StepSeen], faults_per_day: float
) -> Effectiveness | None:
    """Return the effective training time. A lost step costs the time that it had taken. None without any fault."""
    pairs = pairwise(sorted(steps, key=lambda s: s.at_s))
    step_s = median([after.at_s - before.at_s for before, after in pairs if after.number != before.number] or [0.0])
    lost = [(s.pause_s or 0.0) + s.steps_lost * step_s for s in scores]
    if not lost:
        return None
    mean_s = sum(lost) / len(lost)
    return Effectiveness(faults_per_day, mean_s, fraction=max(0.0, 1 - faults_per_day * mean_s / 86_400))


def step_problems(steps: Sequence[StepSeen], planted: Iterable[Planted], ranks: int) -> Iterator[str]:
    """Yield what is wrong with the steps of a run that has ended well. ``ranks``: their number.

    Workers are compared if they trained at the same time, because after a loss of all replicas steps are made again
    with other batches. Two kinds of steps are not compared: those of a worker after a bit was flipped in it, and the
    last one of a worker that was lost, which the others may have finished without it.
    """
    workers: dict[int, list[StepSeen]] = {}
    for step in steps:
        workers.setdefault(step.pid, []).append(step)
    last = max(steps, key=lambda step: step.at_s).number
    if missing := set(range(1, last)) - {step.number for step in steps}:
        yield f"no replica has made step {min(missing)}; steps that are missing: {len(missing)}"
    if (ending := sum(made[-1].number == last for made in workers.values())) < ranks:
        yield f"only {ending} of {ranks} ranks have made the last step, {last}"
    flipped = {fault.pid: fault.at_s for fault in planted if fault.kind in ("flip_bit", "flip_moment")}
    digests = {}
    for pid, made in workers.items():
        if jump := next(((a.number, b.number) for a, b in pairwise(made) if b.number != a.number + 1), None):
            yield f"worker {pid} went from step {jump[0]} to step {jump[1]}"
        counted = made if made[-1].number == last else made[:-1]
        digests[pid] = {step.number: step.digest for step in counted if step.at_s <= flipped.get(pid, step.at_s)}
    for (one, a), (other, b) in combinations(workers.items(), 2):
        if a[0].at_s <= b[-1].at_s and b[0].at_s <= a[-1].at_s:
            differing = (n for n, digest in digests[one].items() if digests[other].get(n, digest) != digest)
            if (first := next(differing, None)) is not None:
                yield f"workers {one} and {other} have different states after step {first}"
