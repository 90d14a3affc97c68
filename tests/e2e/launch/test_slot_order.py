"""Slots follow the scheduler's order, not the order of arrival."""

from pathlib import Path

import pytest

from tests.e2e.kit.cluster import cluster, wait_until
from tests.e2e.kit.replicas import training

LONG_WAIT = "import lmres.rendezvous.protocol.planner.ordering as o; o.ORDER_WAIT_MS = 600_000"
TORCHRUN = "import runpy, sys; sys.argv = sys.argv[3:]; runpy.run_module('torch.distributed.run', run_name='__main__')"


def test_node_ranks_give_the_slots(tmp_path: Path) -> None:
    """The standby has no number and comes first. It waits as long as needed, so that load can not change the result."""
    with cluster(tmp_path, nnodes="2:3", policy=None) as run:
        patient = [run.python, "-c", f"{LONG_WAIT}; {TORCHRUN}"]
        standby = run.start("s", prefix=patient)
        standby.wait_event("agent_joined")
        run.start("a", prefix=patient, args={"--node-rank": "1"}).wait_event("agent_joined")
        run.start("b", args={"--node-rank": "0"}, env={"SLURM_NODEID": "2"})
        assert standby.wait_event("plan_committed")["active"] == {"0": "b", "1": "a"}
        assert run.nodes["b"].wait_event("generation_started")["ranks"] == [0]


@pytest.mark.parametrize(("order", "slots"), [("sba", "ab"), ("sb", "bs")], ids=["all come", "one is missing"])
def test_indexes_give_the_places_of_quorum_mode(tmp_path: Path, order: str, slots: str) -> None:
    with training(tmp_path) as run:
        agents = run.agents
        patient = [agents.python, "-c", f"{LONG_WAIT}; {TORCHRUN}"]
        for name in order:
            env = {"JOB_COMPLETION_INDEX": str("abs".index(name))}
            agents.start(name, env=env, prefix=patient if len(order) > len(slots) else ()).wait_event("agent_joined")
        assert [run.holder(run.pid(slot)).name for slot in range(2)] == list(slots)
        wait_until("the standby", lambda: len(agents.all_events("agent_parked")) >= len(order) - 2)
        run.end()
