"""What a user sees of the network for copies, of their limit, and of a checkpoint that is too slow."""

import json
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import printed_steps, wait_until
from tests.e2e.kit.commands import lmres
from tests.e2e.kit.running import running
from tests.e2e.kit.slow_vaults import TORCHRUN


def test_a_missing_network_and_a_slow_disk_are_warned_of_and_a_drain_loses_no_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lmres.drill.cluster.TORCHRUN", ("-c", TORCHRUN))
    files = f"{{directory: {tmp_path}/files, interval_s: 2}}"
    policy = f"checkpoint: {{copy_network: nosuch, max_copy_gbps: 0.01, durable: {files}}}\nrecovery.leave_within_s: 1"
    env = {"CRAWL_AT": "2", "SLOW_WRITE_S": "0.6"}
    with running(tmp_path, "epochs.py", "--epochs", "1000", env=env, policy=policy) as run:
        a, b, _ = run.cluster.form("a", "b", "s")
        wait_until("the warning", lambda: "leave_within_s" in a.log)

        def warnings() -> list[str]:
            found = json.loads(lmres(run.cluster, "status", "--json"))["warnings"]
            return found if any("leave_within_s" in each for each in found) else []

        assert any("copy_network" in each and "nosuch" in each for each in wait_until("the status", warnings))
        lmres(run.cluster, "drain", "a")
        assert b.wait_event("plan_committed", to_generation=2)["recovery_step"] == max(printed_steps(a))
        assert (a.log.count("leave_within_s"), a.log.count("copy_network")) == (1, 1)
