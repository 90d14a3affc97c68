from __future__ import annotations

import pytest

from lmres.gemini.protocol.pace import MAX_LOSS_S, CapturePace, CostSpan, waiting_share


@pytest.fixture
def pace() -> CapturePace:
    return CapturePace(0, 0.01)


def test_a_fixed_interval_is_kept_whatever_it_costs() -> None:
    pace = CapturePace(5, 0.01)
    pace.passed(CostSpan(steps=5, wall_s=0.05, capture_s=0.04))
    assert [s for s in range(12) if pace.is_due(s)] == [5, 10]
    assert not pace.is_late(steps=5, since_s=1000)


WANTED = {
    "a cheap capture": (CostSpan(steps=10, wall_s=1.0005, capture_s=0.0005), 1),
    "just within the budget": (CostSpan(steps=10, wall_s=1.0007, capture_s=0.0007), 1),
    "just above it": (CostSpan(steps=10, wall_s=1.0008, capture_s=0.0008), 2),
    "a costly capture": (CostSpan(steps=10, wall_s=1.0028, capture_s=0.0028), 4),
    "a very costly one": (CostSpan(steps=10, wall_s=1.02, capture_s=0.02), 32),
    "the cost of each step counts": (CostSpan(steps=10, wall_s=1.0007, steps_s=0.005, capture_s=0.0007), 2),
    "the constant cost of other processes counts": (
        CostSpan(steps=10, wall_s=1.003, capture_s=0.003, beside_s=0.004),
        8,
    ),
    "as long as a device takes for a capture": (CostSpan(steps=10, wall_s=1.0, copy_steps=3), 4),
}


@pytest.mark.parametrize(("span", "wanted"), WANTED.values(), ids=WANTED)
def test_auto_requests_the_shortest_power_of_two_within_the_budget(
    pace: CapturePace, span: CostSpan, wanted: int
) -> None:
    pace.passed(span)
    assert pace.wanted == wanted


def test_replays_may_be_rarer_than_captures(pace: CapturePace) -> None:
    for replay_s in (0.1, 0.0001, 0.0001):
        pace.passed(CostSpan(steps=100, wall_s=10 + replay_s, capture_s=0.0, replay_s=replay_s))
    assert (pace.wanted, pace.replays_wanted) == (1, 512)


@pytest.mark.parametrize("step_s", [0.001, 0.005, 0.1, 3.0, 60.0])
def test_the_interval_never_takes_longer_than_a_fault_may_cost(pace: CapturePace, step_s: float) -> None:
    pace.passed(CostSpan(steps=10, wall_s=10 * step_s + 1000, capture_s=1000))
    assert pace.wanted == 1 or pace.wanted * step_s <= MAX_LOSS_S < 2 * pace.wanted * step_s


def test_slower_steps_are_noticed_before_the_next_capture(pace: CapturePace) -> None:
    pace.passed(CostSpan(steps=100, wall_s=0.2, capture_s=0.1))
    before = pace.wanted
    assert not pace.is_late(steps=10, since_s=MAX_LOSS_S - 1)
    assert pace.is_late(steps=10, since_s=MAX_LOSS_S)
    assert pace.wanted == 8 < before
    assert not pace.is_late(steps=10, since_s=MAX_LOSS_S)


@pytest.mark.parametrize(("steps", "step_s", "wanted"), [(1, 30.0, 1), (5, 1.0, 4), (50, 0.1, 32)])
def test_a_long_first_interval_is_shortened_for_slow_steps(steps: int, step_s: float, wanted: int) -> None:
    pace = CapturePace(0, 0.001)
    pace.interval = 64
    assert not pace.is_late(steps=63, since_s=MAX_LOSS_S - 1)
    assert pace.is_late(steps=steps, since_s=steps * step_s)
    assert pace.wanted == wanted


def test_one_costly_capture_does_not_count(pace: CapturePace) -> None:
    for cost_s in (0.0005, 0.5, 0.0005):
        pace.passed(CostSpan(steps=10, wall_s=1.0 + cost_s, capture_s=cost_s))
    assert pace.wanted == 1


def test_the_overhead_is_reported_by_source(pace: CapturePace) -> None:
    assert pace.overhead == {}
    pace.passed(CostSpan(steps=10, wall_s=1.0, steps_s=0.01, capture_s=0.02, replay_s=0.03, beside_s=0.04))
    assert pace.overhead == pytest.approx({"steps": 0.01, "captures": 0.02, "replays": 0.03, "beside": 0.04})


def test_the_measured_cost_does_not_jump_with_one_slow_capture_and_forgets_old_ones():
    pace = CapturePace(1, 0.01)
    for capture_s in (*[0.0001] * 3000, 0.05):
        pace.passed(CostSpan(steps=1, wall_s=0.01 + capture_s, capture_s=capture_s, beside_s=0.005))
    assert 0.01 < waiting_share(pace.overhead) < 0.015
    for _ in range(100):
        pace.passed(CostSpan(steps=100, wall_s=5.0, capture_s=0.1, replay_s=0.05))
    assert waiting_share(pace.overhead) == pytest.approx(0.03)


def test_step_zero_is_never_due() -> None:
    assert not CapturePace(1, 0.01).is_due(0)
