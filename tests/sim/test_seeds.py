"""Every seed is a run with its own faults; the seed is the test's name."""

import pytest

from tests.sim.run import run_as_large, run_large, run_seed
from tests.support import drawn


@pytest.mark.parametrize("seed", drawn.seeds(300, in_default=16), ids=lambda seed: f"seed{seed}")
def test_seed(seed: int) -> None:
    run_seed(seed)


@pytest.mark.parametrize("seed", range(2), ids=lambda seed: f"large{seed}")
def test_large_run_survives_the_loss_of_all_deciders(seed: int) -> None:
    world = run_large(seed)
    assert any(f.outcome == "succeeded" for f in world.oracle.finished)
    refused = [p for p in world.processes if p.exit_code == 64]
    assert len(refused) >= 3, "54 agents came, 50 is the limit"


@pytest.mark.parametrize("seed", drawn.seeds(30, in_default=4), ids=lambda seed: f"few{seed}")
def test_seed_in_which_only_two_agents_decide(seed: int) -> None:
    run_as_large(seed)
