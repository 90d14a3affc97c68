"""Find stragglers: ranks that are slower than their peers but still make progress.

All ranks wait for the slowest one in each step, so their steps take equally long. Only their work differs: the time
without waiting for other ranks and without file access. It consists of computing (``busy``) and waiting for data
(``input``). Ranks are compared with their peers over several windows, as in arXiv 2410.12588 and 2411.01791:

1. A *window* closes when every rank has completed ``WINDOW_STEPS`` more steps and at least one second has passed.
2. A rank is slow in a window if its work per step takes ``slowdown`` times the median of the others, and exceeds it by
   at least 5 ms and a fifth of that median. Slowness that affects all ranks moves the median, so no rank is blamed.
3. A rank that is slow in ``windows`` consecutive windows is reported, once per worker start. It is reported again only
   if it was as fast as the others in between and a minute has passed.
4. The cause is where the extra time in these windows was spent: computing or input.
5. If a node has several ranks and all are slow for the same reason, the node is named instead of its ranks. So no rank
   is named while another rank of its node is slow but not yet for enough windows. With one rank per node the two cases
   look the same, and the rank is named.
6. Two cases are reported without replacing a node (``lmres.rendezvous.agent.detectors.hang_monitor``): with two ranks
   it is only known that they differ, and a slot that is slow with a second node too is not slow because of its node.

Slow connections are not judged. In a ring or a tree all ranks wait equally long for the slowest link, and a longer wait
of all ranks may be another phase of the training. ``RankPace`` counts from the start of the workers; if a counter goes
back, a new window begins.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from statistics import median
from typing import Literal

from lmres.scout.hangs.report import RankPace

WINDOW_STEPS = 10
WINDOW_MS = 1_000
LEAST_US = 5_000
LEAST_SHARE = 0.2
AGAIN_MS = 60_000

SlowCause = Literal["compute", "input"]


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundStraggler:
    """A slow rank, or a slow node if ``rank`` is None. Times are per step in the last window; ``usual_us``: others."""

    node_id: str
    rank: int | None
    cause: SlowCause
    work_us: int
    usual_us: int
    detail: str


@dataclass(slots=True)
class _Track:
    """The measurements of one rank over the current series of slow windows."""

    streak: int = 0
    excess_busy_us: float = 0.0
    excess_input_us: float = 0.0
    work_us: float = 0.0
    usual_us: float = 0.0
    reported_ms: int | None = None
    recovered: bool = True

    @property
    def cause(self) -> SlowCause:
        return "input" if self.excess_input_us > self.excess_busy_us else "compute"


@dataclass(slots=True)
class StragglerJudge:
    """Judge the ranks of one worker start. ``ranks``: their number; nothing is judged before all have reported."""

    ranks: int
    slowdown: float
    windows: int
    _begin: dict[int, RankPace] = field(default_factory=dict)
    _last: dict[int, RankPace] = field(default_factory=dict)
    _begin_ms: int = 0
    _tracks: dict[int, _Track] = field(default_factory=dict)

    def see(self, paces: Mapping[str, Iterable[RankPace]], now_ms: int) -> tuple[FoundStraggler, ...]:
        """Add the newest pace of each rank, by node. Return new verdicts, ordered by rank."""
        nodes = {p.rank: node_id for node_id, of_node in paces.items() for p in of_node}
        newest = {p.rank: p for of_node in paces.values() for p in of_node}
        if len(newest) < max(2, self.ranks):
            return ()
        if newest.keys() != self._begin.keys() or any(_went_back(self._last[r], p) for r, p in newest.items()):
            self._open(newest, now_ms)
            return ()
        self._last = newest
        advanced = all(p.steps - self._begin[r].steps >= WINDOW_STEPS for r, p in newest.items())
        if not advanced or now_ms - self._begin_ms < WINDOW_MS:
            return ()
        self._judge(newest)
        verdicts = self._verdicts(nodes, now_ms)
        self._open(newest, now_ms)
        return verdicts

    def _open(self, paces: dict[int, RankPace], now_ms: int) -> None:
        self._begin, self._last, self._begin_ms = dict(paces), dict(paces), now_ms

    def _judge(self, paces: Mapping[int, RankPace]) -> None:
        """Close a window: update each rank's series of slow windows."""
        busy = {r: _per_step(self._begin[r], p, p.busy_us - self._begin[r].busy_us) for r, p in paces.items()}
        data = {r: _per_step(self._begin[r], p, p.input_us - self._begin[r].input_us) for r, p in paces.items()}
        work = {r: busy[r] + data[r] for r in paces}
        medians = (_Others(work), _Others(busy), _Others(data))
        for rank in sorted(paces):
            track = self._tracks.setdefault(rank, _Track())
            usual, usual_busy, usual_data = (m.median_without(rank) for m in medians)
            track.work_us, track.usual_us = work[rank], usual
            least = max(LEAST_US, LEAST_SHARE * usual)
            if work[rank] < self.slowdown * usual or work[rank] - usual < least:
                track.streak, track.excess_busy_us, track.excess_input_us = 0, 0.0, 0.0
                track.recovered = True
                continue
            track.streak += 1
            track.excess_busy_us += busy[rank] - usual_busy
            track.excess_input_us += data[rank] - usual_data

    def _verdicts(self, nodes: Mapping[int, str], now_ms: int) -> tuple[FoundStraggler, ...]:
        slow = [r for r, t in sorted(self._tracks.items()) if t.streak >= self.windows]
        due = [r for r in slow if self._may_report(self._tracks[r], now_ms)]
        verdicts: list[FoundStraggler] = []
        for node_id in sorted({nodes[r] for r in due}):
            on_node = [r for r, n in nodes.items() if n == node_id]
            if any(0 < self._tracks[r].streak < self.windows for r in on_node):
                continue
            mine = [r for r in due if nodes[r] == node_id]
            causes = {self._tracks[r].cause for r in on_node}
            is_node = len(on_node) > 1 and all(r in slow for r in on_node) and len(causes) == 1
            verdicts += [self._slow(node_id, None, on_node)] if is_node else [self._slow(node_id, r, [r]) for r in mine]
            for rank in on_node if is_node else mine:
                track = self._tracks[rank]
                track.reported_ms, track.recovered = now_ms, False
        return tuple(sorted(verdicts, key=lambda s: (-1 if s.rank is None else s.rank, s.node_id)))

    def _may_report(self, track: _Track, now_ms: int) -> bool:
        return track.reported_ms is None or (track.recovered and now_ms - track.reported_ms >= AGAIN_MS)

    def _slow(self, node_id: str, rank: int | None, ranks: list[int]) -> FoundStraggler:
        tracks = [self._tracks[r] for r in ranks]
        work, usual = median(t.work_us for t in tracks), median(t.usual_us for t in tracks)
        cause = tracks[0].cause
        name = f"rank {rank} on {node_id}" if rank is not None else f"each of the {len(ranks)} ranks of node {node_id}"
        times = f", {work / usual:.1f} times as long" if usual > 0 else ""
        activity = "waiting for its data" if cause == "input" else "computing"
        detail = (
            f"{name} works {work / 1000:.1f} ms per step, the others {usual / 1000:.1f} ms{times}, "
            f"in {min(t.streak for t in tracks)} windows in a row; the extra time is spent on {activity}"
        )
        return FoundStraggler(
            node_id=node_id, rank=rank, cause=cause, work_us=round(work), usual_us=round(usual), detail=detail
        )


class _Others:
    """Medians of all values except one, sorted only once."""

    def __init__(self, values: Mapping[int, float]) -> None:
        order = sorted(values, key=lambda r: (values[r], r))
        self._place = {r: i for i, r in enumerate(order)}
        self._sorted = [values[r] for r in order]

    def median_without(self, rank: int) -> float:
        gone, n = self._place[rank], len(self._sorted) - 1

        def at(i: int) -> float:
            return self._sorted[i if i < gone else i + 1]

        return at(n // 2) if n % 2 else (at(n // 2 - 1) + at(n // 2)) / 2


def _went_back(before: RankPace, now: RankPace) -> bool:
    return now.steps < before.steps or now.busy_us < before.busy_us or now.input_us < before.input_us


def _per_step(before: RankPace, now: RankPace, spent_us: int) -> float:
    return spent_us / (now.steps - before.steps)
