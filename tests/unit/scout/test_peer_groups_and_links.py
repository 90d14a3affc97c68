"""Which ranks are compared with each other, and which host a slow link points to."""

from collections.abc import Callable

import pytest

from lmres.adapters.detectors.watch.collectives import PipelineNeighborTracker
from lmres.link import page
from lmres.rendezvous.workers.progress import decode
from lmres.scout.hangs.report import RankTiming
from lmres.scout.straggler import StragglerDetector, StragglerVerdict, pipeline_stages

Exchanges = Callable[[int, int], tuple[list[int], list[int]]]
"""For a rank and a step: the ranks that it sends to, and those that it receives from."""


def stages_of(exchanges: Exchanges, ranks: int = 6) -> list[list[int]]:
    found = {}
    for rank in range(ranks):
        data = bytearray(page.PAGE_BYTES)
        page.HEADER.pack_into(data, 0, page.PAGE_MAGIC, page.PAGE_VERSION, 1)
        partners = PipelineNeighborTracker(data)
        for step in range(11):
            for sends, others in zip((True, False), exchanges(rank, step), strict=True):
                for other in others:
                    partners.record(other - rank, is_send=sends)
            page.HOST_TIMES.pack_into(data, page.HOST_TIMES_OFFSET, step + 1, 0, 0, 0, 0)
        found[rank] = decode(bytes(data), bytes(data)).partners
    return pipeline_stages(found)


def both_ways(others: list[int]) -> tuple[list[int], list[int]]:
    return others, others


def test_the_stages_of_pipelines_are_found_in_any_layout() -> None:
    by_stage = [[0, 1], [2, 3], [4, 5]]
    assert stages_of(lambda rank, _: both_ways([r for r in (rank - 2, rank + 2) if 0 <= r < 6])) == by_stage
    assert stages_of(lambda rank, _: both_ways([(rank - 2) % 6, (rank + 2) % 6])) == by_stage  # interleaved
    assert stages_of(lambda rank, _: both_ways([rank ^ 1])) == [[0, 2, 4], [1, 3, 5]]


@pytest.mark.parametrize(
    "exchanges",
    [
        lambda rank, _: ([(rank + 1) % 6], [(rank - 1) % 6]),
        lambda rank, _: ([0], []) if rank else ([], [1, 2, 3, 4, 5]),
        lambda rank, step: both_ways([rank ^ 1] if step < 3 else []),
        lambda rank, step: both_ways([rank ^ 1] if step % 5 == 0 else []),
    ],
    ids=["ring", "metrics", "at the start", "now and then"],
)
def test_other_exchanges_are_no_pipeline(exchanges: Exchanges) -> None:
    assert stages_of(exchanges) == [[0, 1, 2, 3, 4, 5]]


def judged(
    work_ms: list[int], *, width: int = 0, trip_us: Callable[[int, int], int] = lambda *_: 100, waiting_ms: int = 50
) -> list[StragglerVerdict]:
    """One rank on each node. ``width``: the ranks in a stage, 0 without a pipeline."""
    count, found = len(work_ms), []
    judge = StragglerDetector(ranks=count, slowdown=1.5, windows=3)
    ring = {n: [other for other in ((n + 1) % count, (n + 2) % count) if other != n] for n in range(count)}
    trips = {f"n{n}": {f"n{other}": trip_us(n, other) for other in others} for n, others in ring.items()}
    for steps in range(0, 100, 10):
        paces = {}
        for rank, ms in enumerate(work_ms):
            times = {"busy_us": 1000 * ms * steps, "input_us": 0, "waiting_us": 1000 * waiting_ms * steps}
            partners = tuple(d for d in (-width, width) if d and 0 <= rank + d < count)
            paces[f"n{rank}"] = [RankTiming(rank=rank, steps=steps, partners=partners, **times)]
        found += judge.observe(paces, 100 * steps, trips)
    return found


def test_a_rank_is_slow_beside_its_stage_and_certain_with_two_equals() -> None:
    assert judged([20, 20, 90, 90, 20, 20], width=2) == judged([20, 90, 20], width=1) == []
    assert [(s.rank, s.is_certain) for s in judged([20, 50, 90, 90], width=2)] == [(1, False)]
    assert [(s.rank, s.is_certain) for s in judged([20, 50, 20, 90, 90, 90], width=3)] == [(1, True)]


@pytest.mark.parametrize(("count", "slow"), [(3, {1}), (4, {0, 3}), (64, {7}), (64, {7, 8, 40})])
def test_hosts_whose_pairs_are_all_slow_are_named_once(count: int, slow: set[int]) -> None:
    found = judged([20] * count, trip_us=lambda *pair: 100 + 5000 * len(slow & set(pair)))
    assert sorted((s.node_id, s.rank, s.is_certain) for s in found) == sorted((f"n{n}", None, False) for n in slow)


@pytest.mark.parametrize(
    ("count", "trip_us", "waiting_ms"),
    [
        (2, lambda *_: 9000, 50),
        (5, lambda *_: 9000, 50),
        (5, lambda *pair: 9000 if set(pair) == {1, 2} else 100, 50),
        (5, lambda *pair: 1500 if 1 in pair else 100, 50),
        (5, lambda *pair: 9000 if 1 in pair else 100, 1),
        (16, lambda a, b: 100 if "AABAAABBBABBAABB"[a] == "AABAAABBBABBAABB"[b] else 9000, 50),
        (64, lambda a, b: 100 if (a in (5, 6, 30)) == (b in (5, 6, 30)) else 9000, 50),
    ],
    ids=["two hosts", "all slow", "one pair", "a little slower", "no rank waits", "two sites", "a small site"],
)
def test_no_host_is_named(count: int, trip_us: Callable[[int, int], int], waiting_ms: int) -> None:
    assert judged([20] * count, trip_us=trip_us, waiting_ms=waiting_ms) == []
