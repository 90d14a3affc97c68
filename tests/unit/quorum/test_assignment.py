from __future__ import annotations

from lmres.quorum.assignment import SamplePool, after_step, assigned


def test_members_take_turns() -> None:
    pool = SamplePool(size=5, members=(0, 2))
    assert [assigned(pool, 0, i) for i in range(4)] == [0, 2, 4, None]
    assert [assigned(pool, 2, i) for i in range(3)] == [1, 3, None]
    assert assigned(pool, 1, 0) is None, "a new replica waits until the others know of it"


def test_what_a_dead_replica_had_is_dealt_again() -> None:
    pool = after_step(SamplePool(size=9, members=(0, 1, 2)), {0: 2, 2: 2, 3: 0})
    assert (pool.returned, pool.first, pool.members) == ((1, 4), 6, (0, 2, 3))
    assert [assigned(pool, slot, 0) for slot in pool.members] == [1, 4, 6]
    assert after_step(pool, {0: 1}).returned == (4,)
