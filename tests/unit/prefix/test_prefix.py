"""What ``lmres run`` chooses, as its ``--dry-run`` prints it, and what it refuses."""

import os
import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest
from torch.distributed.run import get_args_parser, parse_min_max_nnodes

from lmres.cli.main import main
from lmres.gemini.files.layout import run_folder
from lmres.prefix.scheduler import expand_hostlist
from lmres.rendezvous.options import parse_options, split_conf
from lmres.rendezvous.workers.fork_safety import LAUNCH_VARIABLES
from lmres.rendezvous.workers.task_variables import with_task_variables
from lmres.system.user_secret import share_secret
from tests.support.kubernetes_kit import manifests

SRUN = "SLURM_JOB_ID=4012 SLURM_STEP_NODELIST=g[08-11] SLURM_NODEID=1 SLURMD_NODENAME=g09 SLURM_TASKS_PER_NODE=1(x4)"
BATCH = "SLURM_JOB_ID=7 SLURM_JOB_NODELIST=g[1-2] SLURM_PROCID=0 ENVIRONMENT=BATCH SLURM_TASKS_PER_NODE=8(x2)"
KUBEFLOW = "PET_NNODES=4 PET_NODE_RANK=2 PET_MASTER_ADDR=j-node-0-0.j PET_MASTER_PORT=29500"
SKYPILOT = "SKYPILOT_NODE_IPS='10.0.0.1\n10.0.0.2' SKYPILOT_NODE_RANK=1 SKYPILOT_TASK_ID=sky-1"
OPEN_MPI = "OMPI_COMM_WORLD_SIZE=4 OMPI_COMM_WORLD_RANK=2 OMPI_COMM_WORLD_LOCAL_SIZE=1"
MPICH = "PMI_SIZE=2 PMI_RANK=1 MPI_LOCALNRANKS=1"
AZURE = "WORLD_SIZE=3 RANK=1 NODE_RANK=1 LOCAL_RANK=0 MASTER_ADDR=10.0.0.4 MASTER_PORT=6105"
SAGEMAKER = """SM_HOSTS='["algo-1","algo-2"]' SM_CURRENT_HOST=algo-2"""
VERTEX = """CLUSTER_SPEC='{"cluster": {"workerpool0": ["a:2222"], "workerpool1": ["b:2222", "c:2222"]},
    "task": {"type": "workerpool1", "index": 1}}'"""
ELASTIC = "PET_NNODES=1:8 PET_RDZV_BACKEND=c10d PET_RDZV_ENDPOINT=h:23456"
ONE_HOST_SCRIPT = "-- torchrun --rdzv_backend c10d --rdzv_endpoint=localhost:0 t.py"
WORKER = "--nproc-per-node=8 -- train.py"


@pytest.fixture
def typed(tmp_path, monkeypatch, capsys):
    """Return a function that runs a line with variables before it. ``ETCD=1`` installs etcd."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    (tmp_path / "etcd").touch(0o755)

    def run(variables, line):
        env = dict(each.split("=", 1) for each in shlex.split(variables))
        env |= {"PATH": str(tmp_path) if "ETCD" in env else "/none", "HOME": str(tmp_path), "OMP_NUM_THREADS": "1"}
        with patch.dict(os.environ, env, clear=True):
            code = main(["run", "--dry-run", *shlex.split(line)])
        return code, *capsys.readouterr()

    return run


@pytest.mark.parametrize(
    ("variables", "line", "expected"),
    [
        ("", "-- torchrun --standalone t.py", "--nnodes=1:1 --rdzv-endpoint=127.0.0.1: --max-restarts=100 =default"),
        ("", "-- torchrun --max_restarts 3 --tee 3 --role r -m t -x", "--max-restarts=3 --tee=3 --role=r --module"),
        ("", "--id x -- torchrun --nnodes 2 --master_addr h --rdzv_id y t.py", "=2:2 endpoint=h:29500 --rdzv-id=x"),
        ("", "--standbys 1 -- torchrun --nnodes=3 --node-rank=2 --master-addr=h t.py", "=2:3 --node-rank=2 -id=t"),
        ("", "-- torchrun --nnodes=2 --master-addr=127.0.0.1 t.py", "=2:2 endpoint=127.0.0.1:29500"),
        (f"{SRUN} SLURM_PTY_PORT=1", WORKER, "=4:4"),
        (SRUN, "-- torchrun --nnodes=4 --rdzv-id=101 --rdzv-endpoint=g08:1 t.py", "-id=4012"),
        ("ETCD=1", "-- torchrun --nnodes=3 --master-addr=h t.py", "endpoint=h:29500"),
        ("", "-- torchrun --nnodes=3 '--rdzv-endpoint=a:1;b:1;c:1' t.py", "store_type=etcd"),
        ("", "-- torchrun --rdzv-backend=c10d --rdzv-conf=last_call_timeout=5,join_timeout=9 t.py", "join_timeout=9"),
        ("PET_NNODES=3 PET_RDZV_ENDPOINT=h:1", f"--standbys 1 {WORKER}", "=2:3 endpoint=h:1 slot_variables=true"),
        ("PET_NNODES=3 PET_RDZV_ENDPOINT=h:1", f"--standbys 1 {ONE_HOST_SCRIPT}", "=2:3 endpoint=h:1"),
        (f"{SRUN} PET_NNODES=4 PET_RDZV_ENDPOINT=g11:1", ONE_HOST_SCRIPT, "=4:4 endpoint=g11:1"),
        ("PET_NNODES=3 'PET_RDZV_ENDPOINT=a:1;b:1;c:1'", ONE_HOST_SCRIPT, "a:1;b:1;c:1 store_type=etcd"),
        ("PET_RDZV_ENDPOINT=h:1", ONE_HOST_SCRIPT, "=1:1 endpoint=127.0.0.1:"),
        ("PET_NNODES=2 PET_RDZV_ENDPOINT=h:1", "-- torchrun --rdzv-endpoint=localhost:9 t.py", "endpoint=h:1"),
        ("PET_NNODES=2 PET_RDZV_ENDPOINT=h:1", "-- torchrun --rdzv-endpoint=other:9 t.py", "endpoint=other:9"),
        (SRUN, f"--standbys 1 {WORKER}", "=3:4 --nproc-per-node=8 endpoint=g08:20024 -id=4012 node_id=g09"),
        (f"{SRUN} ETCD=1", WORKER, "=4:4 g08:20024;g09:20024;g10:20024 store_type=etcd"),
        (f"{SRUN} ETCD=1 PET_RDZV_CONF=store_type=tcp", WORKER, "endpoint=g08:20024 store_type=tcp"),
        (f"{SRUN} ETCD=1", "-- torchrun --nnodes=4 --master-addr=g08.a.b --master-port=9 t.py", "g08:9;g09:9;g10:9"),
        (SRUN, "-- torchrun t.py", "=4:4 endpoint=g08:20024"),
        (SRUN, "-- torchrun --standalone t.py", "=1:1 endpoint=127.0.0.1: -id=4012-1"),
        (SRUN, "--standbys 1 -- torchrun --rdzv-backend=c10d --rdzv-endpoint=localhost:0 t.py", "=3:4 =g08:20024"),
        (SRUN, "--standbys 1 -- torchrun --nnodes=3 --master-addr=g08 t.py", "=3:4 =g08:29500"),
        (SRUN, "-- torchrun --nnodes=2:6 --rdzv-backend=c10d --rdzv-endpoint=g08:1 t.py", "=4:6"),
        (SRUN, f"--checkpoints ck {WORKER}", "/ck,slot_variables"),
        (BATCH, WORKER, "=1:1 endpoint=127.0.0.1: -id=7"),
        (KUBEFLOW, f"--standbys 1 {WORKER}", "=3:4 --node-rank=2 endpoint=j-node-0-3.j:29500 -id=j-node-0-0.j"),
        (f"{KUBEFLOW} ETCD=1", "-- torchrun t.py", "j-node-0-0.j:29500;j-node-0-1.j:29500;j-node-0-2.j:29500"),
        (SKYPILOT, WORKER, "=2:2 endpoint=10.0.0.1:29400 -id=sky-1"),
        (SKYPILOT, "-- torchrun --nnodes=2 --rdzv-backend=c10d --rdzv-endpoint=localhost:9 t.py", "=10.0.0.1:9"),
        (f"{SRUN} SLURM_STEP_ID=1", WORKER, "endpoint=g08:22042 same_command=true"),
        (f"{SRUN} SLURM_TASKS_PER_NODE=2(x4) SLURM_PROCID=3", "-- torchrun t.py", "=1:1 -id=4012-3"),
        (SRUN, "-- torchrun --nnodes=1:1 t.py", "=1:1"),
        (f"{OPEN_MPI} MASTER_ADDR=h", WORKER, "=4:4 --node-rank=2 endpoint=h:29400"),
        (f"{OPEN_MPI} AZ_BATCH_MASTER_NODE=10.0.0.4:6000", WORKER, "=4:4 endpoint=10.0.0.4:29400"),
        (f"{OPEN_MPI} PET_NNODES=1", WORKER, "=1:1"),
        (f"{MPICH} {BATCH}", WORKER, "=2:2 --node-rank=1 endpoint=g1:20014"),
        (f"{MPICH} PET_RDZV_ENDPOINT=h:1", WORKER, "=2:2 endpoint=h:1"),
        (AZURE, WORKER, "=3:3 --node-rank=1 endpoint=10.0.0.4:6105"),
        (AZURE, f"--standbys 1 {WORKER}", "=2:3 endpoint=10.0.0.4:6105 hold_back_store_host=true"),
        (f"{SRUN} ETCD=1", f"--standbys 1 {WORKER}", "=3:4 g08:20024;g09:20024;g10:20024"),
        (SAGEMAKER, WORKER, "=2:2 --node-rank=1 endpoint=algo-1:7777"),
        (VERTEX, WORKER, "=3:3 --node-rank=2 endpoint=a:2222"),
        ("WORLD_SIZE=8 MASTER_ADDR=localhost", "-- torchrun t.py", "=1:1"),
        ("WORLD_SIZE=16 RANK=0", "--standbys 1 -- torchrun --nnodes=2 --master-addr=h t.py", "=1:2"),
        (ELASTIC, "-- torchrun t.py", "=8:8 elastic_min_nodes=1 elastic_standbys=0"),
        (ELASTIC, "--standbys 2 -- torchrun t.py", "=6:8 elastic_min_nodes=1 elastic_standbys=2"),
        (ELASTIC, "-- torchrun --rdzv-backend=lm_resiliency t.py", "=1:8"),
        ("", "-- torchrun --nnodes=2:3 --node-rank=1 --master-addr=h t.py", "=3:3"),
        ("", "-- torchrun --nnodes=2:3 --rdzv-endpoint=h:1 t.py", "=2:3"),
        ("", "-- torchrun --nnodes=2 --node-rank=0 --master-addr=0.0.0.0 t.py", "is_host=true master_port=29500"),
        ("", "-- torchrun --max-restarts=3 t.py", "restarts_without_state=3"),
    ],
)
def test_the_printed_command_has_the_choices_and_is_accepted(typed, tmp_path, variables, line, expected):
    code, command, chosen = typed(variables, line)
    assert code == 0 and [each for each in expected.split() if each not in command] == [], command + chosen
    args = get_args_parser().parse_args(shlex.split(command)[1:])
    least, most = parse_min_max_nnodes(args.nnodes)
    where = {"endpoint": args.rdzv_endpoint, "run_id": args.rdzv_id, "local_addr": None}
    assert parse_options(min_nodes=least, max_nodes=most, config=split_conf(args.rdzv_conf), **where).policy_path
    assert args.rdzv_backend == "lm_resiliency" and not args.standalone
    assert chosen.count("lmres run: ") == 1 and not (tmp_path / "ck").exists()


@pytest.mark.parametrize(
    ("variables", "option"), [("", ""), (BATCH, ""), ("", "--rdzv-id=101"), ("", "--rdzv-id=constant")]
)
def test_only_the_same_command_continues_from_a_directory(typed, tmp_path, variables, option):
    def chosen(program):
        return typed(variables, f"--checkpoints ck -- torchrun {option} {program}")[2]

    first, again, *others = (chosen(each).split()[3].strip(",") for each in ("a/t.py", "a/t.py", "b/t.py", "a/t.py 1"))
    assert first == again not in others
    (run_folder(tmp_path / "ck", first) / "step-000000000001-g000001").mkdir(parents=True)
    assert "begins at step 0" in chosen("b/t.py")
    assert "begins at step 0" not in chosen("a/t.py")
    before = chosen("t.py --config=c.yaml").split()[3]
    (tmp_path / "c.yaml").write_text("rate: 1")
    assert chosen("t.py --config=c.yaml").split()[3] != before


def test_checkpoints_of_the_other_mode_are_pointed_out(typed, tmp_path):
    (run_folder(tmp_path / "ck", "mine.0") / "step-000000000001-g000001").mkdir(parents=True)
    (tmp_path / "quorum.yaml").write_text("schema_version: 1\nmode: quorum\n")
    command = "--id mine --checkpoints ck -- torchrun t.py"
    summary = typed("", command)[2]
    assert "cannot start" in summary and "set 'mode: quorum'" in summary and "begins at step 0" not in summary
    summary = typed("", f"--policy quorum.yaml {command}")[2]
    assert "cannot start" not in summary and "begins at step 0" not in summary
    (run_folder(tmp_path / "ck", "unsaved.0") / ".outputs").mkdir(parents=True)
    assert "cannot start" not in typed("", command.replace("mine", "unsaved"))[2]


def test_the_store_host_is_held_back_unless_the_command_gives_it_a_rank(typed):
    _, from_scheduler, _ = typed(SRUN, f"--standbys 1 {WORKER}")
    _, from_command, _ = typed("", "--standbys 1 -- torchrun --nnodes=4 --node-rank=0 --master-addr=g08 t.py")
    assert "hold_back_store_host=true" in from_scheduler
    assert "hold_back_store_host" not in from_command and "--node-rank=0" in from_command


@pytest.mark.parametrize("manifest", ["jobset.yaml", "trainer.yaml"])
def test_the_kubernetes_recipes_share_the_store_between_three_pods(typed, manifest):
    found = manifests(manifest)
    jobset = found.get("JobSet") or found["TrainingRuntime"]["spec"]["template"]
    (container,) = jobset["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]["containers"]
    line = shlex.join(word for word in container["args"] if not word.startswith("--policy"))
    variables = "JOB_COMPLETION_INDEX=0 ETCD=1"
    if manifest == "trainer.yaml":
        variables += " PET_NNODES=5 PET_NODE_RANK=0 PET_MASTER_ADDR=train-node-0-0.train PET_MASTER_PORT=29500"
    _, command, _ = typed(variables, line)
    assert "--nnodes=4:8" in command and "store_type=etcd" in command and "is_host" not in command
    assert re.findall(r"train-node-0-(\d)\.train:", command) == ["0", "1", "2"]


def test_a_generated_rendezvous_id_does_not_name_the_training(typed):
    lines = [f"--checkpoints ck -- torchrun --rdzv-id={each} t.py" for each in ("3fa85f64", "9c1d02be", "4711")]
    assert len({typed("", line)[2].split()[3] for line in lines}) == 1


def test_checkpoints_under_a_plain_rendezvous_id_are_still_found(typed, tmp_path):
    (run_folder(tmp_path / "ck", "mine") / "step-000000000001-g000001").mkdir(parents=True)
    command = typed("", "--checkpoints ck -- torchrun --rdzv-id=mine t.py")[1]
    assert "--rdzv-id=mine " in command and "check_identity=true" in command


def test_the_words_of_a_worker_stay_its_own(typed):
    words = ["--n", "3", "--", "a b", "--json"]
    assert shlex.split(typed("", f"{WORKER} {shlex.join(words)}")[1])[-5:] == words


@pytest.mark.parametrize(
    ("variables", "line", "message"),
    [
        ("", "--", "no command"),
        ("", "-- --checkpoints ck torchrun t.py", "example: lmres run --id NAME -- torchrun"),
        ("", "--standbys 1 -- torchrun --standalone t.py", "the job has 1 host"),
        ("", "-- torchrun --nnodes=2 --rdzv-backend=c10d t.py", "provides a rendezvous endpoint"),
        ("", "--checkpoints '' -- torchrun t.py", "--checkpoints: the value is empty"),
        ("", "--checkpoints $SCRATCH/ck -- torchrun t.py", "SCRATCH is not set"),
        ("", "--policy missing.yaml -- torchrun t.py", "missing.yaml"),
        ("", "--nproc-per-node=0 -- train.py", "from 1 to"),
        ("", "--nproc-per-node=2 -- pyhton train.py", "'pyhton' was not found"),
        ("", "--nproc-per-node=2 -- torchrun train.py", "remove --nproc-per-node"),
        ("", "--nproc-per-node=2 -- deepspeed train.py", "remove deepspeed"),
        (f"{SRUN} SLURM_STEP_TASKS_PER_NODE=1,8(x3)", WORKER, "srun --ntasks-per-node=1 lmres run --nproc-per-node=8"),
        ("SLURM_JOB_ID=1 SLURM_PROCID=3 SLURM_LOCALID=3", WORKER, "srun --ntasks-per-node=1"),
        ("OMPI_COMM_WORLD_LOCAL_SIZE=4", WORKER, "mpirun -N 1 --bind-to none"),
        (OPEN_MPI, WORKER, "set PET_NNODES=4 and PET_RDZV_ENDPOINT"),
        (MPICH, "-- torchrun t.py", "set PET_NNODES=2 and PET_RDZV_ENDPOINT"),
        (f"{AZURE} WORLD_SIZE=16 AZUREML_NODE_COUNT=2", WORKER, "one process per node"),
        ("SM_HOSTS=algo-1,algo-2", WORKER, "expected a JSON list"),
        ("CLUSTER_SPEC=[]", WORKER, "expected JSON with the keys"),
        (f"{SRUN} SLURM_STEP_NODELIST=g[1-", WORKER, "expected a host list such as"),
        ("LMRES_GENERATION=1", WORKER, "already running under lmres"),
        ("", f"--checkpoints /a,b {WORKER}", "splits its settings at every comma"),
    ],
)
def test_what_is_refused(typed, variables, line, message):
    code, command, error = typed(variables, line)
    assert (code, command) == (64, "") and message in error


def test_the_lists_of_slurm():
    assert expand_hostlist("a[09-10,3],b-1.x,r[1-2]n[0-1]") == (
        "a09",
        "a10",
        "a3",
        "b-1.x",
        "r1n0",
        "r1n1",
        "r2n0",
        "r2n1",
    )


def test_all_hosts_get_one_secret(tmp_path):
    path = tmp_path / "new" / "secret"
    with ThreadPoolExecutor(8) as hosts:
        assert len(set(hosts.map(lambda _: share_secret(path) and path.read_text(), range(32)))) == 1
    assert list(path.parent.iterdir()) == [path]
    assert not share_secret(path / "below a file")


def test_a_worker_gets_the_variables_of_its_slot():
    torchs = {"RANK": "5", "LOCAL_RANK": "1", "WORLD_SIZE": "8", "LOCAL_WORLD_SIZE": "4", "GROUP_RANK": "1"}
    torchs |= {"GROUP_WORLD_SIZE": "2", "SLURM_NODEID": "2", "SLURM_CPUS_PER_TASK": "96"}
    found = with_task_variables(torchs | {"LMRES_SLOT_HOSTS": "a,c"})
    names = "SLURM_PROCID SLURM_NODEID SLURM_NODELIST SLURM_TASKS_PER_NODE SLURM_CPUS_PER_TASK OMPI_COMM_WORLD_SIZE"
    assert [found[name] for name in names.split()] == ["5", "1", "a,c", "4(x2)", "24", "8"]
    assert found.keys() <= LAUNCH_VARIABLES, "or no worker would start warm"
    assert with_task_variables(torchs) == torchs
    assert (
        with_task_variables(torchs | {"WORLD_SIZE": "1", "LMRES_ALONE": "1"}).keys().isdisjoint({"RANK", "LOCAL_RANK"})
    )
