"""The recipes in ``examples``, run by the real Slurm and ssh, and by a stand-in for Kubernetes."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from lmres.system.user_secret import secret_dirs
from tests.contract.store.etcd_members import etcd_binary
from tests.e2e.kit.cluster import WITHOUT_TORCH, wait_until
from tests.e2e.kit.frameworks import BEFORE_IMPORTS, COLD, PYTHON
from tests.e2e.kit.hosts import Hosts, hosts
from tests.e2e.kit.pods import Pods
from tests.e2e.kit.running import PROGRAMS, clean_end
from tests.e2e.kit.slurm import Slurm, slurm
from tests.support.repository import EXAMPLES, ROOT

pytestmark = pytest.mark.timeout(600)
START_S = 180
"""These agents are not forked, and import torch at the same time."""
FORKED = "workers: {preload: true}\n"
"""Each host imports torch once less."""
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"


def project(folder: Path, recipe: str, *, epochs: int = 1000) -> Path:
    """Make a folder as the guide of the recipe says, with a program that trains for a long time."""
    shutil.copytree(EXAMPLES / recipe, folder)
    state = PROGRAMS / "state"
    shutil.copy(state / "common.py", folder)
    program = (state / "epochs.py").read_text().replace("default=5", f"default={epochs}")
    (folder / "train.py").write_text(program)
    return folder


def steps(log: str) -> list[int]:
    """Return the steps that rank 0 has printed."""
    return [int(found) for found in re.findall(r"rank 0 step (\d+)$", log, re.MULTILINE)]


def workers(folder: Path) -> dict[str, int]:
    """Return a worker of each host that trains."""
    found = {}
    for path in folder.glob("lmres-*/events.jsonl"):
        events = map(json.loads, path.read_text().splitlines())
        found |= {e["node_id"]: e["pids"][0] for e in events if e["event"] == "generation_started"}
    return found


def submit(cluster: Slurm, folder: Path, *options: str, standbys: int = 0, **more: str) -> str:
    """Submit the recipe and return the number of the job."""
    env = {"PATH": PATH, "STANDBYS": str(standbys), "STEP_S": "0.1", "OMP_NUM_THREADS": "1", "TMPDIR": str(folder)}
    small = ("--parsable", "--cpus-per-task=1", "--gpus-per-node=1", "--output=log")
    job = cluster.ask("sbatch", *small, *options, "train.sbatch", folder=folder, env=env | more)
    assert job.isdecimal(), cluster.logs()
    return job


def refuses_a_stranger(net: Hosts, first: str, run: str, folder: Path, store_type: str = "tcp") -> None:
    """Start an agent without the secret beside the run whose store is on the host ``first``."""
    kept_secrets = filter(os.path.isdir, secret_dirs())  # the run's agents leave their user a copy there
    hide = "".join(f"mount -t tmpfs -o mode=700 none {shlex.quote(directory)} && " for directory in kept_secrets)
    conf = f"state_dir={folder}/stranger,store_type={store_type}"
    command = [*net.prefix(next(name for name in net.names if name != first)), "unshare", "--mount"]
    command += ["sh", "-c", f'{hide}exec "$@"', "sh", sys.executable, "-m"]
    command += ["torch.distributed.run", "--nnodes=1:8", "--rdzv-backend=lm_resiliency", f"--rdzv-id={run}"]
    command += [f"--rdzv-endpoint={net.address(first)}:29400", f"--rdzv-conf={conf}"]
    done = subprocess.run([*command, "--no-python", "true"], capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == 64 and "was given no secret_file" in done.stderr, done.stderr


def secret_of_guide(folder: Path) -> dict[str, Path]:
    """Run the guide's command with a stand-in for kubectl. Return the folder of the Secret by its name."""
    guide = (ROOT / "docs" / "guides" / "kubernetes.md").read_text()
    ((before, name, key),) = re.findall(r"(.*)kubectl create secret generic (\S+) --from-file=(\w+)=/dev/stdin", guide)
    folder.mkdir()
    subprocess.run(["bash", "-c", f"{before} cat >{key}"], cwd=folder, timeout=30, check=True)
    return {name: folder}


@contextmanager
def few_pods(tmp_path: Path, nnodes: str, count: int = 2) -> Iterator[Pods]:
    """Scale the recipe's JobSet down to this many pods with one worker each."""
    (jobset,) = yaml.safe_load_all((EXAMPLES / "kubernetes" / "jobset.yaml").read_text())
    (job,) = jobset["spec"]["replicatedJobs"]
    (container,) = job["template"]["spec"]["template"]["spec"]["containers"]
    container["env"] += [{"name": "STEP_S", "value": "0.1"}, {"name": "OMP_NUM_THREADS", "value": "1"}]
    for old, new in (("=4:8", f"={nnodes}"), ("per-node=8", "per-node=1")):
        container["args"] = [word.replace(old, new) for word in container["args"]]
    if count < 3:  # as its comment says
        last_pod = f"endpoint=train-node-0-{count - 1}.train:29400"
        container["args"] = [re.sub("endpoint=.*", last_pod, word) for word in container["args"]]
    image = project(tmp_path / "image", "kubernetes")
    with (image / "policy.yaml").open("a") as policy:
        policy.write(FORKED)
    files = {"policy": image, "checkpoints": tmp_path / "checkpoints", **secret_of_guide(tmp_path / "secret")}
    files["checkpoints"].mkdir()
    with hosts(*("h1", "h2", "h3")[:count]) as net, Pods("train", job, net, image, files, tmp_path / "pods") as pods:
        yield pods


def test_the_first_pod_may_be_lost(tmp_path: Path) -> None:
    with few_pods(tmp_path, "1:4") as pods:
        pods.start()
        wait_until("a copy on the standby", lambda: "in memory on 2 nodes" in pods.log(), START_S)
        pods.hosts.kill("h1")
        wait_until("an exact resume", lambda: "level exact" in (pods.folder / "1.log").read_text(), START_S)


def test_three_pods_share_the_store(tmp_path: Path) -> None:
    """The JobSet is suspended and resumed, and then loses its first pod."""
    etcd_binary()
    with few_pods(tmp_path, "2:4", 3) as pods:
        pods.start()
        wait_until("a copy", lambda: "in memory on 2 nodes" in pods.log() and "a standby" in pods.log(), START_S)
        assert pods.delete(0, 1, 2) == [143] * 3, pods.log()
        last = steps(pods.log())[-1]

        pods.start()
        wait_until("more steps", lambda: steps(pods.log())[10:] and "a standby" in pods.log(), START_S)
        assert steps(pods.log())[0] == last + 1
        pods.hosts.kill("h1")
        wait_until("an exact resume", lambda: "level exact" in (pods.folder / "2.log").read_text(), START_S)


def test_pods_save_the_state_within_their_grace_period(tmp_path: Path) -> None:
    """The pod with the store is evicted. Then the JobSet is suspended and resumed."""
    with few_pods(tmp_path, "2:2") as pods:
        last = 0
        for deleted, code in (((1,), 75), ((0, 1), 143), ((0, 1), 143)):
            pods.start()
            wait_until("three steps", lambda: steps(pods.log())[2:], START_S)
            if not last:
                refuses_a_stranger(pods.hosts, "h2", "train-1", tmp_path)
            assert pods.delete(*deleted) == [code, code], pods.log()
            made = steps(pods.log())
            assert made[0] == last + 1, "no step is lost, and none is made again"
            assert "no secret" not in pods.log() and "is not private" not in pods.log()
            last = made[-1]


def test_an_agent_started_by_ssh_is_started_again(tmp_path: Path) -> None:
    """All processes of the run on the first host are killed. The other host takes over, and the first comes back as a
    standby. The hosts share no folder."""
    if shutil.which("sshd") is None:
        pytest.skip("no sshd here: apt-get install openssh-server")
    folder = tmp_path / "run"
    shutil.copytree(EXAMPLES / "ssh", folder)
    script = (folder / "train.sh").read_text()
    (folder / "train.sh").write_text(script.replace("--nproc-per-node=gpu", "--nproc-per-node=1"))
    (folder / "policy.yaml").write_text(f"schema_version: 1\n{WITHOUT_TORCH}")
    shutil.copy(PROGRAMS / "clock.py", folder / "train.py")
    log, second = folder / "out", shutil.copytree(folder, tmp_path / "run of h2")
    with hosts("h1", "h2") as net, log.open("wb") as out:
        programs = ssh_servers(tmp_path / "ssh", net, folder, {"h1": folder, "h2": second})
        env = {**os.environ, "HOSTS": "h1 h2", "PATH": f"{programs}:{PATH}"}
        command = [*net.named("h2", folder), "bash", "train.sh"]
        try:
            run = subprocess.Popen(command, cwd=folder, env=env, stdout=out, stderr=out, start_new_session=True)
            wait_until("a standby", lambda: "this node is now a standby" in log.read_text())
            wait_until("a worker", lambda: ": generation 1 " in log.read_text())
            refuses_a_stranger(net, "h2", "train", tmp_path)
            assert "h1: generation 1 " in log.read_text()
            net.kill("h1", except_for="sshd")
            wait_until("the agent's end", lambda: "h1: ended with " in log.read_text())
            before = log.read_text()
            wait_until("a new standby", lambda: "this node is now a standby" in log.read_text()[len(before) :])
            wait_until("a worker on the other host", lambda: "h2: generation 2 " in log.read_text())
            stopped = subprocess.run([*command, "stop"], cwd=folder, env=env, timeout=90, check=False)
            assert stopped.returncode == 0
            assert run.wait(30) == 0
            assert log.read_text().count("h1: generation 1 ") == before.count("h1: generation 1 ")
            kept = folder / ".lmres-train-h1.log"
            assert "generation 1 " in kept.read_text(), "the output of the killed agent is kept"
        finally:
            net.end_all()


def ssh_servers(folder: Path, net: Hosts, place: Path, own: dict[str, Path]) -> Path:
    """Start a server on each host, which has its ``own`` folder at ``place``. Return the folder of an ``ssh`` that has
    a key for them."""
    folder.mkdir()
    for key in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], timeout=30, check=True)
    Path("/run/sshd").mkdir(exist_ok=True)
    options = {
        "HostKey": folder / "host",
        "AuthorizedKeysFile": folder / "user.pub",
        "StrictModes": "no",
        "SetEnv": f"TMPDIR={folder} PYTHONPATH={EXAMPLES.parent}",
    }
    words = [word for key, value in options.items() for word in ("-o", f"{key}={value}")]
    for name in net.names:
        mounted = ["sh", "-c", 'mount --bind "$1" "$2" && shift 2 && exec "$@"', "-", own[name], place]
        server = [*net.named(name, folder), *mounted, "/usr/sbin/sshd", "-f", "/dev/null", "-o", "PidFile=none", *words]
        subprocess.run(server, timeout=30, check=True)
    quiet = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR"
    (folder / "ssh").write_text(f'#!/bin/sh\nexec /usr/bin/ssh -i {folder}/user {quiet} "$@"\n')
    (folder / "ssh").chmod(0o755)
    return folder


def test_slurm_requeues_a_job_that_can_continue(tmp_path: Path) -> None:
    """A worker is killed, so a standby takes over. Then comes the warning before the time limit: the job continues, but
    not on the host of that worker. A program that always fails is not requeued."""
    etcd_binary()
    trains, fails = project(tmp_path / "trains", "slurm"), project(tmp_path / "fails", "slurm")
    policy = (trains / "policy.yaml").read_text()
    (trains / "policy.yaml").write_text(f"{policy}  node_strikes: 1\n{FORKED}")
    (fails / "policy.yaml").write_text(f"{policy}  no_progress_limit: 1\n{FORKED}")
    (fails / "train.py").write_text("raise ValueError('wrong')\n")
    with slurm(tmp_path / "slurm", "h1", "h2", "h3", "h4") as cluster:
        job = submit(cluster, trains, "--nodes=3", standbys=1)
        hopeless = submit(cluster, fails, "--nodes=1")
        seen: list[tuple[Path, str]] = []

        def log() -> str:
            """Return the lines of the script and of all nodes, in the order in which they were first seen."""
            for path in (*trains.glob("log"), *trains.glob(f"train-{job}-h?.log")):
                text = path.read_text(errors="replace").rpartition("\n")[0]
                seen.extend((path, line) for line in text.splitlines()[sum(each == path for each, _ in seen) :])
            return "".join(f"{line}\n" for _, line in seen)

        wait_until("three steps", lambda: steps(log())[2:], START_S)
        first = cluster.ask("squeue", "-h", "-j", job, "-o", "%B")
        assert "store etcd" in log()
        refuses_a_stranger(cluster.hosts, first, job, tmp_path, "etcd")
        sick, pid = next(iter(workers(trains).items()))
        os.kill(pid, signal.SIGKILL)
        ended = trains / "ended" / job / "0" / sick
        wait_until(f"the agent of {sick} ends with 69", lambda: ended.exists() and ended.read_text() == "69\n")
        reached = len(steps(log()))
        wait_until("more steps", lambda: steps(log())[reached:])

        cluster.ask("scancel", "--batch", "--signal=USR1", job)  # what Slurm does before the time limit
        wait_until("the job is requeued", lambda: f"requeued, without {sick}" in log())
        before = log()
        wait_until("the job continues", lambda: steps(log()[len(before) :]), START_S)
        assert steps(log()[len(before) :])[0] == steps(before)[-1] + 1
        assert "Restarts=1" in cluster.ask("scontrol", "show", "job", job)
        assert sick not in cluster.ask("squeue", "-h", "-j", job, "-o", "%N")

        wait_until("the other job fails", lambda: cluster.state(hopeless) == "FAILED")
        assert [p.read_text() for p in (fails / "ended" / hopeless).glob("*/*")] == ["76\n"]
        assert "Restarts=0" in cluster.ask("scontrol", "show", "job", hopeless)


PYXIS = """#!/bin/bash
# srun with a stand-in for pyxis. A container has lmres and its own home, but none of Slurm's commands.
options=()
container=()
for word; do
    case $word in
        --container-image=./train.sqsh) container=({image}/enter) ;;
        --container-name=lmres-?*) name=$word ;;
        --container-mounts="$PWD:$PWD" | --container-workdir="$PWD") ;;
        --*) options+=("$word") ;;
        *) break ;;
    esac
    shift
done
[[ ! $container || $name ]] || {{ echo "not requeued: this step would unpack the image again"; exit 1; }}
exec {srun} "${{options[@]}}" "${{container[@]}}" "$@"
"""
ENTER = """#!/bin/bash
# Enroot's hook for PyTorch sets the ranks.
unset XDG_STATE_HOME
export HOME=$(mktemp -d) PATH={image} RANK=$SLURM_PROCID LOCAL_RANK=0 WORLD_SIZE=$SLURM_NTASKS MASTER_PORT=61000
exec "$@"
"""


def install_pyxis(folder: Path) -> str:
    """Return a PATH without lmres, whose srun has an image with lmres."""
    image = folder / "image"
    image.mkdir(parents=True)
    for name in ("bash", "sed", "grep", "cksum", "sleep"):
        (image / name).symlink_to(shutil.which(name) or name)
    scripts = {
        folder / "srun": PYXIS.format(image=image, srun=shutil.which("srun")),
        image / "enter": ENTER.format(image=image),
        image / "python": f'#!/bin/sh\nexec {sys.executable} "$@"\n',
        image / "lmres": f'#!/bin/sh\nexec {Path(sys.executable).with_name("lmres")} "$@"\n',
    }
    for path, text in scripts.items():
        path.write_text(text)
        path.chmod(0o755)
    return f"{folder}:/usr/bin:/bin"


def test_slurm_with_lmres_only_in_the_image(tmp_path: Path) -> None:
    folder, no_image = project(tmp_path / "trains", "slurm"), project(tmp_path / "no_image", "slurm")
    with (folder / "policy.yaml").open("a") as policy:
        policy.write(FORKED)
    (folder / "train.sqsh").touch()
    guide = (ROOT / "docs" / "guides" / "slurm.md").read_text()
    (on,) = re.findall(r"^inside\(\) .*?^}$", guide, re.MULTILINE | re.DOTALL)

    def log() -> str:
        text = (folder / "log").read_text(errors="replace") if (folder / "log").exists() else ""
        assert "not requeued" not in text and "command not found" not in text, text
        return text

    with slurm(tmp_path / "slurm", "h1", "h2") as cluster:
        env = {"PATH": install_pyxis(tmp_path / "pyxis"), "CONTAINER_IMAGE": "./train.sqsh"}
        refused = submit(cluster, no_image, "--nodes=1", PATH=env["PATH"])
        job = submit(cluster, folder, "--nodes=2", **env)
        wait_until("three steps", lambda: steps(log())[2:], START_S)
        assert cluster.state(refused) == "FAILED" and "CONTAINER_IMAGE" in (no_image / "log").read_text()
        command = f"job={job}\n{on}\ninside lmres status --json"
        status = cluster.ask("bash", "-c", command, folder=folder, env=env | {"TMPDIR": str(folder)})
        assert json.loads(status)["state"] == "running"

        cluster.ask("scancel", "--batch", "--signal=USR1", job)
        wait_until("the job is requeued", lambda: "\nrequeued" in log())
        before = log()
        wait_until("the job continues", lambda: steps(log()[len(before) :]), START_S)
        assert steps(log()[len(before) :])[0] == steps(before)[-1] + 1
        saved_steps = {path.read_text() for path in (folder / "ended" / job).glob("*.started")}
        assert len(saved_steps) == 2, "the second job would count as idle"


@pytest.mark.parametrize("image", ["", "train.sqsh"], ids=["host", "container"])
def test_slurm_requeues_a_job_that_has_lost_its_first_node(tmp_path: Path, image: str) -> None:
    folder = project(tmp_path / "project", "slurm")
    shutil.copy(PROGRAMS / "clock.py", folder / "train.py")
    (folder / "policy.yaml").write_text(f"schema_version: 1\n{WITHOUT_TORCH}")
    with slurm(tmp_path / "slurm", "h1", "h2") as cluster:
        env = {"PATH": install_pyxis(tmp_path / "pyxis"), "CONTAINER_IMAGE": image} if image else {}
        job = submit(cluster, folder, "--nodes=2", PET_RDZV_CONF="read_timeout=5", **env)
        wait_until("workers on both nodes", lambda: len(workers(folder)) == 2, START_S)
        cluster.hosts.cut("h1")
        cluster.hosts.kill("h1")
        wait_until("the requeue", lambda: "Restarts=1" in cluster.ask("scontrol", "show", "job", job), START_S)
        assert (folder / "ended" / job / "0" / "h2").read_text() == "75\n"


@pytest.mark.parametrize("command", ["with_transformers.py", "with_lightning.py --requeue"])
def test_three_jobs_with_a_time_limit_end_like_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    env = dict(each.split("=") for each in BEFORE_IMPORTS)
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    folder, (program, *options) = project(tmp_path / "project", "slurm"), command.split()
    shutil.copy(PROGRAMS / "state" / program, folder / "train.py")
    script = (folder / "train.sbatch").read_text().replace("-- python ", f"-- {PYTHON} ")
    (folder / "train.sbatch").write_text(script.replace('train.py "$@"', f"train.py {folder} {' '.join(options)}"))
    with (folder / "policy.yaml").open("a") as policy:
        policy.write(COLD)
    env |= {"STEP_S": "0.3", "FINAL_DIR": str(folder)}

    def log() -> str:
        text = (folder / "log").read_text(errors="replace") if (folder / "log").exists() else ""
        assert "not requeued" not in text, text
        return text

    with slurm(tmp_path / "slurm", "h1") as cluster, tempfile.TemporaryDirectory() as temporary:
        env["TMPDIR"] = temporary  # the test's folder is too long for the sockets of a loader's workers
        job = submit(cluster, folder, "--nodes=1", **env)
        for number in (1, 2):
            known = len(steps(log()))
            wait_until(f"steps of job {number}", lambda: steps(log())[known + 2 :], START_S)  # noqa: B023
            cluster.ask("scancel", "--batch", "--signal=USR1", job)
            wait_until("the next job", lambda: log().count("this agent is ") > number, START_S)  # noqa: B023
        wait_until("the end", lambda: cluster.state(job) == "COMPLETED", START_S)
        made, result = steps(log()), (folder / "final-0").read_text()
        assert made == list(range(1, len(made) + 1)), log()
        assert result == clean_end((program, "FOLDER"), 1, str(PYTHON))[0], log()
        assert not options or log().count("Handling auto-requeue signal") == 2, log()
        assert "not exactly" not in log() and "different data" not in log(), log()

        cluster.ask("scontrol", "requeue", job)
        wait_until("the fourth job", lambda: log().count("the run succeeded\n") == 2, START_S)
        assert "training already finished" in log() and steps(log()) == made, log()
