"""Properties of the memory budget of a host."""

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from lmres.gemini.protocol.budget import MemoryNeeds, RankBufferSize, compute_budget

GB = 10**9
SIZES = st.sampled_from([0, GB, 15 * GB, 42 * GB]) | st.integers(0, 100 * GB)
LIMITS = st.sampled_from([84 * GB, 1000 * GB]) | st.integers(0, 4000 * GB)


@st.composite
def needs(draw: st.DrawFn) -> MemoryNeeds:
    shards = draw(st.lists(SIZES, min_size=1, max_size=8))
    contents = draw(st.lists(st.integers(0, len(shards) - 1), max_size=8))
    return MemoryNeeds(
        ranks=tuple(
            RankBufferSize(shared_bytes=shards[each], local_bytes=draw(st.integers(0, GB)), content_id=each)
            for each in contents
        ),
        copies=tuple(draw(st.lists(SIZES, max_size=3))),
        peers=draw(st.integers(0, 3)),
        expected_copies=draw(st.none() | SIZES),
        replay=draw(st.booleans()),
    )


@given(needs(), LIMITS)
def test_what_is_given_fits(needs: MemoryNeeds, limit: int) -> None:
    found = compute_budget(needs, limit)
    parts = {(rank.content_id if found.stores_once else at): rank.shared_bytes for at, rank in enumerate(needs.ranks)}
    one = sum(parts.values()) + sum(rank.local_bytes for rank in needs.ranks) + sum(needs.copies[: found.hosts])
    assert found.total_bytes == found.buffers * one
    assert found.total_bytes <= limit or not found.buffers


@given(needs())
def test_twice_the_distinct_state_and_twice_the_copies_are_enough(needs: MemoryNeeds) -> None:
    state = sum({rank.content_id: rank.shared_bytes for rank in needs.ranks}.values()) + sum(
        rank.local_bytes for rank in needs.ranks
    )
    found = compute_budget(needs, 2 * state + 2 * sum(needs.copies))
    assert found.buffers >= 2 and found.hosts == len(needs.copies)
    assert compute_budget(needs, 2 * state).buffers >= 2


@given(needs(), LIMITS, st.data())
def test_the_order_of_the_ranks_does_not_matter(needs: MemoryNeeds, limit: int, data: st.DataObject) -> None:
    assert compute_budget(
        replace(needs, ranks=tuple(data.draw(st.permutations(needs.ranks)))), limit
    ) == compute_budget(needs, limit)


@given(needs(), LIMITS, LIMITS)
def test_more_memory_never_gives_less(needs: MemoryNeeds, limit: int, more: int) -> None:
    small, large = compute_budget(needs, limit), compute_budget(needs, limit + more)
    assert small.buffers <= large.buffers and small.hosts <= large.hosts and small.stores_once >= large.stores_once


@given(needs(), LIMITS)
def test_replay_takes_nothing_from_the_ranks_or_the_copies(needs: MemoryNeeds, limit: int) -> None:
    without, found = (compute_budget(replace(needs, replay=replay), limit) for replay in (False, True))
    assert found.buffers >= without.buffers and found.hosts == without.hosts


@given(needs(), LIMITS)
def test_the_limit_that_is_named_removes_the_lack(needs: MemoryNeeds, limit: int) -> None:
    found = compute_budget(needs, limit)
    if found.lacks:
        assert (
            compute_budget(needs, found.needed_bytes - 1).lacks
            == found.lacks
            != compute_budget(needs, found.needed_bytes).lacks
        )
