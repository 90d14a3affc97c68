"""The steps of a run over time, with what each incident has cost; and its loss over the steps, with what was done.

All of it comes from the store: the trails in the leases, the plans, and the reports of the recoveries. So every viewer
sees the same, however late it starts, and the size does not depend on the age of the run. Times are Unix seconds from
the clocks of the run's hosts.
"""

import statistics
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from lmres.observer.incidents import PENDING, Incident, incidents_of_run, removed_incidents
from lmres.observer.run import RunSnapshot
from lmres.rendezvous.protocol.leases import split_abandoned
from lmres.rendezvous.protocol.levels import steps_made
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Evidence, LossPoint, Point
from lmres.rendezvous.protocol.view import View
from lmres.system.words import counted

MAX_NUMBER = 10**11
"""A larger time or step is damage."""
MAX_LOSS = 1e100


@dataclass(frozen=True, slots=True, kw_only=True)
class ChartedIncident:
    """One incident in the chart. ``name`` and ``kind`` are those of ``lmres incidents``. ``time``: of the failure.

    ``total_s``: until the first new step; for an attempt without one, until the next failure; if it ``is_open``, until
    now. ``replica``: the only one that was interrupted, in ``mode: quorum``. ``cost``: all that in words.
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
    """``time``: what the hosts' clocks show now. ``points``: times and steps from the start of the run until now; the
    steps between two points are not known. ``removed``: how many older incidents the store no longer has."""

    time: float | None = None
    points: tuple[Point, ...] = ()
    interruptions: tuple[ChartedIncident, ...] = ()
    removed: int = 0


@dataclass(frozen=True, slots=True, order=True)
class LossMark:
    """What was done with the steps from ``first`` to ``last``."""

    first: int
    last: int
    action: Literal["repeated", "rolled_back", "left_out", "reported", "stopped"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LossHistory:
    """``points``, ``abandoned``, ``update``: as in ``LossCurve``, from all nodes. ``steps``, ``scale``: the ends of a
    chart's axes. A loss may lie above the scale, because one that has exploded would flatten all others."""

    points: tuple[LossPoint, ...]
    abandoned: tuple[LossPoint, ...]
    update: float | None
    marks: tuple[LossMark, ...]
    steps: tuple[int, int]
    scale: tuple[float, float]


def history_of(snapshot: RunSnapshot, step: int | None) -> StepHistory:
    """Return the history of a run that is at this step. It is empty if the agents are too old to report times."""
    view = snapshot.view
    leases = {node_id: entry.lease for node_id, entry in snapshot.leases.items() if entry.lease is not None}
    clocks = {node_id: lease.clock_s for node_id, lease in leases.items() if _is_sane(lease.clock_s)}
    living = [clock for m in view.live_members() if (clock := clocks.get(m.node_id))]
    now = statistics.median_high(living) if living else max(filter(None, clocks.values()), default=None)
    first = view.get(Plan, 1)
    if now is None or first is None or first.time is None or not _is_sane(first.time):
        return StepHistory(time=now)
    points = [(first.time, first.recovery_step), *(p for lease in leases.values() for p in lease.trail)]
    points = [point for point in points if all(map(_is_sane, point))]
    planned = (plan.time or 0.0 for plan in view.plans_after(0) if _is_sane(plan.time))
    moved = max((*(time for time, _ in points), *planned))
    began: list[tuple[float, Incident]] = []
    for incident in incidents_of_run(view):
        if incident.action == PENDING:  # no plan has the time yet: take the last sign of life
            blamed = clocks.get(incident.evidence[0].node_id or "") if incident.evidence else None
            began.append((min(blamed or now, moved if incident.replica is None else now), incident))
        elif incident.time is not None and (incident.action != "stop" or incident.failure_class != "none"):
            # The time from the failure to the plan includes a wait for a standby, once a node has reported it.
            plan = view.get(Plan, incident.id)
            detect_ms = plan.cause.detect_ms if plan is not None and plan.cause is not None else None
            spans = ((n.phases.get("detect_s") or 0.0) + (n.phases.get("decide_s") or 0.0) for n in incident.phases)
            unplanned_s = max(spans, default=min(max(0, detect_ms or 0), MAX_NUMBER) / 1000)
            began.append((incident.time - unplanned_s, incident))
    began = [(time, incident) for time, incident in began if _is_sane(time)]
    now = max(now, moved, *(time for time, _ in began))
    found = []
    for at, (time, incident) in enumerate(began):
        later = (t for t, other in began[at + 1 :] if other.replica in (incident.replica, None))
        found.append(each := _interruption(incident, time, next(later, None), now))
        if corners := _corners(view, incident, each):  # they are exact, unlike the trail
            points = [*(point for point in points if not time < point[0] <= corners[-1][0]), *corners]
    points = sorted((point for point in points if all(map(_is_sane, point))), key=lambda point: point[0])
    if points:
        now = max(now, points[-1][0])
        points.append((now, step if step is not None and _is_sane(step) else points[-1][1]))
    return StepHistory(time=now, points=tuple(points), interruptions=tuple(found), removed=removed_incidents(view))


def _is_sane(number: float | None) -> bool:
    return number is not None and 0 <= number < MAX_NUMBER


def _interruption(incident: Incident, time: float, next_time: float | None, now: float) -> ChartedIncident:
    """``next_time``: that of the next incident of the same workers."""
    has_stopped = incident.action == "stop"
    lost = incident.steps_lost
    is_open = incident.total_s is None and next_time is None and not has_stopped
    if has_stopped:
        end = incident.time or time
    elif next_time is None:
        end = now
    else:
        end = next_time
    total_s = round(min(max(0.0, end - time if incident.total_s is None else incident.total_s), MAX_NUMBER), 3)
    if total_s < 7200:
        long = f"{total_s / 60:.0f} min"
    else:
        long = f"{total_s / 3600:.1f} h"
    duration = f"{total_s:.1f} s" if total_s < 120 else long
    if incident.replica is None:
        cost = duration
    else:
        cost = f"replica out for {duration}"
    if has_stopped:
        cost = "the run was stopped"
    elif incident.total_s is None:
        cost += " so far" if is_open else ", until the next incident"
    elif lost is not None:
        cost += f", {lost_text(lost)}"
    return ChartedIncident(
        name=incident.name,
        kind=incident.kind,
        time=round(time, 3),
        total_s=total_s,
        steps_lost=lost,
        is_open=is_open,
        replica=incident.replica,
        cost=cost,
    )


def _corners(view: View, incident: Incident, found: ChartedIncident) -> list[Point]:
    """Return the points of a restart of all workers: the step at the failure, then the one where training went on."""
    plan = view.get(Plan, incident.id)
    if plan is None or plan.time is None or plan.parts or plan.action == "stop":
        return []
    made = steps_made([p for p in view.plans_after(0) if p.generation <= plan.generation])
    if found.steps_lost is None:
        resumed = plan.recovery_step
    else:
        resumed = max(0, made - found.steps_lost)
    if plan.steps_made:
        before = [(found.time, plan.steps_made), (plan.time, plan.steps_made)]
    else:
        before = []
    end = max(plan.time, found.time + found.total_s)
    return [*before, (plan.time, resumed), (end, resumed)]


def lost_text(steps: int) -> str:
    return f"{counted(steps, 'step')} lost"


def losses_of(snapshot: RunSnapshot) -> LossHistory | None:
    """Return the losses of the run, or None if no worker has sent a finite one."""
    leases = (entry.lease for entry in snapshot.leases.values() if entry.lease is not None)
    curves = [lease.losses for lease in leases if lease.losses is not None and lease.losses.points]
    told = sorted((p for curve in curves for p in curve.points if _is_sane(p.step)), key=lambda p: p[:2])
    points, abandoned = split_abandoned(told)
    abandoned += [p for curve in curves for p in curve.abandoned if _is_sane(p.step)]
    losses = [p.loss for p in (*points, *abandoned) if p.loss is not None and abs(p.loss) < MAX_LOSS]
    if not points or not losses:
        return None
    marks = sorted({mark for mark in _marks(snapshot.view) if points[0].step <= mark.last < MAX_NUMBER})
    steps = [*(p.step for p in (*points, *abandoned)), *(mark.last for mark in marks)]
    low = min(losses)
    usual = max(losses[0], statistics.median_low(losses))
    return LossHistory(
        points=tuple(points),
        abandoned=tuple(abandoned),
        update=max(curves, key=lambda curve: curve.points[-1][:2]).update,
        marks=tuple(marks),
        steps=(min(steps), max(steps)),
        scale=(low, min(max(losses), usual + max(abs(usual), usual - low))),
    )


def _marks(view: View) -> Iterator[LossMark]:
    for _, e in view.under(Evidence):
        if (trouble := e.cause.trouble) is not None and e.reaction == "report":
            yield LossMark(trouble.step, trouble.step, "reported")
    for plan in view.plans_after(0):
        yield from (LossMark(first, last, "left_out") for first, last in plan.skipped)
        trouble = plan.cause.trouble if plan.cause is not None else None
        first = plan.recovery_step + 1
        if trouble and plan.action == "stop":
            yield LossMark(trouble.step, trouble.step, "stopped")
        elif plan.rollback or (trouble and first <= trouble.step):
            is_repeat = trouble and not any(start <= trouble.step <= end for start, end in plan.skipped)
            yield LossMark(first, max(first, plan.steps_made), "repeated" if is_repeat else "rolled_back")
        elif trouble and not plan.parts:  # no older state was kept. Of replicas, only the last to fail goes back
            yield LossMark(trouble.step, trouble.step, "reported")
