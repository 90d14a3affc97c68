"""Combine the agents' hang reports to find the rank that blocks the others.

An agent sees only its local workers, and raises an alarm if one of them makes no progress. Every active agent then
reports once what its workers are doing, and ``lmres.scout.hangs.localize`` finds the suspects in these reports. An
alarm that clears before the plan is committed is withdrawn and ignored.

Reports are also collected when workers fail as if they had lost a peer. Mismatched collectives cause such failures, and
so does a hang if NCCL's watchdog fires before the alarm.

Agents have ``HANG_REPORT_TIMEOUT_MS`` to report. After that, the diagnosis treats their ranks as unreported.
"""

import signal
from dataclasses import replace

from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner.blame import ObservedFault
from lmres.rendezvous.protocol.records import Done, Evidence
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.evidence import was_closed_by_peer
from lmres.scout.hangs.batches import describe_different_batches
from lmres.scout.hangs.localize import MIN_STALL_MS, HangDiagnosis, localize, localize_timeout
from lmres.scout.hangs.report import HangReport
from lmres.scout.hangs.wait_graph import MAX_LISTED_RANKS

HANG_REPORT_TIMEOUT_MS = 2_000
ABORT_STATUSES = (-signal.SIGABRT, 128 + signal.SIGABRT)
_COMMUNICATION_PHASES = ("collective", "backward")


def first_alarm_revision(view: StoreView, newest: Plan) -> int | None:
    """Return the revision of the first active alarm in this generation, or None."""
    nodes = (node_id for node_id, report in _active_reports(view, newest).items() if report.alarm)
    return min((view.revision_of(HangReport, newest.generation, node_id) for node_id in nodes), default=None)


def is_report_only(view: StoreView, newest: Plan) -> bool:
    """Return whether there is an alarm on which the policy forbids acting. The trial of an update still fails."""
    reports = _active_reports(view, newest).values()
    return any(report.alarm and report.is_report_only for report in reports) and view.open_trial() is None


def current_reports(view: StoreView, newest: Plan) -> dict[str, HangReport]:
    """Return the hang reports written since the first alarm or failure, by node id. Older reports are stale."""
    min_revision = min_report_revision(view, newest)
    reports = _active_reports(view, newest)
    return {
        node_id: report
        for node_id, report in reports.items()
        if view.revision_of(HangReport, newest.generation, node_id) >= min_revision
    }


def nodes_without_report(view: StoreView, newest: Plan) -> tuple[str, ...]:
    """Return the live active nodes that are still training and have no current hang report."""
    accounted_for = {*current_reports(view, newest), *view.by_node(Done, newest.generation)}
    live = (n.node_id for n in newest.active if view.is_live(n.node_id, n.incarnation))
    return tuple(node_id for node_id in live if node_id not in accounted_for)


def diagnose(view: StoreView, newest: Plan) -> HangDiagnosis:
    """Find the ranks that are suspected of causing a hang, from the reports received so far."""
    reports = current_reports(view, newest)
    diagnosis = localize(
        reports.values(), unreported=_unreported_ranks(view, newest, reports), is_replica=view.group is not None
    )
    return replace(diagnosis, detail=diagnosis.detail + describe_different_batches(reports.values()))


def diagnose_timeout(view: StoreView, newest: Plan) -> HangDiagnosis | None:
    """Diagnose a hang that made the communication backend abort workers.

    Returns None if primary evidence already explains the failure, or if a report is missing. A node without a report
    may be lost, which its heartbeat will show.
    """
    failures = view.failures(newest.generation)
    ranks = {e.cause.rank for e in failures if e.weight == "secondary" or e.cause.exit_status in ABORT_STATUSES}
    if not ranks or any(e.weight == "primary" for e in failures):
        return None
    reports = current_reports(view, newest)
    if _unreported_ranks(view, newest, reports):
        return None
    diagnosis = localize_timeout(reports.values(), {rank for rank in ranks if rank is not None})
    return diagnosis and replace(diagnosis, detail=diagnosis.detail + describe_different_batches(reports.values()))


def is_caused_by_peer(view: StoreView, newest: Plan) -> bool:
    """Return whether another rank, rather than the network, explains the failed workers' broken connections.

    Such a rank has reported no failure and is not communicating: it has exited, has closed its connections, or is
    stalled while the other ranks wait for it.
    """
    failures = [e.cause for e in view.failures(newest.generation)]
    failed_ranks = {cause.rank for cause in failures}
    reports = current_reports(view, newest)
    survivors = [w for report in reports.values() for w in report.workers if w.rank not in failed_ranks]
    unreported_ranks = {
        rank for ranks in _unreported_ranks(view, newest, reports).values() for rank in ranks
    } - failed_ranks
    not_communicating = [w for w in survivors if w.phase not in _COMMUNICATION_PHASES and not w.device]

    were_closed = all(cause.exception and was_closed_by_peer(cause.exception.message) for cause in failures)
    may_have_closed = not_communicating or unreported_ranks or any(w.blind for w in survivors)
    if any(w.phase == "end" or w.state == "Z" for w in survivors) or (were_closed and may_have_closed):
        return True

    stalled_ranks = {w.rank for w in not_communicating if w.quiet_ms >= MIN_STALL_MS}
    if not stalled_ranks:
        return False
    return any(suspect.rank in stalled_ranks for suspect in diagnose(view, newest).suspects)


def _unreported_ranks(view: StoreView, newest: Plan, reports: dict[str, HangReport]) -> dict[str, tuple[int, ...]]:
    """Return the ranks of each node that is still training and has no report, by node id."""
    config = view.config
    done = view.by_node(Done, newest.generation)
    local_world_size = config.local_world_size if config is not None else 1

    # In quorum mode, the program may number its ranks across all replica groups, or only within its own group.
    first_rank = newest.first_slot * local_world_size
    if newest.first_slot:
        for node in newest.active:
            report = reports.get(node.node_id)
            if report is not None and report.workers:
                worker = report.workers[0]
                first_rank = worker.rank - worker.local_rank - node.slot * local_world_size
                break

    return {
        n.node_id: tuple(range(first_rank + n.slot * local_world_size, first_rank + (n.slot + 1) * local_world_size))
        for n in newest.active
        if n.node_id not in reports and n.node_id not in done
    }


def to_fault(view: StoreView, newest: Plan, diagnosis: HangDiagnosis) -> ObservedFault:
    """Convert a hang diagnosis into a primary fault, which names a node and a rank if they are unambiguous."""
    workers = {w.rank: w for report in current_reports(view, newest).values() for w in report.workers}
    is_attributed = diagnosis.verdict == "attributed"
    nodes = {s.node_id for s in diagnosis.suspects}
    node_id = ""
    if is_attributed and len(nodes) == 1:
        node_id = nodes.pop()
    member = view.member(node_id)

    rank = None
    local_rank = None
    pid = None
    if is_attributed and len(diagnosis.suspects) == 1:
        rank = diagnosis.suspects[0].rank
        if rank in workers:
            local_rank = workers[rank].local_rank
            pid = workers[rank].pid

    suspects = [workers[s.rank] for s in diagnosis.suspects if s.rank in workers]
    step = max((w.step for w in workers.values()), default=None)
    is_stopped = any(w.state in ("T", "t") for w in suspects)
    lowest_step = min((w.step for w in suspects), default=step)
    timed_out = [w for w in workers.values() if 0 < w.timeout_ms <= w.quiet_ms]
    cause = Cause(
        failure_class=diagnosis.failure_class,
        node_id=node_id,
        incarnation=next((n.incarnation for n in newest.active if n.node_id == node_id), ""),
        host=member.host if member is not None else "",
        detail=diagnosis.detail,
        rank=rank,
        local_rank=local_rank,
        pid=pid,
        step=step,
        least_step=min((w.step for w in workers.values() if w.device and not w.blind), default=None),
        detect_ms=max((w.quiet_ms for w in workers.values()), default=None),
        suspects=diagnosis.suspects,
        on_way_back=not is_stopped and lowest_step is not None and lowest_step <= newest.recovery_step,
        is_early=diagnosis.is_early or None,
        places=tuple(sorted({w.place for w in timed_out if w.place}))[:MAX_LISTED_RANKS],
    )
    revision = first_alarm_revision(view, newest) or view.revision
    return ObservedFault("primary", revision, cause, attributed=is_attributed, is_network=diagnosis.is_network)


def _active_reports(view: StoreView, newest: Plan) -> dict[str, HangReport]:
    """Return the reports of active nodes, without nodes whose workers have succeeded."""
    reports = view.by_node(HangReport, newest.generation)
    done = view.by_node(Done, newest.generation)
    return {
        n.node_id: reports[n.node_id]
        for n in newest.active
        if n.node_id in reports and reports[n.node_id].incarnation == n.incarnation and n.node_id not in done
    }


def min_report_revision(view: StoreView, newest: Plan) -> int:
    """Return the store revision from which hang reports count as current.

    This is the revision of the first active alarm, otherwise that of the first failure, otherwise 0.
    """
    if alarm_revision := first_alarm_revision(view, newest):
        return alarm_revision
    revisions = (
        stored.create_revision for stored, e in view.scan(Evidence, newest.generation) if e.reaction == "recover"
    )
    return min(revisions, default=0)
