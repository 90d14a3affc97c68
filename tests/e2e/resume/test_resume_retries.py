"""A resume that fails is tried again, a state is never dropped, and a new job continues from its files or refuses."""

import json
from pathlib import Path

import pytest

from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.e2e.kit.running import running


def with_files(folder, **more):
    policy = f"checkpoint: {{durable: {{directory: {folder / 'files'}, interval_steps: 50}}}}\n"
    return {"nnodes": "2:2", "run_id": "again", "policy": policy, **more}


def plans(run):
    return run.cluster.nodes["a"].events("plan_committed")


def exit_codes(run):
    return {node.wait_exit() for node in run.cluster.nodes.values()}


def steps_in(folder):
    return sorted({image.step for image in layout.scan(folder / "files", "again").copies})


def contents(folder):
    return {path: path.read_bytes() for path in (folder / "files").rglob("*") if path.is_file()}


@pytest.mark.parametrize("kind", ["memory", "hangs"])
def test_the_next_try_uses_the_same_state(tmp_path: Path, kind: str) -> None:
    env, policy = {"HOLD_AT": "8", "STUMBLE": f"{kind}:2"}, "detection: {hang_timeout_s: 5}\n" * (kind == "hangs")
    with running(tmp_path, "stumbles.py", nnodes="2:2", max_restarts=1, env=env, policy=policy) as run:
        run.kill_when_held("a", "b")
        run.assert_bitwise()
        _, first, second = plans(run)
        assert second["recovery_step"] == first["recovery_step"] > 0 and second["charged"] == []
        is_repeated = kind == "hangs"  # otherwise the next attempt skips the warm-up, in which the first has failed
        completed = {(e["generation"], e["exact"]) for e in run.cluster.all_events("recovery_completed")}
        assert completed == {(3, is_repeated)} and ("warm-up iteration was skipped" in run.logs()) != is_repeated


def test_the_third_try_restores_the_state_directly(tmp_path: Path) -> None:
    """The first forward pass already has the batch of step 1, which only ``accept: any`` allows."""
    env = {"HOLD_AT": "8", "STUMBLE": "raises:2,3"}
    policy = "recovery: {accept: any}\n"
    with running(tmp_path, "stumbles.py", nnodes="2:2", max_restarts=1, env=env, policy=policy) as run:
        run.kill_when_held("a", "b")
        assert exit_codes(run) == {0}
        (step,) = {plan["recovery_step"] for plan in plans(run)[1:]}
        assert {(e["to"], e["step"]) for e in run.cluster.all_events("resume_degraded")} == {("state", step)}


def test_an_error_in_the_setup_ends_the_run_and_the_state_is_set_aside(tmp_path: Path) -> None:
    with running(
        tmp_path, "stumbles.py", nnodes="2:2", max_restarts=9, env={"HOLD_AT": "8", "STUMBLE": "set-up:2,3,4"}
    ) as run:
        run.kill_when_held("a", "b")
        assert exit_codes(run) == {76}
        (step,) = {plan["recovery_step"] for plan in plans(run)[1:-1]}
        (directory,) = {Path(event["directory"]) for event in run.cluster.all_events("checkpoint_set_aside")}
        assert directory.is_relative_to(tmp_path)
        assert list(complete_checkpoints(layout.scan(directory, run.cluster.run_id).copies)) == [(step, 1)]


def test_a_crash_after_each_restore_ends_the_run_with_its_state_in_files(tmp_path: Path) -> None:
    settings = with_files(tmp_path, max_restarts=2, env={"HOLD_AT": "8", "STUMBLE": "end"})
    with running(tmp_path, "stumbles.py", **settings) as run:
        run.kill_when_held("a", "b")
        assert exit_codes(run) == {76}
        assert [plan["recovery_step"] for plan in plans(run)[2:]] == [20, 20, 20]
        assert 20 in steps_in(tmp_path)


def test_the_state_outlasts_a_fault_of_the_program_and_jobs_that_can_not_use_it(tmp_path: Path) -> None:
    with running(tmp_path / "faulty", "stumbles.py", **with_files(tmp_path, env={"STUMBLE": "sample"})) as run:
        run.cluster.form("a", "b")
        assert exit_codes(run) == {76}
        assert [plan["action"] for plan in plans(run)] == ["start", "restart", "restart", "stop"]
    step, before = max(steps_in(tmp_path)), contents(tmp_path)
    assert step >= 12

    with running(tmp_path / "wider", "stumbles.py", "--width", "48", **with_files(tmp_path)) as run:
        a, _ = run.cluster.start("a"), run.cluster.start("b")
        assert exit_codes(run) == {64}
        assert [plan["action"] for plan in plans(run)] == ["start", "stop"]
        assert all(word in a.events("run_finished")[0]["reason"] for word in ("32", "48", "--rdzv-id"))
    assert contents(tmp_path) == before

    manifest = max(path for path in before if path.suffix == ".json")
    manifest.write_text(json.dumps({**json.loads(before[manifest]), "version": 99}))
    changed = contents(tmp_path)
    with running(tmp_path / "future", "stumbles.py", **with_files(tmp_path)) as run:
        a, _ = run.cluster.start("a"), run.cluster.start("b")
        assert exit_codes(run) == {64} and plans(run) == []
        assert manifest.parent.name in a.log
    assert contents(tmp_path) == changed

    manifest.write_bytes(before[manifest])
    with running(tmp_path / "mended", "stumbles.py", **with_files(tmp_path)) as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        assert [plan["recovery_step"] for plan in plans(run)] == [step]
