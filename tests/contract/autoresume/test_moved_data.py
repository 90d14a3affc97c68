"""Data is compared by its contents: the same files may lie elsewhere, and other files may not lie anywhere."""

import shutil
from pathlib import Path

import pytest

from lmres.adapters.verification import data_files
from tests.contract.resume_kit import Life, Start
from tests.support.messages import mentions
from tests.support.scratch_data import write_copy

STEP = 5
SHORT, LONG = 40, 80


def resume_elsewhere(
    program: Start,
    folder: Path,
    arguments: str,
    count: int,
    *,
    name: str = "second",
    stale: int | None = None,
    is_new_job: bool = False,
    **env: str,
) -> tuple[Life, Life]:
    """Return the first run, and its resume on a host that has only its own copy of the data."""
    trial = program("scratch_files.py", *arguments.split())
    given = {"resume": "declared" if "declared" in arguments else "auto"}
    first_env = {"LOCAL_DATA": write_copy(folder / "first", count), "LMRES_NODE_ID": "first", "KIT_SESSION": "1"}
    first = trial.recorded(STEP, env=first_env, **given)
    shutil.rmtree(folder / "first")
    env = {**first_env, "LOCAL_DATA": write_copy(folder / name, count, stale=stale), "LMRES_NODE_ID": "spare", **env}
    return first, trial.resumed(STEP, env=env, settings={"is_new_job": is_new_job}, **given)


SAME_DATA = [
    *((form, count) for form in ("str", "path", "pairs", "records") for count in (SHORT, LONG)),
    *((f"{form} stream{more}", count) for form, count in (("str", LONG), ("path", SHORT)) for more in ("", " workers")),
    ("pairs workers", SHORT),
    ("names", LONG),
    ("array", LONG),
    ("str stage", LONG),
    ("str declared", LONG),
]


@pytest.mark.parametrize("is_new_job", [False, True], ids=["standby", "new job"])
@pytest.mark.parametrize(("arguments", "count"), SAME_DATA)
def test_the_same_files_in_another_folder_are_the_same_data(
    program: Start, tmp_path: Path, arguments: str, count: int, is_new_job: bool
) -> None:
    first, resumed = resume_elsewhere(program, tmp_path, arguments, count, is_new_job=is_new_job)
    assert resumed.level == ("exact", "") and resumed.last_words == first.last_words
    assert not any(word in resumed.err[0] for word in ("data", "path", "names"))


@pytest.mark.parametrize(("arguments", "count"), [("str", SHORT), ("path", LONG), ("pairs", LONG)])
def test_moved_files_get_their_order_back(program: Start, tmp_path: Path, arguments: str, count: int) -> None:
    first, resumed = resume_elsewhere(program, tmp_path, arguments, count, REVERSED="1")
    level, reason = resumed.level
    assert resumed.last_words == first.last_words and level == "state" and mentions(reason, "order", "data.samples")


@pytest.mark.parametrize("name", ["first", "second"], ids=["same path", "other path"])
@pytest.mark.parametrize(
    ("arguments", "count"), [("str", LONG), ("array", LONG), ("path", LONG), ("pairs", SHORT), ("str declared", LONG)]
)
def test_one_other_file_is_other_data(program: Start, tmp_path: Path, arguments: str, count: int, name: str) -> None:
    """No batch that the resume compares has that file."""
    _, resumed = resume_elsewhere(program, tmp_path, arguments, count, name=name, stale=count - 2)
    ((_, message, error),) = resumed.noted("failure")
    assert error == "OtherData" and mentions(message, "spare", f"{name}/train", "other contents")


def test_a_new_job_says_that_other_files_in_another_folder_are_other_data(program: Start, tmp_path: Path) -> None:
    _, resumed = resume_elsewhere(program, tmp_path, "path", LONG, stale=LONG - 2, is_new_job=True)
    level, reason = resumed.level
    assert level == "state" and mentions(reason, "second/train", "other contents")
    assert "uses different data" in resumed.err[0]


def test_a_bounded_number_of_a_million_files_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paths = [f"{tmp_path}/{number}.jpg" for number in range(1_000_000)]
    for path in (paths[0], paths[-1]):
        Path(path).touch()
    read: list[str] = []
    monkeypatch.setattr(data_files, "_read_sample", lambda path: read.append(path) or b"")
    (files,) = data_files.find_file_sets([paths])
    assert files.root == str(tmp_path) and 0 < len(read) <= data_files.STAGES[-1]
