"""The seeds of the simulator with a store that ends with its host, which is preempted at some moment."""

from unittest import mock

import pytest

from lmres.rendezvous.protocol.preemption_state import PreemptionState
from tests.sim.oracle import Violation
from tests.sim.run import run_seed

SEEDS = range(40)


@pytest.mark.parametrize("seed", SEEDS)
def test_the_stores_host_is_evicted(seed: int) -> None:
    world = run_seed(seed, evicted="n0")
    assert not world.living()


def test_a_run_is_saved_and_asks_for_a_new_start() -> None:
    ends = (p for seed in SEEDS for p in run_seed(seed, evicted="n0").processes if p.exit_code == 75)
    assert any("hosts the store is exiting" in p.end_reason and "all files" in p.end_reason for p in ends)


def test_a_host_that_leaves_like_any_other_is_found() -> None:
    unaware = mock.patch("lmres.rendezvous.protocol.agent.PreemptionState", lambda cache, **_: PreemptionState(cache))
    with unaware, pytest.raises(Violation, match="takes the store away"):
        for seed in SEEDS:
            run_seed(seed, evicted="n0")
