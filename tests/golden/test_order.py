"""Transcripts of who gets which slot: the scheduler's order, and standbys by failure domain."""

from collections.abc import Callable

import pytest

from tests.golden.story import Story


def numbered(story: Story, **numbers: int) -> Story:
    for node, number in numbers.items():
        story.joins(node, node_rank=number)
    return story


def in_racks(min_nodes: int, **racks: str) -> Story:
    story = Story(min_nodes=min_nodes, max_nodes=10)
    for rack, nodes in racks.items():
        story.joins(*nodes, domain=rack)
    story.commits()
    return story.forms()


def order_by_host_names() -> Story:
    story = Story(min_nodes=3, max_nodes=4)
    story.joins("a", host="gpu10").joins("b", host="gpu9").joins("c", host="gpu11").waits(awaits_order=True)
    story.joins("d", host="gpu2").commits(awaits_order=True)
    return story


def order_of_arrival_on_one_host() -> Story:
    story = Story().joins("c", "a", "b", host="one", host_index=0)
    story.commits(awaits_order=True)
    return story


def order_by_node_rank_waits_only_for_the_first() -> Story:
    story = numbered(Story(), a=2, b=1)
    story.waits(awaits_order=True)
    numbered(story, c=0).commits(awaits_order=True)
    return story


def order_by_index_if_node_ranks_are_equal() -> Story:
    story = Story().joins("a", node_rank=0, host_index=1).joins("b", node_rank=0, host_index=0)
    story.commits(awaits_order=True)
    return story


def order_puts_nodes_without_a_number_last() -> Story:
    numbered(story := Story().joins("a"), b=1, c=0).commits(awaits_order=True)
    return story


def order_of_numbers_that_begin_with_one() -> Story:
    numbered(story := Story(min_nodes=3), a=3, b=1, c=2).commits()
    return story


def order_is_kept_around_a_late_node() -> Story:
    numbered(story := Story(min_nodes=3), a=0, c=2, d=3).commits()
    numbered(story.forms(), b=1).waits()
    story.exits("a", -9, step=7).commits()
    return story


def order_is_kept_around_an_unhealthy_node() -> Story:
    numbered(story := Story(min_nodes=3), a=0, b=1, c=2, d=3).health("b", "Xid 79").commits()
    return story


def order_is_kept_by_a_smaller_group() -> Story:
    numbered(story := Story(min_nodes=3, on_no_standby="shrink"), a=2, b=1, c=0).commits()
    story.forms().goes("b").commits()
    return story


def order_of_a_new_job_that_continues_from_files() -> Story:
    story = numbered(Story(checkpointing=True, directory="/ckpt"), a=1, b=0)
    story.holds("a", files="0@7/1 1@7/1").holds("b", files="0@7/1 1@7/1").commits()
    return story


def rack_standbys_serve_their_own_racks_first() -> Story:
    story = in_racks(2, one="a", two="bc", three="d")
    story.goes("a").goes("b").commits()
    return story


def rack_has_failed_and_its_standby_comes_last() -> Story:
    story = in_racks(3, one="abd", two="cfe")
    story.goes("a").waits(silent=frozenset("b"))
    story.goes("b").commits()
    return story


def rack_standby_is_silent() -> Story:
    story = in_racks(2, one="ac", two="bd")
    story.goes("a").commits(silent=frozenset("c"))
    return story


STORIES: tuple[Callable[[], Story], ...] = tuple(v for k, v in globals().items() if k.startswith(("order_", "rack_")))


@pytest.mark.parametrize("story", STORIES, ids=lambda s: s.__name__)
def test_order(story: Callable[[], Story], golden: Callable[[str, str], None]) -> None:
    golden(story.__name__, story().transcript())
