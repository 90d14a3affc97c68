"""Each invariant of quorum mode must find the bugs that are planted for it."""

import pytest

from tests.sim.oracle import Violation
from tests.sim.quorum.mutants import PLANTED
from tests.sim.quorum.run import run_seed

PATIENCE = 300
"""Seeds after the one that found it last time, for the day on which the seeds mean something else."""


@pytest.mark.parametrize("name", sorted(PLANTED))
def test_planted_bug_is_found(name: str) -> None:
    patch, invariant, first = PLANTED[name]
    for seed in range(first, first + PATIENCE):
        try:
            with patch():
                run_seed(seed)
        except Violation as violation:
            if str(violation).startswith(invariant):
                run_seed(seed)  # the bug is what breaks it
                return
    pytest.fail(f"{invariant} has not found {name} in {PATIENCE} seeds")
