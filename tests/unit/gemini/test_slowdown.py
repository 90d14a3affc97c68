"""A snapshot is priced by what the steps show. The steps are simulated, and the tuner is real."""

from dataclasses import replace
from random import Random

import pytest

from lmres.gemini.protocol.interval import REFRESH_S, IntervalConfig
from tests.unit.gemini.simulated_job import Job, Training, reference_job, relative_loss

SLOW_COPIES = Job(step_s=1, noise=0.002, capture_s=0.005, transfer_s=8)
DEFAULTS = IntervalConfig(replay_steps=10)


def trained(job, for_s, config=DEFAULTS, seed=0):
    training = Training(job, config, Random(seed))
    training.run(for_s)
    return training


def test_a_copy_that_slows_nothing_is_followed_by_the_next_one_at_once():
    training = trained(replace(SLOW_COPIES, vault_s=0.5), 120)
    choice = training.tuner.choice
    assert (choice.steps, choice.reason, choice.is_cost_assumed) == (10, "transfer", False) and choice.cost_s < 0.03
    assert max(map(training.lag_at, range(120, 600))) <= 30


@pytest.mark.parametrize("slowdown", [0.05, 0.3])
@pytest.mark.parametrize("seed", range(3))
def test_a_slowdown_is_found_and_the_budget_holds(slowdown, seed):
    job = replace(SLOW_COPIES, slowdown=slowdown, noise=0.01)
    training = trained(job, 240, seed=seed)
    assert training.tuner.choice.cost_s == pytest.approx(job.cost_s, rel=0.3)
    spent_s = training.spent_s
    training.run(10_000)
    assert (training.spent_s - spent_s) / (10_000 - 240) <= DEFAULTS.overhead_budget


def test_a_cheap_snapshot_is_taken_at_every_step():
    training = trained(Job(step_s=9, noise=0.0001, capture_s=0.01, transfer_s=5), 600)
    assert training.tuner.choice.steps == 1


def test_noise_errs_on_the_side_of_fewer_snapshots():
    quiet = trained(SLOW_COPIES, 200).tuner.choice.steps
    noisy = [trained(replace(SLOW_COPIES, noise=0.2), 200, seed=seed).tuner.choice.steps for seed in range(20)]
    assert min(noisy) >= quiet and sorted(noisy)[5] >= 3 * quiet


def test_snapshots_without_a_gap_still_notice_a_slowdown_that_begins_later():
    training = trained(Job(step_s=1, noise=0.002, capture_s=0.001, transfer_s=3.5), 200)
    assert training.tuner.choice.steps <= 5
    training.job = replace(training.job, slowdown=0.2)
    training.run(5 * REFRESH_S)
    assert training.tuner.choice.cost_s == pytest.approx(training.job.cost_s, rel=0.3)


def test_the_next_workers_need_no_trial_but_believe_their_own_steps():
    earlier = trained(SLOW_COPIES, 200).tuner.choice.slowdown
    config = replace(DEFAULTS, slowdown=earlier)
    assert trained(SLOW_COPIES, 30, config).tuner.choice.reason == "transfer"
    job = replace(SLOW_COPIES, slowdown=0.2)
    assert trained(job, 5 * REFRESH_S, config).tuner.choice.cost_s == pytest.approx(job.cost_s, rel=0.3)


@pytest.mark.parametrize(
    ("slowdown", "slow_link_s", "spares_fast_link"),
    [(0.5, 20, True), (0.0, 20, False), (0.5, 900, False), (0.5, 0, False)],
)
def test_copies_leave_the_fast_network_only_if_that_loses_less_time(slowdown, slow_link_s, spares_fast_link):
    job = replace(SLOW_COPIES, slowdown=slowdown, slow_link_s=slow_link_s)
    assert trained(job, 200).tuner.choice.spares_fast_link == spares_fast_link


@pytest.mark.parametrize(("slowdown", "stays"), [(0.0, True), (0.5, False)])
def test_copies_return_to_the_fast_network_if_the_slow_one_slows_training_too(slowdown, stays):
    training = trained(replace(SLOW_COPIES, slowdown=0.5, slow_link_s=20), 200)
    training.tuner.set_group_link(spares_fast_link=True)
    training.job = replace(training.job, slowdown=slowdown, transfer_s=20)
    training.run(1500)
    assert training.tuner.choice.spares_fast_link == stays


@pytest.mark.parametrize(("state_gb", "link_gbps", "slowdown"), [(1, 100, 0.0), (112, 10, 0.0), (112, 100, 0.05)])
def test_the_tuner_loses_little_more_than_the_best_fixed_interval(state_gb, link_gbps, slowdown):
    limited = relative_loss(reference_job(state_gb, link_gbps, slowdown), mtbf_s=3600, faults=20)
    assert limited <= 1.25
