"""A worker dies: who is blamed, what it costs, when the run ends."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.kit import slow_exits
from tests.e2e.kit.cluster import Cluster, cluster, starts, wait_until
from tests.e2e.kit.endless import tell_to_stop, until_told


def test_without_restarts_the_node_is_replaced_and_without_standby_the_run_fails(tmp_path: Path) -> None:
    with cluster(tmp_path, env={"PLANT_EXIT": "1:5:2", "STEPS": "20"}, max_restarts=0) as c:
        a, b, s = c.form("a", "b", "c")
        assert b.wait_exit() == 1
        plan = a.wait_event("plan_committed", generation=2)
        assert (plan["action"], plan["active"]) == ("replace", {"0": "a", "1": "c"})
        # Now c has the same fault, and nobody is left to take over.
        assert [a.wait_exit(), s.wait_exit()] == [1, 1]
        stop = a.wait_event("plan_committed", generation=3)
        assert stop["action"] == "stop"
        assert "exit code 7" in a.log.split("Root Cause")[1]


def test_without_policy_nothing_is_attached_and_a_crash_costs_only_the_victim(tmp_path: Path) -> None:
    with cluster(tmp_path, policy=None, env=until_told(tmp_path)) as c:
        a, b, _ = c.form("a", "b", "c")
        a.wait_step(3)
        os.kill(b.worker_pids(1)[0], signal.SIGKILL)
        plan = a.wait_event("plan_committed", generation=2)
        assert (plan["action"], plan["active"]) == ("restart", {"0": "a", "1": "b"})
        tell_to_stop(c)
        assert [n.wait_exit() for n in c.nodes.values()] == [0, 0, 0]
        assert ("2", "0", "0") in starts(a)
        assert ("2", "1", "1") in starts(b)
        assert not c.all_events("protection_armed")


def test_a_crash_near_the_end_is_no_success(tmp_path: Path) -> None:
    """Rank 0 ends well; rank 1 crashes after that: both run again."""
    with cluster(tmp_path, env={"STEPS": "5", "LAST_S": "2", "PLANT_LATE": "1:5"}) as c:
        a, b = c.form("a", "b")
        assert [a.wait_exit(), b.wait_exit()] == [0, 0]
        assert [p["action"] for p in a.events("plan_committed")] == ["start", "restart"]
        assert a.log.count("rank 0 done") == 2


def test_a_node_put_aside_may_end_with_69(tmp_path: Path) -> None:
    policy = "recovery: {node_strikes: 1, quarantined: exit}\n"
    with cluster(tmp_path, policy=policy, env={"STEPS": "20", "PLANT_EXIT": "1:5"}) as c:
        a, b, s = c.form("a", "b", "c")
        assert b.wait_exit() == 69
        assert [a.wait_exit(), s.wait_exit()] == [0, 0]
        assert a.events("plan_committed")[1]["quarantined"] == ["b"]


def test_each_start_of_the_workers_keeps_its_log(tmp_path: Path) -> None:
    """torch alone empties the logs of agents that have not spent a restart."""
    with cluster(tmp_path, env={"PLANT_EXIT": "1:5", "STEPS": "8"}, preload=False) as c:
        for name in ("a", "b"):
            node = c.start(name, args={"--redirects": "3", "--log-dir": str(tmp_path / name / "logs")})
            node.wait_event("agent_joined")
        assert [node.wait_exit() for node in c.nodes.values()] == [0, 0]
        logs = {
            f"{name} {path.parts[-3]}": path.read_text().split()[1]
            for name in ("a", "b")
            for path in (tmp_path / name / "logs").glob("*/*/0/stdout.log")
        }
        assert logs == {"a attempt_0.generation_1": "1", "a attempt_0": "2", "b attempt_0": "1", "b attempt_1": "2"}
        crash = c.nodes["b"].events("fault_detected", failure_class="process_crash")[0]
        assert crash["evidence"][0]["output"][-1].startswith("start 1 0 1"), "what the worker printed last"
        (printed,) = c.nodes["a"].events("last_output")
        assert printed["generation"] == 1 and "step 4" in printed["lines"], "what rank 0 printed last"


CAN_NOT_KILL = """
import dataclasses, sys
from torch.distributed.run import main
from lmres.rendezvous.agent import worker_group as group

nothing, group.UNKILLABLE_AFTER_S = group.stop_workers([], 0), 1.0
group.stop_workers = lambda workers, *_, **__: dataclasses.replace(nothing, unkillable=tuple(w.pid for w in workers))
main(sys.argv[4:])
"""


def test_a_node_whose_worker_can_not_be_killed_is_replaced(tmp_path: Path) -> None:
    with cluster(tmp_path, env={"STEPS": "100000"}) as c:
        a, b = c.start("a"), c.start("b", prefix=[c.python, "-c", CAN_NOT_KILL])
        b.wait_event("training_resumed")
        standby = c.start("c")
        standby.wait_event("agent_parked")
        os.kill(b.worker_pids(1)[0], signal.SIGSTOP)
        os.kill(a.worker_pids(1)[0], signal.SIGKILL)
        assert b.wait_exit() == 69
        assert "not be killed" in b.log
        standby.wait_event("training_resumed")


IS_REAL = bool(os.environ.get("LMRES_REAL_LIMITS"))
EXIT_S = 90 if IS_REAL else 12
"""Longer than a stuck worker is awaited, and than a node may take to become ready."""
QUICK_STOP = (
    "checkpoint: {enabled: false}\nworkers: {warm: false, preload: false, stop_grace_s: 0.2, save_grace_s: 0}\n"
)


@contextmanager
def slowly_exiting(tmp_path: Path, slow_nodes: str) -> Iterator[tuple[Cluster, list[int]]]:
    """Start the nodes a and b and a standby, and yield the pid of one worker of each slow node."""
    (program := tmp_path / "train.py").write_text(slow_exits.PROGRAM)
    imported = () if IS_REAL else ("tests.e2e.kit.short_exit_limits",)
    with cluster(tmp_path / "run", program=[str(program)], nproc=2, policy=QUICK_STOP, imported=imported) as c:
        a, b, _ = c.form("a", "b", "standby")
        wait_until("the workers' memory", lambda: a.log.count("mapped ") == b.log.count("mapped ") == 2)
        yield c, [c.nodes[name].worker_pids(1)[0] for name in slow_nodes]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("slow_nodes", "shrinks", "reason"),
    [("ab", True, "memory is shrinking"), ("b", True, "memory is shrinking"), ("ab", False, "equally slow")],
    ids=["all-shrink", "one-shrinks", "all-stand-still"],
)
def test_a_slow_exit_costs_no_node(tmp_path: Path, slow_nodes: str, shrinks: bool, reason: str) -> None:
    with slowly_exiting(tmp_path, slow_nodes) as (c, pids):
        with slow_exits.held_at_exit(pids):
            os.kill(c.nodes["a"].worker_pids(1)[1], signal.SIGKILL)
            wait_until("the warning", lambda: shrinks or "the killed workers are still releasing" in c.status_text())
            for second in range(1, EXIT_S + 1):
                time.sleep(1)
                for pid in pids if shrinks else ():
                    slow_exits.free_memory(pid, second * slow_exits.BUFFER_MIB // EXIT_S)
            assert reason in c.nodes["b"].log
        for name in "ab":
            c.nodes[name].wait_event("generation_started", generation=2)
        plans = c.nodes["a"].events("plan_committed")
        assert [(plan["action"], plan["quarantined"]) for plan in plans] == [("start", []), ("restart", [])]


@pytest.mark.skipif(IS_REAL, reason="the real limit is 20 minutes")
@pytest.mark.parametrize(("slow_nodes", "exit_code"), [("b", 69), ("ab", 75)])
def test_the_wait_for_an_exit_ends_and_blames_only_a_node_that_differs(
    tmp_path: Path, slow_nodes: str, exit_code: int
) -> None:
    with slowly_exiting(tmp_path, slow_nodes) as (c, pids):
        with slow_exits.held_at_exit(pids):
            os.kill(c.nodes["a"].worker_pids(1)[1], signal.SIGKILL)
            wait_until("the end of the wait", lambda: all("ends with exit code" in c.nodes[n].log for n in slow_nodes))
        assert {c.nodes[name].wait_exit() for name in slow_nodes} == {exit_code}
