"""Detect whether a program reads its resume step from the environment."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.forked import run_python

READS = {
    "get": 'os.environ.get("LMRES_RESUME_STEP")',
    "getenv": 'os.getenv("LMRES_RESUME_STEP", "0")',
    "item": 'os.environ["LMRES_RESUME_STEP"]',
    "by a constant": "os.environ[NAME]",
    "by the other name": 'os.environ.get("LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP")',
    "in a function": "asks()",
    "membership": '"LMRES_RESUME_STEP" in os.environ',
}
COPIES = {
    "copy": "os.environ.copy()",
    "dict": "dict(os.environ)",
    "items": "[v for k, v in os.environ.items()]",
    "subprocess": 'subprocess.run(["true"], env={**os.environ})',
    "another name": 'os.environ.get("HOME")',
}
SCRIPT = """
import os, subprocess, sys
from types import SimpleNamespace
from lmres.adapters.resume import reads_env
engine = SimpleNamespace(phase={phase!r}, jump=False)
engine.expect_jump = lambda is_guess: setattr(engine, "jump", is_guess)
reads_env.watch(engine)
code = '''
NAME = "LMRES_RESUME_STEP"
def asks():
    return os.environ["LMRES_RESUME_STEP"]
''' if {named!r} else ""
exec(compile(code + {what!r}, "/home/me/train.py", "exec"), {{"os": os, "subprocess": subprocess, "__name__": "train"}})
print(engine.jump)
"""


def asked(folder: Path, what: str, *, phase: str = "setup", named: bool = False) -> bool:
    script = folder / "script.py"
    script.write_text(SCRIPT.format(what=what, phase=phase, named=named))
    env = {"LMRES_RESUME_STEP": "5", "LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP": "5"}
    done = run_python([str(script)], env=env)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip() == "True"


@pytest.mark.parametrize("how", READS)
def test_reading_the_variable_by_name_counts(tmp_path: Path, how: str) -> None:
    assert asked(tmp_path, READS[how], named="NAME" in READS[how] or "asks" in READS[how])


@pytest.mark.parametrize("how", COPIES)
def test_copying_the_environment_does_not_count(tmp_path: Path, how: str) -> None:
    assert not asked(tmp_path, COPIES[how])


def test_reading_it_after_the_first_forward_does_not_count(tmp_path: Path) -> None:
    assert not asked(tmp_path, READS["get"], phase="live")
