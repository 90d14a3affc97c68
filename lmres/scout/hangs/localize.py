"""Localize a hang: find the ranks that block the others, from the agents' reports on their workers.

All agents report at about the same moment. No report counts more than another, so a verdict is *attributed* only if a
direct observation or a strict majority names the suspects. Otherwise it is *inconclusive*, and its suspects are only
the ranks involved. The first rule that applies decides:

(a) **Stopped.** The process is in state T or t, or was in D for the whole time without progress. It is a suspect if it
    is behind the others, if its progress is unknown, or if no other rank can be blamed.
(b) **Desync.** Operations of a process group are aligned by number. At the first number where operation or shape
    differ, a strict majority of the group's members names the deviating ranks. Without a majority (always so with two
    ranks) all are named. If a deviating rank's later operations match the others' next ones, it skipped an operation;
    if they match the previous ones, it made an extra one. Shapes are ignored where they may differ (gather,
    all-to-all). Sends and receives have no number, because they differ between ranks by design.
(c) **Wait-for.** A rank that entered fewer operations of a group blocks the members that wait in it. If it waits in a
    collective of another group itself, it only passes the delay on. The remaining ranks are the roots, and what they
    are doing is the cause. If all ranks that are behind wait for each other, there is a cycle. A root within its own
    timeout *excuses* the waiting ranks: rank 0 may evaluate or write a long checkpoint. If the user has set the
    timeout, the excuse ends after ``MAX_EXCUSES`` times that timeout, and a root that still makes progress is at fault.
    With ``auto`` it lasts as long as the root makes progress; the program's own collective timeout still applies.
    While a device has unfinished collectives, what it has started counts instead of what its host has entered
    (``devices.py``). If that shows no root, the verdict is inconclusive.
(d) **Uneven steps.** All ranks entered the same operations, but one number at different optimizer steps. The deviating
    ranks are named. The verdict is inconclusive, because uneven inputs and local steps look the same. Steps are
    compared only between ranks that agreed at the previous number: some ranks may have no optimizer.
(e) **No rank returns.** All members of a group entered the same operation and wait in it. The network or the backend is
    the likely cause, and there is no suspect. If a member is not inside the operation, rule (f) applies.
(f) **No evidence from collectives.** A quiet minority is at fault while the other ranks make progress; so is the only
    rank of a run. A rank in a phase of ``_MAY_WAIT`` may poll a store or a file, which is a wait that cannot be
    observed. It is at fault only if other members of its groups wait too, and ranks that make progress excuse it as in
    (c). If all ranks are quiet in the same phase, the phase is reported without a suspect.

In ``mode: quorum`` the ranks of each replica are judged by themselves. A wait in a group of the replicas has no number
and counts as progress, so only a replica that holds up the others raises an alarm. Before (d), its quiet ranks are at
fault if they do not wait and all its other ranks do.

The reports are never from exactly the same moment. A long wait may end between two of them: one rank is then seen still
waiting, and the rank that it waited for is seen after its arrival. So ranks that wait in collectives are excused while
another member has only just arrived. If the wait does not end, that member soon waits too and raises its own alarm.

Two things excuse any hang, unless a process is stopped. A rank makes progress while it resumes at a restored step,
however long that takes. Or, with ``auto``, a quiet rank shows signs of work (``activity.py``): the other ranks may be
waiting for it in a way that is not recorded. A device that is stuck in its own kernels is not excused by that.

Ranks of a node that sent no report are suspects only if there are no others. If a worker's page cannot be read, only
its process state is used. Sources: PyTorch's Flight Recorder (wait-for over sequence numbers); symmetric agreement
among peers as in arXiv 2608.11034.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from lmres.scout.hangs.devices import DeviceGraph, device_state
from lmres.scout.hangs.report import NOT_ARMED, HangReport, OpMark
from lmres.scout.hangs.timeout import SLOW_LEAST_MS
from lmres.scout.hangs.wait_graph import (
    DOING,
    MAX_NAMED,
    STATES,
    GroupProgress,
    Rank,
    WaitGraph,
    activity_text,
    missing_operation,
    operation_text,
    plain_name,
    program_line,
    quiet_text,
    rank_names,
    rank_ranges,
    seconds,
    silent_nodes_text,
    state_text,
    who_waits,
)
from lmres.system.words import counted

MAX_EXCUSES = 4
_MAY_WAIT = frozenset({"start", "user", "collective", "end"})
_MOVING_MS = 5_000
"""A rank whose last event is younger than this does not wait."""
LEAST_STALL_MS = 2_000
"""A worker that aborts while its device has stood still for this long has met the timeout of its backend."""
LONG_STALL_MS = 60_000
"""So has one whose device was released from such a stall just before."""
MAX_DETAIL = 1200
_FREE_SHAPES = frozenset({"gather", "scatter", "alltoall", "alltoall_base", "allgather", "reduce_scatter"})
"""Operations on lists of tensors, whose sizes may differ; not the single-tensor variants (``_allgather_base``)."""
_NO_SUSPECT = "the network or the backend is the likely cause"
_Verdict = Literal["attributed", "inconclusive"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Suspect:
    node_id: str
    rank: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Localized:
    """The result: ``detail`` describes it in one or two sentences. An inconclusive verdict may name suspects too.
    ``excused``: the ranks that block the others are still within their own timeout, so this is not a hang yet.
    ``is_network``: all ranks wait in the same collectives."""

    failure_class: Literal["hang", "collective_desync"] = "hang"
    verdict: _Verdict
    suspects: tuple[Suspect, ...]
    detail: str
    excused: bool = False
    is_network: bool = False


def localize(
    hang_reports: Iterable[HangReport], *, unheard: Mapping[str, Sequence[int]] | None = None, is_replica: bool = False
) -> Localized:
    """Find the ranks that cause a hang, from the newest report of each active node. ``unheard`` maps nodes without a
    report to their ranks. The order of the reports does not matter. Without an alarm, only a desync is meaningful."""
    graph = WaitGraph(hang_reports, unheard or {}, is_replica=is_replica)
    certain = _only_rank(graph) or _stopped(graph, direct=True) or _desync(graph)
    if certain is not None:
        return _with_excuses(graph, certain)
    if any(device_state(r) != "idle" for r in graph.ranks.values()):  # else all have started what they have entered
        return _with_excuses(graph, _on_devices(graph))
    found = (
        _blocking_ranks(graph)
        or _stopped(graph, direct=False)
        or _waiting_roots(graph)
        or _holding_up_replicas(graph)
        or _uneven_steps(graph)
        or _silent_nodes(graph)
        or _none_returns(graph)
        or _quiet_ranks(graph)
    )
    if _wait_may_be_over(graph, found):
        return replace(found, excused=True)
    return _with_excuses(graph, found)


def localize_timeout(hang_reports: Iterable[HangReport], aborted: Collection[int]) -> Localized | None:
    """Find the ranks that caused the backend's own timeout, which has ended the ``aborted`` ranks. Mostly these are
    healthy ranks that waited. None if their devices show no such timeout.

    The program's timeout is over, so nothing is excused. A root is at fault if it was quiet for half of the wait.
    """
    reports = list(hang_reports)
    devices = {w.rank: w.device for s in reports for w in s.workers if w.rank in aborted and w.device is not None}
    stall_ms, rank = max(((d.stall_ms, n) for n, d in devices.items()), default=(0, 0))
    if stall_ms < LEAST_STALL_MS:
        return None
    shorter = (
        replace(s, auto=True, workers=tuple(replace(w, timeout_ms=stall_ms // 2) for w in s.workers)) for s in reports
    )
    graph = WaitGraph(shorter, {})
    found = _stopped(graph, direct=True) or _on_devices(graph)
    is_stalled = stall_ms >= LONG_STALL_MS or any(d.quiet_ms >= LEAST_STALL_MS for d in devices.values())
    if found.verdict != "attributed" and not is_stalled:
        return None
    ended = f"{graph.ranks[rank].named} was aborted after its GPU had stood still for {seconds(stall_ms)}"
    return replace(found, excused=False, detail=_bounded(f"{found.detail}; {ended}"))


# -- excuses that hold whatever the rule ------------------------------------------------------------------------------


def _wait_may_be_over(graph: WaitGraph, found: Localized) -> bool:
    """Return whether the verdict rests on ranks that wait, and that may have been released since they were observed."""
    suspects = {s.rank for s in found.suspects}
    if any(r.is_stopped for r in graph.ranks.values() if r.number in suspects):
        return False
    quiet = [r for r in graph.ranks.values() if r.is_quiet]
    quiet = [r for r in quiet if r.number in suspects] or quiet
    if not quiet or not all(_waits(graph, r) for r in quiet):
        return False
    timeout_ms = min(r.timeout_ms for r in quiet)
    moved = {n for n, r in graph.ranks.items() if r.makes_progress and 2 * r.observation.quiet_ms < timeout_ms}
    waiting = {r.number for r in quiet}
    # A member that has just made progress is in a collective too, or beyond that of a waiting member. ``left`` alone
    # does not show this: the gradient reductions of a backward pass count as completed only after it.
    for group in graph.groups:
        ahead = {n: observation for n, observation in group.observations.items() if n in moved}
        behind = [n for n in group.entered if n in waiting]
        if ahead and behind:
            entered = max(s.entered for s in ahead.values())
            left = max(s.left for s in ahead.values())
            is_beyond = (
                entered > group.entered[n] or (group.is_waiting(n) and left >= group.entered[n]) for n in behind
            )
            step = max(graph.ranks[n].observation.step for n in ahead)
            has_finished_step = (entered == group.entered[n] and step > graph.ranks[n].observation.step for n in behind)
            if any(map(group.is_waiting, ahead)) or any(is_beyond) or any(has_finished_step):
                return True
    return False


def _waits(graph: WaitGraph, rank: Rank) -> bool:
    return rank.is_waiting_inside or any(g.is_waiting(rank.number) for g in graph.groups_of[rank.number])


def _with_excuses(graph: WaitGraph, found: Localized) -> Localized:
    ranks = graph.ranks.values()
    if not ranks or found.failure_class != "hang" or any(r.is_stopped for r in ranks):
        return found
    longest_ms = max(r.observation.quiet_ms for r in ranks)

    def advances(rank: Rank) -> bool:
        if rank.observation.blind:  # it still starts, or fetches its state
            loads = rank.observation.blind == NOT_ARMED and rank.observation.quiet_ms < LONG_STALL_MS
            return rank.observation.state != "Z" and (loads or longest_ms < SLOW_LEAST_MS)
        if graph.is_replica and rank.is_waiting_inside:
            return False
        may_wait = rank.phase in ("collective", "backward")
        return rank.makes_progress and (not may_wait or rank.observation.quiet_ms < _MOVING_MS)

    # A stream is read up to its place, which may take any time. So may the first batch of an epoch.
    is_resuming = any(r.observation.on_way_back and advances(r) for r in ranks)
    is_any_working = any(r.auto and r.observation.activity and device_state(r) != "waits" for r in ranks)
    is_device_stuck = any(r.is_quiet and device_state(r) == "works" for r in ranks)
    return replace(found, excused=found.excused or is_resuming or (is_any_working and not is_device_stuck))


# -- (a) stopped ------------------------------------------------------------------------------------------------------


def _stopped(graph: WaitGraph, *, direct: bool) -> Localized | None:
    """Name stopped processes. With ``direct``: only those that are behind or whose progress is unknown."""
    stopped = [r for r in graph.ranks.values() if r.is_stopped]
    if direct:
        known = {n for g in graph.groups for n in g.entered}
        stopped = [r for r in stopped if graph.is_behind(r.number) or r.number not in known]
    if not stopped:
        return None
    words = [f"{state_text(r)}: {missing_operation(graph, r)}" for r in stopped[:MAX_NAMED]]
    return _hang("attributed", stopped, "; ".join(words))


# -- (b) desync -------------------------------------------------------------------------------------------------------


def _desync(graph: WaitGraph) -> Localized | None:
    for group in graph.groups:
        for number, marks in _by_number(group):
            if len({_kind(m) for m in marks.values()}) > 1:
                return _desync_of(graph, group, number, marks, steps=False)
    return None


def _uneven_steps(graph: WaitGraph) -> Localized | None:
    """Name ranks whose steps differ although they agreed at the previous number. Without an alarm that is no fault."""
    for group in graph.groups if graph.alarm else ():
        before: dict[int, OpMark] = {}
        for number, marks in _by_number(group):
            peers: dict[int, dict[int, OpMark]] = {}
            for rank, mark in marks.items():
                if rank in before and before[rank].number == number - 1 and group.ranks[rank].observation.step > 0:
                    peers.setdefault(before[rank].step, {})[rank] = mark
            for members in peers.values():
                if len({m.step for m in members.values()}) > 1:
                    moving = [r for r in graph.ranks.values() if r.makes_progress]
                    desync = _desync_of(graph, group, number, members, steps=True)
                    return replace(desync, verdict="inconclusive", excused=_excused(graph, moving))
            before = marks
    return None


def _by_number(group: GroupProgress) -> list[tuple[int, dict[int, OpMark]]]:
    """Return the operations of each number, by rank."""
    marks: dict[int, dict[int, OpMark]] = {}
    for rank in sorted(group.observations):
        for mark in group.observations[rank].recent:
            if mark.number > 0:
                marks.setdefault(mark.number, {})[rank] = mark
    return sorted(marks.items())


def _kind(mark: OpMark) -> tuple[str, str]:
    op = plain_name(mark.op)
    return op, "" if op in _FREE_SHAPES else mark.shape


def _desync_of(
    graph: WaitGraph, group: GroupProgress, number: int, marks: Mapping[int, OpMark], *, steps: bool
) -> Localized:
    signatures: dict[int, object] = {rank: m.step if steps else _kind(m) for rank, m in marks.items()}
    majority, count = Counter(signatures.values()).most_common(1)[0]
    has_majority = count * 2 > group.size
    deviating = sorted(rank for rank, s in signatures.items() if s != majority or not has_majority)
    usual = next(m for rank, m in sorted(marks.items()) if signatures[rank] == majority)
    where = f"operation number {number} of {group.title} differs:"
    sides = []
    for signature in sorted({repr(signatures[r]) for r in deviating}):
        ranks = [r for r in deviating if repr(signatures[r]) == signature]
        sides.append(f"{rank_names(graph, ranks)} entered {operation_text(marks[ranks[0]])}")
    if has_majority:
        agreeing = [r for r in sorted(signatures) if signatures[r] == majority]
        sides.append(f"ranks {rank_ranges(agreeing)} entered {operation_text(usual)}")
        note = next((s for s in (_shift(group, r, agreeing[0], number) for r in deviating) if s), "")
    else:
        note = "; there is no majority"
    detail = f"{where} {', '.join(sides)}{note}{silent_nodes_text(graph)}"
    found = _hang("attributed" if has_majority else "inconclusive", [graph.ranks[r] for r in deviating], detail)
    return replace(found, failure_class="collective_desync")


def _shift(group: GroupProgress, odd: int, usual: int, number: int) -> str:
    """Describe whether the odd rank skipped an operation or made an extra one; empty if neither fits. If the others
    wait in this operation, nothing follows it yet. Then the operation that followed it last time is used."""
    mine = {m.number: _kind(m) for m in group.observations[odd].recent if m.number >= number}
    theirs = {m.number: m for m in group.observations[usual].recent if m.number > 0}
    kinds = {n: _kind(m) for n, m in theirs.items()}
    if number not in theirs or number not in mine:
        return ""
    skipped = f"; it seems that rank {odd} skipped {operation_text(theirs[number])}"
    later = [(kind, kinds[n + 1]) for n, kind in mine.items() if n + 1 in kinds]
    if later and all(a == b for a, b in later):
        return skipped
    if not later:
        before = [n for n in sorted(kinds) if n + 1 < number and kinds[n] == kinds[number] and n + 1 in kinds]
        if before and kinds[before[-1] + 1] == mine[number]:
            return skipped
        return ""
    earlier = [(kind, kinds[n - 1]) for n, kind in mine.items() if n > number and n - 1 in kinds]
    if earlier and all(a == b for a, b in earlier):
        return f"; it seems that rank {odd} made one extra operation before {operation_text(theirs[number])}"
    return ""


# -- (c) wait-for -----------------------------------------------------------------------------------------------------


def _blocking_ranks(graph: WaitGraph) -> Localized | None:
    def waits_elsewhere(rank: Rank) -> bool:
        n = rank.number
        return rank.is_waiting_inside and any(g.is_waiting(n) and not g.is_behind(n) for g in graph.groups_of[n])

    roots = [r for r in graph.behind if not graph.waits_for[r.number] and not waits_elsewhere(r)]
    roots = [r for r in roots if not r.is_waiting_inside] or roots
    if not roots:
        return None
    named = [r for r in roots if r.is_quiet] or roots
    words = [f"{activity_text(r)}: {missing_operation(graph, r)}" for r in named[:MAX_NAMED]]
    if named[0].is_waiting_inside:
        words.append("it is not known which operation it waits for")
    unsure = named[0].is_waiting_inside or all(r.makes_progress and r.auto for r in named)
    # If no rank waits and others have just made progress, the roots may have been observed earlier.
    moved = (r not in roots and 2 * r.observation.quiet_ms < r.timeout_ms for r in graph.ranks.values())
    excused = _excused(graph, roots) or (not any(graph.waits_for.values()) and any(moved))
    detail = "; ".join(words) + silent_nodes_text(graph)
    return _hang("inconclusive" if unsure else "attributed", named, detail, excused=excused)


def _excused(graph: WaitGraph, roots: Sequence[Rank]) -> bool:
    """Return whether all roots are within their own timeout and the other ranks may still wait for them."""
    if not roots or any(r.is_quiet for r in roots):
        return False
    longest_ms = max(r.timeout_ms for r in roots)
    waiting = [r for r in graph.ranks.values() if r not in roots and not r.auto]
    return all(r.observation.quiet_ms < max(MAX_EXCUSES * r.timeout_ms, longest_ms) for r in waiting)


def _waiting_roots(graph: WaitGraph) -> Localized | None:
    """Handle the case that all ranks that are behind wait themselves: in a cycle, or in a group where none returns."""
    behind = graph.behind
    if not behind:
        return None
    cycle = _cycle(graph.waits_for)
    if cycle:
        each = ", which waits for ".join(graph.ranks[n].named for n in (*cycle, cycle[0]))
        words = f"ranks wait for each other in collectives of different groups: {each}"
        return _hang("inconclusive", [graph.ranks[n] for n in cycle], words + silent_nodes_text(graph))
    groups = [g for g in graph.groups if any(g.is_waiting(r.number) and not g.is_behind(r.number) for r in behind)]
    where = " and ".join(g.title for g in groups)
    if len(behind) == 1:
        verbs = "blocks the others, but waits itself"
    else:
        verbs = "block the others, but wait themselves"
    words = f"{rank_names(graph, [r.number for r in behind])} {verbs} in {where}"
    outside = [graph.ranks[n] for n in sorted({n for g in groups for n in g.entered if not g.is_waiting(n)})]
    if outside:
        words += "".join(f"; {activity_text(r)}" for r in outside[:MAX_NAMED])
        return _hang("inconclusive", outside, f"{words}{silent_nodes_text(graph)}", excused=_excused(graph, outside))
    detail = f"{words}, where all have entered the same operation and none has completed it: {_NO_SUSPECT}"
    return _silent_nodes(graph, words) or _hang("inconclusive", [], detail, is_network=True)


def _cycle(waits: Mapping[int, set[int]]) -> tuple[int, ...]:
    """Return one cycle of ranks that wait for each other, starting at its lowest rank; empty if there is none."""
    for start in sorted(waits):
        path = [start]
        seen = {start}
        stack = [iter(sorted(waits[start]))]
        while stack:
            following = next(stack[-1], None)
            if following is None:
                stack.pop()
                path.pop()
            elif following == start:
                return tuple(path)
            elif following not in seen and following in waits:
                seen.add(following)
                path.append(following)
                stack.append(iter(sorted(waits[following])))
    return ()


def _on_devices(graph: WaitGraph) -> Localized:
    devices = DeviceGraph(graph)
    if roots := devices.roots():
        named = [r for r in roots if r.is_quiet] or roots
        words = "; ".join(devices.root_text(r) for r in named[:MAX_NAMED]) + silent_nodes_text(graph)
        verdict: _Verdict = "attributed" if devices.is_certain(named) else "inconclusive"
        return _hang(verdict, named, words, excused=_excused(graph, roots))
    if found := _stopped(graph, direct=False) or _uneven_steps(graph) or _silent_nodes(graph):
        return found
    quiet = [r for r in graph.ranks.values() if r.is_quiet]
    free = {r.number for r in devices.free if devices.states[r.number] == "idle"}
    if quiet and all(r.number in free for r in quiet):  # none of them waits for its device
        return _quiet_ranks(graph)
    moving = [r for r in devices.ranks.values() if r.makes_progress and 2 * r.observation.quiet_ms < r.timeout_ms]
    if set(devices.states.values()) == {"waits"}:
        cause = _NO_SUSPECT
    else:
        cause = "no rank is known to block the others"
    words = f"{devices.states_text()}: {cause}; {quiet_text(graph)}"
    return _hang("inconclusive", [], words, excused=_excused(graph, moving), is_network=cause == _NO_SUSPECT)


# -- the rest ---------------------------------------------------------------------------------------------------------


def _only_rank(graph: WaitGraph) -> Localized | None:
    if len(graph.ranks) != 1 or graph.unheard or graph.silent_nodes:
        return None
    rank = next(iter(graph.ranks.values()))
    runs = rank.observation.state not in STATES or rank.observation.state == "D"
    return _hang("attributed", [rank], activity_text(rank) if runs else state_text(rank))


def _holding_up_replicas(graph: WaitGraph) -> Localized | None:
    stuck = [r for r in graph.ranks.values() if not r.is_waiting_inside and r.observation.state != "Z"]
    if not graph.is_replica or graph.silent_nodes or not any(r.is_quiet for r in stuck):
        return None
    # Ranks that stop at the same place reach their timeouts a moment apart.
    if any(r.observation.blind or 2 * r.observation.quiet_ms < r.timeout_ms for r in stuck):
        return None
    stuck = [r for r in stuck if not _waits(graph, r)]  # a backward may wait in a group within the replica
    if not stuck:
        return None
    return _hang("attributed", stuck, "; ".join(map(activity_text, stuck[:MAX_NAMED])))


def _silent_nodes(graph: WaitGraph, words: str = "") -> Localized | None:
    if not graph.silent_nodes:
        return None
    suspects = [Suspect(node_id=node_id, rank=rank) for rank, node_id in graph.unheard.items()]
    words = words or f"the other ranks wait, {quiet_text(graph)}"
    return _hang("inconclusive", suspects, words + silent_nodes_text(graph))


def _none_returns(graph: WaitGraph) -> Localized | None:
    for group in graph.groups:
        inside = [n for n in group.entered if group.is_waiting(n)]
        if inside and len(inside) == len(group.entered):
            mark = group.mark(group.highest)
            what = operation_text(mark) if mark is not None else "an operation"
            words = f"ranks {rank_ranges(group.entered)} have all entered {what}, number {group.highest}"
            words += f" of {group.title}, and none has completed it: {_NO_SUSPECT}; {quiet_text(graph)}"
            return _hang("inconclusive", [], words, is_network=True)
    return None


def _quiet_ranks(graph: WaitGraph) -> Localized:
    ranks = list(graph.ranks.values())
    quiet = [r for r in ranks if r.is_quiet]
    moving = [r for r in ranks if r.makes_progress]
    sure = [r for r in quiet if r.phase not in _MAY_WAIT or (not r.is_waiting_inside and graph.is_awaited(r.number))]
    if sure and len(quiet) * 2 < len(ranks):
        words = [f"{activity_text(r)}, while other ranks make progress" for r in sure[:MAX_NAMED]]
        return _hang("attributed", sure, "; ".join(words))
    if quiet and moving and not sure:
        words = [activity_text(r) for r in quiet[:MAX_NAMED]]
        text = f"{'; '.join(words)}; possibly waiting for {rank_names(graph, [r.number for r in moving])}"
        return _hang("inconclusive", moving, f"{text}{silent_nodes_text(graph)}", excused=_excused(graph, moving))
    inside = {r.number for r in ranks if r.phase == "collective"}
    outside = [r for r in quiet if r.number not in inside]
    if inside and outside:
        words = [activity_text(r) for r in outside[:MAX_NAMED]]
        return _hang("inconclusive", outside, f"{who_waits(inside)} in a collective; {'; '.join(words)}")
    phases = sorted({r.phase for r in quiet})
    if len(phases) == 1:
        where = next((f", at {program_line(r.observation.stack)}" for r in quiet if r.observation.stack), "")
        all_of = f"ranks {rank_ranges(r.number for r in quiet)} all {DOING[phases[0]][1]}{where}"
        if graph.default is not None and graph.default.highest:
            all_of += f", after the same {counted(graph.default.highest, 'operation')} of {graph.default.title}"
        return _hang("inconclusive", [], f"{all_of}; {quiet_text(graph)}", is_network=len(inside) == len(ranks))
    words = [activity_text(r) for r in quiet[:MAX_NAMED]]
    return _hang("inconclusive", [], "; ".join([quiet_text(graph), *words]))


def _hang(
    verdict: _Verdict, ranks: Iterable[Rank | Suspect], detail: str, *, excused: bool = False, is_network: bool = False
) -> Localized:
    named = {r if isinstance(r, Suspect) else Suspect(node_id=r.node_id, rank=r.number) for r in ranks}
    suspects = tuple(sorted(named, key=lambda s: (s.rank, s.node_id)))
    return Localized(
        verdict=verdict, suspects=suspects, detail=_bounded(detail), excused=excused, is_network=is_network
    )


def _bounded(text: str) -> str:
    if len(text) <= MAX_DETAIL:
        return text
    return text[: MAX_DETAIL - 1] + "…"
