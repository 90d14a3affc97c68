"""Runs in which replay certifies checkpoints, under all invariants."""

from unittest import mock

import pytest

from lmres.gemini.protocol.durable import CheckpointScheduler
from tests.sim.oracle import Violation
from tests.sim.run import as_large, run_replay
from tests.support import drawn

PATIENCE = 100


@pytest.mark.parametrize("seed", drawn.seeds(6))
def test_any_fault_while_replay_certifies_checkpoints(seed: int) -> None:
    with as_large(is_large=seed % 5 == 4):
        run_replay(seed)


def test_a_coordinator_that_forgets_the_anchor_is_found() -> None:
    for seed in range(1, PATIENCE):
        try:
            with mock.patch.object(CheckpointScheduler, "certified", property(lambda _: None, lambda *_: None)):
                run_replay(seed)
        except Violation:
            run_replay(seed)  # the bug is what breaks it
            return
    pytest.fail(f"the bug was not found in {PATIENCE} seeds")
