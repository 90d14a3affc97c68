"""Workers and nodes fail in each way, one after the other, and the training ends as if nothing had happened."""

import signal

import psutil
import pytest

from lmres.observer.client import Observer, RunAddress
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.commands import incidents_in_files, lmres
from tests.e2e.kit.corruption import corruptions
from tests.stories.story import assert_no_internal_words, launcher, story
from tests.support.messages import mentions
from tests.support.processes import gone


@pytest.mark.default
@pytest.mark.usefixtures("each_device")
def test_a_worker_is_killed_then_raises_and_then_a_node_is_lost(tmp_path):
    """Agents and workers start as a user's do, and the policy is the default one."""
    with story(tmp_path, is_forked=False, policy="checkpoint: {interval_steps: auto}\n", env={"STEP_S": "0.15"}) as run:
        a, b, s = run.begin("a", "b", "s")
        run.signal_worker(b)  # without a wait for the warm workers
        plan = run.recovers("process_crash", "ab")
        assert (plan["action"], plan["charged"]) == ("restart", ["b"])
        assert run.cause()["suspects"] == [{"node_id": "b", "rank": 1}]
        assert {each["source"] for each in run.cluster.all_events("checkpoint_restored")} == {"local"}
        if not launcher():  # it imports torch before the program does
            starts = [line for line in b.log_lines() if " starts " in line]
            assert starts == ["rank 1 starts cold", "rank 1 starts warm"]

        run.plant("0 raises")
        plan = run.recovers("user_exception", "ab")
        assert mentions(plan["reason"], "rank 0", "ValueError", "planted"), "the first cause, not a broken connection"

        s.wait_event("warm_workers_ready")
        a.kill_node()  # the store outlives the agent that has started it
        assert run.recovers("node_lost", "sb")["action"] == "replace"
        assert "rank 0 starts warm" in s.log_lines()
        with Observer(RunAddress(run.cluster.endpoint, run.cluster.run_id)) as observer:

            def expected_s():
                choices = [node.state.interval_choice for node in observer.status().nodes if node.node_id == "s"]
                return choices[0] and choices[0].between_failures_s

            assert run.wait("the interval's reason", expected_s) < 150, "frequent failures count at their real rate"
        outputs = [lmres(run.cluster, *words) for words in (("status", "-v"), ("incidents",))]
        run.end()
        assert_no_internal_words(run.cluster, *outputs)
        assert [each[:2] for each in incidents_in_files(run.cluster)] == [("recovered", "exact")] * 3


@pytest.mark.default
@pytest.mark.usefixtures("each_device")
def test_a_rank_hangs_another_is_frozen_and_then_an_agent(tmp_path):
    policy = "detection: {hang_timeout_s: 3}\nheartbeat: {interval_s: 0.3, timeout_s: 4}\n"
    with story(tmp_path, nnodes="3:4", policy=policy) as run:
        a, _, c, _ = run.begin("a", "b", "c", "s")

        run.plant("1 hangs")
        run.recovers("hang", "abc")
        assert (run.cause()["verdict"], run.cause()["suspects"]) == ("attributed", [{"node_id": "b", "rank": 1}])
        assert mentions(run.cause()["detail"], "own code", "program.py:", "allreduce" if launcher() else "after step")

        run.signal_worker(a, signal.SIGSTOP)
        run.recovers("hang", "abc")
        assert run.cause()["suspects"] == [{"node_id": "a", "rank": 0}]

        (worker,) = c.worker_pids(run.now)
        c.signal(signal.SIGSTOP)
        reason = run.recovers("node_lost", "abs")["reason"]
        assert "heartbeat" in reason and "connections" not in reason
        wait_until("the end of the frozen agent's worker", lambda: gone(worker))
        c.signal(signal.SIGCONT)
        assert c.wait_event("agent_parked")["generation"] == run.now and len(c.events("generation_started")) == 3
        run.end()
        assert_no_internal_words(run.cluster)


@pytest.mark.usefixtures("each_device")
def test_a_bit_flips_and_then_a_layer_computes_wrongly(tmp_path):
    with story(tmp_path, nnodes="3:4", policy="detection: {corruption: {interval_steps: 2}}\n") as run:
        a, *_ = run.begin("a", "b", "c", "s")

        run.plant("1 flips")
        plan = run.recovers("silent_corruption", "asc")
        assert (plan["trust"], plan["quarantined"]) == ("verified", ["b"])

        lmres(run.cluster, "readmit", "b")
        run.wait("a replayed step", lambda: a.events("checkpoint_verified", origin=2, checks=["state", "replay"]))
        run.plant("c is wrong")  # its gradients spoil the state of all ranks alike
        plan = run.recovers("silent_corruption", "asb", may_go_back=True)
        assert (plan["trust"], plan["quarantined"]) == ("verified", ["c"])
        found = corruptions(run)
        assert [each["suspects"] for each in found] == [[{"node_id": "b", "rank": 1}], [{"node_id": "c", "rank": 2}]]
        assert "Linear" in found[1]["detail"]
        run.end()


@pytest.mark.usefixtures("each_device")
def test_a_sharded_state_outlives_a_vault_a_worker_and_a_node(tmp_path):
    with story(tmp_path, "fsdp2", policy="recovery: {node_strikes: 1}\n") as run:
        a, b, s = run.begin("a", "b", "s")

        (vault,) = (each for each in psutil.Process(a.process.pid).children() if "vault.main" in str(each.cmdline()))
        vault.kill()
        a.wait_event("protection_armed", adapter="vault", parts=["checkpoint"])
        run.wait_steps(2)
        run.trains(after=run.steps())

        run.signal_worker(b)
        assert run.recovers("process_crash", "as")["quarantined"] == ["b"]

        lmres(run.cluster, "readmit", "b")
        run.trains(after=run.steps())
        a.kill_node()
        run.recovers("node_lost", "bs")
        assert not run.cluster.all_events("checkpoint_restored", source="durable")
        assert s.events("checkpoint_restored", generation=2, rank=1)
        run.end()
