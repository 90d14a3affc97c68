"""What a new user does: install with pip into an empty environment, and run the first example of the README.

The versions are those of ``constraints.txt``. With ``UNPINNED=1``, pip chooses them.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmres import __version__
from tests.e2e.prefixed import WAIT_S, Shell
from tests.support.distributions import ROOT, build, copy_source

pytestmark = pytest.mark.timeout(3600)
INSTALL_S = 2400


def run(*command: str | Path, cwd: Path) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=INSTALL_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield a new environment. Both tests share it, since torch is large: the first one finds it without torch."""
    folder = tmp_path_factory.mktemp("install") / "environment"
    run(sys.executable, "-m", "venv", folder, cwd=folder.parent)
    assert "torch" not in run(folder / "bin" / "pip", "list", cwd=folder)
    yield folder
    shutil.rmtree(folder)


def first_example() -> str:
    """Return the README's command after the installation."""
    blocks = re.findall(r"^```\n(.*?)^```", (ROOT / "README.md").read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    _, command = next(block for block in blocks if block.startswith("pip install ")).splitlines()
    return command.replace("examples/", f"{ROOT}/examples/")


@pytest.mark.parametrize("way", ["wheel", "git"])
def test_the_first_example_recovers_from_a_kill(
    environment: Path, tmp_path: Path, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONPATH", raising=False)
    source, programs = copy_source(tmp_path / "source"), environment / "bin"
    if way == "git":
        git = ("git", "-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false")
        for words in (("init",), ("add", "."), ("commit", "-m", "all")):
            run(*git, *words, cwd=source)
    package = f"git+{source.as_uri()}" if way == "git" else build(source, "wheel", tmp_path)
    pins = () if os.environ.get("UNPINNED") else ("-c", ROOT / "constraints.txt")
    run(programs / "pip", "uninstall", "--yes", "lmres", cwd=tmp_path)
    run(programs / "pip", "install", "--no-cache-dir", *pins, package, cwd=tmp_path)
    shutil.rmtree(source)
    assert run(programs / "lmres", "--version", cwd=tmp_path).split() == ["lmres", __version__]

    with Shell(tmp_path / "run", programs / "python") as shell:
        shell.env["PATH"] = f"{programs}:{os.environ['PATH']}"
        started = shell.start(first_example())
        shell.wait_protected()
        shell.kill_worker()
        shell.wait_for("level exact")
        assert shell.ask("incidents")["incidents"][0]["result"] == "recovered"
        shell.ask("stop")
        assert started.wait(WAIT_S) == 1
