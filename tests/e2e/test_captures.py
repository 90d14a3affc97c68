"""Captures and files outside the regular interval, with real agents."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.cluster import cluster

pytestmark = pytest.mark.e2e

PROGRAMS = Path(__file__).parent / "programs" / "state"


@pytest.mark.parametrize("interval", [1, 1000])
def test_the_last_step_is_captured_whatever_the_interval(tmp_path: Path, interval: int) -> None:
    policy = f"checkpoint: {{interval_steps: {interval}}}\n"
    with cluster(tmp_path, nnodes="2:2", policy=policy, program=(str(PROGRAMS / "two_loops.py"),)) as made:
        nodes = made.form("a", "b")
        assert nodes[0].wait_event("plan_committed", generation=2)["recovery_step"] == 130
        for node in nodes:
            said = [line for line in node.log_lines() if line.startswith("captured ")]
            assert said == ["captured 1 True"] * 2 + ["captured 130 True"] * 2
