"""Faults that plain torchrun survives, and saved states that must not be given up, under all invariants."""

from dataclasses import replace
from unittest import mock

import pytest

from lmres.rendezvous.protocol import agent
from lmres.rendezvous.protocol.planner import blame, fallback, restart_plan, saved_size
from tests.sim.oracle import Violation
from tests.sim.run import run_survivable
from tests.support import drawn

PATIENCE = 150


@pytest.mark.parametrize("seed", drawn.seeds(30, in_default=10), ids=lambda seed: f"survivable{seed}")
def test_nothing_is_lost_needlessly(seed):
    run_survivable(seed)


def _hands_off_for_good(choice, cause, restore_step):
    return replace(choice, hands_off=True)


PLANTED = {
    "verdicts_are_charged": (blame, "is_verdict", lambda cause: False, "verdicts_cost_nothing", 9),
    "setup_is_not_awaited": (agent, "is_undisturbed", lambda view: False, "verdicts_cost_nothing", 102),
    "protection_never_returns": (fallback, "_hands_off", _hands_off_for_good, "protection_returns", 3),
    "starts_over_instead_of_stopping": (
        restart_plan,
        "stop_instead_of_fallback",
        lambda *_, **__: None,
        "never_step_0",
        0,
    ),
    "saved_size_is_not_awaited": (saved_size, "restore", lambda *_: None, "never_step_0", 6),
}
"""What is patched, the invariant that must find it, and the seed that found the bug when this was written."""


@pytest.mark.parametrize("name", sorted(PLANTED))
def test_planted_bug_is_found(name):
    *patch, invariant, first = PLANTED[name]
    for seed in range(first, first + PATIENCE):
        try:
            with mock.patch.object(*patch):
                run_survivable(seed)
        except Violation as violation:
            assert str(violation).startswith(invariant)
            run_survivable(seed)  # the bug is what breaks it
            return
    pytest.fail(f"{name} was not found in {PATIENCE} seeds")
