"""The steps of a run, counted by the number of replicas that trained them."""

import pytest

from lmres.rendezvous.protocol.quorum_history import MAX_CHANGES, count_steps, describe_steps, with_change
from lmres.rendezvous.protocol.records import QuorumHistory


def history_of(*changes):
    history = QuorumHistory(epoch=0, replicas=3)
    for epoch, (step, live) in enumerate(changes, 1):
        history = with_change(history, epoch=epoch, step=step, live=live)
    return history


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ([(0, 3), (40, 2), (40, 1), (50, 3)], {3: 90, 1: 10}),
        pytest.param([(0, 3), (40, 2), (44, 3)], {3: 96, 2: 4}, id="all restart after the loss"),
        pytest.param([(0, 3), (40, 2), (45, 1), (36, 3)], {3: 100}, id="all restart before the loss"),
        pytest.param([(70, 3), (90, 2)], {3: 20, 2: 10}, id="a job that resumes from files"),
        pytest.param([(0, 3), (101, 2)], {3: 100}, id="the step is older than the history"),
    ],
)
def test_each_step_counts_once(changes, expected):
    assert count_steps(history_of(*changes), 100).steps_by_replicas == expected


def test_nothing_is_counted_before_the_first_step():
    assert count_steps(None, 5) is count_steps(history_of((0, 3)), 0) is count_steps(history_of((0, 3)), None) is None


def test_a_late_write_of_an_older_epoch_changes_nothing():
    history = history_of((0, 3), (40, 2), (50, 3))
    assert with_change(history, epoch=2, step=40, live=2) == history


def test_the_history_of_a_long_run_stays_small_and_true():
    history = history_of(*((10 * number, 3 - number % 2) for number in range(1000)))
    assert len(history.changes) == MAX_CHANGES
    counts = count_steps(history, 10_000)
    assert (counts.steps_by_replicas, counts.untrained_batches) == ({3: 5000, 2: 5000}, 5000)
    assert count_steps(with_change(history, epoch=2000, step=0, live=3), 7).steps_by_replicas == {3: 7}


def test_a_small_share_is_not_shown_as_none():
    counts = count_steps(history_of((0, 3), (99_999, 2)), 100_000)
    assert describe_steps(counts.steps_by_replicas, counts.untrained_share) == (
        "99999 steps ran with 3 replicas, 1 with 2; less than 0.1% of the batches were not trained on"
    )
