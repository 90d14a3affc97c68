"""``lmres run`` before the launchers that teams have: each run ends like the same command without it and the kill."""

import contextlib
import re
import shutil
import signal
import sys

import psutil
import pytest

from lmres.drill.cluster import free_port
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.frameworks import PYTHON
from tests.e2e.kit.hosts import ip
from tests.e2e.kit.prefixed import SLOWLY, WAIT_S, Shell, assert_a_killed_worker_resumes, clean_results
from tests.e2e.kit.slurm import CONTROLLER, slurm

pytestmark = pytest.mark.timeout(600)
STANDALONE = "torchrun --standalone --nproc-per-node=2 $P/epochs.py"
THROUGH_PYTHON = "python -c 'import subprocess, sys; subprocess.run(sys.argv[1:], check=True)'"
"""As LLaMA-Factory starts torchrun: a signal ends this process at once, and any failure gives 1."""
CONFIGURATIONS = {
    "FSDP": "num_processes: 2\nfsdp_config: {fsdp_version: 2, fsdp_auto_wrap_policy: NO_WRAP}",
    "DEEPSPEED": "num_processes: 2\ndeepspeed_config: {zero_stage: 2, gradient_accumulation_steps: 1}",
    "NO": "num_processes: 1\nmixed_precision: bf16",
}


def test_standalone(tmp_path):
    shell = assert_a_killed_worker_resumes(tmp_path, STANDALONE)
    (line,) = re.findall("^lmres run: .*", shell.log, re.MULTILINE)
    assert "1 host with 2 workers" in line and "policy default" in line


def test_a_script_with_c10d_keeps_its_other_settings(tmp_path):
    options = '--nproc_per_node=2 --rdzv_backend c10d --rdzv_endpoint="localhost:0" --role rank --tee 3'
    (tmp_path / "train.sh").write_text(f"export PYTHONPATH=$P\ntorchrun {options} -m epochs\necho after\n")
    shell = assert_a_killed_worker_resumes(tmp_path, f"bash {tmp_path}/train.sh")
    assert "[rank1]:FINAL" in shell.log and shell.log.endswith("after\n")


@pytest.mark.default
def test_plain_python(tmp_path):
    assert_a_killed_worker_resumes(tmp_path, "python $P/for_srun.py --alone", "--alone")


def test_two_hosts_with_a_master_address(tmp_path):
    common = f"--nnodes=2 --master_addr=127.0.0.1 --master_port={free_port()} $P/epochs.py"
    lines = [f"torchrun --node_rank=1 {common}", f"torchrun {common}"]  # 0 is the default
    clean = clean_results(tmp_path, *lines)
    with Shell(tmp_path / "run", **SLOWLY) as shell:
        runs = [shell.start(f"lmres run -- {line}") for line in lines]
        shell.wait_protected()
        assert len(shell.ask("status")["nodes"]) == 2
        assert {e["node_id"][-1]: e["slot"] for e in shell.events("generation_started")} == {"0": 0, "1": 1}
        shell.kill_worker()
        assert [run.wait(WAIT_S) for run in runs] == [0, 0]
        shell.assert_resumed_like(clean)


@pytest.mark.parametrize("kind", CONFIGURATIONS)
def test_accelerate_keeps_its_configuration(tmp_path, kind):
    head = f"compute_environment: LOCAL_MACHINE\ndistributed_type: '{kind}'\nmain_process_port: {free_port()}\n"
    (tmp_path / "config.yaml").write_text(f"{head}use_cpu: false\n{CONFIGURATIONS[kind]}\n")
    line = f"accelerate launch --config_file {tmp_path}/config.yaml $P/for_accelerate_launch.py --log x"
    shell = assert_a_killed_worker_resumes(tmp_path, line, python=PYTHON)
    assert ("ACCELERATE_MIXED_PRECISION=bf16" if kind == "NO" else f" 16 '{kind}' ") in shell.results()["final-0"]


def test_a_signal_saves_the_state_below_a_wrapper_and_the_same_command_continues(tmp_path):
    line = (
        f"lmres run --checkpoints 'my $$,folder' -- {THROUGH_PYTHON} torchrun --standalone $P/epochs.py --epochs 1000"
    )
    with Shell(tmp_path, STEP_S="0.05") as shell:
        for protected, number in enumerate((signal.SIGTERM, signal.SIGINT, signal.SIGTERM), 1):
            run = shell.start(line, LMRES_LEAVE_CODE="99")
            wait_until("protection", lambda: shell.log.count("the run is protected") == protected, WAIT_S)  # noqa: B023
            run.send_signal(number)
            assert run.wait(WAIT_S) == 99
        steps = [int(step) for step in re.findall(r"rank 0 step (\d+)", shell.log)]
        assert steps == list(range(1, len(steps) + 1))
        assert (tmp_path / "my $,folder").is_dir()


def test_exit_codes_pass_through_and_a_second_training_has_another_id(tmp_path):
    (tmp_path / "policy.yaml").write_text("schema_version: 1\nrecovery: {no_progress_limit: 1}\nworkers: {warm: false}")
    (tmp_path / "first.py").write_text("import os; assert 'LMRES_RUN' not in os.environ")
    (tmp_path / "both.sh.py").write_text("raise ValueError('wrong')")
    (tmp_path / "both.sh").write_text(f"set -e\ncd /\ntorchrun {tmp_path}/first.py\n{THROUGH_PYTHON} torchrun $0.py\n")
    with Shell(tmp_path) as shell:
        options = "--id mine --checkpoints ck --policy policy.yaml"
        assert shell.start(f"lmres run {options} -- bash {tmp_path}/both.sh").wait(WAIT_S) == 76
        first, second = re.findall(r"lmres run: run (\S+),", shell.log)
        assert first == "mine" and second.startswith("mine-")
        assert shell.start("lmres run -- bash -c 'exit 7' --json").wait(WAIT_S) == 7
        assert shell.start("lmres run -- bash -c 'kill -9 $$'").wait(WAIT_S) == 137
        assert shell.log.count("nothing was protected here") == 1


def test_a_training_without_lmres_is_reported_while_it_runs(tmp_path):
    with Shell(tmp_path, STEP_S="60") as shell:
        run = shell.start("lmres run -- python $P/for_srun.py --alone")
        shell.wait_for("rank 0 step 1\n")
        assert re.search(r"for_srun.py trains without protection.*--nproc-per-node=P.*\nrank 0 step 1", shell.log)
        run.send_signal(signal.SIGTERM)
        assert run.wait(WAIT_S) == 143


def test_a_worker_that_is_a_launcher_is_reported(tmp_path):
    with Shell(tmp_path) as shell:
        shell.start("lmres run --nproc-per-node=1 -- bash -c 'torchrun --standalone $P/for_srun.py --alone'")
        shell.wait_for("a worker started torch.distributed.run, a second launcher")


@pytest.mark.parametrize("program", ["for_srun.py", "with_lightning.py . --no-checkpoints"])
def test_slurm_loses_its_first_node(tmp_path, program):
    """The program is written for srun. All that ran on the first node is killed, also its member of etcd."""
    if shutil.which("etcd") is None:
        pytest.skip("no etcd here: apt-get install etcd-server")
    python, srun = PYTHON if "lightning" in program else sys.executable, "srun --ntasks-per-node=1 --no-kill --wait=0"
    with slurm(tmp_path / "slurm", "h1", "h2", "h3") as cluster:
        login, env = cluster.hosts.named(CONTROLLER, cluster.folder), {"SLURM_CONF": f"{cluster.folder}/slurm.conf"}
        with Shell(tmp_path / "clean", python, GLOO_SOCKET_IFNAME="eth0", **env) as shell:
            assert shell.start(f"{srun} --nodes=2 -J train python $P/{program}", login).wait(WAIT_S) == 0
            clean = shell.results()
            each_gpu = shell.start("srun --ntasks-per-node=2 --nodes=1 lmres run -- python train.py", login)
            assert each_gpu.wait(WAIT_S) == 64 and "--ntasks-per-node=1 lmres run --nproc-per-node=2" in shell.log
        with Shell(tmp_path / "run", python, **SLOWLY, **env) as shell:
            options = "--standbys 1 --checkpoints ck --nproc-per-node=1"
            run = shell.start(f"{srun} --nodes=3 -J train lmres run {options} -- python $P/{program}", login)
            shell.wait_protected()
            nodes = shell.ask("status", cluster.hosts.named("h3", cluster.folder))["nodes"]
            assert {node["node_id"]: node["slot"] for node in nodes} == {"h1": 0, "h2": 1, "h3": None}
            assert "store etcd" in shell.log
            assert "is not private" in shell.log, (
                "nothing shows that the hosts share the local disk, so the run must warn"
            )
            for pid in map(int, ip("netns", "pids", cluster.hosts.namespace("h1")).split()):
                with contextlib.suppress(psutil.NoSuchProcess):
                    if not psutil.Process(pid).name().startswith("slurm"):  # srun would wait for a lost daemon
                        psutil.Process(pid).kill()
            run.wait(WAIT_S)
            shell.assert_resumed_like(clean)
            assert [each["outcome"] for each in shell.events("run_finished")] == ["succeeded"] * 2
