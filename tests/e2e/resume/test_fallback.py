"""Never worse than plain torchrun: a part of ours that fails costs protection or an attempt, never the state."""

import random
from pathlib import Path

import pytest

from tests.e2e.kit.running import Run, running

POLICY = "checkpoint: {interval_steps: 1}\n"
BROKEN = ["loops:raises", "capture:hangs", "vault:raises", "replay:hangs"]
BROKEN_WAYS_BACK = [
    "head:raises:2",
    "tensors:raises:2",
    "variables:raises:2",
    "variables:nonsense:2",
    "variables:hangs:2",
    "comparison:raises:2",
    "comparison:hangs:2",
    "verdict:raises:2",
    "settings:raises:2",
    "restore:raises:2",
    "restore:hangs:2",
]


def _killed_once(run: Run) -> None:
    run.cluster.env["HOLD_AT"] = "19"  # so that the program cannot end before the kill
    run.cluster.form("a", "b")
    run.wait_step(12)
    run.kill_worker(random.Random(1))


@pytest.mark.parametrize("planted", BROKEN)
def test_a_broken_part_does_not_end_the_run(tmp_path: Path, planted: str) -> None:
    with running(tmp_path, "faulty.py", nnodes="2:2", env={"PLANT": planted}, policy=POLICY) as run:
        _killed_once(run)
        run.assert_bitwise()
        run.cluster.assert_nothing_left()


@pytest.mark.parametrize("planted", BROKEN_WAYS_BACK)
def test_a_broken_part_of_the_resume_does_not_cost_the_state(tmp_path: Path, planted: str) -> None:
    env = {"PLANT": planted, "HOLD_AT": "8"}
    settings = {"policy": POLICY + "detection: {hang_timeout_s: 3}\n", "imported": ("tests.e2e.kit.short_limits",)}
    with running(tmp_path, "faulty.py", "--steps", "12", nnodes="2:2", max_restarts=1, env=env, **settings) as run:
        a, b = run.kill_when_held("a", "b")
        assert (a.wait_exit(300), b.wait_exit()) == (0, 0)  # the agent ends a hang after 27 s, the next after 81
        (step,) = {plan["recovery_step"] for plan in a.events("plan_committed")[1:]}
        assert step > 0 and a.events("training_resumed")[-1]["step"] == step + 1
        (recovery,) = a.events("recovery_completed")
        assert recovery["level"] in ("exact", "state")
        if not run.cluster.all_events("resume_degraded"):
            run.assert_bitwise()


def test_a_bootstrap_that_fails_leaves_the_program_alone(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import lmres.adapters.bootstrap.attach as a\na.attach = None\n")
    with running(
        tmp_path, "faulty.py", nnodes="2:2", env={"PYTHONPATH": str(tmp_path)}, policy=POLICY, preload=False
    ) as run:
        _killed_once(run)
        run.assert_bitwise()
        assert "runs without protection" in run.logs()


def test_an_error_of_lmres_does_not_trade_the_snapshot_for_the_own_checkpoint(tmp_path: Path) -> None:
    env = {"PLANT": "restore:raises", "HOLD_AT": "11"}
    policy = f"checkpoint: {{interval_steps: 5, durable: {{directory: {tmp_path / 'files'}}}}}\n"
    with running(tmp_path, "faulty.py", "--own", "FOLDER/own.pt", nnodes="2:2", env=env, policy=policy) as run:
        a, b = run.kill_when_held("a", "b")
        assert (a.wait_exit(), b.wait_exit()) == (75, 75) and "may hold less state" in a.log
        assert len(a.events("training_resumed")) == 1 and not run.cluster.all_events("resume_degraded")


def test_the_own_checkpoint_is_the_next_rung(tmp_path: Path) -> None:
    env = {"PLANT": "restore:raises", "HOLD_AT": "15"}
    policy = f"checkpoint: {{durable: {{directory: {tmp_path / 'files'}}}}}\nrecovery: {{accept: any}}\n"
    with running(tmp_path, "faulty.py", "--own", "FOLDER/own.pt", nnodes="2:2", env=env, policy=policy) as run:
        run.kill_when_held("a", "b")
        run.assert_bitwise()
        told = run.cluster.all_events("resume_degraded")
        assert {(e["from"], e["to"], e["generation"]) for e in told} == {("exact", "own_checkpoint", 6)}
        assert all(e["step"] == 10 and 1 <= e["steps_lost"] < 10 and e["reason"] for e in told), told
        aside = run.cluster.all_events("checkpoint_set_aside")
        assert {rank for e in aside if not e["problem"] and e["step"] > 10 for rank in e["ranks"]} == {0, 1}


def test_a_cache_of_the_setup_is_no_checkpoint(tmp_path: Path) -> None:
    env = {"PLANT": "restore:raises", "HOLD_AT": "15"}
    policy = f"checkpoint: {{durable: {{directory: {tmp_path / 'files'}}}}}\n"
    with running(tmp_path, "faulty.py", "--cache", "FOLDER/tokens.pt", nnodes="2:2", env=env, policy=policy) as run:
        a, b = run.kill_when_held("a", "b")
        assert (a.wait_exit(), b.wait_exit()) == (75, 75) and "rather than train again from step 0" in a.log
        assert "session.restore" in a.log.splitlines()[-1]


def test_a_loop_that_does_not_get_its_position_back_is_not_run_again(tmp_path: Path) -> None:
    env = {"PLANT": "variables:raises", "HOLD_AT": "8"}
    policy = POLICY + "recovery: {accept: any}\n"
    with running(tmp_path, "faulty.py", "--steps", "12", nnodes="2:2", env=env, policy=policy) as run:
        a, b = run.kill_when_held("a", "b")
        assert (a.wait_exit(), b.wait_exit()) == (75, 75) and "steps again on the restored weights" in run.logs()
        assert len(a.events("training_resumed")) == 1
