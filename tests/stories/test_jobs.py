"""A training goes through several jobs, which end in different ways. Each continues from the files of the last one."""

import json
import signal

import pytest

from tests.e2e.kit.cluster import signal_all, wait_until
from tests.e2e.kit.commands import lmres, value_of
from tests.e2e.kit.running import ends
from tests.stored import kit
from tests.stories.story import assert_no_internal_words, story
from tests.support.messages import mentions
from tests.support.s3_proxy import gate_before
from tests.support.s3_server import running_s3


def job(folder, directory, *, capture_every=1, write_every=1000, **more):
    durable = {"directory": str(directory), "interval_steps": write_every, "keep": 100}
    policy = f"checkpoint: {json.dumps({'interval_steps': capture_every, 'durable': durable})}\n"
    return story(folder, policy=policy, run_id="chain", **more)


@pytest.mark.default
@pytest.mark.usefixtures("each_device")
def test_sigterm_to_a_worker_to_an_agent_and_to_the_whole_job(tmp_path):
    """Snapshots are 1,000 steps apart, so each one is taken for a signal."""
    with job(tmp_path / "first", tmp_path / "files", capture_every=1000) as run:
        a, b, s = run.cluster.form("a", "b", "s")
        run.wait_steps(3)
        run.signal_worker(a, signal.SIGTERM)
        run.resumes("process_crash", "ab")

        run.wait_steps(3)
        b.signal(signal.SIGTERM)
        run.resumes("drain", "as")
        assert run.recoveries()[0]["steps_lost"] == 0
        assert b.wait_exit() == 143 and b.events("agent_left")[0]["reason"] == "SIGTERM received"

        signal_all([a, s], signal.SIGTERM)
        assert [a.wait_exit(), s.wait_exit()] == [143, 143] and not ends(run.folder)
        assert mentions(a.log, "all files", "--rdzv-id")
        run.cluster.assert_nothing_left(within_s=15)
        printed = run.printed()
        assert len(printed) <= max(printed) + 1, "at most one step was made again"
        assert_no_internal_words(run.cluster)
    with job(tmp_path / "next", tmp_path / "files") as run:
        run.begin("a", "b")
        assert max(printed) - 1 <= run.plan(1)["recovery_step"] <= max(printed) + 1
        run.end()


@pytest.mark.usefixtures("each_device")
def test_an_operator_rehearses_drains_rolls_back_and_stops(tmp_path):
    with job(tmp_path / "first", tmp_path / "files", write_every=4, max_restarts=0) as run:
        nodes = run.begin("a", "b", "s")
        result = value_of(run.cluster, "rehearse")
        plan = run.recovers("none", "ab")
        assert plan["rehearsal"] and (result["level"], result["step"]) == ("exact", plan["recovery_step"])
        assert result["steps_lost"] == 3 and result["proved_by"]

        lmres(run.cluster, "drain", "b")
        run.recovers("drain", "as")
        assert run.recoveries()[-1]["steps_lost"] == 0
        status = value_of(run.cluster, "status")
        assert {each["node_id"]: each["role"] for each in status["nodes"]} == {
            "a": "active",
            "s": "active",
            "b": "drained",
        }

        kept = [each["step"] for each in value_of(run.cluster, "checkpoints", "list")["steps"]]
        assert value_of(run.cluster, "rollback", str(min(kept)))["rolled_back"]
        assert run.recovers("none", "as", may_go_back=True)["recovery_step"] == min(kept) < max(kept)

        lmres(run.cluster, "stop", "--wait")
        assert [node.wait_exit() for node in nodes] == [77, 77, 77]
        last = nodes[0].events("checkpoint_saved")[-1]
        assert (last["origin"], last["problem"]) == (run.now, "")
        assert_no_internal_words(run.cluster)
    with job(tmp_path / "next", tmp_path / "files") as run:
        run.begin("a", "b")
        assert (run.plan(1)["recovery_step"], run.plan(1)["recovery_origin"]) == (last["step"], last["origin"])
        run.end()
        lmres(run.cluster, "checkpoints", "verify", str(tmp_path / "files"))


@pytest.mark.usefixtures("each_device")
def test_a_program_that_always_fails_ends_its_job_and_the_fixed_one_continues(tmp_path):
    with job(tmp_path / "first", tmp_path / "files") as run:
        run.plant("all raise 12")
        nodes = run.cluster.form("a", "b")
        assert [node.wait_exit() for node in nodes] == [76, 76]
        assert all("ValueError: planted before step 12" in node.log.split("Root Cause")[1] for node in nodes)
        run.cluster.assert_nothing_left(within_s=15)
    with job(tmp_path / "next", tmp_path / "files") as run:
        run.begin("a", "b")
        assert 0 < run.plan(1)["recovery_step"] < 12
        run.end()


@pytest.mark.usefixtures("each_device")
def test_a_bucket_refuses_for_a_while_and_then_all_hosts_are_lost(tmp_path):
    (tmp_path / "s3").mkdir()
    with running_s3(tmp_path / "s3") as server, gate_before(server) as gate:
        directory = server.directory()
        with job(tmp_path / "first", directory, write_every=4, nnodes="2:2") as run:
            a, b = run.begin("a", "b")
            gate.is_refusing = True
            wait_until("the message", lambda: "denied access" in a.log + b.log)
            step = run.wait_steps(2)
            gate.is_refusing = False
            written = run.wait(
                "a step in the bucket", lambda: [each for each in run.in_files(directory) if each > step]
            )
            assert run.generation() == 1
            run.kill_job()
        with job(tmp_path / "next", directory, nnodes="2:2") as run:
            run.begin("a", "b")
            assert run.plan(1)["recovery_step"] >= max(written)
            assert {each["source"] for each in run.cluster.all_events("checkpoint_restored")} == {"durable"}
            run.end()


@pytest.mark.parametrize("name", [kit.OLDEST, kit.PRESENT], ids=["oldest", "newest"])
def test_a_job_continues_from_the_files_of_a_release_and_loses_a_worker(tmp_path, name):
    kit.continue_and_lose_a_worker(tmp_path, name)
