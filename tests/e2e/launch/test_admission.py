"""Who may come in, by which endpoint, with which configuration."""

import os
import re
import socket
import subprocess
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import PROGRAM, cluster, free_port, wait_until
from tests.e2e.kit.forked import TORCHRUN
from tests.support.messages import mentions


def test_more_than_max_the_same_name_and_other_policies_are_refused(tmp_path: Path) -> None:
    with cluster(tmp_path, env={"STEPS": "100000"}) as c:
        a, b, s = c.form("a", "b", "c")
        extra = c.start("d")
        twin = c.start("b", conf={"state_dir": str(tmp_path / "twin")})
        neighbour = c.start("b", conf={"state_dir": str(b.state_dir)})
        other = c.start("e", policy="recovery: {node_strikes: 5}\n")
        quorum = c.start("q", policy="mode: quorum\n")
        assert [n.wait_exit(60) for n in (extra, twin, neighbour, other, quorum)] == [64] * 5
        assert "mode: q" in quorum.log
        assert str(b.process.pid) in neighbour.log and "node_id" in neighbour.log
        assert not b.events("agent_left")
        assert "3 agents" in extra.log
        assert "live agent" in twin.log
        assert str(b.process.pid) in twin.log
        assert "recovery.node_strikes" in other.log and "5" in other.log and "2" in other.log
        wait_until("a reports the refusal", lambda: "node e on host" in a.log)
        assert mentions(a.log, "recovery.node_strikes", "e has 5", "has 2")
        assert not re.search("plan |incident |job start", extra.log + other.log), (
            "they report no plan of a run that they are not in"
        )
        # Nobody was disturbed.
        assert len(a.events("plan_committed")) == 1
        assert all(n.process.poll() is None for n in (a, b, s))


def test_two_runs_on_one_host_are_independent(tmp_path: Path) -> None:
    with (
        cluster(tmp_path / "one", nnodes="1:1", env={"STEPS": "30"}) as one,
        cluster(tmp_path / "two", nnodes="1:1", env={"STEPS": "30", "PLANT_EXIT": "0:5"}) as two,
    ):
        two.endpoint = one.endpoint  # even with one store
        x, y = one.start("n"), two.start("n")
        assert [x.wait_exit(), y.wait_exit()] == [0, 0]
        assert len(x.events("plan_committed")) == 1
        assert len(y.events("plan_committed")) == 2


@pytest.mark.parametrize("host", ["localhost", "[::1]", "host-name"])
def test_every_form_of_endpoint_finds_exactly_one_host(tmp_path: Path, host: str) -> None:
    if host == "host-name":
        host = socket.gethostname()
    with cluster(tmp_path, endpoint=f"{host}:{free_port()}", nnodes="2:2", env={"STEPS": "3"}) as c:
        a, b = (c.start(n) for n in ("a", "b"))
        assert [a.wait_exit(), b.wait_exit()] == [0, 0]
        c.store_pid()


def test_the_given_address_is_used_and_a_program_may_have_a_store_of_its_own(tmp_path: Path) -> None:
    with cluster(tmp_path, nnodes="2:2", env={"STEPS": "3", "OWN_STORE": str(free_port())}) as c:
        a, b = (c.start(n, args={"--local-addr": "127.0.0.2"}) for n in ("a", "b"))
        assert [a.wait_exit(), b.wait_exit()] == [0, 0]
        for node in (a, b):
            assert node.wait_event("agent_joined")["address"] == "127.0.0.2"
            assert "own store at 127.0.0.2" in node.log_lines()


@pytest.mark.parametrize(
    ("conf", "policy", "words"),
    [
        ({"store_typ": "tcp"}, None, ["store_typ", "store_type"]),
        ({}, "recovery: {node_strike: 3}\n", ["node_strike", "node_strikes", "line 2"]),
        ({}, "mode: quorum\nquorum: {algorithm: diloco, world: dynamic}\n", ["quorum.algorithm", "diloco"]),
        ({"lm_resiliency_worker_config": "/nowhere/policy.yaml"}, None, ["/nowhere/policy.yaml"]),
    ],
)
def test_bad_configuration_ends_with_64_and_one_message(
    tmp_path: Path, conf: dict[str, str], policy: str | None, words: list[str]
) -> None:
    with cluster(tmp_path) as c:
        node = c.start("a", conf=conf, policy=policy)
        assert node.wait_exit(60) == 64
        message = [line for line in node.log.splitlines() if "Warning" not in line]
        assert all(word in "\n".join(message) for word in words), node.log
        assert "Traceback" not in node.log


def test_environment_variables_work_as_the_flags_do(tmp_path: Path) -> None:
    with cluster(tmp_path, nnodes="1:1") as c:
        conf = f"node_id=x,state_dir={tmp_path}/x,nonsense=1"
        command = [
            *TORCHRUN, "--nnodes=1:1", "--rdzv-backend=lm_resiliency", f"--rdzv-endpoint={c.endpoint}", str(PROGRAM),
        ]  # fmt: skip
        done = subprocess.run(
            command, env={**os.environ, "PET_RDZV_CONF": conf}, capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 64
        assert "nonsense" in done.stderr


def test_a_foreign_service_at_the_endpoint(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with cluster(tmp_path, endpoint=f"127.0.0.1:{port}") as c:
            node = c.start("a", conf={"timeout": "20"})
            listener.settimeout(40)
            conn, _ = listener.accept()
            with conn:
                conn.recv(100)
                conn.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                assert node.wait_exit(60) == 64
            assert str(port) in node.log
