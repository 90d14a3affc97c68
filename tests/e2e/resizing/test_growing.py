"""A group that has shrunk grows again when a host comes, at a step boundary and without a lost step."""

from pathlib import Path

from tests.e2e.kit.cluster import Node
from tests.e2e.kit.running import Run, running

POLICY = "recovery: {on_no_standby: shrink, grow_after_s: 1}\n"
LONG = ("--steps", "100000")


def shrink(run: Run, *names: str) -> Node:
    """Start these nodes, and lose the last one. Return the first."""
    nodes = run.cluster.form(*names)
    run.wait_held()
    nodes[-1].kill_node()
    assert nodes[0].wait_event("plan_committed", generation=2)["action"] == "shrink"
    return nodes[0]


def test_a_new_node_that_can_not_run_the_program_costs_no_step(tmp_path: Path) -> None:
    settings = {"nnodes": "2:3", "policy": POLICY, "max_restarts": 0, "env": {"HOLD_AT": "6"}}
    with running(tmp_path, "resized.py", "ddp", *LONG, **settings) as run:
        a = shrink(run, "a", "b")
        c = run.cluster.start("c", env={"GLOO_SOCKET_IFNAME": "missing0"})
        grown, back = (a.wait_event("plan_committed", generation=n) for n in (3, 4))
        c.kill_node()
        assert (grown["newcomers"], back["action"], back["active"]) == (["c"], "shrink", {"0": "a"})
        assert (back["recovery_step"], back["charged"]) == (grown["recovery_step"], [])
        assert a.wait_event("recovery_completed", generation=4)["steps_lost"] == 0
