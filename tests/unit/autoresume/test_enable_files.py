"""``lmres.enable`` never takes files that it cannot read for absent, and never removes them."""

import errno
import threading
from pathlib import Path
from typing import Any

import pytest

from lmres.adapters.snapshots.destination import Urgency
from lmres.enabled import reading, waits
from lmres.errors import CaptureError, ConfigError
from lmres.gemini.files import layout
from tests.contract.gemini.files_kit import clone, rewrite, tree
from tests.unit.autoresume.enable_kit import (
    Program,
    again,
    fixture_new_process,  # noqa: F401
    saved,
)


@pytest.fixture
def newest(tmp_path: Path) -> Path:
    """The folder of step 3, of a program that has also saved step 2."""
    program = Program(tmp_path)
    program.train(3)
    program.session._files.wait()
    program.session.detach()
    return max(tmp_path.glob("*/step-*"))


def refused(place: Path, why: str) -> None:
    before = {name: data for name, data in tree(place).items() if "step-" in name}
    with pytest.raises(ConfigError, match=why):
        Program(place)
    assert tree(place).items() >= before.items()


def test_a_manifest_from_the_future_is_refused(tmp_path: Path, newest: Path) -> None:
    rewrite(newest / "rank-000000.json", version=9)
    refused(tmp_path, "version 9")


@pytest.mark.usefixtures("newest")
def test_a_state_of_an_unknown_format_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_: Any) -> None:
        raise CaptureError("format 9")

    monkeypatch.setattr(reading, "read", unknown)
    refused(tmp_path, "step 3 .*format 9")


@pytest.mark.usefixtures("newest")
def test_damaged_manifests_are_refused(tmp_path: Path) -> None:
    for manifest in tmp_path.rglob("*.json"):
        manifest.write_text("")
    refused(tmp_path, "not valid")


@pytest.mark.usefixtures("newest")
def test_a_directory_that_never_answers_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    over = threading.Event()
    monkeypatch.setattr(waits, "STORAGE_TIMEOUT_S", 1.0)
    monkeypatch.setattr(layout, "scan", lambda *_: over.wait(60) and layout.ScanResult())
    refused(tmp_path, "did not respond")
    over.set()


@pytest.mark.usefixtures("newest")
def test_a_directory_that_fails_at_first_is_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: Path) -> None:
        monkeypatch.setattr(Path, "iterdir", real)
        raise OSError(errno.EIO, "broken")

    real = Path.iterdir
    monkeypatch.setattr(Path, "iterdir", fail)
    assert Program(tmp_path).session.resume_step == 3


def test_steps_of_another_history_stay(tmp_path: Path, newest: Path) -> None:
    rewrite(clone(newest, step=1) / "rank-000000.json", history=9)
    Program(tmp_path).train(5)
    again(tmp_path).train(7)
    again(tmp_path)
    assert saved(tmp_path) == [7, 6, 1]


@pytest.mark.parametrize("first", [1, 2])
def test_ranks_that_skip_steps_while_they_write_have_steps_in_common(tmp_path, monkeypatch, first):
    files = Program(tmp_path).session._files
    monkeypatch.setattr("lmres.enabled.files.checkpoint_interval", lambda **_: 1)
    monkeypatch.setattr(type(files), "is_writing", property(lambda _: step == files.captured_step + 1))
    files.start_interval(first)
    captured = []
    for step in range(first + 1, 11):
        if files.urgency(step) is not Urgency.NONE:
            files.start_interval(step)
            captured.append(step)
    assert captured == [4, 6, 8, 10]
