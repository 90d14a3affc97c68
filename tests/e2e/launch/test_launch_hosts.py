"""``lmres run`` on separate hosts: after a kill, each command has the result that it has without the prefix."""

import shlex
import shutil

import pytest

from tests.e2e.kit.hosts import GLOO, hosts, ip
from tests.e2e.kit.prefixed import WAIT_S, Shell, experiment_results, plain_experiments
from tests.e2e.kit.slurm import CONTROLLER, slurm

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def two_ranks(tmp_path_factory):
    return plain_experiments(tmp_path_factory.mktemp("plain"), "torchrun --nproc-per-node=2 $P/experiment.py")


def assert_recovered(shell, expected):
    assert experiment_results(shell.folder) == expected
    assert {event["level"] for event in shell.events("recovery_completed")} == {"exact"}
    assert not list(shell.folder.glob("kill-*"))


@pytest.mark.parametrize("masters", [("localhost", "h1"), ("10.77.0.99", "10.77.0.99")], ids=["localhost", "nat"])
def test_the_master_address_is_not_that_of_an_interface(tmp_path, two_ranks, masters):
    with hosts("h1", "h2") as network, Shell(tmp_path) as shell:
        # Like a forwarded address, this one leads to h1 although none of its interfaces has it.
        ip("-n", network.namespace("h1"), "route", "add", "local", "10.77.0.99", "dev", "lo", "src", "10.77.0.1")
        (tmp_path / "kill-out").touch()
        started = []
        for rank, name in enumerate(network.names):
            line = f"torchrun --nnodes=2 --node_rank={rank} --master_addr={masters[rank]} $P/experiment.py"
            started.append(shell.start(f"lmres run --checkpoints ck -- {line}", network.named(name, tmp_path)))
        assert [process.wait(WAIT_S) for process in started] == [0, 0]
        assert_recovered(shell, two_ranks)


def test_one_task_per_host_under_open_mpi(tmp_path, two_ranks):
    if shutil.which("mpirun") is None:
        pytest.skip("no mpirun here: apt-get install openmpi-bin")
    with hosts("h1", "h2") as network, Shell(tmp_path) as shell:
        remote_shell = tmp_path / "on-h2"
        remote_shell.write_text(f'#!/bin/sh\nshift\nexec {shlex.join(network.named("h2", tmp_path))} sh -c "$*"\n')
        remote_shell.chmod(0o755)
        mpirun = f"mpirun --allow-run-as-root --mca plm_rsh_agent {remote_shell} -H h1,h2 -N 1 --bind-to none"
        task = "lmres run --checkpoints ck --nproc-per-node=1 -- python $P/experiment.py"
        first_host = network.named("h1", tmp_path)
        assert shell.start(f"{mpirun} {task}", first_host).wait(WAIT_S) == 64
        assert "set PET_NNODES=2 and PET_RDZV_ENDPOINT" in shell.log
        (tmp_path / "kill-out").touch()
        assert shell.start(f"{mpirun} -x MASTER_ADDR=h1 {task}", first_host).wait(WAIT_S) == 0
        assert_recovered(shell, two_ranks)


@pytest.mark.parametrize("separator", [";", "&"], ids=["in_a_row", "at_once"])
def test_two_trainings_under_slurm(tmp_path, separator):
    """One script of one job starts both with its own srun. Their commands differ only in the environment."""
    torchrun = "torchrun --nnodes=2 --node-rank=$SLURM_NODEID --master-addr=h1 --master-port=$PORT $P/experiment.py"
    port = "2950$seed" if separator == "&" else "29500"
    step = f"SEED=$seed OUT=out$seed PORT={port} srun --overlap --nodes=2 --ntasks-per-node=1 bash -c '{torchrun}'"
    script = tmp_path / "job.sh"
    script.write_text(f"for seed in 1 2; do {step} {separator} done\nwait\n")
    with slurm(tmp_path / "slurm", "h1", "h2") as cluster:
        login = cluster.hosts.named(CONTROLLER, cluster.folder)
        env = {"SLURM_CONF": f"{cluster.folder}/slurm.conf"}
        with Shell(tmp_path / "clean", **GLOO, **env) as shell:
            assert shell.start(f"salloc --nodes=2 bash {script}", login).wait(WAIT_S) == 0
        expected = experiment_results(shell.folder)
        assert len(set(expected.values())) == 4
        with Shell(tmp_path / "run", **env) as shell:
            (shell.folder / "kill-out1").touch()
            (shell.folder / "kill-out2").touch()
            line = f"salloc --nodes=2 lmres run --checkpoints ck -- bash {script}"
            assert shell.start(line, login).wait(2 * WAIT_S) == 0
            assert_recovered(shell, expected)
            assert len(set(shell.run_ids())) == 2
