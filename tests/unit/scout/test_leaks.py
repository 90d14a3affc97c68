"""Which growth of memory counts as a leak."""

import pytest

from lmres.scout.leaks import MemoryHistory

MB = 10**6


def growth(sizes_at, steps=400):
    history = MemoryHistory()
    for step in range(steps + 1):
        history.add(step, sizes_at(step))
    return history.describe_growth()


def test_a_leak_is_named_also_just_after_its_process_was_killed():
    def sizes(step):
        return {"worker": 5000 * MB} | ({"loader": 300 * MB + step * 4500_000} if step <= 400 else {})

    assert growth(sizes, 401) == "grew from 286.1 MiB to 2.0 GiB in 400 steps"


def test_a_slow_leak_of_an_old_worker_is_named():
    assert growth(lambda step: {"worker": 1000 * MB + step * 50_000}, 20_000).endswith("1.9 GiB in 20000 steps")


@pytest.mark.parametrize(
    "sizes",
    [
        lambda step: {"worker": (300 + 100 * min(step, 20)) * MB},
        lambda step: {"worker": (300 if step < 390 else 3000) * MB},
        lambda step: {"worker": 300 * MB + step * 100_000},
        lambda step: {"worker": 300 * MB} | {("loader", n): 300 * MB for n in range(step // 50)},
    ],
    ids=["warming up", "one large allocation", "little", "more processes"],
)
def test_other_growth_is_no_leak(sizes):
    assert growth(sizes) == ""
