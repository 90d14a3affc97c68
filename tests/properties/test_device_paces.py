"""Stragglers among ranks with GPUs, in a model of hosts that run ahead of their devices and meet in collectives."""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass

from hypothesis import example, given, settings
from hypothesis import strategies as st

from lmres.adapters.watch.stream_times import StreamTimes
from lmres.scout.hangs.report import WORK_PHASES, DevicePace, RankPace
from lmres.scout.straggler import StragglerJudge

MS = 1_000_000
RANKS = 4
USER, FORWARD, BACKWARD, OPTIMIZER, LOADER = range(len(WORK_PHASES))


@dataclass(frozen=True)
class Job:
    """``host_ms`` and ``device_ms``: per step. ``loggers`` read their loss every ``log_every`` steps. ``depth``: of the
    launch queue. ``sharded``: collectives in the forward too. ``spread``: the host works in all phases."""

    host_ms: int
    device_ms: int
    loggers: tuple[int, ...] = ()
    log_every: int = 1
    depth: int = 1024
    sharded: bool = False
    spread: bool = False


class Rank:
    """A host's clock and a stream's clock. The device's own clock has another origin."""

    def __init__(self, rank: int, depth: int) -> None:
        self.rank, self.host_ns, self.stream_ns = rank, 0, 0
        self.queue: deque[int] = deque(maxlen=depth)
        self.times = StreamTimes()
        self._origin = -(rank + 1) * 10**12
        self.times.align(0, self._origin)

    def launch(self, duration_ns: int = 0) -> None:
        if len(self.queue) == self.queue.maxlen:
            self.host_ns = max(self.host_ns, self.queue[0])
        self.stream_ns = max(self.stream_ns, self.host_ns) + duration_ns
        self.queue.append(self.stream_ns)

    def enter(self, phase: int) -> None:
        queued_ns = self.host_ns
        self.launch()
        self.times.event(queued_ns, self.host_ns, self.stream_ns + self._origin)
        self.times.phase = phase

    def wait_until(self, end_ns: int) -> None:
        self.launch(end_ns - self.stream_ns)
        self.times.waited(self.host_ns, self.stream_ns + self._origin)

    def pace(self) -> RankPace:
        total = self.times.total
        stream, host, held = (tuple(ns // 1000 for ns in times) for times in (total.stream, total.host, total.held))
        return RankPace(
            rank=self.rank,
            steps=total.steps,
            busy_us=sum(stream[:LOADER]),
            input_us=stream[LOADER],
            waiting_us=total.waiting // 1000,
            device=DevicePace(kernels_us=total.kernels // 1000, stream_us=stream, host_us=host, held_us=held),
        )


def named(job: Job, host: dict[int, float], device: dict[int, float], *, since: int = 0) -> set[tuple[int | None, str]]:
    """Return all verdicts of a run in which hosts and devices are so many times slower from step ``since`` on."""
    ranks, chance = [Rank(rank, job.depth) for rank in range(RANKS)], random.Random(0)
    judge = StragglerJudge(ranks=RANKS, slowdown=1.5, windows=3)
    found: set[tuple[int | None, str]] = set()

    def work(phase: int, host_share: float, device_share: float) -> None:
        for rank in ranks:
            slow_host, slow_device = (of.get(rank.rank, 1) if step >= since else 1 for of in (host, device))
            rank.enter(phase)
            rank.host_ns += round(job.host_ms * MS * host_share * slow_host * chance.uniform(0.95, 1.05))
            for _ in range(4 if device_share else 0):
                rank.launch(round(job.device_ms * MS * device_share * slow_device / 4))

    def collective(phase: int) -> None:
        work(phase, 0, 0)
        end_ns = max(rank.stream_ns for rank in ranks) + MS
        for rank in ranks:
            rank.wait_until(end_ns)

    share = 0.25 if job.spread else 0
    for step in range(since + max(80, 7_000 // max(job.host_ms, job.device_ms))):
        work(USER, 1 - 3 * share, 0)
        for phase in (FORWARD, BACKWARD):
            work(phase, share, 0.45)
            if job.sharded or phase == BACKWARD:
                collective(phase)
        work(OPTIMIZER, share, 0.1)
        work(USER, 0, 0)
        for rank in ranks:
            rank.times.next_step(1)
            if rank.rank in job.loggers and step % job.log_every == 0:
                rank.host_ns = max(rank.host_ns, rank.stream_ns)
        paces = {f"node {rank.rank}": (rank.pace(),) for rank in ranks}
        found |= {(slow.rank, slow.cause) for slow in judge.see(paces, ranks[0].stream_ns // MS)}
    return found


def jobs(host_ms: st.SearchStrategy[int], device_ms: st.SearchStrategy[int]) -> st.SearchStrategy[Job]:
    return st.builds(
        Job,
        host_ms=host_ms,
        device_ms=device_ms,
        loggers=st.sampled_from([(), (0,), (0, 1), tuple(range(RANKS))]),
        log_every=st.sampled_from([1, 10, 50]),
        depth=st.integers(8, 1024),
        sharded=st.booleans(),
        spread=st.booleans(),
    )


ANY = jobs(st.integers(40, 300), st.integers(1, 300))
RANK = st.integers(0, RANKS - 1)
SINCE = st.sampled_from([0, 40])
FEW = settings(max_examples=30, deadline=None)


@FEW
@given(job=ANY, rank=RANK, host=st.floats(1, 1.1), device=st.floats(1, 1.1))
@example(job=Job(100, 100, loggers=(0,)), rank=0, host=1, device=1)  # only one host cannot run ahead
@example(job=Job(100, 5), rank=1, host=1.01, device=1)  # the hosts drift apart
@example(job=Job(100, 5, loggers=(0, 1, 2, 3), log_every=10), rank=1, host=1.1, device=1)  # again and again
def test_a_rank_that_is_hardly_slower_is_never_named(job: Job, rank: int, host: float, device: float) -> None:
    assert named(job, {rank: host}, {rank: device}) == set()


@FEW
@given(job=ANY, host=st.sampled_from([1, 3]), device=st.sampled_from([1, 3]))
def test_nobody_is_named_if_all_become_slow(job: Job, host: float, device: float) -> None:
    assert named(job, dict.fromkeys(range(RANKS), host), dict.fromkeys(range(RANKS), device), since=40) == set()


@FEW
@given(job=jobs(st.integers(1, 100), st.integers(100, 300)), rank=RANK, since=SINCE)
def test_a_slow_device_is_named(job: Job, rank: int, since: int) -> None:
    assert named(job, {}, {rank: 3}, since=since) == {(rank, "device")}


@FEW
@given(job=jobs(st.integers(100, 300), st.integers(1, 100)), rank=RANK, since=SINCE, times=st.sampled_from([3, 17]))
def test_a_slow_host_is_named(job: Job, rank: int, since: int, times: int) -> None:
    assert named(job, {rank: times}, {}, since=since) == {(rank, "host")}


def test_a_slow_host_that_keeps_its_device_busy_is_not_named() -> None:
    assert named(Job(host_ms=30, device_ms=200), {1: 3}, {}) == set()
