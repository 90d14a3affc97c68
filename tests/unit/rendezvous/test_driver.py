"""A control cycle is retried for a limited time while the store does not answer."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from lmres.errors import StoreLost, StoreRefused, StoreUnavailable
from lmres.rendezvous.agent import driver
from lmres.rendezvous.agent.driver import (
    LEAVE_TIMEOUT_S,
    MAX_JOIN_RETRY_S,
    REFUSED_TIMEOUT_S,
    SHORT_TIMEOUT_ATTEMPTS,
    CycleDriver,
    LeaseFence,
)
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome, LeaveRun
from lmres.rendezvous.protocol.planner.preemption import Notice
from lmres.store.api import Txn, TxnResult

LIMIT_S = 660.0
OUTCOME = CycleOutcome(status="running", waiting_for="", next_cycle_ms=300)


class Host:
    """An agent with one request per control cycle, whose store raises ``errors`` in turn. Each try takes a second."""

    def __init__(
        self,
        monkeypatch: pytest.MonkeyPatch,
        errors: list[Exception],
        first_request_ms: int | None = None,
        lease: LeaseFence | None = None,
        **inputs: Any,
    ) -> None:
        self.now_s, self.errors, self.tries, self.pauses = 100.0, errors, 0, list[float]()
        self.timeouts_ms: list[int] = []
        self.settings = SimpleNamespace(config=SimpleNamespace(is_large=True))
        self.cache = SimpleNamespace(registered=True)
        self.restorer = SimpleNamespace(remembered=None)
        monkeypatch.setattr(driver.time, "monotonic", lambda: self.now_s)
        self.driver = CycleDriver(
            agent=self,  # type: ignore[arg-type]
            store=self,  # type: ignore[arg-type]
            get_inputs=lambda: CycleInputs(now_ms=round(self.now_s * 1000), waiting=False, **inputs),
            sleep=self.pauses.append,
            endpoint="host:1",
            read_timeout_s=LIMIT_S,
            heartbeat_interval_s=0.3,
            heartbeat_timeout_s=5.0,
            first_request_ms=first_request_ms,
            fence=lease,
        )

    def run_cycle(self, _inputs: CycleInputs) -> Any:
        yield Txn()
        return OUTCOME

    def transact(self, _txn: Txn, *, timeout_ms: int) -> TxnResult:
        self.now_s += 1
        self.tries += 1
        self.timeouts_ms.append(timeout_ms)
        if self.errors:
            raise self.errors.pop(0)
        return TxnResult(succeeded=True, revision=1, reads=())


def test_the_workers_of_a_host_that_is_cut_off_are_stopped_long_before_it_gives_up(monkeypatch) -> None:
    ends_s: list[float] = []
    lease = LeaseFence(timeout_s=5.0, is_cut_off=lambda _: True, on_fence=ends_s.append)
    host = Host(monkeypatch, [StoreUnavailable("silent")] * 6, lease=lease)
    lease.record_heartbeat(host.now_s)
    host.driver.run_cycle()
    assert ends_s


def test_a_short_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, [StoreUnavailable("silent")] * 30)
    outcome, inputs = host.driver.run_cycle()
    assert (outcome, host.tries) == (OUTCOME, 31)
    assert inputs.now_ms == 130_000, "each try gets the newest facts"
    assert len(host.pauses) == 30 and max(host.pauses) <= 0.3


def test_a_store_that_may_lose_a_request_is_asked_again_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, [StoreUnavailable("silent")] * 5, first_request_ms=500)
    host.driver.run_cycle()
    assert host.timeouts_ms == [500] * SHORT_TIMEOUT_ATTEMPTS + [2_000] * 2
    host = Host(monkeypatch, [])
    host.driver.run_cycle()
    assert host.timeouts_ms == [2_000]


def test_an_agent_that_joins_a_large_run_gives_a_slow_store_more_time(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, [StoreUnavailable("slow")] * 40, first_request_ms=500)
    host.cache.registered = False
    host.driver.run_cycle()
    assert host.timeouts_ms[:5] == [2_000, 4_000, 8_000, 16_000, 16_000]
    assert 0.3 < max(host.pauses) <= MAX_JOIN_RETRY_S and len(set(host.pauses)) == 40


@pytest.mark.parametrize(
    ("error", "inputs", "lasts_s"),
    [
        (StoreUnavailable("silent"), {}, LIMIT_S),
        (StoreRefused("closed"), {}, REFUSED_TIMEOUT_S),
        (StoreUnavailable("silent"), {"leave": LeaveRun(reason="over", planned=True)}, LEAVE_TIMEOUT_S),
        (StoreUnavailable("silent"), {"notice": Notice(reason="SIGTERM", at_ms=0, within_ms=1)}, LEAVE_TIMEOUT_S),
    ],
)
def test_a_store_that_is_lost(
    monkeypatch: pytest.MonkeyPatch, error: Exception, inputs: dict[str, Any], lasts_s: float
) -> None:
    host = Host(monkeypatch, [error] * 1000, **inputs)
    with pytest.raises(StoreLost, match=r"host:1 was unreachable"):
        host.driver.run_cycle()
    assert lasts_s <= host.now_s - 100 <= lasts_s + 1


def test_a_host_that_reboots_may_refuse_connections_for_long(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, [StoreRefused("closed")] * 300)
    assert replace(host.driver, expects_new_store=lambda: True).run_cycle()[0] == OUTCOME


def test_the_time_limit_counts_from_when_the_group_was_last_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, [StoreUnavailable("silent")] * 3000)
    with pytest.raises(StoreLost):
        replace(host.driver, complete_s=lambda: min(host.now_s, 2000.0)).run_cycle()
    assert host.now_s == 2000 + LIMIT_S


def test_an_agent_exits_in_time_after_a_signal_without_a_store(monkeypatch: pytest.MonkeyPatch) -> None:
    notice = Notice(reason="SIGTERM", at_ms=100_000, within_ms=25_000)
    host = Host(monkeypatch, [StoreUnavailable("silent")] * 100, notice=notice)
    with pytest.raises(StoreLost):
        replace(host.driver, complete_s=lambda: host.now_s).run_cycle()
    assert host.now_s < 125


def test_an_outage_of_nine_minutes_is_survived_and_the_state_is_secured_early(monkeypatch: pytest.MonkeyPatch) -> None:
    silence = [StoreUnavailable("silent")] * 270
    host = Host(monkeypatch, [*silence, StoreUnavailable("the network was back for a moment"), *silence])
    tries: list[int] = []
    assert replace(host.driver, on_long_outage=lambda _: tries.append(host.tries)).run_cycle()[0] == OUTCOME
    assert tries[0] == 21


@pytest.mark.parametrize(("failures", "is_told", "is_called"), [(9, True, True), (2, True, False), (9, False, False)])
def test_a_signal_leaves_no_time_to_wait_for_the_store(monkeypatch, failures, is_told, is_called) -> None:
    notice, calls = Notice(reason="SIGTERM", at_ms=100_000, within_ms=25_000) if is_told else None, []
    host = Host(monkeypatch, [StoreUnavailable("silent")] * failures, notice=notice)
    replace(host.driver, on_preempted_outage=lambda: calls.append(1)).run_cycle()
    assert bool(calls) == is_called


def test_an_agent_that_was_suspended_in_a_request_tries_again(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, [StoreUnavailable("late")])
    answer = host.transact

    def suspended(txn: Txn, *, timeout_ms: int) -> TxnResult:
        host.now_s += 600 if not host.tries else 0
        return answer(txn, timeout_ms=timeout_ms)

    monkeypatch.setattr(host, "transact", suspended)
    assert host.driver.run_cycle()[0] == OUTCOME


def test_a_port_that_refuses_only_now_and_then(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, [StoreRefused("closed"), StoreUnavailable("silent")] * 15)
    assert host.driver.run_cycle()[0] == OUTCOME
