"""A rank whose GPU or host hangs is named, whatever the other hosts have queued, and the result is the same."""

from pathlib import Path

import pytest

from tests.device import kit
from tests.e2e.kit.running import Run

STEPS_BETWEEN = 5
GPU_HANGS = [f"gpu:{at}:{logs}" for logs in ("first", "none", "all") for at in ("forward", "backward", "optimizer")]
HOST_HANGS = ["host:backward:first", "host:optimizer:none"]


def assert_each_is_named(
    tmp_path: Path, kind: str, ranks: int, faults: list[str], *, hang_timeout_s: int, nccl_timeout_s: int = 600
) -> list[str]:
    """Let one rank hang in each generation, and return the reasons of the plans."""
    policy = f"detection: {{hang_timeout_s: {hang_timeout_s}}}\nrecovery: {{node_strikes: 100}}\n"
    env = {"FAULTS": " ".join(faults), "NCCL_TIMEOUT_S": str(nccl_timeout_s), "FAKECUDA_DEPTH": "64"}
    program = (kit.PROGRAMS / "hangs.py", kind, str(STEPS_BETWEEN * (len(faults) + 1)))
    with kit.running(
        tmp_path, *program, nnodes="2:2", nproc=ranks // 2, policy=policy, env=env, max_restarts=20
    ) as run:
        run.cluster.form("a", "b")
        reasons = [assert_named(run, number, int(fault.split(":")[0])) for number, fault in enumerate(faults, 1)]
        run.assert_bitwise()
        assert run.generation() == len(faults) + 1, run.logs()
    return reasons


def assert_named(run: Run, generation: int, rank: int) -> str:
    run.wait_generation(generation + 1)
    started = run.cluster.all_events("generation_started", generation=generation)
    (node,) = {e["node_id"] for e in started if rank in e["ranks"]}
    plan = run.plan(generation + 1)
    faults = run.cluster.all_events("fault_detected", generation=generation)
    assert plan["failure_class"] == "hang", f"{plan}\n{run.logs()}"
    assert any(fault["failure_class"] == "hang" for fault in faults), run.logs()
    assert all(fault["verdict"] == "attributed" for fault in faults if fault["failure_class"] == "hang"), faults
    named = {(s["node_id"], s["rank"]) for e in faults if e["failure_class"] != "straggler" for s in e["suspects"]}
    assert named == {(node, rank)}, faults
    print(plan["reason"])
    return str(plan["reason"])


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("kind", "ranks"),
    [pytest.param(kind, n, marks=pytest.mark.gpus(n)) for kind, n in (("ddp", 2), ("fsdp", 2), ("hsdp", 4))],
)
def test_ten_hung_gpus_and_two_hung_hosts_are_named(tmp_path: Path, kind: str, ranks: int) -> None:
    faults = [f"{1 + i % (ranks - 1)}:{hang}" for i, hang in enumerate([*GPU_HANGS, *HOST_HANGS])]
    assert_each_is_named(tmp_path, kind, ranks, [*faults, "0:gpu:forward:first"], hang_timeout_s=3)


@pytest.mark.gpus(2)
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_the_hung_rank_is_named_if_the_watchdog_of_nccl_is_quicker(tmp_path: Path, kind: str) -> None:
    faults = ["1:gpu:forward:first", "1:gpu:optimizer:all", "0:host:backward:none"]
    reasons = assert_each_is_named(tmp_path, kind, 2, faults, hang_timeout_s=600, nccl_timeout_s=10)
    assert all("was aborted" in reason for reason in reasons), reasons


@pytest.mark.gpus(2)
def test_a_deadlock_of_the_program_is_named_as_a_cycle_and_asks_for_no_new_job(tmp_path: Path) -> None:
    policy = "detection: {hang_timeout_s: 3}\n"
    with kit.running(tmp_path, kit.PROGRAMS / "crossed_groups.py", nnodes="2:2", policy=policy) as run:
        nodes = run.cluster.form("a", "b")
        assert [node.wait_exit() for node in nodes] == [76, 76], run.logs()
        reasons = [plan["reason"] for plan in nodes[0].events("plan_committed")[1:]]
        assert all("in a cycle" in reason and "network or" not in reason for reason in reasons), reasons
