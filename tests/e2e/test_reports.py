"""Reports say what the workers did, and missing protection is known before a failure."""

from __future__ import annotations

import random
import sys
from pathlib import Path

import pytest

from tests.e2e.cluster import cluster, wait_until
from tests.e2e.running import running
from tests.e2e.test_cli import value_of

pytestmark = pytest.mark.e2e


def alarms(node):
    return [e for e in node.events("protection_off") if "checkpoint" in e["parts"]]


def not_covered(made):
    return " ".join(value_of(made, "status")["not_covered"])


def test_nan_on_all_ranks_is_named_with_its_step(tmp_path: Path) -> None:
    with running(tmp_path, "unprotected.py", nnodes="2:2", env={"NAN_AT": "20"}) as run:
        nodes = run.cluster.form("a", "b")
        run.wait_step(30)
        wait_until("the status to name the step", lambda: "step 20" in not_covered(run.cluster))
        assert value_of(run.cluster, "status")["way_back"]["level"] == "untried"
        for node in nodes:
            assert [(e["step"], "NaN" in e["reason"]) for e in alarms(node)] == [(20, True)]
            assert sum("step 20" in line and "NaN" in line for line in node.log_lines()) == 1
        run.kill_worker(random.Random(1))
        assert 15 <= nodes[0].wait_event("plan_committed", generation=2)["recovery_step"] < 20


def test_captures_that_never_become_restorable_are_found_without_a_cause(tmp_path: Path) -> None:
    with running(tmp_path, "unprotected.py", nnodes="2:2", env={"STUCK": "1", "STEP_S": "0.2"}) as run:
        nodes = run.cluster.form("a", "b")
        node = wait_until("an alarm", lambda: next((node for node in nodes if alarms(node)), None))
        wait_until("the status to show it", lambda: "not protected" in not_covered(run.cluster))
        (run.folder / "heal").touch()
        node.wait_event("protection_armed", adapter="agent")
        wait_until("the status to drop it", lambda: "not protected" not in not_covered(run.cluster))
        assert len(alarms(node)) == 1 and not run.cluster.all_events("fault_detected")


@pytest.mark.parametrize("seconds", [0, 600])
def test_a_worker_that_never_attaches_is_named(tmp_path: Path, seconds: int) -> None:
    program = ("--no-python", sys.executable, "-I", "-c", f"import time; time.sleep({seconds})")
    with cluster(tmp_path, program=program, nnodes="1:1", preload=False) as made:
        node = made.start("a")
        assert "rank 0" in node.wait_event("protection_off", parts=["checkpoint"])["reason"]
        if seconds:
            wait_until("the status to show it", lambda: "rank 0" in not_covered(made))
        assert len(alarms(node)) == 1
