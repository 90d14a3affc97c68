"""What the program saves is in the snapshots too. Its newer checkpoint replaces a snapshot only if it is foreign."""

from pathlib import Path
from typing import Any

import pytest

from lmres.adapters.snapshots.own_checkpoints import OwnCheckpoints
from tests.contract.resume_kit import Life, Start, Trial

STATE = ("package", "table", "buffer")
SAME_JOB = {"reached_step": 12}
NEW_JOB = {"is_new_job": True}


def assert_exact(resumed: Life, clean: Life) -> None:
    assert resumed.level == ("exact", ""), resumed.err
    assert resumed.last_words == clean.last_words


@pytest.mark.parametrize("saves", ["saved", "unsaved"])
def test_globals_of_a_package_a_table_and_a_buffer_are_restored(program: Start, saves: str) -> None:
    """Before the first save, over an older checkpoint, and in the next job."""
    trial = program("saved_state.py", *STATE, saves)
    clean = trial.clean()
    assert not any(note[1] for note in trial.recorded(2, 6, 10).noted("unsought"))
    for step, settings in ((2, {}), (6, {}), (10, NEW_JOB)):
        assert_exact(trial.resumed(step, settings=settings), clean)


def test_a_global_of_a_framework_is_restored_once_the_program_has_saved_a_copy(program: Start) -> None:
    trial = program("saved_state.py", "framework")
    clean = trial.recorded(6)
    assert_exact(trial.resumed(6), clean)


@pytest.mark.parametrize("settings", [SAME_JOB, NEW_JOB], ids=["same job", "new job"])
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_newer_checkpoint_of_the_run_does_not_replace_the_snapshot(
    program: Start, settings: dict[str, Any], ranks: int
) -> None:
    trial = program("saved_state.py", "forgets", "package", ranks=ranks)
    clean = trial.recorded(7, 9)
    assert_exact(trial.resumed(7, files=9, settings=settings), clean)


@pytest.mark.parametrize(("kind", "step", "files"), [("level", 3, 5), ("weights", 3, 5), ("last", 11, 12)])
def test_a_newer_checkpoint_is_hidden_if_the_snapshot_cannot_undo_it(
    program: Start, tmp_path: Path, kind: str, step: int, files: int
) -> None:
    """It has the first change of a value, or leaves the loop without an iteration."""
    trial = program("saved_state.py", "forgets", kind)
    clean = trial.recorded(step, files)
    assert trial.resumed(step, files=files, settings=SAME_JOB).noted("hint") == [["hint", "user_checkpoint"]]

    (tmp_path / f"resume{step}").rename(tmp_path / "first attempt")
    settings = SAME_JOB | {"failures": 1, "hides_own_checkpoints": True}
    assert_exact(trial.resumed(step, files=files, settings=settings), clean)


def test_the_next_job_repeats_many_steps_only_if_the_run_has_made_them(program: Start, tmp_path: Path) -> None:
    def next_job(trial: Trial, name: str) -> Life:
        life = trial.resumed(2, files=9, settings=NEW_JOB, env=env)
        (tmp_path / "resume2").rename(tmp_path / name)
        return life

    (tmp_path / "run").mkdir()
    env = {"LMRES_STATE_DIR": str(tmp_path / "run")}
    trial = program("saved_state.py", "forgets", "package")
    clean = trial.recorded(2, 9, env=env)
    assert_exact(next_job(trial, "repeats"), clean)

    next((tmp_path / "run").glob("*-saves")).unlink()  # as if the program had trained on without lmres
    for name in ("adopts", "does not go back later"):
        assert next_job(trial, name).noted("returned")[0][1:3] == ["own_checkpoint", 8]


def test_the_next_job_knows_a_pickled_checkpoint_of_the_run(program: Start, tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    env = {"LMRES_STATE_DIR": str(tmp_path / "run")}
    trial = program("saved_state.py", "forgets", "package", "pickled")
    clean = trial.recorded(2, 9, env=env)
    assert_exact(trial.resumed(2, files=9, settings=NEW_JOB, env=env), clean)


def test_a_repeated_save_does_not_disown_a_later_checkpoint() -> None:
    written = []
    record = OwnCheckpoints(b"", written.append)
    for step in (30, 40, 30):
        record.record_save(step)
    assert [OwnCheckpoints(written[-1], print).is_of_run(33, step) for step in (40, 50)] == [True, False]


@pytest.mark.parametrize("row", ["arrays", "tensors", "records"])
def test_a_replay_buffer_is_restored_with_its_shared_observations(program: Start, row: str) -> None:
    """While it grows, and once it is full."""
    program("replay_buffer.py", row).is_exact(3, 7)
