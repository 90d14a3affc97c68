"""A group that has shrunk grows again when a host comes, at a step boundary and without a lost step."""

from __future__ import annotations

import json
import re
from pathlib import Path

from tests.e2e.cluster import Node
from tests.e2e.commands import lmres
from tests.e2e.running import Run, running

POLICY = "recovery: {on_no_standby: shrink, grow_after_s: 1}\n"
LONG = ("--steps", "100000")


def lives(node: Node) -> list[list[int]]:
    """The steps that rank 0 has begun to train, for each start of the workers."""
    parts = re.split(r"plan g(?!1-)\d+-\w+: ", node.log)
    return [[int(n) for n in re.findall(r"^STATE (\d+) ", part, re.M)] for part in parts]


def shrink(run: Run, *names: str) -> Node:
    """Start these nodes, and lose the last one. Return the first."""
    nodes = run.cluster.form(*names)
    run.wait_held()
    nodes[-1].kill_node()
    assert nodes[0].wait_event("plan_committed", generation=2)["action"] == "shrink"
    return nodes[0]


def test_fsdp2_shrinks_with_its_state_and_grows_again(tmp_path: Path) -> None:
    settings = {"nnodes": "3:4", "policy": POLICY, "max_restarts": 0, "env": {"HOLD_AT": "6"}}
    with running(tmp_path, "resized.py", "fsdp2", *LONG, **settings) as run:
        a = shrink(run, "a", "b", "c")
        d = run.cluster.start("d")
        plan = a.wait_event("plan_committed", generation=3)
        assert (plan["action"], plan["failure_class"], plan["newcomers"]) == ("restart", "none", ["d"])
        assert (plan["active"], plan["charged"]) == ({"0": "a", "1": "b", "2": "d"}, [])
        for node in (a, d):
            done = node.wait_event("recovery_completed", generation=3)
            assert (done["level"], done["steps_lost"]) == ("state", 0)
        run.wait_steps(3)
        _, small, large = lives(a)
        assert small[0] > 0 and large[0] == plan["recovery_step"]
        assert small + large == list(range(small[0], large[-1] + 1))
        assert {e["generation"] for e in run.cluster.all_events("fault_detected")} == {1}
        assert "growth" in lmres(run.cluster, "incidents")
        status = json.loads(lmres(run.cluster, "status", "--json"))
        assert (status["world_size"], status["advice"]) == (3, "")


def test_a_newcomer_that_can_not_run_the_program_costs_no_step(tmp_path: Path) -> None:
    settings = {"nnodes": "2:3", "policy": POLICY, "max_restarts": 0, "env": {"HOLD_AT": "6"}}
    with running(tmp_path, "resized.py", "ddp", *LONG, **settings) as run:
        a = shrink(run, "a", "b")
        c = run.cluster.start("c", env={"GLOO_SOCKET_IFNAME": "missing0"})
        grown, back = (a.wait_event("plan_committed", generation=n) for n in (3, 4))
        c.kill_node()
        assert (grown["newcomers"], back["action"], back["active"]) == (["c"], "shrink", {"0": "a"})
        assert (back["recovery_step"], back["charged"]) == (grown["recovery_step"], [])
        assert a.wait_event("recovery_completed", generation=4)["steps_lost"] == 0
