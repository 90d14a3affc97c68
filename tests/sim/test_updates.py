"""Code updates among all other faults, under all invariants."""

from unittest import mock

import pytest

from lmres.rendezvous.protocol.planner import trials
from tests.sim.oracle import Violation
from tests.sim.run import as_large, run_updates
from tests.support import drawn

MAX_SEEDS = 100


@pytest.mark.parametrize("seed", drawn.seeds(15, in_default=3), ids=lambda seed: f"updates{seed}")
def test_any_fault_during_an_update(seed: int) -> None:
    with as_large(is_large=seed % 5 == 4):
        run_updates(seed)


def test_every_end_of_a_trial_is_reached() -> None:
    missing = {"accepted", "user_exception", "node_lost"}
    for seed in range(MAX_SEEDS):
        for plan in run_updates(seed).oracle.plans.values():
            if plan.rejected_code is not None:
                missing.discard(plan.failure_class)
            elif plan.trial is None and plan.code_version.request:
                missing.discard("accepted")
        if not missing:
            return
    pytest.fail(f"never seen: {sorted(missing)}")


def test_a_version_that_outlives_its_failed_trial_is_found() -> None:
    planted = mock.patch.multiple(trials, without_update=lambda plan: plan, follow_snapshot=lambda plan, _: plan)
    with planted, pytest.raises(Violation, match="one_version"):
        for seed in range(MAX_SEEDS):
            run_updates(seed)
