from itertools import pairwise

from lmres.system.backoff import CALM_MS, DISTANCES_MS, HOPELESS, Retry


def starts_until(retry: Retry, end_ms: int, *, life_ms: int, now_ms: int = 0) -> list[int]:
    """Return the start times of a vault that always dies after ``life_ms`` and is restarted as soon as allowed."""
    found = []
    while now_ms < end_ms:
        retry.started(now_ms)
        found.append(now_ms)
        now_ms = max(now_ms + life_ms, retry.due_ms)
    return found


def test_the_first_dead_vault_is_replaced_at_once() -> None:
    retry = Retry()
    retry.started(50_000)
    assert retry.due_ms == 50_000


def test_a_vault_that_dies_repeatedly_is_restarted_less_often() -> None:
    retry = Retry()
    found = starts_until(retry, 400_000, life_ms=100)
    distances = [later - earlier for earlier, later in pairwise(found)]
    assert distances[:6] == [100, *DISTANCES_MS[1:]]
    assert set(distances[6:]) == {DISTANCES_MS[-1]}, "the restarts never end"
    assert retry.starts > HOPELESS


def test_a_vault_that_lived_long_is_replaced_at_once() -> None:
    retry = Retry()
    found = starts_until(retry, 5 * CALM_MS, life_ms=CALM_MS)
    assert found == [n * CALM_MS for n in range(5)]
    assert retry.starts == 1
    retry.started(10 * CALM_MS)
    for _ in range(HOPELESS):
        retry.started(11 * CALM_MS)
    assert retry.is_hopeless(11 * CALM_MS + 1)
    assert not retry.is_hopeless(12 * CALM_MS)
