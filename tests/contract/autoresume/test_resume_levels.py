"""A program that does not repeat itself continues only if the policy accepts that, and the level says how."""

import shutil
from pathlib import Path

import pytest

from tests.contract.resume_kit import PROGRAMS, Life, Start

NEW_JOB = {"is_new_job": True}
ANY = {"accept": "any"}


def rates(life: Life) -> dict[int, list[float]]:
    lines = [line.split() for line in life.out[0].splitlines() if line.startswith("rate ")]
    return {int(step): list(map(float, values)) for _, step, *values in lines}


EDITS = {
    "comment": ("import os\n", "import os\n# a comment\n\n"),
    "print": ("        step += 1\n", "        print(loss.item())\n        step += 1\n"),
    "variable": ("        step += 1\n", "        step += 1\n        last = float(loss.detach())\n"),
}


@pytest.mark.parametrize("edit", EDITS)
def test_an_edit_that_does_not_change_the_training_is_exact(program: Start, tmp_path: Path, edit: str) -> None:
    script = Path(shutil.copy(PROGRAMS / "changes.py", tmp_path))
    trial = program(str(script))
    recorded = trial.recorded(9)
    assert script.read_text().count(EDITS[edit][0]) == 1
    script.write_text(script.read_text().replace(*EDITS[edit]))
    resumed = trial.resumed(9)
    assert resumed.level == ("exact", "")
    assert resumed.last_words == recorded.last_words


def test_an_edit_of_the_loss_is_noticed(program: Start, tmp_path: Path) -> None:
    script = Path(shutil.copy(PROGRAMS / "changes.py", tmp_path))
    trial = program(str(script))
    trial.recorded(9, 10)
    script.write_text(script.read_text().replace("model(x), y)", "model(x), y, label_smoothing=0.5)"))
    assert trial.resumed(9, later=10).level == (
        "state",
        "step 10 produced different parameters than before the restart",
    )


def test_a_new_job_with_another_output_folder_is_exact(program: Start) -> None:
    trial = program("changes.py")
    recorded = trial.recorded(9)
    resumed = trial.resumed(9, arguments=["--out", "second"], settings=NEW_JOB)
    assert resumed.level == ("exact", "")
    assert resumed.last_words == recorded.last_words
    assert "'second'" in resumed.err[0]


@pytest.mark.parametrize("schedule", ["none", "cosine", "onecycle", "table"])
@pytest.mark.parametrize(("flag", "value"), [("lr", "0.002"), ("epochs", "5")])
def test_a_new_setting_takes_effect_and_is_named(program: Start, schedule: str, flag: str, value: str) -> None:
    arguments = ["--schedule", schedule, f"--{flag}", value]
    trial = program("changes.py", *arguments[:2])
    resumed = trial.is_state(9, f"args.{flag}", value, arguments=arguments, settings=NEW_JOB)
    wanted = rates(trial.live("clean", "clean", arguments=arguments))
    assert rates(resumed) == {step: rate for step, rate in wanted.items() if step > 9}


def test_a_longer_loop_continues_although_no_variable_has_changed(program: Start) -> None:
    trial = program("steps_from_argv.py", "12")
    resumed = trial.is_state(9, "a range up to 21", arguments=["20"], settings=NEW_JOB)
    assert resumed.last_words == trial.live("clean", "clean", arguments=["20"]).last_words


def test_a_longer_job_keeps_what_the_loop_has_assigned_to_a_scheduled_optimizer(program: Start) -> None:
    trial = program("assigns_settings.py", "12")
    resumed = trial.is_state(9, "steps was 12", arguments=["20"], settings=NEW_JOB)
    assert resumed.last_words == trial.live("clean", "clean", arguments=["20"]).last_words


def test_a_new_setting_is_named_beside_an_own_checkpoint(program: Start) -> None:
    arguments = ["--saves", "full", "--epochs", "4"]
    resumed = program("changes.py", *arguments[:2]).is_state(9, "args.epochs", arguments=arguments, settings=NEW_JOB)
    assert "first" not in resumed.level[1]
    assert sorted(rates(resumed)) == list(range(10, 25))


def test_pretrained_weights_and_a_first_step_without_effect(program: Start) -> None:
    """Two steps have the weights that the setup loads, and no counter tells them apart."""
    program("pretrained.py").is_exact(4)


def test_another_batch_size_is_named(program: Start) -> None:
    resumed = program("changes.py").is_state(9, "args.batch", arguments=["--batch", "4"], settings=NEW_JOB)
    assert sorted(rates(resumed)) == list(range(10, 28)), "half of the second epoch, and the third, with 12 steps each"


def test_parameters_are_found_inside_a_new_wrapper(program: Start) -> None:
    trial = program("changes.py")
    recorded = trial.recorded(9, 10)
    resumed = trial.resumed(9, arguments=["--compiled"], later=10)
    assert resumed.level == ("exact", "")
    assert rates(resumed).keys() == {step for step in rates(recorded) if step > 9}


@pytest.mark.parametrize("saves", ["full", "half", "weights"])
def test_an_older_checkpoint_of_the_program_does_not_replace_the_state(program: Start, saves: str) -> None:
    """It keeps its parameter groups in a variable, lists its checkpoints, and may round its weights."""
    trial = program("changes.py", "--saves", saves)
    recorded = trial.recorded(9, 15)
    for step in (9, 15):
        resumed = trial.resumed(step)
        assert resumed.level == ("exact", "")
        assert resumed.last_words == recorded.last_words


@pytest.mark.parametrize("saves", ["full", "half", "weights"])
def test_a_newer_checkpoint_of_the_program_is_used_and_is_not_called_exact(program: Start, saves: str) -> None:
    trial = program("changes.py", "--saves", saves)
    trial.recorded(9, 15)
    resumed = trial.resumed(9, files=15)
    assert resumed.noted("returned")[0][1:3] == ["own_checkpoint", 12]
    assert min(rates(resumed)) == 13


def test_all_ranks_report_the_difference_of_one(program: Start) -> None:
    program("stops.py", "rank", ranks=2).is_state(8, "restarts was 0, is 1")


def test_a_setting_that_changes_the_loss_is_named(program: Start) -> None:
    program("other_way.py").is_state(9, "weight was 0.5, is 1.0")


@pytest.mark.parametrize(("kind", "says"), [("optimizer", "SGD"), ("counter", "restarts was 0, is 1")])
def test_what_differs_is_named(program: Start, kind: str, says: str) -> None:
    program("stops.py", kind).is_state(8, says, settings=ANY)


@pytest.mark.parametrize("kind", ["text", "tensor", "loss_scale", "memory", "later"])
def test_what_earlier_steps_would_do_differently_now_does_not_matter(program: Start, kind: str) -> None:
    program("stops.py", kind).is_exact(8)


def test_a_repeated_step_with_the_same_result_verifies_the_resume(program: Start) -> None:
    trial = program("stops.py", "counter")
    recorded = trial.recorded(8, 9)
    resumed = trial.resumed(8, later=9)
    assert resumed.level == ("exact", "")
    assert resumed.last_words == recorded.last_words


@pytest.mark.parametrize(
    ("kind", "later", "level", "verified"),
    [
        ("plain", 9, "exact", "weights"),
        ("plain", 0, "exact", "batches"),
        ("frozen", 9, "exact", "batches"),
        ("hidden_batch", 9, "state", "none"),
    ],
)
def test_verified_says_what_was_equal(program: Start, kind: str, later: int, level: str, verified: str) -> None:
    """Weights that the step has not changed prove nothing."""
    trial = program("stops.py", kind)
    trial.recorded(8, 9)
    resumed = trial.resumed(8, later=later, settings=ANY)
    assert (resumed.level[0], resumed.verified) == (level, verified)
    assert ("a different batch" in resumed.level[1]) == (kind == "hidden_batch")


@pytest.mark.parametrize(("kind", "step"), [("hidden_now", 9), ("hidden_later", 10)])
def test_a_repeated_step_with_another_result_shows_hidden_state(program: Start, kind: str, step: int) -> None:
    trial = program("stops.py", kind)
    trial.recorded(8, 11)
    resumed = trial.resumed(8, later=11)
    ((_, message, error),) = resumed.noted("failure")
    assert error == "Unproved" and f"step {step} produced" in message and len(resumed.noted("captured")) <= step - 9


def test_a_restore_that_was_not_exact_is_no_evidence_for_the_next(program: Start, tmp_path: Path) -> None:
    trial = program("stops.py", "counter")
    assert trial.is_state(8, keep=[9]).level[0] == "state"
    shutil.rmtree(tmp_path / "resume8")
    assert trial.resumed(8, later=9).level[0] == "state"


def test_steps_that_were_computed_wrongly_are_no_evidence(program: Start) -> None:
    trial = program("stops.py", "hidden_now")
    trial.recorded(8, 11)
    assert trial.resumed(8, later=11, settings={"distrusts_log": True}).level == ("exact", "")


@pytest.mark.parametrize(("kind", "says"), [("counter", "restarts"), ("optimizer", "SGD")])
def test_a_run_that_must_be_exact_ends_instead(program: Start, kind: str, says: str) -> None:
    resumed = program("stops.py", kind).is_stopped(8, says, settings={"accept": "exact"})
    assert resumed.noted("failure")[0][2] == "NotExact"


@pytest.mark.parametrize("is_new_job", [False, True])
def test_a_state_of_another_model_is_refused_with_both_shapes(program: Start, is_new_job: bool) -> None:
    trial = program("stops.py", "shape")
    resumed = trial.is_stopped(8, "'0.weight'", "[32, ", "[24, ", settings={"is_new_job": is_new_job})
    assert resumed.noted("failure")[0][2] == "StateMismatch"


def test_a_new_job_with_another_model_is_refused_before_it_copies_outputs(program: Start) -> None:
    trial = program("new_names.py")
    trial.recorded(9, env={"STAMP": "120000"})
    resumed = trial.resumed(9, env={"STAMP": "120500", "WIDTH": "6"}, settings=NEW_JOB)
    assert [note[2] for note in resumed.noted("failure")] == ["StateMismatch"]
    assert list(resumed.files[0]) == ["best-120000.pt", "log-120000.txt"]
    assert resumed.files[0]["log-120000.txt"].split() == [b"%d" % step for step in range(1, 10)]


def test_a_new_job_with_fewer_steps_than_the_state_is_refused(program: Start) -> None:
    resumed = program("changes.py").is_stopped(9, "step 9", "stops at 1", arguments=["--epochs", "1"], settings=NEW_JOB)
    assert resumed.noted("failure")[0][2] == "StateMismatch"


def test_a_batch_with_nan_after_the_capture_does_not_come_back(program: Start) -> None:
    trial = program("stops.py", "bad_batch")
    assert trial.recorded(8, settings={"on_nonfinite": "report"}).noted("nonfinite")
    resumed = trial.resumed(8, settings={"careful_since": 8, "careful_until": 9})
    assert resumed.noted("nonfinite") == []
    assert resumed.last_words == trial.live("clean", "clean", arguments=["plain"]).last_words


def test_the_batch_on_which_the_program_has_failed_may_differ(program: Start) -> None:
    trial = program("stops.py", "hidden_batch")
    trial.recorded(8, 9)
    assert trial.resumed(8, later=9, settings={"failed_step": 9}).codes == [0]


def test_the_advised_call_completes_a_snapshot(program: Start) -> None:
    trial = program("registered_hash.py")
    recorded = trial.recorded(5, 8, env={"KIT_SESSION": "1"})
    resumed = trial.resumed(5, later=8, env={"KIT_SESSION": "1"})
    assert not recorded.noted("unsought") and resumed.level == ("exact", "")
    assert resumed.last_words == recorded.last_words


def test_a_loop_that_ends_too_early_fails(program: Start) -> None:
    assert program("stops.py", "shorter").is_stopped(8, "step 8", "stops at 6").noted("failure")[0][2] == "ResumeError"


def test_without_the_loop_the_state_is_restored_at_the_first_forward(program: Start) -> None:
    """The loops are moved from there. This schedule would end with an error after one step too many."""
    trial = program("changes.py", "--schedule", "onecycle")
    resumed = trial.is_state(9, "loop", settings={"direct": True, **ANY})
    assert sorted(rates(resumed)) == list(range(10, 19))
    assert resumed.noted("captured")[0][1] == 10


def test_damaged_notes_cost_only_exactness(program: Start, tmp_path: Path) -> None:
    trial = program("zero_grad.py", "before")
    recorded = trial.recorded(5)
    file = tmp_path / "images" / "5-own0"
    file.write_bytes(file.read_bytes().replace(b"lost_times", b"lost_names"))
    resumed = trial.resumed(5, settings=ANY)
    assert resumed.level[0] == "state"
    assert resumed.last_words == recorded.last_words
