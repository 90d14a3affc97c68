"""A real run whose vaults are as slow as with a very large state."""

import json
from pathlib import Path

import pytest

from lmres.cli.main import main
from tests.e2e.cluster import printed_steps, wait_until
from tests.e2e.running import running

ROUND_S = 12
"""Longer than every fixed part of the waits. A capture has two digests."""
TORCHRUN = f"""
import sys
sys.path.append({str(Path(__file__).parents[2])!r})
from lmres.gemini.client import agent
start = agent.start_detached
agent.start_detached = lambda _, *given, **more: start("tests.contract.slow_vault", *given, **more)
from torch.distributed.run import main
main()
"""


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
        assert found["lag_s"] >= found["safe_after_s"] >= ROUND_S and found["lag_steps"] > 1
        assert main(["drain", "a", *options]) == 0
        plan = b.wait_event("plan_committed", to_generation=2)
        assert plan["recovery_step"] == max(printed_steps(a))
        run.wait_generation(2)
        run.assert_bitwise()
