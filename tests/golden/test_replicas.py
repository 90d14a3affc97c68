"""Decisions in ``mode: quorum``."""

from lmres.policy.schema import Quorum
from tests.golden.replica_story import ReplicaStory
from tests.golden.story import Golden


def test_replicas(golden: Golden) -> None:
    """They fail, leave and finish one by one."""
    story = golden(ReplicaStory(Quorum(), min_nodes=3, max_nodes=5))
    story.joins(*"abcs").commits()
    story.trains(0, 1, 2).epoch(0, 1, 2).waits()

    story.of(1).exits("b", -9, step=20)
    story.epoch(0, 2).commits(step=21)
    story.trains(1).epoch(0, 1, 2).goes("c")
    story.epoch(0, 1).commits(step=30)
    story.trains(2).epoch(0, 1, 2).operator("drain", "b").waits()
    story.epoch(0, 2).commits(step=40)

    story.goes("s")
    story.epoch(0).operator("drain", "a").waits()  # the last one that has the state stays
    story.epoch(finished=(0,)).of(0).succeeds("a").decides()


def test_a_replica_that_is_corrupted_twice_stays_out(golden: Golden) -> None:
    story = golden(ReplicaStory(Quorum(), min_nodes=3, max_nodes=4))
    story.joins(*"abc").commits()
    story.trains(0, 1, 2).epoch(0, 1, 2)
    story.of(1).finds("b", "silent_corruption", "b", "its parameters differ", evict=True)
    story.epoch(0, 2).commits(step=10)
    story.trains(1).epoch(0, 1, 2)
    story.of(1).finds("b", "silent_corruption", "b", "its parameters differ", evict=True)
    story.epoch(0, 2).commits(step=30)
    story.joins("s").commits(step=40)
