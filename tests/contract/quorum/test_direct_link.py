"""A state that travels beside its gloo group. Each loopback address stands for one network."""

import logging
import socket
from dataclasses import replace
from typing import Any

import pytest
import torch

from lmres.quorum.collectives import direct_link, progress, transport
from lmres.quorum.collectives.direct_link import DirectLinks, HealAddresses, StateServer
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.system.auth import Secret
from tests.contract.quorum.kit import on_all

SO_MAX_PACING_RATE = 47
SECRET = Secret(b"the secret")
CHOSEN = HealAddresses(main="127.0.0.2", others=("127.0.0.3",), is_chosen=True)
STATE = [torch.arange(1 << 19) + index for index in range(3)] + [torch.ones(3), torch.ones(5, dtype=torch.bfloat16)]


def heal(donor: HealAddresses = CHOSEN, receiver: HealAddresses = CHOSEN) -> None:
    """Send ``STATE`` twice, and compare what arrives."""

    def work(group: GlooGroup) -> None:
        direct = DirectLinks(receiver if group.rank else donor, SECRET)
        for _ in range(2):
            if group.rank:
                received = transport.receive(group, 0, SECRET, log_label="the state", direct=direct)
                torch.testing.assert_close(received, STATE, rtol=0, atol=0)
            else:
                transport.send(group, 1, STATE, SECRET, direct=direct)

    on_all(2, work)


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that counts the log lines with a text."""
    logger = logging.getLogger("direct_link")
    monkeypatch.setattr(direct_link, "log", logger)
    monkeypatch.setattr(progress, "log", logger)
    caplog.set_level(logging.INFO, logger.name)
    return lambda text: sum(text in line for line in caplog.messages)


def test_the_state_takes_the_chosen_network(lines: Any) -> None:
    heal()
    assert (lines("(from 127.0.0.3) at"), lines("cannot use")) == (2, 0)


@pytest.mark.parametrize("side", ["donor", "receiver"])
def test_the_group_serves_if_a_host_lacks_the_chosen_network(lines: Any, side: str) -> None:
    heal(**{side: replace(CHOSEN, others=())})
    assert lines("(from") == 0


@pytest.mark.parametrize("is_silent", [False, True])
def test_the_group_takes_over_from_a_link_that_fails(
    lines: Any, monkeypatch: pytest.MonkeyPatch, is_silent: bool
) -> None:
    kept: list[socket.socket] = []

    def send_some(server: StateServer, chunks: Any, on_progress: Any) -> None:
        with server._for_state.get(timeout=60) as sock:
            sock.settimeout(60)
            sock.sendall(next(chunks))
            sock.sendall(next(chunks)[:1000])
            if is_silent:
                kept.append(sock.dup())

    monkeypatch.setattr(StateServer, "send", send_some)
    monkeypatch.setattr(direct_link, "STALL_TIMEOUT_S", 1.0)
    heal()
    for sock in kept:
        sock.close()
    assert lines("cannot use one of this host's networks: 127.0.0.3 failed") == 1


@pytest.mark.parametrize("own", [HealAddresses(), CHOSEN], ids=["group", "direct"])
def test_a_slow_link_takes_as_long_as_it_needs_and_shows_its_progress(
    lines: Any, monkeypatch: pytest.MonkeyPatch, own: HealAddresses
) -> None:
    """The only chunk takes several times as long as the timeouts."""
    state = torch.arange(1 << 19)
    send = StateServer.send

    def throttle(sock: socket.socket) -> socket.socket:
        sock.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, state.nbytes // 5)
        return sock

    def send_slowly(server: StateServer, *args: Any) -> None:
        server._for_state.put(throttle(server._for_state.get(timeout=60)))
        send(server, *args)

    monkeypatch.setattr(StateServer, "send", send_slowly)
    monkeypatch.setattr(direct_link, "STALL_TIMEOUT_S", 1.0)
    monkeypatch.setattr(transport, "STALL_TIMEOUT_S", 1.5)
    monkeypatch.setattr(progress, "FIRST_REPORT_S", 0.5)

    def work(group: GlooGroup) -> None:
        direct = DirectLinks(own, SECRET)
        if group.rank:
            assert torch.equal(transport.receive(group, 0, SECRET, log_label="the state", direct=direct), state)
        else:
            for connection in group._connections:
                throttle(connection)
            transport.send(group, 1, state, SECRET, log_label="the state", direct=direct)

    on_all(2, work)
    assert lines("the state (4.0 MiB); all replicas wait") == lines("the state (4.0 MiB) in ") == 2
    assert lines("% of the state (4.0 MiB) at 0.0") == lines(" s remain") > 0
    assert lines("cannot use") == 0


def test_the_group_serves_if_no_port_is_free(lines: Any) -> None:
    with socket.create_server(("127.0.0.3", 0)) as taken:
        port = taken.getsockname()[1]
        heal(donor=replace(CHOSEN, ports=(port, port)))
    assert lines("no port could be opened") == 1


@pytest.mark.parametrize("wrong", ["secret", "token"])
def test_a_client_needs_the_secret_and_the_token(wrong: str) -> None:
    no_group: Any = None
    with DirectLinks(CHOSEN, SECRET).serve(no_group, 1 << 30) as server:
        assert server is not None
        offer = (*server.offer[:3], bytes(16)) if wrong == "token" else server.offer
        client = DirectLinks(CHOSEN, Secret(b"another secret") if wrong == "secret" else SECRET)
        decisions: list[bool] = []
        assert client.receive(no_group, offer, [memoryview(bytearray(1))], decisions.append) == 0
    assert decisions == [False]


def test_an_abort_ends_the_wait_for_a_link() -> None:
    def work(group: GlooGroup) -> None:
        near, far = socket.socketpair()
        group.abort()
        with near, far, pytest.raises(GroupBroken):
            direct_link._Stream(near, group, print).move(near.recv_into, memoryview(bytearray(1)))

    on_all(1, work)
