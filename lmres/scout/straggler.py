"""Find stragglers: ranks that are slower than their peers but still make progress.

All ranks wait for the slowest one in each step, so their steps take equally long. Only their work differs: the time
without waiting for other ranks and without file access. It consists of computing (``busy``) and waiting for data
(``input``). Ranks are compared with their equals, the other ranks of their stage of a pipeline (``stages``), over
several windows, as in arXiv 2410.12588 and 2411.01791:

1. A *window* closes when every rank has completed ``WINDOW_STEPS`` more steps and at least one second has passed.
2. A rank is slow in a window if its work per step takes ``slowdown`` times the median of the others, and exceeds it by
   at least 5 ms and a fifth of that median. Slowness that affects all ranks moves the median, so no rank is blamed.
3. A rank that is slow in ``windows`` consecutive windows is reported, once per worker start. It is reported again only
   if it was as fast as the others in between and a minute has passed.
4. The cause is where the extra time in these windows was spent: computing or input.
5. If a node has several ranks and all are slow for the same reason, the node is named instead of its ranks. So no rank
   is named while another rank of its node is slow but not yet for enough windows. With one rank per node the two cases
   look the same, and the rank is named.
6. A rank without equals is not judged. With only one, it is known that the two differ, so the finding is not certain.

On GPUs the times come from events on the device, so the late rank is the one whose GPU waits least for the others. But
a healthy rank can be late too: if it alone reads its loss, only its host cannot run ahead of the GPU. So rules 2 and 4
compare like with like:

7. A late rank is slow if its kernels take ``slowdown`` times as long as the others', or its host's work does. That must
   explain a delay of at least 5 ms and a fifth of the others' work. The cause is the device, the host or the input.
8. Hosts are compared phase by phase, and extra time counts only as far as it delays that phase on the GPU. A host that
   runs ahead is held by the full launch queue in some phase, which must not make up for a difference in another one.
9. Hosts that never wait for their GPU can stay apart at equal speed. So no host is slow while steps take about as long
   as when no rank was late.

A node is slow too if its link is (``slow_links``), while the ranks wait for each other for 5 ms and a fifth of their
work. Rule 3 holds for it. That finding is never certain, because the collectives may take another network.

``RankPace`` counts from the start of the workers; if a counter goes back, a new window begins.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median, median_low
from typing import Literal, NamedTuple, TypeAlias

from lmres.scout.hangs.report import WORK_PHASES, RankPace
from lmres.system.words import counted

WINDOW_STEPS = 10
WINDOW_MS = 1_000
LEAST_US = 5_000
LEAST_SHARE = 0.2
AGAIN_MS = 60_000
PEERS = 32
"""A late rank with a GPU is compared with each of at most this many others."""

SlowCause = Literal["compute", "input", "device", "host", "link"]
_ACTIVITY: dict[SlowCause, str] = {
    "compute": "computing",
    "input": "waiting for its data",
    "device": "computing on its GPU",
    "host": "computing on its host",
}
_LOADER = WORK_PHASES.index("loader")
LEAST_LINK_US = 2_000

Measured: TypeAlias = Mapping[str, Mapping[str, int]]
"""By node id, the round trips that the node has measured to others, in microseconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundStraggler:
    """A slow rank, or a slow node if ``rank`` is None. Times are per step in the last window; ``usual_us``: others.
    For a link they are round trips. ``is_certain``: the evidence is enough to replace the node."""

    node_id: str
    rank: int | None = None
    cause: SlowCause
    work_us: int
    usual_us: int
    detail: str
    is_certain: bool = False

    def numbered(self, rank: int) -> FoundStraggler:
        """Return this finding for a rank that its program knows by another number."""
        return replace(self, rank=rank, detail=self.detail.replace(f"rank {self.rank} ", f"rank {rank} ", 1))


class _Times(NamedTuple):
    """Microseconds per step in one window. Without a GPU, the times by phase are empty."""

    work: float
    busy: float
    data: float
    waiting: float
    kernels: float = 0.0
    stream: Sequence[float] = ()
    host: Sequence[float] = ()
    held: Sequence[float] = ()


@dataclass(slots=True)
class _Track:
    """The measurements of one rank over the current series of slow windows."""

    streak: int = 0
    excess_us: dict[SlowCause, float] = field(default_factory=dict)
    work_us: float = 0.0
    usual_us: float = 0.0
    equals: int = 0
    """The other ranks of its stage."""
    reported_ms: int | None = None
    recovered: bool = True

    @property
    def cause(self) -> SlowCause:
        return max(self.excess_us, key=self.excess_us.__getitem__, default="compute")

    def may_report(self, now_ms: int) -> bool:
        return self.reported_ms is None or (self.recovered and now_ms - self.reported_ms >= AGAIN_MS)

    def end_series(self) -> None:
        self.streak = 0
        self.excess_us = {}
        self.recovered = True


@dataclass(slots=True)
class StragglerJudge:
    """Judge the ranks of one worker start. ``ranks``: their number; nothing is judged before all have reported."""

    ranks: int
    slowdown: float
    windows: int
    _begin: dict[int, RankPace] = field(default_factory=dict)
    _last: dict[int, RankPace] = field(default_factory=dict)
    _begin_ms: int = 0
    _level_step_us: float = 0.0
    """How long a step took in the last window in which no rank was late."""
    _tracks: dict[int, _Track] = field(default_factory=dict)
    _links: dict[str, _Track] = field(default_factory=dict)
    _skips_window: bool = False

    def regroup(self, ranks: int, *, kept: Collection[int]) -> None:
        """Go on with so many ranks, after a window that does not count. ``kept``: those that were not restarted."""
        self.ranks = ranks
        self._begin = {}
        self._skips_window = True
        self._tracks = {rank: track for rank, track in self._tracks.items() if rank in kept}

    def see(
        self, paces: Mapping[str, Iterable[RankPace]], now_ms: int, round_trips_us: Measured | None = None
    ) -> tuple[FoundStraggler, ...]:
        """Add the newest pace of each rank, by node. Return new verdicts, ordered by rank."""
        nodes = {p.rank: node_id for node_id, of_node in paces.items() for p in of_node}
        newest = {p.rank: p for of_node in paces.values() for p in of_node}
        if len(newest) < max(2, self.ranks) or len({p.device is None for p in newest.values()}) > 1:
            return ()
        last, self._last = self._last, newest
        if newest.keys() != self._begin.keys() or not all(_goes_on(last[r], p) for r, p in newest.items()):
            self._begin = newest
            self._begin_ms = now_ms
            return ()
        advanced = all(p.steps - self._begin[r].steps >= WINDOW_STEPS for r, p in newest.items())
        if not advanced or now_ms - self._begin_ms < WINDOW_MS:
            return ()
        times = {r: _per_step(self._begin[r], p) for r, p in newest.items()}
        self._begin = newest
        self._begin_ms = now_ms
        if self._skips_window:
            self._skips_window = False
            return ()
        step_us = median(t.work + t.waiting for t in times.values())
        stages = equals({r: p.partners for r, p in newest.items()})
        are_level = [self._judge_stage({rank: times[rank] for rank in stage}, step_us) for stage in stages]
        if all(are_level):
            self._level_step_us = step_us
        waits = median(t.waiting for t in times.values()) >= _least(median(t.work for t in times.values()))
        if round_trips_us and waits:
            links = slow_links(round_trips_us, self.slowdown)
        else:
            links = {}
        return (*self._judge_links(links, paces, now_ms), *self._verdicts(nodes, now_ms))

    def _judge_stage(self, times: Mapping[int, _Times], step_us: float) -> bool:
        """Compare equals. Return whether none of them was late."""
        if len(times) == 1:
            for rank in times:
                self._tracks.setdefault(rank, _Track()).end_series()
            return True
        parts = ("work", "busy", "data")
        columns = [_medians_of_others({r: getattr(t, part) for r, t in times.items()}) for part in parts]
        some = sorted(times)[:: 1 + len(times) // PEERS]
        is_level = True
        for rank, mine in sorted(times.items()):
            track = self._tracks.setdefault(rank, _Track())
            usual, usual_busy, usual_data = (column[rank] for column in columns)
            track.work_us = mine.work
            track.usual_us = usual
            track.equals = len(times) - 1
            is_late = mine.work - usual >= _least(usual)
            is_level = is_level and not is_late
            excess: dict[SlowCause, float] = {}
            if is_late and mine.stream:
                excess = self._excess_on_device(mine, [times[r] for r in some if r != rank], usual, step_us)
            elif is_late and mine.work >= self.slowdown * usual:
                excess = {"compute": mine.busy - usual_busy, "input": mine.data - usual_data}
            if not excess:
                track.end_series()
                continue
            track.streak += 1
            for cause, spent_us in excess.items():
                track.excess_us[cause] = track.excess_us.get(cause, 0.0) + spent_us
        return is_level

    def _judge_links(self, links: Mapping[str, SlowLink], nodes: Iterable[str], now_ms: int) -> list[FoundStraggler]:
        """Update each node's series of windows with a slow link. Return new verdicts."""
        self._links = {node_id: self._links.get(node_id) or _Track() for node_id in sorted(nodes)}
        verdicts = []
        for node_id, track in self._links.items():
            if node_id not in links:
                track.end_series()
                continue
            track.streak += 1
            if track.streak >= self.windows and track.may_report(now_ms):
                track.reported_ms = now_ms
                track.recovered = False
                trips_us, usual_us = links[node_id]
                trips = ", ".join(f"{us / 1000:.1f} ms with {other}" for other, us in sorted(trips_us.items()))
                detail = (
                    f"the link of node {node_id} is slow, in {counted(track.streak, 'window')} in a row: a round trip "
                    f"takes {trips}, and {usual_us / 1000:.2f} ms between other nodes"
                )
                fastest_us = min(trips_us.values())
                verdicts.append(
                    FoundStraggler(node_id=node_id, cause="link", work_us=fastest_us, usual_us=usual_us, detail=detail)
                )
        return verdicts

    def _excess_on_device(
        self, mine: _Times, peers: Sequence[_Times], usual_us: float, step_us: float
    ) -> dict[SlowCause, float]:
        """Return the extra time of a late rank with a GPU, by cause; nothing if it is not slow."""
        phases = range(len(WORK_PHASES))
        usual_kernels = median(peer.kernels for peer in peers)
        kernels = max(0.0, mine.kernels - usual_kernels)
        host = [median(_extra_on_host(mine, peer, at) for peer in peers) for at in phases]
        felt = [min(host[at], max(0.0, median(mine.stream[at] - peer.stream[at] for peer in peers))) for at in phases]
        late = min(mine.work - usual_us, kernels + sum(felt))
        if late < _least(usual_us):
            return {}
        if mine.kernels >= self.slowdown * usual_kernels and kernels >= max(LEAST_US, LEAST_SHARE * late):
            return {"device": late}
        # A slow host also works while its GPU finishes the last step, which looks as if it were held.
        hidden = sum(min(felt[at], max(0.0, median(mine.held[at] - peer.held[at] for peer in peers))) for at in phases)
        if sum(mine.host) + hidden < self.slowdown * (sum(mine.host) - sum(host)) or sum(felt) < _least(usual_us):
            return {}
        if self._level_step_us / 2 < step_us < self._level_step_us + late / 3:
            return {}
        return {"host": sum(felt) - felt[_LOADER], "input": felt[_LOADER]}

    def _verdicts(self, nodes: Mapping[int, str], now_ms: int) -> tuple[FoundStraggler, ...]:
        slow = [r for r, t in sorted(self._tracks.items()) if t.streak >= self.windows]
        due = [r for r in slow if self._tracks[r].may_report(now_ms)]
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
                track.reported_ms = now_ms
                track.recovered = False
        return tuple(sorted(verdicts, key=lambda s: (-1 if s.rank is None else s.rank, s.node_id)))

    def _slow(self, node_id: str, rank: int | None, ranks: list[int]) -> FoundStraggler:
        tracks = [self._tracks[r] for r in ranks]
        work = median(t.work_us for t in tracks)
        usual = median(t.usual_us for t in tracks)
        cause = tracks[0].cause
        if rank is not None:
            name = f"rank {rank} on {node_id}"
        else:
            name = f"each of the {len(ranks)} ranks of node {node_id}"
        times = f", {work / usual:.1f} times as long" if usual > 0 else ""
        if tracks[0].equals == len(self._last) - 1:
            others = "the others"
        else:
            others = "the others of the same stage"
        detail = (
            f"{name} works {work / 1000:.1f} ms per step, {others} {usual / 1000:.1f} ms{times}, "
            f"in {counted(min(t.streak for t in tracks), 'window')} in a row; "
            f"the extra time is spent on {_ACTIVITY[cause]}"
        )
        return FoundStraggler(
            node_id=node_id,
            rank=rank,
            cause=cause,
            work_us=round(work),
            usual_us=round(usual),
            detail=detail,
            is_certain=all(t.equals > 1 for t in tracks),
        )


def _extra_on_host(mine: _Times, peer: _Times, phase: int) -> float:
    """Return how much longer a host works in a phase than another. If that one seems to be held by its GPU, it may have
    worked instead. So this time is believed only as far as it is held longer than the first."""
    extra = mine.host[phase] - peer.host[phase]
    return max(0.0, extra - peer.held[phase], min(extra, peer.held[phase] - mine.held[phase]))


def _least(usual_us: float) -> float:
    return max(LEAST_US, LEAST_SHARE * usual_us)


def _medians_of_others(values: Mapping[int, float]) -> dict[int, float]:
    """Return for each rank the median of the values of all others. They are sorted only once."""
    order = sorted(values, key=values.__getitem__)
    middle = ((len(order) - 2) // 2, (len(order) - 1) // 2)  # the places among the others
    return {rank: sum(values[order[i if i < own else i + 1]] for i in middle) / 2 for own, rank in enumerate(order)}


def _goes_on(before: RankPace, now: RankPace) -> bool:
    has_risen = now.steps >= before.steps and now.busy_us >= before.busy_us and now.input_us >= before.input_us
    return has_risen and (before.device is None) == (now.device is None)


def _per_step(before: RankPace, now: RankPace) -> _Times:
    def spent(first: Sequence[int], second: Sequence[int]) -> list[float]:
        return [(b - a) / (now.steps - before.steps) for a, b in zip(first, second, strict=True)]

    busy, data, waiting = spent(*((p.busy_us, p.input_us, p.waiting_us) for p in (before, now)))
    was = before.device
    device = now.device
    if was is None or device is None:
        return _Times(busy + data, busy, data, waiting)
    (kernels,) = spent([was.kernels_us], [device.kernels_us])
    stream = spent(was.stream_us, device.stream_us)
    host = spent(was.host_us, device.host_us)
    return _Times(busy + data, busy, data, waiting, kernels, stream, host, spent(was.held_us, device.held_us))


def equals(partners: Mapping[int, Sequence[int]]) -> list[list[int]]:
    """Divide the ranks into stages. ``partners``: by rank, the distances to its neighbours in a pipeline.

    Ranks that are connected form a pipeline, in the order of their numbers. Without pipelines, all are one stage.
    """
    linked: dict[int, set[int]] = {rank: set() for rank in partners}
    for rank, distances in partners.items():
        for other in (rank + distance for distance in distances if rank + distance in linked):
            linked[rank].add(other)
            linked[other].add(rank)
    stages: dict[tuple[int, int], list[int]] = {}
    for first in sorted(linked):
        pipeline = []
        found = [first]
        while found:
            if (rank := found.pop()) in linked:
                pipeline.append(rank)
                found += linked.pop(rank)
        for place, rank in enumerate(sorted(pipeline)):
            stages.setdefault((len(pipeline), place), []).append(rank)
    return [sorted(ranks) for ranks in stages.values()]


class SlowLink(NamedTuple):
    """``round_trips_us``: between this host and others, by their node ids. ``usual_us``: between other hosts."""

    round_trips_us: Mapping[str, int]
    usual_us: int


def slow_links(measured_us: Measured, slowdown: float) -> dict[str, SlowLink]:
    """Return the hosts with a slow link, by node id.

    In a ring or a tree all ranks wait equally long for the slowest link, so their times cannot name it. Pairs of hosts
    can: each agent measures the round trip to two others, and so each host is in up to four pairs.

    1. A pair is slow if its round trip takes ``slowdown`` times as long as the usual one, and at least 2 ms longer.
    2. A host is a suspect if it is in at least two pairs, and even its fastest one is slow beside the fastest ones of
       the other hosts. So one fast pair clears a host, and two hosts alone name none.
    3. It is named if its pairs are also slow beside nine in ten of the pairs without a suspect, and no other host has
       two such pairs that are as slow. Otherwise the network itself is uneven, as between two sites.
    """
    pairs: dict[str, dict[str, int]] = {}
    for node, others in measured_us.items():
        for other, us in others.items():
            for one, two in ((node, other), (other, node)):
                known = pairs.setdefault(one, {})
                known[two] = min(us, known.get(two, us))
    if not pairs:
        return {}

    def is_slow(node: str, usual_us: int) -> bool:
        return min(pairs[node].values()) >= max(slowdown * usual_us, usual_us + LEAST_LINK_US)

    fastest_us = median_low(min(others.values()) for others in pairs.values())
    suspects = {node for node, others in pairs.items() if len(others) > 1 and is_slow(node, fastest_us)}
    of_rest = [
        sorted(us for other, us in pairs[node].items() if other not in suspects) for node in pairs.keys() - suspects
    ]
    rest = sorted(us for times in of_rest for us in times)
    if not rest:
        return {}
    high_us = max([rest[len(rest) * 9 // 10], *(times[-2] for times in of_rest if len(times) > 1)])
    return {node: SlowLink(pairs[node], median_low(rest)) for node in sorted(suspects) if is_slow(node, high_us)}
