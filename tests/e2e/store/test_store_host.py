"""With standbys, the store's host does not train, so any training host may be lost with all its processes."""

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import PROGRAM, WITHOUT_TORCH, Cluster, cluster, printed_at, wait_until
from tests.e2e.kit.hosts import GLOO, Hosts, hosts
from tests.e2e.kit.replicas import training
from tests.e2e.kit.running import running

PATIENT = {"last_call_timeout": "120"}
"""On a busy machine, an agent may need longer to start than the default allows."""
CLOCK = [str(PROGRAM.with_name("clock.py"))]


def start_in_turn(agents: Cluster, net: Hosts) -> None:
    for name in net.names:
        agents.start(name, prefix=net.prefix(name)).wait_event("agent_joined")


def lmres(agents: Cluster, net: Hosts, *words: str) -> str:
    command = [*net.prefix("h1"), sys.executable, "-m", "lmres", *words]
    options = [f"--rdzv-endpoint={agents.endpoint}", f"--rdzv-id={agents.run_id}"]
    return subprocess.check_output([*command, *options], text=True, timeout=60)


@pytest.mark.parametrize(("size", "rank"), [(1, 0), (2, 0), (2, 1)])
def test_any_training_host_may_be_lost(tmp_path: Path, size: int, rank: int) -> None:
    settings = {"nnodes": f"{size}:{size + 1}", "env": {"HOLD_AT": "15", **GLOO}, "conf": PATIENT}
    with (
        hosts(*("h1", "h2", "h3")[: size + 1]) as net,
        running(tmp_path, "cycle.py", endpoint=f"{net.address('h1')}:29411", **settings) as run,
    ):
        start_in_turn(run.cluster, net)
        run.wait_held()
        net.kill(run.first_node_of(rank).name)
        run.assert_bitwise()
        assert run.plan(2)["active"][str(rank)] == "h1"
        assert run.plan(2)["recovery_step"] > 0


def test_the_first_replica_may_be_lost(tmp_path: Path) -> None:
    with (
        hosts("h1", "h2", "h3") as net,
        training(tmp_path, endpoint=f"{net.address('h1')}:29411", env=GLOO, conf=PATIENT) as run,
    ):
        start_in_turn(run.agents, net)
        victim = run.pid(0)
        survivor = run.pid(1)
        lost = run.holder(victim)
        net.kill(lost.name)
        run.wait_back(0, victim)
        run.end(lost)
        assert {note["pid"] for note in run.notes(1)} == {survivor}


def test_a_late_standby_stops_no_worker_and_the_advice_of_the_status_works(tmp_path: Path) -> None:
    settings = {"nnodes": "1:2", "policy": WITHOUT_TORCH, "program": CLOCK, "conf": {"last_call_timeout": "0.5"}}
    with hosts("h1", "h2") as net, cluster(tmp_path, endpoint=f"{net.address('h1')}:29411", **settings) as agents:
        first = agents.start("h1", prefix=net.prefix("h1"))
        first.wait_event("generation_started")
        second = agents.start("h2", prefix=net.prefix("h2"))
        second.wait_event("agent_parked")

        status = json.loads(lmres(agents, net, "status", "--json"))
        risk = status["single_point_of_failure"]
        assert status["generation"] == 1
        assert (risk["host"], risk["node_ids"], risk["is_training"]) == (net.address("h1"), ["h1"], True)
        assert "lmres drain h1" in risk["advice"]

        lmres(agents, net, "drain", "h1")
        second.wait_event("generation_started")
        lmres(agents, net, "readmit", "h1")
        net.kill("h2")
        wait_until("the store's host takes over", lambda: printed_at(first, 3))


def test_lmres_run_puts_the_store_on_the_last_host_of_the_job(tmp_path: Path) -> None:
    """The hosts have the names and the variables of Kubeflow Trainer's pods."""
    with hosts("j-0.j", "j-1.j") as net, cluster(tmp_path, policy=WITHOUT_TORCH) as agents:
        prefix = [sys.executable, "-m", "lmres", "run", "--standbys=1", f"--policy={agents.policy}", "--"]
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--max-restarts=1", *CLOCK]
        for rank, name in enumerate(net.names):
            env = {"PET_NNODES": "2", "PET_NODE_RANK": str(rank), "PET_MASTER_ADDR": net.names[0]}
            env["PET_RDZV_CONF"] = f"state_dir={tmp_path / name / 'state'},last_call_timeout=120"
            agents.run(name, [*net.named(name, tmp_path), *prefix, *torchrun], env)
        first, last = agents.nodes.values()
        first.wait_event("generation_started")
        last.wait_event("agent_parked")
        time.sleep(3)  # no event says that the standby has connected to its neighbour, and so would see it die
        net.kill(first.name)
        wait_until("the last host takes over", lambda: printed_at(last, 2))


def test_is_host_singles_out_an_agent_on_one_machine(tmp_path: Path) -> None:
    with cluster(tmp_path, nnodes="1:2", policy=WITHOUT_TORCH, program=CLOCK, conf=PATIENT) as agents:
        host = agents.start("a", conf={"is_host": "true"})
        host.wait_event("agent_joined")
        agents.start("b", conf={"is_host": "false"})
        assert host.wait_event("plan_committed")["standby"] == ["a"]
