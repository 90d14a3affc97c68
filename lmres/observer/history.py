"""Compute the data for a run's charts: steps over time with the cost of each incident, and loss over steps.

All data comes from the store: the progress samples in the leases, the plans, and the recovery reports. Every viewer
therefore sees the same history no matter when it connects, and the size of the data does not grow with the age of the
run. Timestamps are Unix seconds. They are computed on the run's reference clock, and then converted (``clocks.py``).
"""

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Literal

from lmres.observer.clocks import RunClocks, clock_offset_s
from lmres.observer.incidents import PENDING, Incident, incidents_of_run, removed_incident_count
from lmres.observer.run import RunSnapshot
from lmres.rendezvous.protocol.leases import split_abandoned
from lmres.rendezvous.protocol.levels import steps_before_failure
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Evidence, LossPoint, ProgressPoint
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import format_duration, pluralize

MAX_NUMBER = 10**11
"""Upper bound for timestamps and steps. Larger values indicate a corrupted record."""
MAX_LOSS = 1e100
RECENT_SPANS = 9
MIN_SPANS = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class ChartedIncident:
    """An incident as it appears in the chart of steps over time.

    Attributes:
        name: See ``Incident.name``.
        kind: See ``Incident.kind``.
        time: The time of the failure.
        total_s: The time from the failure to the first new step. If there was no such step, the time until the next
            failure, or until now for an open incident.
        is_open: Whether the recovery is still in progress.
        replica: In quorum mode, the interrupted replica group if there was only one.
        cost: The duration, which includes the repeated steps, and their number, formatted for display.
    """

    name: str
    kind: str
    time: float
    total_s: float
    steps_lost: int | None
    is_open: bool
    replica: int | None
    cost: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StepHistory:
    """The progress of a run over time.

    Attributes:
        time: The current time according to the hosts' clocks.
        points: ``(time, step)`` samples from the start of the run until now. Steps between samples are unknown.
        interruptions: The incidents, oldest first.
        removed: The number of older incidents that were deleted from the store.
    """

    time: float | None = None
    points: tuple[ProgressPoint, ...] = ()
    interruptions: tuple[ChartedIncident, ...] = ()
    removed: int = 0


@dataclass(frozen=True, slots=True, order=True)
class LossMark:
    """An annotation of the loss chart: the action taken for the steps ``first`` through ``last``."""

    first: int
    last: int
    action: Literal["repeated", "rolled_back", "left_out", "reported", "stopped"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LossHistory:
    """The loss curve of a run, merged from the ``LossCurve`` of every node.

    Attributes:
        points: The losses of the steps that were not rolled back.
        abandoned: The losses of steps that were rolled back.
        update: The magnitude of the latest optimizer update.
        marks: The step ranges affected by numerical faults and rollbacks.
        steps: The range of the step axis.
        scale: The range of the loss axis. It may exclude an exploded loss, which would flatten the rest of the curve.
    """

    points: tuple[LossPoint, ...]
    abandoned: tuple[LossPoint, ...]
    update: float | None
    marks: tuple[LossMark, ...]
    steps: tuple[int, int]
    scale: tuple[float, float]


def step_history(snapshot: RunSnapshot, step: int | None, clocks: RunClocks) -> StepHistory:
    """Build the step history of a run whose current step is ``step``.

    The history is empty until the agents have reported plausible timestamps.
    """
    history = _history_on_reference_clock(snapshot, step)
    ahead_s = clocks.reference_ahead_s
    if history.time is None or not ahead_s:
        return history
    return replace(
        history,
        time=history.time - ahead_s,
        points=tuple((time - ahead_s, reached_step) for time, reached_step in history.points),
        interruptions=tuple(replace(incident, time=incident.time - ahead_s) for incident in history.interruptions),
    )


def _history_on_reference_clock(snapshot: RunSnapshot, step: int | None) -> StepHistory:
    view = snapshot.view
    clocks = {}
    samples: list[ProgressPoint] = []
    for node_id, entry in snapshot.leases.items():
        if entry.lease is None:
            continue
        offset_s = clock_offset_s(view.member(node_id))
        samples += [(time - offset_s, reached_step) for time, reached_step in entry.lease.trail]
        if entry.lease.clock_s is not None and _is_plausible(entry.lease.clock_s - offset_s):
            clocks[node_id] = entry.lease.clock_s - offset_s
    live_clocks = list(filter(None, (clocks.get(member.node_id) for member in view.live_members())))
    now: float | None
    if live_clocks:
        now = statistics.median_high(live_clocks)
    else:
        now = max(filter(None, clocks.values()), default=None)

    first_plan = view.get(Plan, 1)
    if now is None or first_plan is None or first_plan.time is None or not _is_plausible(first_plan.time):
        return StepHistory(time=now)

    # Even if a clock has jumped, the start precedes all steps.
    samples = _plausible_points(samples)
    run_start_time = min([first_plan.time, *(time for time, _ in samples)])
    points = _plausible_points([(run_start_time, first_plan.recovery_step), *samples])

    activity_times = [time for time, _ in points]
    activity_times += [plan.time or 0.0 for plan in view.plans_after(0) if _is_plausible(plan.time)]
    last_activity = max(activity_times)

    failures: list[tuple[float, Incident]] = []
    for incident in incidents_of_run(view):
        failure_time = _failure_time(incident, clocks, now, last_activity)
        if failure_time is not None and _is_plausible(failure_time):
            failures.append((failure_time, incident))
    now = max(now, last_activity, *(time for time, _ in failures))

    interruptions = []
    for index, (start_time, incident) in enumerate(failures):
        later_times = (time for time, other in failures[index + 1 :] if other.replica in (incident.replica, None))
        interruption = _chart_incident(incident, start_time, next(later_times, None), now)
        interruptions.append(interruption)

        exact_points = _restart_points(view, incident, interruption)
        if exact_points:  # Replace the approximate samples from the leases for the duration of the restart.
            end_time, _ = exact_points[-1]
            points = [point for point in points if not start_time < point[0] <= end_time]
            points += exact_points

    # Sort by time only, so that points with the same timestamp keep their order.
    points = sorted(_plausible_points(points), key=lambda point: point[0])
    if points:
        latest_time, latest_step = points[-1]
        now = max(now, latest_time)
        if step is not None and _is_plausible(step):
            latest_step = step
        points.append((now, latest_step))

    return StepHistory(
        time=now, points=tuple(points), interruptions=tuple(interruptions), removed=removed_incident_count(view)
    )


def _failure_time(
    incident: Incident, clocks: Mapping[str, float | None], now: float, last_activity: float
) -> float | None:
    """Estimate when the failure behind an incident occurred.

    Args:
        incident: The incident to place on the time axis.
        clocks: The timestamp of each node's last heartbeat, by node id.
        now: The current time according to the hosts' clocks.
        last_activity: The timestamp of the newest progress sample or plan.

    Returns:
        The Unix time, or None if the plan has no timestamp or is a requested stop.
    """
    if incident.action == PENDING:  # No plan provides a timestamp yet, so use the last observed activity.
        last_heartbeat = now
        if incident.evidence:
            blamed_node = incident.evidence[0].node_id or ""
            last_heartbeat = clocks.get(blamed_node) or now
        if incident.replica is None:
            return min(last_heartbeat, last_activity)
        return min(last_heartbeat, now)

    return None if incident.kind == "stop" else incident.failure_time


def _plausible_points(points: list[ProgressPoint]) -> list[ProgressPoint]:
    return [point for point in points if all(map(_is_plausible, point))]


def _is_plausible(number: float | None) -> bool:
    return number is not None and 0 <= number < MAX_NUMBER


def _chart_incident(incident: Incident, time: float, next_time: float | None, now: float) -> ChartedIncident:
    """Compute the duration and cost of an incident for the chart.

    Args:
        incident: The incident to chart.
        time: The time of its failure.
        next_time: The time of the next failure that affected the same workers, if any.
        now: The current time.
    """
    has_stopped = incident.action == "stop"
    steps_lost = incident.steps_lost
    is_open = incident.total_s is None and next_time is None and not has_stopped

    if incident.total_s is not None:
        total_s = incident.total_s
    elif has_stopped:
        total_s = (incident.time or time) - time
    elif next_time is None:
        total_s = now - time
    else:
        total_s = next_time - time
    total_s = round(min(max(0.0, total_s), MAX_NUMBER), 3)

    cost = format_duration(total_s)
    if incident.replica is not None:
        cost = f"replica out for {cost}"
    elif incident.cost_s is not None:
        cost = format_duration(min(max(0.0, incident.cost_s), MAX_NUMBER))
    elif incident.total_s is not None:
        cost = f"over {cost}"
    if has_stopped:
        cost = "the run was stopped"
    elif is_open:
        cost += " so far"
    elif incident.result == "no_progress":
        cost = "failed again before a new step"
    elif incident.total_s is None:
        cost += ", until the next incident"
    elif steps_lost is not None:
        cost += f", {format_lost_steps(steps_lost)}"

    return ChartedIncident(
        name=incident.name,
        kind=incident.kind,
        time=round(time, 3),
        total_s=total_s,
        steps_lost=steps_lost,
        is_open=is_open,
        replica=incident.replica,
        cost=cost,
    )


def _restart_points(view: StoreView, incident: Incident, interruption: ChartedIncident) -> list[ProgressPoint]:
    """Return chart points that show the drop from the step at the failure to the step at which training resumed.

    The result is empty unless the incident restarted all workers.
    """
    plan = view.get(Plan, incident.id)
    if plan is None or plan.time is None or plan.parts or plan.action == "stop":
        return []

    reached_step = steps_before_failure(
        [earlier for earlier in view.plans_after(0) if earlier.generation <= plan.generation]
    )
    if interruption.steps_lost is None:
        resume_step = plan.recovery_step
    else:
        resume_step = max(0, reached_step - interruption.steps_lost)

    if plan.steps_made:
        before_restart = [(interruption.time, plan.steps_made), (plan.time, plan.steps_made)]
    else:
        before_restart = []
    end_time = max(plan.time, interruption.time + interruption.total_s)
    return [*before_restart, (plan.time, resume_step), (end_time, resume_step)]


def recent_step_s(history: StepHistory) -> float | None:
    """Estimate the duration of a step from the newest samples, or return None if there are too few.

    The slowest span between two samples is left out, because it may include a setup or an evaluation.
    """
    samples = history.points[:-1]  # The last point is the present, at which no step has ended.
    spans = [(end_s - start_s, last - first) for (start_s, first), (end_s, last) in pairwise(samples)]
    recent = [(span_s, steps) for span_s, steps in spans if span_s > 0 and steps > 0][-RECENT_SPANS:]
    if len(recent) < MIN_SPANS:
        return None
    recent.remove(max(recent, key=lambda span: span[0] / span[1]))
    return sum(span_s for span_s, _ in recent) / sum(steps for _, steps in recent)


def format_lost_steps(steps: int) -> str:
    return f"{pluralize(steps, 'step')} lost"


def loss_history(snapshot: RunSnapshot) -> LossHistory | None:
    """Build the loss history of a run, or return None if no worker has reported a finite loss."""
    leases = (entry.lease for entry in snapshot.leases.values() if entry.lease is not None)
    curves = [lease.losses for lease in leases if lease.losses is not None and lease.losses.points]
    reported = (point for curve in curves for point in curve.points if _is_plausible(point.step))
    points, abandoned = split_abandoned(sorted(reported, key=_training_order))
    for curve in curves:
        abandoned += [point for point in curve.abandoned if _is_plausible(point.step)]

    if not points:
        return None
    marks = sorted({mark for mark in _loss_marks(snapshot.view) if points[0].step <= mark.last < MAX_NUMBER})
    newest_curve = max(curves, key=lambda curve: _training_order(curve.points[-1]))
    return _with_axes(points, abandoned, marks, newest_curve.update)


def join_losses(histories: Sequence[LossHistory]) -> LossHistory | None:
    """Join the loss curves of consecutive jobs. A job abandons the steps that the next one repeats."""
    points, abandoned = split_abandoned([point for history in histories for point in history.points])
    abandoned += [point for history in histories for point in history.abandoned]
    marks = sorted({mark for history in histories for mark in history.marks})
    return _with_axes(points, abandoned, marks, histories[-1].update) if points else None


def _with_axes(
    points: Sequence[LossPoint], abandoned: Sequence[LossPoint], marks: Sequence[LossMark], update: float | None
) -> LossHistory | None:
    """Add the ranges of the axes to the fields of a ``LossHistory``. Return None if no loss is finite."""
    all_points = (*points, *abandoned)
    losses = [point.loss for point in all_points if point.loss is not None and abs(point.loss) < MAX_LOSS]
    if not losses:
        return None

    steps = [point.step for point in all_points] + [mark.last for mark in marks]
    axis_min = min(losses)
    typical_loss = max(losses[0], statistics.median_low(losses))
    headroom = max(abs(typical_loss), typical_loss - axis_min)
    axis_max = min(max(losses), typical_loss + headroom)
    return LossHistory(
        points=tuple(points),
        abandoned=tuple(abandoned),
        update=update,
        marks=tuple(marks),
        steps=(min(steps), max(steps)),
        scale=(axis_min, axis_max),
    )


def _training_order(point: LossPoint) -> tuple[int, int]:
    return point.generation, point.step


def _loss_marks(view: StoreView) -> Iterator[LossMark]:
    """Yield a mark for each numerical fault, rollback and range of skipped steps. Marks may repeat."""
    for _, evidence in view.scan(Evidence):
        fault = evidence.cause.trouble
        if fault is not None and evidence.reaction == "report":
            yield LossMark(fault.step, fault.step, "reported")

    for plan in view.plans_after(0):
        for start, end in plan.skipped:
            yield LossMark(start, end, "left_out")

        fault = plan.cause.trouble if plan.cause is not None else None
        first_step = plan.recovery_step + 1
        if fault and plan.action == "stop":
            yield LossMark(fault.step, fault.step, "stopped")
        elif plan.rollback or (fault and first_step <= fault.step):
            last_step = max(first_step, plan.steps_made)
            if fault and not any(start <= fault.step <= end for start, end in plan.skipped):
                yield LossMark(first_step, last_step, "repeated")
            else:
                yield LossMark(first_step, last_step, "rolled_back")
        elif fault and not plan.parts:
            # No older state was available to roll back to. Per-replica plans are excluded, because in quorum mode
            # only the last replica to fail rolls back.
            yield LossMark(fault.step, fault.step, "reported")
