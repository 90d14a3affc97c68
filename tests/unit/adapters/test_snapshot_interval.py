"""The interval of snapshots follows their cost and the run's failures."""

import math
from random import Random

import pytest

from lmres.gemini.protocol.interval import (
    INITIAL_INTERVAL_S,
    CostSample,
    IntervalConfig,
    IntervalTuner,
    blocking_fraction,
)

DAY_S = 86_400.0


def trained(pace, *, step_s, for_s, **costs):
    """Let the pace follow its own requests for so long. Return the seconds that its snapshots have cost, and those
    since the last one."""
    spent_s = 0.0
    while (work_s := pace.interval * step_s) <= for_s:
        span = CostSample(steps=pace.interval, wall_s=work_s + costs.get("capture_s", 0.0), **costs)
        pace.add_sample(span)
        pace.set_group_interval(pace.choice.steps)
        for_s, spent_s = for_s - work_s, spent_s + span.cost_s
    return spent_s, for_s


CHOICES = {
    "a young run loses seconds": ({}, {"step_s": 0.02, "for_s": 10, "capture_s": 0.003}, 64, "failures"),
    "a healthy one becomes cheap": ({}, {"step_s": 0.02, "for_s": DAY_S, "capture_s": 0.003}, 1024, "failures"),
    "a troubled one stays short": (
        {"run_s": 600, "failures": 15},
        {"step_s": 0.02, "for_s": 10, "capture_s": 0.001},
        16,
        "failures",
    ),
    "after a failure an old run is young again": (
        {"run_s": 30 * DAY_S, "failures": 1},
        {"step_s": 0.02, "for_s": 10, "capture_s": 0.003},
        64,
        "failures",
    ),
    "the budget wins with slow steps": ({}, {"step_s": 3, "for_s": 120, "capture_s": 0.126}, 8, "budget"),
    "so it does over checkpoints": (
        {"checkpoint_interval_s": 5},
        {"step_s": 3, "for_s": 120, "capture_s": 0.126},
        8,
        "budget",
    ),
    "a bound wins over the budget": ({"max_interval_s": 7}, {"step_s": 3, "for_s": 60, "capture_s": 1}, 2, "bound"),
    "and over a fixed interval": ({"max_interval_s": 7, "interval_steps": 5}, {"step_s": 3, "for_s": 60}, 2, "bound"),
    "a fixed interval stays": ({"interval_steps": 5}, {"step_s": 0.01, "for_s": 1, "capture_s": 0.04}, 5, "fixed"),
    "checkpoints by time": (
        {"checkpoint_interval_s": 30},
        {"step_s": 1, "for_s": DAY_S, "capture_s": 0.03},
        16,
        "files",
    ),
    "checkpoints by steps": (
        {"checkpoint_interval_steps": 10},
        {"step_s": 1, "for_s": DAY_S, "capture_s": 0.03},
        8,
        "files",
    ),
    "replicas are compared": ({}, {"step_s": 9, "for_s": 30 * DAY_S, "capture_s": 0.5}, 64, "corruption"),
    "processor time counts": ({}, {"step_s": 3, "for_s": 120, "background_s": 0.126}, 8, "budget"),
    "a long transfer counts": ({}, {"step_s": 9, "for_s": 600, "safe_after_s": 5}, 4, "budget"),
    "a slow device": ({}, {"step_s": 1, "for_s": 60, "copy_steps": 3}, 4, "device"),
    "a replica needs fewer": (
        {"is_quorum_mode": True},
        {"step_s": 0.02, "for_s": 30, "capture_s": 0.003},
        256,
        "failures",
    ),
}


@pytest.mark.parametrize(("rules", "run", "steps", "reason"), CHOICES.values(), ids=CHOICES)
def test_the_interval_and_its_reason(rules, run, steps, reason):
    pace = IntervalTuner(IntervalConfig(**rules))
    trained(pace, **run)
    assert (pace.interval, pace.choice.reason) == (steps, reason)


@pytest.mark.parametrize(("between_s", "step_s", "cost_s"), [(600, 0.05, 0.005), (3 * DAY_S, 9, 0.3)])
def test_without_knowing_the_rate_of_failures_it_loses_little_more_than_the_best_interval(between_s, step_s, cost_s):
    random, run_s, lost_s = Random(1), 0.0, 0.0
    for failures in range(40):
        pace = IntervalTuner(IntervalConfig(run_s=run_s, failures=failures))
        quiet_s = random.expovariate(1 / between_s)
        lost_s += sum(trained(pace, step_s=step_s, for_s=quiet_s, capture_s=cost_s))
        run_s += quiet_s
    assert lost_s / run_s < 1.3 * math.sqrt(2 * cost_s / between_s)


def test_what_is_paid_anyway_takes_at_most_three_quarters_of_the_budget():
    for agent_s, steps in ((0.0, 64), (0.003, 128), (0.008, 256), (0.5, 256)):
        pace = IntervalTuner(IntervalConfig())
        for _ in range(5):
            pace.add_sample(CostSample(steps=10, wall_s=1.04, capture_s=0.04, agent_s=agent_s))
        assert pace.choice.steps == steps


def test_neither_the_first_capture_nor_one_costly_one_sets_the_interval():
    pace, chosen = IntervalTuner(IntervalConfig()), []
    for cost_s in (5, 0.003, 0.003, 5, 0.003):
        pace.add_sample(CostSample(steps=1, wall_s=0.02 + cost_s, capture_s=cost_s))
        chosen.append(pace.choice.steps)
    assert chosen == [4, 16, 64, 64, 64]


def test_slower_steps_are_noticed_before_the_next_capture():
    pace = IntervalTuner(IntervalConfig())
    trained(pace, step_s=0.02, for_s=10, capture_s=0.003)
    assert not pace.shorten_if_late(steps=10, since_s=INITIAL_INTERVAL_S - 1)
    assert pace.shorten_if_late(steps=10, since_s=INITIAL_INTERVAL_S) and pace.choice.steps == 8
    assert not pace.shorten_if_late(steps=10, since_s=INITIAL_INTERVAL_S)


@pytest.mark.parametrize(
    ("rules", "steps", "since_s", "wanted"),
    [
        ({"is_quorum_mode": True}, 1, 30.0, 1),
        ({"is_quorum_mode": True}, 50, 5.0, 32),
        ({"interval_steps": 1000, "max_interval_s": 2}, 20, 2.0, 16),
        ({"interval_steps": 1000}, 20, 2000.0, 0),
    ],
)
def test_a_long_first_interval_is_shortened_for_slow_steps_unless_it_is_fixed(rules, steps, since_s, wanted):
    pace = IntervalTuner(IntervalConfig(**rules))
    assert not pace.shorten_if_late(steps=steps, since_s=1.0)
    assert pace.shorten_if_late(steps=steps, since_s=since_s) == bool(wanted) and pace.choice.steps == wanted


def test_a_bound_adds_to_the_steps_of_a_fixed_interval():
    pace = IntervalTuner(IntervalConfig(interval_steps=5, max_interval_s=1))
    pace.set_group_interval(4)
    assert [step for step in range(12) if pace.is_due(step)] == [4, 5, 8, 10]


def test_the_overhead_is_reported_by_source():
    pace = IntervalTuner(IntervalConfig())
    assert pace.overhead() == {}
    pace.add_sample(
        CostSample(steps=10, wall_s=1, patches_s=0.01, capture_s=0.02, replay_s=0.03, background_s=0.03, agent_s=0.01)
    )
    assert pace.overhead() == pytest.approx({"steps": 0.01, "captures": 0.02, "replays": 0.03, "beside": 0.04})


def test_the_short_intervals_of_the_start_are_forgotten_within_a_long_one():
    pace = IntervalTuner(IntervalConfig())
    pace.add_sample(CostSample(steps=1, wall_s=3, capture_s=0.12))
    assert [blocking_fraction(pace.overhead(since_s, 0.12)) for since_s in (1, 45)] == pytest.approx([0.04, 0.005])


def test_the_measured_cost_does_not_jump_with_one_slow_capture_and_forgets_old_ones():
    pace = IntervalTuner(IntervalConfig(interval_steps=1))
    for capture_s in (*[0.0001] * 3000, 0.05):
        pace.add_sample(CostSample(steps=1, wall_s=0.01 + capture_s, capture_s=capture_s, background_s=0.005))
    assert 0.01 < blocking_fraction(pace.overhead()) < 0.015
    for _ in range(100):
        pace.add_sample(CostSample(steps=100, wall_s=5.0, capture_s=0.1, replay_s=0.05))
    assert blocking_fraction(pace.overhead()) == pytest.approx(0.03)
