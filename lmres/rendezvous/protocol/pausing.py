"""Pause all workers at one step, with their states captured, before an optional plan.

When a node is replaced although nothing has failed (an operator drains it, or its host is unhealthy), stopping the
group at once would lose the current step, or more if states are captured seldom. So all workers first pause at the same
boundary. This takes two moves and needs no leader:

1. Each agent asks its workers to pause at their next boundary, and *then* reads how many steps they have completed. A
   worker can go at most one step beyond that before it sees the request. The agent publishes this limit (``reach``).
2. When all agents have published it, the highest limit is a step at which every worker can still stop. Workers that are
   paused before it continue to it. There all workers capture their state and pause until the plan stops them.

The wait has a limit, which grows with the time that a state needs to become safe. It ends at once if a worker can not
take part. The plan is then committed without the pause. If the reason for the plan is withdrawn, the workers continue,
and each agent withdraws its report.
"""

from collections.abc import Iterable

from lmres.gemini.protocol.limits import replication_timeout_s
from lmres.rendezvous.protocol.groups import group_of, training_groups
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Done, Paused, VaultSummary
from lmres.rendezvous.protocol.view import StoreView

NEXT_BOUNDARY = 1
MIN_PAUSE_TIMEOUT_MS = 5_000
"""The time limit for a group with short steps. With long steps it is ``PAUSE_TIMEOUT_STEPS`` of them, at most
``MAX_PAUSE_TIMEOUT_MS``."""
PAUSE_TIMEOUT_STEPS = 3
MAX_PAUSE_TIMEOUT_MS = 120_000
REHEARSED_STEPS = 3
"""For a rehearsal the workers go on for so many steps after they have saved their state. These are compared later."""
REPLICATIONS_PER_PAUSE = 2
"""A paused worker waits until the last capture is safe and frees a buffer, and then for the copies of its own."""


def pause_timeout_ms(
    generation_ms: int, steps: int, summaries: Iterable[VaultSummary] = (), extra_steps: int = 0
) -> int:
    """Return how long to wait until the workers are paused. ``steps``: those completed in ``generation_ms``.

    ``kept``: what the vaults of the active nodes report. ``beyond``: the steps that follow the saved one.
    """
    replication_s = max(
        (replication_timeout_s(summary.state_bytes, summary.safe_after_s) for summary in summaries), default=0.0
    )
    step_ms = generation_ms // steps if steps > 0 else 0
    stopping_ms = min(max(MIN_PAUSE_TIMEOUT_MS, PAUSE_TIMEOUT_STEPS * step_ms), MAX_PAUSE_TIMEOUT_MS)
    snapshot_ms = round(REPLICATIONS_PER_PAUSE * replication_s * 1000)
    return stopping_ms + extra_steps * step_ms + snapshot_ms


def target_step(view: StoreView, plan: Plan) -> int:
    """Return the step at whose boundary all workers pause. It is the next boundary until all limits are published."""
    reports = _pause_reports(view, plan).values()
    step_limits = [report.reach for report in reports if report is not None]
    if step_limits and len(step_limits) == len(reports):
        return max(step_limits)
    return NEXT_BOUNDARY


def can_pause(view: StoreView, plan: Plan) -> bool:
    """Return whether the group has workers and no agent has reported that its workers can not pause."""
    has_workers = bool(plan.parts or view.formed(plan.generation))
    return has_workers and not failure_reason(view, plan)


def failure_reason(view: StoreView, plan: Plan) -> str:
    """Return why the workers of some node can not pause, or ""."""
    for report in _pause_reports(view, plan).values():
        if report is not None and report.problem:
            return report.problem
    return ""


def max_step_limit(view: StoreView, plan: Plan) -> int:
    """Return the highest limit that an agent has published, 0 if none has."""
    return max((report.reach for _, report in view.scan(Paused, plan.generation)), default=0)


def unpaused_nodes(view: StoreView, plan: Plan) -> tuple[str, ...]:
    """Return the active nodes whose workers are not all paused at the target yet."""
    step = target_step(view, plan)
    return tuple(
        node_id for node_id, report in _pause_reports(view, plan).items() if report is None or report.step != step
    )


def _pause_reports(view: StoreView, plan: Plan) -> dict[str, Paused | None]:
    """Return the report of each live node whose workers have not finished. Of replicas only those that train count."""
    if plan.parts:
        groups = set(training_groups(view))
        node_ids = [node.node_id for node in plan.active if group_of(view, node.node_id) in groups]
    else:
        live = (node.node_id for node in plan.active if view.is_live(node.node_id, node.incarnation))
        node_ids = [node_id for node_id in live if view.get_current(Done, plan.generation, node_id) is None]

    reports: dict[str, Paused | None] = {}
    for node_id in node_ids:
        group = group_of(view, node_id)
        generation = plan.generation if group is None else plan.generations[group]
        report = view.get_current(Paused, generation, node_id)
        if report is not None and (report.reach or report.problem):
            reports[node_id] = report
        else:
            reports[node_id] = None
    return reports
