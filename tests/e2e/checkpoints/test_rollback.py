"""``lmres rollback`` takes a job back to a kept step, and nothing continues from the abandoned steps afterwards."""

import json
import random
import re
from pathlib import Path

import pytest

from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.commands import lmres
from tests.e2e.kit.replicas import training
from tests.e2e.kit.running import running

PROGRAM = ("spikes.py", "30")
SPIKE_AT = 14


def policy_for(files: Path) -> str:
    return f"checkpoint: {{interval_steps: 1, durable: {{directory: {files}, interval_steps: 4, keep: 9}}}}\n"


def in_files(files: Path):
    return complete_checkpoints(layout.scan(files, "job").copies)


def spiked(run, files: Path) -> int:
    """Wait until the workers stand still and a spoilt step is in files. Return the newest good step there."""
    run.cluster.form("a", "b")
    run.wait_held()
    wait_until("files of a step after the spike", lambda: any(key.step > SPIKE_AT for key in in_files(files)))
    return max(key.step for key in in_files(files) if key.step < SPIKE_AT)


def test_the_checkpoint_before_a_reported_spike_outlives_retention_and_its_job(tmp_path: Path) -> None:
    files = tmp_path / "files"
    policy = f"checkpoint: {{interval_steps: 5, durable: {{directory: {files}, interval_steps: 20}}}}\n"
    settings = {"nnodes": "1:1", "policy": policy, "run_id": "job"}
    with running(tmp_path / "one", "damaged_by_batches.py", **settings) as run:
        (node,) = run.cluster.form("a")
        run.wait_step(500)
        lmres(run.cluster, "stop", "--wait")
        later_step = run.steps() + 150
        (advised,) = re.findall(r"with a STEP up to (\d+)", node.log)
    with running(tmp_path / "two", "damaged_by_batches.py", **settings) as run:
        run.cluster.form("a")
        wait_until("many more checkpoints", lambda: any(key.step > later_step for key in in_files(files)), 60)
        (good,) = (key.step for key, copy in in_files(files).items() if copy.is_aside)
        assert 100 < good <= int(advised)
        assert json.loads(lmres(run.cluster, "rollback", str(good), "--json"))["rolled_back"]


def test_a_spike_is_undone_and_a_later_failure_does_not_bring_it_back(tmp_path: Path) -> None:
    files, env = tmp_path / "files", {"SPIKE": f"{SPIKE_AT}:50", "HOLD_AT": "26", "HOLD_AGAIN_AT": "16"}
    settings = {"nnodes": "2:2", "max_restarts": 1, "run_id": "job"}
    with running(tmp_path, *PROGRAM, policy=policy_for(files), env=env, **settings) as run:
        good = spiked(run, files)
        refused = json.loads(lmres(run.cluster, "rollback", "999", "--json", code=1))
        assert (refused["restarted"], run.generation()) == (False, 1) and f" {good}" in refused["reason"]
        run.cluster.nodes["b"].wait_event("rollback_declined")

        result = json.loads(lmres(run.cluster, "rollback", str(good), "--json", "--reason", "a spike"))
        assert (result["rolled_back"], result["level"], result["generation"]) == (True, "exact", 2)
        assert result["from_step"] >= result["set_aside_step"] > SPIKE_AT
        left = wait_until("the state that was left", lambda: in_files(files).get((result["set_aside_step"], 1)))
        assert left.is_aside and left.is_banned
        (incident,) = json.loads(lmres(run.cluster, "incidents", "--json"))["incidents"]
        assert (incident["rollback"], incident["action"], incident["charged"]) == (True, "restart", [])

        wait_until("a step after the spike's", lambda: run.cluster.nodes["a"].log.count("rank 0 step 16\n") > 1)
        run.kill_worker(random.Random(0))  # it spends the only restart
        run.assert_bitwise()
        plans = run.cluster.nodes["a"].events("plan_committed")
        assert [plan["rollback"] for plan in plans] == [False, True, False]
        assert good <= plans[2]["recovery_step"] <= 16
        assert run.cluster.all_events("resume_degraded") == []


@pytest.mark.parametrize("end", ["killed", "stopped"])
def test_the_next_job_continues_from_the_rolled_back_history(tmp_path: Path, end: str) -> None:
    files, env = tmp_path / "files", {"SPIKE": f"{SPIKE_AT}:50", "HOLD_AT": "26", "SLOW_AGAIN_S": "1.5"}
    settings = {"nnodes": "2:2", "policy": policy_for(files), "run_id": "job"}
    with running(tmp_path, *PROGRAM, env=env, **settings) as run:
        good = spiked(run, files)
        lmres(run.cluster, "rollback", str(good))
        if end == "stopped":
            lmres(run.cluster, "stop", "--wait")
        run.kill_job()
    assert any(key.step > SPIKE_AT + 2 for key in in_files(files))
    with running(tmp_path / "second", *PROGRAM, **settings) as run:
        a, _ = run.cluster.form("a", "b")
        run.assert_bitwise()
        plan = a.events("plan_committed")[0]
        assert plan["recovery_step"] == good or plan["recovery_origin"] == 2


def test_nan_on_all_ranks_is_undone_from_memory(tmp_path: Path) -> None:
    env = {"SPIKE": f"{SPIKE_AT}:nan", "HOLD_AT": "22"}
    policy = "recovery: {on_nonfinite: report}\n"
    with running(tmp_path, *PROGRAM, nnodes="2:2", max_restarts=0, policy=policy, env=env) as run:
        a, _ = run.cluster.form("a", "b")
        run.wait_held()
        kept = json.loads(lmres(run.cluster, "checkpoints", "list", "--json"))["steps"][0]
        assert kept["places"] == ["memory"] and kept["step"] < SPIKE_AT and "lmres rollback" in a.log
        result = json.loads(lmres(run.cluster, "rollback", str(kept["step"]), "--json"))
        level = "exact" if kept["step"] < SPIKE_AT - 1 else "state"  # the step with the NaN is not compared
        assert (result["level"], result["set_aside_step"]) == (level, None)
        run.assert_bitwise()


def test_a_checkpoint_on_request_and_a_job_that_starts_from_it_again(tmp_path: Path) -> None:
    files = tmp_path / "files"
    policy = f"checkpoint: {{interval_steps: 100000, durable: {{directory: {files}, keep: 3}}}}\n"
    settings = {"nnodes": "2:2", "run_id": "job"}
    with running(tmp_path / "one", "spikes.py", "100000", policy=policy, **settings) as run:
        nodes = run.cluster.form("a", "b")
        steps = []
        for _ in range(2):
            asked_at = run.wait_steps(20)
            steps.append(json.loads(lmres(run.cluster, "save", "--json"))["step"])
            assert steps[-1] >= asked_at and steps[-1] in {key.step for key in in_files(files)}
        assert "a job is training" in lmres(run.cluster, "rollback", str(steps[0]), f"--checkpoints={files}", code=64)
        run.wait_steps(5)
        assert "all files are written" in " ".join(lmres(run.cluster, "stop", "--wait").split())
        assert [node.wait_exit() for node in nodes] == [77, 77] and run.generation() == 1

    marked = json.loads(lmres(run.cluster, "rollback", str(steps[0]), f"--checkpoints={files}", "--json"))
    assert marked["set_aside_step"] > steps[1]
    with running(tmp_path / "two", "spikes.py", "100000", policy=policy, **settings) as run:
        nodes = run.cluster.form("a", "b")
        assert nodes[0].wait_event("training_resumed")["step"] == steps[0] + 1
        stopped_at = json.loads(lmres(run.cluster, "stop", "--wait", "--json"))["durable_step"]
        assert [node.wait_exit() for node in nodes] == [77, 77]

    last_step = str(max(stopped_at, marked["set_aside_step"]) + 10)
    with running(tmp_path / "three", "spikes.py", last_step, policy=policy, **settings) as run:
        nodes = run.cluster.form("a", "b")
        assert nodes[0].wait_event("training_resumed")["step"] == stopped_at + 1, "the rollback happens only once"
        run.assert_bitwise()
    assert (marked["set_aside_step"], 1) in in_files(files)


def test_replicas_write_a_checkpoint_on_request_and_record_their_history(tmp_path: Path) -> None:
    files = tmp_path / "files"
    policy = f"checkpoint: {{interval_steps: 100000, durable: {{directory: {files}}}}}\n"
    with training(tmp_path, "a", "b", nnodes="2:2", policy=policy, run_id="job") as run:
        run.pid(0)
        run.wait_steps(0, 20)
        asked_at = run.notes(0)[-1]["step"]
        step = json.loads(lmres(run.agents, "save", "--json"))["step"]
        assert step >= asked_at
        wait_until("the files of both replicas", lambda: len(list(files.glob(f"*/step-{step:012d}-*/*.json"))) == 2)
        run.wait_steps(0, 5)
        run.stop()
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [0, 0]
    status = json.loads(lmres(run.agents, "status", f"--checkpoints={files}", "--json"))
    assert (status["state"], status["generation"], status["mode"]) == ("succeeded", 1, "quorum")
