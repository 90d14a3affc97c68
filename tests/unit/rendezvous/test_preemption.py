"""How signals change the time that an agent has left."""

import pytest

from lmres.rendezvous.protocol.planner.preemption import (
    DUPLICATE_SIGNAL_MS,
    EXTENDED_GRACE_MS,
    Notice,
    notice_after_signal,
    phase_of,
)

GRACE_MS = 25_000


def after(*signals: tuple[str, int]) -> Notice | None:
    """Return the notice after these signals, each with its time. None: the agent ends at once."""
    notice: Notice | None = None
    for name, at_ms in signals:
        notice = notice_after_signal(notice, name, at_ms, GRACE_MS)
    return notice


def test_the_first_signal_gives_the_grace() -> None:
    notice = after(("SIGTERM", 500))
    assert notice == Notice(reason="SIGTERM received", at_ms=500, within_ms=GRACE_MS)
    assert not notice.is_expired(500 + 22_000)
    assert notice.is_expired(500 + 22_500), "the rest is for the agent's own end"


def test_a_signal_that_a_launcher_forwards_counts_once() -> None:
    assert after(("SIGTERM", 0), ("SIGTERM", DUPLICATE_SIGNAL_MS - 1)) == after(("SIGTERM", 0))


@pytest.mark.parametrize("again", ["SIGTERM", "SIGINT"])
def test_another_signal_ends_the_agent_at_once(again: str) -> None:
    assert after(("SIGTERM", 0), (again, DUPLICATE_SIGNAL_MS)) is None


def test_a_long_grace_is_no_warning() -> None:
    told = notice_after_signal(None, "SIGTERM", 0, EXTENDED_GRACE_MS)
    assert notice_after_signal(told, "SIGTERM", DUPLICATE_SIGNAL_MS, EXTENDED_GRACE_MS) is None


def test_after_a_warning_there_is_time_until_the_final_signal() -> None:
    warned = after(("SIGUSR1", 0))
    assert warned is not None and warned.within_ms == EXTENDED_GRACE_MS
    assert after(("SIGUSR1", 0), ("SIGUSR1", 50_000)) == warned
    told = after(("SIGUSR1", 0), ("SIGTERM", 100))
    assert told == Notice(reason="SIGTERM received", at_ms=100, within_ms=GRACE_MS)
    assert after(("SIGUSR1", 0), ("SIGTERM", 100), ("SIGUSR1", 9_000)) == told
    assert after(("SIGUSR1", 0), ("SIGTERM", 100), ("SIGTERM", 9_000)) is None


@pytest.mark.parametrize("within_ms", [1_000, 25_000, EXTENDED_GRACE_MS])
def test_each_part_has_its_time_and_the_last_leaves_enough_to_write(within_ms: int) -> None:
    phases = [phase_of(waited_ms, within_ms) for waited_ms in range(0, within_ms + 1, within_ms // 100)]
    assert list(dict.fromkeys(phases)) == ["gather", "pause", "tell", "over"]
    assert phases.index("over") <= 60
