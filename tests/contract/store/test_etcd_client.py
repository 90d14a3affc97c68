"""What is special to etcd: members that fail, access, and keys that nobody needs any more."""

import http.server
import signal
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from lmres.drill.cluster import wait_until
from lmres.errors import ConfigError, StoreDenied, StoreLost, StoreProtocolError, StoreRefused, StoreUnavailable
from lmres.rendezvous.agent.connect import connect
from lmres.rendezvous.options import parse_options
from lmres.rendezvous.protocol.records import RunConfig, RunKeys
from lmres.store.address import EtcdAccess
from lmres.store.api import Compare, Delete, Get, Put, Range, Txn
from lmres.store.etcd.client import EtcdStore
from lmres.store.etcd.http import MemberConnection
from lmres.store.etcd.members import MEMBER_NAME_PREFIX
from lmres.store.sealed import UNTRUSTED_VALUE
from lmres.system.auth import Secret
from lmres.system.sockets import Deadline
from tests.contract.store.etcd_members import (
    EtcdMember,
    Guarded,
    answers,
    client_of,
    enable_login,
    make_certificates,
    running_etcd,
    wait_for_members,
)
from tests.contract.store.store_servers import LONG_MS

READ = Txn(success=(Get(key="n"),))


@pytest.fixture(scope="module")
def three_members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[EtcdMember]]:
    with running_etcd(tmp_path_factory.mktemp("three"), members=3) as members:
        yield members


@pytest.fixture
def three(three_members: list[EtcdMember]) -> list[EtcdMember]:
    """A cluster. The test before this one may have killed members and started them again."""
    wait_for_members(three_members)
    return three_members


class Counter(threading.Thread):
    """Count in the store as agents write: a compare-and-set, repeated after a failure."""

    def __init__(self, store: EtcdStore) -> None:
        super().__init__(daemon=True)
        self.store = store
        self.counted = 0
        self.unknown = 0
        self.over = threading.Event()

    def run(self) -> None:
        while not self.over.is_set():
            try:
                ((entry,),) = self.store.transact(READ, timeout_ms=2_000).reads
                put = Put(key="n", value=str(int(entry.value) + 1))
                txn = Txn(compares=(Compare(key="n", mod_revision=entry.mod_revision),), success=(put,))
                try:
                    self.counted += self.store.transact(txn, timeout_ms=2_000).succeeded
                except StoreUnavailable:
                    self.unknown += 1
                    raise
            except StoreUnavailable:
                time.sleep(0.05)


def test_each_member_may_fail_and_return(three: list[EtcdMember]) -> None:
    store = client_of(*(member.port for member in three))
    store.transact(Txn(success=(Put(key="n", value="0"),)), timeout_ms=LONG_MS)
    counter = Counter(store.clone())
    counter.start()
    for member in three:
        for stop, resume in ((member.kill, member.start), _freeze(member)):
            before = counter.counted
            stop()
            wait_until("the others answer", lambda before=before: counter.counted > before + 20)  # type: ignore[misc]
            resume()
            probe = client_of(member.port)
            wait_until("the member is back", lambda probe=probe: _reads(probe))  # type: ignore[misc]
            probe.close()
    counter.over.set()
    counter.join()
    ((entry,),) = store.transact(READ, timeout_ms=LONG_MS).reads
    assert counter.counted <= int(entry.value) <= counter.counted + counter.unknown
    store.close()


def _freeze(member: EtcdMember):  # type: ignore[no-untyped-def]
    return lambda: member.signal(signal.SIGSTOP), lambda: member.signal(signal.SIGCONT)


def _sees_change(store: EtcdStore, revision: int) -> bool:
    try:
        return store.wait(("n",), after_revision=revision, timeout_ms=1_000)
    except StoreUnavailable:
        return False


def _reads(store: EtcdStore) -> bool:
    try:
        return bool(store.transact(READ, timeout_ms=1_000).reads[0])
    except StoreUnavailable:
        return False


def test_without_a_majority_the_outcome_is_unknown(three: list[EtcdMember]) -> None:
    store = client_of(*(member.port for member in three))
    store.transact(Txn(success=(Put(key="n", value="0"),)), timeout_ms=LONG_MS)
    for member in three[:2]:
        member.kill()
    try:
        with pytest.raises(StoreUnavailable) as error:
            store.transact(Txn(success=(Put(key="n", value="1"),)), timeout_ms=1_000)
        # "Refused" would mean that the records are lost.
        assert not isinstance(error.value, StoreRefused | StoreDenied)
    finally:
        for member in three[:2]:
            member.start()
    wait_until("the majority is back", lambda: _reads(store))
    store.close()


def test_a_wait_survives_the_loss_of_its_member(three: list[EtcdMember]) -> None:
    store = client_of(*(member.port for member in three))
    revision = store.transact(Txn(success=(Put(key="n", value="0"),)), timeout_ms=LONG_MS).revision
    assert not store.wait(("n",), after_revision=revision, timeout_ms=100)
    serving = next(member for member in three if member.port == store.endpoint[1])
    timer = threading.Timer(0.3, serving.kill)
    timer.start()
    with pytest.raises(StoreUnavailable):
        store.wait(("n",), after_revision=revision, timeout_ms=LONG_MS)
    timer.join()
    other = store.clone()
    wait_until("the others have a leader", lambda: _reads(other))
    other.transact(Txn(success=(Put(key="n", value="1"),)), timeout_ms=LONG_MS)
    assert store.wait(("n",), after_revision=revision, timeout_ms=LONG_MS)
    serving.start()
    store.close()
    other.close()


def test_a_worker_learns_of_new_members(tmp_path: Path) -> None:
    """Agents replace members. The workers were given those of the start."""
    with running_etcd(tmp_path, members=3, name=MEMBER_NAME_PREFIX) as (first, *_):
        store = client_of(first.port, role="observer")
        store.transact(READ, timeout_ms=LONG_MS)
        first.kill()
        wait_until("another member answers", lambda: answers(store))
        store.close()


def test_a_stranger_at_the_port_of_a_lost_member_is_passed_over(three: list[EtcdMember], tmp_path: Path) -> None:
    """A host that was lost may come back and work for another run."""
    store = client_of(*(member.port for member in three))
    store.transact(Txn(success=(Put(key="n", value="0"),)), timeout_ms=LONG_MS)
    lost = next(member for member in three if member.port == store.endpoint[1])
    second, only = store.clone(), client_of(lost.port)
    assert _reads(only)
    lost.kill()
    with http.server.ThreadingHTTPServer(("127.0.0.1", lost.port), http.server.BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with pytest.raises(StoreUnavailable):
            store.transact(READ, timeout_ms=LONG_MS)
        wait_until("the others answer", lambda: _reads(store))
        server.shutdown()
    other = EtcdMember(tmp_path, port=lost.port)
    other.start()
    wait_until("another cluster answers there", lambda: answers(client_of(other.port)))
    with pytest.raises(StoreUnavailable, match="another cluster"):
        second.transact(READ, timeout_ms=LONG_MS)
    wait_until("the others answer", lambda: _reads(second))
    with pytest.raises(StoreLost, match="another cluster"):
        only.transact(READ, timeout_ms=LONG_MS)
    other.kill()
    lost.start()
    wait_until("the member is back", lambda: _reads(only))
    for each in (store, second, only):
        each.close()


def test_a_second_cluster_with_the_same_id_and_addresses_is_told_from_the_first(tmp_path: Path) -> None:
    with running_etcd(tmp_path) as (member,):
        store, unmarked = client_of(member.port), client_of(member.port)
        store.mark_cluster(timeout_ms=LONG_MS)
        clone = store.clone()
        member.kill()
        member.start()
        wait_until("the cluster is back", lambda: all(map(answers, (store, clone, unmarked))))

        member.kill()
        member.folder = tmp_path / "empty"
        member.folder.mkdir()
        member.start()
        wait_until("etcd takes it for the same cluster", lambda: answers(unmarked))
        for each in (store, clone):
            with pytest.raises(StoreLost, match="second cluster"):
                each.transact(READ, timeout_ms=LONG_MS)
        for each in (store, clone, unmarked):
            each.close()


def test_bytes_that_others_have_written_are_read_as_a_record_that_is_none(three: list[EtcdMember]) -> None:
    member = MemberConnection("127.0.0.1", three[0].port, EtcdAccess())
    member.open(Deadline(LONG_MS), threading.Event())
    member.post("/v3/kv/put", msgspec.json.encode({"key": b"/test/bytes", "value": b"\xff{}"}), Deadline(LONG_MS))
    member.close()
    store = client_of(three[0].port, secret=Secret(b"of this run"))
    ((entry,),) = store.transact(Txn(success=(Range(prefix="/bytes"),)), timeout_ms=LONG_MS).reads
    assert entry.value == UNTRUSTED_VALUE
    store.close()


# -- access -----------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guarded]:
    """An etcd with TLS, client certificates and a user."""
    folder = tmp_path_factory.mktemp("guarded")
    access = make_certificates(folder)
    (folder / "password").write_text("secret\n")
    options = [f"--cert-file={folder}/server.crt", f"--key-file={folder}/server.key", "--client-cert-auth"]
    options += [f"--trusted-ca-file={folder}/ca.crt"]
    with running_etcd(folder, scheme="https", options=options, **access) as (member,):
        enable_login(member.port, "trainer", "secret", EtcdAccess(**access))
        yield Guarded(member, {**access, "user": "trainer", "password_file": f"{folder}/password"}, folder)


def test_access_with_certificates_and_password(guarded: Guarded) -> None:
    store = client_of(guarded.member.port, **guarded.access)
    revision = store.transact(Txn(success=(Put(key="n", value="0"),)), timeout_ms=LONG_MS).revision
    store.clone().transact(Txn(success=(Put(key="n", value="1"),)), timeout_ms=LONG_MS)
    assert store.wait(("n",), after_revision=revision, timeout_ms=LONG_MS)
    other = store.clone()
    guarded.member.kill()  # it forgets who has logged in
    guarded.member.start()
    wait_until("the client has logged in again", lambda: _reads(store))
    wait_until("the other too, for a wait", lambda: _sees_change(other, revision))
    other.close()
    store.close()


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"user": None, "password_file": None}, "below etcd_prefix: check etcd_user and etcd_password_file"),
        ({"password_file": "FOLDER/server.key"}, "check etcd_user and etcd_password_file"),
        ({"password_file": "FOLDER/none"}, "etcd_password_file=.*No such file"),
        ({"ca_cert": "FOLDER/other.crt"}, "not trusted .*check etcd_ca_cert"),
        ({"ca_cert": "FOLDER/none"}, "etcd_ca_cert=.*No such file"),
        ({"cert": "FOLDER/named.crt", "key": "FOLDER/named.key"}, "etcd_cert .*without a common name"),
        ({"cert": None, "key": None}, "check etcd_cert and etcd_key"),
        ({"cert": "FOLDER/other.crt", "key": "FOLDER/other.key"}, "check etcd_cert and etcd_key"),
        ({"key": "FOLDER/other.key"}, "etcd_key=.*other.key"),
        ({"ca_cert": None, "cert": None, "key": None}, "needs TLS: set etcd_ca_cert"),
    ],
)
def test_refused_access_names_the_option(guarded: Guarded, changes: dict[str, str | None], words: str) -> None:
    wrong = {name: value and value.replace("FOLDER", str(guarded.folder)) for name, value in changes.items()}
    store = client_of(guarded.member.port, **{**guarded.access, **wrong})
    with pytest.raises(StoreDenied, match=words):
        store.connect_probe(timeout_ms=LONG_MS)
    store.close()


def test_tls_to_a_member_without_it(three: list[EtcdMember], guarded: Guarded) -> None:
    with pytest.raises(StoreDenied, match=r"TLS.*remove etcd_ca_cert"):
        client_of(three[0].port, ca_cert=guarded.access["ca_cert"]).connect_probe(timeout_ms=LONG_MS)


def test_another_service_at_the_endpoint() -> None:
    with socket.create_server(("127.0.0.1", 0)) as greeter:
        threading.Thread(target=lambda: greeter.accept()[0].sendall(b"SSH-2.0-any\r\n"), daemon=True).start()
        with pytest.raises(StoreProtocolError, match=r"not an etcd.*SSH"):
            client_of(greeter.getsockname()[1]).connect_probe(timeout_ms=LONG_MS)
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        with pytest.raises(StoreProtocolError, match=r"etcd 3\.4"):
            client_of(server.server_port).connect_probe(timeout_ms=LONG_MS)


class Forgetful(http.server.BaseHTTPRequestHandler):
    """A member that has granted the lease and does not know it, as one that lags behind the others."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        text = b"lease already exists" if self.path.endswith("grant") else b"requested lease not found"
        body = b'{"code": 5, "message": "etcdserver: %s"}' % text
        self.send_response(404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args: object) -> None:
        """Do nothing."""


def test_what_can_not_be_fixed_at_once_is_an_outage() -> None:
    """An agent waits and tries again then. Any other error would end it."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Forgetful) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        store = client_of(server.server_port)
        with pytest.raises(StoreUnavailable, match="lease not found"):
            store.transact(READ, timeout_ms=LONG_MS)
        store.close()
        server.shutdown()


def test_a_full_etcd_is_an_outage_that_names_the_remedy(tmp_path: Path) -> None:
    with running_etcd(tmp_path, options=["--quota-backend-bytes=200000"]) as (member,):
        store = client_of(member.port)
        with pytest.raises(StoreUnavailable, match=r"no space.*--quota-backend-bytes.*alarm disarm"):
            for number in range(100):
                store.transact(Txn(success=(Put(key=f"{number}", value="x" * 10_000),)), timeout_ms=LONG_MS)
        store.close()


@pytest.mark.parametrize(("setting", "words"), [({"secret_file": "none"}, "missing"), ({}, "the other agents")])
def test_an_agent_without_the_secret_of_its_run_is_refused(three, tmp_path, setting, words):
    store = client_of(three[0].port, prefix="/lmres", secret=Secret(b"of this run"))
    put = Put(key=RunKeys(run="run").key(RunConfig), value="{}")
    store.transact(Txn(success=(put,)), timeout_ms=LONG_MS)
    store.close()
    endpoint, config = f"127.0.0.1:{three[0].port}", {"store_type": "etcd", **setting}
    options = parse_options(endpoint=endpoint, run_id="run", min_nodes=1, max_nodes=1, local_addr=None, config=config)
    with pytest.raises(ConfigError, match=f"secret_file: {words}"):
        connect(options, client_id="a", state_dir=tmp_path, heartbeat_timeout_s=5.0)


# -- the end of a run -------------------------------------------------------------------------------------------------


def test_only_the_first_put_of_a_key_names_the_lease(three: list[EtcdMember], monkeypatch: pytest.MonkeyPatch) -> None:
    agent, other = (client_of(*(member.port for member in three), prefix="/beats") for _ in range(2))
    bodies: list[bytes] = []
    send = agent._request
    monkeypatch.setattr(agent, "_request", lambda path, body, *more: send(path, bodies.append(body) or body, *more))

    def names_lease(value: str) -> bool:
        bodies.clear()
        (entries,) = agent.transact(Txn(success=(Put(key="n", value=value), Get(key="n"))), timeout_ms=LONG_MS).reads
        assert [entry.value for entry in entries] == [value]
        return any(b'"lease":' in body for body in bodies)

    assert list(map(names_lease, "abc")) == [True, False, False]
    other.transact(Txn(success=(Delete(key="n"),)), timeout_ms=LONG_MS)
    assert list(map(names_lease, "de")) == [True, False]
    revocation = msgspec.json.encode({"ID": other.address.lease_id})
    other._request("lease/revoke", revocation, dict, Deadline(LONG_MS))
    assert not _reads(other)
    assert list(map(names_lease, "fg")) == [True, False]
    agent.close()
    other.close()


def test_keys_live_as_long_as_an_agent(three: list[EtcdMember]) -> None:
    ports = [member.port for member in three]
    agent = client_of(*ports, prefix="/short", keep_s=3)
    reader = client_of(*ports, prefix="/short", role="observer")
    for value in "01":  # the second put does not name the lease
        agent.transact(Txn(success=(Put(key="n", value=value),)), timeout_ms=LONG_MS)
    end = time.monotonic() + 4  # longer than the keys live alone
    while time.monotonic() < end:
        assert agent.transact(READ, timeout_ms=LONG_MS).reads[0]
        time.sleep(0.1)
    agent.close()
    wait_until("etcd deletes the keys", lambda: not _reads(reader))
    reader.close()
