"""After a hang, steps that a host has only queued on its GPU do not count as lost."""

import pytest

from lmres.rendezvous.protocol.levels import steps_before_failure
from tests.golden.story import watched


@pytest.mark.parametrize(("has_gpus", "made"), [(True, 10), (False, 28)])
def test_a_step_is_made_when_all_hosts_with_gpus_have_passed_it(has_gpus: bool, made: int) -> None:
    story = watched(standbys="d")
    story.looks("a", alarm=True, phase="user", step=10, gpu=("waits", 10) if has_gpus else None)
    plan = story.looks("b", entered=30, step=28, gpu=("works", 9) if has_gpus else None).commits(step=28)
    assert plan.cause is not None and plan.cause.step == plan.steps_made == 28, "decisions still use the hosts' steps"
    assert steps_before_failure([plan]) == made
