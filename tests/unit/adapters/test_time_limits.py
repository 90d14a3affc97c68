"""Interrupt internal code that hangs, but never the program's own code."""

import signal
import threading
import time

import pytest
import torch

from lmres.adapters.steps import limits
from lmres.adapters.steps.limits import InternalTimeLimit, TookTooLong


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TICK_S", 0.02)


@pytest.fixture(scope="module")
def limit() -> InternalTimeLimit:
    """One object serves all tests, because only the first one can use the signal. Another test may have taken it."""
    signal.signal(limits.TICK_SIGNAL, signal.SIG_DFL)
    return InternalTimeLimit(0.1)


@pytest.mark.parametrize("hang", [lambda: time.sleep(60), lambda: threading.Event().wait(60), lambda: _spin(60)])
def test_internal_code_that_hangs_is_interrupted(limit: InternalTimeLimit, hang) -> None:
    with pytest.raises(TookTooLong, match="within"), limit, limit:
        hang()


def test_the_programs_own_code_is_not_interrupted(limit: InternalTimeLimit) -> None:
    with limit:
        pass
    time.sleep(0.3)
    for _ in range(20):
        with limit:
            time.sleep(0.01)


def test_a_signal_handler_of_the_program_is_kept(limit: InternalTimeLimit) -> None:
    with InternalTimeLimit(0.05):
        time.sleep(0.2)


def test_waiting_for_another_rank_does_not_count(limit):
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True)
    other_rank = torch.distributed.TCPStore("127.0.0.1", store.port)
    threading.Timer(1.5, other_rank.set, ("vote", "yes")).start()
    with limit:
        assert store.get("vote") == b"yes"


def _spin(seconds: float) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass
