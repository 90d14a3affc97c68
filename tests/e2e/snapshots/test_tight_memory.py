"""A vault takes no more memory than its limit allows, and none that is of no use."""

import json
import os
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from lmres.gemini.memory import measure_headroom
from tests.device import kit
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.commands import lmres
from tests.e2e.kit.running import running

STATE = 12 << 20
ALLOWANCE = 2 << 20
"""For the own parts and the logs of both ranks."""


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_replicas_are_protected_with_twice_their_state_and_come_back_exactly(tmp_path: Path, device: str) -> None:
    fraction = 3.1 * STATE / measure_headroom(0, 1.0).limit
    policy = f"checkpoint: {{memory_limit_fraction: {fraction:.8f}, interval_steps: 1}}\n"
    env = {**kit.ON_DEVICE, "CRAWL_AT": "4", "HOLD_AT": "22"}
    with running(tmp_path, "wide.py", device, nnodes="1:1", nproc=2, policy=policy, env=env) as run:
        (node,) = run.cluster.form("a")

        def kept() -> dict[str, Any] | None:
            state = json.loads(lmres(run.cluster, "status", "--json"))["nodes"][0]["state"]
            return state if state and state["safe_step"] else None

        state = wait_until("a step that can be restored", kept)
        assert (state["buffers"], state["lacks"]) == (2, "replay") and "memory_limit_fraction" in state["shortage"]
        assert 2 * STATE < state["memory_bytes"] < 2 * STATE + ALLOWANCE
        os.kill(min(node.worker_pids(1)), signal.SIGKILL)
        run.assert_bitwise()
        restored = run.cluster.all_events("checkpoint_restored")
        assert len(restored) == 2 and all(event["step"] >= state["safe_step"] for event in restored)
        assert not run.cluster.all_events("protection_off", adapter="vault", parts=["checkpoint"])


def test_a_program_that_can_not_be_replayed_keeps_no_older_states(tmp_path: Path) -> None:
    env, policy = {"CRAWL_AT": "4", "HOLD_AT": "22"}, "checkpoint: {interval_steps: 1}\n"
    with running(tmp_path, "wide.py", "cpu", "masked", nnodes="1:1", policy=policy, env=env) as run:
        (node,) = run.cluster.form("a")

        def has_two_buffers() -> bool:
            state = json.loads(lmres(run.cluster, "status", "--json"))["nodes"][0]["state"]
            return bool(state and state["safe_step"]) and 0 < state["memory_bytes"] - 2 * STATE < ALLOWANCE

        wait_until("a vault with twice the state", has_two_buffers)
        os.kill(min(node.worker_pids(1)), signal.SIGKILL)
        run.assert_bitwise()
        assert not run.cluster.all_events("protection_off", adapter="vault", parts=["anchor"])


def test_a_vault_leaves_the_memory_that_a_worker_has_needed_before(tmp_path: Path) -> None:
    policy = "checkpoint: {memory_limit_fraction: 0.000001}\n"  # so that the log explains the limit
    with running(tmp_path, "generating.py", "0", "300", nnodes="1:1", policy=policy, env={"STEP_S": "0.01"}) as run:
        (node,) = run.cluster.form("a")
        assert node.wait_exit() == 0
        peak = re.search(r"after reserving (\d+)\.\d MiB for the workers' peak", node.log)
        assert peak is not None and 100 < int(peak[1]) <= 320, node.log
