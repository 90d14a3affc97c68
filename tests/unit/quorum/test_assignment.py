from __future__ import annotations

from lmres.quorum.assignment import SamplePool, next_sample, remove_used_samples


def test_members_take_turns() -> None:
    pool = SamplePool(size=5, members=(0, 2))
    assert [next_sample(pool, 0, i) for i in range(4)] == [0, 2, 4, None]
    assert [next_sample(pool, 2, i) for i in range(3)] == [1, 3, None]
    assert next_sample(pool, 1, 0) is None, "a new replica waits until the others know of it"


def test_what_a_dead_replica_had_is_dealt_again() -> None:
    pool = remove_used_samples(SamplePool(size=9, members=(0, 1, 2)), {0: 2, 2: 2, 3: 0})
    assert (pool.returned, pool.first, pool.members) == ((1, 4), 6, (0, 2, 3))
    assert [next_sample(pool, slot, 0) for slot in pool.members] == [1, 4, 6]
    assert remove_used_samples(pool, {0: 1}).returned == (4,)
