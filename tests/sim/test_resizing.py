"""Groups that shrink and grow again, under all invariants."""

from typing import Any
from unittest import mock

import pytest

from lmres.rendezvous.protocol.planner import fallback, growth, restarts
from tests.sim.oracle import Violation
from tests.sim.run import as_large, run_resizing
from tests.sim.world import World
from tests.support import drawn

PATIENCE = 150


@pytest.mark.parametrize("seed", drawn.seeds(30, in_default=6), ids=lambda seed: f"resizing{seed}")
def test_any_fault_while_the_group_changes_its_size(seed: int) -> None:
    with as_large(is_large=seed % 5 == 4):
        run_resizing(seed)


def sights(world: World) -> set[str]:
    found = {"declined"} if world.oracle.declined_growths else set()
    for (run_number, generation), plan in world.oracle.plans.items():
        before = world.oracle.plans.get((run_number, generation - 1), plan)
        is_refusal = fallback.is_reshard_refusal(plan.cause)
        happened = {
            "shrinks with its state": plan.action == "shrink" and plan.recovery_topology,
            "grows": plan.newcomers,
            "refused when smaller": is_refusal and plan.set_aside,
            "refused when larger": is_refusal and before.newcomers and plan.recovery_step,
            "fails when larger": not is_refusal and "the group failed after growing" in plan.reason,
        }
        found |= {what for what, is_so in happened.items() if is_so}
    return found


def test_every_resize_case_is_reached() -> None:
    missing = {"shrinks with its state", "grows", "declined", "refused when smaller"}
    missing |= {"refused when larger", "fails when larger"}
    for seed in (*SUFFICIENT, *range(PATIENCE)):
        if not (missing := missing - sights(run_resizing(seed))):
            return
    pytest.fail(f"never seen: {sorted(missing)}")


def _newest_state(rules: Any, head: Any, active: Any, why: str) -> Any:
    return rules.wait_for_inventories() or rules.resume_point(head, active)


SUFFICIENT = (1, 15, 16)
"""In these seeds every resize case occurred when this was written."""
PLANTED: dict[str, tuple[Any, str, Any, int]] = {
    "failed_growth_is_kept": (growth, "slots_to_revert", lambda *_, **__: (), 1),
    "grows_without_pause": (restarts, "paused_state", _newest_state, 1),
    "grows_despite_refusal": (growth, "blocked_reason", lambda *_: "", 1),
}
"""What is patched, and the seed that found the bug when this was written."""


@pytest.mark.parametrize("name", sorted(PLANTED))
def test_planted_bug_is_found(name: str) -> None:
    *patch, first = PLANTED[name]
    for seed in range(first, first + PATIENCE):
        try:
            with mock.patch.object(*patch):
                run_resizing(seed)
        except Violation:
            run_resizing(seed)  # the bug is what breaks it
            return
    pytest.fail(f"{name} was not found in {PATIENCE} seeds")
