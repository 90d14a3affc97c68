"""A program trains with a version of a framework that lmres has never seen, and a worker is killed."""

import os
import signal
from pathlib import Path

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import running

GONE = "torchtitan.components.optim.optimizer"


def test_the_state_is_restored(tmp_path: Path) -> None:
    with running(tmp_path, "unknown_version.py", "--steps=18", env={"HOLD_AT": "12", "NAME_IS_GONE": "1"}) as run:
        run.reference = ("faulty.py", "--steps=18")
        run.kill_when_held("a", "b")
        run.assert_bitwise()
        assert len(run.cluster.all_events("checkpoint_restored", generation=2)) == 2
        assert run.cluster.all_events("protection_off") == []
        assert any("99.0" in event["reason"] for event in run.cluster.all_events("protection_armed"))
        levels = {(each["level"], GONE in each["reason"]) for each in run.cluster.all_events("recovery_completed")}
        assert levels == {("state", True)}


def test_a_replica_comes_back(tmp_path: Path) -> None:
    program, env = ("unknown_version.py", "--steps=9000"), {"NAME_IS_GONE": "1"}
    with running(tmp_path, *program, policy="mode: quorum\n", env=env) as run:
        run.cluster.form("a", "b")
        run.wait_steps(5)
        victim = run.cluster.nodes["b"]
        os.kill(victim.worker_pids(1)[0], signal.SIGKILL)
        told = wait_until("the level of the replica", lambda: victim.events("resume_degraded"))
        assert [each["to"] for each in told] == ["state"]
        assert GONE in told[0]["reason"]
        run.wait_steps(5)
        assert not any("torchtitan" in each["reason"] for each in run.cluster.all_events("protection_off"))
        assert run.cluster.nodes["a"].events("generation_started", generation=2) == []
