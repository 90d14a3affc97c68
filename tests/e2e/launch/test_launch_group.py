"""``lmres run`` forms the group that the command would have formed, and accepts what torchrun accepts."""

import os
import signal
import socket

import pytest

from lmres.drill.cluster import free_port
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.prefixed import WAIT_S, Shell, experiment_results, plain_experiments

pytestmark = pytest.mark.timeout(600)


def test_a_role_per_host_and_a_store_on_the_master_port(tmp_path):
    port = free_port()
    common = (
        f"--nnodes=2 --master_addr=127.0.0.1 --master_port={port} --tee 3 $P/experiment.py --store=127.0.0.1:{port}"
    )
    lines = [f"torchrun --node_rank={rank} --role host{rank}: {common}" for rank in (0, 1)]
    expected = plain_experiments(tmp_path, *lines)
    with Shell(tmp_path / "run", is_forked=True) as shell:
        (shell.folder / "kill-out").touch()
        assert shell.run(*(f"lmres run -- {line}" for line in lines)) == [0, 0]
        assert experiment_results(shell.folder) == expected
        assert {event["level"] for event in shell.events("recovery_completed")} == {"exact"}
        assert "[host0:0]:FINAL rank 0" in shell.log and "[host1:0]:FINAL rank 1" in shell.log


@pytest.mark.parametrize(
    "option", ["--master-port={port} $P/experiment.py", "$P/experiment.py --store=127.0.0.1:{port}"]
)
def test_an_address_in_use_is_a_configuration_error(tmp_path, option):
    with socket.create_server(("127.0.0.1", 0)) as other, Shell(tmp_path, is_forked=True) as shell:
        assert shell.run(f"lmres run -- torchrun {option.format(port=other.getsockname()[1])}") == [64]
        assert "already in use" in shell.log


@pytest.mark.parametrize(
    ("variables", "arguments", "world_size"),
    [("", "", 2), ("", "--rate=0.0{task}1", 1), ("SEED={task}", "", 1)],
    ids=["identical", "arguments", "variables"],
)
def test_tasks_of_srun_are_joined_only_if_their_commands_are_identical(tmp_path, variables, arguments, world_size):
    line = f"env SLURM_NODEID={{task}} {variables} lmres run -- torchrun $P/experiment.py {arguments}"
    with Shell(tmp_path, is_forked=True, SLURM_JOB_ID=str(free_port()), SLURM_STEP_NODELIST="127.0.0.[1-2]") as shell:
        assert shell.run(*(line.format(task=task) for task in (0, 1))) == [0, 0]
        assert [event["world_size"] for event in shell.events("generation_started")] == [world_size] * 2
        assert ("this host trains alone" in shell.log) == (world_size == 1)


def test_workers_with_different_arguments_are_not_joined(tmp_path):
    line = "env RANK={0} lmres run --nproc-per-node=1 -- python $P/experiment.py --rate=0.0{0}1"
    with Shell(tmp_path, WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port())) as shell:
        assert shell.run(line.format(0), line.format(1)) == [64, 64]
        assert "'--rate=0.011' is not in the command" in shell.log and "PET_NNODES=1" in shell.log


def test_an_elastic_job_trains_on_the_hosts_that_come_and_grows_and_shrinks(tmp_path):
    (tmp_path / "policy.yaml").write_text("schema_version: 1\nrecovery: {grow_after_s: 1}")
    job = {"PET_NNODES": "1:8", "PET_RDZV_BACKEND": "c10d", "PET_RDZV_ENDPOINT": f"127.0.0.1:{free_port()}"}
    line = "lmres run --policy policy.yaml -- torchrun --rdzv-conf=last_call_timeout=10 $P/epochs.py --epochs 10000"
    with Shell(tmp_path, is_forked=True, STEP_S="0.1", **job) as shell:

        def trains_with(nodes):
            starts = shell.events("generation_started")
            captured = {event["generation"] for event in shell.events("checkpoint_captured")}
            return starts and starts[-1]["world_size"] == nodes and starts[-1]["generation"] in captured

        staying = [shell.start(line), shell.start(line)]
        wait_until("a group of two", lambda: trains_with(2), WAIT_S)
        third = shell.start(line)
        wait_until("a group of three", lambda: trains_with(3), WAIT_S)
        os.killpg(third.pid, signal.SIGKILL)
        wait_until("a group of two again", lambda: trains_with(2), WAIT_S)
        assert shell.events("generation_started")[-1]["resume_step"] > 0
        for process in staying:
            process.terminate()
        assert [process.wait(WAIT_S) for process in staying] == [143, 143]
