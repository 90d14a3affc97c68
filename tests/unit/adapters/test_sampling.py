"""The steps in which collectives are recorded, with a simulated clock and without a process group."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from lmres.adapters.detectors.watch import sampling
from lmres.adapters.runtime.step_hooks import HookCost
from lmres.adapters.verification import ranks
from lmres.link import page
from lmres.link.settings import WatchSettings

SECOND = 1_000_000_000


@pytest.fixture
def train(monkeypatch):
    """Return a function that trains with these step times, and returns the ranges of the recorded steps."""
    clock = SimpleNamespace(now=1)
    times = {"monotonic_ns": lambda: clock.now, "monotonic": lambda: -1.0, "clock_gettime_ns": lambda _: clock.now}
    monkeypatch.setattr(sampling, "time", SimpleNamespace(**times, CLOCK_REALTIME=0))
    monkeypatch.setattr(sampling, "cost", HookCost())
    monkeypatch.setattr(sampling, "CallSiteProfiler", lambda _: SimpleNamespace(due_s=0.0))
    monkeypatch.setattr(sampling, "RecorderReader", lambda *_: Mock(training_backends=[], problem=lambda: ""))
    monkeypatch.setattr(sampling.cuda_graphs, "before_recording", [])
    monkeypatch.setattr(sampling.step_hooks, "count_users", [])

    def train(steps, step_s, recording_s, **settings):
        watch = Mock(is_detailed=True, phase_times_ns=[0] * 9)
        collectives = Mock(
            uses={("0", "cuda"): None},
            graphed=Mock(has_collectives=False),
            install=lambda: setattr(watch, "is_detailed", True),
            remove=lambda: setattr(watch, "is_detailed", False),
        )
        session = Mock(page=bytearray(page.PAGE_BYTES))
        sampler = sampling.StepSampler(watch, collectives, session, WatchSettings(**settings))
        sampler.has_inspector = True
        recorded = []
        for step in range(1, steps + 1):
            clock.now += round(step_s(step) * SECOND)
            if watch.is_detailed:
                clock.now += round(recording_s * SECOND)
                sampling.cost.collectives_ns += round(recording_s * SECOND)
                if not recorded or recorded[-1][1] != step - 1:
                    recorded.append([step, step])
                recorded[-1][1] = step
            sampler.on_step(step)
        watch.handle_error.assert_not_called()
        return [range(first, last + 1) for first, last in recorded]

    return train


def test_a_healthy_large_job_is_recorded_at_its_start_and_then_within_a_tenth_of_the_budget(train):
    first, second = train(10_000, lambda step: 8.6, 1.0)
    assert first.start == 1 and sampling.COUNTED_STEPS < len(first) < 70
    assert second.start == 8193 and len(second) * 1.0 < 0.001 * 8.6 * 8192


def test_a_slowdown_begins_a_survey_but_single_slow_steps_do_not(train):
    _, survey = train(1000, lambda step: 20.0 if step % 100 == 0 or step > 450 else 8.6, 1.0)
    assert survey.start == 451 + sampling.SLOW_STEPS and len(survey) >= 50


def test_a_slowdown_that_has_passed_costs_one_burst(train):
    _, survey = train(1000, lambda step: 20.0 if 450 < step <= 453 else 8.6, 1.0)
    assert len(survey) == sampling.BURST_STEPS


def test_the_policy_can_record_every_step(train):
    assert train(200, lambda step: 8.6, 1.0, counts_always=True) == [range(1, 201)]


def test_a_program_without_a_process_group_has_no_passive_rank():
    # The end of the recorded steps asks this, and an error there would turn hang detection off.
    assert not ranks.has_passive_rank()
