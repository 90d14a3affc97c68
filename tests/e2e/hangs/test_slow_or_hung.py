"""A slow first batch and a long resume are no hangs. A hang in either is found. The limits are ``short_limits``."""

import json
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.kit.troubled import assert_restored_once, kill_rank, plans, troubled, wait_held

quick = partial(troubled, imported=("tests.e2e.kit.short_limits",))


def test_a_slow_first_batch_is_no_hang_at_the_start_or_during_a_resume(tmp_path: Path) -> None:
    with quick(tmp_path, "slow batch", slow_s=7) as run:
        run.cluster.form("a", "b")
        wait_held(tmp_path)
        assert not any("no progress" in node.log for node in run.cluster.nodes.values())
        kill_rank(run, 1)
        assert_restored_once(run)


@pytest.mark.parametrize("timeout", ["auto", 3])
def test_a_first_batch_that_never_comes_is_a_hang(tmp_path: Path, timeout: str | int) -> None:
    with quick(tmp_path, "dead loader", slow_s=3600, policy=f"detection: {{hang_timeout_s: {timeout}}}") as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        fault = run.cluster.all_events("fault_detected")[0]
        assert (fault["failure_class"], [s["rank"] for s in fault["suspects"]]) == ("hang", [1])


def test_a_long_resume_of_one_rank_is_no_hang(tmp_path: Path) -> None:
    """Rereading up to step 12 takes twice the limit for a hang. Two repeated steps then verify the reread data."""
    with quick(tmp_path, "back:slow", slow_s=0.5, policy="checkpoint: {interval_steps: 12}") as run:
        run.cluster.form("a", "b")
        wait_held(tmp_path)
        kill_rank(run, 1)
        assert_restored_once(run)
        assert run.plan(2)["recovery_step"] == 12
        assert "rereading it to restore its position" in run.cluster.nodes["b"].log


@pytest.mark.parametrize(
    ("trouble", "failure_class"),
    [("hangs", "hang"), ("first step hangs", "hang"), ("first step raises", "user_exception")],
)
def test_a_failure_before_the_first_new_step(tmp_path: Path, trouble: str, failure_class: str) -> None:
    with quick(tmp_path, f"back:{trouble}") as run:
        run.cluster.form("a", "b")
        wait_held(tmp_path)
        kill_rank(run, 1)
        node = run.cluster.nodes["a"]
        node.wait_event("generation_started", generation=3)
        cause = json.loads((node.state_dir / "restart_context.json").read_text())["cause"]
        assert (cause["failure_class"], cause["on_way_back"]) == (failure_class, True), plans(run)
