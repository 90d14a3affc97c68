"""Whichever replicas die and join, each sample is used exactly once."""

from hypothesis import given
from hypothesis import strategies as st

from lmres.quorum.assignment import SamplePool, next_sample, remove_used_samples

SLOTS = range(4)


@given(st.integers(0, 40), st.integers(1, 5), st.lists(st.sets(st.sampled_from(SLOTS), min_size=1), max_size=30))
def test_each_sample_is_used_once(size: int, batch: int, living: list[set[int]]) -> None:
    pool, used = SamplePool(size=size, members=(0, 1)), []
    for slots in [*living, *[{0, 3}] * (size + 1)]:
        tally = {}
        for slot in slots:
            samples = [next_sample(pool, slot, count) for count in range(batch)]
            mine = [sample for sample in samples if sample is not None]
            tally[slot] = len(mine)
            used += mine
        pool = remove_used_samples(pool, tally)
    assert sorted(used) == list(range(size))
    assert len(pool) == 0
