"""The list of the living replicas stays right when processes, requests or the store fail."""

import contextlib
import ctypes
import errno
import os
import queue
import resource
import signal
import socket
import subprocess
import sys
import threading
from dataclasses import replace
from functools import partial
from typing import Any

import psutil
import pytest

from lmres.drill.cluster import wait_until
from lmres.errors import ConfigError, ExitCode, StoreLost, StoreUnavailable
from lmres.quorum.epoch import add_member
from lmres.quorum.membership.heartbeat import Heartbeat, HeartbeatMonitor, is_alive
from lmres.quorum.membership.heartbeat_main import HEARTBEAT_BYTE, MAX_WATCHERS
from lmres.quorum.membership.membership import Membership
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.records import Epoch, EpochMember
from lmres.store.api import Put, Txn, TxnResult
from tests.support.memory_store import MemoryStore
from tests.support.messages import mentions

HOST = "127.0.0.1"
PTRACE_ATTACH = 16
PTRACE_DETACH = 17


def member(store: MemoryStore, me: EpochMember, rank: int = 0, **settings: Any) -> Membership:
    return Membership(store.clone(), "/epoch", me, rank=rank, timeout_s=30.0, **settings)


def write(store: MemoryStore, epoch: Epoch) -> None:
    store.transact(Txn(success=(Put(key="/epoch", value=encode(epoch)),)), timeout_ms=1_000)


def test_a_replica_with_fewer_processes_is_refused() -> None:
    """For example because one GPU of its host is gone. Some ranks of the others would have no partner there."""
    store, heartbeat = MemoryStore(), Heartbeat(HOST)
    whole = member(store, EpochMember(slot=0, life="whole", pulses=(heartbeat.address, heartbeat.address)), rank=1)
    whole.join()
    small = member(store, EpochMember(slot=1, life="small", pulses=(heartbeat.address,)))
    with pytest.raises(ConfigError, match=r"\b1\b.*\b2\b.*replica 0"):
        small.join()
    for each in (small, whole):
        each.leave(has_finished=False)


def test_a_replica_of_another_code_version_is_refused() -> None:
    """Its agent has not stopped it yet, while the other replicas already start the new version."""
    store, heartbeat = MemoryStore(), Heartbeat(HOST)
    write(store, Epoch(number=4, members=(), code_version=2))
    new = member(store, EpochMember(slot=0, life="new", pulses=(heartbeat.address,)), code_version=2)
    new.join()
    old = member(store, EpochMember(slot=1, life="old", pulses=(heartbeat.address,)))
    with pytest.raises(ConfigError, match=r"version 1.*version 2"):
        old.join()
    for each in (old, new):
        each.leave(has_finished=False)


def test_a_dead_replica_with_fewer_processes_is_removed() -> None:
    store, heartbeat, dead = MemoryStore(), Heartbeat(HOST), Heartbeat(HOST)
    dead.close()
    write(store, add_member(None, EpochMember(slot=1, life="dead", pulses=(dead.address,))))
    whole = member(store, EpochMember(slot=0, life="whole", pulses=(heartbeat.address, heartbeat.address)), rank=1)
    whole.join()
    wait_until("only the living replica is left", lambda: whole.wait_for_epoch(0).slots == (0,))
    whole.leave(has_finished=True)


def test_a_new_replica_at_the_address_of_the_last_one_is_watched() -> None:
    """With ``ports``, it may get the same port."""
    store, heartbeat, other = MemoryStore(), Heartbeat(HOST), Heartbeat(HOST)
    here = member(store, EpochMember(slot=0, life="here", pulses=(heartbeat.address,)))
    epoch = here.join()
    for life in ("before", "new"):
        epoch = add_member(epoch, EpochMember(slot=1, life=life, pulses=(other.address,)))
        write(store, epoch)
        here.wait_for_epoch(epoch.number - 1)
    other.close()
    wait_until("the new replica is removed", lambda: here.wait_for_epoch(0).slots == (0,))
    here.leave(has_finished=True)


def test_a_change_keeps_the_members_that_an_older_epoch_does_not_have(monkeypatch: pytest.MonkeyPatch) -> None:
    """After others have written there, several members restore what they know, and some know only an older epoch."""
    monkeypatch.setattr(Membership, "_watch_epochs", lambda self: None)
    store, heartbeat = MemoryStore(), Heartbeat(HOST)
    first, second = (member(store, EpochMember(slot=s, life=f"{s}", pulses=(heartbeat.address,))) for s in range(2))
    older = first.join()
    newest = second.join()
    write(store, replace(older, number=newest.number))
    second.renew(newest.number)
    restored = second._read_epoch()[0]
    assert restored is not None
    assert (restored.number, restored.slots) == (newest.number + 1, (0, 1))
    for each in (first, second):
        each.leave(has_finished=True)


def test_a_late_answer_of_the_store_causes_no_new_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    """This process joins while its thread still waits for an answer with the epoch before."""
    store, heartbeat = MemoryStore(), Heartbeat(HOST)
    write(store, add_member(None, EpochMember(slot=1, life="other", pulses=(heartbeat.address,))))
    late, has_read, has_joined = store.clone(), threading.Event(), threading.Event()

    def transact(txn: Txn, *, timeout_ms: int) -> TxnResult:
        result = store.transact(txn, timeout_ms=timeout_ms)
        has_read.set()
        has_joined.wait(30)
        return result

    monkeypatch.setattr(late, "transact", transact)
    monkeypatch.setattr(store, "clone", lambda: late)
    here = Membership(
        store, "/epoch", EpochMember(slot=0, life="here", pulses=(heartbeat.address,)), rank=0, timeout_s=30.0
    )
    assert has_read.wait(30)
    epoch = here.join()
    has_joined.set()
    assert here.wait_for_epoch(epoch.number - 1) == epoch
    here.leave(has_finished=True)


def test_a_process_without_free_descriptors_removes_no_others(monkeypatch: pytest.MonkeyPatch) -> None:
    connect, failed = socket.create_connection, threading.Event()

    def fail_once(*args: Any) -> socket.socket:
        if not failed.is_set():
            failed.set()
            raise OSError(errno.EMFILE, "too many open files")
        return connect(*args)

    monkeypatch.setattr(socket, "create_connection", fail_once)
    heartbeat, reasons = Heartbeat(HOST), queue.Queue[str]()
    watch = HeartbeatMonitor(heartbeat.address, 30.0, reasons.put)
    wait_until("a connection", lambda: watch._connection is not None)
    assert reasons.empty()
    heartbeat.close()
    assert mentions(reasons.get(timeout=30), "process", "exited")


def test_a_short_timeout_applies_only_while_it_is_in_force() -> None:
    program = (
        "from lmres.quorum.membership.heartbeat import Heartbeat\n"
        f"heartbeat = Heartbeat({HOST!r})\nprint(heartbeat.address, flush=True)\ninput()"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            address = process.stdout.readline().decode().strip()
            process.send_signal(signal.SIGSTOP)
            wait_until("the end of the heartbeats", lambda: not is_alive(address))
            for later_s, expected in ((0.5, "0.5 s"), (0.0, "2.0 s")):
                reasons = queue.Queue[str]()
                in_force_s = partial(next, iter([0.5]), later_s)
                watch = HeartbeatMonitor(address, 2.0, reasons.put, short_timeout_s=in_force_s)
                assert expected in reasons.get(timeout=30)
                watch.close()
        finally:
            process.kill()


@pytest.mark.parametrize("max_descriptors", [10, 1024])
def test_idle_connections_neither_end_the_heartbeat_nor_look_like_a_death(max_descriptors: int) -> None:
    """A port scanner or a load balancer's health check may leave such connections behind."""
    heartbeat, reasons = Heartbeat(HOST), queue.Queue[str]()
    helper = psutil.Process(heartbeat._process.pid)
    watch = HeartbeatMonitor(heartbeat.address, 30.0, reasons.put)
    wait_until("the first heartbeat", lambda: watch._connection is not None and is_alive(heartbeat.address))
    first_connection = watch._connection
    helper.rlimit(resource.RLIMIT_NOFILE, (max_descriptors, max_descriptors))

    with contextlib.ExitStack() as connections:
        for _ in range(3 * MAX_WATCHERS):
            idle = connections.enter_context(socket.create_connection((HOST, int(heartbeat.address.split()[1])), 30))
            assert idle.recv(1) == HEARTBEAT_BYTE
        wait_until("a new connection of the monitor", lambda: watch._connection is not first_connection)
        assert helper.num_fds() < MAX_WATCHERS + 10
        assert is_alive(heartbeat.address)
        assert reasons.empty()
        heartbeat.close()
        assert mentions(reasons.get(timeout=30), "process", "exited")


@pytest.mark.parametrize("holders", ["none", "only the silent one", "another one too"])
def test_a_joining_replica_removes_a_stopped_member_unless_only_that_has_the_state(holders: str) -> None:
    with socket.create_server((HOST, 0)) as silent, contextlib.ExitStack() as connections:
        store, address, other = MemoryStore(), f"{HOST} {silent.getsockname()[1]}", Heartbeat(HOST)
        first = add_member(None, EpochMember(slot=1, life="silent", pulses=(address,)))
        write(store, add_member(first, EpochMember(slot=2, life="other", pulses=(other.address,))))
        here = Membership(
            store.clone(), "/epoch", EpochMember(slot=0, life="here", pulses=("",)), rank=0, timeout_s=0.1
        )
        here.record_state_holders(
            {"none": [], "only the silent one": [address]}.get(holders, [address, other.address]), 7
        )
        here.set_participating(False)
        number = here.join().number
        if holders == "only the silent one":
            silent.settimeout(30)
            for _ in range(6):
                connections.enter_context(silent.accept()[0])
            assert here.wait_for_epoch(0).slots == (0, 1, 2)
            here.set_participating(True)
        wait_until("the silent one is removed", lambda: here.wait_for_epoch(number - 1).slots == (0, 2))
        here.leave(has_finished=True)


class Lossy(MemoryStore):
    """Loses the next requests, but not those of its clones."""

    lost = 0

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        if self.lost:
            self.lost -= 1
            raise StoreUnavailable("no answer")
        return super().transact(txn, timeout_ms=timeout_ms)


def test_a_replica_joins_although_a_request_is_lost() -> None:
    """The host that it replaces may have had the member of etcd that it used."""
    store, heartbeat = Lossy(), Heartbeat(HOST)
    here = Membership(
        store, "/epoch", EpochMember(slot=-1, life="s", pulses=(heartbeat.address,)), rank=0, timeout_s=30
    )
    store.lost = 1
    assert here.join().slots == (0,)
    here.leave(has_finished=True)


def test_a_process_without_an_agent_ends_if_the_store_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "_exit", sys.exit)
    store, heartbeat = Lossy(), Heartbeat(HOST)
    here = Membership(
        store,
        "/epoch",
        EpochMember(slot=0, life="a", pulses=(heartbeat.address,)),
        rank=0,
        timeout_s=30.0,
        store_timeout_s=0.1,
    )
    number = here.join().number
    store.lost = 1_000_000
    with pytest.raises(SystemExit) as ended:
        here.renew(number)
    assert ended.value.code == ExitCode.INFRASTRUCTURE_LOST
    here.leave(has_finished=True)


class Replaced(MemoryStore):
    """Another store answers at its address once ``is_other`` is set."""

    is_other = False

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        if self.is_other:
            raise StoreLost("another process than before")
        return super().transact(txn, timeout_ms=timeout_ms)

    def clone(self) -> MemoryStore:
        return self


def test_a_process_without_an_agent_ends_if_there_is_another_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """New replicas would begin a second training there."""
    codes: queue.Queue[int] = queue.Queue()

    def end(code: int) -> None:
        here.leave(has_finished=False)  # ends the calling thread; pytest would report a SystemExit there
        codes.put(code)

    monkeypatch.setattr(os, "_exit", end)
    store, heartbeat = Replaced(), Heartbeat(HOST)
    me = EpochMember(slot=0, life="a", pulses=(heartbeat.address,))
    here = Membership(store, "/epoch", me, rank=0, timeout_s=30.0, groups_prefix="/groups/", store_timeout_s=60.0)
    number = here.join().number
    here.wait_for_epoch(number - 1)
    store.is_other = True
    MemoryStore.transact(store, Txn(success=(Put(key="/epoch", value="changed"),)), timeout_ms=1_000)
    assert codes.get(timeout=30) == ExitCode.INFRASTRUCTURE_LOST


def test_a_process_that_a_debugger_holds_is_alive_but_a_stopped_one_is_not() -> None:
    program = (
        "import sys; from lmres.quorum.membership.heartbeat import Heartbeat;"
        f"print(Heartbeat({HOST!r}).address, flush=True); sys.stdin.read()"
    )
    libc = ctypes.CDLL(None, use_errno=True)
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        try:
            assert worker.stdout is not None
            address = worker.stdout.readline().decode().strip()
            if libc.ptrace(PTRACE_ATTACH, worker.pid, None, None) != 0:
                pytest.skip(f"ptrace is not permitted: {os.strerror(ctypes.get_errno())}")
            os.waitpid(worker.pid, 0)
            wait_until("a heartbeat of the debugged process", lambda: is_alive(address))
            assert libc.ptrace(PTRACE_DETACH, worker.pid, None, None) == 0
            worker.send_signal(signal.SIGSTOP)
            wait_until("the silence of the stopped process", lambda: not is_alive(address))
        finally:
            worker.kill()
