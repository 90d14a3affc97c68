"""Detect stragglers: ranks that are slower than their peers but still make progress.

All ranks wait for the slowest rank in each step, so their step times are equal. Only their *work* differs, which
excludes waiting for other ranks and file access. Work consists of computing (``busy_us``) and waiting for data
(``input_us``). Each rank is compared with its *peers*, the other ranks of its pipeline stage (``pipeline_stages``),
over several windows, as in arXiv 2410.12588 and 2411.01791:

1. A *window* closes when every rank has completed ``WINDOW_STEPS`` more steps and at least one second has passed.
2. A rank is *late* in a window if its work per step exceeds the peers' median by at least 5 ms and 20%. It is *slow* if
   the work also takes ``slowdown`` times that median. A slowdown of all ranks moves the median, so no rank is blamed.
3. A rank that is slow in ``windows`` consecutive windows is reported once per worker start. It is reported again only
   if it recovered in between and a minute has passed.
4. The cause is the activity that accounts for most of the extra time in these windows: computing or input.
5. If a node has several ranks and all are slow for the same cause, the node is reported instead of its ranks. A rank's
   report is therefore deferred while another rank on its node is slow, but not yet for enough windows. With one rank
   per node the two cases are indistinguishable, and the rank is reported.
6. A rank without peers is not evaluated. A single peer only shows that the two differ, so the verdict is not certain.

On GPUs the times come from device events, so the late rank is the rank whose GPU waits least for its peers. A healthy
rank can be late too: if only one rank reads its loss, only that rank's host cannot run ahead of the GPU. Rules 2 and 4
therefore compare kernel time and host time separately:

7. A late rank is slow if its kernels or its host work take ``slowdown`` times as long as on its peers, and this
   explains a delay of at least 5 ms and 20% of the peers' work. The cause is the device, the host or the input.
8. Hosts are compared phase by phase, and extra time counts only to the extent that it delays that phase on the GPU. A
   host that runs ahead blocks on the full launch queue in some phase, which must not offset a difference in another.
   That wait looks like work, and grows as the queue fills. So while a rank stays slow and its peers run ahead, it is
   compared with their lowest host time since it became slow.
9. Hosts that never wait for their GPU can keep a constant offset at equal speed. No host is therefore slow while steps
   take about as long as they did when no rank was late.

A node is also slow if its network link is slow (``find_slow_links``) while the ranks wait for each other for at least 5
ms and 20% of their work. Rule 3 applies here too. Such a verdict is never certain, because the collectives may use a
different network.

The ``RankTiming`` counters are cumulative since the workers started. If a counter decreases, a new window begins. They
cover only the steps that the workers have timed (``lmres.adapters.detectors.watch.sampling``). Two windows are not
consecutive if timing was off for ``MAX_GAP_MS`` between them.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median, median_low
from typing import Literal, NamedTuple, TypeAlias

from lmres.scout.hangs.report import WORK_PHASES, RankTiming
from lmres.system.formatting import pluralize

WINDOW_STEPS = 10
WINDOW_MS = 1_000
MAX_GAP_MS = 30_000
MIN_DELAY_US = 5_000
MIN_DELAY_FRACTION = 0.2
REPORT_COOLDOWN_MS = 60_000
MAX_PEERS = 32
"""Maximum number of peers that are sampled for the pairwise comparison with a late GPU rank."""

SlowCause = Literal["compute", "input", "device", "host", "link"]
_ACTIVITY: dict[SlowCause, str] = {
    "compute": "computing",
    "input": "waiting for its data",
    "device": "computing on its GPU",
    "host": "computing on its host",
}
_LOADER = WORK_PHASES.index("loader")
MIN_LINK_DELAY_US = 2_000

RoundTripTimes: TypeAlias = Mapping[str, Mapping[str, int]]
"""Round-trip times in microseconds, by the id of the measuring node and then by the id of the target node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StragglerVerdict:
    """A rank, node or network link that was found to be persistently slow.

    Attributes:
        rank: The slow rank, or None if the whole node or its link is slow.
        work_us: The straggler's work per step in the last window. For a link, its fastest round-trip time.
        usual_us: The median of the same measurement on the peers.
        detail: A description for the user.
        is_certain: Whether the evidence is strong enough to replace the node.
    """

    node_id: str
    rank: int | None = None
    cause: SlowCause
    work_us: int
    usual_us: int
    detail: str
    is_certain: bool = False

    def with_rank(self, rank: int) -> StragglerVerdict:
        """Return a copy with the rank renumbered, also in ``detail``, to match the number that the program uses."""
        return replace(self, rank=rank, detail=self.detail.replace(f"rank {self.rank} ", f"rank {rank} ", 1))


class _StepTimes(NamedTuple):
    """One rank's mean times per step over a window, in microseconds.

    Attributes:
        work: The sum of ``busy`` and ``data``.
        busy: Time spent computing.
        data: Time spent waiting for input data.
        waiting: Time spent waiting for other ranks.
        kernels: Time that the GPU spent on kernels that were already queued.
        stream: GPU time in each of ``WORK_PHASES``. Empty without a GPU, as are ``host`` and ``blocked``.
        host: The host's work in each phase.
        blocked: The time in each phase during which the host may have been waiting for its GPU.
    """

    work: float
    busy: float
    data: float
    waiting: float
    kernels: float = 0.0
    stream: Sequence[float] = ()
    host: Sequence[float] = ()
    blocked: Sequence[float] = ()


@dataclass(slots=True)
class _SlowStreak:
    """The measurements of one rank or link over its current streak of slow windows, and when it was last reported."""

    streak: int = 0
    excess_us: dict[SlowCause, float] = field(default_factory=dict)
    work_us: float = 0.0
    usual_us: float = 0.0
    num_peers: int = 0
    """The number of other ranks in the same pipeline stage."""
    peer_host_work_us: float = math.inf
    """The peers' host work that the rank was last compared with during this streak."""
    reported_ms: int | None = None
    recovered: bool = True

    @property
    def cause(self) -> SlowCause:
        return max(self.excess_us, key=self.excess_us.__getitem__, default="compute")

    def may_report(self, now_ms: int) -> bool:
        return self.reported_ms is None or (self.recovered and now_ms - self.reported_ms >= REPORT_COOLDOWN_MS)

    def reset(self) -> None:
        self.streak = 0
        self.excess_us = {}
        self.peer_host_work_us = math.inf
        self.recovered = True


@dataclass(slots=True)
class StragglerDetector:
    """Detects slow ranks and links from the timings of one worker start.

    Attributes:
        ranks: The number of ranks. Nothing is evaluated until all of them have reported.
        slowdown: How many times longer than its peers a rank must take to count as slow.
        windows: The number of consecutive slow windows before a straggler is reported.
    """

    ranks: int
    slowdown: float
    windows: int
    _window_start: dict[int, RankTiming] = field(default_factory=dict)
    _last: dict[int, RankTiming] = field(default_factory=dict)
    _window_start_ms: int = 0
    _balanced_step_us: float = 0.0
    """How long a step took in the last window in which no rank was late."""
    _rank_streaks: dict[int, _SlowStreak] = field(default_factory=dict)
    _link_streaks: dict[str, _SlowStreak] = field(default_factory=dict)
    _skips_window: bool = False

    def regroup(self, ranks: int, *, kept: Collection[int]) -> None:
        """Adapt to a membership change, and discard the next window.

        Args:
            ranks: The new number of ranks.
            kept: The ranks that were not restarted, and so keep their streaks of slow windows.
        """
        self.ranks = ranks
        self._window_start = {}
        self._skips_window = True
        self._rank_streaks = {rank: track for rank, track in self._rank_streaks.items() if rank in kept}

    def observe(
        self, timings: Mapping[str, Iterable[RankTiming]], now_ms: int, round_trips_us: RoundTripTimes | None = None
    ) -> tuple[StragglerVerdict, ...]:
        """Process the latest timings, and return newly detected stragglers, ordered by rank.

        Args:
            timings: The latest cumulative timing of each rank, grouped by node id.
            now_ms: The current time.
            round_trips_us: The round-trip times between nodes, for detecting slow links.
        """
        node_by_rank = {sample.rank: node_id for node_id, samples in timings.items() for sample in samples}
        latest = {sample.rank: sample for samples in timings.values() for sample in samples}
        times = self._close_window(latest, now_ms)
        if times is None:
            return ()

        step_us = median(timing.work + timing.waiting for timing in times.values())
        stages = pipeline_stages({rank: sample.partners for rank, sample in latest.items()})
        is_balanced = True
        for stage in stages:
            if not self._compare_stage({rank: times[rank] for rank in stage}, step_us):
                is_balanced = False
        if is_balanced:
            self._balanced_step_us = step_us

        median_wait_us = median(timing.waiting for timing in times.values())
        median_work_us = median(timing.work for timing in times.values())
        links = {}
        if round_trips_us and median_wait_us >= _min_delay_us(median_work_us):
            links = find_slow_links(round_trips_us, self.slowdown)
        return (*self._report_slow_links(links, timings, now_ms), *self._report_slow_ranks(node_by_rank, now_ms))

    def _close_window(self, latest: dict[int, RankTiming], now_ms: int) -> dict[int, _StepTimes] | None:
        """Close the current window if it is complete. Return each rank's step times, or None if it yields none."""
        if len(latest) < max(2, self.ranks):
            return None
        mixes_cpu_and_gpu = len({sample.device is None for sample in latest.values()}) > 1
        if mixes_cpu_and_gpu:
            return None

        previous = self._last
        self._last = latest
        has_same_ranks = latest.keys() == self._window_start.keys()
        if not has_same_ranks or not all(_is_continuation(previous[rank], sample) for rank, sample in latest.items()):
            self._window_start = latest
            self._window_start_ms = now_ms
            return None

        has_enough_steps = all(
            sample.steps - self._window_start[rank].steps >= WINDOW_STEPS for rank, sample in latest.items()
        )
        if not has_enough_steps or now_ms - self._window_start_ms < WINDOW_MS:
            return None

        times = {rank: _per_step(self._window_start[rank], sample) for rank, sample in latest.items()}
        timed_us = max(
            (timing.work + timing.waiting) * (latest[rank].steps - self._window_start[rank].steps)
            for rank, timing in times.items()
        )
        if now_ms - self._window_start_ms > MAX_GAP_MS + 2 * timed_us / 1000:
            for track in (*self._rank_streaks.values(), *self._link_streaks.values()):
                track.reset()
        self._window_start = latest
        self._window_start_ms = now_ms
        if self._skips_window:
            self._skips_window = False
            return None
        return times

    def _compare_stage(self, times: Mapping[int, _StepTimes], step_us: float) -> bool:
        """Compare the ranks of one pipeline stage and update their slow streaks. Return True if no rank was late."""
        if len(times) == 1:
            for rank in times:
                self._rank_streaks.setdefault(rank, _SlowStreak()).reset()
            return True

        peer_work_us = _medians_of_others({rank: timing.work for rank, timing in times.items()})
        peer_busy_us = _medians_of_others({rank: timing.busy for rank, timing in times.items()})
        peer_data_us = _medians_of_others({rank: timing.data for rank, timing in times.items()})
        stride = 1 + len(times) // MAX_PEERS
        sampled_ranks = sorted(times)[::stride]

        is_balanced = True
        for rank, timing in sorted(times.items()):
            usual_us = peer_work_us[rank]
            track = self._rank_streaks.setdefault(rank, _SlowStreak())
            track.work_us = timing.work
            track.usual_us = usual_us
            track.num_peers = len(times) - 1

            excess: dict[SlowCause, float] = {}
            if timing.work - usual_us >= _min_delay_us(usual_us):
                is_balanced = False
                if timing.stream:
                    peers = [times[peer] for peer in sampled_ranks if peer != rank]
                    excess = self._excess_on_device(timing, peers, track, step_us)
                elif timing.work >= self.slowdown * usual_us:
                    excess = {"compute": timing.busy - peer_busy_us[rank], "input": timing.data - peer_data_us[rank]}

            if not excess:
                track.reset()
                continue
            track.streak += 1
            for cause, spent_us in excess.items():
                track.excess_us[cause] = track.excess_us.get(cause, 0.0) + spent_us
        return is_balanced

    def _report_slow_links(
        self, links: Mapping[str, SlowLink], nodes: Iterable[str], now_ms: int
    ) -> list[StragglerVerdict]:
        """Update each node's streak of windows with a slow link, and return the verdicts that are due."""
        self._link_streaks = {node_id: self._link_streaks.get(node_id) or _SlowStreak() for node_id in sorted(nodes)}
        verdicts = []
        for node_id, track in self._link_streaks.items():
            if node_id not in links:
                track.reset()
                continue
            track.streak += 1
            if track.streak >= self.windows and track.may_report(now_ms):
                track.reported_ms = now_ms
                track.recovered = False
                trips_us, usual_us = links[node_id]
                trips = ", ".join(f"{us / 1000:.1f} ms with {other}" for other, us in sorted(trips_us.items()))
                detail = (
                    f"the link of node {node_id} is slow, in {pluralize(track.streak, 'window')} in a row: "
                    f"a round trip takes {trips}, compared with {usual_us / 1000:.2f} ms between other nodes"
                )
                fastest_us = min(trips_us.values())
                verdicts.append(
                    StragglerVerdict(
                        node_id=node_id, cause="link", work_us=fastest_us, usual_us=usual_us, detail=detail
                    )
                )
        return verdicts

    def _excess_on_device(
        self, timing: _StepTimes, peers: Sequence[_StepTimes], track: _SlowStreak, step_us: float
    ) -> dict[SlowCause, float]:
        """Attribute a late GPU rank's delay to its device, host or input (rules 7 to 9 in the module docstring).

        Args:
            timing: The late rank's step times.
            peers: The step times of a sample of its peers.
            track: The rank's streak. Its ``peer_host_work_us`` is updated.
            step_us: The median step duration in this window.

        Returns:
            The extra microseconds per step by cause, or an empty dict if the rank is late but not slow.
        """
        usual_us = track.usual_us
        peer_kernels_us = median(peer.kernels for peer in peers)
        extra_kernels_us = max(0.0, timing.kernels - peer_kernels_us)

        # By phase: the extra work of the host, and how much of it delays the GPU.
        extra_host_us = []
        host_delays_us = []
        for phase in range(len(WORK_PHASES)):
            extra_us = median(_extra_on_host(timing, peer, phase) for peer in peers)
            extra_stream_us = max(0.0, median(timing.stream[phase] - peer.stream[phase] for peer in peers))
            extra_host_us.append(extra_us)
            host_delays_us.append(min(extra_us, extra_stream_us))
        host_delay_us = sum(host_delays_us)

        delay_us = min(timing.work - usual_us, extra_kernels_us + host_delay_us)
        if delay_us < _min_delay_us(usual_us):
            return {}
        has_slow_kernels = timing.kernels >= self.slowdown * peer_kernels_us
        if has_slow_kernels and extra_kernels_us >= max(MIN_DELAY_US, MIN_DELAY_FRACTION * delay_us):
            return {"device": delay_us}

        # A slow host also works while its GPU finishes the previous step, which is measured as blocked time.
        hidden_work_us = []
        for phase, phase_delay_us in enumerate(host_delays_us):
            extra_blocked_us = max(0.0, median(timing.blocked[phase] - peer.blocked[phase] for peer in peers))
            hidden_work_us.append(min(phase_delay_us, extra_blocked_us))
        host_work_us = sum(timing.host) + sum(hidden_work_us)
        peer_host_work_us = sum(timing.host) - sum(extra_host_us)
        peers_run_ahead = usual_us - peer_kernels_us < _min_delay_us(usual_us)  # their GPUs never wait for their hosts
        if peers_run_ahead:
            peer_host_work_us = min(peer_host_work_us, track.peer_host_work_us)
        track.peer_host_work_us = peer_host_work_us
        if host_work_us < self.slowdown * peer_host_work_us or host_delay_us < _min_delay_us(usual_us):
            return {}

        is_step_time_normal = self._balanced_step_us / 2 < step_us < self._balanced_step_us + delay_us / 3
        if is_step_time_normal:
            return {}
        return {"host": host_delay_us - host_delays_us[_LOADER], "input": host_delays_us[_LOADER]}

    def _report_slow_ranks(self, nodes: Mapping[int, str], now_ms: int) -> tuple[StragglerVerdict, ...]:
        """Return the verdicts that are due, merging the ranks of a uniformly slow node into a single verdict."""
        slow_ranks = [rank for rank, track in sorted(self._rank_streaks.items()) if track.streak >= self.windows]
        due_ranks = [rank for rank in slow_ranks if self._rank_streaks[rank].may_report(now_ms)]

        verdicts: list[StragglerVerdict] = []
        for node_id in sorted({nodes[rank] for rank in due_ranks}):
            node_ranks = [rank for rank, node in nodes.items() if node == node_id]
            if any(0 < self._rank_streaks[rank].streak < self.windows for rank in node_ranks):
                continue

            causes = {self._rank_streaks[rank].cause for rank in node_ranks}
            is_whole_node = len(node_ranks) > 1 and all(rank in slow_ranks for rank in node_ranks) and len(causes) == 1
            if is_whole_node:
                reported_ranks = node_ranks
                verdicts.append(self._make_verdict(node_id, None, node_ranks))
            else:
                reported_ranks = [rank for rank in due_ranks if nodes[rank] == node_id]
                verdicts += [self._make_verdict(node_id, rank, [rank]) for rank in reported_ranks]

            for rank in reported_ranks:
                track = self._rank_streaks[rank]
                track.reported_ms = now_ms
                track.recovered = False

        verdicts.sort(key=lambda verdict: (-1 if verdict.rank is None else verdict.rank, verdict.node_id))
        return tuple(verdicts)

    def _make_verdict(self, node_id: str, rank: int | None, ranks: list[int]) -> StragglerVerdict:
        tracks = [self._rank_streaks[slow_rank] for slow_rank in ranks]
        work = median(track.work_us for track in tracks)
        usual = median(track.usual_us for track in tracks)
        cause = tracks[0].cause

        if rank is not None:
            subject = f"rank {rank} on {node_id}"
        else:
            subject = f"each of the {len(ranks)} ranks of node {node_id}"
        ratio = f", {work / usual:.1f} times as long" if usual > 0 else ""
        if tracks[0].num_peers == len(self._last) - 1:
            others = "the others"
        else:
            others = "the others of the same stage"
        detail = (
            f"{subject} works {work / 1000:.1f} ms per step, {others} {usual / 1000:.1f} ms{ratio}, "
            f"in {pluralize(min(track.streak for track in tracks), 'window')} in a row; "
            f"the extra time is spent on {_ACTIVITY[cause]}"
        )
        return StragglerVerdict(
            node_id=node_id,
            rank=rank,
            cause=cause,
            work_us=round(work),
            usual_us=round(usual),
            detail=detail,
            is_certain=all(track.num_peers > 1 for track in tracks),
        )


def _extra_on_host(timing: _StepTimes, peer: _StepTimes, phase: int) -> float:
    """Return a conservative estimate of how much longer a rank's host works in a phase than a peer's host.

    The peer may have been working while it appeared blocked on its GPU. Its blocked time therefore counts as waiting
    only to the extent that it exceeds this rank's blocked time.
    """
    extra = timing.host[phase] - peer.host[phase]
    return max(0.0, extra - peer.blocked[phase], min(extra, peer.blocked[phase] - timing.blocked[phase]))


def _min_delay_us(usual_us: float) -> float:
    return max(MIN_DELAY_US, MIN_DELAY_FRACTION * usual_us)


def _medians_of_others(values: Mapping[int, float]) -> dict[int, float]:
    """Return, for each rank, the median of all other ranks' values, using a single sort."""
    order = sorted(values, key=values.__getitem__)
    middle = ((len(order) - 2) // 2, (len(order) - 1) // 2)  # median indices once one rank is removed
    medians = {}
    for position, rank in enumerate(order):
        lower, upper = (order[i if i < position else i + 1] for i in middle)
        medians[rank] = (values[lower] + values[upper]) / 2
    return medians


def _is_continuation(before: RankTiming, after: RankTiming) -> bool:
    """Return whether two timings are comparable: no counter was reset, and both or neither come from a GPU."""
    has_risen = after.steps >= before.steps and after.busy_us >= before.busy_us and after.input_us >= before.input_us
    return has_risen and (before.device is None) == (after.device is None)


def _per_step(before: RankTiming, after: RankTiming) -> _StepTimes:
    """Compute the mean times per step between two cumulative timings."""
    steps = after.steps - before.steps
    busy = (after.busy_us - before.busy_us) / steps
    data = (after.input_us - before.input_us) / steps
    waiting = (after.waiting_us - before.waiting_us) / steps
    if before.device is None or after.device is None:
        return _StepTimes(work=busy + data, busy=busy, data=data, waiting=waiting)

    def by_phase(start_us: Sequence[int], end_us: Sequence[int]) -> list[float]:
        return [(end - start) / steps for start, end in zip(start_us, end_us, strict=True)]

    return _StepTimes(
        work=busy + data,
        busy=busy,
        data=data,
        waiting=waiting,
        kernels=(after.device.kernels_us - before.device.kernels_us) / steps,
        stream=by_phase(before.device.stream_us, after.device.stream_us),
        host=by_phase(before.device.host_us, after.device.host_us),
        blocked=by_phase(before.device.held_us, after.device.held_us),
    )


def pipeline_stages(partners: Mapping[int, Sequence[int]]) -> list[list[int]]:
    """Group the ranks by pipeline stage.

    Connected ranks form a pipeline, whose stages are in rank order. Without pipelines, all ranks are in one stage.

    Args:
        partners: For each rank, the rank offsets of its pipeline neighbors.
    """
    neighbors: dict[int, set[int]] = {rank: set() for rank in partners}
    for rank, distances in partners.items():
        for distance in distances:
            neighbor = rank + distance
            if neighbor in neighbors:
                neighbors[rank].add(neighbor)
                neighbors[neighbor].add(rank)

    stages: dict[tuple[int, int], list[int]] = {}
    for first in sorted(neighbors):
        pipeline = []
        pending = [first]
        while pending:
            rank = pending.pop()
            if rank in neighbors:
                pipeline.append(rank)
                pending += neighbors.pop(rank)
        for stage, rank in enumerate(sorted(pipeline)):
            stages.setdefault((len(pipeline), stage), []).append(rank)
    return [sorted(ranks) for ranks in stages.values()]


class SlowLink(NamedTuple):
    """The measurements that show a host's network link to be slow.

    Attributes:
        round_trips_us: The round-trip times between this host and its peers, by their node ids.
        usual_us: The median round-trip time between healthy hosts.
    """

    round_trips_us: Mapping[str, int]
    usual_us: int


def find_slow_links(measured_us: RoundTripTimes, slowdown: float) -> dict[str, SlowLink]:
    """Find the hosts whose network link is slow, and return their measurements by node id.

    In a ring or tree collective, all ranks wait equally long for the slowest link, so their timings cannot identify it.
    Pairwise measurements can: each agent measures the round trip to two peers, so each host is in up to four pairs.

    1. A pair is slow if its round trip takes ``slowdown`` times the reference time, and at least 2 ms longer.
    2. A host is a suspect if it is in at least two pairs, and even its fastest pair is slow compared with the other
       hosts' fastest pairs. A single fast pair thus clears a host, and with only two hosts neither is a suspect.
    3. A suspect is reported if its pairs are also slow compared with the 90th percentile of the pairs without a
       suspect, and no other host has two such pairs that are as slow. Otherwise the network itself is uneven, for
       example between two sites.
    """
    pairs: dict[str, dict[str, int]] = {}
    for node, others in measured_us.items():
        for other, trip_us in others.items():
            for source, target in ((node, other), (other, node)):
                round_trips = pairs.setdefault(source, {})
                round_trips[target] = min(trip_us, round_trips.get(target, trip_us))
    if not pairs:
        return {}

    def is_slow(node: str, usual_us: int) -> bool:
        return min(pairs[node].values()) >= max(slowdown * usual_us, usual_us + MIN_LINK_DELAY_US)

    fastest_us = median_low(min(others.values()) for others in pairs.values())
    suspects = {node for node, others in pairs.items() if len(others) > 1 and is_slow(node, fastest_us)}
    healthy_by_node = [
        sorted(trip_us for other, trip_us in pairs[node].items() if other not in suspects)
        for node in pairs.keys() - suspects
    ]
    healthy_us = sorted(trip_us for times in healthy_by_node for trip_us in times)
    if not healthy_us:
        return {}

    percentile_90_us = healthy_us[len(healthy_us) * 9 // 10]
    second_slowest_us = [times[-2] for times in healthy_by_node if len(times) > 1]
    threshold_us = max([percentile_90_us, *second_slowest_us])
    return {
        node: SlowLink(pairs[node], median_low(healthy_us)) for node in sorted(suspects) if is_slow(node, threshold_us)
    }
