"""The local cluster, with other processes in place of agents."""

import random
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from lmres.adapters.runtime.call_stack import is_user_file
from lmres.drill.cluster import Cluster, ClusterError, GrowingFile, free_port, wait_until
from lmres.drill.nodes import AGENT_KILLING_FAULTS, DrillNodes


def test_a_free_port_is_reserved_for_its_server() -> None:
    place = "127.0.0.1", free_port()
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(place)
    socket.create_server(place).close()


def test_lines_of_a_growing_file(tmp_path: Path) -> None:
    """A line may arrive in two pieces."""
    path = tmp_path / "log.txt"
    growing = GrowingFile(path, str)
    assert growing.lines() == []
    path.write_bytes(b"one\ntw")
    assert growing.lines() == ["one"]
    with path.open("ab") as file:
        file.write(b"o\nthree\n")
    assert growing.lines() == ["one", "two", "three"]


def test_events_that_continue_in_a_new_file(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    path.write_text("one\ntwo\n")
    growing = GrowingFile(path, str)
    assert growing.new() == ["one", "two"]
    path.rename(f"{path}.1").write_text("one\ntwo\nthree\n")
    assert growing.new() == []  # the agent has not written again yet
    path.write_text("four\n")
    assert growing.new() == ["three", "four"]


def test_all_processes_of_a_run_are_ended(tmp_path: Path) -> None:
    """A child in its own session is ended, too."""
    code = "import subprocess; subprocess.Popen(['sleep', '120'], start_new_session=True).wait()"
    with pytest.raises(ClusterError, match="for: nothing"), Cluster(tmp_path) as cluster:
        cluster.run("a", [sys.executable, "-c", code])
        wait_until("both", lambda: len(cluster.processes()) == 2, 30)
        wait_until("nothing", lambda: False, 0.05)
    assert cluster.processes() == []


def test_waiting_for_an_event_ends_with_the_agent(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        node = cluster.run("a", [sys.executable, "-c", "print('planted'); exit(3)"])
        with pytest.raises(ClusterError, match=r"a exited.*\b3\b.*agent_joined(.|\n)*planted"):
            node.wait_event("agent_joined")


def test_the_command_has_no_policy_unless_one_is_given(tmp_path: Path) -> None:
    assert "worker_config" not in " ".join(Cluster(tmp_path).arguments("a"))
    words = " ".join(Cluster(tmp_path, policy="schema_version: 1\n").arguments("a"))
    assert "node_id=a" in words and f"lm_resiliency_worker_config={tmp_path}/policy.yaml" in words


def test_the_default_program_counts_as_the_users_own(tmp_path: Path) -> None:
    """Otherwise its variables would count as those of a library, and its calls would not be fenced."""
    (program,) = Cluster(tmp_path).program
    assert Path(program).is_file() and is_user_file(program)


@pytest.mark.parametrize("kind", sorted(AGENT_KILLING_FAULTS))
def test_the_last_agent_is_not_killed(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    """The store would end with it, and that is no fault from which a run can recover."""
    last = SimpleNamespace(name="standby" if kind == "kill_standby" else "active")
    monkeypatch.setattr(DrillNodes, "_roles", lambda _: {"a": last, "b": SimpleNamespace(name="gone")})
    nodes = DrillNodes(cluster=None, prints_steps=True, names=("a", "b"), rng=random.Random(0), observer=None)
    assert nodes.inject(kind, 1, 1.0) is None
