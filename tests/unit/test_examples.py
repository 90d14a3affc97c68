"""The examples for schedulers: manifests that Kubernetes accepts, and policies that fit them."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from lmres.policy.load import load_policy

EXAMPLES = Path(__file__).parents[2] / "examples"
SCHEMAS = json.loads(Path(__file__).with_name("kubernetes_schemas.json").read_text())


def manifests(name: str) -> dict[str, Any]:
    """Return the objects in a file, by kind."""
    return {found["kind"]: found for found in yaml.safe_load_all((EXAMPLES / "kubernetes" / name).read_text())}


def pod_and_job(jobset: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    (replicated,) = jobset["replicatedJobs"]
    job = dict(replicated["template"]["spec"])
    return job.pop("template")["spec"], job


@pytest.mark.parametrize("name", ["jobset.yaml", "trainer.yaml"])
def test_manifests_have_only_fields_that_exist(name: str) -> None:
    for kind, found in manifests(name).items():
        jsonschema.validate(found, {**SCHEMAS, "$ref": f"#/{kind}"})


def test_both_manifests_start_the_same_pods() -> None:
    """They differ in what Trainer fills in."""
    pod, job = pod_and_job(manifests("jobset.yaml")["JobSet"]["spec"])
    trainers, trainers_job = pod_and_job(manifests("trainer.yaml")["TrainingRuntime"]["spec"]["template"]["spec"])
    assert job == {**trainers_job, "parallelism": 5, "completions": 5}
    for each in (pod, trainers):
        each["containers"][0].pop("args")
    assert pod == trainers


def test_the_state_is_saved_before_the_pod_is_killed() -> None:
    pod, _ = pod_and_job(manifests("jobset.yaml")["JobSet"]["spec"])
    policy = load_policy(EXAMPLES / "kubernetes" / "policy.yaml")
    assert policy.recovery.leave_within_s < pod["terminationGracePeriodSeconds"]
    mounts = [mount["mountPath"] for mount in pod["containers"][0]["volumeMounts"]]
    assert policy.checkpoint.durable.directory in mounts


@pytest.mark.parametrize("script", ["slurm/train.sbatch", "ssh/train.sh"])
def test_scripts_pass_shellcheck(script: str) -> None:
    if shutil.which("shellcheck") is None:
        pytest.skip("no shellcheck here: apt-get install shellcheck")
    done = subprocess.run(["shellcheck", EXAMPLES / script], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout
