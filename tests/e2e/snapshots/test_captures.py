"""Captures and files outside the regular interval, with real agents."""

from pathlib import Path

import pytest

from lmres.gemini.files.layout import scan
from tests.e2e.kit.cluster import cluster, wait_until

PROGRAMS = Path(__file__).parents[1] / "programs" / "state"


def test_the_last_step_is_captured_whatever_the_interval(tmp_path: Path) -> None:
    policy = "checkpoint: {interval_steps: 1000}\n"
    with cluster(tmp_path, nnodes="2:2", policy=policy, program=(str(PROGRAMS / "two_loops.py"),)) as made:
        nodes = made.form("a", "b")
        assert nodes[0].wait_event("plan_committed", generation=2)["recovery_step"] == 130
        for node in nodes:
            said = [line for line in node.log_lines() if line.startswith("captured ")]
            assert said == ["captured 1 True"] * 2 + ["captured 130 True"] * 2


KEPT_OUTPUTS = (str(PROGRAMS / "kept_outputs.py"),)
OVERDUE = "a failure would lose more steps than intended"


@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_multiples_of_keep_every_are_written_exactly_whatever_the_interval(tmp_path: Path, mode: str) -> None:
    files, env = tmp_path / "files", {"STEPS": "60", "STEP_S": "0.03"}
    policy = (
        f"mode: {mode}\ncheckpoint: {{interval_steps: 4, durable: {{directory: {files}, keep: 1, keep_every: 11}}}}\n"
        "detection.corruption.replay: false\n"  # it may keep another step
    )
    with cluster(tmp_path, nnodes="2:2", policy=policy, program=KEPT_OUTPUTS, env=env, run_id="kept") as made:
        assert [node.wait_exit() for node in made.form("a", "b")] == [0, 0]
    run_id, ranks = ("kept", (0, 1)) if mode == "restart" else ("kept.0", (0,))
    written = {(copy.step, copy.rank) for copy in scan(files, run_id).copies if copy.step < 55}
    assert written == {(step, rank) for step in (11, 22, 33, 44) for rank in ranks}


def test_a_capture_that_needs_more_memory_is_made_before_the_next_interval(tmp_path: Path) -> None:
    policy, env = "checkpoint: {interval_steps: 100}\n", {"STEPS": "199", "STEP_S": "0.03", "FAILS": "1"}
    with cluster(tmp_path, nnodes="2:2", policy=policy, program=KEPT_OUTPUTS, env=env) as made:
        a, b = made.form("a", "b")
        assert 100 < a.wait_event("plan_committed", generation=2)["recovery_step"] < 199
        assert OVERDUE not in a.log + b.log


def test_the_log_says_once_that_captures_do_not_keep_up(tmp_path: Path) -> None:
    policy, env = "checkpoint: {interval_steps: auto}\n", {"STEPS": "100000", "STEP_S": "0.03", "NO_MEMORY": "1"}
    with cluster(tmp_path, nnodes="2:2", policy=policy, program=KEPT_OUTPUTS, env=env) as made:
        _, b = made.form("a", "b")
        wait_until("the warning", lambda: OVERDUE in b.log)
        assert b.log.count(OVERDUE) == 1 and "rank 1 ran" in b.log
