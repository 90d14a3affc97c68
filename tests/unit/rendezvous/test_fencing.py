"""The workers of a host that is cut off are stopped before its lease ends."""

import pytest

from lmres.rendezvous.agent import driver
from lmres.rendezvous.agent.driver import LeaseFence


class Clock:
    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, is_cut_off: bool) -> None:
        self.now_s = 100.0
        self.probes_ms: list[int] = []
        self.ends_s: list[float] = []
        monkeypatch.setattr(driver.time, "monotonic", lambda: self.now_s)

        def probe(timeout_ms: int) -> bool:
            self.probes_ms.append(timeout_ms)
            self.now_s += timeout_ms / 1000
            return is_cut_off

        self.lease = LeaseFence(timeout_s=5.0, is_cut_off=probe, on_fence=self.ends_s.append)

    def fail_until(self, end_s: float) -> None:
        """Send requests that are not answered."""
        while self.now_s < end_s:
            self.now_s += self.lease.cap_wait_ms(2_000) / 1000
            self.lease.check()
            self.now_s += self.lease.cap_wait_ms(300) / 1000


def test_the_workers_are_stopped_before_the_lease_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock(monkeypatch, is_cut_off=True)
    clock.lease.record_heartbeat(100.0)
    clock.now_s = 100.5
    clock.fail_until(104.0)
    assert len(clock.ends_s) == 1 and 3.9 <= clock.ends_s[0] <= 4.2
    assert clock.probes_ms == [500]


@pytest.mark.parametrize("longer_s", [0.0, 600.0])
def test_a_short_lease_comes_before_any_other(monkeypatch: pytest.MonkeyPatch, longer_s: float) -> None:
    clock = Clock(monkeypatch, is_cut_off=True)
    clock.lease.short_timeout_s = lambda: 2.0
    clock.lease.record_heartbeat(100.0, longer_s)
    clock.fail_until(101.7)
    assert len(clock.ends_s) == 1 and 1.5 <= clock.ends_s[0] <= 1.7


def test_a_cut_right_after_a_probe_is_noticed_before_the_lease_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock(monkeypatch, is_cut_off=True)
    answers = iter([False])
    clock.lease.is_cut_off = lambda _: next(answers, True)
    clock.lease.record_heartbeat(100.0)
    clock.fail_until(104.5)
    assert clock.ends_s and clock.ends_s[0] < 5.0


def test_workers_continue_while_the_hosts_of_the_store_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock(monkeypatch, is_cut_off=False)
    clock.lease.record_heartbeat(100.0)
    clock.fail_until(130.0)
    assert not clock.ends_s and len(clock.probes_ms) > 5, "the network may fail later"


def test_an_agent_without_a_lease_has_nothing_to_lose(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock(monkeypatch, is_cut_off=True)
    assert clock.lease.cap_wait_ms(2_000) == 2_000
    clock.fail_until(130.0)
    assert not clock.probes_ms
