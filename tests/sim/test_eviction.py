"""A node whose workers still run loses its slot, and no standby is there to take it."""

import random
from dataclasses import replace
from unittest import mock

import pytest

from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import Cause, ExceptionInfo
from lmres.rendezvous.protocol.planner.fallback import OTHER_DATA
from tests.sim.process import Process
from tests.sim.run import as_large
from tests.sim.scenario import scenario_of
from tests.sim.world import World

SEEDS = range(8)


def last_node_is_refused(seed: int) -> Process:
    """Return that node, 20 s after its agent has published the evidence."""
    drawn = scenario_of(random.Random(seed))
    calm = {"faults": 0, "slow_stops": 0.0, "elastic": None, "total_steps": 10_000, "join_timeout_ms": 600_000}
    scenario = replace(drawn, min_nodes=3, max_nodes=4, agents=3, recovery=Recovery(on_no_standby="wait"), **calm)
    world = World(seed, scenario=scenario)
    world.calm = True
    for number in range(scenario.agents):
        world.launch(f"n{number}")
    world.run(120_000, lambda: world.program.step >= 2)
    node = next(p for p in world.living() if p.workers is not None and p.workers.slot == 2)

    me = node.agent.me
    who = {"node_id": me.node_id, "incarnation": me.incarnation, "host": me.host}
    refusal = ExceptionInfo(type_name=OTHER_DATA, message=f"rank 2 has moved to {me.node_id}, where its labels differ")
    cause = Cause(failure_class="user_exception", detail=refusal.message, rank=2, exception=refusal, **who)
    node._witness(node.workers_generation, "primary", cause)
    node.wake(1)
    world.run(world.now_ms + 20_000, lambda: False)
    newest = world.oracle.newest_plan()
    assert newest is not None and newest.generation == node.workers_generation, "the run waits for a standby"
    return node


@pytest.mark.default
@pytest.mark.parametrize("is_large", [False, True], ids=["decider", "follower"])
@pytest.mark.parametrize("seed", SEEDS)
def test_its_workers_stop_without_a_plan(seed: int, is_large: bool) -> None:
    with as_large(is_large=is_large):
        node = last_node_is_refused(seed)
    assert node.alive and node.workers is not None and not node.workers.alive


def test_an_agent_that_waits_for_the_plan_is_found() -> None:
    with mock.patch("tests.support.cycle_commands.evicts", return_value=None):
        node = last_node_is_refused(0)
    assert node.workers is not None and node.workers.alive
