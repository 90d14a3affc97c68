"""Transcripts of how the store's host is kept out of the worker group."""

from dataclasses import replace

from lmres.policy.schema import Quorum
from lmres.rendezvous.protocol.records import ElasticRange, RunConfig
from tests.golden.replica_story import ReplicaStory
from tests.golden.story import Golden, Story


def test_store_host_waits_for_a_substitute_and_replaces_it(golden: Golden) -> None:
    story = golden(Story(min_nodes=1, max_nodes=2))
    story.joins("a", prefers_standby=True).waits(awaits_substitute=True)
    story.joins("b").commits(awaits_substitute=True)
    story.forms().goes("b").commits()


def test_store_host_trains_after_the_wait_and_keeps_its_slot(golden: Golden) -> None:
    story = golden(Story(min_nodes=1, max_nodes=2))
    story.joins("a", prefers_standby=True).commits()
    story.forms().joins("b").waits()


def test_store_host_is_the_last_standby_to_be_used_even_in_its_rack(golden: Golden) -> None:
    story = golden(Story().joins("a", domain="rack", prefers_standby=True).joins("b", domain="rack").joins("c", "d"))
    story.commits()
    story.forms().goes("b").commits()
    story.forms().goes("c").commits()


def test_store_host_is_used_before_a_silent_standby(golden: Golden) -> None:
    story = golden(Story().joins("a", prefers_standby=True).joins("b", "c", "d"))
    story.commits()
    story.forms().goes("b").commits(silent=frozenset("d"))


def test_store_host_trains_instead_of_an_unhealthy_node(golden: Golden) -> None:
    story = golden(Story(max_nodes=3).joins("a", prefers_standby=True).joins("b", "c"))
    story.health("c", "Xid 79").commits(awaits_substitute=True)


def test_store_host_with_all_agents_starts_at_once(golden: Golden) -> None:
    golden(Story().joins("a", "b", host="one", prefers_standby=True)).commits(awaits_substitute=True)


def test_store_host_is_the_standby_of_an_elastic_run(golden: Golden) -> None:
    story = golden(Story(min_nodes=3))
    story.put(story.keys.key(RunConfig), replace(story.view.config, elastic=ElasticRange(min_nodes=1, standbys=1)))
    story.joins("a", prefers_standby=True).joins("b", "c").commits(awaits_substitute=True)


def test_store_host_is_in_no_replica(golden: Golden) -> None:
    story = golden(ReplicaStory(Quorum(), min_nodes=2, max_nodes=3))
    story.joins("a", prefers_standby=True).joins("b").waits(awaits_substitute=True)
    story.joins("c").commits(awaits_substitute=True)
    story.trains(0, 1).epoch(0, 1).goes("c")
    story.epoch(1).commits(step=30)
