"""The hosts of an embedded etcd cluster create one secret, however their starts overlap."""

import asyncio
import contextlib
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lmres.drill.cluster import free_port
from lmres.errors import StoreUnavailable
from lmres.rendezvous.agent.connect import connect
from lmres.rendezvous.options import parse_options
from lmres.store.backends.etcd import EtcdStoreType
from lmres.store.connection import ConnectRequest, wait_for_store
from lmres.store.etcd.embedded import gates as gates_module
from lmres.store.etcd.embedded.gates import Gates
from lmres.store.etcd.members import GATE_PORT_OFFSET, MemberAddress, member_addresses
from lmres.store.run_secret import SecretChoice
from lmres.store.tcp.server import StoreServer
from lmres.system.auth import make_secret

pytestmark = pytest.mark.default

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
TIMEOUT_S = 60


class Site:
    """Three hosts with a common home, whose turns to create the secret have all come. Each thread is on one host."""

    def __init__(self, request: ConnectRequest, stack: contextlib.ExitStack) -> None:
        self.request = request
        self.addresses = member_addresses(request.store.endpoints)
        self.current = threading.local()
        self._stack = stack

    def agent_on(self, index: int) -> Gates:
        self.current.host = HOSTS[index]
        gates = Gates(self.request)
        self._stack.callback(gates.close)
        return gates

    def open_gate(self, gates: Gates, index: int) -> None:
        """Serve a host's gate, as the sidecar of its member does."""
        gates.start()
        gate = gates.open_gate(self.addresses[index])
        assert gate is not None
        server = StoreServer(gate.options, log=lambda _: None)
        thread = threading.Thread(target=asyncio.run, args=(server.serve(gate.listener),), daemon=True)
        thread.start()
        self._stack.callback(thread.join, TIMEOUT_S)
        self._stack.callback(server.stop)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    make_secret(tmp_path / "secret")
    endpoint = ";".join(f"{host}:{free_port() - GATE_PORT_OFFSET}" for host in HOSTS)
    config = {"store_type": "etcd"}
    options = parse_options(endpoint=endpoint, run_id="run", min_nodes=3, max_nodes=3, local_addr=None, config=config)
    requests: list[ConnectRequest] = []
    monkeypatch.setattr(EtcdStoreType, "connect", lambda _, request: requests.append(request))
    secrets = SecretChoice(user_files=(str(tmp_path / "secret"),))
    connect(options, client_id="a", state_dir=tmp_path, heartbeat_timeout_s=5.0, secrets=secrets)

    with contextlib.ExitStack() as stack:
        made = Site(requests[0], stack)
        monkeypatch.setattr(gates_module, "is_local_host", lambda host: host == made.current.host)
        monkeypatch.setattr(gates_module, "FOUNDING_DELAY_S", 1e-9)
        yield made


def listen_together(count: int) -> Callable[[MemberAddress], socket.socket | None]:
    """Return a ``_listen`` in which the hosts first wait for each other, after each has found no gate."""
    listen = gates_module._listen
    barrier = threading.Barrier(count, timeout=TIMEOUT_S)
    arrived = set()

    def listen_after_barrier(address: MemberAddress) -> socket.socket | None:
        if address not in arrived:
            arrived.add(address)
            barrier.wait()
        return listen(address)

    return listen_after_barrier


@pytest.mark.parametrize("count", [2, 3])
def test_hosts_whose_turns_coincide_get_one_secret(site: Site, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    monkeypatch.setattr(gates_module, "_listen", listen_together(count))

    def join(index: int) -> bytes:
        gates = site.agent_on(index)
        wait_for_store(gates, site.request, TIMEOUT_S, prepare=None, hint=str)
        site.open_gate(gates, index)
        assert gates.secret is not None
        return gates.secret.key

    with ThreadPoolExecutor(count) as pool:
        assert len(set(pool.map(join, range(count)))) == 1


def test_a_gate_that_does_not_answer_yet_is_waited_for(site: Site) -> None:
    first = site.agent_on(0)
    first.connect_probe(timeout_ms=100)
    second = site.agent_on(1)
    with pytest.raises(StoreUnavailable, match=HOSTS[0]):
        second.connect_probe(timeout_ms=100)

    site.open_gate(first, 0)
    second.connect_probe(timeout_ms=TIMEOUT_S * 1000)
    assert first.secret is not None and second.secret is not None and second.secret.key == first.secret.key


def test_a_silent_program_at_the_port_of_a_gate_only_delays_the_run(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gates_module, "LEFTOVER_TIMEOUT_S", 0.05)
    gates = site.agent_on(0)
    with socket.create_server((HOSTS[1], site.addresses[1].gate_port)):
        with pytest.raises(StoreUnavailable, match=HOSTS[1]):
            gates.connect_probe(timeout_ms=100)
        gates.connect_probe(timeout_ms=100)
    site.open_gate(gates, 0)
    assert gates.secret is not None


def test_a_program_with_another_protocol_at_the_port_of_a_gate_is_passed_over(site: Site) -> None:
    class Greeter(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.sendall(b"220 this is a mail server\r\n" * 10)
            self.request.recv(4096)

    gates = site.agent_on(0)
    with socketserver.TCPServer((HOSTS[1], site.addresses[1].gate_port or 0), Greeter) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            gates.connect_probe(timeout_ms=TIMEOUT_S * 1000)
        finally:
            server.shutdown()
    site.open_gate(gates, 0)
    assert gates.secret is not None
