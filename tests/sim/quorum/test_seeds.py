"""Every seed is a run in quorum mode with its own faults."""

import pytest

from tests.sim.quorum.run import run_seed
from tests.support import drawn


@pytest.mark.parametrize("seed", drawn.seeds(75, in_default=7), ids=lambda seed: f"seed{seed}")
def test_seed(seed: int) -> None:
    world = run_seed(seed)
    if world.scenario.theme == "suspended" and world.cluster.has_forgotten_agents:
        assert {process.exit_code for process in world.processes} == {75}
    elif world.scenario.theme == "suspended":
        assert [finished.outcome for finished in world.oracle.finished] == ["succeeded"]
