"""``lmres checkpoints list`` shows the code versions in stored files, and lists a step even if they are unreadable."""

import json
import tarfile
from pathlib import Path
from typing import Any

import pytest

from lmres.cli.main import main
from tests.support.repository import ROOT

pytestmark = pytest.mark.default

STORED = ROOT / "tests" / "stored"


def unpack(name: str, folder: Path) -> None:
    with tarfile.open(STORED / f"{name}.tar.xz") as archive:
        archive.extractall(folder, filter="data")


def newest_step(directory: Path, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    assert main(["checkpoints", "list", str(directory), "--json"]) == 0
    return json.loads(capsys.readouterr().out)["steps"][0]


@pytest.mark.parametrize("name", ["f634b89", "c543680", "format-4", "format-11"])
def test_older_formats_have_no_history(tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str) -> None:
    unpack(name, tmp_path)
    for directory in filter(Path.is_dir, tmp_path.iterdir()):
        step = newest_step(directory, capsys)
        assert (step["complete"], step["code_versions"], step["code_problem"]) == (True, [], "")


@pytest.mark.parametrize("offset", [0, 8], ids=["length", "json"])
def test_a_damaged_header_hides_only_the_history(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], offset: int
) -> None:
    unpack("format-12", tmp_path)
    (span,) = newest_step(tmp_path / "durable", capsys)["code_versions"]
    assert (span["version"], span["first_step"], span["last_step"]) == (1, 1, 14) and span["digest"]

    (path,) = tmp_path.glob("durable/*/*/rank-000000.safetensors")
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(b"\xff" * 8)
    step = newest_step(tmp_path / "durable", capsys)
    assert step["code_versions"] == [] and "lmres checkpoints verify" in step["code_problem"]
