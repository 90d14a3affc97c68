"""The network of the program fails while the agents still reach the store: a link, an RDMA port, or all of it."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from lmres.system.atomic_files import write_atomically
from tests.e2e.kit.cluster import Node, wait_until
from tests.e2e.kit.hosts import IN_ORDER, Hosts, hosts
from tests.e2e.kit.running import Run, running
from tests.support.messages import mentions

LMRES = [sys.executable, "-m", "lmres.cli.main"]
DATA = {"GLOO_SOCKET_IFNAME": "data0"}
OFTEN = "detection: {health: {interval_s: 0.2}}\n"
WRONG_PRODUCT = """
import torch
right = torch.matmul
torch.matmul = lambda a, b: right(a, b).index_fill(0, torch.tensor([5]), 77)
"""


@contextmanager
def two_networks(tmp_path: Path, active: int, env: dict[str, str], **settings: Any) -> Iterator[tuple[Run, Hosts]]:
    with hosts(*(f"h{n}" for n in range(1, active + 2))) as net:
        net.add_data_network()
        settings |= {"nnodes": f"{active}:{active + 1}", "endpoint": f"{net.address('h1')}:29411", "conf": IN_ORDER}
        with running(tmp_path, "networked.py", env={"CRAWL_AT": "3", **DATA, **env}, **settings) as run:
            yield run, net


def start(run: Run, net: Hosts, *names: str) -> list[Node]:
    """Start the agents in turn, so the last is the standby."""
    for name in names:
        run.cluster.start(name, prefix=net.prefix(name)).wait_event("agent_joined")
    return [run.cluster.nodes[name] for name in names]


def status(run: Run, *prefix: str) -> dict[str, Any]:
    """Return what ``lmres status`` says of each node."""
    options = ["--rdzv-endpoint", run.cluster.endpoint, "--rdzv-id", run.cluster.run_id, "--json"]
    said = subprocess.run([*prefix, *LMRES, "status", *options], capture_output=True, timeout=60, check=True)
    return {node["node_id"]: node for node in json.loads(said.stdout)["nodes"]}


def assert_replaced_without_loss(run: Run, node: Node, name: str, *words: str) -> None:
    plan = node.wait_event("plan_committed", 180, action="replace")
    assert plan["quarantined"] == [name] and mentions(plan["reason"], *words), plan["reason"]
    run.assert_bitwise()
    assert len(node.events("generation_started")) <= 3, "two failures at most"
    assert plan["recovery_step"] >= max(e["step"] for e in node.events("checkpoint_captured", generation=1))
    assert not run.cluster.all_events("resume_degraded")
    assert not any(each["charged"] for each in node.events("plan_committed"))
    run.cluster.assert_nothing_left()


@pytest.mark.parametrize(
    ("env", "policy"),
    [({"TIMEOUT_S": "8"}, ""), ({}, "detection: {hang_timeout_s: 6}\n")],
    ids=["errors", "hang"],
)
def test_the_host_whose_data_link_is_cut_is_replaced(tmp_path: Path, env: dict[str, str], policy: str) -> None:
    with two_networks(tmp_path, 2, env, policy=policy) as (run, net):
        first, *_, standby = start(run, net, *net.names)
        checked = standby.wait_event("host_checked")
        assert checked["verdict"] == "passed" and [pair["bytes_per_s"] > 0 for pair in checked["pairs"]] == [True] * 2
        run.wait_step(4)
        net.set_data_link("h2", "down")
        assert_replaced_without_loss(run, first, "h2", "collective failed with both")


def test_a_host_without_a_standby_goes_on_when_its_link_is_back(tmp_path: Path) -> None:
    with two_networks(tmp_path, 3, {"TIMEOUT_S": "8"}) as (run, net):
        first, second, _ = start(run, net, *net.names[:3])
        run.wait_step(4)
        net.set_data_link("h2", "down")
        second.wait_event("host_checked", 180, verdict="failed")
        net.set_data_link("h2", "up")
        run.assert_bitwise()
        assert not any(plan["quarantined"] for plan in first.events("plan_committed"))


def test_the_replica_whose_data_link_is_cut_leaves_and_is_replaced(tmp_path: Path) -> None:
    with two_networks(tmp_path, 3, {"STEPS": "100000"}, policy="mode: quorum\n") as (run, net):
        first, *_ = start(run, net, *net.names[:3])
        run.wait_step(4)
        net.set_data_link("h2", "down")
        plan = first.wait_event("plan_committed", 240, to_generation=2)
        assert plan["quarantined"] == ["h2"] and mentions(plan["reason"], "collective failed with both")
        run.wait_steps(1)
        (standby,) = start(run, net, "h4")
        assert standby.wait_event("recovery_completed")["healed_from"] in (0, 2)
        assert len(first.events("generation_started")) == 1


def test_replicas_that_can_not_connect_end_with_75_and_the_state_in_files(tmp_path: Path) -> None:
    files = tmp_path / "files"
    policy = f"mode: quorum\nrecovery: {{no_progress_limit: 2}}\ncheckpoint: {{durable: {{directory: {files}}}}}\n"
    with two_networks(tmp_path, 2, {"STEPS": "100000"}, policy=policy) as (run, net):
        for name in net.names[:2]:
            run.cluster.start(name, prefix=net.prefix(name), conf={"join_timeout": "20"}).wait_event("agent_joined")
        first = run.cluster.nodes["h1"]
        run.wait_step(4)
        captured = first.wait_event("checkpoint_captured")["step"]
        for name in net.names:
            net.set_data_link(name, "down")
        assert [node.wait_exit(300) for node in run.cluster.nodes.values()] == [75] * 2
        _, last = first.events("plan_committed")
        assert mentions(last["reason"], "network failed", "cannot connect") and not last["quarantined"]
        listed = subprocess.check_output([*LMRES, "checkpoints", "list", str(files)], text=True, timeout=60)
        assert last["recovery_step"] >= captured and f" {last['recovery_step']} " in listed, listed


def test_the_host_whose_rdma_port_leaves_active_is_replaced(tmp_path: Path) -> None:
    ports = tmp_path / "class" / "infiniband" / "mlx5_0" / "ports"
    for number, state in (("1", "4: ACTIVE\n"), ("2", "1: DOWN\n")):  # the second has no cable
        (ports / number).mkdir(parents=True)
        (ports / number / "state").write_text(state)
    made_up = ["unshare", "--mount", "sh", "-c", f'mount --bind {tmp_path / "class"} /sys/class && exec "$@"', "-"]
    with two_networks(tmp_path, 2, {}, policy=OFTEN) as (run, net):
        (first,) = start(run, net, "h1")
        run.cluster.start("h2", prefix=[*net.prefix("h2"), *made_up]).wait_event("generation_started")
        start(run, net, "h3")
        run.wait_step(4)
        assert not first.events("fault_detected")
        write_atomically(ports / "1" / "state", b"1: DOWN\n")
        assert_replaced_without_loss(run, first, "h2", "mlx5_0:1", "DOWN")


def test_a_standby_with_a_broken_link_is_not_used_until_that_is_fixed(tmp_path: Path) -> None:
    with two_networks(tmp_path, 2, {"HOLD_AT": "3"}, policy=OFTEN) as (run, net):
        net.set_data_link("h3", "down")
        first, second, standby = start(run, net, *net.names)
        assert standby.wait_event("host_checked", 120)["verdict"] == "failed"
        reason = wait_until("the verdict in the store", lambda: status(run, *net.prefix("h1"))["h3"]["reason"])
        assert mentions(reason, "not used", "collective failed with both")
        run.wait_held()
        second.kill_node()
        standby.wait_event("host_checked", 120, verdict="inconclusive")  # with the only partner that is left
        assert len(first.events("plan_committed")) == 1
        net.set_data_link("h3", "up")
        run.assert_bitwise()


def test_a_standby_with_a_wrong_product_is_not_used(tmp_path: Path) -> None:
    """It joins a run that waits for it, so it gets the slot before it has been checked."""
    (tmp_path / "sitecustomize.py").write_text(WRONG_PRODUCT)
    with running(tmp_path, "networked.py", nnodes="2:4", env={"HOLD_AT": "3"}) as run:
        first, second = run.cluster.form("a", "b")
        run.wait_held()
        second.kill_node()
        first.wait_event("fault_detected", failure_class="node_lost")
        wrong = run.cluster.start("wrong", prefix=["sh", "-c", f'PYTHONPATH={tmp_path}:$PYTHONPATH exec "$@"', "-"])
        assert mentions(wrong.wait_event("host_checked", verdict="failed")["reason"], "matrix product", "wrong values")
        assert mentions(wait_until("a reason", lambda: status(run)["wrong"]["reason"]), "matrix product")
        run.cluster.start("good")
        run.assert_bitwise()
        assert not wrong.events("generation_started")


@pytest.mark.parametrize("recovers", [False, True])
def test_network_errors_that_go_on_end_with_75_and_the_state_in_files(tmp_path: Path, recovers: bool) -> None:
    broken, files = tmp_path / "broken", tmp_path / "files"
    settings = {"policy": f"checkpoint: {{durable: {{directory: {files}}}}}\n", "max_restarts": 0}
    with running(tmp_path, "networked.py", env={"BROKEN": str(broken), "CRAWL_AT": "3"}, **settings) as run:
        for name in "abs":
            run.cluster.start(name, conf={"join_timeout": "600" if recovers else "20"}).wait_event("agent_joined")
        first = run.cluster.nodes["a"]
        run.wait_step(4)
        broken.touch()
        assert mentions(first.wait_event("plan_committed", to_generation=5)["reason"], "network failed 4 times")
        assert {event["verdict"] for event in run.cluster.all_events("host_checked")} == {"passed"}
        if recovers:
            broken.unlink()
            run.assert_bitwise()
        else:
            assert [node.wait_exit(180) for node in run.cluster.nodes.values()] == [75] * 3
            listed = subprocess.check_output([*LMRES, "checkpoints", "list", str(files)], text=True, timeout=60)
            assert f" {run.steps()} " in listed, listed
        plans = first.events("plan_committed")[1:]
        assert {plan["recovery_step"] for plan in plans} == {plans[0]["recovery_step"]} != {0}
        assert not any(plan["quarantined"] or plan["charged"] for plan in plans)
        assert not run.cluster.all_events("resume_degraded")


@pytest.mark.parametrize(("nproc", "env"), [(1, {}), (2, {}), (2, {"STUCK_S": "3600", "TIMEOUT_S": "8"})])
def test_a_rank_that_leaves_early_is_no_network_error(tmp_path: Path, nproc: int, env: dict[str, str]) -> None:
    """The others only see broken connections, but a new job would end in the same way."""
    with running(tmp_path, "networked.py", nnodes=f"{3 - nproc}", nproc=nproc, env={"LEAVE_AT": "4", **env}) as run:
        nodes = run.cluster.form(*"ab"[: 3 - nproc])
        assert {node.wait_exit(120) for node in nodes} == {76}


def test_the_doctor_names_the_host_before_a_job() -> None:
    with hosts("h1", "h2", "h3") as net:
        net.add_data_network()
        net.set_data_link("h3", "down")
        options = ["--hosts=3", f"--rdzv-endpoint={net.address('h1')}:29411", "--trial-limit=0", "--json"]
        commands = [[*net.prefix(n), "env", "GLOO_SOCKET_IFNAME=data0", *LMRES, "doctor", *options] for n in net.names]
        doctors = [subprocess.Popen(command, stdout=subprocess.PIPE) for command in commands]
        try:
            said = [json.loads(doctor.communicate(timeout=300)[0])["checks"] for doctor in doctors]
        finally:
            net.end_all()
    for checks in said:
        (found,) = (check for check in checks if check["check"] == "hosts")
        assert found["status"] == "fail" and mentions(found["found"], "1 of 3", net.address("h3"), "collective"), found
