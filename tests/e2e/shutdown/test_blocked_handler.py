"""A worker with a handler for SIGTERM gets the grace period only if it can use it, or if the run needs its save."""

from pathlib import Path

import pytest

from tests.e2e.kit.running import running

LONG_GRACE = "workers: {stop_grace_s: 3600}\n"


@pytest.mark.parametrize("variant", ["blocked", "late"])
def test_a_worker_in_a_collective_gets_no_grace_before_a_restore(tmp_path: Path, variant: str) -> None:
    with running(tmp_path, "blocked_handler.py", variant, "FOLDER", nnodes="1:1", nproc=3, policy=LONG_GRACE) as run:
        (node,) = run.cluster.form("a")
        recovery = node.wait_event("recovery_completed")
        print(f"the stop took {recovery['stop_s']} s")
        assert run.plan(2)["recovery_step"] > 0 and recovery["stop_s"] < 3, run.logs()
        assert "were killed" not in node.log


@pytest.mark.parametrize(("variant", "has_snapshots"), [("writes", True), ("gathers", False)])
def test_a_worker_keeps_its_grace_while_it_saves_or_without_a_snapshot(
    tmp_path: Path, variant: str, has_snapshots: bool
) -> None:
    policy = f"{LONG_GRACE}checkpoint: {{enabled: {has_snapshots}}}\n"
    with running(tmp_path, "blocked_handler.py", variant, "FOLDER", nnodes="1:1", nproc=3, policy=policy) as run:
        run.cluster.form("a")
        run.wait_generation(2)
        assert (run.plan(2)["recovery_step"] > 0) == has_snapshots
        assert [file.read_text() for file in tmp_path.glob("saved-*")] == ["complete"] * 2, run.logs()
