"""Build the incidents of a run from the events of its agents, for a run whose store is gone.

Every agent writes an event for each fault and plan that it sees. The same fault from several agents counts once, at its
earliest time. Times of different hosts are compared only for display.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from lmres.errors import ConfigError, RecordError
from lmres.observer.incidents import (
    PENDING,
    Incident,
    NodePhases,
    Observation,
    pending_incident,
    planned_incident,
    started_again,
    worker_activities,
)
from lmres.policy.messages import nearest_name, shown
from lmres.rendezvous.protocol.levels import NOT_REPORTED, depth
from lmres.rendezvous.protocol.plan import Plan
from lmres.scout.evidence import WEIGHT_ORDER
from lmres.scout.hangs.report import WorkerObservation


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentEvent:
    """One event of an agent, as far as it is about incidents. ``time`` in Unix seconds.

    ``sights``: what the workers were doing when a fault was reported, each with its node. ``output``: the last lines
    that rank 0 printed. In ``mode: quorum``, ``replica`` is the one that the event is about, and ``run_token`` differs
    between runs with the same id. ``degraded``: the level in a ``resume_degraded``, without phases.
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

    @property
    def is_relevant(self) -> bool:
        return self.event == "run_finished" or bool(
            self.fault or self.plan or self.phases or self.degraded or self.output
        )


def parse_event(line: bytes) -> AgentEvent:
    """Return the event. Raises RecordError if the line is incomplete or no event."""
    try:
        body = msgspec.json.decode(line, type=dict[str, Any])
        event = {name: body[name] for name in ("event", "time", "run_id", "node_id", "generation")}
        event |= {name: body[name] for name in ("replica", "run_token") if name in body}
        match event["event"]:
            case "fault_detected":
                event |= _fault(body)
            case "plan_committed":
                event["plan"] = _plan(body)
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


def _fault(body: dict[str, Any]) -> dict[str, Any]:
    first = body["evidence"][0] if body["evidence"] else {}
    suspect = body["suspects"][0] if body["suspects"] else {}
    blame = {"node_id": suspect.get("node_id"), "rank": suspect.get("rank")}
    fault = {**first, **blame, "failure_class": body["failure_class"], "headline": body["detail"]}
    return {"fault": fault, "sights": [(item["reporter"], item) for item in body["evidence"] if "phase" in item]}


def _plan(body: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of the plan's record, as far as the event has them."""
    active = sorted((int(slot), node_id) for slot, node_id in body["active"].items())
    first = body.get("replica", 0) * len(active)  # a replica's plan counts its own slots
    return {
        **body,
        "active": [{"slot": slot - first, "node_id": node_id, "incarnation": ""} for slot, node_id in active],
        "quarantined": [{"node_id": n, "generation": body["generation"], "reason": ""} for n in body["quarantined"]],
    }


def choose_run(events: Sequence[AgentEvent], run_id: str | None) -> tuple[str, list[AgentEvent]]:
    """Return the events of the given run, or of the run with the newest event. Raises ConfigError.

    If the run id was used several times, only the events of the latest run are returned.
    """
    ids = sorted({e.run_id for e in events})
    if run_id is None:
        run_id = events[-1].run_id if events else ""
    elif run_id not in ids:
        hint = nearest_name(run_id, ids) if ids else "they contain no fault and no plan"
        raise ConfigError(f"--rdzv-id: no run {shown(run_id)} in these events; {hint}")
    chosen = [e for e in events if e.run_id == run_id]
    if chosen and chosen[-1].run_token:  # each replica has a start of its own
        return run_id, [e for e in chosen if e.run_token == chosen[-1].run_token]
    starts: dict[str, float] = {}
    for e in chosen:
        if e.plan is not None and e.plan.action == "start":
            starts.setdefault(e.plan.plan_id, e.time)
    since = max(starts.values()) if len(starts) > 1 else 0.0
    return run_id, [e for e in chosen if e.time >= since]


def incidents_of_events(events: Sequence[AgentEvent]) -> list[Incident]:
    """Return the incidents, oldest first. ``events`` are those of one run, in order of time."""
    replicas = sorted({e.replica for e in events if e.replica is not None})
    if not replicas:
        return _incidents(events)
    found = [i.of_replica(r) for r in replicas for i in _incidents_of_replica([e for e in events if e.replica == r])]
    return sorted(found, key=lambda incident: incident.time or math.inf)


def _incidents_of_replica(events: Sequence[AgentEvent]) -> list[Incident]:
    """Return the incidents of one replica. Its plans begin anew when all its agents have left, as after a drain."""
    found: list[Incident] = []
    starts: set[str] = set()
    begin = 0
    for at, e in enumerate(events):
        if e.plan is not None and e.plan.action == "start" and e.plan.plan_id not in starts:
            starts.add(e.plan.plan_id)
            nodes = [node.node_id for node in e.plan.active]
            found += [
                replace(started_again(i, nodes), plan_id=e.plan.plan_id, time=e.time) if i.action == PENDING else i
                for i in _incidents(events[begin:at])
            ]
            begin = at
    return found + _incidents(events[begin:])


def _incidents(events: Sequence[AgentEvent]) -> list[Incident]:
    """Return the incidents of one series of plans."""
    plans: dict[int, tuple[Plan, float]] = {}
    for e in events:
        if e.plan is not None:
            plans.setdefault(e.plan.generation, (e.plan, e.time))
    found = []
    output = {e.generation: e.output for e in events if e.output}
    began = next((time for plan, time in plans.values() if plan.action == "start"), None)
    for generation, (plan, time) in sorted(plans.items()):
        if plan.action != "start":
            faults = [e for e in events if e.fault is not None and e.generation == generation - 1]
            before = plans[generation - 1][0] if generation - 1 in plans else None
            found.append(
                planned_incident(
                    plan,
                    before,
                    _evidence(faults, plan.reason),
                    worker_activities(_first_sights(faults)),
                    _phases([e for e in events if e.generation == generation], faults[0].time if faults else None),
                    plan_at_s=round(time - faults[0].time, 3) if faults else None,
                    run_s=round(time - began, 3) if began is not None else None,
                    time=time,
                    rank0_output=output.get(generation - 1, ()),
                    has_failed=generation + 1 in plans,
                )
            )
    newest = max(plans, default=0)
    faults = [e for e in events if e.fault is not None and e.generation == newest]
    if not plans and events and events[-1].replica is not None:  # the events of its lost node are missing
        newest = events[-1].generation
        faults = [e for e in events if e.fault is not None]
    over = any(e.event == "run_finished" for e in events) or (newest in plans and plans[newest][0].action == "stop")
    if newest > 0 and faults and not over:
        reason = "these events contain no plan for this failure"
        activities = worker_activities(_first_sights(faults))
        evidence = _evidence(faults, "")
        found.append(pending_incident(newest + 1, reason, evidence, activities, output.get(newest, ())))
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
            found[e.node_id] = replace(e.degraded, phases=node.phases, at_s=node.at_s)
    return tuple(found[node_id] for node_id in sorted(found))


def _first_sights(faults: Iterable[AgentEvent]) -> list[tuple[str, WorkerObservation]]:
    """Return what each worker was doing, as the first event says."""
    found: dict[int, tuple[str, WorkerObservation]] = {}
    for e in faults:
        for node_id, observation in e.sights:
            found.setdefault(observation.rank, (node_id, observation))
    return list(found.values())


def _evidence(faults: Sequence[AgentEvent], reason: str) -> tuple[Observation, ...]:
    """Return the faults of a generation, each once. ``reason``: that of the plan, which names the first cause."""
    seen: dict[tuple[object, ...], Observation] = {}
    for e in faults:
        if e.fault is None:
            continue
        fault = e.fault
        key = (fault.headline, fault.failure_class, fault.pid, fault.weight)
        earlier = seen.get(key)
        if earlier is None:
            seen[key] = replace(fault, at_s=round(e.time - faults[0].time, 3))
        elif not earlier.reporter:
            seen[key] = replace(fault, at_s=earlier.at_s)
    blamed = [o for o in seen.values() if o.headline and o.headline in reason]
    best = min(blamed or seen.values(), key=lambda o: WEIGHT_ORDER.get(o.weight, 9), default=None)
    return tuple(replace(o, first=o is best) for o in seen.values())
