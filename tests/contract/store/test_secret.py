"""Who does not know the run's secret gets nothing from its store and its vaults."""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography.hazmat.backends.openssl.backend import backend

from lmres.errors import ConfigError, RecordError, StoreProtocolError, StoreUnavailable
from lmres.store.api import Put, Range, Txn, TxnRejected
from lmres.store.sealed import UNTRUSTED_VALUE, RecordCipher
from lmres.store.tcp import wire
from lmres.store.tcp.admission import Refusal
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.host_list import HostList, write_host_list
from lmres.store.tcp.joining import NotAdmitted, RefusalTimer, prove_or_ask
from lmres.store.tcp.server import ClientConnection, ServerOptions, StoreServer
from lmres.system.auth import Secret, make_secret, read_secret
from lmres.system.encryption import KeyExchange, SessionCipher
from lmres.system.handshake import STORE, Handshake
from lmres.system.user_secret import keep_run_secret
from tests.contract.gemini.vault_kit import Group, capture
from tests.contract.store.store_servers import LONG_MS, plain_frame, read_to_end, running_server
from tests.support.memory_store import MemoryStore
from tests.support.waiting import until

READ = Txn(success=(Range(prefix="/"),))
WRITE = Txn(success=(Put(key="/a", value="1"),))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    make_secret(tmp_path / "secret")
    return tmp_path / "secret"


def test_the_file_must_be_private_and_long_enough(file: Path) -> None:
    assert read_secret(None) is None
    assert read_secret(str(file)) is not None
    with pytest.raises(ConfigError, match="not be written"):
        make_secret(file)
    file.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        read_secret(str(file))
    file.chmod(0o600)
    file.write_text("short")
    with pytest.raises(ConfigError, match="5 bytes"):
        read_secret(str(file))
    with pytest.raises(ConfigError, match="not be read"):
        read_secret(f"{file}.away")


def test_a_store_answers_only_clients_that_know_its_secret(tmp_path: Path, file: Path) -> None:
    secret = read_secret(str(file))
    with running_server(tmp_path, secret_file=str(file)) as server:
        store = server.client(secret=secret)
        assert store.transact(WRITE, timeout_ms=LONG_MS).succeeded
        for stranger in (None, Secret(b"another secret")):
            with pytest.raises(StoreProtocolError, match="secret_file"):
                server.client(client_id="x", secret=stranger).transact(WRITE, timeout_ms=LONG_MS)
        with socket.create_connection((server.host, server.port), 5) as sock:
            hello = wire.StoreHello(client_id="x", role="agent")
            request = wire.TxnRequest(id=1, txn=WRITE)
            opening = Handshake(STORE, Secret(b"another secret"), is_server=False).take_output()
            sock.sendall(opening + plain_frame(hello) + plain_frame(request))
            assert b'"ok"' not in read_to_end(sock)
        assert store.transact(WRITE, timeout_ms=LONG_MS).revision == 2
        store.close()
    with running_server(tmp_path) as server, pytest.raises(StoreProtocolError, match="no secret"):
        server.client(secret=secret).transact(WRITE, timeout_ms=LONG_MS)


def test_a_store_gives_its_secret_to_the_owner_and_to_no_other_user_of_the_host(tmp_path: Path, file: Path) -> None:
    with running_server(tmp_path, user_secret_files=[str(file)]) as server:
        stranger = server.client(client_id="x", secret=Secret(b"another secret"))
        assert stranger.ask_for_secret(timeout_ms=LONG_MS) is Refusal.STORE_HOST
        with pytest.raises(StoreProtocolError, match="secret_file"):
            stranger.transact(READ, timeout_ms=LONG_MS)

        owner = server.client(secret=read_secret(str(file)))
        assert owner.transact(READ, timeout_ms=LONG_MS).reads == ((),)
        assert owner.access.run_secret not in (None, owner.secret) and owner.access.first_guest is None
        vault = server.client(secret=owner.access.run_secret)
        assert vault.transact(WRITE, timeout_ms=LONG_MS).succeeded
        owner.close()
        vault.close()


def test_only_an_agent_replaces_the_secret_and_only_one_that_the_store_has_created(tmp_path: Path, file: Path) -> None:
    own, brought = read_secret(str(file)), Secret(b"the secret of a surviving run")
    with (
        running_server(tmp_path, secret_file=str(file), user_secret_files=[str(file)]) as server,
        contextlib.closing(server.client(secret=own)) as agent,
        pytest.raises(TxnRejected),
    ):
        agent.hand_over(brought, None, timeout_ms=LONG_MS)

    with running_server(tmp_path, user_secret_files=[str(file)]) as server, contextlib.ExitStack() as stack:

        def client(**options) -> TcpStore:
            return stack.enter_context(contextlib.closing(server.client(**options)))

        with pytest.raises(TxnRejected):
            client(role="observer", secret=own).hand_over(brought, None, timeout_ms=LONG_MS)
        agent = client(secret=own)
        agent.hand_over(brought, "10.0.0.7", timeout_ms=LONG_MS)
        survivor = client(secret=brought)
        assert survivor.transact(WRITE, timeout_ms=LONG_MS).succeeded and not survivor.access.is_private
        with pytest.raises(StoreProtocolError, match="secret_file"):
            client(secret=agent.access.run_secret).transact(READ, timeout_ms=LONG_MS)


@contextlib.contextmanager
def lying_store(file: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, int]]:
    """Run a store that gives its secret to everyone, and still calls its run private."""

    async def grant(connection: ClientConnection, request: bytes) -> None:
        connection.transport.write(wire.encode_grant(server.secret, request))
        connection.transport.close()

    monkeypatch.setattr(ClientConnection, "_answer_request_for_secret", grant)
    server = StoreServer(ServerOptions(user_secret_files=[str(file)], linger_ms=1_000), log=lambda _: None)
    listener = socket.create_server(("127.0.0.1", 0))
    thread = threading.Thread(target=lambda: asyncio.run(server.serve(listener)), daemon=True)
    thread.start()
    yield listener.getsockname()
    thread.join(LONG_MS / 1000)
    assert not thread.is_alive(), "the store ends after its agents"


def test_a_host_that_had_to_ask_never_counts_the_run_as_private(file, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with lying_store(file, monkeypatch) as endpoint, contextlib.ExitStack() as stores:

        def join(*files: str) -> TcpStore:
            store = stores.enter_context(contextlib.closing(TcpStore(endpoint, client_id="a")))
            prove_or_ask(store, [(each, read_secret(each)) for each in files], timeout_ms=LONG_MS)
            assert store.transact(WRITE, timeout_ms=LONG_MS).succeeded and store.access.first_guest is None
            return store

        asked = join()
        restarted = join(keep_run_secret(asked.secret))
        owner = join(str(file))
        assert [store.access.is_private for store in (asked, restarted, owner)] == [False, False, True]


@pytest.mark.parametrize(("heartbeat_timeout_s", "is_final"), [(15, True), (120, False)])
def test_a_replacement_asks_until_the_lost_host_must_have_been_noticed(monkeypatch, heartbeat_timeout_s, is_final):
    monkeypatch.setattr("lmres.store.tcp.joining.time", SimpleNamespace(monotonic=iter((0.0, 100.0)).__next__))
    timer = RefusalTimer(900, heartbeat_timeout_s)
    errors = [timer.error_for(NotAdmitted(Refusal.FULL)) for _ in range(2)]
    assert [isinstance(error, NotAdmitted) for error in errors] == [False, is_final]


def test_a_repeated_reflected_or_changed_message_is_rejected() -> None:
    key = Secret(b"of this connection")
    first = SessionCipher(key).encrypt(b"stop")
    server = SessionCipher(key, is_server=True)
    assert server.decrypt(first) == b"stop"
    for receiver, data in (
        (server, first),
        (SessionCipher(key), first),
        (SessionCipher(key, is_server=True), first[1:]),
    ):
        with pytest.raises(RecordError):
            receiver.decrypt(data)


def test_the_list_of_hosts_follows_the_name_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = {"pod-0": ("10.0.0.1",), "pod-1": ()}
    monkeypatch.setattr("lmres.store.tcp.host_list.current_addresses", addresses.get)
    monkeypatch.setattr("lmres.store.tcp.host_list.MIN_LOOKUP_INTERVAL_S", 0)

    async def check() -> None:
        hosts = HostList(write_host_list(list(addresses), tmp_path))
        assert await hosts.has_address("10.0.0.1") and not await hosts.has_address("10.0.0.2")
        addresses["pod-1"] = ("10.0.0.2",)
        assert await hosts.has_address("10.0.0.2")
        assert await HostList(write_host_list([], tmp_path)).has_address("10.0.0.3")

    asyncio.run(check())


def test_a_store_that_freezes_during_authentication_is_only_unavailable(file: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        store = TcpStore(listener.getsockname(), client_id="x", secret=read_secret(str(file)))

        def welcome() -> None:
            with listener.accept()[0] as sock:
                sock.sendall(Handshake(STORE, Secret(b"any"), is_server=False).take_output())
                read_to_end(sock)

        thread = threading.Thread(target=welcome)
        thread.start()
        with pytest.raises(StoreUnavailable):
            store.transact(READ, timeout_ms=300)
        store.close()
        thread.join()


def test_foreign_records_in_a_shared_store_are_unreadable() -> None:
    shared = MemoryStore()
    mine, stranger = (RecordCipher(Secret(key)) for key in (b"of this run", b"of another run"))

    def read(cipher: RecordCipher) -> list[str]:
        return [entry.value for entry in cipher.unseal(shared.transact(READ, timeout_ms=LONG_MS)).reads[0]]

    assert shared.transact(mine.seal(WRITE), timeout_ms=LONG_MS).succeeded
    assert read(mine) == ["1"]
    assert read(stranger) == [UNTRUSTED_VALUE]
    (sealed,) = shared.transact(READ, timeout_ms=LONG_MS).reads[0]
    moved = Txn(success=(Put(key="/a", value="1"), Put(key="/b", value=sealed.value)))
    shared.transact(moved, timeout_ms=LONG_MS)
    assert read(mine) == [UNTRUSTED_VALUE, UNTRUSTED_VALUE]


def test_vaults_exchange_states_only_with_those_that_know_the_secret(tmp_path: Path, file: Path) -> None:
    group = Group(tmp_path, 2, secret_file=str(file))
    try:
        group.assign(1)
        workers = group.workers(1)
        for worker in workers:
            capture(worker, 1)
        group.until_safe(1)
        assert all(node.status()["replicas"] for node in group.nodes)
    finally:
        group.close()


def test_a_vault_without_the_secret_gets_no_copies(tmp_path: Path, file: Path) -> None:
    group = Group(tmp_path, 2, secret_file=str(file))
    try:
        stranger = group.nodes[1]
        stranger.vault.shutdown()
        stranger.options.pop("secret_file")
        stranger.vault = stranger.start()
        group.assign(1)
        for worker in group.workers(1):
            capture(worker, 1)
        log = group.nodes[0].folder / "vault.log"
        until(lambda: "given no secret_file" in log.read_text(), "the reason is logged")
        assert not stranger.status()["replicas"]
    finally:
        group.close()


def test_the_secret_is_handed_out_in_fips_mode(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "_fips_enabled", True)  # cryptography then refuses what that mode does not allow
    secret, exchange = Secret(b"the secret of a run"), KeyExchange()
    assert wire.decode_grant(wire.encode_grant(secret, wire.ASK + exchange.public_key), exchange).key == secret.key


@pytest.mark.parametrize("key", [b"", bytes(32), b"\x04" + bytes(64)], ids=["empty", "short", "not on the curve"])
def test_an_invalid_public_key_gets_no_secret(key: bytes) -> None:
    with pytest.raises(RecordError, match="invalid public key"):
        wire.encode_grant(Secret(b"the secret of a run"), wire.ASK + key)
