"""The store is an etcd cluster: one that exists, or one that the agents start."""

import re
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import psutil

from lmres.system.auth import make_secret
from tests.contract.store.etcd_members import etcd_binary, running_etcd
from tests.e2e.kit.cluster import DEBUG, PROGRAM, WITHOUT_TORCH, Cluster, cluster, printed_at, wait_until
from tests.e2e.kit.hosts import GLOO, hosts
from tests.support.processes import gone

ETCD = {"store_type": "etcd"}
DELETE_ALL = """
import http.client, ssl, sys
member = http.client.HTTPSConnection(sys.argv[1], 29400, timeout=20, context=ssl._create_unverified_context())
member.request("POST", "/v3/kv/deleterange", '{"key": "AA==", "range_end": "AA=="}')
print(member.getresponse().read())
"""


def test_an_existing_cluster_that_stays_away_ends_every_agent_with_75(tmp_path: Path) -> None:
    conf = {**ETCD, "read_timeout": "4"}
    with (
        running_etcd(tmp_path) as (member,),
        cluster(tmp_path / "run", endpoint=f"127.0.0.1:{member.port}", nnodes="2:2", env={"STEPS": "3000"}) as c,
    ):
        nodes = [c.start(name, conf=conf) for name in "ab"]
        workers = [node.worker_pids(1)[0] for node in nodes]
        member.kill()
        for node in nodes:
            node.wait_event("training_without_store")
        psutil.Process(workers[0]).kill()
        assert [node.wait_exit() for node in nodes] == [75, 75]
        assert not any(map(psutil.pid_exists, workers))


def test_any_host_may_be_lost_and_then_another(tmp_path: Path) -> None:
    """The agents start the members. Each loss takes an agent, its workers, its vault and its member."""
    etcd_binary()
    secret = tmp_path / "secret"
    make_secret(secret)
    names = ("h1", "h2", "h3", "h4")
    with hosts(*names) as net:
        endpoint = ";".join(f"{net.address(name)}:29400" for name in names[:3])
        with cluster(
            tmp_path / "run", endpoint=endpoint, nnodes="2:4", env={"STEPS": "3000", **GLOO}, policy=DEBUG
        ) as c:
            for name in names:
                c.start(name, prefix=net.prefix(name), conf={**ETCD, "secret_file": str(secret)})
                if name == "h2":  # so the first two are active
                    c.nodes["h1"].wait_event("plan_committed")
            wait_until("the third member", lambda: "started an etcd member" in c.nodes["h3"].log)
            replaced = f"to replace the lost member lmres-{net.address('h1')}:29400"
            for generation, victim in ((1, "h1"), (2, "h2")):
                wait_until("warm workers", partial(c.is_warm, generation))
                c.nodes[victim].kill_node()
                _wait_for_two(c, generation + 1)
                # Else the second loss would end the store.
                wait_until("its member is replaced", lambda: any(replaced in node.log for node in c.living()))
                member_log = c.nodes["h4"].state_dir / "etcd.log"
                wait_until("the new member's records", lambda log=member_log: "holds the run's" in log.read_text())
            stranger = [*net.prefix("h4"), sys.executable, "-c", DELETE_ALL, net.address("h3")]
            answer = subprocess.run(stranger, capture_output=True, text=True, timeout=60, check=False)
            assert answer.returncode and re.search("SSL|Connection(Reset|Aborted)|BrokenPipe", answer.stderr), answer
            for node in c.living():
                node.signal(signal.SIGTERM)
            assert [c.nodes[name].wait_exit() for name in names] == [-9, -9, 143, 143]
            c.assert_nothing_left(within_s=15)


def _wait_for_two(c: Cluster, generation: int) -> None:
    wait_until("two nodes train", lambda: len(c.active(generation)) == 2)
    for node in c.active(generation).values():
        node.wait_event("training_resumed", generation=generation)


def test_half_of_the_hosts_are_cut_off(tmp_path: Path) -> None:
    """The other half has two of the three members, so it starts the workers again. By then, the old ones are gone."""
    etcd_binary()
    names = ("h1", "h2", "h3", "h4")
    program = [str(PROGRAM.with_name("clock.py"))]
    with hosts(*names) as net:
        endpoint = ";".join(f"{net.address(name)}:29400" for name in names[:3])
        with cluster(tmp_path, endpoint=endpoint, nnodes="2:4", policy=WITHOUT_TORCH, program=program) as c:
            for name in names:
                c.start(name, prefix=net.prefix(name), conf={**ETCD, "read_timeout": "6"})
            wait_until("all nodes follow the plan", lambda: len(c.all_events("plan_committed")) == 4)
            active = c.nodes["h1"].wait_event("plan_committed")["active"].values()
            wait_until("two nodes train", lambda: all(printed_at(c.nodes[name], 1) for name in active))
            cut_off = (next(name for name in names if name in active), "h4")
            others = [name for name in names if name not in cut_off]
            net.split_off(*cut_off)
            later = (2, 3)  # the first of them may be lost some moments before the second
            wait_until("the others train", lambda: all(printed_at(c.nodes[name], *later) for name in others))
            assert [c.nodes[name].wait_exit() for name in cut_off] == [75, 75]
            last = max(time for name in active for time in printed_at(c.nodes[name], 1))
            first = min(time for name in others for time in printed_at(c.nodes[name], *later))
            assert last < first, f"both sides trained for {last - first:.1f} s"
            for name in others:
                c.nodes[name].signal(signal.SIGTERM)
            assert [c.nodes[name].wait_exit() for name in others] == [143, 143]


def test_all_nodes_are_cut_off_from_the_store_and_none_is_replaced(tmp_path: Path) -> None:
    program = [str(PROGRAM.with_name("clock.py"))]
    with hosts("h1", "h2", "store") as net:
        endpoint = f"{net.address('store')}:29400"
        urls = [f"--{what}-client-urls=http://{endpoint}" for what in ("listen", "advertise")]
        command = [*net.prefix("store"), etcd_binary(), f"--data-dir={tmp_path / 'data'}", *urls]
        with cluster(tmp_path / "run", endpoint=endpoint, nnodes="2:4", policy=WITHOUT_TORCH, program=program) as c:
            c.run("store", command)
            nodes = [c.start(name, prefix=net.prefix(name), conf=ETCD) for name in ("h1", "h2")]
            wait_until("both train", lambda: all(printed_at(node, 1) for node in nodes))
            workers = [node.worker_pids(1)[0] for node in nodes]
            net.cut("store")
            # Two more hosts may join, and these cannot know that nobody is there to replace them.
            wait_until("the workers are stopped", lambda: all(map(gone, workers)))
            net.mend("store")
            plan = nodes[0].wait_event("plan_committed", generation=2)
            assert (plan["action"], plan["failure_class"]) == ("restart", "store_lost")
            wait_until("both train again", lambda: all(printed_at(node, 2) for node in nodes))
