"""``observe.webhook`` with real agents: each thing is posted once, and the URL is written nowhere."""

import os
import signal
from pathlib import Path

from tests.e2e.kit.cluster import Cluster, cluster
from tests.e2e.kit.commands import lmres, value_of
from tests.e2e.kit.endless import tell_to_stop, until_told
from tests.e2e.kit.replicas import training
from tests.support.webhook_server import SECRET, chat


def assert_secret(agents: Cluster) -> None:
    files = [path for node in agents.nodes.values() for path in node.folder.rglob("*") if path.is_file()]
    assert files and not [path for path in files if SECRET.encode() in path.read_bytes()]


def test_a_run_that_restarts_posts_each_thing_once(tmp_path: Path) -> None:
    with chat() as server:
        env = {**until_told(tmp_path), "PLANT_RAISE": "1:3", "CHAT_URL": server.url}
        with cluster(tmp_path, env=env, policy="observe: {webhook: $CHAT_URL}") as c:
            a, b, s = c.form("a", "b", "c")
            assert "planted at step 3" in server.wait("plan_committed")["text"]
            a.wait_event("training_resumed", generation=2)
            a.kill_node()
            assert server.wait("plan_committed", 2)["failure_class"] == "node_lost"
            server.wait("no_standby")
            tell_to_stop(c, once_resumed=3)
            assert [b.wait_exit(), s.wait_exit()] == [0, 0]
            assert sorted(server.events) == ["no_standby", "plan_committed", "plan_committed", "run_finished"], (
                server.bodies
            )
            assert server.bodies[-1]["outcome"] == "succeeded"
            assert_secret(c)


def test_the_last_standby_is_evicted_and_the_next_one_stays_to_the_end(tmp_path: Path) -> None:
    with chat() as server:
        policy = f"observe: {{webhook: '{server.url}'}}"
        with cluster(tmp_path, env=until_told(tmp_path), policy=policy) as c:
            a, b, s = c.form("a", "b", "c")
            a.wait_step(3)
            s.signal(signal.SIGTERM)
            server.wait("no_standby")
            t = c.start("d")
            t.wait_event("agent_parked")
            tell_to_stop(c)
            assert [node.wait_exit() for node in (a, b, t)] == [0, 0, 0]
            assert server.events == ["no_standby", "run_finished"], server.bodies


def test_replicas_post_each_thing_once(tmp_path: Path) -> None:
    with chat() as server, training(tmp_path, *"abc", policy=f"observe: {{webhook: '{server.url}'}}") as run:
        run.wait_standby()
        victim = run.pid(1)
        os.kill(victim, signal.SIGKILL)
        assert server.wait("plan_committed")["replica"] == 1
        run.wait_back(1, victim)
        first = run.pid(0)
        lost = run.holder(first)
        lost.kill_node()
        server.wait("no_standby")
        run.wait_back(0, first)
        for node in run.agents.living():
            node.signal(signal.SIGTERM)
        for node in run.agents.nodes.values():
            node.wait_exit()
        assert server.events == ["plan_committed", "plan_committed", "no_standby", "run_finished"], server.bodies
        assert "node_lost in replica 0" in server.bodies[1]["text"]
        assert server.bodies[-1]["outcome"] == "failed"
        assert_secret(run.agents)


def test_the_wait_for_an_update_is_posted_once(tmp_path: Path) -> None:
    script = tmp_path / "broken.py"
    script.write_text("raise KeyError('a typo')\n")
    with chat() as server:
        policy = f"observe: {{webhook: '{server.url}'}}\nrecovery: {{wait_for_update_s: 600, no_progress_limit: 1}}"
        with cluster(tmp_path / "run", program=[str(script)], nnodes="2:2", policy=policy) as c:
            nodes = c.form("a", "b")
            text = server.wait("waiting_for_update")["text"]
            assert "a typo" in text and "lmres update" in text
            assert value_of(c, "status")["state"] == "waiting_for_update"
            assert "a typo" in lmres(c, "incidents")
            lmres(c, "stop")
            for node in nodes:
                node.wait_exit()
            assert [name for name in server.events if name != "plan_committed"] == [
                "waiting_for_update",
                "run_finished",
            ]
