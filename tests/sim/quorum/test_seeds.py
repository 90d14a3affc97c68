"""Every seed is a run in quorum mode with its own faults. ``LMRES_SIM_SEEDS`` runs more of them."""

import os

import pytest

from tests.sim.quorum.run import run_seed

SEEDS = int(os.environ.get("LMRES_SIM_SEEDS", "300")) // 4


@pytest.mark.parametrize("seed", range(SEEDS), ids=lambda seed: f"seed{seed}")
def test_seed(seed: int) -> None:
    world = run_seed(seed)
    if world.scenario.theme == "suspended" and world.cluster.has_forgotten_agents:
        assert {process.exit_code for process in world.processes} == {75}
    elif world.scenario.theme == "suspended":
        assert [finished.outcome for finished in world.oracle.finished] == ["succeeded"]
