"""A real run whose vaults are as slow as with a very large state."""

import json
import time
from pathlib import Path

import pytest

from lmres.cli.main import main
from tests.e2e.kit.cluster import printed_steps, wait_until
from tests.e2e.kit.running import running
from tests.e2e.kit.slow_vaults import TORCHRUN

ROUND_S = 12
"""Longer than every fixed part of the waits. A capture has two digests."""
STORE_S = 5


def test_the_lag_is_shown_and_a_drain_loses_no_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("lmres.drill.cluster.TORCHRUN", ("-c", TORCHRUN))
    env = {"CRAWL_AT": "2", "SLOW_DIGEST_S": str(ROUND_S / 2)}
    with running(tmp_path, "epochs.py", "--epochs", "30", env=env) as run:
        a, b, _ = run.cluster.form("a", "b", "s")
        options = ["--rdzv-endpoint", run.cluster.endpoint, "--rdzv-id", run.cluster.run_id]

        def lag() -> dict[str, float] | None:
            capsys.readouterr()
            assert main(["status", "--json", *options]) == 0
            return json.loads(capsys.readouterr().out)["lag"]

        found = wait_until("the lag is measured", lag)
        assert found["safe_after_s"] >= ROUND_S and found["lag_steps"] > 1 and found["lag_s"] > 0
        assert main(["drain", "a", *options]) == 0
        plan = b.wait_event("plan_committed", to_generation=2)
        assert plan["recovery_step"] == max(printed_steps(a))
        run.wait_generation(2)
        run.assert_bitwise()


def test_the_setup_runs_while_the_state_arrives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("lmres.drill.cluster.TORCHRUN", ("-c", TORCHRUN))
    env, policy = {"HOLD_IN": "12", "STORE_S": str(STORE_S)}, "checkpoint: {interval_steps: 4}\n"
    with running(tmp_path, "sets_up.py", env=env, policy=policy) as run:
        _, _, standby = run.cluster.form("a", "b", "s")
        options = ["--rdzv-endpoint", run.cluster.endpoint, "--rdzv-id", run.cluster.run_id]

        def is_safe() -> bool:
            capsys.readouterr()
            assert main(["status", "--json", *options]) == 0
            return any(
                (node["state"] or {}).get("safe_step") == 12 for node in json.loads(capsys.readouterr().out)["nodes"]
            )

        run.wait_step(12)
        wait_until("step 12 is safe", is_safe)
        (standby.state_dir / "shared").touch()
        run.first_node_of(0).kill_node()
        wait_until("the standby's set-up", lambda: "set-up 2 has run" in standby.log)
        time.sleep(1.5 * STORE_S)  # the slowness of the source, which the other rank must bear
        assert run.generation() == 2 and not run.cluster.all_events("checkpoint_restored")
        (standby.state_dir / "fails").touch()
        (standby.state_dir / "shared").unlink()
        run.assert_bitwise()
        assert [run.plan(generation)["recovery_step"] for generation in (2, 3)] == [12, 12]
        assert "the test has cut the link" in run.plan(3)["reason"] and run.generation() == 3
        assert run.cluster.all_events("resume_degraded") == []


@pytest.mark.parametrize("layout", ["replicated", "sharded"])
def test_the_warm_up_iteration_runs_while_the_state_arrives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, layout: str
) -> None:
    monkeypatch.setattr("lmres.drill.cluster.TORCHRUN", ("-c", TORCHRUN))
    env = {"HOLD_AT": "12", "MARK": str(tmp_path / "forward")}
    with running(tmp_path, "first_forward.py", layout, env=env) as run:
        _, lost, standby = run.cluster.form("a", "b", "s")
        run.wait_held()
        (standby.state_dir / "shared").touch()
        lost.kill_node()
        wait_until("the standby's warm-up iteration", (tmp_path / "forward-s").exists)
        wait_until("the standby's fetch stands still", (standby.state_dir / "shared-reached").exists)
        assert not run.cluster.all_events("checkpoint_restored")
        (standby.state_dir / "shared").unlink()
        run.assert_bitwise()
        assert run.generation() == 2
        assert {event["level"] for event in run.cluster.all_events("recovery_completed")} == {"exact"}
