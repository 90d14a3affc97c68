"""Pause all workers at a common step boundary, with a snapshot of that step, before a planned restart.

A node may be replaced although nothing has failed, for example because it is drained or its host is unhealthy. Stopping
the workers immediately would lose the current step, or more if snapshots are infrequent. The agents therefore agree on
a step to pause at, in two phases and without a leader:

1. Each agent asks its workers to pause at their next step boundary, and *then* reads how many steps they have
   completed. The agent publishes the next step as ``Paused.reach``. A worker that gets beyond this limit before it can
   pause raises the limit, and waits.
2. Once all agents have published their limits, the highest limit is a step at which every worker can still stop.
   Workers that paused earlier continue to that step. There, all workers take a snapshot and wait until the plan stops
   them.

The pause has a timeout, which grows with the time that a snapshot takes to become safe. After the timeout, or as soon
as a worker reports that it cannot pause, the plan is committed without the pause. If the reason for the plan is
withdrawn, the workers continue and each agent withdraws its report.

A restart repeats the steps that a failed pause has not saved, but a shutdown loses them. A shutdown therefore waits
beyond the timeout for workers that are between two steps, as in an evaluation (``is_worth_waiting``).
"""

from collections.abc import Iterable

from lmres.gemini.protocol.limits import replication_timeout_s
from lmres.rendezvous.protocol.groups import group_of, training_groups
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Done, Paused, VaultSummary
from lmres.rendezvous.protocol.view import StoreView

NEXT_BOUNDARY = 1
MIN_PAUSE_TIMEOUT_MS = 5_000
"""The minimum time that workers get to reach the pause. With slow steps they get the duration of
``PAUSE_TIMEOUT_STEPS`` steps, up to ``MAX_PAUSE_TIMEOUT_MS``.
"""
PAUSE_TIMEOUT_STEPS = 3
MAX_PAUSE_TIMEOUT_MS = 120_000
MAX_SHUTDOWN_PAUSE_MS = 3_600_000
"""How long a shutdown without a grace period waits for the end of an evaluation, in case no detector reports a hang."""
REHEARSED_STEPS = 3
"""The number of steps that workers run after a rehearsal's snapshot. The resume repeats and verifies these steps."""
REPLICATIONS_PER_PAUSE = 2
"""A pause waits for two replications: the previous snapshot's, which frees a buffer, and the new snapshot's."""


def pause_timeout_ms(
    generation_ms: int, steps: int, summaries: Iterable[VaultSummary] = (), extra_steps: int = 0
) -> int:
    """Return how long to wait for all workers to pause.

    Args:
        generation_ms: How long the workers have trained in this generation.
        steps: The number of steps completed in that time.
        summaries: The vault summaries of the active nodes, used to estimate the replication time.
        extra_steps: The number of steps that workers run between taking the snapshot and pausing.
    """
    replication_s = max(
        (replication_timeout_s(summary.state_bytes, summary.safe_after_s) for summary in summaries), default=0.0
    )
    step_ms = generation_ms // steps if steps > 0 else 0
    stopping_ms = min(max(MIN_PAUSE_TIMEOUT_MS, PAUSE_TIMEOUT_STEPS * step_ms), MAX_PAUSE_TIMEOUT_MS)
    snapshot_ms = round(REPLICATIONS_PER_PAUSE * replication_s * 1000)
    return stopping_ms + extra_steps * step_ms + snapshot_ms


def is_worth_waiting(paused_ms: int, step: int, step_at_timeout: int, summaries: Iterable[VaultSummary]) -> bool:
    """Return whether a shutdown keeps waiting for a pause that has timed out.

    Args:
        paused_ms: How long ago the pause was requested.
        step: The newest step that a worker has completed.
        step_at_timeout: That step when the pause timed out. Workers that train on from there cannot pause.
        summaries: The vault summaries of the active nodes.
    """
    has_unsaved_steps = any((summary.safe_step or 0) < step for summary in summaries)
    return has_unsaved_steps and step <= step_at_timeout + PAUSE_TIMEOUT_STEPS and paused_ms < MAX_SHUTDOWN_PAUSE_MS


def target_step(view: StoreView, plan: Plan) -> int:
    """Return the step at which all workers pause, or ``NEXT_BOUNDARY`` until every node has published its limit."""
    reports = _pause_reports(view, plan).values()
    step_limits = [report.reach for report in reports if report is not None]
    if step_limits and len(step_limits) == len(reports):
        return max(step_limits)
    return NEXT_BOUNDARY


def can_pause(view: StoreView, plan: Plan) -> bool:
    """Return whether the group has workers and no agent has reported that its workers cannot pause."""
    if view.open_trial() is not None or view.awaited_update() is not None:
        return False  # the snapshot of a pause would replace the one that a rollback needs, or the workers are stopped
    has_workers = bool(plan.parts or view.formed(plan.generation))
    return has_workers and not failure_reason(view, plan)


def failure_reason(view: StoreView, plan: Plan) -> str:
    """Return why some node's workers cannot pause, or an empty string."""
    for report in _pause_reports(view, plan).values():
        if report is not None and report.problem:
            return report.problem
    return ""


def max_step_limit(view: StoreView, plan: Plan) -> int:
    """Return the highest step limit (``Paused.reach``) published in the plan's generation, or 0 if there is none."""
    return max((report.reach for _, report in view.scan(Paused, plan.generation)), default=0)


def unpaused_nodes(view: StoreView, plan: Plan) -> tuple[str, ...]:
    """Return the active nodes whose workers are not all paused at the target yet."""
    step = target_step(view, plan)
    return tuple(
        node_id for node_id, report in _pause_reports(view, plan).items() if report is None or report.step != step
    )


def _pause_reports(view: StoreView, plan: Plan) -> dict[str, Paused | None]:
    """Map each node that must pause to its ``Paused`` report, or to None if the report is missing or withdrawn.

    These are the live, active nodes whose workers have not finished. In quorum mode, only replica groups that are
    training take part.
    """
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
