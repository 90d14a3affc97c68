"""Hosts with names, numbers and racks, under all invariants."""

import random
from dataclasses import replace
from unittest import mock

import pytest

from lmres.rendezvous.protocol.planner import store_host
from tests.sim.oracle import Violation
from tests.sim.racks import FIRST_SEED
from tests.sim.run import run_seed
from tests.sim.scenario import large_scenario_of


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 12), ids=lambda seed: f"racks{seed}")
def test_any_fault_among_racks(seed: int) -> None:
    run_seed(seed)


def test_a_store_host_that_trains_needlessly_is_found() -> None:
    unaware = mock.patch.object(store_host, "hold_back", lambda ordered, _: (ordered, ""))
    with unaware, pytest.raises(Violation, match="store's host"):
        for seed in range(FIRST_SEED + 1, FIRST_SEED + 60, 2):
            run_seed(seed)


def test_a_lost_rack_costs_one_plan() -> None:
    calm = dict.fromkeys(("lost_requests", "lost_answers", "late_requests", "slow_requests"), 0.0)
    large = large_scenario_of(random.Random(FIRST_SEED))
    scenario = replace(large, agents=16, min_nodes=12, max_nodes=16, rack_size=4, theme="rack", total_steps=60, **calm)
    world = run_seed(FIRST_SEED, scenario=scenario)
    first, second = world.oracle.plans.values()
    assert [world.racks.places[n.node_id] for n in first.active] == list(range(12))
    assert [world.racks.places[n.node_id] for n in second.active] == [12, 13, 14, 15, *range(4, 12)]
    assert [f.outcome for f in world.oracle.finished] == ["succeeded"]
