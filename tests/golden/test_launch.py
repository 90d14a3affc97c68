"""Transcripts of the decisions that ``lmres run`` asks for: an elastic group, and restarts only from a saved state."""

from dataclasses import replace

from lmres.rendezvous.protocol.planner.fallback import RESHARD_REFUSED
from lmres.rendezvous.protocol.records import ElasticRange, RunConfig
from tests.golden.story import Story, started


def configured(story, **settings):
    story.put(story.keys.key(RunConfig), replace(story.view.config, **settings))
    story.lines.append(f"configured: {settings}")
    return story


def elastic(least, most, standbys=0):
    story = Story(min_nodes=most - standbys, max_nodes=most, on_no_standby="shrink")
    return configured(story, elastic=ElasticRange(min_nodes=least, standbys=standbys))


def test_elastic_run_starts_when_all_eight_have_joined(golden):
    story = golden(elastic(1, 8, standbys=1))
    story.joins(*"abcdefg").waits(awaits_order=True)
    plan = story.joins("h").commits(awaits_order=True)
    assert (len(plan.active), plan.standby) == (7, ("h",))


def test_elastic_run_starts_after_the_last_call_and_keeps_its_minimum(golden):
    story = golden(elastic(2, 8))
    story.joins("a").waits()
    assert len(story.joins("b", "c").commits().active) == 3
    assert story.forms().goes("c").commits().action == "shrink"
    assert story.forms().goes("b").waits().for_standby


def test_restarts_without_state_are_counted_for_the_whole_run(golden):
    story = golden(configured(started(), restarts_without_state=1))
    assert story.exits("a", -9, step=5).commits().action == "restart"
    assert story.forms().exits("b", -9, step=9).commits().exit_code == 1


def test_added_restarts_continue_from_a_snapshot_until_it_is_lost(golden):
    story = golden(configured(started(standbys="c", checkpointing=True), restarts_without_state=0))
    story.exits("a", -9, step=8).holds("a", "0@7/1").holds("b", "1@7/1").holds("c")
    assert story.commits(step=8).recovery_step == 7
    story.forms().goes("b").holds("a", "0@9/2").holds("c")
    assert story.commits(step=9).action == "stop"


def test_no_standby_is_awaited_for_a_run_that_could_not_continue(golden):
    story = golden(configured(started(), restarts_without_state=0))
    assert story.goes("b").commits(step=9).exit_code == 1


def test_a_group_that_may_neither_reshard_nor_restart_waits_for_its_host():
    story = started(nodes="abc", checkpointing=True, on_no_standby="shrink")
    configured(story, restarts_without_state=0, elastic=ElasticRange(min_nodes=2, standbys=0))

    def with_snapshot():
        return story.holds("a", "0@7/1", "2@7/1", nodes=3).holds("b", "0@7/1", "1@7/1", nodes=3)

    story.goes("c")
    assert with_snapshot().commits(step=7).action == "shrink"
    story.forms().has_own_checkpoint("saved").raises("b", RESHARD_REFUSED, "ZeRO", on_way_back=True)
    assert with_snapshot().waits().for_standby

    story.joins("d").holds("d")
    plan = with_snapshot().commits()
    assert (len(plan.active), plan.recovery_step) == (3, 7)
