"""What a new user does: install with pip into an empty environment, and run the first example of the README.

The versions are those of ``constraints.txt``. With ``UNPINNED=1``, pip chooses them.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmres import __version__
from lmres.drill.cluster import Cluster, free_port
from tests.distributions import ROOT, build, copy_source
from tests.e2e.cluster import PROGRAM

pytestmark = pytest.mark.timeout(3600)
INSTALL_S = 2400
START_S = 300
"""The first import of a new torch may have to compile it."""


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


def first_example(node: str, port: int) -> str:
    """Return the README's commands after the installation, changed as it says for one host."""
    blocks = re.findall(r"^```\n(.*?)^```", (ROOT / "README.md").read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    install, script = next(block for block in blocks if "\ntorchrun " in block).split("\n", 1)
    assert install.startswith("pip install ")
    for old, new in {
        "--nproc-per-node=8": "--nproc-per-node=1",
        "host0:29400": f"127.0.0.1:{port}",
        "=policy.yaml": f"=policy.yaml,node_id={node},state_dir=state",
        "\ntorchrun": "\nexec torchrun",
    }.items():
        assert old in script
        script = script.replace(old, new)
    return script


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

    stop, port = tmp_path / "stop", free_port()
    env = {"PATH": f"{programs}:{os.environ['PATH']}", "STEPS": "1000000", "STOP_FILE": str(stop)}
    with Cluster(tmp_path / "run", env=env) as agents:
        for name in "ab":
            (agents.folder / name).mkdir()
            shutil.copy(PROGRAM, agents.folder / name / "train.py")
            agents.run(name, ["bash", "-ec", f"cd '{agents.folder / name}'\n{first_example(name, port)}"])
        a, b = agents.nodes.values()
        for node in (a, b):
            node.wait_event("checkpoint_captured", START_S)
        a.wait_event("checkpoint_verified", START_S)
        os.kill(b.worker_pids(1)[0], signal.SIGKILL)
        for node in (a, b):
            assert node.wait_event("recovery_completed", START_S, generation=2)["exact"]
            assert node.events("checkpoint_restored", generation=2)[0]["step"] > 0
        stop.touch()
        assert [a.wait_exit(), b.wait_exit()] == [0, 0]
