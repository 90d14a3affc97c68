"""Who acts on a termination signal first: this agent, or torch."""

import os
import signal
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from torch.distributed.elastic.multiprocessing import SignalException, api

from lmres.rendezvous import torch_agent
from lmres.rendezvous.agent.context import Extensions
from lmres.rendezvous.handler import LmresHandler
from tests.unit.rendezvous import options_kit

pytestmark = pytest.mark.default

TOLD = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1)


@pytest.fixture(autouse=True)
def handlers(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """All is as it was afterwards."""
    before = {number: signal.getsignal(number) for number in TOLD}
    for number in TOLD:  # a shell's background ignores some
        signal.signal(number, signal.SIG_DFL)
    monkeypatch.setattr(api, "_terminate_process_handler", api._terminate_process_handler)
    monkeypatch.setattr(torch_agent, "_signal_callback", None)
    monkeypatch.setattr(torch_agent, "_ignored_signals", set())
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


class Agent:
    """Ends by itself as long as it says so."""

    def __init__(self, *, ends_by_itself: bool = True) -> None:
        self.ends_by_itself = ends_by_itself
        self.heard: list[str] = []
        torch_agent.install_signal_handlers(self.ask)

    def ask(self, name: str) -> bool:
        self.heard.append(name)
        return self.ends_by_itself


def torch_starts_workers() -> None:
    """As ``PContext.start`` does it."""
    for number in TOLD[:4]:
        signal.signal(number, api._terminate_process_handler)


@pytest.mark.parametrize("workers", [False, True])
def test_torch_does_not_end_an_agent_that_ends_by_itself(workers: bool) -> None:
    agent = Agent()
    if workers:
        torch_starts_workers()
    for number in TOLD:
        signal.raise_signal(number)
    assert agent.heard == [number.name for number in TOLD]


@pytest.mark.parametrize("workers", [False, True])
def test_an_agent_that_ends_at_once_ends_as_torch_does(workers: bool) -> None:
    agent = Agent(ends_by_itself=False)
    if workers:
        torch_starts_workers()
    with pytest.raises(SignalException) as raised:
        signal.raise_signal(signal.SIGTERM)
    assert raised.value.sigval == signal.SIGTERM and agent.heard == ["SIGTERM"]


def test_the_agent_that_was_created_last_is_asked() -> None:
    first, second = Agent(), Agent()
    signal.raise_signal(signal.SIGTERM)
    assert (first.heard, second.heard) == ([], ["SIGTERM"])


def test_a_signal_that_nohup_ignores_stays_ignored() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    agent = Agent(ends_by_itself=False)
    torch_starts_workers()
    signal.raise_signal(signal.SIGHUP)
    assert agent.heard == []


def test_a_signal_ends_an_agent_that_waits_for_the_store(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        options = options_kit.options(
            {"state_dir": str(tmp_path / "state"), "timeout": "10"},
            endpoint=f"127.0.0.1:{silent.getsockname()[1]}",
            min_nodes=1,
            max_nodes=2,
        )
        handler = LmresHandler(options, None, Extensions())
        events = handler._node.events

        def send() -> None:
            with silent.accept()[0]:
                os.kill(os.getpid(), signal.SIGTERM)

        sender = threading.Thread(target=send)
        sender.start()
        with pytest.raises(SystemExit) as ended:
            handler.next_rendezvous()
        sender.join()
        events.close()  # an agent that has not started leaves this to the end of its process
        assert ended.value.code == 143


@pytest.mark.parametrize(
    ("error", "expected"),
    [(SignalException("SIGTERM", signal.SIGTERM), SignalException), (OSError("no free port"), SystemExit)],
)
def test_a_signal_while_a_group_forms_is_no_error_of_ours(error: Exception, expected: type[BaseException]) -> None:
    class Forming:
        generation = 0

        def next_group(self, restarts_left: int | None) -> None:
            raise error

    handler = LmresHandler.__new__(LmresHandler)
    handler._agent, handler._is_started, handler._node = None, True, Forming()  # type: ignore[assignment]
    with pytest.raises(expected) as raised:
        handler.next_rendezvous()
    if isinstance(raised.value, SystemExit):
        assert raised.value.code == 75
