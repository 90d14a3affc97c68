"""The schedule, the accounting and the chart of ``benchmarks/finish.py``."""

import math
from xml.etree import ElementTree

import pytest

from benchmarks.finish_chart import chart
from benchmarks.finish_score import BASELINE, Progress, best_interval, best_rival, outcomes, parse_step, schedule

KINDS = ["kill", "kill", "power", "hang"]


def progress_of(*steps):
    """Each step is (number, batches), takes one second, and is reported by each of its workers."""
    progress = Progress()
    for second, (number, batches) in enumerate(steps, 1):
        progress.add([parse_step(f"step {number} batches {batches} at {second}.0 pid 7")] * batches)
    return progress


def results_of(**totals):
    """Ten steps take 10 s without faults. The kill costs 2 s, and the hang the rest."""
    faults = [{"kind": "kill", "step": 1, "at_s": 1.0}, {"kind": "hang", "step": 6, "at_s": 8.0}]
    runs = [{"product": BASELINE, "total_s": total, "faults": []} for total in (9.0, 10.0, 14.0)]
    runs += [{"product": name, "total_s": total, "faults": faults} for name in totals for total in totals[name]]
    return {"setup": {"steps": 10, "faults": ["kill", "hang"], "step_s": 1, "timeout": 5, "limit": 60}, "runs": runs}


def test_a_schedule_depends_only_on_the_seed_and_the_round():
    assert schedule(1, 0, KINDS, 120) == schedule(1, 0, KINDS, 120)
    assert schedule(1, 1, KINDS, 120) != schedule(1, 0, KINDS, 120) != schedule(2, 0, KINDS, 120)


def test_each_fault_comes_once_and_leaves_room_for_its_recovery():
    for seed in range(50):
        faults = schedule(seed, 0, KINDS, 120)
        assert sorted(fault.kind for fault in faults) == sorted(KINDS)
        assert all(0 < fault.step - 30 * index <= 7 for index, fault in enumerate(faults))


def test_the_checkpoint_interval_follows_youngs_formula():
    assert best_interval(save_s=2, steps_per_fault=200, step_s=0.5) == 40
    assert best_interval(save_s=1e-6, steps_per_fault=10, step_s=1) == 1


def test_a_repeated_step_counts_once():
    progress = progress_of((1, 2), (2, 2), (3, 2), (2, 2), (3, 2), (4, 2), (4, 2))
    assert [progress.time_of(steps) for steps in range(1, 6)] == [1, 2, 3, 6, None]
    assert (progress.repeated_batches, progress.dropped_batches) == (6, 0)


def test_dropped_batches_cost_further_steps():
    progress = progress_of((1, 2), (2, 1), (3, 1), (4, 2))
    assert [progress.time_of(steps) for steps in range(1, 5)] == [1, 3, 4, None]
    assert (progress.repeated_batches, progress.dropped_batches) == (0, 2)


def test_steps_that_were_undone_are_not_in_the_model():
    assert progress_of((1, 2), (2, 1), (3, 1), (4, 1), (2, 2)).time_of(3) is None


def test_the_time_lost_is_divided_among_the_faults():
    outcome = outcomes(results_of(lmres=[17.0, 15.0, 30.0]))["lmres"]
    assert outcome.lost_s == 7
    assert outcome.lost_by_kind_s == {"kill": [2, 2, 2], "power": [], "hang": [3, 5, 18]}


def test_an_unfinished_run_counts_against_its_product():
    found = outcomes(results_of(lmres=[13.0], torchft=[14.0, None, None], nvrx=[15.0, 20.0, None], torchrun=[21.0]))
    assert (found["torchft"].lost_s, found["nvrx"].lost_s) == (math.inf, 10)
    assert best_rival(found) == "nvrx"


def test_nothing_is_compared_without_a_run_without_faults():
    with pytest.raises(ValueError, match=BASELINE):
        outcomes({"setup": {"steps": 10}, "runs": [{"product": BASELINE, "total_s": None, "faults": []}]})


def test_the_chart_names_unfinished_runs():
    picture = chart(results_of(lmres=[13.0], torchft=[None], nvrx=[15.0, 20.0, None]))
    words = " ".join(ElementTree.fromstring(picture).itertext())
    assert all(each in words for each in ("13.0 s (3.0 s lost)", "1 of 1 unfinished", "1 of 3 unfinished"))
