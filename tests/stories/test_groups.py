"""The group changes its size, its store is etcd, or its replicas go on without each other."""

import os
import re
import signal
from contextlib import closing

import pytest

from lmres.store.api import Range, Txn
from tests.contract.store.etcd_members import client_of, running_etcd
from tests.e2e.kit.cluster import DEBUG, wait_until
from tests.e2e.kit.commands import lmres, value_of
from tests.e2e.kit.replicas import training
from tests.stories.story import PROMPT_STATUS, assert_no_internal_words, launcher, story


@pytest.mark.usefixtures("each_device")
def test_a_sharded_group_shrinks_loses_a_worker_and_grows_again(tmp_path):
    policy = "recovery: {on_no_standby: shrink, grow_after_s: 1}\n"
    with story(tmp_path, "fsdp2", nnodes="3:4", policy=policy, env={"SHOWS_STATE": "1"}) as run:
        a, b, c = run.begin("a", "b", "c")

        b.kill_node()
        assert run.recovers("node_lost", "ac", level="state")["action"] == "shrink"

        run.signal_worker(c)
        run.recovers("process_crash", "ac")

        run.cluster.start("d")
        plan = run.recovers("none", "acd", level="state")
        assert (plan["newcomers"], plan["charged"]) == (["d"], [])
        assert {each["steps_lost"] for each in run.recoveries()} == {0}
        assert "growth" in lmres(run.cluster, "incidents") and value_of(run.cluster, "status")["world_size"] == 3
        assert [(each["generation"], each["to"]) for each in a.events("resume_degraded")] == [
            (2, "state"),
            (4, "state"),
        ]

        run.plant("stop")
        assert [node.wait_exit() for node in run.cluster.living()] == [0, 0, 0]
        assert {each["source"] for each in run.cluster.all_events("checkpoint_restored")} <= {"local", "peer"}
        # Rank 0 prints the whole state before and after each step. Each start begins with one that was there before.
        starts = a.log.split("rank 0 starts")[1:]
        known, *later = (dict(re.findall(r"^state (\d+) (\w+)$", each, re.MULTILINE)) for each in starts)
        assert len(later) == 3
        for states in later:
            step = min(states, key=int)
            assert states[step] == known[step]
            known |= states
        run.cluster.assert_nothing_left(within_s=15)


@pytest.mark.usefixtures("each_device")
def test_etcd_goes_away_and_comes_back_and_then_a_worker_and_a_node_are_lost(tmp_path):
    with running_etcd(tmp_path) as (member,):
        settings = {"endpoint": f"127.0.0.1:{member.port}", "conf": {"store_type": "etcd"}, "policy": DEBUG}
        with story(tmp_path, **settings) as run:
            nodes = a, b, _ = run.begin("a", "b", "s")

            member.kill()
            wait_until("the agents notice", lambda: all("store is not responding" in node.log for node in nodes))
            run.wait_steps(3)
            member.start()
            wait_until("the store is back", lambda: all("is responding again" in node.log for node in nodes))

            run.signal_worker(b)
            run.recovers("process_crash", "ab")
            a.kill_node()
            run.recovers("node_lost", "sb")
            run.end()
        assert "started an etcd member" not in a.log + b.log
        with closing(client_of(member.port, prefix="/lmres")) as store:
            (left,) = store.transact(Txn(success=(Range(prefix=""),)), timeout_ms=9_000).reads
        assert not left, "the last agent deletes the run's keys"


@pytest.mark.usefixtures("each_device")
def test_replicas_are_killed_frozen_and_lost_while_the_others_train(tmp_path):
    """Agents and workers start as a user's do."""
    policy = "heartbeat: {timeout_s: 4}\nrecovery: {node_strikes: 3}\n"
    with training(tmp_path, "a", "b", "s", policy=policy, is_forked=False, pause_s=0.08, launcher=launcher()) as run:
        first, victim = run.pid(0), run.pid(1)
        run.holder(victim).wait_event("warm_workers_ready")

        os.kill(victim, signal.SIGKILL)
        run.wait_back(1, victim)

        os.kill(victim := run.pid(1), signal.SIGSTOP)
        run.wait_back(1, victim)
        assert "process sent no heartbeat" in run.holder(first).log
        assert {note["pid"] for note in run.notes(0)} == {first}, "replica 0 was never stopped"

        last, lost = run.pid(1), run.holder(first)
        lost.kill_node()
        run.wait_back(0, first)
        run.end(lost)
        assert run.notes(1)[-1]["pid"] == last
        assert not run.agents.all_events("resume_degraded")
        assert_no_internal_words(run.agents)


@pytest.mark.default
@pytest.mark.usefixtures("each_device")
def test_a_manager_loses_one_replica_and_then_all(tmp_path):
    """The program uses torchft's interface."""
    policy = "quorum: {world: dynamic}\ncheckpoint: {interval_steps: 5}\n"
    settings = {"policy": policy, "imported": (PROMPT_STATUS,), "launcher": launcher()}
    with training(tmp_path, "a", "b", program="quorum_managed.py", **settings) as run:
        first, victim = run.pid(0), run.pid(1)
        os.kill(victim, signal.SIGKILL)
        run.wait_back(1, victim)
        assert {note["pid"] for note in run.notes(0)} == {first}, "replica 0 was never stopped"
        assert run.agents.all_events("quorum_changed", members=[0], reason="replica 1 left")

        pids = (first, victim, run.pid(1))
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids[::2]:
                os.kill(pid, number)
        for slot in (0, 1):
            run.wait_back(slot, *pids)
        run.stop()
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [0, 0]
        notes = [[note for note in run.notes(slot) if note["pid"] not in pids] for slot in (0, 1)]
        assert all(note["updates"] == note["step"] > 20 for each in notes for note in each), "the optimizer is restored"
        assert notes[0][-1]["digest"] == notes[1][-1]["digest"]
        assert not run.agents.all_events("resume_degraded")
