"""Decisions about ``lmres update`` in ``mode: quorum``."""

from typing import Any

from lmres.policy.schema import Quorum
from lmres.rendezvous.protocol.groups import group_views, records_before_start
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.restarts import next_version_number
from lmres.rendezvous.protocol.records import CodeStaged, TrainingStarted, TrialReport, Update
from tests.golden.replica_story import ReplicaStory
from tests.golden.story import Golden

NODES = "abc"


def training(standbys: str = "", **recovery: Any) -> ReplicaStory:
    story = ReplicaStory(Quorum(), min_nodes=3, max_nodes=5, checkpointing=True, **recovery)
    story.joins(*NODES, *standbys)
    hold(story, NODES)
    story.commits()
    return story.trains(0, 1, 2).epoch(0, 1, 2)


def hold(story: ReplicaStory, nodes: str, *snapshots: str) -> None:
    for node in nodes:
        story.of(NODES.index(node)).holds(node, *snapshots)


def request_update(story: ReplicaStory) -> None:
    generation = story.view.generation
    number = next_version_number(story.view, story.newest_plan())
    story.put("", Update(number=number, generation=generation, version=number, reason="a change"))
    for member in story.view.live_members():
        names = {"node_id": member.node_id, "incarnation": member.incarnation}
        story.put("", CodeStaged(generation=generation, number=number, changes_digest="edit", **names))
    story.lines.append("operator: update; all nodes have staged the same edit")


def start_trial(story: ReplicaStory, nodes: str = NODES) -> Plan:
    request_update(story)
    assert story.waits(step=19).pause
    for node in nodes:
        story.of(NODES.index(node)).stands(node, 20)
    hold(story, nodes, "0@20/1")
    return story.commits(step=20)


def versions(story: ReplicaStory) -> set[int]:
    return {view.newest_plan().code_version.number for view in group_views(story.view)}


def test_replica_update_rolls_back_all(golden: Golden) -> None:
    """A failed resume is retried by all replicas. The bug of one replica then rolls all back, and charges no node."""
    story = golden(training())
    start_trial(story)
    story.of(2).forms().raises("c", "lmres.errors.ResumeError", "the loop was not reached")
    hold(story, NODES, "0@20/1")
    assert story.commits().trial is not None and versions(story) == {2}

    story.trains(0, 1, 2).of(1).raises("b", "KeyError", "typo", step=22).waits()
    hold(story, NODES, "0@20/1")
    plan = story.commits()
    assert versions(story) == {1}
    assert [(part.recovery_step, part.charged, part.strikes) for part in plan.parts] == [(20, (), ())] * 3


def test_replica_update_without_one_replica(golden: Golden) -> None:
    story = golden(training())
    story.goes("c")
    plan = start_trial(story.epoch(0, 1), "ab")
    epoch, started = records_before_start(story.view, plan.parts[0], has_fixed_ranks=True)
    assert (epoch.members, epoch.code_version) == ((), 2)
    assert started == TrainingStarted(has_begun=False, groups=(0, 1))

    story.trains(0, 1).joins("c").waits()  # no replica joins during the trial
    for node in "ab":
        story.put("", TrialReport(generation=2, node_id=node, incarnation=story.incarnation(node), has_passed=True))
    story.waits()
    hold(story, "c")
    assert story.commits(step=30).trial is None and versions(story) == {2}

    request_update(story)
    assert not story.waits(step=31).pause  # replica 2 is healing
    story.trains(2).epoch(1, 2).goes("a")
    assert "rank 0" in story.waits(step=32).record.reason


def test_replica_update_loses_a_host(golden: Golden) -> None:
    story = golden(training("s"))
    start_trial(story)
    story.trains(0, 1, 2).goes("b")
    hold(story, "ac", "0@20/1")
    story.waits()
    story.of(1).holds("s")
    assert [node.node_id for node in story.commits().active] == ["a", "s", "c"] and versions(story) == {1}


def test_replica_update_fails_after_its_snapshot(golden: Golden) -> None:
    story = golden(training())
    start_trial(story)
    story.trains(0, 1, 2).epoch(0, 2).of(1).exits("b", -9, step=25)
    hold(story, "a", "0@25/2")
    hold(story, "bc", "0@20/1")
    story.waits(step=26)
    assert len(story.commits(step=26).parts) == 1 and versions(story) == {2}


def test_replica_update_is_stopped_in_its_trial(golden: Golden) -> None:
    story = golden(training(directory="/states"))
    start_trial(story)
    story.trains(0, 1, 2).operator_stops()
    hold(story, NODES, "0@20/1")
    assert story.commits(step=22).action == "stop" and versions(story) == {1}


def test_replica_update_is_awaited(golden: Golden) -> None:
    story = golden(training(wait_for_update_s=60, no_progress_limit=1))
    for group, node in enumerate(NODES):
        story.of(group).raises(node, "KeyError", "typo", step=24)
    hold(story, "a", "0@10/1")
    hold(story, "bc", "0@20/1")
    story.waits(step=24)
    request_update(story)
    assert story.commits().code_version.from_step == 20

    story.trains(0, 1, 2).of(0).raises("a", "KeyError", "another typo", step=24)
    hold(story, NODES, "0@20/1")
    story.commits()
    hold(story, NODES, "0@20/1")
    story.waits()
    assert story.commits(update_wait_over=True).exit_code == 76 and versions(story) == {1}


def test_replica_0_awaits_a_fix_whose_trial_survives_a_lost_host(golden: Golden) -> None:
    story = golden(training("s", wait_for_update_s=60, no_progress_limit=1))
    story.epoch(1, 2).of(0).raises("a", "KeyError", "a bug in the logging", step=24)
    hold(story, NODES, "0@20/1")
    story.waits(step=25)
    request_update(story)
    trial = story.commits().trial

    story.trains(0, 1, 2).goes("b")
    hold(story, "ac", "0@20/1")
    story.of(1).holds("s")
    assert story.commits().trial == trial and versions(story) == {2}
