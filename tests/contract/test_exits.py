"""The state at the end of a loop: a new process runs only what follows, unless its loop goes further."""

import pytest

from tests.contract.resume_kit import Trial

LONGER = ("counted", "last_statement", "bar", "zipped", "condition", "breaks", "one_line", "breaks_first", "returns")
FINISHED = {"is_new_job": True, "is_finished": True}


def steps(life):
    return [int(line.split()[1]) for line in life.out[0].splitlines() if line.startswith("step ")]


def at_the_end(nursery, folder, shape, last):
    trial = Trial(nursery, folder, "exits.py", shape, "6")
    recorded = trial.recorded(last)
    assert recorded.noted("loop_ended") == [["loop_ended", last]]
    return trial, recorded


@pytest.mark.parametrize("shape", [*LONGER, "breaks_twice", "one_pass", "runs_out"])
def test_only_the_part_after_the_loop_runs_again(nursery, tmp_path, shape):
    last = 3 if shape in ("one_pass", "runs_out") else 6
    trial, recorded = at_the_end(nursery, tmp_path, shape, last)
    again = trial.resumed(last, settings=FINISHED)
    assert again.codes == [0], again.err
    assert (steps(again), again.last_words) == ([], recorded.last_words)
    assert again.noted("loop_ended") == [["loop_ended", last]]


@pytest.mark.parametrize("shape", [*LONGER, "breaks_twice"])
def test_a_longer_job_goes_on(nursery, tmp_path, shape):
    trial, _ = at_the_end(nursery, tmp_path, shape, 6)
    longer = trial.resumed(6, settings=FINISHED, arguments=(shape, "12"))
    assert steps(longer) == [7, 8, 9, 10, 11, 12], longer.err
    assert longer.last_words == trial.live("clean", "clean", arguments=(shape, "12")).last_words


@pytest.mark.parametrize("shape", ["counted", "condition", "breaks", "breaks_first"])
def test_a_job_with_other_data_that_would_make_no_step_is_refused(nursery, tmp_path, shape):
    trial, _ = at_the_end(nursery, tmp_path, shape, 6)
    other = trial.resumed(6, settings=FINISHED, arguments=(shape, "6", "5"))
    ((_, message, kind),) = other.noted("failure")
    assert kind == "StateMismatch" and "has finished at step 6" in message and "rows" in message
    assert "other data" in other.err[0] and other.last_words == [""]
