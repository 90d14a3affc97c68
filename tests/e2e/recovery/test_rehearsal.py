"""A rehearsal restarts the workers once, and costs three steps and no restart."""

import json
from pathlib import Path

import pytest

from tests.e2e.kit.commands import lmres
from tests.e2e.kit.running import running

SELDOM = "checkpoint: {interval_steps: 1000}\n"


def test_the_policy_rehearses_once_at_its_step(tmp_path: Path) -> None:
    policy = SELDOM + "recovery: {rehearse_at_step: 7}\n"
    with running(tmp_path, "stumbles.py", nnodes="2:2", max_restarts=0, policy=policy, env={"STEP_S": "0"}) as run:
        a, _ = run.cluster.form("a", "b")
        run.assert_bitwise()
        assert [(e["recovery_step"], e["charged"]) for e in a.events("plan_committed")] == [(0, []), (7, [])]
        assert [(e["verified"], e["steps_lost"]) for e in a.events("recovery_completed", exact=True)] == [
            ("weights", 3)
        ]
        assert sorted(set(run.printed())) == list(range(1, 21))
        assert run.cluster.all_events("fault_detected") == []


@pytest.mark.parametrize(
    ("program", "policy"),
    [("stumbles.py", "checkpoint: {enabled: false}\n"), ("stumbles.py", "adapter: nowhere:Adapter\n")],
)
def test_nothing_restarts_if_the_state_is_not_protected(tmp_path: Path, program: str, policy: str) -> None:
    with running(tmp_path, program, "--steps", "9000", nnodes="2:2", policy=policy) as run:
        run.cluster.form("a", "b")
        run.wait_step(3)
        result = json.loads(lmres(run.cluster, "rehearse", "--json", code=1))
        assert (result["restarted"], result["level"]) == (False, None) and "not protected" in result["reason"]
        run.wait_steps(5)
        assert run.generation() == 1
