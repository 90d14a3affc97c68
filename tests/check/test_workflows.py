"""The workflows are valid, cannot write to the repository, and together run every test."""

import json
import os
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest
import yaml

from tests import environments
from tests.check import parts
from tests.check.__main__ import parse
from tests.check.shards import NIGHTS, Shard

FOLDER = parts.ROOT / ".github" / "workflows"
WORKFLOWS = {path.stem: yaml.safe_load(path.read_text(encoding="utf-8")) for path in FOLDER.glob("*.yml")}


def nightly_calls(folder: Path, event: str) -> list[list[str]]:
    """Run the nightly workflow's script with a Python that has no packages. Return the arguments of each shard."""
    (folder / "python3").write_text(f'#!/bin/sh\nexec {sys.executable} -S "$@"\n')
    (folder / "python3").chmod(0o755)
    env = {"PATH": f"{folder}:{os.environ['PATH']}", "GITHUB_EVENT_NAME": event, "GITHUB_OUTPUT": f"{folder}/{event}"}
    script = WORKFLOWS["nightly"]["jobs"]["choose"]["steps"][-1]["run"]
    subprocess.run(["bash", "-ec", script], cwd=parts.ROOT, env=env, timeout=120, check=True)
    return [each.split() for each in json.loads((folder / event).read_text().removeprefix("shards="))]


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


def test_the_nightly_shards_have_each_test_once(tmp_path):
    calls = nightly_calls(tmp_path, "workflow_dispatch")
    shards_by_part = defaultdict(list)
    for given in map(parse, calls):
        for part in given.all or ():
            shards_by_part[part].append(given.shard)
    assert {*shards_by_part, "matrix"} == set(parts.PARTS)
    for part, found in shards_by_part.items():
        assert found == [Shard(number, len(found)) for number in range(1, len(found) + 1)], part
    versions = [words[0] for words in calls if words[0] != "--all"]
    assert {environments.name_in(test) for test in versions} == set(environments.ENVIRONMENTS)
    assert 0 < len(nightly_calls(tmp_path, "schedule")) <= len(calls) // NIGHTS + 1


def test_a_release_runs_the_gate_in_one_go():
    assert WORKFLOWS["release"]["jobs"]["full"]["with"]["arguments"] == "--full"
