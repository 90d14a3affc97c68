from __future__ import annotations

from lmres.observer.metrics import StepDelta, StepTracker


def test_repeated_steps_and_lost_time_are_not_new() -> None:
    """The story of the module's picture, with steps of a second."""
    tracker = StepTracker()
    tracker.resume(1, 1)
    assert tracker.update(1, 1, 10_000) == StepDelta(new_steps=1), "the time before the first step is that of the start"
    assert tracker.update(1, 7, 16_000) == StepDelta(new_steps=6, new_s=6.0)
    assert tracker.update(1, 7, 19_000) == StepDelta(), "it fails, so these seconds are lost"
    tracker.resume(2, 5)
    assert tracker.update(2, 5, 21_000) == StepDelta(repeated_steps=1)
    assert tracker.update(2, 9, 25_000) == StepDelta(repeated_steps=2, new_steps=2, repeated_s=2.0, new_s=2.0)
    assert tracker.update(2, 10, 26_000) == StepDelta(new_steps=1, new_s=1.0)


def test_a_step_that_takes_long_counts_when_it_is_complete() -> None:
    tracker = StepTracker()
    tracker.resume(1, 1)
    tracker.update(1, 1, 0)
    assert [tracker.update(1, 1, ms) for ms in (500, 1_000)] == [StepDelta(), StepDelta()]
    assert tracker.update(1, 2, 1_500) == StepDelta(new_steps=1, new_s=1.5)


def test_what_is_unknown_counts_nothing() -> None:
    tracker = StepTracker()
    assert tracker.update(1, 5, 1_000) == StepDelta(), "no worker has reported its first step"
    tracker.resume(1, 6)
    assert tracker.update(1, None, 2_000) == tracker.update(0, 7, 2_000) == StepDelta()
