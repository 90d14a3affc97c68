"""A rank that computes wrongly is named in the layouts of large models, where no two ranks hold the same state."""

from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.commands import lmres, value_of
from tests.e2e.kit.corruption import REPLAY_POLICY, corruptions
from tests.e2e.kit.running import running

PROGRAM = "scout/layouts.py"
IMPORTED = ("torch._dynamo", "torch.distributed.fsdp", "torch.distributed.tensor.parallel")


@pytest.mark.parametrize(
    ("layout", "nodes", "kernel"),
    [
        ("fsdp", "abc", "mm"),
        ("fsdp+tensor", "abcd", "mm"),
        ("ddp+compile", "abc", "mm"),
        ("fsdp+tensor+recompute+compile", "abcd", "silu"),
    ],
)
def test_a_wrong_kernel_is_named_and_undone(tmp_path: Path, layout: str, nodes: str, kernel: str) -> None:
    """The last words also show that no further graph was compiled or broken."""
    program, nnodes = (PROGRAM, layout, "--backend=eager"), f"{len(nodes)}:{len(nodes) + 1}"
    fault = "--wrong=b", f"--kernel={kernel}", "--at=26"
    with running(
        tmp_path, *program, *fault, nnodes=nnodes, policy=REPLAY_POLICY, env={"STEP_S": "0.02"}, imported=IMPORTED
    ) as run:
        run.cluster.form(*nodes, "s")
        run.reference = program
        run.wait_generation(2)
        run.assert_bitwise()
        (fault,) = corruptions(run)
        assert fault["verdict"] == "attributed" and fault["suspects"] == [{"node_id": "b", "rank": 1}], fault
        plan = run.plan(2)
        assert plan["quarantined"] == ["b"] and 0 < plan["recovery_step"] <= 26, plan
        checks = {tuple(e["checks"]) for e in run.cluster.all_events("checkpoint_verified")}
        assert checks == ({("state",), ("state", "replay")} if "ddp" in layout else {("replay",)})


def test_status_says_how_much_of_the_model_is_covered(tmp_path: Path) -> None:
    with running(
        tmp_path, PROGRAM, "fsdp", nnodes="2:2", policy=REPLAY_POLICY, env={"HOLD_AT": "20"}, imported=IMPORTED
    ) as run:
        run.cluster.form("a", "b")
        run.wait_held()
        wait_until("the whole model is covered", lambda: value_of(run.cluster, "status")["replayed_share"] == 1)
        assert "100%" in lmres(run.cluster, "status", "-v")
        assert {node["state"]["verified_step"] for node in value_of(run.cluster, "status")["nodes"]} == {None}
        assert not run.cluster.all_events("fault_detected")
