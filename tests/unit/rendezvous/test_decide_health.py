"""Unhealthy nodes are replaced if possible, and are not chosen for a slot."""

from lmres.rendezvous.protocol.planner.decisions import Wait
from tests.golden.story import Story, started
from tests.support.messages import mentions


def test_an_unhealthy_node_gets_no_strike_and_costs_no_restart() -> None:
    plan = started(standbys="c", node_strikes=1).health("b", "gpu: lost").commits()
    assert plan.strikes == () and plan.charged == () and plan.streak.count == 0
    assert "gpu: lost" in plan.quarantined[0].reason


def test_an_unhealthy_last_standby_is_not_chosen_until_it_is_healthy() -> None:
    story = started(standbys="c").health("c", "gpu: lost").goes("b")
    assert story.waits().for_standby
    story.health("c")
    assert story.commits().active_map() == {"0": "a", "1": "c"}


def test_two_unfit_nodes_and_one_standby() -> None:
    story = started(nodes="abc", standbys="d").health("a", "gpu: lost").health("b", "gpu: lost")
    plan = story.commits()
    assert plan.active_map() == {"0": "d", "1": "b", "2": "c"}
    assert mentions(plan.reason, "b keeps its place", "no standby")


def test_the_health_of_an_earlier_incarnation_does_not_count() -> None:
    story = started(standbys="c").health("c", "gpu: lost")
    story.joins("c").goes("b")
    assert story.commits().active_map() == {"0": "a", "1": "c"}


def test_a_crash_of_the_unfit_nodes_worker_replaces_it_at_once() -> None:
    story = started(standbys="c").health("b", "gpu: lost").exits("b", -9, step=3)
    plan = story.commits()
    assert plan.active_map() == {"0": "a", "1": "c"} and plan.failure_class == "process_crash"
    assert [q.node_id for q in plan.quarantined] == ["b"]


def test_a_readmitted_node_that_is_still_unfit_is_not_chosen() -> None:
    story = started(standbys="c").health("b", "gpu: lost")
    story.commits()
    story.forms().operator("readmit", "b").goes("a")
    assert isinstance(story.decides(), Wait)
    story.health("b")
    assert story.commits().active_map() == {"0": "b", "1": "c"}


def unfit_with_states(*held: str, **finds: object) -> Story:
    """The workers can not pause, so the vaults must report at once."""
    story = started(standbys="c", checkpointing=True).health("b", "gpu: lost")
    story.stands("a", problem="rank 0 is not protected")
    return story.holds("a", *held[:1]).holds("b", *held[1:]).holds("c")


def test_an_unhealthy_node_is_not_replaced_if_all_steps_would_be_lost() -> None:
    kept = unfit_with_states("0@7/1", "1@7/1")
    assert kept.commits(step=8).recovery_step == 7
    lost = unfit_with_states().waits(step=8)
    assert (
        lost.abandoned == "node_unhealthy b"
        and mentions(lost.reason, "8 steps", "repeated")
        and "training continues" in lost.reason
    )
    assert unfit_with_states().commits(step=0).action == "replace"


def test_an_abandoned_replacement_is_not_tried_again_at_once() -> None:
    again = unfit_with_states("0@7/1", "1@7/1").waits(step=8, abandoned="node_unhealthy b")
    assert not again.abandoned and not again.freeze and not again.pause and "training continues" in again.reason


def test_a_drain_is_tried_although_another_replacement_was_abandoned() -> None:
    story = unfit_with_states().operator("drain", "b")
    assert story.commits(step=8, abandoned="node_unhealthy b").failure_class == "drain"


def test_without_kept_states_an_unhealthy_node_is_not_replaced_after_the_first_step() -> None:
    story = started(standbys="c").health("b", "gpu: lost")
    waits = story.waits(step=3)
    assert mentions(waits.reason, "3 steps", "repeated") and not waits.freeze and not waits.pause
    assert started(standbys="c").health("b", "gpu: lost").commits().action == "replace"


def test_if_all_steps_would_be_lost_a_drained_node_is_replaced_but_not_a_slow_one() -> None:
    slow = started(nodes="abc", standbys="d").finds("a", "straggler", "b", "slow in compute", reaction="replace")
    assert "training continues" in slow.waits(step=3).reason
    assert started(standbys="c").operator("drain", "b").commits(step=3).failure_class == "drain"


def test_two_reasons_to_leave_one_slot_take_one_standby() -> None:
    plan = started(standbys="cd", node_strikes=1).health("b", "gpu: lost").exits("b", -9, step=3).commits()
    assert plan.active_map() == {"0": "a", "1": "c"} and plan.standby == ("d",)
    assert [q.node_id for q in plan.quarantined] == ["b"]
    assert plan.reason.count("takes the place of b") == 1


def test_a_node_can_be_dismissed_and_quarantined() -> None:
    story = started(standbys="cd").forms(restarts_left={"b": 0}).health("b", "gpu: lost").exits("b", -9, step=3)
    plan = story.commits()
    assert plan.active_map() == {"0": "a", "1": "c"} and plan.standby == ("d",)
    assert list(plan.dismissed) == ["b"] and [q.node_id for q in plan.quarantined] == ["b"]
    assert "no restarts left" in plan.reason and "gpu: lost" in plan.quarantined[0].reason


def test_a_dismissed_unhealthy_node_without_a_standby_ends_the_run() -> None:
    story = started().forms(restarts_left={"b": 0}).health("b", "gpu: lost").exits("b", -9, step=3)
    assert story.commits().action == "stop"
