"""An etcd member that an agent has started."""

import contextlib
import http.client
import signal
import ssl
from pathlib import Path

import psutil
import pytest

from lmres.drill.cluster import free_port, wait_until
from lmres.errors import StoreDenied
from lmres.rendezvous.options import parse_options
from lmres.store.api import MAX_VALUE_BYTES, DeletePrefix, Get, Put, Txn
from lmres.store.etcd.certificates import client_context
from lmres.store.etcd.client import EtcdStore
from lmres.store.etcd.embedded.sidecar import member_environment
from lmres.store.etcd.embedded.supervisor import MemberSupervisor, has_local_member
from lmres.store.etcd.members import ClusterMember
from lmres.system.auth import Secret, make_secret, read_secret
from tests.contract.store.etcd_members import EtcdMember, answers, client_of, etcd_binary
from tests.contract.store.store_servers import LONG_MS


def free_ports_of_a_member() -> int:
    """Return the first of two: a member takes the next port too, which any outgoing connection may hold."""
    for _ in range(100):
        with contextlib.suppress(OSError):
            return free_port(free_port() + 1) - 1
    raise AssertionError("no two neighbouring ports were free in 100 tries")


def upkeep_of(folder: Path, *ports: int, **conf: str) -> tuple[EtcdStore, MemberSupervisor]:
    endpoint = ";".join(f"127.0.0.1:{port}" for port in ports)
    config = {"store_type": "etcd", **conf}
    options = parse_options(endpoint=endpoint, run_id="run", min_nodes=1, max_nodes=1, local_addr=None, config=config)
    secret = read_secret(options.store.secret_file)
    store = EtcdStore(options.store, client_id="a", secret=secret)
    given = {name: getattr(options, name) for name in ("max_nodes", "is_host", "read_timeout_s")}
    given["etcd_binary"] = dict(options.hosting_options).get("etcd_binary")
    return store, MemberSupervisor(store=store, state_dir=folder, idle_timeout_s=600, secret=secret, **given)


READ = Txn(success=(Get(key="/lmres/run/n"),))


def test_a_member_comes_back_with_its_records_when_all_processes_get_sigterm(tmp_path: Path) -> None:
    """The agents get the signal too, and then need the store for their last plan."""
    etcd_binary()
    store, upkeep = upkeep_of(tmp_path, free_ports_of_a_member())
    others = psutil.Process().children()  # zombies of earlier tests among them
    upkeep.poll()
    (keeper,) = set(psutil.Process().children()) - set(others)
    try:
        wait_until("the member answers", lambda: answers(store))
        store.transact(Txn(success=(Put(key="/lmres/run/n", value="1"),)), timeout_ms=LONG_MS)
        (member,) = keeper.children()
        for process in (member, keeper):
            process.send_signal(signal.SIGTERM)
        wait_until("the member has ended", lambda: not member.is_running())
        wait_until("another one answers", lambda: answers(store))
        ((entry,),) = store.transact(READ, timeout_ms=LONG_MS).reads
        assert entry.value == "1"
        # Its keeper looks only now and then, and waits with its agent for a run that it has not seen.
        wait_until(
            "the keeper has seen the run", lambda: "holds the run's records" in (tmp_path / "etcd.log").read_text()
        )
        store.transact(Txn(success=(DeletePrefix(prefix="/lmres/run/"),)), timeout_ms=LONG_MS)
        store.close()
        wait_until("it ends with the run", lambda: keeper.status() == psutil.STATUS_ZOMBIE)
        assert "the run is over" in (tmp_path / "etcd.log").read_text()
        assert not list(tmp_path.glob("etcd*/"))
    finally:
        keeper.kill()
        keeper.wait(10)


def test_only_clients_and_members_with_the_secret_get_in(tmp_path: Path) -> None:
    etcd_binary()
    make_secret(tmp_path / "secret")
    port = free_ports_of_a_member()
    friend, upkeep = upkeep_of(tmp_path, port, secret_file=str(tmp_path / "secret"))
    others = psutil.Process().children()
    upkeep.poll()
    (keeper,) = set(psutil.Process().children()) - set(others)
    try:
        wait_until("the member answers", lambda: answers(friend))
        for secret, words in ((None, "needs TLS.*secret_file"), (Secret(b"another secret!!"), "another secret")):
            stranger = client_of(port, secret=secret)
            with contextlib.closing(stranger), pytest.raises(StoreDenied, match=words):
                stranger.transact(Txn(success=(DeletePrefix(prefix=""),)), timeout_ms=LONG_MS)

        def ask_peer_port(context: ssl.SSLContext) -> int:
            with contextlib.closing(http.client.HTTPSConnection("127.0.0.1", port + 1, context=context)) as peer:
                peer.request("GET", "/members")
                return peer.getresponse().status

        assert ask_peer_port(client_context(read_secret(str(tmp_path / "secret")))) == 200
        trusting = client_context(Secret(b"a third secret!!"))
        trusting.verify_mode = ssl.CERT_NONE
        with pytest.raises(OSError):
            ask_peer_port(trusting)

        put = Txn(success=(Put(key="/lmres/run/n", value="x" * MAX_VALUE_BYTES),))
        revision = friend.transact(put, timeout_ms=LONG_MS).revision
        assert friend.wait(("/lmres/run/n",), after_revision=revision - 1, timeout_ms=LONG_MS)
        assert friend.transact(READ, timeout_ms=LONG_MS).reads[0][0].value == "x" * MAX_VALUE_BYTES
    finally:
        friend.close()
        keeper.kill()
        keeper.wait(10)


def test_a_member_is_restarted_at_once_when_the_job_gets_sigterm(tmp_path: Path) -> None:
    """By itself it would take seconds to end. So the process beside it must get the signal, too."""
    etcd_binary()
    store, upkeep = upkeep_of(tmp_path, free_ports_of_a_member())
    others = psutil.Process().children()
    upkeep.poll()
    (keeper,) = set(psutil.Process().children()) - set(others)
    try:
        wait_until("the member answers", lambda: answers(store))
        (member,) = keeper.children()
        keeper.send_signal(signal.SIGTERM)
        wait_until("the member has ended", lambda: not member.is_running())
        wait_until("another one answers", lambda: answers(store))
        assert "received signal 15" in (tmp_path / "etcd.log").read_text()
    finally:
        store.close()
        keeper.kill()
        keeper.wait(10)


def test_a_proxy_for_the_internet_is_not_used_between_members() -> None:
    user = {"http_proxy": "http://proxy:3128", "HTTPS_PROXY": "x", "ETCD_NAME": "x", "ETCD_UNSUPPORTED_ARCH": "arm64"}
    assert member_environment({**user, "PATH": "/bin"}) == {"PATH": "/bin", "ETCD_UNSUPPORTED_ARCH": "arm64"}


def test_the_members_of_another_run_are_left_alone(tmp_path: Path) -> None:
    """It uses the same port on a host that was lost, and is asked first."""
    members = [EtcdMember(tmp_path, name=f"lmres-{name}") for name in "ab"]
    store, upkeep = upkeep_of(tmp_path, *(member.port for member in members))
    try:
        for member in reversed(members):
            member.start()
            wait_until("it answers", lambda member=member: answers(client_of(member.port)))  # type: ignore[misc]
            wait_until("the run's own cluster answers", lambda: answers(store))
        upkeep.poll()
        assert store.endpoint == ("127.0.0.1", members[1].port)
        assert answers(store)
    finally:
        store.close()
        for member in members:
            member.kill()


def test_a_host_with_a_member_does_not_replace_that_of_another_host() -> None:
    members = [
        ClusterMember(id=n, peer_urls=(f"http://{host}:1",)) for n, host in enumerate(("192.0.2.1", "127.0.0.1"))
    ]
    assert has_local_member(members, lost_ids=[0])
    assert not has_local_member(members, lost_ids=[1])
    assert not has_local_member(members[:1], lost_ids=[])


def test_a_member_that_can_not_live_here_is_reported_and_tried_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """For example, because the disk is full."""
    binary = tmp_path / "etcd"
    binary.write_text('#!/bin/sh\ncase "$*" in *--version*) echo "etcd Version: 3.5.0";; *) exit 2;; esac\n')
    binary.chmod(0o700)
    _, upkeep = upkeep_of(tmp_path, free_ports_of_a_member(), etcd_binary=str(binary))

    def ends() -> int:
        upkeep.poll()
        return caplog.text.count("on this host exited")

    with caplog.at_level("WARNING", "lmres"):
        wait_until("it has ended twice", lambda: ends() == 2)
    assert "code 2" in (tmp_path / "etcd.log").read_text()
