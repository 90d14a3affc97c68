"""Reconstruct the incidents of a run from its agents' events, for use after the store is gone.

Every agent logs an event for each fault and plan that it observes. A fault that several agents logged is counted once,
with its earliest timestamp. Timestamps from different hosts are compared only for display.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeAlias

import msgspec

from lmres.errors import ConfigError, RecordError
from lmres.migrations.events import incidents_of_separate_runs, upgrade_event
from lmres.observer.agent_event import AgentEvent
from lmres.observer.incidents import MAX_MS, Incident, NodePhases, Observation, pending_incident, with_plan, with_times
from lmres.policy.messages import format_value, suggest_name
from lmres.rendezvous.protocol.codec import parse_json
from lmres.rendezvous.protocol.levels import level_severity
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import MAX_SLOT
from lmres.scout.evidence import WEIGHT_ORDER
from lmres.scout.hangs.report import WorkerObservation

EventFields: TypeAlias = Mapping[str, Any]
"""One decoded line of ``events.jsonl``. ``docs/reference/events.md`` lists the fields of each event."""


def parse_event(line: bytes) -> AgentEvent:
    """Parse one line of an event file. Raises ``RecordError`` if the line is incomplete or not an event."""
    try:
        body = upgrade_event(parse_json(line.decode()))
        event = {name: body[name] for name in ("event", "time", "run_id", "node_id", "generation")}
        event["time"] -= body.get("clock_offset_s", 0)
        event |= {name: body[name] for name in ("replica", "run_token") if name in body}
        match event["event"]:
            case "fault_detected":
                event |= _fault_fields(body)
            case "plan_committed":
                event |= _plan_fields(body)
            case "last_output":
                event["output"] = body["lines"]
            case "recovery_completed":
                event["phases"] = _recovery_fields(body)
            case "resume_degraded":
                event["degraded"] = {**body, "level": body["to"], "phases": {}}
        return msgspec.convert(event, AgentEvent)
    except (msgspec.MsgspecError, LookupError, TypeError, ValueError, AttributeError, RecursionError) as error:
        raise RecordError("the line is incomplete or is not a valid event") from error


def _fault_fields(body: EventFields) -> dict[str, object]:
    first_evidence = body["evidence"][0] if body["evidence"] else {}
    suspect = body["suspects"][0] if body["suspects"] else {}
    fault = {
        **first_evidence,
        "node_id": suspect.get("node_id"),
        "rank": suspect.get("rank"),
        "failure_class": body["failure_class"],
        "headline": body["detail"],
    }
    workers = [(item["reporter"], item) for item in body["evidence"] if "phase" in item]
    return {"fault": fault, "sights": workers}


def _recovery_fields(body: EventFields) -> dict[str, object]:
    durations = {name: value for name, value in body.items() if name.endswith("_s") and name != "step_s"}
    return {**body, "phases": durations}


def _plan_fields(body: EventFields) -> dict[str, object]:
    """Extract the ``AgentEvent`` fields of a ``plan_committed`` event, with placeholders for unlogged plan fields."""
    node_by_slot = {int(slot): node_id for slot, node_id in body["active"].items()}
    parts = body.get("replicas") or [{**body, "slots": list(node_by_slot)}]
    slots = list(node_by_slot)
    for part in parts:
        slots.extend(part["slots"])
    slot_count = 1 + min(MAX_SLOT, max(slots))

    generation = body["generation"]
    active = [{"slot": slot, "node_id": node_by_slot.get(slot, ""), "incarnation": ""} for slot in range(slot_count)]
    quarantined = [{"node_id": node_id, "generation": generation, "reason": ""} for node_id in body["quarantined"]]
    plan = {**body, "from_generation": generation - 1, "active": active, "quarantined": quarantined}
    plan["code"] = {"number": body["code_version"], "changed": body["changed"]}
    if body["update"]:
        plan["trial"] = {"previous": {}, "until_step": 0}
    if body["rejected_version"] is not None:
        plan["rejected_code"] = {"number": body["rejected_version"]}
    return {"plan": plan, "parts": parts, "is_of_own_run": body["is_of_own_run"]}


def split_into_jobs(events: Sequence[AgentEvent], run_id: str | None) -> tuple[str, list[list[AgentEvent]]]:
    """Select the events of one run, and group them by job. A job begins with a new token or a new first plan.

    Args:
        events: The events of any number of runs, in chronological order.
        run_id: The run to select, or None for the run with the newest event.

    Returns:
        The run's id, and the events of each job, oldest first.

    Raises:
        ConfigError: If no event has the given run id.
    """
    run_ids = sorted({event.run_id for event in events})
    if run_id is None:
        run_id = events[-1].run_id if events else ""
    elif run_id not in run_ids:
        if run_ids:
            hint = suggest_name(run_id, run_ids)
        else:
            hint = "they contain no faults and no recoveries"
        raise ConfigError(f"--rdzv-id: no run {format_value(run_id)} in these events; {hint}")

    jobs: dict[str, list[AgentEvent]] = {}
    job = ""
    for event in events:
        if event.run_id != run_id:
            continue
        if event.run_token:
            job = event.run_token
        elif event.plan is not None and event.plan.action == "start" and event.plan.plan_id not in jobs:
            if list(jobs) == [""]:  # These events may be older than their plan, by another host's clock.
                jobs[event.plan.plan_id] = jobs.pop("")
            job = event.plan.plan_id
        jobs.setdefault(job, []).append(event)
    return run_id, sorted(jobs.values(), key=lambda job_events: job_events[-1].time)


def choose_run(events: Sequence[AgentEvent], run_id: str | None) -> tuple[str, list[AgentEvent]]:
    """Select the events of a run's newest job. The arguments and errors are those of ``split_into_jobs``."""
    run_id, jobs = split_into_jobs(events, run_id)
    return run_id, jobs[-1] if jobs else []


def incidents_of_jobs(jobs: Sequence[Sequence[AgentEvent]]) -> list[Incident]:
    """Reconstruct the incidents of consecutive jobs, oldest first. Those of earlier jobs have ``job`` set."""
    return [
        replace(incident, job=number if number < len(jobs) else None)
        for number, events in enumerate(jobs, 1)
        for incident in incidents_of_events(events)
    ]


def incidents_of_events(events: Sequence[AgentEvent]) -> list[Incident]:
    """Reconstruct the incidents, oldest first, from the chronologically ordered events of one job."""
    if any(event.is_of_own_run for event in events):
        return incidents_of_separate_runs(events, _build_incidents)
    return _build_incidents(events)


def _build_incidents(events: Sequence[AgentEvent]) -> list[Incident]:
    """Build an incident for each plan after the start, and pending incidents for faults that have no plan."""
    plans: dict[int, Plan] = {}
    plan_events: dict[int, AgentEvent] = {}
    for event in events:
        if event.plan is not None:
            plans.setdefault(event.plan.generation, event.plan)
            plan_events.setdefault(event.plan.generation, event)

    newest_generations: dict[int | None, int] = {}
    for generation in sorted(plans):
        for part in plan_events[generation].parts:
            newest_generations[part.replica] = generation

    outputs = {(event.replica, event.generation): event.output for event in events if event.output}
    start_times = (plan_events[generation].time for generation, plan in plans.items() if plan.action == "start")
    start_time = next(start_times, None)

    incidents = []
    for generation, plan in sorted(plans.items()):
        if plan.action == "start":
            continue
        plan_event = plan_events[generation]
        part = plan_event.parts[0]
        incident = _planned_incident(
            events,
            plan_event,
            plan,
            previous_plan=plans.get(generation - 1),
            next_plan=plans.get(generation + 1) if part.replica is None else None,
            output=outputs.get((part.replica, part.from_generation), ()),
            start_time=start_time,
            is_superseded=newest_generations[part.replica] > generation,
        )
        incidents.append(incident)

    if plans and plans[max(plans)].action == "stop":
        return incidents

    # There may be no plans if the events of a replica's lost node are missing. Use the remaining events instead.
    if not newest_generations:
        newest_generations = {event.replica: event.generation for event in events if event.replica is not None}

    is_over = any(event.event == "run_finished" for event in events)
    for replica, generation in newest_generations.items():
        faults = _faults_in(events, [(replica, generation)])
        incident_id = max(plans, default=generation) + 1
        reason = "these events contain no decision about this failure"
        pending = _incident_from_faults(faults, incident_id, reason, outputs.get((replica, generation), ()), replica)
        # A lost replica is an incident even in a finished run, because the other replicas continue without it.
        is_replica_lost = replica is not None and any(fault.failure_class == "node_lost" for fault in pending.evidence)
        if faults and (is_replica_lost or not is_over):
            incidents.append(pending)
    return incidents


def _faults_in(events: Sequence[AgentEvent], generations: Sequence[tuple[int | None, int]]) -> list[AgentEvent]:
    """Return the fault events of the given ``(replica, generation)`` pairs."""
    return [event for event in events if event.fault is not None and (event.replica, event.generation) in generations]


def _planned_incident(
    events: Sequence[AgentEvent],
    plan_event: AgentEvent,
    plan: Plan,
    *,
    previous_plan: Plan | None,
    next_plan: Plan | None,
    output: tuple[str, ...],
    start_time: float | None,
    is_superseded: bool,
) -> Incident:
    """Build the incident for one committed plan.

    Args:
        events: The events to search for the plan's faults and recovery reports.
        plan_event: The earliest event that logged the plan.
        plan: The committed plan.
        previous_plan: The preceding plan, or None if it is not in the events.
        next_plan: See ``with_plan``.
        output: The last lines that rank 0 printed before the failure.
        start_time: The Unix time of the run's first plan, or None if unknown.
        is_superseded: Whether a later plan superseded this one. The recovery then counts as failed unless a node
            reported its completion.
    """
    parts = plan_event.parts
    replica = None
    slots: tuple[int, ...] = ()
    if len(parts) == 1:
        replica = parts[0].replica
        slots = parts[0].slots

    faults = _faults_in(events, [(part.replica, part.from_generation) for part in parts])
    fault_time = faults[0].time if faults else None
    generation = plan.generation
    pending = _incident_from_faults(faults, generation, plan.reason, output, replica)
    phases = _node_recoveries([event for event in events if event.generation == generation], fault_time)
    incident = with_plan(pending, plan, previous_plan, phases, slots, has_failed=is_superseded, next_plan=next_plan)
    quiet_ms = max((worker.quiet_ms for fault in faults for _, worker in fault.sights), default=0)
    return replace(
        with_times(incident, plan_event.time, min(quiet_ms, MAX_MS) / 1000),
        plan_at_s=_elapsed_s(fault_time, plan_event.time),
        run_s=_elapsed_s(start_time, plan_event.time),
    )


def _elapsed_s(start_time: float | None, end_time: float) -> float | None:
    if start_time is None:
        return None
    return round(end_time - start_time, 3)


def _node_recoveries(events: Sequence[AgentEvent], fault_time: float | None) -> tuple[NodePhases, ...]:
    """Return each node's recovery report, including any downgrade of its resume level after the first step.

    Args:
        events: The events of the generation that the recovery started.
        fault_time: The Unix time of the earliest evidence, or None if there is no evidence.
    """
    by_node = {}
    for event in events:
        if event.phases is not None:
            by_node[event.node_id] = replace(event.phases, at_s=_elapsed_s(fault_time, event.time))

    for event in events:
        recovery = by_node.get(event.node_id)
        degraded = event.degraded
        if (
            degraded is not None
            and recovery is not None
            and level_severity(degraded.level) > level_severity(recovery.level)
        ):
            by_node[event.node_id] = replace(
                recovery,
                level=degraded.level,
                reason=degraded.reason,
                steps_lost=degraded.steps_lost,
                verified=degraded.verified,
            )
    return tuple(by_node[node_id] for node_id in sorted(by_node))


def _incident_from_faults(
    faults: Sequence[AgentEvent], incident_id: int, reason: str, output: tuple[str, ...], replica: int | None
) -> Incident:
    """Build a pending incident from fault events, merging duplicate reports of the same fault.

    Args:
        faults: The fault events, in chronological order.
        incident_id: The generation that the incident's plan starts.
        reason: The plan's reason, or why there is no plan. A fault that it quotes is preferred as the first cause.
        output: The last lines that rank 0 printed.
        replica: The affected replica group, or None for the whole run.
    """
    unique: dict[tuple[object, ...], Observation] = {}
    for event in faults:
        fault = event.fault
        if fault is None:
            continue
        key = (fault.headline, fault.failure_class, fault.pid, fault.weight)
        earlier = unique.get(key)
        if earlier is None:
            unique[key] = replace(fault, at_s=_elapsed_s(faults[0].time, event.time))
        elif not earlier.reporter:
            unique[key] = replace(fault, at_s=earlier.at_s)

    named_in_reason = [fault for fault in unique.values() if fault.headline and fault.headline in reason]
    candidates = named_in_reason or unique.values()
    first_cause = min(candidates, key=lambda fault: WEIGHT_ORDER.get(fault.weight, math.inf), default=None)
    evidence = tuple(replace(fault, first=fault is first_cause) for fault in unique.values())

    # Keep only the first observation of each rank.
    workers: dict[int, tuple[str, WorkerObservation]] = {}
    for event in faults:
        for node_id, worker in event.sights:
            workers.setdefault(worker.rank, (node_id, worker))
    return pending_incident(incident_id, reason, evidence, workers.values(), output, replica)
