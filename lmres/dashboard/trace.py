"""Export recoveries in Chrome's trace format, for viewing in Perfetto.

Each node gets a row, in which a recovery is a span with its phases nested inside. The rows are aligned on the time of
the plan, which all nodes share: the failure was detected before it, and the workers were stopped after it.

Source: "Trace Event Format" (Google), complete events (X) and metadata events (M).
"""

from collections.abc import Iterator, Sequence

from lmres.observer.incidents import Incident, NodePhases
from lmres.rendezvous.phases import PHASES


def build_trace(run_id: str, incidents: Sequence[Incident]) -> dict[str, object]:
    """Build a JSON-serializable trace of the incidents' recoveries."""
    nodes = sorted({node.node_id for incident in incidents for node in incident.phases})
    # Thread ids start at 2, because the viewer would label id 1 as the main thread.
    rows = {node_id: number for number, node_id in enumerate(nodes, 2)}

    events = [_metadata_event("process_name", f"run {run_id}", 0)]
    for node_id, row in rows.items():
        events.append(_metadata_event("thread_name", node_id, row))
    for incident in incidents:
        for node in incident.phases:
            events += _spans(incident, node, rows[node.node_id])
    return {"traceEvents": events, "displayTimeUnit": "ms"}


def _metadata_event(kind: str, name: str, row: int) -> dict[str, object]:
    return {"ph": "M", "name": kind, "pid": 1, "tid": row, "args": {"name": name}}


def _spans(incident: Incident, node: NodePhases, row: int) -> Iterator[dict[str, object]]:
    """Yield a span for one node's recovery, followed by a span for each phase that the node measured."""
    durations_s = {name: node.phases.get(name) or 0.0 for name in PHASES if name != "total_s"}
    if incident.run_s is not None:
        plan_time_s = incident.run_s
    else:
        plan_time_s = incident.time or 0.0
    cursor_s = plan_time_s - (durations_s["detect_s"] + durations_s["decide_s"])

    def span(name: str, start_s: float, duration_s: float, **args: object) -> dict[str, object]:
        times = {"ts": round(start_s * 1e6), "dur": round(duration_s * 1e6)}
        return {"ph": "X", "name": name, "cat": incident.failure_class, "pid": 1, "tid": row, **times, "args": args}

    details: dict[str, object] = {
        "cause": incident.cause,
        "action": incident.action,
        "plan": incident.plan_id,
        "reason": incident.reason,
        "level": node.level,
        "steps_lost": node.steps_lost,
    }
    yield span(f"incident {incident.name}: {incident.kind}", cursor_s, sum(durations_s.values()), **details)
    for name, duration_s in durations_s.items():
        if duration_s > 0:
            yield span(name.removesuffix("_s").replace("_", " "), cursor_s, duration_s)
        cursor_s += duration_s
