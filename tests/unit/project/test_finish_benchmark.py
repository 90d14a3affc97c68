"""The schedule, the accounting, the search and the output of ``benchmarks/finish.py``."""

import json
from xml.etree import ElementTree

import pytest

from benchmarks.finish import open_results
from benchmarks.finish_chart import chart
from benchmarks.finish_products import DEFAULTS
from benchmarks.finish_report import outcomes, tables
from benchmarks.finish_score import (
    BASELINE,
    KINDS,
    MATURE_STEP,
    PAUSES,
    STEPS,
    Progress,
    best_interval,
    parse_step,
    pause_order,
    schedule,
)
from benchmarks.finish_search import SECONDS, shortest

CLEAN_S = 10.0 + STEPS - 1
"""The start takes 10 s, and each further step 1 s."""


def progress_of(*steps):
    """Each step is its number and the workers that report it, and takes one second."""
    progress = Progress()
    for second, (number, workers) in enumerate(steps, 1):
        line = f"step {number} batches {len(workers)} at {second}.0 weights - pid 7"
        progress.add(parse_step(line, launcher) for launcher in workers)
    return progress


def run_of(lost_s, **fields):
    """The kill costs 2 s, and the hang the rest."""
    faults = [{"kind": "kill", "step": 1, "at_s": 10.0}, {"kind": "hang", "step": 6, "at_s": 17.0}]
    total_s = None if lost_s is None else CLEAN_S + lost_s
    return {"total_s": total_s, "start_s": 10.0, "faults": faults, "weights": "a", "dropped_batches": 0, **fields}


def results_of(lost, defaults_s=(None, None, 100)):
    runs = [run_of(lost_s, product=BASELINE, faults=[]) for lost_s in (-1, 0, 4)]
    runs += [run_of(lost_s, product=name) for name in lost for lost_s in lost[name]]
    rivals = {
        name: {
            "defaults": {"timeouts": timeouts, "run": run_of(lost_s)},
            "safe": {"timeouts": {"collective": 10.5}, "evictions": []},
            "aggressive": {"timeouts": {"collective": 1.0}, "evictions": ["step", "save"]},
        }
        for (name, timeouts), lost_s in zip(DEFAULTS.items(), defaults_s, strict=True)
    }
    return {"runs": runs, "rivals": rivals, "healthy": [{"product": "lmres", "evictions": []}]}


def test_rounds_differ_and_each_is_repeatable():
    assert schedule(0) == schedule(0) != schedule(1)


def test_each_fault_comes_once_in_a_mature_job_and_before_its_end():
    for number in range(50):
        faults = schedule(number)
        assert sorted(fault.kind for fault in faults) == sorted(KINDS)
        assert all(MATURE_STEP <= fault.step < STEPS - 5 for fault in faults)


def test_each_pause_comes_first_in_some_round():
    orders = [pause_order(number) for number in range(len(PAUSES))]
    assert {order[0] for order in orders} == PAUSES.keys()
    assert all(sorted(order) == sorted(PAUSES) for order in orders)


def test_the_checkpoint_interval_follows_youngs_formula():
    assert best_interval(save_s=2, steps_per_fault=200, step_s=0.5) == 40
    assert best_interval(save_s=1e-6, steps_per_fault=10, step_s=1) == 1


def test_a_repeated_step_counts_once():
    progress = progress_of(*((number, "ab") for number in (1, 2, 3, 2, 3, 4, 4)))
    assert [progress.time_of(steps) for steps in range(1, 6)] == [1, 2, 3, 6, None]
    assert (progress.repeated_batches, progress.dropped_batches) == (6, 0)


def test_dropped_batches_cost_further_steps():
    progress = progress_of((1, "ab"), (2, "a"), (3, "a"), (4, "ab"))
    assert [progress.time_of(steps) for steps in range(1, 5)] == [1, 3, 4, None]
    assert (progress.repeated_batches, progress.dropped_batches) == (0, 2)


def test_steps_that_were_undone_are_not_in_the_model():
    assert progress_of((1, "ab"), (2, "a"), (3, "a"), (4, "a"), (2, "ab")).time_of(3) is None


@pytest.mark.parametrize(("workers", "has_evicted"), [("ab", False), ("ac", True), ("a", True)])
def test_a_worker_that_is_replaced_or_left_out_is_an_eviction(workers, has_evicted):
    progress = progress_of((1, "xy"), (2, "ab"), (3, workers), (4, "ab"))
    assert progress.has_evicted_since(2) == has_evicted


@pytest.mark.parametrize("guess", SECONDS)
def test_the_search_finds_the_shortest_safe_timeout_from_any_guess(guess):
    for needed in SECONDS:
        assert shortest(SECONDS, guess, needed.__le__) == needed
    assert shortest(SECONDS, guess, lambda _: False) is None


def test_the_tables_compare_with_the_best_rival_of_each_setting():
    lost = {"lmres": [7, 5, 20], "torchrun-safe": [35], "nvrx-safe": [28], "torchft-safe": [14]}
    lines = tables(results_of(lost)).splitlines()
    assert "| lmres | 3 | 152.0 s (150.0 to 165.0) | 7.0 s | 10.0 s | 2.0 s | 5.0 s |  | identical |" in lines
    assert "| the best rival at its defaults (torchft) | 0.07 | 0.62 |" in lines
    assert "| the better of torchrun and NVRx, safe (NVRx) | 0.25 | 0.88 |" in lines
    assert "| the best rival, safe (torchft) | 0.50 | 0.96 |" in lines
    assert "| NVRx, aggressive | collective 1 s | 2 (slow step, slow save) |" in lines


def test_a_run_that_was_cut_off_gives_a_bound():
    results = results_of({"lmres": [15.5], "nvrx-safe": [15, 20, None]}, defaults_s=(None, None, None))
    assert outcomes(results)["nvrx-safe"].lost_s == 20
    assert "| NVRx, defaults | 1 | over 300.0 s | over 155.0 s |" in tables(results)
    assert "at its defaults (torchrun) | under 0.10 |" in tables(results)


def test_the_table_says_who_ends_with_other_weights():
    results = results_of({})
    results["runs"].append(run_of(5, product="lmres-quorum", weights="b", dropped_batches=9))
    assert "| differ; 9 batches dropped |" in tables(results)


def test_nothing_is_compared_without_a_run_without_faults():
    with pytest.raises(ValueError, match=BASELINE):
        outcomes({"rivals": {}, "runs": [run_of(None, product=BASELINE)]})


def test_the_chart_names_unfinished_runs():
    picture = chart(results_of({"lmres": [3], "nvrx-safe": [15, 20, None]}))
    words = " ".join(ElementTree.fromstring(picture).itertext())
    assert all(each in words for each in ("148.0 s (3.0 s lost)", "unfinished after 300 s", "1 of 3 unfinished"))


def test_a_measurement_begins_with_the_settings_of_every_rival_and_keeps_them(tmp_path):
    file = tmp_path / "results.json"
    results = open_results(file)
    assert results["rivals"].keys() == DEFAULTS.keys()
    file.write_text(json.dumps({**results, "rivals": {}}))
    assert open_results(file)["rivals"] == {}
