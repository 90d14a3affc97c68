"""Transcripts of who gets which slot: the scheduler's order, and standbys by failure domain."""

from tests.golden.story import Golden, Story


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


def test_order_by_host_names(golden: Golden) -> None:
    story = golden(Story(min_nodes=3, max_nodes=4))
    story.joins("a", host="gpu10").joins("b", host="gpu9").joins("c", host="gpu11").waits(awaits_order=True)
    story.joins("d", host="gpu2").commits(awaits_order=True)


def test_order_of_arrival_on_one_host(golden: Golden) -> None:
    golden(Story().joins("c", "a", "b", host="one", host_index=0)).commits(awaits_order=True)


def test_order_by_node_rank_waits_only_for_the_first(golden: Golden) -> None:
    story = golden(numbered(Story(), a=2, b=1))
    story.waits(awaits_order=True)
    numbered(story, c=0).commits(awaits_order=True)


def test_order_by_index_if_node_ranks_are_equal(golden: Golden) -> None:
    story = golden(Story().joins("a", node_rank=0, host_index=1).joins("b", node_rank=0, host_index=0))
    story.commits(awaits_order=True)


def test_order_puts_nodes_without_a_number_last(golden: Golden) -> None:
    numbered(golden(Story().joins("a")), b=1, c=0).commits(awaits_order=True)


def test_order_of_numbers_that_begin_with_one(golden: Golden) -> None:
    numbered(golden(Story(min_nodes=3)), a=3, b=1, c=2).commits()


def test_order_is_kept_around_a_late_node(golden: Golden) -> None:
    numbered(story := golden(Story(min_nodes=3)), a=0, c=2, d=3).commits()
    numbered(story.forms(), b=1).waits()
    story.exits("a", -9, step=7).commits()


def test_order_is_kept_around_an_unhealthy_node(golden: Golden) -> None:
    numbered(golden(Story(min_nodes=3)), a=0, b=1, c=2, d=3).health("b", "Xid 79").commits()


def test_order_is_kept_by_a_smaller_group(golden: Golden) -> None:
    numbered(story := golden(Story(min_nodes=3, on_no_standby="shrink")), a=2, b=1, c=0).commits()
    story.forms().goes("b").commits()


def test_order_of_a_new_job_that_continues_from_files(golden: Golden) -> None:
    story = golden(numbered(Story(checkpointing=True, directory="/ckpt"), a=1, b=0))
    story.holds("a", files="0@7/1 1@7/1").holds("b", files="0@7/1 1@7/1").commits()


def test_rack_standbys_serve_their_own_racks_first(golden: Golden) -> None:
    golden(in_racks(2, one="a", two="bc", three="d")).goes("a").goes("b").commits()


def test_rack_has_failed_and_its_standby_comes_last(golden: Golden) -> None:
    story = golden(in_racks(3, one="abd", two="cfe"))
    story.goes("a").waits(silent=frozenset("b"))
    story.goes("b").commits()


def test_rack_standby_is_silent(golden: Golden) -> None:
    golden(in_racks(2, one="ac", two="bd")).goes("a").commits(silent=frozenset("c"))
