"""One seed of quorum mode from beginning to end."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

from lmres.rendezvous.protocol import removal
from tests.sim import run
from tests.sim.quorum import faults
from tests.sim.quorum.scenario import scenario_of
from tests.sim.quorum.world import QuorumWorld

FEW_DECIDE = 5
"""In each so many seeds only two agents decide, as in a large run."""


def run_seed(seed: int, *, trace: bool = False) -> QuorumWorld:
    """Raises Violation. The world that is returned has come to its end."""
    scenario = scenario_of(seed)
    if scenario.theme == "suspended":
        scenario = replace(scenario, safety_ms=85_000)
    with (
        mock.patch.object(removal, "KEPT_GENERATIONS", run.KEPT_GENERATIONS),
        run.as_large(is_large=seed % FEW_DECIDE == 2),
    ):
        return play(QuorumWorld(seed, scenario, trace=trace))


def play(world: QuorumWorld) -> QuorumWorld:
    world.log(f"{world.scenario}, states {world.states.on}, files {world.states.durable_interval}")
    run.play(world, faults.schedule)
    return world
