"""A debugger or another tracer gets the same events with lmres as without, in each installed version of Python."""

import os
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from tests.contract.resume_kit import PROGRAMS
from tests.support.repository import ROOT

COMMANDS = "p step\nnext\nnext\nnext\np step\ncontinue\n"
VERSIONS = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"), "versions")
OTHER_MINORS = sorted(set(range(10, 15)) - {sys.version_info.minor})
PYTHONS = [sys.executable, *(str(each) for minor in OTHER_MINORS for each in VERSIONS.glob(f"3.{minor}.*/bin/python"))]


def run(python: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [python, str(PROGRAMS / "shared_tracing.py"), *arguments]
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    ended = subprocess.run(command, input=COMMANDS, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert ended.returncode == 0, ended.stderr
    return ended


@cache
def steps_by_instruction(python: str) -> bool:
    """Since 3.13, pdb first stops at the next instruction. In code that lmres follows, it may stop at the next line."""
    probe = "import bdb, sys; sys.exit(hasattr(bdb.Bdb, 'set_stepinstr'))"
    return subprocess.run([python, "-c", probe], timeout=120, check=False).returncode == 1


@pytest.mark.parametrize("tool", ["pdb", "tracer"])
def test_a_tool_attaches_anywhere_in_the_loop(tool: str) -> None:
    for python in PYTHONS:
        for place in ("before", "after", "inside"):
            plain = run(python, tool, place, "none").stdout
            assert ("(Pdb) 2\n" if tool == "pdb" else "attached True") in plain
            for watch, heads in (("lines", []), ("heads", [1, 2, 3, 4, 5])):
                ours = run(python, tool, place, watch)
                if tool == "pdb" and steps_by_instruction(python):
                    assert set(re.findall(r"\(\d+\)(\w+)\(\)", ours.stdout)) <= {"train", "evaluate"}
                    assert "(Pdb) 2\n" in ours.stdout
                else:
                    assert ours.stdout == plain, (python, place, watch)
                assert ours.stderr == f"heads {heads} end True\n", (python, place, watch)
