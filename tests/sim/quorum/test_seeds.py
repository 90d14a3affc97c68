"""Every seed is a run in quorum mode with its own faults. ``LMRES_SIM_SEEDS`` runs more of them."""

import os

import pytest

from tests.sim.oracle import Violation
from tests.sim.quorum.run import run_seed

SEEDS = int(os.environ.get("LMRES_SIM_SEEDS", "300")) // 4
KNOWN_FAULTS = {97: "snapshots of the same step count as equal, although one replica had resumed from an older one"}


@pytest.mark.parametrize("seed", range(SEEDS), ids=lambda seed: f"seed{seed}")
def test_seed(seed: int, request: pytest.FixtureRequest) -> None:
    if seed in KNOWN_FAULTS:
        request.applymarker(pytest.mark.xfail(reason=KNOWN_FAULTS[seed], raises=Violation, strict=True))
    world = run_seed(seed)
    if world.scenario.theme == "suspended" and world.cluster.has_forgotten_agents:
        assert {process.exit_code for process in world.processes} == {75}
    elif world.scenario.theme == "suspended":
        assert [finished.outcome for finished in world.oracle.finished] == ["succeeded"]
