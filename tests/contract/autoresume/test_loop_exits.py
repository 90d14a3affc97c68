"""The state at the end of a loop: a new process runs only what follows, unless its loop goes further."""

import pytest

from tests.contract.autoresume.job_chain_kit import chain, steps
from tests.contract.resume_kit import Trial

LONGER = ("counted", "last_statement", "bar", "zipped", "condition", "breaks", "one_line", "breaks_first", "returns")
FINISHED = {"is_new_job": True, "is_finished": True}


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
    assert kind == "StateMismatch" and "already finished at step 6" in message and "rows" in message
    assert "different data" in other.err[0] and other.last_words == [""]


@pytest.mark.parametrize("shape", ["agreed", "agreed saves", "header", "either", "nested", "called"])
def test_the_next_job_continues_a_program_that_has_stopped_itself_by_its_clock(nursery, tmp_path, shape):
    lives = chain(nursery, tmp_path, shape.split()[0], saves="saves" in shape, ranks=1 + ("agreed" in shape))
    assert [life.level for life in lives[1:4]] == [("exact", "")] * 3


@pytest.mark.parametrize("saves", [False, True])
@pytest.mark.parametrize("shape", ["both_loops", "flag_of_both_loops"])
def test_the_next_job_trains_on_if_the_outer_loop_tests_the_flag_too(nursery, tmp_path, shape, saves):
    lives = chain(nursery, tmp_path, shape, saves=saves, ranks=2)
    assert [life.level for life in lives[1:4]] == [("exact", "")] * 3


def test_the_last_attempt_continues_from_the_programs_own_checkpoint_of_that_step(nursery, tmp_path):
    trial = Trial(nursery, tmp_path / "run", "stops_itself.py", "agreed", str(tmp_path), ranks=2)
    trial.recorded(6)
    last = trial.resumed(6, settings={"is_new_job": True, "failures": 2, "direct": True})
    assert steps(last) == [7, 8, 9, 10, 11, 12], last.err
    assert last.level[0] == "own_checkpoint"


@pytest.mark.parametrize("shape", ["budget", "interval"])
def test_a_program_that_stops_after_some_steps_goes_on_from_its_own_checkpoint(nursery, tmp_path, shape):
    lives = chain(nursery, tmp_path, shape, saves=True)
    assert lives[1].level[0] == "own_checkpoint" and "left its loop early at step 6" in lives[1].level[1]


def test_an_early_stop_does_not_train_on(nursery, tmp_path):
    trial = Trial(nursery, tmp_path, "stops_itself.py", "early")
    assert trial.recorded(4).noted("loop_ended") == [["loop_ended", 4]]
    assert steps(trial.resumed(4, settings=FINISHED)) == []


def test_a_time_that_the_programs_own_checkpoint_has_spent_stays_spent(nursery, tmp_path):
    trial = Trial(nursery, tmp_path / "run", "stops_itself.py", "spent", str(tmp_path))
    assert trial.recorded(6).noted("stopped") == [["stopped", 6]]
    later = trial.resumed(6, settings={"is_new_job": True})
    assert (later.codes, steps(later), later.noted("failure")) == ([0], [], [])


def test_a_prefetched_stream_continues_after_a_job_of_one_step(nursery, tmp_path):
    trial = Trial(nursery, tmp_path, "prefetches_until_late.py", "1")
    trial.recorded(1)
    later = trial.resumed(1, settings={"is_new_job": True}, env={"LIMIT": "99"})
    assert later.last_words == trial.live("clean", "clean", env={"LIMIT": "99"}).last_words, later.err


def test_an_own_checkpoint_is_not_assumed_to_have_moved_a_prefetched_stream(nursery, tmp_path):
    trial = Trial(nursery, tmp_path / "run", "prefetches_until_late.py", "3", str(tmp_path))
    trial.recorded(3)
    later = trial.resumed(3, settings={"is_new_job": True}, env={"LIMIT": "99"})
    assert "own checkpoint may have started its data" in later.noted("failure")[0][1], later.err
