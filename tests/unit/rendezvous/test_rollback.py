"""The decision to go back to a kept step, and what the command makes of the records."""

from dataclasses import replace

import pytest

from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.observer.restarts import rollback_result
from lmres.rendezvous.protocol.planner.fallback import STATE_DAMAGED
from lmres.rendezvous.protocol.records import Banned, Done, Recovered, Rollback, RollbackDeclined
from tests.golden.story import started

FILES = "0@10/1^1 1@10/1^1 0@20/1^1 1@20/1^1"


def asks(story, step, number=1):
    request = Rollback(number=number, generation=story.view.generation, step=step, reason="a spike")
    story.put(story.keys.key(Rollback), request)
    return request


def held(story, key="25/1", files=FILES, **more):
    return story.holds("a", f"0@{key}^1", files=files, **more).holds("b", f"1@{key}^1", files=files, **more)


def rolled_back(story, step=10):
    request = asks(story, step)
    return request, held(story).commits(step=26)


def recovers(story, level="exact"):
    for node in "ab":
        record = Recovered(generation=story.view.generation, node_id=node, cause="", phases={}, level=level)
        story.put(story.keys.record_key(record), record)


@pytest.fixture
def story():
    return started(checkpointing=True, directory="/files")


def test_one_plan_restores_the_step_sets_the_newest_aside_and_costs_nothing(story):
    request = asks(story, 10)
    wait = story.waits(step=26)
    assert wait.freeze and not wait.pause
    plan = held(story).commits(step=26)
    assert (plan.rollback, plan.action, plan.recovery_step, plan.set_aside) == (True, "restart", 10, (25, 1))
    assert (plan.charged, plan.strikes, plan.streak.count) == ((), (), 0)
    assert story.forms().waits(step=11).is_steady and rollback_result(story.view, request, "run") is None
    recovers(story)
    result = rollback_result(story.view, request, "run")
    assert (result.rolled_back, result.step, result.from_step, result.set_aside_step) == (True, 10, 26, 25)


def test_no_later_plan_takes_an_abandoned_step(story):
    rolled_back(story)
    assert held(story.forms().exits("b", -9, step=12), "12/2").commits().recovery_step == 12
    asks(story.forms(), 20, 2)
    assert "discarded" in held(story, "13/3").waits().record.reason
    asks(story, 20, 3)
    plan = held(story, "21/3", f"{FILES} 0@20/3^1 1@20/3^1").commits()
    assert (plan.recovery_step, plan.recovery_origin) == (20, 3)


@pytest.mark.parametrize(
    ("step", "more", "why"),
    [
        (15, "", "has no snapshot or checkpoint"),
        (15, "0@15/1^1", "not all ranks"),
        (15, "0@15/0^7 1@15/0^7", "different training run"),
    ],
)
def test_a_step_that_is_not_kept_is_declined_with_those_that_are(story, step, more, why):
    request = asks(story, step)
    reason = held(story, files=f"{FILES} {more}").waits().record.reason
    assert why in reason and "25, 20, 10" in reason
    assert story.waits().is_steady and not rollback_result(story.view, request, "run").restarted


def test_files_that_are_not_read_yet_are_waited_for_but_never_end_the_run(story):
    asks(story, 10)
    held(story, files="", unlisted="no answer")
    assert story.waits(state_overdue=True).for_state
    assert "no answer" in story.waits(files_overdue=True).record.reason


def test_the_last_finite_state_is_taken_again_although_nan_has_followed_it(story):
    story.put(story.keys.key(Banned, 25, 1), Banned(step=25, origin=1, reason="not finite"))
    _, plan = rolled_back(story, 25)
    assert (plan.recovery_step, plan.set_aside) == (25, None)


def test_a_drain_that_waits_for_a_standby_does_not_hold_it_up(story):
    assert rolled_back(story.operator("drain", "b"))[1].rollback


def test_a_failure_comes_first(story):
    request = asks(story, 10)
    plan = held(story.exits("b", -9, step=26)).commits()
    assert (plan.rollback, plan.recovery_step) == (None, 25)
    assert not rollback_result(story.view, request, "run").restarted


def test_a_failure_after_a_step_of_as_many_ranks_on_fewer_nodes_does_not_shrink_the_group():
    def reports(story):
        held(story)
        for node in "ab":
            found = story.view.get(SnapshotInventory, node)
            earlier = [replace(c, topology="2 ranks as 1 nodes of 2") if c.step == 10 else c for c in found.copies]
            story.put(story.keys.key(SnapshotInventory, node), replace(found, copies=tuple(earlier)))
        return story

    story = started(checkpointing=True, directory="/files", on_no_standby="shrink")
    asks(story, 10)
    assert reports(story).commits(step=26).recovery_topology
    plan = reports(story.forms().exits("b", -9, on_way_back=True)).commits()
    assert (plan.action, len(plan.active), plan.recovery_step) == ("restart", 2, 10)


def test_a_withdrawn_request_and_a_program_that_has_ended_restart_nothing(story):
    asks(story, 10)
    story.put(story.keys.key(RollbackDeclined, 1), RollbackDeclined(number=1, reason="too late"))
    assert held(story).waits().is_steady
    story.put(story.keys.key(Done, 1, "a"), Done(generation=1, node_id="a", incarnation="a.1"))
    asks(story, 10, 2)
    assert story.waits().record is not None


def test_the_command_fails_if_the_step_turns_out_to_be_damaged(story):
    request, _ = rolled_back(story, 20)
    story.put(story.keys.key(Banned, 20, 1), Banned(step=20, origin=1, reason="damaged"))
    story.forms().raises("b", STATE_DAMAGED, "another digest").holds("a", files=FILES).holds("b", files=FILES)
    assert story.commits().recovery_step == 10
    recovers(story)
    result = rollback_result(story.view, request, "run")
    assert result.restarted and not result.rolled_back


def test_the_command_fails_if_the_program_prefers_a_newer_checkpoint_of_its_own(story):
    request, _ = rolled_back(story)
    recovers(story.forms(), "own_checkpoint")
    result = rollback_result(story.view, request, "run")
    assert not result.rolled_back and f"checkpoints after step {request.step} away" in result.message
