"""A setup that has failed no longer sees the folder of an interrupted save, but still sees freshly copied data."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from lmres.autoresume.program.outputs.places import is_unfinished_save

SNAPSHOT_STEP, SNAPSHOT_S = 128, 1_000_000_000
ENGINE = SimpleNamespace(is_lost=lambda path: Path(path).stat().st_mtime > SNAPSHOT_S)


@pytest.mark.parametrize(
    ("name", "has_old_file", "expected"),
    [
        ("checkpoint-200", False, True),
        ("checkpoint-128", False, True),
        ("checkpoint-200", True, False),
        ("checkpoint-100", False, False),
        ("data", False, False),
        ("job_1234567", False, False),
        ("n01440764", False, False),
    ],
)
def test_only_a_new_folder_of_a_lost_step_counts(tmp_path, name, has_old_file, expected):
    file = tmp_path / name / "config.json"
    file.parent.mkdir()
    file.write_text("{}")
    if has_old_file:
        os.utime(file, (SNAPSHOT_S - 1, SNAPSHOT_S - 1))
    assert is_unfinished_save(ENGINE, SNAPSHOT_STEP, file.parent) is expected
