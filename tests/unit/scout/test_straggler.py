"""Finding ranks that are slower than their peers."""

from collections.abc import Callable, Mapping

import pytest

from lmres.scout.hangs.report import DeviceTiming, RankTiming
from lmres.scout.straggler import REPORT_COOLDOWN_MS, StragglerDetector, StragglerVerdict
from tests.support.messages import mentions

BUSY_US, INPUT_US = 20_000, 2_000
Costs = Callable[[int, int], tuple[int, int]]
"""The time per step of a rank in a window: busy and input microseconds."""


def usual(_rank: int, _window: int) -> tuple[int, int]:
    return BUSY_US, INPUT_US


def slow_in(rank: int, *, busy: float = 1.0, data: float = 1.0, since: int = 0, until: int = 10**6) -> Costs:
    def costs(r: int, window: int) -> tuple[int, int]:
        hit = r == rank and since <= window < until
        return round(BUSY_US * (busy if hit else 1)), round(INPUT_US * (data if hit else 1))

    return costs


class Run:
    """A run whose windows have ten steps of one second each."""

    def __init__(self, nodes: Mapping[str, tuple[int, ...]], *, slowdown: float = 1.5, windows: int = 3) -> None:
        self.nodes = nodes
        self.ranks = [r for ranks in nodes.values() for r in ranks]
        self.judge = StragglerDetector(ranks=len(self.ranks), slowdown=slowdown, windows=windows)
        self.totals = dict.fromkeys(self.ranks, (0, 0, 0))
        self.now_ms = 0
        self.window = 0
        self.see()

    def paces(self) -> dict[str, tuple[RankTiming, ...]]:
        def pace(r: int) -> RankTiming:
            steps, busy, data = self.totals[r]
            return RankTiming(rank=r, steps=steps, busy_us=busy, input_us=data, waiting_us=0)

        return {n: tuple(map(pace, ranks)) for n, ranks in self.nodes.items()}

    def see(self) -> tuple[StragglerVerdict, ...]:
        return self.judge.observe(self.paces(), self.now_ms)

    def go(
        self, windows: int, costs: Costs = usual, *, steps: int = 10, window_ms: int = 1_000
    ) -> list[StragglerVerdict]:
        found: list[StragglerVerdict] = []
        for _ in range(windows):
            for r in self.ranks:
                busy, data = costs(r, self.window)
                total = self.totals[r]
                self.totals[r] = (total[0] + steps, total[1] + steps * busy, total[2] + steps * data)
            self.now_ms += window_ms
            self.window += 1
            found += self.see()
        return found


def four() -> Run:
    return Run({"a": (0,), "b": (1,), "c": (2,), "d": (3,)})


def test_a_rank_that_computes_twice_as_long_is_reported_after_three_windows() -> None:
    run = four()
    assert run.go(2, slow_in(2, busy=2)) == []
    (found,) = run.go(1, slow_in(2, busy=2))
    assert (found.node_id, found.rank, found.cause) == ("c", 2, "compute")
    assert mentions(found.detail, "rank 2", "on c", "42.0 ms", "others 22.0 ms", "1.9 times", "3 windows", "computing")
    assert run.go(10, slow_in(2, busy=2)) == [], "once"


NOT_REPORTED: dict[str, Costs] = {
    "only two slow windows in a row": lambda r, w: slow_in(2, busy=2)(r, w) if w % 3 else usual(r, w),
    "all ranks become slow": lambda r, w: usual(r, w) if w < 3 else (4 * BUSY_US, 3 * INPUT_US),
    "a slow majority": lambda r, _w: (BUSY_US * (1 if r == 0 else 3), INPUT_US),
    "a small absolute difference": lambda r, _w: (4_000 if r == 2 else 1_000, 0),
    "a difference below the factor": slow_in(2, busy=1.4),
}


@pytest.mark.parametrize("costs", NOT_REPORTED.values(), ids=NOT_REPORTED)
def test_what_is_not_reported(costs: Costs) -> None:
    assert four().go(13, costs) == []


def test_a_larger_absolute_difference_is_reported() -> None:
    assert len(four().go(10, lambda r, _w: (7_000 if r == 2 else 1_000, 0))) == 1


NAMED = {
    "a slow loader": ({"a": (0,), "b": (1,), "c": (2,), "d": (3,)}, slow_in(1, data=12), ("b", 1, "input")),
    "one of two ranks": ({"a": (0,), "b": (1,)}, slow_in(0, busy=2), ("a", 0, "compute")),
    "one rank of a node": ({"a": (0, 1), "b": (2, 3)}, slow_in(3, busy=2), ("b", 3, "compute")),
}


@pytest.mark.parametrize(("nodes", "costs", "named"), NAMED.values(), ids=NAMED)
def test_a_slow_rank_is_named(nodes: dict[str, tuple[int, ...]], costs: Costs, named: tuple[str, int, str]) -> None:
    (found,) = Run(nodes).go(3, costs)
    assert (found.node_id, found.rank, found.cause) == named


def test_one_rank_has_no_peers() -> None:
    assert Run({"a": (0,)}).go(5, slow_in(0, busy=2)) == []


def test_if_all_ranks_of_a_node_are_slow_the_node_is_named() -> None:
    run = Run({"a": (0, 1), "b": (2, 3), "c": (4, 5)})
    (found,) = run.go(3, lambda r, _w: (BUSY_US * (2 if r in (2, 3) else 1), INPUT_US))
    assert (found.node_id, found.rank, found.cause) == ("b", None, "compute")
    assert mentions(found.detail, "2 ranks", "node b")
    assert run.go(10, lambda r, _w: (BUSY_US * (2 if r in (2, 3) else 1), INPUT_US)) == []


@pytest.mark.parametrize(("slow_windows", "more", "rank"), [(range(1, 9), 3, None), ([2], 1, 0)], ids=["node", "rank"])
def test_a_slow_rank_is_named_only_when_its_neighbour_is_slow_too_or_fast_again(slow_windows, more, rank) -> None:
    """If the ranks of a node become slow one by one, the node is reported once."""

    def costs(r: int, window: int) -> tuple[int, int]:
        return (2 * BUSY_US if r == 0 or (r == 1 and window in slow_windows) else BUSY_US), INPUT_US

    run = Run({"a": (0, 1), "b": (2, 3)})
    assert run.go(3, costs) == []
    (found,) = run.go(more, costs)
    assert (found.node_id, found.rank) == ("a", rank)


def test_a_rank_is_reported_again_only_after_it_was_fast_and_a_minute() -> None:
    run = four()
    assert len(run.go(3, slow_in(2, busy=2))) == 1
    run.go(1)
    assert run.go(5, slow_in(2, busy=2)) == []
    run.go(1)
    found = run.go(REPORT_COOLDOWN_MS // 1_000, slow_in(2, busy=2))
    assert len(found) == 1


def test_nothing_is_judged_before_all_ranks_have_reported() -> None:
    run = four()
    run.judge.ranks = 5
    assert run.go(5, slow_in(2, busy=2)) == []


@pytest.mark.parametrize(("steps", "window_ms"), [(9, 5_000), (50, 900)])
def test_a_window_needs_steps_and_time(steps: int, window_ms: int) -> None:
    run = four()
    assert run.go(3, slow_in(2, busy=2), steps=steps, window_ms=window_ms) == []
    assert len(run.go(3, slow_in(2, busy=2), steps=steps, window_ms=window_ms)) == 1


def test_counters_that_go_back_start_a_new_window() -> None:
    """A lease may still show the counters of the previous worker start."""
    run = four()
    run.go(2, slow_in(2, busy=2))
    run.totals = dict.fromkeys(run.ranks, (0, 0, 0))
    run.see()
    assert run.go(1, slow_in(2, busy=2)) != [], "two windows were whole"


def test_the_window_after_a_change_of_the_replicas_does_not_count() -> None:
    run = Run({"a": (0,), "b": (1,), "c": (2,)}, windows=1)
    run.judge.regroup(3, kept=(0, 1))
    run.see()
    assert run.go(1, slow_in(0, busy=3)) + run.go(3) == []


@pytest.mark.parametrize(("kept", "found"), [((0, 1), [1]), ((0, 2), [])])
def test_slow_windows_outlast_the_restart_of_another_replica_only(kept: tuple[int, ...], found: list[int]) -> None:
    run = Run({"a": (0,), "b": (1,), "c": (2,)})
    assert run.go(2, slow_in(1, busy=3)) == []
    run.judge.regroup(3, kept=kept)
    run.see()
    assert [slow.rank for slow in run.go(2, slow_in(1, busy=3))] == found


@pytest.mark.parametrize(("peer_host_ms", "expected"), [([75, 110, 115], [(1, "host")]), ([115, 110, 115], [])])
def test_a_slow_host_stays_slow_while_the_launch_queues_of_its_peers_fill(peer_host_ms, expected):
    def timing(rank, windows):
        scale = windows * 10_000  # from milliseconds per step to microseconds in all windows
        starved_ms = 117 if rank == 1 else 1
        host_us = 155 * scale if rank == 1 else sum(peer_host_ms[:windows]) * 10_000
        device = DeviceTiming(
            kernels_us=53 * scale,
            stream_us=(starved_ms * scale, 27 * scale, 26 * scale, 0, 0),
            host_us=(host_us, 5 * scale, 5 * scale, 0, 0),
            held_us=(0,) * 5,
        )
        busy_us = sum(device.stream_us)
        return RankTiming(
            rank=rank, steps=10 * windows, busy_us=busy_us, input_us=0, waiting_us=172 * scale - busy_us, device=device
        )

    detector = StragglerDetector(ranks=3, slowdown=1.5, windows=3)
    verdicts = []
    for windows in range(4):
        verdicts += detector.observe({f"node{rank}": [timing(rank, windows)] for rank in range(3)}, 2_000 * windows)
    assert [(verdict.rank, verdict.cause) for verdict in verdicts] == expected
