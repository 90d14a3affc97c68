"""When a store may work for others although it does not answer here.

A listener with a full queue answers no further connection, like a host that is out of reach. One that nobody serves
stands for a frozen process: the kernel answers for it.
"""

import contextlib
import socket
from collections.abc import Iterator

import pytest

from lmres.drill.cluster import free_port
from lmres.store.etcd.members import ClusterMember
from lmres.store.tcp.client import TcpStore
from tests.contract.store.etcd_members import client_of

TIMEOUT_MS = 300


@pytest.fixture(scope="module")
def ports() -> Iterator[dict[str, int]]:
    """Return a port for each kind of host."""
    with contextlib.ExitStack() as opened:
        frozen, silent = (opened.enter_context(socket.socket()) for _ in range(2))
        for listener, backlog in ((frozen, 100), (silent, 0)):
            listener.bind(("127.0.0.1", 0))
            listener.listen(backlog)
        place = silent.getsockname()
        opened.enter_context(socket.create_connection(place))  # fills the queue
        with pytest.raises(TimeoutError):
            socket.create_connection(place, TIMEOUT_MS / 1000)
        yield {"frozen": frozen.getsockname()[1], "silent": place[1], "refused": free_port()}


@pytest.mark.parametrize(("host", "is_cut_off"), [("frozen", False), ("refused", False), ("silent", True)])
def test_the_store_process(ports: dict[str, int], host: str, is_cut_off: bool) -> None:
    store = TcpStore(("127.0.0.1", ports[host]), client_id="a")
    assert store.is_cut_off(timeout_ms=TIMEOUT_MS) == is_cut_off


@pytest.mark.parametrize(
    ("hosts", "is_cut_off"),
    [
        (("frozen", "silent", "silent"), True),
        (("refused", "frozen", "silent"), False),
        (("frozen", "frozen", "silent", "silent"), False),  # none of the halves has a majority
    ],
)
def test_members_of_etcd(ports: dict[str, int], hosts: tuple[str, ...], is_cut_off: bool) -> None:
    store = client_of(*(ports[host] for host in hosts))
    assert store.is_cut_off(timeout_ms=TIMEOUT_MS) == is_cut_off


def test_a_member_of_etcd_that_starts_late_counts(ports: dict[str, int]) -> None:
    store = client_of(ports["frozen"])
    started = [
        ClusterMember(id=n, name=f"lmres-{n}", client_urls=(f"http://127.0.0.1:{n}",))
        for n in (ports["frozen"], ports["silent"])
    ]
    store.update_members((*started, ClusterMember(id=1, name="lmres-1")))
    assert store.is_cut_off(timeout_ms=TIMEOUT_MS)


def test_a_member_that_replaces_a_lost_one_counts_before_it_starts(ports: dict[str, int]) -> None:
    """It may start on the other side of a divided network, which then has the majority."""
    store = client_of(ports["frozen"], ports["silent"], ports["refused"])
    here, there = (
        ClusterMember(id=port, name=f"lmres-{port}", client_urls=(f"http://127.0.0.1:{port}",))
        for port in (ports["frozen"], ports["silent"])
    )
    store.update_members((here, there))  # the lost one was removed
    assert not store.is_cut_off(timeout_ms=TIMEOUT_MS)
    store.update_members((here, there, ClusterMember(id=1)))
    assert store.is_cut_off(timeout_ms=TIMEOUT_MS)
