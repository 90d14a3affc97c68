"""The workflows are valid, cannot write to the repository, and call the checks."""

import shutil
import subprocess

import pytest
import yaml

from tests.check import parts
from tests.check.__main__ import parse

FOLDER = parts.ROOT / ".github" / "workflows"
WORKFLOWS = {path.stem: yaml.safe_load(path.read_text(encoding="utf-8")) for path in FOLDER.glob("*.yml")}


def test_actionlint_accepts_the_workflows():
    if shutil.which("actionlint") is None:
        pytest.skip("no actionlint here: conda install -c conda-forge actionlint")
    command = ["actionlint", *FOLDER.glob("*.yml")]
    done = subprocess.run(command, cwd=parts.ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_workflows_can_only_read_the_repository():
    for name, workflow in WORKFLOWS.items():
        assert workflow["permissions"] == {"contents": "read"}, name
        assert not any("permissions" in job for job in workflow["jobs"].values()), name


def test_the_workflows_call_checks_that_exist():
    release, nightly = (
        WORKFLOWS[name]["jobs"]["tests"]["with"]["arguments"].split() for name in ("release", "nightly")
    )
    assert parse(release).release == [] and parse(nightly).soak
