"""The workflows are valid, cannot write to the repository, and together run every test."""

import shutil
import subprocess
from collections import defaultdict

import pytest
import yaml

from tests import environments
from tests.check import parts
from tests.check.__main__ import parse
from tests.check.shards import Shard

FOLDER = parts.ROOT / ".github" / "workflows"
WORKFLOWS = {path.stem: yaml.safe_load(path.read_text(encoding="utf-8")) for path in FOLDER.glob("*.yml")}


def calls(workflow: str) -> list[list[str]]:
    """Return the arguments of each call of ``.ci/run`` in a workflow whose test jobs have a one-dimensional matrix."""
    found = []
    for job in WORKFLOWS[workflow]["jobs"].values():
        if "uses" in job:
            ((name, values),) = job["strategy"]["matrix"].items()
            placeholder = "${{ matrix." + name + " }}"
            found += [job["with"]["arguments"].replace(placeholder, str(value)).split() for value in values]
    return found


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


@pytest.mark.parametrize(("workflow", "check"), [("nightly", "all"), ("release", "full")])
def test_a_workflow_runs_each_shard_of_each_part_once(workflow, check):
    shards_by_part = defaultdict(list)
    for given in map(parse, calls(workflow)):
        if given.check == check and not given.pytest:
            for part in given.chosen_parts:
                shards_by_part[part].append(given.shard or Shard(1, 1))
    assert {*shards_by_part, "matrix"} == set(parts.PARTS)
    for part, found in shards_by_part.items():
        assert found == [Shard(number, len(found)) for number in range(1, len(found) + 1)], part


def test_each_environment_of_the_matrix_has_a_nightly_job():
    names = [words[-1] for words in calls("nightly") if words[0] == "tests/e2e/packaging/test_matrix.py"]
    assert sorted(names) == sorted(environments.ENVIRONMENTS)
