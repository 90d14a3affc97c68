"""Localize a hang: identify the ranks that block the group, from the agents' reports on their workers.

All agents report at about the same time, and no report is trusted more than another. A verdict is therefore
*attributed* only if a direct observation or a strict majority identifies the suspects. Otherwise it is *inconclusive*,
and its suspects are merely the ranks involved. A stall that does not count as a hang yet is *tolerated*. The first
matching rule decides:

(a) **Stopped.** The process is in state T or t, or was in state D for the whole time without progress. It is a suspect
    if it lags behind its group, if its progress is unknown, or if no other rank can be blamed.
(b) **Desync.** The collectives of a process group are aligned by sequence number. At the first number where the
    operation or shape differs, the ranks that deviate from a strict majority are suspects. Without a majority (always
    the case with two ranks), all ranks are. If a deviating rank's later operations are one ahead of the majority's, it
    skipped an operation. If they are one behind, it issued an extra operation. Shapes are ignored where they may
    legitimately differ (gather, all-to-all). Sends and receives differ between ranks by design, so they have no number.
(c) **Wait-for.** A rank that has entered fewer collectives of a group blocks the members that wait in that group. If
    the rank itself waits in another group, it only propagates the delay. The remaining lagging ranks are the *roots*,
    and their activity is the cause. If all lagging ranks wait for each other, there is a cycle. The wait is tolerated
    while the roots are within their own timeouts, because rank 0 may be evaluating or writing a large checkpoint. With
    a user-defined timeout, this tolerance ends after ``MAX_WAIT_FACTOR`` times the timeout, and a root is then at fault
    even if it makes progress. With ``auto``, it lasts while the root makes progress, although the program's collective
    timeout still applies. While a GPU has unfinished collectives, the collectives that it has started count instead of
    those that its host has entered (``devices.py``). If they reveal no root, there may be a cycle too.
(d) **Uneven steps.** All ranks entered the same collectives, but entered one of them at different optimizer steps. The
    deviating ranks are suspects, but the verdict is inconclusive, because uneven inputs and local steps look the same.
    Only ranks that agreed at the previous collective are compared, because some ranks may have no optimizer.
(e) **Stuck collective.** All members of a group entered the same collective and wait in it. The network or the backend
    is the likely cause, and there is no suspect. If a member is not inside the collective, rule (f) applies.
(f) **No evidence from collectives.** A timed-out minority is at fault if the other ranks make progress, as is the only
    rank of a run. A rank in one of ``_MAY_WAIT_PHASES`` may be polling a store or a file, which is an unobservable
    wait. Such a rank is at fault only if other members of its groups wait too, and is tolerated as in (c) while other
    ranks make progress. If all ranks time out in the same phase, that phase is reported without a suspect.

Sends and receives have no sequence numbers, so rules (c) to (f) may remain inconclusive in a pipeline. If all ranks
that are not waiting have timed out and share a node, they are then at fault, because no other rank can end the wait.

In ``mode: quorum``, each replica is analyzed separately. A wait in a cross-replica group has no sequence number and
counts as progress, so only a replica that blocks the quorum raises an alarm. An extra rule precedes (d): the replica's
stalled ranks are at fault if they are not waiting while all its other ranks are.

The reports are never exactly simultaneous. If a long wait ends between two reports, one report shows a rank still
waiting, while the next shows that the awaited rank has arrived. Waits in collectives are therefore tolerated if another
member has only just arrived. If the wait does not end, that member soon times out too and raises its own alarm.

Unless a process is stopped, any hang is tolerated in two cases. First, a rank makes progress while resuming from a
restored step, however long that takes. Second, with ``auto``, a stalled rank shows activity (``activity.py``), because
other ranks may be waiting for it in an unrecorded way. The second case does not cover a GPU stuck in its own kernels.

An *early* alarm comes from a standstill (``standstill.py``), before the ordinary timeout. It is tolerated unless the
whole group stands still because of these ranks: no other rank is advancing, and they do not just wait for the network.

The ranks of a node that sent no report are suspects only if there are no other suspects. If a worker's progress page is
unreadable, only its process state is used. Sources: PyTorch's Flight Recorder (wait-for analysis over sequence
numbers), and symmetric agreement among peers as in arXiv 2608.11034.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from lmres.scout.hangs.devices import DeviceGraph, device_state, with_blocked_hosts
from lmres.scout.hangs.recorded import complete_reports
from lmres.scout.hangs.report import EMPTY_PAGE_REASON, CollectiveRecord, HangReport
from lmres.scout.hangs.timeout import LONG_TIMEOUT_MIN_MS
from lmres.scout.hangs.wait_graph import (
    MAX_LISTED_RANKS,
    PHASE_TEXTS,
    PROCESS_STATE_TEXTS,
    GroupProgress,
    ObservedRank,
    WaitGraph,
    activity_text,
    missing_operation_text,
    no_progress_text,
    operation_text,
    program_line,
    rank_names,
    rank_ranges,
    short_op_name,
    silent_nodes_text,
    state_text,
    waiting_ranks_text,
)
from lmres.system.formatting import format_duration, pluralize

MAX_WAIT_FACTOR = 4
_MAY_WAIT_PHASES = frozenset({"start", "user", "collective", "end"})
_RECENT_EVENT_MS = 5_000
"""A rank whose last progress event is more recent than this is not considered to be waiting."""
MIN_STALL_MS = 2_000
"""If a worker aborts while its GPU has been stalled for this long, the abort is attributed to the backend's timeout."""
LONG_STALL_MS = 60_000
"""A GPU stall of this length indicates a backend timeout even if the stall ended just before the abort."""
MAX_DETAIL_CHARS = 1200
_VARIABLE_SHAPE_OPS = frozenset({"gather", "scatter", "alltoall", "alltoall_base", "allgather", "reduce_scatter"})
"""Operations on lists of tensors, whose sizes may differ; not the single-tensor variants (``_allgather_base``)."""
_NO_SUSPECT = "the network or the backend is the likely cause"
_Verdict = Literal["attributed", "inconclusive"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Suspect:
    """A rank that is implicated in a hang, and the node that runs it."""

    node_id: str
    rank: int


@dataclass(frozen=True, slots=True, kw_only=True)
class HangDiagnosis:
    """The result of localizing a hang.

    Attributes:
        suspects: The ranks at fault if the verdict is attributed. Otherwise, the ranks involved, if any.
        detail: A description for the user, in one or two sentences.
        tolerated: Whether the stall is not a hang yet, for example because the blocking ranks have not timed out.
        is_network: Whether all ranks wait in the same collectives, which points to the network or the backend.
        is_early: Whether only the timeouts of an early restart have expired.
    """

    failure_class: Literal["hang", "collective_desync"] = "hang"
    verdict: _Verdict
    suspects: tuple[Suspect, ...]
    detail: str
    tolerated: bool = False
    is_network: bool = False
    is_early: bool = False


def localize(
    hang_reports: Iterable[HangReport],
    *,
    unreported: Mapping[str, Sequence[int]] | None = None,
    is_replica: bool = False,
) -> HangDiagnosis:
    """Identify the ranks that cause a hang, by applying the rules in the module docstring.

    If no report is an alarm, only a ``collective_desync`` diagnosis is meaningful.

    Args:
        hang_reports: The newest report of each active node, in any order.
        unreported: The ranks of each node that sent no report, by node id.
        is_replica: Whether the reports cover a single replica group in quorum mode.
    """
    graph = WaitGraph(with_blocked_hosts(complete_reports(hang_reports)), unreported or {}, is_replica=is_replica)
    diagnosis = _apply_rules(graph)
    timed_out = [rank for rank in graph.ranks.values() if rank.has_timed_out]
    if not timed_out or not all(rank.observation.is_early for rank in timed_out):
        return diagnosis
    return replace(
        diagnosis, is_early=True, tolerated=diagnosis.tolerated or _is_too_early(graph, diagnosis, timed_out)
    )


def _apply_rules(graph: WaitGraph) -> HangDiagnosis:
    direct_diagnosis = _diagnose_single_rank(graph) or _find_stopped_ranks(graph, direct=True) or _find_desync(graph)
    if direct_diagnosis is not None:
        return _tolerate_if_working(graph, direct_diagnosis)

    # While all devices are idle, every rank has started the collectives that it has entered.
    if any(device_state(rank) != "idle" for rank in graph.ranks.values()):
        return _tolerate_if_working(graph, _diagnose_from_devices(graph))

    diagnosis = (
        _find_blocking_ranks(graph)
        or _find_stopped_ranks(graph, direct=False)
        or _find_waiting_roots(graph)
        or _find_replica_blockers(graph)
        or _find_uneven_steps(graph)
        or _find_silent_nodes(graph)
        or _find_stuck_collective(graph)
        or _diagnose_timed_out_ranks(graph)
    )
    if diagnosis.verdict == "inconclusive" and diagnosis.failure_class == "hang":
        diagnosis = _find_awaited_ranks(graph) or diagnosis
    if _wait_may_be_over(graph, diagnosis):
        return replace(diagnosis, tolerated=True)
    return _tolerate_if_working(graph, diagnosis)


def localize_timeout(hang_reports: Iterable[HangReport], aborted: Collection[int]) -> HangDiagnosis | None:
    """Identify the ranks that caused a collective timeout, after the backend has aborted some workers.

    The program's timeout has already expired, so the stall is never tolerated. A blocking rank is at fault if it made
    no progress for half of the wait.

    Args:
        hang_reports: The newest report of each active node.
        aborted: The aborted ranks. These are usually healthy ranks that were waiting.

    Returns:
        The diagnosis, or None if the GPUs of the aborted ranks show no sign of a timeout.
    """
    reports = complete_reports(hang_reports)
    aborted_devices = {}
    for report in reports:
        for worker in report.workers:
            if worker.rank in aborted and worker.device is not None:
                aborted_devices[worker.rank] = worker.device
    if not aborted_devices:
        return None
    stall_ms, rank = max((device.stall_ms, rank) for rank, device in aborted_devices.items())
    if stall_ms < MIN_STALL_MS:
        return None

    graph = WaitGraph((_with_timeout(report, stall_ms // 2) for report in reports), {})
    diagnosis = _find_stopped_ranks(graph, direct=True) or _diagnose_from_devices(graph)
    is_still_stalled = any(device.quiet_ms >= MIN_STALL_MS for device in aborted_devices.values())
    if diagnosis.verdict != "attributed" and stall_ms < LONG_STALL_MS and not is_still_stalled:
        return None

    stall = format_duration(stall_ms / 1000)
    abort_text = f"{graph.ranks[rank].label} was aborted after its GPU made no progress for {stall}"
    return replace(diagnosis, tolerated=False, detail=_truncate(f"{diagnosis.detail}; {abort_text}"))


def _with_timeout(report: HangReport, timeout_ms: int) -> HangReport:
    workers = tuple(replace(worker, timeout_ms=timeout_ms) for worker in report.workers)
    return replace(report, auto=True, workers=workers)


# -- tolerating a stall, regardless of the rule -----------------------------------------------------------------------


def _is_too_early(graph: WaitGraph, diagnosis: HangDiagnosis, timed_out: Sequence[ObservedRank]) -> bool:
    """Return whether the ranks that are at a standstill could be waiting for another rank or for the network."""
    if any(rank.is_stopped for rank in timed_out):
        return False
    if diagnosis.is_network or graph.silent_nodes:
        return True
    if any(rank.observation.quiet_ms < MIN_STALL_MS and not rank.is_in_collective for rank in graph.ranks.values()):
        return True
    return all(rank.observation.standstill != "deadlock" and _is_waiting(graph, rank) for rank in timed_out)


def _wait_may_be_over(graph: WaitGraph, diagnosis: HangDiagnosis) -> bool:
    """Return whether the diagnosis relies on waiting ranks that may have been unblocked since their report."""
    suspects = {suspect.rank for suspect in diagnosis.suspects}
    if any(rank.is_stopped for rank in graph.ranks.values() if rank.number in suspects):
        return False

    timed_out = [rank for rank in graph.ranks.values() if rank.has_timed_out]
    timed_out = [rank for rank in timed_out if rank.number in suspects] or timed_out
    if not timed_out or not all(_is_waiting(graph, rank) for rank in timed_out):
        return False

    timeout_ms = min(rank.timeout_ms for rank in timed_out)
    active = {
        rank.number
        for rank in graph.ranks.values()
        if rank.makes_progress and 2 * rank.observation.quiet_ms < timeout_ms
    }
    waiting = {rank.number for rank in timed_out}
    return any(_group_has_advanced(group, active, waiting) for group in graph.groups)


def _group_has_advanced(group: GroupProgress, active: set[int], waiting: set[int]) -> bool:
    """Return whether an ``active`` rank of the group is in a collective, or has passed that of a ``waiting`` rank."""
    active_members = [member for member in group.observations if member in active]
    waiting_members = [member for member in group.entered if member in waiting]
    if not active_members or not waiting_members:
        return False
    if any(map(group.is_waiting, active_members)):
        return True

    max_entered = max(group.observations[member].entered for member in active_members)
    max_step = max(group.ranks[member].observation.step for member in active_members)
    for member in waiting_members:
        entered = group.entered[member]
        # ``left`` cannot decide this, because gradient reductions are not counted as completed when they end.
        may_have_passed = group.is_waiting(member) or max_step > group.ranks[member].observation.step
        if max_entered > entered or (max_entered == entered and may_have_passed):
            return True
    return False


def _progressed_recently(rank: ObservedRank) -> bool:
    return 2 * rank.observation.quiet_ms < rank.timeout_ms


def _is_waiting(graph: WaitGraph, rank: ObservedRank) -> bool:
    return rank.is_in_collective or any(group.is_waiting(rank.number) for group in graph.groups_by_rank[rank.number])


def _tolerate_if_working(graph: WaitGraph, diagnosis: HangDiagnosis) -> HangDiagnosis:
    """Mark a hang as tolerated if a rank is still resuming or shows activity, unless a process is stopped."""
    ranks = graph.ranks.values()
    if not ranks or diagnosis.failure_class != "hang" or any(rank.is_stopped for rank in ranks):
        return diagnosis
    longest_ms = max(rank.observation.quiet_ms for rank in ranks)

    def is_advancing(rank: ObservedRank) -> bool:
        if rank.observation.blind:  # the worker is still starting, or fetching its state
            is_loading = rank.observation.blind == EMPTY_PAGE_REASON and rank.observation.quiet_ms < LONG_STALL_MS
            return rank.observation.state != "Z" and (is_loading or longest_ms < LONG_TIMEOUT_MIN_MS)
        if graph.is_replica and rank.is_in_collective:
            return False
        may_wait = rank.phase in ("collective", "backward")
        return rank.makes_progress and (not may_wait or rank.observation.quiet_ms < _RECENT_EVENT_MS)

    # Advancing a data stream to its saved position can take arbitrarily long, as can the first batch of an epoch.
    is_resuming = any(rank.observation.on_way_back and is_advancing(rank) for rank in ranks)
    is_any_working = any(
        rank.has_auto_timeout and rank.observation.activity and device_state(rank) != "waits" for rank in ranks
    )
    is_device_stuck = any(rank.has_timed_out and device_state(rank) == "works" for rank in ranks)
    return replace(diagnosis, tolerated=diagnosis.tolerated or is_resuming or (is_any_working and not is_device_stuck))


# -- (a) stopped ------------------------------------------------------------------------------------------------------


def _find_stopped_ranks(graph: WaitGraph, *, direct: bool) -> HangDiagnosis | None:
    """Attribute the hang to stopped processes. If ``direct``, consider only lagging or unobserved ranks."""
    stopped = [rank for rank in graph.ranks.values() if rank.is_stopped]
    if direct:
        observed = {member for group in graph.groups for member in group.entered}
        stopped = [rank for rank in stopped if graph.is_behind(rank.number) or rank.number not in observed]
    if not stopped:
        return None
    clauses = [f"{state_text(rank)}: {missing_operation_text(graph, rank)}" for rank in stopped[:MAX_LISTED_RANKS]]
    return _make_diagnosis("attributed", stopped, "; ".join(clauses))


# -- (b) desync -------------------------------------------------------------------------------------------------------


def _find_desync(graph: WaitGraph) -> HangDiagnosis | None:
    """Diagnose the first collective whose operation or shape differs between the members of a group, if any."""
    for group in graph.groups:
        for number, records in _ops_by_number(group):
            if len({_op_signature(record) for record in records.values()}) > 1:
                return _diagnose_desync(graph, group, number, records, compare_steps=False)
    return None


def _find_uneven_steps(graph: WaitGraph) -> HangDiagnosis | None:
    """Find ranks that entered a collective at different optimizer steps after agreeing at the previous collective.

    This is rule (d). Uneven steps alone are not a fault, so the rule applies only after an alarm.
    """
    if not graph.alarm:
        return None

    for group in graph.groups:
        previous_records: dict[int, CollectiveRecord] = {}
        for number, records in _ops_by_number(group):
            by_previous_step: dict[int, dict[int, CollectiveRecord]] = {}
            for rank, record in records.items():
                previous = previous_records.get(rank)
                if previous is not None and previous.number == number - 1 and group.ranks[rank].observation.step > 0:
                    by_previous_step.setdefault(previous.step, {})[rank] = record

            for peer_records in by_previous_step.values():
                if len({record.step for record in peer_records.values()}) > 1:
                    progressing = [rank for rank in graph.ranks.values() if rank.makes_progress]
                    desync = _diagnose_desync(graph, group, number, peer_records, compare_steps=True)
                    return replace(desync, verdict="inconclusive", tolerated=_may_keep_waiting(graph, progressing))
            previous_records = records
    return None


def _ops_by_number(group: GroupProgress) -> list[tuple[int, dict[int, CollectiveRecord]]]:
    """Return the group's recent collectives as sorted (sequence number, record by rank) pairs."""
    records: dict[int, dict[int, CollectiveRecord]] = {}
    for rank in sorted(group.observations):
        for record in group.observations[rank].recent:
            if record.number > 0:
                records.setdefault(record.number, {})[rank] = record
    return sorted(records.items())


def _op_signature(record: CollectiveRecord) -> tuple[str, str]:
    """Return the operation name and shape that must match across ranks. The shape is empty where it may differ."""
    op = short_op_name(record.op)
    if op in _VARIABLE_SHAPE_OPS:
        return op, ""
    return op, record.shape


def _diagnose_desync(
    graph: WaitGraph, group: GroupProgress, number: int, records: Mapping[int, CollectiveRecord], *, compare_steps: bool
) -> HangDiagnosis:
    """Build the diagnosis for a mismatched collective, blaming the ranks that deviate from a strict majority.

    Args:
        graph: All observed ranks.
        group: The process group with the mismatch.
        number: The sequence number of the mismatched collective.
        records: Each rank's record of that collective.
        compare_steps: Whether to compare optimizer steps instead of operations and shapes.
    """
    signatures: dict[int, object] = {
        rank: record.step if compare_steps else _op_signature(record) for rank, record in records.items()
    }
    majority, count = Counter(signatures.values()).most_common(1)[0]
    has_majority = count * 2 > group.size
    deviating = sorted(rank for rank, signature in signatures.items() if signature != majority or not has_majority)

    clauses = []
    for signature in sorted({repr(signatures[rank]) for rank in deviating}):
        ranks = [rank for rank in deviating if repr(signatures[rank]) == signature]
        clauses.append(f"{rank_names(graph, ranks)} entered {operation_text(records[ranks[0]])}")

    verdict: _Verdict
    if has_majority:
        verdict = "attributed"
        agreeing = [rank for rank in sorted(signatures) if signatures[rank] == majority]
        reference_rank = agreeing[0]
        clauses.append(f"ranks {rank_ranges(agreeing)} entered {operation_text(records[reference_rank])}")
        hints = (_describe_offset(group, rank, reference_rank, number) for rank in deviating)
        hint = next(filter(None, hints), "")
    else:
        verdict = "inconclusive"
        hint = "; there is no majority"

    detail = f"operation number {number} of {group.title} differs: {', '.join(clauses)}{hint}{silent_nodes_text(graph)}"
    diagnosis = _make_diagnosis(verdict, [graph.ranks[rank] for rank in deviating], detail)
    return replace(diagnosis, failure_class="collective_desync")


def _describe_offset(group: GroupProgress, deviating_rank: int, reference_rank: int, number: int) -> str:
    """Return a hint that a rank skipped a collective or issued an extra one, or an empty string if neither fits.

    If the majority still waits in the mismatched collective, its next operation is unknown. The operation that followed
    the previous occurrence of that collective is used instead.

    Args:
        group: The process group with the mismatch.
        deviating_rank: A rank that deviates from the majority.
        reference_rank: A rank of the majority.
        number: The sequence number of the first mismatch.
    """
    actual = {
        record.number: _op_signature(record)
        for record in group.observations[deviating_rank].recent
        if record.number >= number
    }
    reference_records = {
        record.number: record for record in group.observations[reference_rank].recent if record.number > 0
    }
    expected = {seq: _op_signature(record) for seq, record in reference_records.items()}
    if number not in expected or number not in actual:
        return ""

    operation = operation_text(reference_records[number])
    skipped_hint = f"; it seems that rank {deviating_rank} skipped {operation}"
    matches_next = [kind == expected[seq + 1] for seq, kind in actual.items() if seq + 1 in expected]
    if not matches_next:
        earlier_calls = [
            seq
            for seq, kind in expected.items()
            if seq + 1 < number and kind == expected[number] and seq + 1 in expected
        ]
        if earlier_calls and expected[max(earlier_calls) + 1] == actual[number]:
            return skipped_hint
        return ""
    if all(matches_next):
        return skipped_hint

    matches_previous = [
        kind == expected[seq - 1] for seq, kind in actual.items() if seq > number and seq - 1 in expected
    ]
    if matches_previous and all(matches_previous):
        return f"; it seems that rank {deviating_rank} made one extra operation before {operation}"
    return ""


# -- (c) wait-for -----------------------------------------------------------------------------------------------------


def _find_blocking_ranks(graph: WaitGraph) -> HangDiagnosis | None:
    """Blame the roots of the wait-for graph: lagging ranks that do not wait for another rank themselves."""

    def waits_elsewhere(rank: ObservedRank) -> bool:
        if not rank.is_in_collective:
            return False
        groups = graph.groups_by_rank[rank.number]
        return any(group.is_waiting(rank.number) and not group.is_behind(rank.number) for group in groups)

    roots = [rank for rank in graph.lagging_ranks if not graph.waits_for[rank.number] and not waits_elsewhere(rank)]
    roots = [rank for rank in roots if not rank.is_in_collective] or roots
    if not roots:
        return None

    suspects = [rank for rank in roots if rank.has_timed_out] or roots
    clauses = [f"{activity_text(rank)}: {missing_operation_text(graph, rank)}" for rank in suspects[:MAX_LISTED_RANKS]]
    verdict: _Verdict = "attributed"
    if suspects[0].is_in_collective:
        clauses.append("it is not known which operation it waits for")
        verdict = "inconclusive"
    elif all(rank.makes_progress and rank.has_auto_timeout for rank in suspects):
        verdict = "inconclusive"

    tolerated = _may_keep_waiting(graph, roots)
    if not tolerated and not any(graph.waits_for.values()):
        # If no rank waits and another rank has just made progress, the roots' reports may simply be older.
        tolerated = any(rank not in roots and _progressed_recently(rank) for rank in graph.ranks.values())

    return _make_diagnosis(verdict, suspects, "; ".join(clauses) + silent_nodes_text(graph), tolerated=tolerated)


def _may_keep_waiting(graph: WaitGraph, roots: Sequence[ObservedRank]) -> bool:
    """Return whether to tolerate a wait for ``roots``: none has timed out, and no waiter has exceeded its limit."""
    if not roots or any(rank.has_timed_out for rank in roots):
        return False
    longest_ms = max(rank.timeout_ms for rank in roots)
    waiting = [rank for rank in graph.ranks.values() if rank not in roots and not rank.has_auto_timeout]
    return all(rank.observation.quiet_ms < max(MAX_WAIT_FACTOR * rank.timeout_ms, longest_ms) for rank in waiting)


def _find_waiting_roots(graph: WaitGraph) -> HangDiagnosis | None:
    """Diagnose a hang in which all lagging ranks are themselves waiting, either in a cycle or in another group."""
    behind = graph.lagging_ranks
    if not behind:
        return None

    if cycle := _diagnose_cycle(graph, graph.waits_for):
        return cycle

    groups = [
        group
        for group in graph.groups
        if any(group.is_waiting(rank.number) and not group.is_behind(rank.number) for rank in behind)
    ]
    group_names = " and ".join(group.title for group in groups)
    if len(behind) == 1:
        verbs = "blocks the others, but waits itself"
    else:
        verbs = "block the others, but wait themselves"
    summary = f"{rank_names(graph, [rank.number for rank in behind])} {verbs} in {group_names}"

    not_waiting = {member for group in groups for member in group.entered if not group.is_waiting(member)}
    outside = [graph.ranks[member] for member in sorted(not_waiting)]
    if outside:
        summary += "".join(f"; {activity_text(rank)}" for rank in outside[:MAX_LISTED_RANKS])
        return _make_diagnosis(
            "inconclusive", outside, f"{summary}{silent_nodes_text(graph)}", tolerated=_may_keep_waiting(graph, outside)
        )
    detail = f"{summary}, where all have entered the same operation and none has completed it: {_NO_SUSPECT}"
    return _find_silent_nodes(graph, summary) or _make_diagnosis("inconclusive", [], detail, is_network=True)


def _diagnose_cycle(graph: WaitGraph, waits: Mapping[int, set[int]]) -> HangDiagnosis | None:
    """Diagnose a deadlock of the program, if ranks wait for each other."""
    cycle = _find_cycle(waits)
    if not cycle:
        return None
    chain = ", which waits for ".join(graph.ranks[member].label for member in (*cycle, cycle[0]))
    summary = f"ranks wait for each other in a cycle, in collectives of different groups: {chain}"
    return _make_diagnosis(
        "inconclusive", [graph.ranks[member] for member in cycle], summary + silent_nodes_text(graph)
    )


def _find_cycle(waits: Mapping[int, set[int]]) -> tuple[int, ...]:
    """Return one cycle of ranks that wait for each other, starting at its lowest rank; empty if there is none."""
    for start in sorted(waits):
        path = [start]
        visited = {start}
        stack = [iter(sorted(waits[start]))]
        while stack:
            successor = next(stack[-1], None)
            if successor is None:
                stack.pop()
                path.pop()
            elif successor == start:
                return tuple(path)
            elif successor not in visited and successor in waits:
                visited.add(successor)
                path.append(successor)
                stack.append(iter(sorted(waits[successor])))
    return ()


def _diagnose_from_devices(graph: WaitGraph) -> HangDiagnosis:
    """Diagnose a hang from the collectives that the GPUs have started, rather than those that the hosts entered."""
    devices = DeviceGraph(graph)
    if roots := devices.roots():
        suspects = [rank for rank in roots if rank.has_timed_out] or roots
        detail = "; ".join(devices.root_text(rank) for rank in suspects[:MAX_LISTED_RANKS]) + silent_nodes_text(graph)
        verdict: _Verdict = "attributed" if devices.is_certain(suspects) else "inconclusive"
        return _make_diagnosis(verdict, suspects, detail, tolerated=_may_keep_waiting(graph, roots))

    diagnosis = (
        _find_stopped_ranks(graph, direct=False)
        or _diagnose_cycle(graph, devices.waits_for())
        or _find_uneven_steps(graph)
        or _find_silent_nodes(graph)
    )
    if diagnosis is not None:
        return diagnosis

    timed_out = [rank for rank in graph.ranks.values() if rank.has_timed_out]
    idle = {rank.number for rank in devices.unblocked if devices.states[rank.number] == "idle"}
    if timed_out and all(rank.number in idle for rank in timed_out):  # no timed-out rank waits for its GPU
        return _diagnose_timed_out_ranks(graph)

    progressing = [rank for rank in devices.ranks.values() if rank.makes_progress and _progressed_recently(rank)]
    if set(devices.states.values()) == {"waits"}:
        cause = _NO_SUSPECT
    else:
        cause = "no rank is known to block the others"
    detail = f"{devices.states_text()}: {cause}; {no_progress_text(graph)}"
    if unobserved := [rank for rank in timed_out if devices.states[rank.number] == "unknown"]:
        detail += f"; {activity_text(unobserved[0])}, and may be blocked in a kernel launch"
    return _make_diagnosis(
        "inconclusive", [], detail, tolerated=_may_keep_waiting(graph, progressing), is_network=cause == _NO_SUSPECT
    )


# -- remaining rules --------------------------------------------------------------------------------------------------


def _diagnose_single_rank(graph: WaitGraph) -> HangDiagnosis | None:
    """Attribute the hang to the only rank, or return None if there are several ranks."""
    if len(graph.ranks) != 1 or graph.unreported or graph.silent_nodes:
        return None
    rank = next(iter(graph.ranks.values()))
    state = rank.observation.state
    if state in PROCESS_STATE_TEXTS and state != "D":
        return _make_diagnosis("attributed", [rank], state_text(rank))
    return _make_diagnosis("attributed", [rank], activity_text(rank))


def _find_replica_blockers(graph: WaitGraph) -> HangDiagnosis | None:
    """In quorum mode, blame a replica's ranks that are stalled outside of collectives while its other ranks wait."""
    stuck = [rank for rank in graph.ranks.values() if not rank.is_in_collective and rank.observation.state != "Z"]
    if not graph.is_replica or graph.silent_nodes or not any(rank.has_timed_out for rank in stuck):
        return None
    # Ranks that hang at the same point reach their timeouts at slightly different times.
    if any(rank.observation.blind or _progressed_recently(rank) for rank in stuck):
        return None
    # A backward pass may wait in a process group within the replica.
    stuck = [rank for rank in stuck if not _is_waiting(graph, rank)]
    if not stuck:
        return None
    return _make_diagnosis("attributed", stuck, "; ".join(map(activity_text, stuck[:MAX_LISTED_RANKS])))


def _find_awaited_ranks(graph: WaitGraph) -> HangDiagnosis | None:
    """Blame the timed-out ranks of one node if all other ranks wait, whether in a collective or in a receive."""
    waiting = [rank for rank in graph.ranks.values() if _is_waiting(graph, rank)]
    numbers = {rank.number for rank in waiting}
    awaited = [rank for rank in graph.ranks.values() if rank.number not in numbers]
    if not waiting or len({rank.node_id for rank in awaited}) != 1 or graph.silent_nodes:
        return None
    if any(rank.observation.blind or _progressed_recently(rank) for rank in graph.ranks.values()):
        return None
    if not all(rank.has_timed_out and rank.observation.state != "Z" for rank in awaited):
        return None
    if _find_cycle(graph.waits_for):
        return None
    activities = "; ".join(map(activity_text, awaited[:MAX_LISTED_RANKS]))
    return _make_diagnosis(
        "attributed", awaited, f"{activities}, while {waiting_ranks_text(numbers)} in a collective or a receive"
    )


def _find_silent_nodes(graph: WaitGraph, summary: str = "") -> HangDiagnosis | None:
    """Return an inconclusive diagnosis that suspects the nodes that sent no report, or None if all reported."""
    if not graph.silent_nodes:
        return None
    suspects = [Suspect(node_id=node_id, rank=rank) for rank, node_id in graph.unreported.items()]
    summary = summary or f"the other ranks wait, {no_progress_text(graph)}"
    return _make_diagnosis("inconclusive", suspects, summary + silent_nodes_text(graph))


def _find_stuck_collective(graph: WaitGraph) -> HangDiagnosis | None:
    """Apply rule (e): find a collective that all members of its group have entered and none has completed."""
    for group in graph.groups:
        waiting = [member for member in group.entered if group.is_waiting(member)]
        if waiting and len(waiting) == len(group.entered):
            record = group.find_op(group.max_entered)
            operation = operation_text(record) if record is not None else "an operation"
            detail = f"ranks {rank_ranges(group.entered)} have all entered {operation}, number {group.max_entered}"
            detail += f" of {group.title}, and none has completed it: {_NO_SUSPECT}; {no_progress_text(graph)}"
            return _make_diagnosis("inconclusive", [], detail, is_network=True)
    return None


def _diagnose_timed_out_ranks(graph: WaitGraph) -> HangDiagnosis:
    """Apply rule (f): diagnose the hang from the ranks' phases and timeouts when collectives give no evidence."""
    ranks = list(graph.ranks.values())
    timed_out = [rank for rank in ranks if rank.has_timed_out]
    progressing = [rank for rank in ranks if rank.makes_progress]
    suspects = [
        rank
        for rank in timed_out
        if rank.phase not in _MAY_WAIT_PHASES or (not rank.is_in_collective and graph.is_awaited(rank.number))
    ]
    if suspects and len(timed_out) * 2 < len(ranks):
        clauses = [f"{activity_text(rank)}, while other ranks make progress" for rank in suspects[:MAX_LISTED_RANKS]]
        return _make_diagnosis("attributed", suspects, "; ".join(clauses))
    if timed_out and progressing and not suspects:
        clauses = [activity_text(rank) for rank in timed_out[:MAX_LISTED_RANKS]]
        text = f"{'; '.join(clauses)}; possibly waiting for {rank_names(graph, [rank.number for rank in progressing])}"
        return _make_diagnosis(
            "inconclusive",
            progressing,
            f"{text}{silent_nodes_text(graph)}",
            tolerated=_may_keep_waiting(graph, progressing),
        )

    in_collective = {rank.number for rank in ranks if rank.phase == "collective"}
    outside = [rank for rank in timed_out if rank.number not in in_collective]
    if in_collective and outside:
        clauses = [activity_text(rank) for rank in outside[:MAX_LISTED_RANKS]]
        return _make_diagnosis(
            "inconclusive", outside, f"{waiting_ranks_text(in_collective)} in a collective; {'; '.join(clauses)}"
        )

    phases = sorted({rank.phase for rank in timed_out})
    if len(phases) == 1:
        location = next(
            (f", at {program_line(rank.observation.stack)}" for rank in timed_out if rank.observation.stack), ""
        )
        summary = (
            f"ranks {rank_ranges(rank.number for rank in timed_out)} all {PHASE_TEXTS[phases[0]].plural}{location}"
        )
        if graph.default_group is not None and graph.default_group.max_entered:
            summary += (
                f", after the same {pluralize(graph.default_group.max_entered, 'operation')} "
                f"of {graph.default_group.title}"
            )
        return _make_diagnosis(
            "inconclusive", [], f"{summary}; {no_progress_text(graph)}", is_network=len(in_collective) == len(ranks)
        )
    clauses = [activity_text(rank) for rank in timed_out[:MAX_LISTED_RANKS]]
    return _make_diagnosis("inconclusive", [], "; ".join([no_progress_text(graph), *clauses]))


def _make_diagnosis(
    verdict: _Verdict,
    ranks: Iterable[ObservedRank | Suspect],
    detail: str,
    *,
    tolerated: bool = False,
    is_network: bool = False,
) -> HangDiagnosis:
    """Build a ``HangDiagnosis`` with sorted, deduplicated suspects.

    Args:
        verdict: Whether the suspects are known to be at fault.
        ranks: The suspects.
        detail: The description for the user, which is truncated to ``MAX_DETAIL_CHARS``.
        tolerated: Whether the stall does not count as a hang yet.
        is_network: Whether the network or the backend is the likely cause.
    """
    unique_suspects = set()
    for rank in ranks:
        if isinstance(rank, Suspect):
            unique_suspects.add(rank)
        else:
            unique_suspects.add(Suspect(node_id=rank.node_id, rank=rank.number))

    suspects = tuple(sorted(unique_suspects, key=lambda suspect: (suspect.rank, suspect.node_id)))
    return HangDiagnosis(
        verdict=verdict, suspects=suspects, detail=_truncate(detail), tolerated=tolerated, is_network=is_network
    )


def _truncate(text: str) -> str:
    if len(text) <= MAX_DETAIL_CHARS:
        return text
    return text[: MAX_DETAIL_CHARS - 1] + "…"
