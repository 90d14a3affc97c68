"""A restarted program reads of its own checkpoint only what the restore does not overwrite, and cannot tell."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.contract.resume_kit import Life, Nursery, Trial

ALL = 7
"""Large tensors in the checkpoint: two weights with two moments each, and a table that no model holds."""


def said(life: Life, word: str) -> list[str]:
    """Return the first line of each rank that begins with this word."""
    return [next(line for line in out.splitlines() if line.startswith(word)) for out in life.out]


def trial_of(nursery: Nursery, folder: Path, case: str) -> Trial:
    return Trial(nursery, folder, "unread.py", case, ranks=1 + (case == "sharded"), env={"OWN": str(folder / "own")})


def resumed(trial: Trial, recorded: Life, step: int, **given: Any) -> Life:
    life = trial.resumed(step, **given)
    assert life.codes == [0] * trial.ranks, (life.noted("failure"), life.err)
    assert life.last_words == recorded.last_words
    return life


@pytest.mark.parametrize("case", ["plain", "frozen"])
def test_only_what_the_restore_leaves_is_read(nursery: Nursery, tmp_path: Path, case: str) -> None:
    trial = trial_of(nursery, tmp_path, case)
    life = resumed(trial, trial.recorded(7), 7)
    assert (life.level, said(life, "READ")) == (("exact", ""), ["READ 1"])


def test_small_tensors_are_read_at_once(nursery: Nursery, tmp_path: Path) -> None:
    trial = trial_of(nursery, tmp_path, "small")
    assert said(resumed(trial, trial.recorded(7), 7), "READ") == [f"READ {ALL}"]


@pytest.mark.parametrize(
    ("case", "read"),
    [
        ("operator", 2),
        ("sharded", 2),
        ("pieces", 3),
        ("staging", 2),
        ("scaling", 3),
        ("numpy", 2),
        ("copy", 3),
        ("ddp", 3),
        ("many", ALL - 1),
        ("forward", ALL),
        ("compiled", ALL),
        ("save", ALL),
        ("thread", ALL),
        ("old_thread", ALL),
        ("old_pool", ALL),
        ("old_view", 2),
        ("extension", ALL),
    ],
)
def test_a_setup_that_uses_the_weights_sees_those_of_the_checkpoint(
    nursery: Nursery, tmp_path: Path, case: str, read: int
) -> None:
    trial = trial_of(nursery, tmp_path, case)
    recorded = trial.recorded(7)
    life = resumed(trial, recorded, 7)
    shutil.copytree(tmp_path / "images" / "7-r0", tmp_path / "plain" / "r0")
    assert said(life, "SAW") == said(trial.live("clean", "plain"), "SAW")
    assert said(life, "READ") == [f"READ {read}"] * trial.ranks


def test_a_newer_checkpoint_is_read(nursery: Nursery, tmp_path: Path) -> None:
    trial = trial_of(nursery, tmp_path, "plain")
    life = resumed(trial, trial.recorded(2, 7), 2, files=7)
    assert (life.level[0], said(life, "READ")) == ("own_checkpoint", [f"READ {ALL}"])


def test_a_late_read_that_fails_ends_the_attempt_and_the_next_one_reads_at_once(
    nursery: Nursery, tmp_path: Path
) -> None:
    trial = trial_of(nursery, tmp_path, "replaced")
    recorded, failed = trial.recorded(7, 8), trial.resumed(7)
    assert (failed.codes, failed.noted("failure")[0][2], failed.noted("restored")) == ([1], "ResumeError", [])
    assert "was replaced while the program was loading it" in failed.noted("failure")[0][1]
    assert said(resumed(trial, recorded, 8, settings={"failures": 1}), "READ") == [f"READ {ALL}"]
