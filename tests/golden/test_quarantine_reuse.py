"""A node that was quarantined only for crashes takes a slot that would stay empty. Any other one stays out."""

from typing import Any

from lmres.policy.schema import Quorum
from lmres.rendezvous.protocol.plan import Plan
from tests.golden.replica_story import ReplicaStory
from tests.golden.story import Golden, Story, started

ECC_ERROR = "CUDA error: uncorrectable ECC error encountered"


def with_reserve(**settings: Any) -> Story:
    """Return a run in which the standby s has replaced the node a after two crashes."""
    story = started(standbys="s", **settings)
    story.exits("a", -9, step=7).commits()
    story.forms().exits("a", -9, step=9).commits()
    return story.forms()


def names(plan: Plan) -> list[str]:
    return [node.node_id for node in plan.active]


def test_quarantined_node_takes_an_empty_slot_and_keeps_it(golden: Golden) -> None:
    story = golden(with_reserve())
    plan = story.goes("b").commits()
    assert names(plan) == ["s", "a"] and not plan.quarantined
    story.forms().exits("a", -9, step=20).commits()
    assert names(story.forms().exits("a", -9, step=30).commits()) == ["s", "a"]
    assert story.forms(restarts_left={"a": 0}).exits("a", -9, step=40).commits().action == "stop"


def test_quarantined_node_does_not_replace_a_node_that_can_train(golden: Golden) -> None:
    story = golden(with_reserve())
    story.exits("s", -9, step=20).commits()
    assert names(story.forms().exits("s", -9, step=30).commits()) == ["s", "b"]
    story.forms().health("b", "too hot").waits()
    story.operator("drain", "b").waits()


def test_quarantined_node_comes_after_a_standby_and_before_shrinking(golden: Golden) -> None:
    story = golden(with_reserve(on_no_standby="shrink"))
    assert names(story.joins("t").goes("b").commits()) == ["s", "t"]
    assert names(story.forms().goes("s").commits()) == ["a", "t"]


def test_quarantined_node_takes_over_from_a_preempted_node(golden: Golden) -> None:
    assert names(golden(with_reserve()).told_to_end("b").commits(leaving="pause")) == ["s", "a"]


def test_quarantined_node_stays_out_while_it_is_unhealthy_or_drained(golden: Golden) -> None:
    story = golden(with_reserve())
    story.health("a", "GPU 0: does not answer").goes("b").waits()
    assert "lmres readmit a" in story.operator("drain", "a").health("a").waits().reason


def test_one_hardware_error_among_the_strikes_keeps_a_node_out(golden: Golden) -> None:
    story = golden(started(standbys="s", on_no_standby="shrink"))
    story.raises("a", "RuntimeError", ECC_ERROR, step=7).commits()
    story.forms().exits("a", -9, step=9).commits()
    plan = story.forms().goes("b").commits()
    assert names(plan) == ["s"] and "lmres readmit a" in plan.reason


def test_quarantined_node_takes_the_slot_of_a_lost_replica(golden: Golden) -> None:
    story = golden(ReplicaStory(Quorum(), min_nodes=3, max_nodes=5, node_strikes=1))
    story.joins(*"abcst").commits()
    story.trains(0, 1, 2).epoch(0, 1, 2).of(0).exits("a", -9, step=20)
    story.epoch(1, 2).commits(step=21)
    story.trains(0).epoch(0, 1, 2).of(1).raises("b", "RuntimeError", ECC_ERROR, step=30)
    story.epoch(0, 2).commits(step=31)

    story.trains(1).epoch(0, 1).goes("c")
    plan = story.commits(step=40)
    assert names(plan) == ["s", "t", "a"]
    assert [item.node_id for item in plan.quarantined] == ["b"]

    story.trains(2).epoch(0, 2).goes("t").waits(step=50)
    assert "lmres readmit b" in story.lines[-1]


def test_the_only_node_needs_no_reason_to_keep_its_slot(golden: Golden) -> None:
    story = golden(Story(min_nodes=1, max_nodes=1))
    story.joins("a").commits()
    story.forms().exits("a", -9, step=7).commits()
    assert "standby" not in story.forms().exits("a", -9, step=9).commits().reason
