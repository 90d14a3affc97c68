"""Faults in quiet steps get the same verdicts with each NCCL backend. The matrix runs them with the newest torch."""

import os
import re
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import pytest

from tests.device import kit, needs
from tests.e2e.hangs.test_device_hangs import assert_named
from tests.e2e.hangs.test_hangs import false_alarms
from tests.e2e.kit.running import Run

POLICY = "detection: {hang_timeout_s: 3, straggler: {windows: 1}}\nrecovery: {node_strikes: 2}\n"
STEPS_PER_FAULT = 110
CAN_CUT_LINKS = "REAL_GPUS" not in os.environ or "STUB_DIR" in os.environ


def running(tmp_path: Path, kind: str, ranks: int, faults: list[str], **env: str) -> AbstractContextManager[Run]:
    env |= {"FAULTS": " ".join(faults), "FAKECUDA_DEPTH": "64", "UNHOOKED": "1"}
    env.setdefault("TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC", "400")
    if needs.build() == "CPU":  # only with a GPU build do workers keep the message of an abort without a log file
        env |= {"PET_TEE": "2", "PET_LOG_DIR": str(tmp_path / "logs")}
    program = (kit.PROGRAMS / "hangs.py", kind, str(STEPS_PER_FAULT * len(faults)), "metrics")
    return kit.running(tmp_path, *program, nnodes="2:2", nproc=ranks // 2, policy=POLICY, env=env, max_restarts=20)


def next_plan(run: Run, generation: int) -> dict[str, Any]:
    """Return the plan after a fault for which no node may be blamed."""
    run.wait_generation(generation + 1)
    faults = run.cluster.all_events("fault_detected", generation=generation)
    blamed = [fault for fault in faults if fault["verdict"] == "attributed" and fault["failure_class"] != "straggler"]
    assert not blamed, run.logs()
    plan = run.plan(generation + 1)
    assert (plan["action"], plan["quarantined"]) == ("restart", []), plan
    return plan


@pytest.mark.gpus(2)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", ["ddp", "fsdp", "batched"])
def test_a_hung_gpu_a_network_error_a_desync_and_a_dead_link(tmp_path: Path, kind: str) -> None:
    """After its hang, one more strike would quarantine the node of rank 1."""
    faults = ["1:gpu:backward:none", "1:desync:metrics:none"]
    if CAN_CUT_LINKS:
        faults += ["1:link_error:forward:none", "1:dead_link:forward:none"]
    with running(tmp_path, kind, 2, faults) as run:
        run.cluster.form("a", "b")
        assert_named(run, 1, 1)
        desync = next_plan(run, 2)
        assert desync["failure_class"] == "collective_desync" and "float32[3]" in desync["reason"], desync
        if CAN_CUT_LINKS:
            assert re.search("NCCL|nccl|network", next_plan(run, 3)["reason"]), run.logs()
            plan = next_plan(run, 4)
            assert plan["failure_class"] == "hang" and "the network or the backend" in plan["reason"], plan
        run.assert_bitwise()
        assert run.generation() == len(faults) + 1, run.logs()
        assert set(re.findall(r"calls of lmres in a collective: (\d+)", run.logs())) == {"0"}


@pytest.mark.gpus(4)
@pytest.mark.timeout(600)
def test_a_pipeline_with_batched_sends_has_a_hung_gpu_and_then_a_long_pause(tmp_path: Path) -> None:
    with running(tmp_path, "batched", 4, ["2:gpu:forward:none", "0:pause:metrics:none"]) as run:
        run.cluster.form("a", "b")
        assert_named(run, 1, 2)
        run.assert_bitwise()
        assert "rank 0 has worked alone" in run.logs()
        assert [alarm for alarm in false_alarms(run) if alarm["generation"] == 2] == []
        assert run.generation() == 2, run.logs()


@pytest.mark.gpus(2)
@pytest.mark.parametrize("variable", ["TORCH_NCCL_ENABLE_TIMING", "TORCH_NCCL_CUDA_EVENT_CACHE"])
def test_a_hung_gpu_is_named_if_nccls_events_are_restricted(tmp_path: Path, variable: str) -> None:
    with running(tmp_path, "ddp", 2, ["1:gpu:forward:none"], **{variable: "0"}, LATEST_STEP="100") as run:
        run.cluster.form("a", "b")
        assert_named(run, 1, 1)
        run.assert_bitwise()


@pytest.mark.gpus(2)
@pytest.mark.skipif(not CAN_CUT_LINKS, reason="cannot cut a real link")
def test_a_network_error_blames_no_node_while_the_watchdog_sleeps(tmp_path: Path) -> None:
    """By default, ``ProcessGroupNCCL`` sleeps for a minute before it aborts, so the hang detector decides first."""
    env = {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "15000", "LATEST_STEP": "100"}
    with running(tmp_path, "ddp", 2, ["1:link_error:forward:none"], **env) as run:
        run.cluster.form("a", "b")
        plan = next_plan(run, 1)
        assert re.search("NCCL|nccl|network", plan["reason"]), plan
        assert "taking the entire process down" not in run.logs()
        run.assert_bitwise()
