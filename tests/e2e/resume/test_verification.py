"""A resume that fails verification falls back to the next strategy instead of training on a wrong state."""

from pathlib import Path

import pytest

from tests.e2e.kit.running import ends, running

POLICY = "checkpoint: {interval_steps: 5}\nrecovery: {rehearse_at_step: 10}\n"


@pytest.mark.parametrize(
    ("kind", "attempts", "level"),
    [("stream", 1, "exact"), ("chance", 2, "state"), ("hidden", 3, None), ("refuses", 2, "exact")],
)
def test_a_failed_verification_falls_back_to_the_next_strategy(
    tmp_path: Path, kind: str, attempts: int, level: str | None
) -> None:
    with running(
        tmp_path, "deviates.py", kind, nnodes="1:1", max_restarts=int(kind == "refuses"), policy=POLICY
    ) as run:
        (node,) = run.cluster.form("a")
        assert (node.wait_exit() == 0) == bool(level) == bool(ends(run.folder)), node.log
        starts = [each["resume_step"] for each in node.events("generation_started")]
        assert starts == [0] + [10] * attempts, node.log
        if level:
            assert node.events("recovery_completed")[-1]["level"] == level and max(run.printed()) == 20
        else:
            assert "diverged from the original run" in node.log and "set aside" in node.log
        if level == "exact":
            run.assert_bitwise()
