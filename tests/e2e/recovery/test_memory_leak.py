"""A program whose memory grows until it is killed, again and again, still reaches its end."""

import re
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import cluster

PROGRAM = Path(__file__).parents[1] / "programs" / "state" / "leaking.py"


@pytest.mark.parametrize(("where", "mode"), [("worker", "restart"), ("loader", "restart"), ("worker", "quorum")])
def test_a_leak_is_named_and_costs_no_restart_and_no_strike(tmp_path: Path, where: str, mode: str) -> None:
    with cluster(
        tmp_path, nnodes="2:2", max_restarts=0, policy=f"mode: {mode}\n", program=(str(PROGRAM), where)
    ) as made:
        a, b = made.form("a", "b")
        assert [a.wait_exit(), b.wait_exit()] == [0, 0]
        restarts = [plan for plan in a.events("plan_committed") if plan["generation"] > 1]
    assert len(restarts) >= (2 if mode == "restart" else 1)  # replicas do not wait for the one that restarts
    for plan in restarts:
        assert re.search(
            r"rank 1 .* its memory grew from [\d.]+ [MG]iB to [\d.]+ [MG]iB in \d+ steps", plan["reason"]
        ), plan
        assert not plan["charged"] and "process faults" not in plan["reason"]
