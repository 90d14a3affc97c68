"""Stragglers among ranks with GPUs, in a model of hosts that run ahead of their devices and meet in collectives."""

import random
from collections import deque
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lmres.adapters.detectors.watch.stream_times import WAITING, StreamTimes
from lmres.scout.hangs.report import WORK_PHASES, DeviceTiming, RankTiming
from lmres.scout.straggler import StragglerDetector

MS = 1_000_000
RANKS = 4
ALL = tuple(range(RANKS))
SEEDS = range(15)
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
        self.times.align_clocks(0, self._origin)

    def launch(self, duration_ns: int = 0) -> None:
        if len(self.queue) == self.queue.maxlen:
            self.host_ns = max(self.host_ns, self.queue[0])
        self.stream_ns = max(self.stream_ns, self.host_ns) + duration_ns
        self.queue.append(self.stream_ns)

    def enter(self, phase: int) -> None:
        queued_ns = self.host_ns
        self.launch()
        self.times.record_event(queued_ns, self.host_ns, self.stream_ns + self._origin)
        self.times.phase = phase

    def wait_until(self, end_ns: int) -> None:
        self.launch(end_ns - self.stream_ns)
        self.times.record_wait(self.host_ns, self.stream_ns + self._origin)

    def pace(self) -> RankTiming:
        total = self.times.total
        stream, host, held = (tuple(ns // 1000 for ns in times) for times in (total.stream, total.host, total.blocked))
        return RankTiming(
            rank=self.rank,
            steps=total.steps,
            busy_us=sum(stream[:LOADER]),
            input_us=stream[LOADER],
            waiting_us=total.waiting // 1000,
            device=DeviceTiming(kernels_us=total.kernels // 1000, stream_us=stream, host_us=host, held_us=held),
        )


def named(job: Job, host: dict[int, float], device: dict[int, float], *, since: int = 0) -> set[tuple[int | None, str]]:
    """Return all verdicts of a run in which hosts and devices are so many times slower from step ``since`` on."""
    ranks, chance = [Rank(rank, job.depth) for rank in range(RANKS)], random.Random(0)
    judge = StragglerDetector(ranks=RANKS, slowdown=1.5, windows=3)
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
        found |= {(slow.rank, slow.cause) for slow in judge.observe(paces, ranks[0].stream_ns // MS)}
    return found


def job_of(chance: random.Random, host_ms: tuple[int, int], device_ms: tuple[int, int], depth: int) -> Job:
    return Job(
        host_ms=chance.randint(*host_ms),
        device_ms=chance.randint(*device_ms),
        loggers=chance.choice([(), (0,), (0, 1), ALL]),
        log_every=chance.choice([1, 10, 50]),
        depth=chance.choice([depth, chance.randint(depth, 1024)]),
        sharded=chance.random() < 0.5,
        spread=chance.random() < 0.5,
    )


@pytest.mark.parametrize("seed", SEEDS)
def test_a_rank_that_is_hardly_slower_is_not_named(seed: int) -> None:
    chance = random.Random(seed)
    job, rank = job_of(chance, (40, 300), (1, 300), 8), chance.randrange(RANKS)
    assert named(job, {rank: chance.uniform(1, 1.1)}, {rank: chance.uniform(1, 1.1)}) == set(), job


@pytest.mark.parametrize("seed", SEEDS)
def test_nobody_is_named_if_all_become_slow(seed: int) -> None:
    chance = random.Random(seed)
    job, (host, device) = job_of(chance, (40, 300), (1, 300), 8), chance.choice([(3, 1), (1, 3), (3, 3)])
    assert named(job, dict.fromkeys(ALL, host), dict.fromkeys(ALL, device), since=40) == set(), job


@pytest.mark.parametrize("seed", SEEDS)
def test_a_slow_device_is_named(seed: int) -> None:
    chance = random.Random(seed)
    job, rank = job_of(chance, (1, 100), (100, 300), 8), chance.randrange(RANKS)
    assert named(job, {}, {rank: 3}, since=chance.choice([0, 40])) == {(rank, "device")}, job


@pytest.mark.parametrize("seed", SEEDS)
def test_a_slow_host_is_named(seed: int) -> None:
    chance = random.Random(seed)
    job, rank = job_of(chance, (100, 300), (1, 100), 256), chance.randrange(RANKS)
    assert named(job, {rank: chance.choice([3, 17])}, {}, since=chance.choice([0, 40])) == {(rank, "host")}, job


@pytest.mark.parametrize(
    ("job", "host"),
    [
        pytest.param(Job(100, 100, loggers=(0,)), {}, id="only one host cannot run ahead"),
        pytest.param(Job(175, 224, loggers=(0, 1), depth=11, sharded=True), {}, id="the others only a little"),
        pytest.param(Job(290, 100, loggers=(0,), log_every=500), {}, id="late since the first step"),
        pytest.param(Job(100, 5), {1: 1.01}, id="the hosts drift apart"),
        pytest.param(Job(100, 5, loggers=ALL, log_every=10), {1: 1.1}, id="again after each sync"),
        pytest.param(Job(30, 200), {1: 3}, id="a slow host keeps its device busy"),
    ],
)
def test_a_rank_is_not_named_for_being_behind_the_others(job: Job, host: dict[int, float]) -> None:
    assert named(job, host, {}) == set()


def test_a_slow_host_is_found_among_many_ranks_of_which_half_wait_for_their_loss() -> None:
    def pace(rank: int, steps: int) -> RankTiming:
        stream, host, held = (110, 150, 0) if rank == 1 else (50, 50, 110) if rank % 2 == 0 else (0, 50, 0)
        user = [(steps * 1000 * ms, *(steps * 25_000,) * 2, 0, 0) for ms in (stream, host)]
        device = DeviceTiming(
            kernels_us=steps * 50_000, stream_us=user[0], host_us=user[1], held_us=(steps * 1000 * held, 0, 0, 0, 0)
        )
        busy_us = sum(user[0])
        waiting_us = steps * 160_000 - busy_us
        return RankTiming(rank=rank, steps=steps, busy_us=busy_us, input_us=0, waiting_us=waiting_us, device=device)

    for ranks in (3, 64, 1001):
        judge = StragglerDetector(ranks=ranks, slowdown=1.5, windows=1)
        for steps in (0, 10):
            found = judge.observe({str(rank): (pace(rank, steps),) for rank in range(ranks)}, steps * 160)
        assert [(slow.rank, slow.cause) for slow in found] == [(1, "host")]


TIME = st.integers(0, 10 * MS)


@given(st.lists(st.tuples(st.integers(0, WAITING), TIME, TIME, TIME), min_size=1, max_size=30))
def test_all_time_of_the_stream_is_counted_once(parts: list[tuple[int, int, int, int]]) -> None:
    rank = Rank(0, 4)
    rank.enter(USER)
    rank.times.next_step(0)
    for phase, host_ns, kernel_ns, wait_ns in parts:
        rank.enter(phase)
        rank.host_ns += host_ns
        rank.launch(kernel_ns)
        rank.enter(phase)
        rank.wait_until(rank.stream_ns + wait_ns)
        rank.times.next_step(1)
    total = rank.times.total
    assert (total.steps, sum(total.stream) + total.waiting) == (len(parts), rank.stream_ns)
    assert total.waiting >= sum(wait_ns for *_, wait_ns in parts)
    assert 0 <= total.kernels <= sum(total.stream)
    assert min(*total.host, *total.blocked) >= 0 and sum(total.host) + sum(total.blocked) <= rank.host_ns
