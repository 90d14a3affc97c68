"""The interval of snapshots follows their cost and the run's failures."""

import math
from random import Random

import pytest

from lmres.gemini.protocol.interval import (
    INITIAL_INTERVAL_S,
    MAX_TRIAL_SAMPLES,
    CostSample,
    IntervalConfig,
    IntervalTuner,
    blocking_fraction,
)
from lmres.gemini.protocol.slowdown import SlowdownEstimate

DAY_S = 86_400.0


def trained(pace, *, step_s, for_s, **costs):
    """Let the pace follow its own requests for so long. Return the seconds that its snapshots have cost, and those
    since the last one."""
    spent_s = 0.0
    while (work_s := pace.interval * step_s) <= for_s:
        span = CostSample(steps=pace.interval, wall_s=work_s + costs.get("capture_s", 0.0), **costs)
        pace.add_sample(span)
        pace.set_group_interval(pace.choice.steps)
        for_s, spent_s = for_s - work_s, spent_s + span.capture_s
    return spent_s, for_s


SHORT = {"step_s": 0.02, "for_s": 10, "capture_s": 0.003}
COSTLY = {"step_s": 3, "for_s": 150, "capture_s": 0.2}
LONG = {"step_s": 1, "for_s": DAY_S, "capture_s": 0.03}
CHOICES = {
    "a young run loses seconds": ({}, SHORT, 96, "failures"),
    "a healthy one becomes cheap": ({}, SHORT | {"for_s": DAY_S}, 896, "failures"),
    "a troubled one stays short": ({"run_s": 600, "failures": 15}, SHORT | {"capture_s": 0.001}, 20, "failures"),
    "after a failure an old run is young again": ({"run_s": 30 * DAY_S, "failures": 1}, SHORT, 96, "failures"),
    "the budget wins with slow steps": ({}, COSTLY, 7, "budget"),
    "it yields to two recent failures": ({"failure_ages_s": (60, 0)}, COSTLY, 3, "failures"),
    "more so to many": ({"failure_ages_s": (60, 45, 30, 15, 0)}, COSTLY, 2, "failures"),
    "but not to one": ({"failure_ages_s": (700, 0)}, COSTLY, 7, "budget"),
    "and only for ten minutes": ({"failure_ages_s": (500, 0)}, COSTLY, 7, "budget"),
    "replay has a share of it": ({"replay_steps": 10}, COSTLY, 10, "budget"),
    "checkpoints by time win over it": ({"checkpoint_interval_s": 10}, COSTLY, 3, "files"),
    "so do checkpoints by steps": ({"checkpoint_interval_steps": 5}, COSTLY, 5, "files"),
    "a bound wins over the budget": ({"max_interval_s": 7}, COSTLY, 2, "bound"),
    "and over a fixed interval": ({"max_interval_s": 7, "interval_steps": 5}, COSTLY, 2, "bound"),
    "a fixed interval stays": ({"interval_steps": 5}, {"step_s": 0.01, "for_s": 1, "capture_s": 0.04}, 5, "fixed"),
    "checkpoints by time": ({"checkpoint_interval_s": 30}, LONG, 28, "files"),
    "checkpoints by steps": ({"checkpoint_interval_steps": 10}, LONG, 10, "files"),
    "replicas are compared": ({}, {"step_s": 9, "for_s": 30 * DAY_S, "capture_s": 0.5}, 64, "corruption"),
    "processor time is assumed to count": ({}, {"step_s": 3, "for_s": 150, "background_s": 0.2}, 7, "budget"),
    "so is a long transfer": ({}, {"step_s": 9, "for_s": 900, "transfer_s": 20}, 12, "budget"),
    "a slow device": ({}, {"step_s": 1, "for_s": 60, "copy_steps": 3}, 3, "device"),
    "a replica needs fewer": ({"is_quorum_mode": True}, SHORT | {"for_s": 30}, 256, "failures"),
}


@pytest.mark.parametrize(("rules", "run", "steps", "reason"), CHOICES.values(), ids=CHOICES)
def test_the_interval_and_its_reason(rules, run, steps, reason):
    pace = IntervalTuner(IntervalConfig(**rules))
    trained(pace, **run)
    assert (pace.interval, pace.choice.reason) == (steps, reason)


@pytest.mark.slow
@pytest.mark.parametrize(("between_s", "step_s", "cost_s"), [(600, 0.05, 0.005), (3 * DAY_S, 9, 0.3)])
def test_without_knowing_the_rate_of_failures_it_loses_little_more_than_the_best_interval(between_s, step_s, cost_s):
    random, run_s, lost_s = Random(1), 0.0, 0.0
    for failures in range(40):
        pace = IntervalTuner(IntervalConfig(run_s=run_s, failures=failures))
        quiet_s = random.expovariate(1 / between_s)
        lost_s += sum(trained(pace, step_s=step_s, for_s=quiet_s, capture_s=cost_s))
        run_s += quiet_s
    assert lost_s / run_s < 1.3 * math.sqrt(2 * cost_s / between_s)


def test_monitoring_does_not_lengthen_the_interval():
    for paid_anyway_s in (0.0, 0.003, 0.5):
        pace = IntervalTuner(IntervalConfig())
        for _ in range(MAX_TRIAL_SAMPLES):
            pace.add_sample(CostSample(steps=10, wall_s=1.04, capture_s=0.04, agent_s=paid_anyway_s, patches_s=0.01))
        assert pace.choice.steps == 64


@pytest.mark.parametrize("slowdown", [None, SlowdownEstimate(0, 0)])
def test_neither_the_first_capture_nor_one_costly_one_sets_the_interval(slowdown):
    pace, chosen = IntervalTuner(IntervalConfig(slowdown=slowdown)), []
    for cost_s in (5, 5, *(0.003, 0.003, 5) * 3):
        pace.add_sample(CostSample(steps=1, wall_s=0.02 + cost_s, capture_s=cost_s))
        chosen.append(pace.choice.steps)
    assert chosen[0] == 4 and max(chosen) == chosen[-1] == 96


def test_slower_steps_are_noticed_before_the_next_capture():
    pace = IntervalTuner(IntervalConfig())
    trained(pace, step_s=0.02, for_s=10, capture_s=0.003)
    assert not pace.shorten_if_late(steps=10, since_s=INITIAL_INTERVAL_S - 1)
    assert pace.shorten_if_late(steps=10, since_s=INITIAL_INTERVAL_S) and pace.choice.steps == 10
    assert not pace.shorten_if_late(steps=10, since_s=INITIAL_INTERVAL_S)


@pytest.mark.parametrize(
    ("rules", "steps", "since_s", "wanted"),
    [
        ({"is_quorum_mode": True}, 1, 30.0, 1),
        ({"is_quorum_mode": True}, 50, 5.0, 32),
        ({"interval_steps": 1000, "max_interval_s": 2}, 20, 2.0, 20),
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
    pace = IntervalTuner(IntervalConfig(interval_steps=10))
    assert (pace.overhead(), pace.startup_cost_s) == ({}, None)
    costs = {"patches_s": 0.01, "capture_s": 0.02, "replay_s": 0.03, "background_s": 0.03, "agent_s": 0.01}
    for _ in range(10):
        pace.add_sample(CostSample(steps=10, wall_s=1, **costs))
    assert pace.overhead() == pytest.approx(
        {"steps": 0.01, "captures": 0.02, "copies": 0.03, "replays": 0.03, "beside": 0.01}
    )


@pytest.mark.parametrize("slowdown", [None, SlowdownEstimate(0.0, 0.001)], ids=["first start", "restart"])
def test_the_cost_of_the_first_steps_is_given_in_seconds_and_never_as_a_fraction(slowdown):
    pace = IntervalTuner(IntervalConfig(slowdown=slowdown))
    fractions = []
    startup_s = 0.0
    step = 1
    for capture_s in (2.0, 2.0, *[0.1] * 30):
        steps = pace.next_due_step(step + 1) - step
        step += steps
        pace.add_sample(CostSample(steps=steps, wall_s=0.5 * steps + capture_s, capture_s=capture_s))
        pace.set_group_interval(pace.choice.steps)
        if pace.overhead():
            fractions.append(blocking_fraction(pace.overhead()))
        else:
            startup_s += capture_s
    assert len(fractions) > 15 and max(fractions) < 0.015
    assert 4.0 < pace.startup_cost_s <= startup_s + 1e-9


def test_a_late_calibration_of_replay_is_a_one_time_cost():
    pace = IntervalTuner(IntervalConfig(interval_steps=1))
    for calibration_s in (*[0.0] * 10, 2.0):
        replay_s = 0.01 + calibration_s
        pace.add_sample(CostSample(steps=1, wall_s=0.99 + replay_s, replay_s=replay_s, calibration_s=calibration_s))
    assert (pace.overhead()["replays"], pace.startup_cost_s) == pytest.approx((0.01, 2.03))


def test_the_cost_of_a_trial_that_does_not_end_counts_as_steady():
    pace = IntervalTuner(IntervalConfig())
    for _ in range(100):
        pace.add_sample(CostSample(steps=10, wall_s=10, capture_s=1, transfer_s=20))
    assert (pace.choice.reason, blocking_fraction(pace.overhead())) == ("unmeasured", pytest.approx(0.1))


def test_short_intervals_are_forgotten_within_a_long_one():
    pace = IntervalTuner(IntervalConfig(interval_steps=1))
    for _ in range(4):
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


def test_the_periods_before_the_first_transfer_has_ended_do_not_use_up_the_trial():
    pace = IntervalTuner(IntervalConfig())
    trained(pace, step_s=1, for_s=13)
    trained(pace, step_s=1, for_s=14 * MAX_TRIAL_SAMPLES - 14, transfer_s=8)
    assert (pace.interval, pace.choice.reason) == (14, "unmeasured")
    trained(pace, step_s=1, for_s=70, transfer_s=8)
    assert pace.choice.reason == "budget"
