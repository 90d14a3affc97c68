"""The part of a vault's report that says which keys it has."""

from lmres.gemini.vault.replication.coordinator_link import whole_keys
from tests.unit.gemini.reports import key


def test_without_sealed_keys_the_floor_is_minus_one() -> None:
    assert whole_keys([]) == (frozenset(), frozenset(), -1)
    assert whole_keys([(-1, {})]) == (frozenset(), frozenset(), -1)


def test_the_floor_starts_at_the_restored_step() -> None:
    assert whole_keys([(7, {})])[2] == 7


def test_a_key_is_whole_only_with_every_local_rank() -> None:
    whole, seen, floor = whole_keys([(1, {key(1): True}), (-1, {})])
    assert (whole, seen, floor) == (frozenset(), {key(1)}, 0)
    assert whole_keys([(1, {key(1): True}), (1, {key(1): True})]) == ({key(1)}, {key(1)}, 1)


def test_a_key_that_waits_for_its_copies_keeps_the_floor_below_it() -> None:
    whole, _, floor = whole_keys([(2, {key(1): True, key(2): False})])
    assert whole == {key(1)}
    assert floor == 1


def test_a_step_that_one_rank_skipped_is_below_the_floor() -> None:
    whole, seen, floor = whole_keys([(2, {key(1): True, key(2): True}), (3, {key(1): True, key(3): True})])
    assert whole == {key(1)}
    assert seen == {key(1), key(2), key(3)}
    assert floor == 2  # the first rank may still capture step 3, but the second will never have step 2


def test_a_later_capture_raises_the_floor_over_skipped_steps() -> None:
    assert whole_keys([(9, {key(9): True})])[2] == 9
