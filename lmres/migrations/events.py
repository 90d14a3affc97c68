"""Upgrade the lines of an ``events.jsonl`` that an earlier release has written, while they are read.

Events have no version, so their fields show which release wrote them.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeAlias

from lmres.observer.agent_event import AgentEvent
from lmres.observer.incidents import Incident
from lmres.rendezvous.protocol.levels import NOT_REPORTED_REASON

_IncidentBuilder: TypeAlias = Callable[[Sequence[AgentEvent]], list[Incident]]
_WITHOUT_UPDATES = {"code_version": 1, "changed": (), "update": False, "rejected_version": None}
"""The fields that a plan lacks if its release had no ``lmres update``."""


def upgrade_event(body: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a decoded line with the fields of the current release.

    A plan also gets ``is_of_own_run``, which is true up to release 0.3.0 in quorum mode. Each replica was then a
    separate run with its own generations, which a single line cannot convert (see ``incidents_of_separate_runs``).
    """
    match body:
        case {"event": "plan_committed"}:
            return {**_WITHOUT_UPDATES, **body, "is_of_own_run": "replica" in body and "replicas" not in body}
        case {"event": "recovery_completed", "exact": False}:  # without resume levels, there was no reason either
            return {"reason": NOT_REPORTED_REASON, **body}
    return body


def incidents_of_separate_runs(events: Sequence[AgentEvent], build_incidents: _IncidentBuilder) -> list[Incident]:
    """Reconstruct the incidents, oldest first, of a job in which each replica was a separate run.

    Args:
        events: The events of the job, in chronological order.
        build_incidents: Returns the incidents of events that share one sequence of plans.
    """
    replicas = sorted({event.replica for event in events if event.replica is not None})
    incidents = []
    for replica in replicas:
        incidents += _incidents_of_replica([event for event in events if event.replica == replica], build_incidents)
    return sorted(incidents, key=lambda incident: incident.time or math.inf)


def _incidents_of_replica(events: Sequence[AgentEvent], build_incidents: _IncidentBuilder) -> list[Incident]:
    """Reconstruct the incidents of one replica, which began a new sequence of plans after all its agents had left."""
    incidents: list[Incident] = []
    start_plan_ids: set[str] = set()
    start_index = 0
    for index, event in enumerate(events):
        plan = event.plan
        if plan is None or plan.action != "start" or plan.plan_id in start_plan_ids:
            continue

        start_plan_ids.add(plan.plan_id)
        reason = f"the replica started again on {', '.join(plan.active_map().values())}"
        for incident in build_incidents(events[start_index:index]):
            if incident.plan_id:
                incidents.append(incident)
            else:
                resolved = replace(incident, action="replace", reason=reason, plan_id=plan.plan_id, time=event.time)
                incidents.append(resolved)
        start_index = index

    return incidents + build_incidents(events[start_index:])
