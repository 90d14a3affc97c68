"""A warm worker looks up the user's adapter where Python will look for the program's modules."""

import sys
from pathlib import Path
from types import ModuleType

import pytest

from lmres.adapters.frameworks import builtin


@pytest.fixture
def before_the_program(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Python has not begun to run the program."""
    (tmp_path / "code").mkdir()
    (tmp_path / "train.py").symlink_to(tmp_path / "code" / "train.py")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
    return tmp_path


@pytest.mark.parametrize(("first", "folder"), [("code/train.py", "code"), ("train.py", "code"), ("-m", "")])
def test_the_folder_of_the_program(
    monkeypatch: pytest.MonkeyPatch, before_the_program: Path, first: str, folder: str
) -> None:
    monkeypatch.setattr(sys, "argv", [first, "--steps=3"])
    before = list(sys.path)
    with builtin._program_dir_on_path():
        assert sys.path == [str(before_the_program / folder), *before]
    assert sys.path == before


def test_a_program_that_has_begun_has_its_folder(monkeypatch: pytest.MonkeyPatch, before_the_program: Path) -> None:
    monkeypatch.setattr(sys.modules["__main__"], "__file__", "train.py", raising=False)
    before = list(sys.path)
    with builtin._program_dir_on_path():
        assert sys.path == before
