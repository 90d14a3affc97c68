"""Time in which an observer was itself stopped is no peer's silence."""

import pytest

from lmres.system.silence import SilenceTimer

LIMIT_MS, TURN_MS = 5_000, 250


def end_of(*spans: tuple[int, int]) -> int | None:
    """Return when the limit ends for an observer that runs only in these spans, and hears nothing."""
    silence = SilenceTimer(limit_ms=LIMIT_MS, tick_ms=TURN_MS, last_check_ms=0)
    looks = (at for begin, end in spans for at in range(begin, end + 1, TURN_MS))
    return next((at for at in looks if silence.is_expired(at)), None)


def test_an_observer_that_runs_ends_at_the_limit() -> None:
    assert end_of((0, 9_000)) == LIMIT_MS


@pytest.mark.parametrize("stop_ms", [1_000, 4_000, 5_000, 6_000, 70_000])
def test_a_peer_may_be_stopped_two_seconds_earlier_and_continue_two_seconds_later(stop_ms: int) -> None:
    assert end_of((0, 2_000), (2_000 + stop_ms, 4_000 + stop_ms)) is None


def test_a_peer_that_stays_silent_after_a_long_stop_gets_the_whole_limit_once_more() -> None:
    assert end_of((0, 4_000), (70_000, 99_000)) == 70_000 + LIMIT_MS


def test_an_observer_that_is_often_late_ends_nevertheless() -> None:
    assert end_of(*((at, at) for at in range(0, 99_000, 3_000))) == 30_000


def test_only_a_sign_of_the_peer_takes_the_end_back() -> None:
    silence = SilenceTimer(limit_ms=100, tick_ms=TURN_MS, last_check_ms=0)
    assert silence.is_expired(100) and silence.is_expired(70_000)
    silence.reset(70_000)
    assert not silence.is_expired(70_099)
