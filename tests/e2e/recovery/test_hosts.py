"""Agents on hosts of their own: addresses, a pulled cable, the store's host."""

import os
import signal
from pathlib import Path

import psutil
import pytest

from lmres.gemini.files.layout import scan
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.contract.store.etcd_members import etcd_binary
from tests.e2e.kit.cluster import PROGRAM, WITHOUT_TORCH, cluster, printed_at, wait_until
from tests.e2e.kit.endless import tell_to_stop, until_told
from tests.e2e.kit.hosts import GLOO, IN_ORDER, hosts
from tests.e2e.kit.running import running
from tests.support.messages import mentions

POLICY = "heartbeat: {interval_s: 0.3, timeout_s: 2.0}\n"


@pytest.mark.parametrize("store", ["tcp", "etcd"])
def test_a_name_gives_an_old_address_at_first_and_loopback_on_its_own_host(tmp_path: Path, store: str) -> None:
    conf = {**IN_ORDER, "store_type": store, **({"etcd_binary": etcd_binary()} if store == "etcd" else {})}
    with hosts("h1", "h2") as net, cluster(tmp_path, endpoint="h1:29411") as c:
        nodes = []
        for name, args in (("h1", {}), ("h2", {"--local-addr": "h2"})):
            (folder := tmp_path / f"names-{name}").mkdir()
            (folder / "hosts").write_text("127.0.0.1 localhost\n127.0.1.1 h2\n10.77.0.99 h1\n")
            nodes.append(c.start(name, prefix=net.named(name, folder), conf=conf, args=args))
        wait_until("both wait", lambda: all("waiting for the store" in "".join(n.log_lines()) for n in nodes), 120)
        for name, address in (("h1", "127.0.1.1"), ("h2", net.address("h1"))):
            (tmp_path / f"names-{name}" / "hosts").write_text(f"127.0.0.1 localhost\n{address} h1\n127.0.1.1 {name}\n")
        assert [node.wait_exit(180) for node in nodes] == [0, 0]
        assert [node.events("agent_joined")[0]["address"] for node in nodes] == list(map(net.address, net.names))
        assert [plan["generation"] for plan in nodes[0].events("plan_committed")] == [1]


def test_a_cut_off_host_is_replaced_and_ends_with_75(tmp_path: Path) -> None:
    with (
        hosts("h1", "h2", "h3") as net,
        cluster(
            tmp_path, endpoint=f"{net.address('h1')}:29411", policy=POLICY, env={**until_told(tmp_path), **GLOO}
        ) as c,
    ):
        conf = {"read_timeout": "6", **IN_ORDER}
        nodes = []
        for name in ("h1", "h2"):
            nodes.append(c.start(name, prefix=net.prefix(name), conf=conf))
            nodes[-1].wait_event("agent_joined")
        for node in nodes:
            node.wait_event("generation_started", generation=1)
        nodes.append(c.start("h3", prefix=net.prefix("h3"), conf=conf))
        nodes[2].wait_event("agent_parked")
        a, b, s = nodes
        assert b.events("agent_joined")[0]["address"] == net.address("h2")
        # Before the first snapshot, the run would wait for the silent host.
        wait_until("a safe snapshot", lambda: "the run is protected" in a.log)
        net.cut("h2")
        plan = a.wait_event("plan_committed", generation=2)
        assert (plan["failure_class"], plan["active"]) == ("node_lost", {"0": "h1", "1": "h3"})
        # Nothing is closed by that: connections hang, and the lease runs out.
        assert mentions(plan["reason"], "heartbeat", "for 2.") and "connections" not in plan["reason"]
        worker = b.worker_pids(1)[0]
        assert b.wait_exit(60) == 75
        assert not psutil.pid_exists(worker)
        tell_to_stop(c, once_resumed=2)
        assert [a.wait_exit(), s.wait_exit()] == [0, 0]


def test_a_node_killed_on_another_host_is_found_by_its_neighbours(tmp_path: Path) -> None:
    with (
        hosts("h1", "h2", "h3") as net,
        cluster(
            tmp_path,
            endpoint=f"{net.address('h1')}:29411",
            policy="heartbeat: {interval_s: 0.5, timeout_s: 60}\n",
            env={**until_told(tmp_path), **GLOO},
        ) as c,
    ):
        nodes = []
        for name in ("h1", "h2", "h3"):
            nodes.append(c.start(name, prefix=net.prefix(name), conf=IN_ORDER))
            nodes[-1].wait_event("agent_joined")
        a, b, s = nodes
        assert "host is lost" in a.log and "store_type=etcd" not in b.log + s.log
        a.wait_step(3)
        b.kill_node()
        plan = a.wait_event("plan_committed", 20, generation=2)
        assert plan["active"] == {"0": "h1", "1": "h3"}
        assert mentions(plan["reason"], "connections", "h1, h3")
        tell_to_stop(c, once_resumed=2)
        assert [a.wait_exit(), s.wait_exit()] == [0, 0]


def test_a_short_cut_of_the_cable_is_forgiven(tmp_path: Path) -> None:
    with (
        hosts("h1", "h2") as net,
        cluster(
            tmp_path, endpoint=f"{net.address('h1')}:29411", nnodes="2:2", env={**until_told(tmp_path), **GLOO}
        ) as c,
    ):
        a = c.start("h1", prefix=net.prefix("h1"))
        a.wait_event("agent_joined")
        b = c.start("h2", prefix=net.prefix("h2"))
        a.wait_step(3)
        net.cut("h2")
        wait_until("the agent notices", lambda: "store is not responding" in b.log, 20)
        net.mend("h2")
        tell_to_stop(c)
        assert [a.wait_exit(), b.wait_exit()] == [0, 0]


def test_a_host_that_is_heard_no_more_is_replaced(tmp_path: Path) -> None:
    """Its packets are lost, but it receives those of the others."""
    names = ("h1", "h2", "h3")
    program = [str(PROGRAM.with_name("clock.py"))]
    with (
        hosts(*names) as net,
        cluster(tmp_path, endpoint=f"{net.address('h1')}:29411", policy=WITHOUT_TORCH, program=program) as c,
    ):
        for name in names:
            c.start(name, prefix=net.prefix(name), conf={"read_timeout": "6"})
        wait_until("all nodes follow the plan", lambda: len(c.all_events("plan_committed")) == 3)
        active = c.nodes["h1"].wait_event("plan_committed")["active"].values()
        wait_until("two nodes train", lambda: all(printed_at(c.nodes[name], 1) for name in active))
        lost = next(name for name in ("h2", "h3") if name in active)
        net.lose(lost, 100, sent=True)
        others = [c.nodes[name] for name in names if name != lost]
        wait_until("the others train", lambda: all(printed_at(node, 2) for node in others))
        assert c.nodes[lost].wait_exit() == 75
        assert max(printed_at(c.nodes[lost], 1)) < min(printed_at(others[0], 2) + printed_at(others[1], 2))


def test_slow_and_lossy_links(tmp_path: Path) -> None:
    """Each packet takes 50 ms, and one in 20 is lost."""
    with (
        hosts("h1", "h2") as net,
        cluster(
            tmp_path, endpoint=f"{net.address('h1')}:29411", nnodes="2:2", env={**until_told(tmp_path), **GLOO}
        ) as c,
    ):
        net.delay("h2", 50, tmp_path)
        for name in ("h1", "h2"):
            net.lose(name, 5, sent=False)
        nodes = [c.start(name, prefix=net.prefix(name)) for name in ("h1", "h2")]
        for node in nodes:
            node.wait_event("training_resumed")
        wait_until("10 steps", lambda: any("step 10" in node.log_lines() for node in nodes))
        os.kill(nodes[1].worker_pids(1)[0], signal.SIGKILL)
        tell_to_stop(c, once_resumed=2)
        assert [node.wait_exit() for node in nodes] == [0, 0]
        plans = [(plan["action"], plan["failure_class"]) for plan in nodes[0].events("plan_committed")]
        assert plans == [("start", "none"), ("restart", "process_crash")]


def test_the_stores_host_is_lost(tmp_path: Path) -> None:
    """After a failure, the state is in files long before ``read_timeout``: the job may be killed at any time."""
    files, env = tmp_path / "files", {"HOLD_AT": "15", **GLOO}
    policy = f"{POLICY}checkpoint: {{interval_steps: 1, durable: {{directory: {files}}}}}\n"
    with (
        hosts("h1", "h2", "h3") as net,
        running(tmp_path, "cycle.py", endpoint=f"{net.address('h3')}:29411", policy=policy, env=env) as run,
    ):
        c, conf = run.cluster, {"read_timeout": "10", "last_call_timeout": "120"}
        # h3 only carries the store: its agent comes first, but not into the group.
        s = c.start("h3", prefix=net.prefix("h3"), conf=conf, args={"--nnodes": "2:3"})
        s.wait_event("agent_joined")
        a = c.start("h1", prefix=net.prefix("h1"), conf=conf)
        a.wait_event("agent_joined")
        b = c.start("h2", prefix=net.prefix("h2"), conf=conf)
        assert a.wait_event("plan_committed")["standby"] == ["h3"]
        run.wait_held()
        net.cut("h3")
        for node in (a, b):
            node.wait_event("training_without_store")
        os.kill(b.worker_pids(1)[0], signal.SIGKILL)
        wait_until("files", lambda: any(key.step >= 13 for key in complete_checkpoints(scan(files, c.run_id).copies)))
        assert a.is_alive and b.is_alive
        assert [a.wait_exit(60), b.wait_exit(60)] == [75, 75]
