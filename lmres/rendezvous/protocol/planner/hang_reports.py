"""Collect reports on what the workers are doing when an agent raises an alarm, to find the rank that blocks the others.

An agent sees only its own workers. If one of them makes no progress, the agent raises an alarm. Every active agent then
reports once what its workers are doing, and ``lmres.scout.hangs.localize`` finds the suspects in these records. An
alarm that ends before the plan is committed is withdrawn and does not count. The same reports are collected when
workers fail as if a peer had gone, because ranks that call different collectives also end like that. So does
a hang if NCCL's watchdog is quicker than the alarm.

Agents have ``INSPECT_MS`` to report. The ranks of an agent that does not report count as unheard.
"""

import signal

from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner.blame import FaultWitness
from lmres.rendezvous.protocol.records import Done, Evidence
from lmres.rendezvous.protocol.view import View
from lmres.scout.evidence import was_closed_by_peer
from lmres.scout.hangs.localize import LEAST_STALL_MS, Localized, localize, localize_timeout
from lmres.scout.hangs.report import HangReport

INSPECT_MS = 2_000
ABORTED = (-signal.SIGABRT, 128 + signal.SIGABRT)
_MAY_COMMUNICATE = ("collective", "backward")


def alarmed(view: View, newest: Plan) -> int | None:
    """Return the revision of the first active alarm in this generation, or None."""
    nodes = (node_id for node_id, report in _of_active(view, newest).items() if report.alarm)
    return min((view.revision_of(HangReport, newest.generation, node_id) for node_id in nodes), default=None)


def reported_workers(view: View, newest: Plan) -> dict[str, HangReport]:
    """Return the reports since the first alarm or failure, by node id. The ranks have moved since older ones."""
    since = wanted_since(view, newest)
    reports = _of_active(view, newest)
    return {n: s for n, s in reports.items() if view.revision_of(HangReport, newest.generation, n) >= since}


def uninspected(view: View, newest: Plan) -> tuple[str, ...]:
    """Return the active nodes that are alive, still train, and have not reported yet."""
    excused = {*reported_workers(view, newest), *view.by_node(Done, newest.generation)}
    live = (n.node_id for n in newest.active if view.is_live(n.node_id, n.incarnation))
    return tuple(node_id for node_id in live if node_id not in excused)


def localized(view: View, newest: Plan) -> Localized:
    """Find the suspects in the reports received so far."""
    reports = reported_workers(view, newest)
    return localize(reports.values(), unheard=_unheard(view, newest, reports), is_replica=view.group is not None)


def timed_out(view: View, newest: Plan) -> Localized | None:
    """Return the hang for which the backend has ended workers, unless a failure explains itself.

    A node without a report may be lost, which its heartbeat will show. So this needs the reports of all.
    """
    failures = view.failures(newest.generation)
    ranks = {e.cause.rank for e in failures if e.weight == "secondary" or e.cause.exit_status in ABORTED}
    if not ranks or any(e.weight == "primary" for e in failures):
        return None
    reports = reported_workers(view, newest)
    if _unheard(view, newest, reports):
        return None
    return localize_timeout(reports.values(), {rank for rank in ranks if rank is not None})


def is_held_up(view: View, newest: Plan) -> bool:
    """Return whether a rank that has not failed, and does not communicate, explains the broken connections of others:
    it has ended, it has closed its connections, or it is stuck where they wait for it."""
    failures = [e.cause for e in view.failures(newest.generation)]
    failed = {cause.rank for cause in failures}
    reports = reported_workers(view, newest)
    others = [w for report in reports.values() for w in report.workers if w.rank not in failed]
    unheard = {rank for ranks in _unheard(view, newest, reports).values() for rank in ranks} - failed
    apart = [w for w in others if w.phase not in _MAY_COMMUNICATE and not w.device]
    were_closed = all(cause.exception and was_closed_by_peer(cause.exception.message) for cause in failures)
    may_have_closed = apart or unheard or any(w.blind for w in others)
    if any(w.phase == "end" or w.state == "Z" for w in others) or (were_closed and may_have_closed):
        return True
    quiet = {w.rank for w in apart if w.quiet_ms >= LEAST_STALL_MS}
    return bool(quiet) and any(each.rank in quiet for each in localized(view, newest).suspects)


def _unheard(view: View, newest: Plan, reports: dict[str, HangReport]) -> dict[str, tuple[int, ...]]:
    """Return the ranks of the nodes that still train and have not reported."""
    config = view.config
    done = view.by_node(Done, newest.generation)
    size = config.local_world_size if config is not None else 1
    # The program of a replica may count the ranks of all replicas, or only its own.
    heard = ((n.slot, w) for n in newest.active if n.node_id in reports for w in reports[n.node_id].workers)
    first = next(
        (w.rank - w.local_rank - slot * size for slot, w in heard if newest.first_slot), newest.first_slot * size
    )
    return {
        n.node_id: tuple(range(first + n.slot * size, first + (n.slot + 1) * size))
        for n in newest.active
        if n.node_id not in reports and n.node_id not in done
    }


def witness(view: View, newest: Plan, found: Localized) -> FaultWitness:
    """Return the verdict in the form of a witness."""
    seen = {w.rank: w for report in reported_workers(view, newest).values() for w in report.workers}
    is_attributed = found.verdict == "attributed"
    nodes = {s.node_id for s in found.suspects}
    if is_attributed and len(found.suspects) == 1:
        alone = found.suspects[0]
    else:
        alone = None
    worker = seen.get(alone.rank) if alone is not None else None
    node_id = nodes.pop() if is_attributed and len(nodes) == 1 else ""
    member = view.member(node_id)
    suspects = [seen[s.rank] for s in found.suspects if s.rank in seen]
    step = max((w.step for w in seen.values()), default=None)
    is_stopped = any(w.state in ("T", "t") for w in suspects)
    lowest = min((w.step for w in suspects), default=step)
    cause = Cause(
        failure_class=found.failure_class,
        node_id=node_id,
        incarnation=next((n.incarnation for n in newest.active if n.node_id == node_id), ""),
        host=member.host if member is not None else "",
        detail=found.detail,
        rank=alone.rank if alone is not None else None,
        local_rank=worker.local_rank if worker is not None else None,
        pid=worker.pid if worker is not None else None,
        step=step,
        least_step=min((w.step for w in seen.values() if w.device and not w.blind), default=None),
        detect_ms=max((w.quiet_ms for w in seen.values()), default=None),
        suspects=found.suspects,
        on_way_back=not is_stopped and lowest is not None and lowest <= newest.recovery_step,
    )
    revision = alarmed(view, newest) or view.revision
    return FaultWitness("primary", revision, cause, attributed=is_attributed, is_network=found.is_network)


def _of_active(view: View, newest: Plan) -> dict[str, HangReport]:
    """Return the reports of active nodes, without nodes whose workers have succeeded."""
    reports = view.by_node(HangReport, newest.generation)
    done = view.by_node(Done, newest.generation)
    return {
        n.node_id: reports[n.node_id]
        for n in newest.active
        if n.node_id in reports and reports[n.node_id].incarnation == n.incarnation and n.node_id not in done
    }


def wanted_since(view: View, newest: Plan) -> int:
    """Return the revision of the first active alarm, else of the first failure, else 0."""
    failures = (stored.created for stored, e in view.under(Evidence, newest.generation) if e.reaction == "recover")
    return alarmed(view, newest) or min(failures, default=0)
