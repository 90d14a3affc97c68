"""The short cuts for a setup that reads many files record what the long way would."""

import builtins
import os
import sys
import time
from pathlib import Path

import pytest

from lmres.adapters.code import files
from lmres.adapters.code import session as sessions
from lmres.adapters.interpose import patches, table
from lmres.autoresume.program.inputs import SetupInputs
from lmres.link.code import CodeSettings, KeptVersion


@pytest.fixture
def samples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    monkeypatch.chdir(tmp_path)
    names = [f"data/{number}.json" for number in range(40)]
    for folder in ("data", "other/data"):
        Path(folder).mkdir(parents=True)
    for name in (*names, "data/module.py", "other/data/0.json"):
        Path(name).write_text("{}")
    return names


def test_the_inputs_follow_writes_and_the_working_directory(samples: list[str], tmp_path: Path) -> None:
    inputs = SetupInputs()
    inputs.start()
    try:
        for name in (*samples, "data/module.py", "./data/../data/1.json"):
            Path(name).read_text()
        Path(samples[5]).write_text("{}")
        Path(samples[5]).read_text()
        os.chdir("other")
        Path(samples[0]).read_text()
    finally:
        patches.remove(table.SETUP_READS)
    expected = [*samples[:5], *samples[6:], "other/data/0.json"]
    assert list(inputs.paths) == [str(tmp_path / name) for name in expected]


def test_an_argument_among_the_samples_is_still_kept(
    samples: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "argv", ["train.py", "--settings=35.json"])
    version = KeptVersion(str(tmp_path / "version"))
    version.create()
    times = dict.fromkeys(("job_began_s", "began_s", "launched_s"), time.time() + 1)
    settings = CodeSettings(version.directory, previous="", is_restart=False, has_copies=False, **times)
    session = sessions.CodeSession(settings, is_child=False)
    monkeypatch.setattr(sessions, "_session", session)
    patched_open = files._Open(builtins.open)
    for name in samples:
        patched_open(name).close()
    assert session.is_bulk_data(samples[30])
    session.end_setup()
    version.refresh()
    assert list(version.kept()) == [str(tmp_path / samples[35])]
