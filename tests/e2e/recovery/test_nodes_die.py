"""An agent or its host dies, leaves, or is frozen."""

import signal
from pathlib import Path

from tests.e2e.kit.cluster import cluster, wait_until
from tests.e2e.kit.endless import tell_to_stop, until_told
from tests.support.messages import mentions
from tests.support.processes import gone


def test_a_killed_agent_alone_is_found_and_its_workers_go_too(tmp_path: Path) -> None:
    """A long lease shows that nobody waits for it."""
    with cluster(tmp_path, env=until_told(tmp_path), policy="heartbeat: {interval_s: 0.5, timeout_s: 60}\n") as c:
        a, b, s = c.form("a", "b", "c")
        a.wait_step(3)
        worker = b.worker_pids(1)[0]
        b.kill()
        plan = a.wait_event("plan_committed", 20, generation=2)
        assert (plan["failure_class"], plan["active"]) == ("node_lost", {"0": "a", "1": "c"})
        wait_until("the orphaned worker is gone", lambda: gone(worker), 5)
        tell_to_stop(c, once_resumed=2)
        assert [a.wait_exit(), s.wait_exit()] == [0, 0]
        c.assert_nothing_left(within_s=15)


def test_of_two_agents_one_is_killed(tmp_path: Path) -> None:
    """Only one is left to tell: two heartbeats are missed, and its word does."""
    with cluster(tmp_path, env=until_told(tmp_path), policy="heartbeat: {interval_s: 0.3, timeout_s: 60}\n") as c:
        a, b = c.form("a", "b")
        a.wait_step(3)
        b.kill_node()
        fault = a.wait_event("fault_detected", 20, failure_class="node_lost")
        assert mentions(fault["detail"], "connections", "by a)")
        late = c.start("late")
        tell_to_stop(c, once_resumed=2)
        assert [a.wait_exit(), late.wait_exit()] == [0, 0]


def test_sigterm_is_a_notice(tmp_path: Path) -> None:
    """A long lease shows that nobody waits for it."""
    with cluster(tmp_path, env={"STEPS": "100000"}, policy="heartbeat: {interval_s: 0.5, timeout_s: 60}\n") as c:
        a, b, s = c.form("a", "b", "c")
        a.wait_step(3)
        b.signal(signal.SIGTERM)
        plan = a.wait_event("plan_committed", 10, generation=2)
        assert (plan["action"], plan["failure_class"]) == ("replace", "drain")
        assert plan["active"] == {"0": "a", "1": "c"}
        assert b.wait_exit(30) == 143
        assert b.events("agent_left")[0]["reason"] == "SIGTERM received"
        assert not [e for n in (a, s) for e in n.events("fault_detected", failure_class="node_lost")]
        s.wait_event("training_resumed", generation=2)
        for node in (a, s):
            node.signal(signal.SIGTERM)
        assert [a.wait_exit(30), s.wait_exit(30)] == [143, 143]
        assert any(mentions(line, "set aside", "checkpoint.durable.directory") for line in a.log_lines())
        c.assert_nothing_left(within_s=15)


def test_the_store_outlives_the_agent_that_started_it(tmp_path: Path) -> None:
    with cluster(tmp_path, env=until_told(tmp_path)) as c:
        for number, name in enumerate("abc", 1):
            c.start(name, args={"--local-addr": f"127.0.0.{number}"}).wait_event("agent_joined")
        a, b, s = c.nodes.values()
        s.wait_event("agent_parked")
        assert a.store_pid() is not None
        a.wait_step(3)
        a.kill_node()
        plan = b.wait_event("plan_committed", generation=2)
        assert plan["active"] == {"0": "c", "1": "b"}
        tell_to_stop(c, once_resumed=2)
        assert [b.wait_exit(), s.wait_exit()] == [0, 0]
        ports, addresses = zip(*(line.split()[4:] for line in b.log_lines() if line.startswith("start ")), strict=True)
        assert len(set(ports)) == 2 and addresses == ("127.0.0.1", "127.0.0.3"), (ports, addresses)
        c.assert_nothing_left(within_s=15)
