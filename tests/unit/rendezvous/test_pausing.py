"""The step at which workers pause, computed from the reports of all nodes."""

from dataclasses import replace

import pytest

from lmres.rendezvous.protocol.pausing import (
    MAX_PAUSE_TIMEOUT_MS,
    MIN_PAUSE_TIMEOUT_MS,
    NEXT_BOUNDARY,
    can_pause,
    pause_timeout_ms,
    target_step,
    unpaused_nodes,
)
from lmres.rendezvous.protocol.planner.decisions import Commit, Wait
from lmres.rendezvous.protocol.records import VaultSummary
from tests.golden.story import Story, started


def group() -> Story:
    return started(nodes="abc", standbys="d", checkpointing=True)


def test_the_target_is_the_next_boundary_until_all_have_reported() -> None:
    story = group().stands("a", reach=9).stands("b", reach=7)
    assert target_step(story.view, story.newest_plan()) == NEXT_BOUNDARY
    assert unpaused_nodes(story.view, story.newest_plan()) == ("a", "b", "c")


def test_then_the_target_is_the_highest_limit() -> None:
    story = group().stands("a", reach=9).stands("b", reach=7).stands("c", 8)
    assert target_step(story.view, story.newest_plan()) == 9
    assert unpaused_nodes(story.view, story.newest_plan()) == ("a", "b", "c"), "to stand at another step is not enough"
    story.stands("a", 9).stands("c", 9, reach=8)
    assert unpaused_nodes(story.view, story.newest_plan()) == ("b",)


def test_the_target_rises_if_a_rank_can_not_capture_earlier() -> None:
    story = group().stands("a", 9).stands("b", 9).stands("c", 9)
    assert unpaused_nodes(story.view, story.newest_plan()) == ()
    story.stands("b", reach=12)
    assert target_step(story.view, story.newest_plan()) == 12
    assert unpaused_nodes(story.view, story.newest_plan()) == ("a", "b", "c")


def test_nodes_that_left_or_finished_are_not_waited_for() -> None:
    story = group().stands("a", 9).stands("b", 9)
    story.succeeds("c")
    assert (target_step(story.view, story.newest_plan()), unpaused_nodes(story.view, story.newest_plan())) == (9, ())
    other = group().stands("a", 9).stands("b", 9).goes("c")
    assert unpaused_nodes(other.view, other.newest_plan()) == ()


def test_reports_of_an_earlier_incarnation_do_not_count() -> None:
    story = group().stands("a", 9).stands("b", 9).stands("c", 9)
    story.joins("c")
    assert unpaused_nodes(story.view, story.newest_plan()) == ()
    assert target_step(story.view, story.newest_plan()) == 9, "its workers are gone with it"


def test_no_worker_pauses_before_the_group_forms_or_if_one_can_not() -> None:
    story = Story(min_nodes=2, checkpointing=True).joins("a", "b").holds("a").holds("b")
    story.commits()
    assert not can_pause(story.view, story.newest_plan())
    story.forms()
    assert can_pause(story.view, story.newest_plan())
    story.stands("a", reach=3, problem="rank 0 is not protected")
    assert not can_pause(story.view, story.newest_plan())


@pytest.mark.parametrize(
    ("generation_ms", "steps", "allowed"),
    [
        (60_000, 600, MIN_PAUSE_TIMEOUT_MS),
        (600_000, 100, 18_000),
        (10_000_000, 10, MAX_PAUSE_TIMEOUT_MS),
        (60_000, 0, MIN_PAUSE_TIMEOUT_MS),
        (60_000, -5, MIN_PAUSE_TIMEOUT_MS),
    ],
)
def test_slow_steps_get_more_time(generation_ms: int, steps: int, allowed: int) -> None:
    assert pause_timeout_ms(generation_ms, steps) == allowed


def test_a_large_state_gets_time_for_a_buffer_and_for_its_copy() -> None:
    small = VaultSummary(memory_bytes=1, memory_limit_bytes=2, safe_step=1, copies=2, copies_wanted=2)
    unmeasured = replace(small, state_bytes=208 * 10**9)
    assert pause_timeout_ms(60_000, 600, [small]) == MIN_PAUSE_TIMEOUT_MS
    assert (
        pause_timeout_ms(60_000, 600, [small, replace(unmeasured, safe_after_s=17.0)]) == MIN_PAUSE_TIMEOUT_MS + 68_000
    )
    assert pause_timeout_ms(60_000, 600, [unmeasured]) == MIN_PAUSE_TIMEOUT_MS + 416_000


def test_workers_stay_paused_until_the_plan_is_committed() -> None:
    story = started(standbys="c", checkpointing=True).operator("drain", "b")
    assert story.waits().pause
    story.stands("a", 7).stands("b", 7)
    told = story.waits()
    assert told.pause and told.freeze
    story.holds("a", "0@7/1").holds("b", "1@7/1").holds("c")
    decision = story.decides()
    assert isinstance(decision, Commit) and decision.pause


def test_no_worker_pauses_without_a_standby_or_after_a_failure() -> None:
    story = started(checkpointing=True).operator("drain", "b")
    assert not story.waits().pause
    failed = started(standbys="c", checkpointing=True).operator("drain", "b").exits("a", -9, step=3)
    decision = failed.decides()
    assert isinstance(decision, Wait) and decision.freeze and not decision.pause
