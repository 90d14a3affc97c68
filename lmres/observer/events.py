"""Build the incidents of a run from the events of its agents, for a run whose store is gone.

Every agent writes an event for each fault and plan that it sees. The same fault from several agents counts once, at its
earliest time. Times of different hosts are compared only for display.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import msgspec

from lmres.errors import ConfigError, RecordError
from lmres.observer.incidents import Incident, NodePhases, Observation, pending_incident, with_plan
from lmres.policy.messages import nearest_name, shown
from lmres.rendezvous.protocol.levels import NOT_REPORTED, depth
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import MAX_SLOT
from lmres.scout.evidence import WEIGHT_ORDER
from lmres.scout.hangs.report import WorkerObservation

EventFields: TypeAlias = Mapping[str, Any]
"""One line of ``events.jsonl`` as JSON. Its fields depend on its name (``docs/reference/events.md``)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanPart:
    """A group that a plan concerns. ``replica`` is None in ``mode: restart``."""

    replica: int | None = None
    from_generation: int
    slots: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentEvent:
    """One event of an agent, as far as it is about incidents. ``time`` in Unix seconds.

    ``sights``: what the workers were doing when a fault was reported, each with its node. ``output``: the last lines
    that rank 0 printed. In ``mode: quorum``, ``replica`` is the one that the event is about, and ``run_token`` differs
    between runs with the same id. ``degraded``: the level in a ``resume_degraded``, without phases. ``is_of_own_run``:
    the plan is of release 0.3.0 or older, in which each replica was a run of its own.
    """

    event: str
    time: float
    run_id: str
    node_id: str
    generation: int
    fault: Observation | None = None
    sights: tuple[tuple[str, WorkerObservation], ...] = ()
    plan: Plan | None = None
    phases: NodePhases | None = None
    degraded: NodePhases | None = None
    output: tuple[str, ...] = ()
    replica: int | None = None
    run_token: str = ""
    parts: tuple[PlanPart, ...] = ()
    is_of_own_run: bool = False

    @property
    def is_relevant(self) -> bool:
        return self.event == "run_finished" or any((self.fault, self.plan, self.phases, self.degraded, self.output))


def parse_event(line: bytes) -> AgentEvent:
    """Return the event. Raises RecordError if the line is incomplete or no event."""
    try:
        body = msgspec.json.decode(line, type=dict[str, Any])
        event = {name: body[name] for name in ("event", "time", "run_id", "node_id", "generation")}
        event |= {name: body[name] for name in ("replica", "run_token") if name in body}
        match event["event"]:
            case "fault_detected":
                first = body["evidence"][0] if body["evidence"] else {}
                suspect = body["suspects"][0] if body["suspects"] else {}
                blame = {"node_id": suspect.get("node_id"), "rank": suspect.get("rank")}
                event["fault"] = {**first, **blame, "failure_class": body["failure_class"], "headline": body["detail"]}
                event["sights"] = [(item["reporter"], item) for item in body["evidence"] if "phase" in item]
            case "plan_committed":
                event |= _plan(body)
            case "last_output":
                event["output"] = body["lines"]
            case "recovery_completed":
                spans = {name: span for name, span in body.items() if name.endswith("_s")}
                older = {"reason": NOT_REPORTED} if body.get("exact") is False else {}  # versions without levels
                event["phases"] = {**older, **body, "phases": spans}
            case "resume_degraded":
                event["degraded"] = {**body, "level": body["to"], "phases": {}}
        return msgspec.convert(event, AgentEvent)
    except (msgspec.MsgspecError, LookupError, TypeError, ValueError, AttributeError, RecursionError) as error:
        raise RecordError("incomplete, or not an event") from error


def _plan(body: EventFields) -> dict[str, object]:
    """Return the fields of the plan's record, as far as the event has them, and its parts."""
    held = {int(slot): node_id for slot, node_id in body["active"].items()}
    parts = body.get("replicas") or [{**body, "slots": list(held)}]
    count = 1 + min(MAX_SLOT, max((*held, *(slot for part in parts for slot in part["slots"]))))
    plan = {
        **body,
        "from_generation": body["generation"] - 1,
        "active": [{"slot": slot, "node_id": held.get(slot, ""), "incarnation": ""} for slot in range(count)],
        "quarantined": [{"node_id": n, "generation": body["generation"], "reason": ""} for n in body["quarantined"]],
    }
    return {"plan": plan, "parts": parts, "is_of_own_run": "replica" in body and "replicas" not in body}


def choose_run(events: Sequence[AgentEvent], run_id: str | None) -> tuple[str, list[AgentEvent]]:
    """Return the events of the given run, or of the run with the newest event. Raises ConfigError.

    If the run id was used several times, only the events of the latest run are returned.
    """
    ids = sorted({e.run_id for e in events})
    if run_id is None:
        run_id = events[-1].run_id if events else ""
    elif run_id not in ids:
        if ids:
            hint = nearest_name(run_id, ids)
        else:
            hint = "they contain no fault and no plan"
        raise ConfigError(f"--rdzv-id: no run {shown(run_id)} in these events; {hint}")
    chosen = [e for e in events if e.run_id == run_id]
    if chosen and chosen[-1].run_token:
        return run_id, [e for e in chosen if e.run_token == chosen[-1].run_token]
    starts: dict[str, float] = {}
    for e in chosen:
        if e.plan is not None and e.plan.action == "start":
            starts.setdefault(e.plan.plan_id, e.time)
    since = max(starts.values()) if len(starts) > 1 else 0.0
    return run_id, [e for e in chosen if e.time >= since]


def incidents_of_events(events: Sequence[AgentEvent]) -> list[Incident]:
    """Return the incidents, oldest first. ``events`` are those of one run, in order of time."""
    if not any(e.is_of_own_run for e in events):
        return _incidents(events)
    replicas = sorted({e.replica for e in events if e.replica is not None})
    found = [i for replica in replicas for i in _incidents_of_own_run([e for e in events if e.replica == replica])]
    return sorted(found, key=lambda incident: incident.time or math.inf)


def _incidents_of_own_run(events: Sequence[AgentEvent]) -> list[Incident]:
    """Return the incidents of a replica of release 0.3.0. Its plans began anew when all its agents had left."""
    found: list[Incident] = []
    starts = set[str]()
    begin = 0
    for at, e in enumerate(events):
        if e.plan is not None and e.plan.action == "start" and e.plan.plan_id not in starts:
            starts.add(e.plan.plan_id)
            reason = f"the replica started again on {', '.join(e.plan.active_map().values())}"
            found += [
                i if i.plan_id else replace(i, action="replace", reason=reason, plan_id=e.plan.plan_id, time=e.time)
                for i in _incidents(events[begin:at])
            ]
            begin = at
    return found + _incidents(events[begin:])


def _incidents(events: Sequence[AgentEvent]) -> list[Incident]:
    """Return the incidents of one series of plans."""
    plans: dict[int, tuple[Plan, AgentEvent]] = {}
    for e in events:
        if e.plan is not None:
            plans.setdefault(e.plan.generation, (e.plan, e))
    newest = {part.replica: generation for generation in sorted(plans) for part in plans[generation][1].parts}
    output = {(e.replica, e.generation): e.output for e in events if e.output}
    began = next((e.time for plan, e in plans.values() if plan.action == "start"), None)
    found = []
    for generation, (plan, event) in sorted(plans.items()):
        if plan.action != "start":
            ended = [(part.replica, part.from_generation) for part in event.parts]
            part = event.parts[0]
            faults = [e for e in events if e.fault is not None and (e.replica, e.generation) in ended]
            replica, slots = (part.replica, part.slots) if len(ended) == 1 else (None, ())
            pending = _from_faults(faults, generation, plan.reason, output.get(ended[0], ()), replica)
            before = plans[generation - 1][0] if generation - 1 in plans else None
            phases = _phases([e for e in events if e.generation == generation], faults[0].time if faults else None)
            incident = with_plan(pending, plan, before, phases, slots, has_failed=newest[part.replica] > generation)
            plan_at_s = round(event.time - faults[0].time, 3) if faults else None
            run_s = round(event.time - began, 3) if began is not None else None
            found.append(replace(incident, plan_at_s=plan_at_s, run_s=run_s, time=event.time))
    if plans and plans[max(plans)][0].action == "stop":
        return found
    is_over = any(e.event == "run_finished" for e in events)
    # Without plans, the events of a replica's lost node are missing.
    for replica, generation in (newest or {e.replica: e.generation for e in events if e.replica is not None}).items():
        faults = [e for e in events if e.fault is not None and (e.replica, e.generation) == (replica, generation)]
        number = max(plans, default=generation) + 1
        reason = "these events contain no plan for this failure"
        pending = _from_faults(faults, number, reason, output.get((replica, generation), ()), replica)
        is_lost = replica is not None and any(o.failure_class == "node_lost" for o in pending.evidence)  # others go on
        if faults and (is_lost or not is_over):
            found.append(pending)
    return found


def _phases(events: Sequence[AgentEvent], fault_s: float | None) -> tuple[NodePhases, ...]:
    """Return how the recovery went on each node. A level may have been lowered after the first step.

    ``fault_s``: the time of the earliest evidence.
    """
    found = {
        e.node_id: replace(e.phases, at_s=None if fault_s is None else round(e.time - fault_s, 3))
        for e in events
        if e.phases is not None
    }
    for e in events:
        node = found.get(e.node_id)
        if e.degraded is not None and node is not None and depth(e.degraded.level) > depth(node.level):
            worse = e.degraded
            found[e.node_id] = replace(
                node, level=worse.level, reason=worse.reason, steps_lost=worse.steps_lost, verified=worse.verified
            )
    return tuple(found[node_id] for node_id in sorted(found))


def _from_faults(
    faults: Sequence[AgentEvent], number: int, reason: str, output: tuple[str, ...], replica: int | None
) -> Incident:
    """Return the pending incident ``number``, with each fault once. The plan's ``reason`` names the first cause."""
    seen: dict[tuple[object, ...], Observation] = {}
    for fault, time in ((e.fault, e.time) for e in faults if e.fault is not None):
        key = (fault.headline, fault.failure_class, fault.pid, fault.weight)
        earlier = seen.get(key)
        if earlier is None or not earlier.reporter:
            seen[key] = replace(fault, at_s=earlier.at_s if earlier else round(time - faults[0].time, 3))
    blamed = [o for o in seen.values() if o.headline and o.headline in reason]
    best = min(blamed or seen.values(), key=lambda o: WEIGHT_ORDER.get(o.weight, 9), default=None)
    evidence = tuple(replace(o, first=o is best) for o in seen.values())
    # Of each worker the first report counts.
    workers = {worker.rank: (node_id, worker) for e in reversed(faults) for node_id, worker in reversed(e.sights)}
    return pending_incident(number, reason, evidence, workers.values(), output, replica)
