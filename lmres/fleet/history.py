"""Measure fault rates and recovery times from the events of an earlier run, as inputs for the simulation."""

import statistics
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from lmres.errors import ConfigError
from lmres.fleet.faults import DAY_S
from lmres.observer.agent_event import AgentEvent
from lmres.observer.events import choose_run, incidents_of_events
from lmres.scout.failures import failure_traits


def measure_rates(events: Sequence[AgentEvent]) -> tuple[dict[str, float], float | None]:
    """Measure the fault rates and the restart time of the newest run in an event log.

    Returns:
        The faults per node and day by kind, and the median restart time in seconds (None if it was never measured).

    Raises:
        ConfigError: If the run had no faults.
    """
    _, events = choose_run(events, None)
    replicas = len({e.replica for e in events if e.is_of_own_run}) or 1
    node_counts = [replicas * len(e.plan.active_map()) + len(e.plan.standby) for e in events if e.plan is not None]
    incidents = [
        incident
        for incident in incidents_of_events(events)
        if incident.failure_class != "none" and failure_traits(incident.failure_class).simulated_as
    ]
    days = (events[-1].time - events[0].time) / DAY_S if events else 0.0
    if not incidents or days <= 0:
        raise ConfigError("--events: the newest run in these files had no faults; use --rates instead")

    counts: Counter[str] = Counter(failure_traits(incident.failure_class).simulated_as for incident in incidents)
    rates = {kind: count / days / max(node_counts) for kind, count in counts.items()}
    return rates, median_restart_s(recovery.phases for incident in incidents for recovery in incident.phases)


def median_restart_s(recoveries: Iterable[Mapping[str, float | None]]) -> float | None:
    """Return the median time from the detection of a fault to the next step, None if it was never measured."""
    durations_s = []
    for phases in recoveries:
        total_s = phases.get("total_s")
        if total_s is not None:
            detect_s = phases.get("detect_s") or 0.0
            durations_s.append(total_s - detect_s)
    if not durations_s:
        return None
    return statistics.median(durations_s)
