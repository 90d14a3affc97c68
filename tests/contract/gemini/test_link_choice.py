"""The choice among the links to a vault, with real sockets. Each loopback address stands for one network."""

import contextlib
import socket
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from lmres.gemini.protocol.link_summary import LinkSummary, describe_links
from lmres.gemini.protocol.messages import PartAddresses
from lmres.gemini.vault.copy_rate import CopyRateLimiter
from lmres.gemini.vault.link_table import LinkTable
from lmres.gemini.vault.replication import receiver
from lmres.gemini.vault.replication.transfer import PartServer, Puller, PullLimits
from lmres.system import link_choice
from lmres.system.link_choice import HostLinks, Link, fastest
from tests.contract.gemini.transfer_kit import RUN, Parts, memory, noise, serving

pytestmark = pytest.mark.default

SLOW, FAST, CLOSED = "127.0.0.2", "127.0.0.3", "127.0.0.4"
NOTHING_CHOSEN = PartAddresses()


class Networks:
    """A vault with a server of its own in each network. The server at ``SLOW`` paces its measurements."""

    def __init__(self, stack: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
        parts = Parts()
        self.part = parts.add(noise(2 * link_choice.MIN_BYTES))
        self.small_part = parts.add(noise(100))
        self.problems: list[str] = []
        self.probes: list[str] = []
        self.served: list[str] = []
        self.port = 0
        self.servers: dict[str, PartServer] = {}
        for address in (SLOW, FAST):
            listener = socket.create_server((address, self.port))
            self.servers[address] = stack.enter_context(serving(parts, listener=listener, address=SLOW))
            self.port = self.servers[address].port
        self.table = LinkTable(self.problems.append)
        serve_probe, handle_request = link_choice.serve_probe, PartServer._handle_request

        def paced_probe(sock: socket.socket) -> None:
            self.probes.append(sock.getsockname()[0])
            if sock.getsockname()[0] == FAST:
                serve_probe(sock)
            elif sock.recv(1):
                while True:
                    sock.sendall(bytes(100))
                    time.sleep(0.01)

        def recorded_request(server: PartServer, sock: socket.socket, request: Any) -> None:
            self.served.append(sock.getsockname()[0])
            handle_request(server, sock, request)

        monkeypatch.setattr(link_choice, "serve_probe", paced_probe)
        monkeypatch.setattr(PartServer, "_handle_request", recorded_request)

    def links(self, *others: str) -> HostLinks:
        return self.table.get(SLOW, PartAddresses(others=others), NOTHING_CHOSEN)

    def pull(self, links: HostLinks, *, is_small: bool = False, **options: Any) -> str:
        """Fetch a part, and return the address that has served it."""
        part = self.small_part if is_small else self.part
        with Puller(SLOW, self.port, run_id=RUN, links=links, **options) as puller:
            puller.pull(part, memory(part.length))
        return self.served[-1]


@pytest.fixture
def networks(monkeypatch: pytest.MonkeyPatch) -> Iterator[Networks]:
    with contextlib.ExitStack() as stack:
        yield Networks(stack, monkeypatch)


@pytest.mark.parametrize(
    ("rates", "chosen"),
    [({}, "main"), ({"main": 100, "a": 140}, "main"), ({"main": 100, "a": 200, "b": 900}, "b"), ({"a": 1}, "a")],
)
def test_only_a_clearly_faster_link_replaces_the_main_one(rates: dict[str, int], chosen: str) -> None:
    assert fastest("main", rates) == Link(chosen, rates.get(chosen, 0))


def test_the_fastest_link_is_measured_once_and_used(networks: Networks) -> None:
    assert [networks.pull(networks.links(CLOSED, FAST)) for _ in range(3)] == [FAST] * 3
    assert len(networks.probes) == 2 * link_choice.PROBE_STREAMS
    assert not networks.problems, "an unreachable address does not matter beside a fast link"
    summary = networks.table.summary(is_spared=False)
    assert summary is not None and summary.address == FAST and 0 < summary.store_bytes_per_s < summary.bytes_per_s


def test_nothing_waits_for_a_measurement_that_cannot_pay_off(networks: Networks) -> None:
    assert networks.pull(networks.links(FAST), is_small=True) == networks.pull(networks.links()) == SLOW
    assert not networks.probes


def test_an_address_of_this_host_is_not_tried(networks: Networks) -> None:
    assert networks.pull(networks.links("127.0.0.1")) == SLOW and not networks.problems


def test_an_address_that_leads_to_another_vault_is_not_used(networks: Networks) -> None:
    networks.servers[FAST].address = CLOSED
    assert networks.pull(networks.links(FAST)) == SLOW
    assert networks.problems == [f"{FAST} was unreachable (another vault has answered)"]


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_link_that_fails_later_is_reported_once_and_avoided(
    networks: Networks, monkeypatch: pytest.MonkeyPatch, is_silent: bool
) -> None:
    links = networks.links(FAST)
    assert networks.pull(links) == FAST
    if is_silent:
        monkeypatch.setattr(networks.servers[FAST], "_handle_request", lambda *_: None)
    else:
        networks.servers[FAST].close()
    assert [networks.pull(links, limits=PullLimits(idle_s=1)) for _ in range(2)] == [SLOW] * 2
    assert len(networks.problems) == 1 and FAST in links.problem and links.best == links.main


def test_a_spared_link_is_used_only_if_the_user_has_chosen_it(networks: Networks) -> None:
    assert networks.pull(networks.links(FAST), spares_fast_link=lambda: True) == SLOW
    chosen = networks.table.get(SLOW, PartAddresses(copy_address=FAST), PartAddresses(copy_address=CLOSED))
    assert networks.pull(chosen, spares_fast_link=lambda: True) == FAST


def test_a_reader_applies_one_measurement_to_further_vaults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_choice.networks, "source_address", lambda address: address.partition("-")[0])
    monkeypatch.setattr(link_choice.networks, "is_own", lambda address: False)
    monkeypatch.setattr(link_choice, "_measure_all", lambda *_: ({"eth-1": 1, "ib-1": 100}, {}))
    first, second = HostLinks("eth-1", ["ib-1"]), HostLinks("eth-2", ["bridge-2", "ib-2"])
    first.measure(pytest.fail)
    second.assume_like(first)
    assert second.best == Link("ib-2", 100) and not second.is_due


def test_the_time_of_copies_on_the_stores_network(networks: Networks) -> None:
    def slow_link_s(links: HostLinks, limit: float | None = None) -> float:
        networks.pull(links)
        services: Any = SimpleNamespace(memory=None, rate_limiter=CopyRateLimiter(limit))
        copies = receiver.CopyReceiver(services, lambda _: None, lambda: None)
        copies._peer_ranks = {(2, rank): receiver._PeerRank(rank, pulled_bytes=500, links=links) for rank in range(2)}
        return copies.slow_link_s()

    links = networks.links(FAST)
    assert slow_link_s(links) == pytest.approx(1000 / links.main.bytes_per_s)
    assert slow_link_s(links, limit=1) == 1000
    assert slow_link_s(networks.links(CLOSED)) == 0
    chosen = networks.table.get(SLOW, PartAddresses(copy_address=FAST), PartAddresses(copy_address=CLOSED))
    assert slow_link_s(chosen) == 0


def test_the_slowest_link_of_a_run_is_described() -> None:
    fast = LinkSummary(interface="ib0", address="10.1.0.2", bytes_per_s=10**10, store_bytes_per_s=10**8)
    slow = LinkSummary(interface="eth0", address="10.0.0.1", bytes_per_s=10**8, problem="10.1.0.1 timed out")
    assert describe_links({"a": fast}, 112 * 10**9) == [
        "a: state travels over ib0 (from 10.1.0.2) at 80 Gb/s, instead of the store's network at 0.8 Gb/s;"
        " a lost host's state would need 11 s"
    ]
    link, problems = describe_links({"a": fast, "b": slow}, 112 * 10**9)
    assert link.startswith("b (the slowest of 2 nodes)") and link.endswith("1120 s")
    assert problems.endswith("b: 10.1.0.1 timed out")
