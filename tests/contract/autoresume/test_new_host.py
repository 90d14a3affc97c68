"""A rank that moves to another host continues without its files, but never on other data."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.contract.resume_kit import HASHES_BYTES, Life, Start, Trial
from tests.support.messages import mentions

STEP, LATER = 4, 8


def moved(trial: Trial, folder: Path, kind: str, *, later: int = LATER, offset: int = 0, **settings: Any) -> Life:
    """Resume with rank 1 on another host, which has no hashes of the lost steps."""
    (images,) = folder.rglob("images")
    (images / f"{later}-hashes1").write_bytes(bytes(HASHES_BYTES))
    shutil.rmtree(images.parent / f"resume{STEP}", ignore_errors=True)
    return trial.resumed(STEP, later=later, env={"NEW_HOST": kind, "OFFSET": str(offset)}, settings=settings)


def recorded(program: Start, count: int = 48) -> Trial:
    trial = program("local_data.py", str(count), ranks=2)
    trial.recorded(STEP, STEP + 1, LATER)
    return trial


REPEATS = (LATER, STEP + 1, 0)
"""Several repeated steps; only one, whose batch is in the snapshot; none, as after a drain."""


@pytest.mark.parametrize("count", [48, 80], ids=["short list", "long list"])
def test_files_in_another_order_get_their_order_back(program: Start, tmp_path: Path, count: int) -> None:
    trial = recorded(program, count)
    clean = trial.clean()
    for later in REPEATS:
        resumed = moved(trial, tmp_path, "order", later=later)
        level, reason = resumed.level
        assert resumed.last_words == clean.last_words
        assert level == "state" and mentions(reason, "rank 1", "node1", "spare", "data.paths")


@pytest.mark.parametrize(
    ("kind", "named"), [("samples", "batch"), ("labels", "data.labels"), ("order and labels", "data.paths")]
)
def test_a_host_with_other_data_is_rejected(program: Start, tmp_path: Path, kind: str, named: str) -> None:
    """The other labels are those of the last samples, so the repeated steps would match."""
    trial = recorded(program, 80)
    for later in REPEATS:
        resumed = moved(trial, tmp_path, kind, later=later)
        assert resumed.codes == [1, 1] and not resumed.noted("returned")
        for _, message, error in resumed.noted("failure"):
            assert error == "OtherData" and mentions(message, "rank 1", "spare", named, "recovery.accept: any")
    assert moved(trial, tmp_path, kind, later=0, accept="any").level[0] == "state"


def test_a_new_job_tells_one_bad_copy_from_new_data(program: Start, tmp_path: Path) -> None:
    trial = recorded(program, 80)
    assert moved(trial, tmp_path, "labels", later=0, is_new_job=True).noted("failure")[0][2] == "OtherData"
    assert moved(trial, tmp_path, "labels everywhere", later=0, is_new_job=True).level[0] == "state"


def test_the_same_data_is_exact(program: Start, tmp_path: Path) -> None:
    trial = recorded(program)
    for later in (LATER, 0):
        assert moved(trial, tmp_path, "same", later=later).level == ("exact", "")


def test_without_evidence_the_host_is_blamed_in_the_last_attempt(program: Start, tmp_path: Path) -> None:
    trial = recorded(program)
    for failures in (0, 1):
        _, message, error = moved(trial, tmp_path, "later", failures=failures).noted("failure")[0]
        assert error == "Unproved" and mentions(message, f"step {STEP + 2}", "spare")
    _, message, error = moved(trial, tmp_path, "later", failures=2).noted("failure")[0]
    assert error == "OtherData" and mentions(message, f"step {STEP + 2}", "spare", "batch")


@pytest.mark.parametrize("kind", ["", "same"], ids=["the same hosts", "a new host with the same data"])
def test_a_wrong_resume_fails_in_each_attempt(program: Start, tmp_path: Path, kind: str) -> None:
    trial = recorded(program)
    for failures in (0, 1, 2):
        _, message, error = moved(trial, tmp_path, kind, offset=1, failures=failures).noted("failure")[0]
        assert error == "Unproved" and "spare" not in message


def test_the_policy_exact_rejects_such_a_host_too(program: Start, tmp_path: Path) -> None:
    _, message, error = moved(recorded(program), tmp_path, "labels", accept="exact").noted("failure")[0]
    assert error == "OtherData" and mentions(message, "spare", "data.labels")


def in_empty_folder(trial: Trial, folder: Path, node: str) -> Life:
    (images,) = folder.rglob("images")
    return trial.live("resume", node, step=6, images=images, env={"LMRES_NODE_ID": node})


@pytest.mark.parametrize("how", ["remove", "unlink", "rmtree", "rename", "move"])
def test_files_of_a_lost_host_can_be_removed(program: Start, tmp_path: Path, how: str) -> None:
    """The program also polls for a flag file by removing it, which must go on failing."""
    trial = program("rotates.py", how)
    first = trial.recorded(6, env={"LMRES_NODE_ID": "lost"})
    resumed = in_empty_folder(trial, tmp_path, "spare")
    assert resumed.last_words == first.last_words and resumed.files == first.files, resumed.out
    assert mentions(resumed.err[0], "step-4", "step-6") and "stop" not in resumed.err[0]


def test_a_rename_still_fails_if_no_host_was_lost(program: Start, tmp_path: Path) -> None:
    trial = program("rotates.py", "rename")
    trial.recorded(6, env={"LMRES_NODE_ID": "kept"})
    assert "FileNotFoundError" in in_empty_folder(trial, tmp_path, "kept").out[0]


def test_a_lost_file_can_be_deleted_after_any_number_of_restarts(program: Start, tmp_path: Path) -> None:
    """The second restart is on the new host, and has lost no time."""
    trial = program("rotates.py", "rename")
    first = trial.recorded(6, env={"LMRES_NODE_ID": "lost"})
    (images,) = tmp_path.rglob("images")
    given = {"images": images, "env": {"LMRES_NODE_ID": "spare"}}
    trial.live("resume", "moved", step=6, keep=[7], **given)
    assert trial.live("resume", "restarted", step=7, **given).last_words == first.last_words
