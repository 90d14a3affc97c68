"""The examples for schedulers: manifests that Kubernetes accepts, and policies that fit them."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from lmres.policy.load import load_policy
from lmres.system.container import leave_exit_code
from tests.stored.kit import PRESENT, unpack
from tests.support.kubernetes_kit import POD_ENDS, PodEnd, manifests
from tests.support.repository import EXAMPLES

SBATCH = EXAMPLES / "slurm" / "train.sbatch"
SCHEMAS = json.loads(Path(__file__).with_name("kubernetes_schemas.json").read_text())


def pod_and_job(jobset: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    (replicated,) = jobset["replicatedJobs"]
    job = dict(replicated["template"]["spec"])
    return job.pop("template")["spec"], job


@pytest.mark.parametrize("name", ["jobset.yaml", "trainer.yaml"])
def test_manifests_have_only_fields_that_exist(name: str) -> None:
    for kind, found in manifests(name).items():
        jsonschema.validate(found, {**SCHEMAS, "$ref": f"#/{kind}"})


def test_the_runtime_is_applied_before_the_job_that_refers_to_it() -> None:
    assert list(manifests("trainer.yaml")) == ["TrainingRuntime", "TrainJob"]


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


def jobset_of(name: str) -> dict[str, Any]:
    found = manifests(name)
    return dict((found["JobSet"] if "JobSet" in found else found["TrainingRuntime"]["spec"]["template"])["spec"])


def job_reaction(job: dict[str, Any], end: PodEnd, container: str = "node") -> str:
    """The first rule that matches counts."""
    if end.code == 0:
        return "SuccessPolicy" if job["successPolicy"]["rules"] == [{"succeededCount": 1}] else "waits"
    for rule in job["podFailurePolicy"]["rules"]:
        if codes := rule.get("onExitCodes"):
            matches = codes["containerName"] == container and (end.code in codes["values"]) == (
                codes["operator"] == "In"
            )
        else:
            matches = end.is_disrupted and {"type": "DisruptionTarget", "status": "True"} in rule["onPodConditions"]
        if matches and rule["action"] == "FailIndex":
            return "MaxFailedIndexesExceeded" if job["maxFailedIndexes"] == 0 else "one pod less"
        if matches:
            return "PodFailurePolicy" if rule["action"] == "FailJob" else "replaced"
    return "replaced"


@pytest.mark.parametrize("end", POD_ENDS, ids=lambda end: f"{end.code}{'-disrupted' * end.is_disrupted}")
@pytest.mark.parametrize("name", ["jobset.yaml", "trainer.yaml"])
def test_what_follows_the_end_of_a_pod(name: str, end: PodEnd) -> None:
    jobset = jobset_of(name)
    assert job_reaction(pod_and_job(jobset)[1], end) == end.job
    if end.jobset:
        rules = jobset["failurePolicy"]["rules"]
        actions = (rule["action"] for rule in rules if end.job in rule.get("onJobFailureReasons", [end.job]))
        assert next(actions, "RestartJobSet") == end.jobset


def test_a_jobset_ends_when_its_restarts_save_no_new_step(tmp_path: Path) -> None:
    pod, job = pod_and_job(jobset_of("jobset.yaml"))
    (container,) = pod["initContainers"]
    command = [*container["command"], container["args"][0].replace("/checkpoints", str(tmp_path))]
    tools = tmp_path / "bin"  # none that links, renames or edits a file, which Mountpoint for S3 cannot do
    tools.mkdir()
    for name in ("sh", "cksum", "tr"):
        (tools / name).symlink_to(shutil.which(name) or name)

    def start(attempt: int) -> int:
        env = {"PATH": str(tools), "JOBSET": "train", "ATTEMPT": str(attempt)}
        return subprocess.run(command, env=env, timeout=60, check=False).returncode

    assert [start(attempt) for attempt in (0, 0, 1, 2, 3, 4)] == [0] * 6
    (tmp_path / "train" / "step-0000000100").mkdir(parents=True)
    assert [start(attempt) for attempt in range(5, 11)] == [0, 0, 0, 0, 0, 76]
    assert {(mark.is_symlink(), mark.stat().st_size) for mark in tmp_path.glob(".started-*")} == {(False, 0)}
    assert job_reaction(job, PodEnd(76, False, ""), container["name"]) == "PodFailurePolicy"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["josé", "run #1"])
def test_slurm_sees_the_saved_steps_in_any_directory(name: str, tmp_path: Path) -> None:
    (function,) = re.findall(r"^saved_steps\(\) .*?^\)$", SBATCH.read_text(), re.M | re.S)
    script = f'with_lmres() {{ while [[ $1 == --* ]]; do shift; done; "$@"; }}\n{function}\nsaved_steps'
    (tmp_path / "policy.yaml").write_text(f'schema_version: 1\ncheckpoint.durable.directory: "{tmp_path / name}"\n')
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def digest() -> bytes:
        return subprocess.run(["bash", "-c", script], cwd=tmp_path, env=env, capture_output=True, timeout=60).stdout  # noqa: PLW1510

    before = digest()
    (unpack(PRESENT, tmp_path) / "durable").rename(tmp_path / name)
    assert digest() != before != b""


def test_slurm_stops_requeueing_jobs_that_save_no_new_step(tmp_path: Path) -> None:
    functions = re.findall(r"^(?:ended\(\) .*?$|(?:is_stuck|finish)\(\) .*?^})", SBATCH.read_text(), re.M | re.S)
    stand_ins = 'saved_steps() { echo "$STEP"; }; scontrol() { :; }'
    job = 'mkdir -p "$ENDED"; saved_steps >"$ENDED.started"; echo 75 >"$ENDED/a"; finish'

    def ends(number: int, step: int) -> str:
        env = {"ENDED": f"{tmp_path}/{number}", "STEP": str(step), "IDLE_JOBS": "3", "SLURM_JOB_ID": "1"}
        command = ["bash", "-c", "\n".join([*functions, stand_ins, job])]
        return subprocess.run(
            command, env=os.environ | env, capture_output=True, text=True, timeout=60, check=False
        ).stdout

    said = [ends(number, step) for number, step in enumerate((0, 0, 50, 50, 50))]
    assert said[:4] == ["requeued\n"] * 4 and "not requeued: 3 jobs in a row have saved no new step" in said[4]


@pytest.mark.parametrize(
    ("code", "warned", "expected"),
    [(143, "yes", "^requeued"), (143, "", "^not .*preempted"), (77, "yes", "^not .*stopped"), (1, "", "^not .*failed")],
)
def test_slurm_tells_a_preemption_a_stop_and_a_failure_apart(tmp_path, code, warned, expected) -> None:
    functions = re.findall(r"^(?:ended\(\) .*?$|finish\(\) .*?^})", SBATCH.read_text(), re.M | re.S)
    job = f'scontrol() {{ :; }}; mkdir "$ENDED"; echo {code} >"$ENDED/a"; finish'
    env = os.environ | {"ENDED": f"{tmp_path}/0", "warned": warned, "SLURM_JOB_ID": "1"}
    command = ["bash", "-c", "\n".join([*functions, job])]
    done = subprocess.run(command, env=env, capture_output=True, timeout=60, check=False)
    assert done.returncode == 1 and re.search(expected, done.stdout.decode()), done


def test_a_deleted_pod_does_not_end_the_run() -> None:
    pod, job = pod_and_job(jobset_of("jobset.yaml"))
    code = leave_exit_code({each["name"]: each.get("value", "") for each in pod["containers"][0]["env"]})
    assert job_reaction(job, PodEnd(code, False, "")) == "replaced"


def test_the_pods_of_lost_hosts_are_found() -> None:
    template = jobset_of("jobset.yaml")["replicatedJobs"][0]["template"]["spec"]["template"]
    network = manifests("network-policy.yaml")["NetworkPolicy"]["spec"]
    own_pods = {"matchLabels": template["metadata"]["labels"]}
    assert network["podSelector"] == own_pods and network["ingress"] == [{"from": [{"podSelector": own_pods}]}]
    remover = manifests("lost-pods.yaml")["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]
    (container,) = remover["spec"]["containers"]
    key, value = next(each["value"] for each in container["env"] if each["name"] == "SELECTOR").split("=")
    assert template["metadata"]["labels"][key] == value
    compile(container["command"][-1], "lost-pods.yaml", "exec")


@pytest.mark.parametrize("name", ["jobset.yaml", "trainer.yaml"])
def test_there_is_room_for_an_agent_whose_pod_was_removed(name: str) -> None:
    pod, _ = pod_and_job(jobset_of(name))
    (nnodes,) = (word for word in pod["containers"][0]["args"] if word.startswith("--nnodes="))
    least, most = map(int, nnodes.removeprefix("--nnodes=").split(":"))
    assert least < pod_and_job(jobset_of("jobset.yaml"))[1]["parallelism"] < most


def test_the_image_fits_the_pods() -> None:
    lines = (EXAMPLES / "kubernetes" / "Dockerfile").read_text().splitlines()
    said = dict(line.split(" ", 1) for line in lines if line.startswith(("USER ", "ENTRYPOINT ")))
    pod, _ = pod_and_job(jobset_of("jobset.yaml"))
    assert said["USER"] == "{runAsUser}:{runAsGroup}".format(**pod["securityContext"])
    assert json.loads(said["ENTRYPOINT"]) == pod["containers"][0]["command"]
    assert any(" etcd-server " in line for line in lines if "apt-get install" in line)
    assert any(line.startswith("ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64") for line in lines), "GKE's driver"


def test_nccl_gets_what_it_needs_for_rdma() -> None:
    """Kubernetes gives an added capability only to root. Without the libraries, NCCL silently uses TCP."""
    pod, _ = pod_and_job(jobset_of("jobset.yaml"))
    (container,) = pod["containers"]
    assert pod["securityContext"]["runAsUser"] == 0
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"], "add": ["IPC_LOCK"]}
    assert any(name.startswith("rdma/") for name in container["resources"]["limits"])
    lines = (EXAMPLES / "kubernetes" / "Dockerfile").read_text().splitlines()
    commands = " ".join(line for line in lines if not line.startswith("#"))
    assert {"libibverbs1", "ibverbs-providers"} <= set(commands.split()) and ".whl)[gpu," in commands


@pytest.mark.parametrize("script", ["slurm/train.sbatch", "ssh/train.sh"])
def test_scripts_pass_shellcheck(script: str) -> None:
    if shutil.which("shellcheck") is None:
        pytest.skip("no shellcheck here: apt-get install shellcheck")
    done = subprocess.run(["shellcheck", EXAMPLES / script], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout


def with_programs(folder: Path, **scripts: str) -> dict[str, str]:
    """Return an environment in which these shell scripts stand in for programs."""
    for name, script in scripts.items():
        (folder / name).write_text(f"#!/bin/bash\n{script}\n")
        (folder / name).chmod(0o755)
    return {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"}


def test_slurm_jobs_share_a_container_only_if_they_have_the_same_image(tmp_path: Path) -> None:
    """Pyxis keeps a named container on its node, and uses it again without a look at the image."""
    env = with_programs(tmp_path, scontrol="echo h1", srun='printf "%s\\n" "$@" >srun.txt; exit 1')
    env |= {"SLURM_JOB_NODELIST": "h1", "SLURM_JOB_NUM_NODES": "1", "SLURMD_NODENAME": "h1"}

    def name_in(job: int, image: str) -> str:
        job_env = env | {"SLURM_JOB_ID": str(job), "CONTAINER_IMAGE": image}
        subprocess.run(["bash", EXAMPLES / "slurm/train.sbatch"], cwd=tmp_path, env=job_env, timeout=60, check=False)
        name = (tmp_path / f"ended/{job}/container").read_text()
        assert f"--container-name={name}" in (tmp_path / "srun.txt").read_text()
        return name

    (tmp_path / "train.sqsh").write_text("first build")
    first = name_in(1, "./train.sqsh")
    assert name_in(2, str(tmp_path / "train.sqsh")) == first
    (tmp_path / "train.sqsh").write_text("second build")
    assert name_in(3, "./train.sqsh") != first
    assert name_in(4, "train@sha256:ab") == name_in(5, "train@sha256:ab") != name_in(6, "train@sha256:cd")
    assert name_in(7, "train:latest") != name_in(8, "train:latest")


@pytest.mark.parametrize(("saving_start", "starts"), [(0, 4), (3, 6)])
def test_ssh_stops_starting_an_agent_that_saves_no_new_step(tmp_path: Path, saving_start: int, starts: int) -> None:
    lmres = f"""case $1 in
        secret) echo key >"$2" ;;
        policy) echo checkpoints ;;
        checkpoints) cat steps ;;
        run) echo >>starts; (($(wc -l <starts) != {saving_start})) || echo '"step": 7' >steps; exit 75 ;;
    esac"""
    tail = f'exec {shutil.which("tail")} --sleep-interval=0.01 "$@"'
    env = with_programs(tmp_path, lmres=lmres, ssh='exec bash -c "${@: -1}"', sleep="", tail=tail) | {"HOSTS": "h1"}
    command = ["bash", str(EXAMPLES / "ssh/train.sh")]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert "h1: not started again" in done.stdout, done
    assert (tmp_path / "starts").read_text() == "\n" * starts
