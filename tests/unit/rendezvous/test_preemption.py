"""How signals change the time that an agent has left."""

import pytest

from lmres.rendezvous.protocol.planner.preemption import SAME_SIGNAL_MS, UNHURRIED_MS, Notice, heard, phase_of

GRACE_MS = 25_000


def after(*signals: tuple[str, int]) -> Notice | None:
    """Return the notice after these signals, each with its time. None: the agent ends at once."""
    notice: Notice | None = None
    for name, at_ms in signals:
        notice = heard(notice, name, at_ms, GRACE_MS)
    return notice


def test_the_first_signal_gives_the_grace() -> None:
    notice = after(("SIGTERM", 500))
    assert notice == Notice(reason="SIGTERM received", at_ms=500, within_ms=GRACE_MS)
    assert not notice.is_over(500 + 22_000)
    assert notice.is_over(500 + 22_500), "the rest is for the agent's own end"


def test_a_signal_that_a_launcher_forwards_counts_once() -> None:
    assert after(("SIGTERM", 0), ("SIGTERM", SAME_SIGNAL_MS - 1)) == after(("SIGTERM", 0))


@pytest.mark.parametrize("again", ["SIGTERM", "SIGINT"])
def test_another_signal_ends_the_agent_at_once(again: str) -> None:
    assert after(("SIGTERM", 0), (again, SAME_SIGNAL_MS)) is None


def test_a_long_grace_is_no_warning() -> None:
    told = heard(None, "SIGTERM", 0, UNHURRIED_MS)
    assert heard(told, "SIGTERM", SAME_SIGNAL_MS, UNHURRIED_MS) is None


def test_after_a_warning_there_is_time_until_the_final_signal() -> None:
    warned = after(("SIGUSR1", 0))
    assert warned is not None and warned.within_ms == UNHURRIED_MS
    assert after(("SIGUSR1", 0), ("SIGUSR1", 50_000)) == warned
    told = after(("SIGUSR1", 0), ("SIGTERM", 100))
    assert told == Notice(reason="SIGTERM received", at_ms=100, within_ms=GRACE_MS)
    assert after(("SIGUSR1", 0), ("SIGTERM", 100), ("SIGUSR1", 9_000)) == told
    assert after(("SIGUSR1", 0), ("SIGTERM", 100), ("SIGTERM", 9_000)) is None


@pytest.mark.parametrize("within_ms", [1_000, 25_000, UNHURRIED_MS])
def test_each_part_has_its_time_and_the_last_leaves_enough_to_write(within_ms: int) -> None:
    phases = [phase_of(waited_ms, within_ms) for waited_ms in range(0, within_ms + 1, within_ms // 100)]
    assert list(dict.fromkeys(phases)) == ["gather", "pause", "tell", "over"]
    assert phases.index("over") <= 60
