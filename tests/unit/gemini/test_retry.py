from itertools import pairwise

from lmres.system.backoff import CRASH_LOOP_RESTARTS, RESET_AFTER_MS, RESTART_DELAYS_MS, RestartBackoff


def starts_until(retry: RestartBackoff, end_ms: int, *, life_ms: int, now_ms: int = 0) -> list[int]:
    """Return the start times of a vault that always dies after ``life_ms`` and is restarted as soon as allowed."""
    found = []
    while now_ms < end_ms:
        retry.record_start(now_ms)
        found.append(now_ms)
        now_ms = max(now_ms + life_ms, retry.due_ms)
    return found


def test_the_first_dead_vault_is_replaced_at_once() -> None:
    retry = RestartBackoff()
    retry.record_start(50_000)
    assert retry.due_ms == 50_000


def test_a_vault_that_dies_repeatedly_is_restarted_less_often() -> None:
    retry = RestartBackoff()
    found = starts_until(retry, 400_000, life_ms=100)
    distances = [later - earlier for earlier, later in pairwise(found)]
    assert distances[:6] == [100, *RESTART_DELAYS_MS[1:]]
    assert set(distances[6:]) == {RESTART_DELAYS_MS[-1]}, "the restarts never end"
    assert retry.starts > CRASH_LOOP_RESTARTS


def test_a_vault_that_lived_long_is_replaced_at_once() -> None:
    retry = RestartBackoff()
    found = starts_until(retry, 5 * RESET_AFTER_MS, life_ms=RESET_AFTER_MS)
    assert found == [n * RESET_AFTER_MS for n in range(5)]
    assert retry.starts == 1
    retry.record_start(10 * RESET_AFTER_MS)
    for _ in range(CRASH_LOOP_RESTARTS):
        retry.record_start(11 * RESET_AFTER_MS)
    assert retry.is_crash_looping(11 * RESET_AFTER_MS + 1)
    assert not retry.is_crash_looping(12 * RESET_AFTER_MS)
