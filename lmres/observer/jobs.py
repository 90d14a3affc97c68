"""The record that a job keeps of itself, and how the records of several jobs combine into the history of one run.

A *job* is one launch of a run. Its store ends with it, so its generations, and the ids of its incidents, start at 1.
``archive`` stores the records, and ``recorder`` keeps them up to date.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from lmres.observer.history import ChartedIncident, StepHistory, format_lost_steps, join_losses
from lmres.observer.incidents import PENDING, Incident
from lmres.observer.run import TERMINAL_STATES
from lmres.observer.status import RunStatus
from lmres.rendezvous.protocol.levels import RESTORED_LEVELS

FORMAT = 1
MAX_INCIDENTS = 256
"""The number of incidents that a record keeps."""
MAX_ITEMS = 64
"""The number of observations, workers and recovery reports that a record keeps of each incident."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobRecord:
    """What an observer saw of a job when the record was last written.

    Attributes:
        token: The job's ``RunConfig.token``.
        number: The position of the job in the run's history, starting at 1. It is set by the reader.
        removed: The number of older incidents that the record lacks.
    """

    format: int = FORMAT
    run_id: str
    token: str
    endpoint: str
    store_type: str
    status: RunStatus
    incidents: tuple[Incident, ...] = ()
    removed: int = 0
    number: int = 0

    @property
    def recorded_status(self) -> RunStatus:
        """The status to display. Unless the job has ended, its record does not show what it is doing now."""
        status = self.status
        if status.state in TERMINAL_STATES:
            return status
        reason = (
            "this job has recorded no end: it was killed, has lost its store, or is still running. At the time shown,"
            f" it was {status.state.replace('_', ' ')} ({status.reason})"
        )
        return replace(
            status,
            state="unknown",
            reason=reason,
            advice="",
            risks=None,
            health="warning",
            restorable_step=status.durable_step,
        )


def continue_record(previous: JobRecord | None, current: JobRecord) -> JobRecord:
    """Limit the size of a job's new record, and add the incidents that the store has deleted since the previous one."""
    incidents = [_abridged(incident) for incident in current.incidents]
    history = current.status.history
    interruptions = history.interruptions
    total = len(incidents) + current.removed
    if previous is not None and current.removed:
        older = _older_incidents(previous, incidents)
        names = {incident.name for incident in older}
        incidents = [*older, *incidents]
        interruptions = (
            *(each for each in previous.status.history.interruptions if each.name in names),
            *interruptions,
        )

    incidents = incidents[-MAX_INCIDENTS:]
    removed = max(0, total - len(incidents))
    history = replace(history, interruptions=interruptions[-MAX_INCIDENTS:], removed=removed)
    plan = current.status.plan
    if plan is not None:  # A code version has the program's arguments, which may be credentials.
        plan = replace(plan, code=None, trial=None, rejected_code=None, parts=(), generations=())
    status = replace(current.status, plan=plan, history=history)
    return replace(current, status=status, incidents=tuple(incidents), removed=removed)


def _older_incidents(record: JobRecord, stored: Sequence[Incident]) -> list[Incident]:
    """Return the recorded incidents of a job that precede those which its store still has."""
    oldest_id = min((incident.id for incident in stored), default=math.inf)
    return [incident for incident in record.incidents if incident.id < oldest_id and incident.action != PENDING]


def _abridged(incident: Incident) -> Incident:
    """Keep the first cause, the blamed workers, the slowest nodes and the changed slots of a large run's incident."""
    blamed = {observation.rank for observation in incident.evidence if observation.first}
    if len(incident.evidence) > MAX_ITEMS:
        evidence = (each for index, each in enumerate(incident.evidence) if index < MAX_ITEMS or each.first)
        incident = replace(incident, evidence=tuple(evidence))
    if len(incident.workers) > MAX_ITEMS:
        workers = (each for index, each in enumerate(incident.workers) if index < MAX_ITEMS or each.rank in blamed)
        incident = replace(incident, workers=tuple(workers))
    if len(incident.phases) > MAX_ITEMS:
        by_time = sorted(incident.phases, key=lambda node: node.phases.get("total_s") or 0.0)
        incident = replace(incident, phases=tuple(by_time[-MAX_ITEMS:]))
    if len(incident.moves) > MAX_ITEMS:
        incident = replace(incident, moves=tuple(move for move in incident.moves if move.before != move.after))
    return incident


def _steps_lost_after(job: JobRecord, following: RunStatus | None) -> int | None:
    """Return how many recorded steps of a job the following one repeats, or None if that is not known.

    Unless the job has recorded its end, it has made further steps, and the result is a lower bound.
    """
    if following is None or not following.history.points or job.status.step is None:
        return None
    if following.way_back.is_job_start and following.way_back.level not in RESTORED_LEVELS:
        return None  # It has not continued from the step that it had planned.
    _, first_step = following.history.points[0]
    plan = job.status.plan
    last_step = max(job.status.step, plan.steps_made) if plan and plan.action == "stop" else job.status.step
    return max(0, last_step - first_step)


def with_lost_steps(status: RunStatus, jobs: Sequence[JobRecord]) -> RunStatus:
    """Add the lost steps of the previous job to a resume at a job's start. ``jobs``: the earlier ones, oldest first."""
    if not jobs or not status.way_back.is_job_start or (steps := _steps_lost_after(jobs[-1], status)) is None:
        return status
    if jobs[-1].status.state in TERMINAL_STATES:
        return replace(status, way_back=replace(status.way_back, steps_lost=steps))
    return replace(status, way_back=replace(status.way_back, least_steps_lost=steps or None))


def _unrecorded_ends(jobs: Sequence[JobRecord], newest: RunStatus | None) -> dict[int, Incident]:
    """Return an incident for each job that has ended without recording it, by the job's number.

    Args:
        jobs: The jobs that another one has followed, oldest first.
        newest: The status of the job that has followed the last of them, if it is known.
    """
    ends = {}
    for job, following in zip(jobs, [*(job.status for job in jobs[1:]), newest], strict=False):
        if job.status.state in TERMINAL_STATES:
            continue
        cause = "the job has recorded no end: it was killed, or has lost its store"
        if job.status.step is not None:
            cause += f"; last seen at step {job.status.step}"
        ends[job.number] = Incident(
            id=1 + max([job.status.generation, *(incident.id for incident in job.incidents)]),
            action="stop",
            failure_class="unknown",
            cause=cause,
            reason=cause,
            evidence=(),
            workers=(),
            time=job.status.history.time,
            failure_time=job.status.history.time,
            job=job.number,
            is_job_lost=True,
            least_steps_lost=_steps_lost_after(job, following) or None,
        )
    return ends


def earlier_incidents(jobs: Sequence[JobRecord], newest: RunStatus | None) -> list[Incident]:
    """Return the incidents of the jobs before ``newest``, oldest first. The job's number becomes part of each name."""
    ends = _unrecorded_ends(jobs, newest)
    incidents = []
    for job in jobs:
        incidents += [replace(incident, job=job.number) for incident in job.incidents]
        if job.number in ends:
            incidents.append(ends[job.number])
    return incidents


def with_recorded_incidents(
    stored: Sequence[Incident], jobs: Sequence[JobRecord], token: str, status: RunStatus
) -> list[Incident]:
    """Precede the incidents in the store of a job with all older ones that the run has recorded.

    Args:
        stored: The incidents in the job's store.
        jobs: The records of the run's jobs, which may include this one.
        token: The job's ``RunConfig.token``.
        status: The job's status.
    """
    older = [incident for job in jobs if job.token == token for incident in _older_incidents(job, stored)]
    return [*earlier_incidents([job for job in jobs if job.token != token], status), *older, *stored]


def with_earlier_charts(status: RunStatus, jobs: Sequence[JobRecord]) -> RunStatus:
    """Extend the charts of a job's status to the left, with those of the run's earlier jobs, given oldest first."""
    if not jobs:
        return status
    histories = [job.status.history for job in jobs]
    ends = _unrecorded_ends(jobs, status)
    interruptions = []
    for job in jobs:
        charted = job.status.history.interruptions
        interruptions += [replace(each, name=f"{job.number}:{each.name}", is_open=False) for each in charted]
        if (end := ends.get(job.number)) is not None and end.time is not None:
            interruptions.append(_chart_end(end, end.time))
    points = (point for history in (*histories, status.history) for point in history.points)
    history = StepHistory(
        time=status.history.time,
        points=tuple(sorted(points, key=lambda point: point[0])),
        interruptions=(*interruptions, *status.history.interruptions),
        removed=status.history.removed + sum(history.removed for history in histories),
    )
    losses = join_losses([each for each in (*(job.status.losses for job in jobs), status.losses) if each is not None])
    return replace(with_lost_steps(status, jobs), history=history, losses=losses)


def _chart_end(end: Incident, time: float) -> ChartedIncident:
    cost = f"at least {format_lost_steps(end.least_steps_lost)}" if end.least_steps_lost else "lost steps not known"
    return ChartedIncident(
        name=end.name, kind=end.kind, time=time, total_s=0.0, steps_lost=None, is_open=False, replica=None, cost=cost
    )
