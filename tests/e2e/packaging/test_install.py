"""What a new user does: install with pip into an empty environment, and follow the README to a recovery.

The versions are those of ``constraints.txt``. With ``UNPINNED=1``, pip chooses them.
"""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmres import __version__
from tests.e2e.kit.cluster import free_port, wait_until
from tests.e2e.kit.prefixed import WAIT_S, Shell
from tests.support.distributions import ROOT, build, copy_source
from tests.support.pages import blocks, commands

pytestmark = pytest.mark.timeout(3600)
INSTALL_S = 2400
README = ROOT / "README.md"
EXAMPLE = "examples/char_lm.py"


def run(*command: str | Path, cwd: Path) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=INSTALL_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield the ``bin`` folder of a new environment, which is deleted afterwards because torch is large."""
    monkeypatch.delenv("PYTHONPATH", raising=False)
    folder = tmp_path / "environment"
    run(sys.executable, "-m", "venv", folder, cwd=tmp_path)
    assert "torch" not in run(folder / "bin" / "pip", "list", cwd=tmp_path)
    yield folder / "bin"
    shutil.rmtree(folder)


def package_url(source: Path, kind: str) -> str:
    """Turn a copy of the source tree into a wheel, an sdist or a git repository, and return its URL for pip."""
    if kind != "git":
        return build(source, kind, source.parent).as_uri()
    git = ("git", "-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false")
    for words in (("init",), ("add", "."), ("commit", "-m", "all")):
        run(*git, *words, cwd=source)
    return f"git+file://localhost{source}"  # beside a name, older versions of pip reject a URL without a host


def recover_from_a_kill(programs: Path, folder: Path, command: str, **env: str) -> None:
    """Start a command beside the README's example and policy, kill a worker, and stop the recovered run.

    Args:
        programs: The ``bin`` folder of the environment.
        folder: The working directory to create.
        command: The launch command.
        env: Further environment variables.
    """
    with Shell(folder, programs / "python", PATH=f"{programs}:{os.environ['PATH']}", **env) as shell:
        (folder / EXAMPLE).parent.mkdir()
        shutil.copy(ROOT / EXAMPLE, folder / EXAMPLE)
        policy = dict(blocks(README))["yaml"]
        (folder / "policy.yaml").write_text(policy.replace("/scratch", str(folder)))

        started = shell.start(command)
        shell.wait_protected()
        shell.kill_worker()
        shell.wait_for("level exact")
        wait_until("the incident", lambda: shell.ask("incidents")["incidents"][0]["result"] == "recovered")
        shell.ask("stop")
        assert started.wait(WAIT_S) == 77


def follow_the_readme(programs: Path, folder: Path) -> None:
    """Run the example with the prefix, and then with the plain torchrun command, reduced to one host."""
    prefixed = next(words for words in commands(README, "lmres") if EXAMPLE in words)
    recover_from_a_kill(programs, folder / "prefix", f"lmres {shlex.join(prefixed)}")

    plain = shlex.join(next(commands(README, "torchrun")))
    endpoint = f"127.0.0.1:{free_port()}"
    replacements = {
        "--nnodes=2:3 --nproc-per-node=8": "--nnodes=1 --nproc-per-node=2",
        "host0:29400": endpoint,
        "train.py": f"{EXAMPLE} --steps=100000",
    }
    for old, new in replacements.items():
        assert old in plain
        plain = plain.replace(old, new)
    selection = {"PET_RDZV_ENDPOINT": endpoint, "PET_RDZV_ID": "my-run"}
    recover_from_a_kill(programs, folder / "plain", f"torchrun {plain}", **selection)


@pytest.mark.parametrize("kind", ["wheel", "sdist", "git"])
def test_the_first_example_recovers_from_a_kill(programs: Path, tmp_path: Path, kind: str) -> None:
    source = copy_source(tmp_path / "source")
    _, target = next(commands(README, "pip"))
    requirement = f"lmres{target.removeprefix('.')} @ {package_url(source, kind)}"
    pins = () if os.environ.get("UNPINNED") else ("-c", ROOT / "constraints.txt")
    run(programs / "pip", "install", "--no-cache-dir", *pins, requirement, cwd=tmp_path)
    shutil.rmtree(source)

    assert run(programs / "lmres", "--version", cwd=tmp_path).split() == ["lmres", __version__]
    assert list(programs.parent.glob("lib/*/site-packages/lmres.pth"))
    follow_the_readme(programs, tmp_path)
