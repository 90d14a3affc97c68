"""A run never continues from a snapshot that is known to be incomplete, nor on a host with other data."""

from pathlib import Path

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import ends, running
from tests.support.messages import mentions

EACH_STEP = "checkpoint: {interval_steps: 1}\n"
HOLD = {"HOLD_AT": "15"}


def with_files(folder: Path, more: str = "") -> str:
    return f"checkpoint: {{interval_steps: 1, durable: {{directory: {folder / 'files'}}}}}\n{more}"


def test_an_incomplete_snapshot_gives_way_to_the_own_checkpoint(tmp_path: Path) -> None:
    """The rehearsal would have cost the same, so it is declined."""
    policy = with_files(tmp_path, "recovery: {rehearse_at_step: 6}\n")
    with running(tmp_path, "incomplete.py", "FOLDER", "saves", nnodes="1:1", env=HOLD, policy=policy) as run:
        (node,) = run.kill_when_held("a")
        run.assert_bitwise()
        before_the_kill = node.log.partition("rank 0 step 15")[0]
        assert mentions(before_the_kill, "running", "own checkpoint", "recovery.accept: any", "rehearsal"), node.log
        assert [(each["to"], each["step"]) for each in node.events("resume_degraded")] == [("own_checkpoint", 10)]
        assert len(node.events("generation_started")) == 3


def test_without_an_own_checkpoint_the_run_ends_and_the_named_setting_continues_it(tmp_path: Path) -> None:
    settings = {"nnodes": "1:1", "run_id": "same"}
    program = ("incomplete.py", str(tmp_path / "first" / "final"))
    with running(tmp_path / "first", *program, env=HOLD, policy=with_files(tmp_path), **settings) as run:
        (node,) = run.kill_when_held("a")
        assert node.wait_exit() == 1 and max(run.printed()) == 15 and not ends(run.folder), node.log
        (finished,) = node.events("run_finished")
        assert mentions(finished["reason"], "running", "add_state", "recovery.accept: any"), node.log

    policy = with_files(tmp_path, "recovery: {accept: any}\n")
    with running(tmp_path / "second", *program, policy=policy, **settings) as run:
        (node,) = run.cluster.form("a")
        assert node.wait_exit() == 0 and 13 < run.printed()[0] <= 16, node.log
        assert [each["to"] for each in node.events("resume_degraded")] == ["state"]


def test_a_standby_with_unwritten_labels_loses_its_slot_and_the_run_waits_for_another(tmp_path: Path) -> None:
    """The steps after the snapshot read only the labels that are written, so they would match."""
    with running(tmp_path, "local_labels.py", nnodes="2:4", env={"HOLD_AT": "8"}, policy=EACH_STEP) as run:
        kept, lost, bad = run.cluster.form("a", "b", "bad")
        run.wait_held()
        lost.kill_node()
        wait_until("the wait for another host", lambda: "lmres readmit bad" in kept.log)
        assert mentions(kept.log, "labels", "recovery.accept: any")
        assert "rank 1 step" not in bad.log

        run.cluster.start("good")
        run.assert_bitwise()
        assert run.cluster.all_events("resume_degraded") == []
