"""The store process: its lifetime, the effect of a freeze, and clients that send invalid data."""

import contextlib
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmres.errors import StoreLost, StoreRefused, StoreUnavailable
from lmres.observer.client import RunAddress
from lmres.observer.recorder import HistoryRecorder
from lmres.store.api import Delete, Get, Put, Range, Txn, TxnRejected
from lmres.store.tcp import wire
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.server import connection_limit
from lmres.system.handshake import STORE, WireProtocol
from tests.contract.store.store_servers import LONG_MS, OPENING, RunningServer, plain_frame, read_to_end, running_server
from tests.support.open_files import open_files
from tests.support.processes import gone, stopped
from tests.support.waiting import eventually

READ_ALL = Txn(success=(Range(prefix=""),))
HELLO = OPENING + plain_frame({"op": "hello", "client_id": "raw", "role": "observer"})
LONG_S = LONG_MS / 1000


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RunningServer]:
    with running_server(tmp_path) as running:
        yield running


def put(store: TcpStore, key: str, value: str = "v") -> int:
    return store.transact(Txn(success=(Put(key=key, value=value),)), timeout_ms=LONG_MS).revision


def raw(server: RunningServer, data: bytes = b"") -> socket.socket:
    sock = socket.create_connection((server.host, server.port), timeout=LONG_S)
    sock.sendall(data)
    return sock


# -- lifetime


def test_the_server_ends_soon_after_the_last_bye(server: RunningServer) -> None:
    first, second = server.client("a"), server.client("b")
    put(first, "x")
    put(second, "y")
    first.bye(timeout_ms=LONG_MS)
    assert not server.ended_within(0.6), "b is still there"
    second.bye(timeout_ms=LONG_MS)
    assert server.ended_within(4), "no linger (5 s) after a bye"
    assert server.process.returncode == 0
    assert "no agent" in server.log()


def test_the_recorder_of_the_history_does_not_keep_the_server(server: RunningServer, tmp_path: Path) -> None:
    """An agent in a container waits for its server after ``finish``, and calls ``close`` only then."""
    store = server.client("a")
    recorder = HistoryRecorder(RunAddress(f"{server.host}:{server.port}", "run"), str(tmp_path), store.clone())
    recorder.set_writer(True)
    recorder.finish(LONG_MS / 1000)
    store.bye(timeout_ms=LONG_MS)
    assert server.ended_within(LONG_MS / 1000)
    recorder.close(LONG_MS / 1000)


def test_a_clone_keeps_its_agent_present(server: RunningServer) -> None:
    store = server.client("a")
    clone = store.clone()
    put(store, "x")
    put(clone, "y")
    store.bye(timeout_ms=LONG_MS)
    assert not server.ended_within(0.6)
    assert clone.transact(READ_ALL, timeout_ms=LONG_MS).revision == 2
    clone.close()
    assert server.ended_within(4), "the bye counts for the client id"


def test_the_server_waits_for_an_agent_that_left_without_a_bye(tmp_path: Path) -> None:
    with running_server(tmp_path, linger_ms=1_500) as server:
        store = server.client("a")
        revision = put(store, "x")
        store.close()
        assert not server.ended_within(0.7)
        again = server.client("a")
        assert again.transact(READ_ALL, timeout_ms=LONG_MS).revision == revision
        assert not server.ended_within(2.5), "the agent is back"
        again.close()
        assert server.ended_within(LONG_S)


def test_observers_do_not_keep_the_server_alive(tmp_path: Path) -> None:
    with running_server(tmp_path, first_agent_ms=800) as server:
        observer = server.client("cli", role="observer")
        assert observer.transact(READ_ALL, timeout_ms=LONG_MS).revision == 0
        assert server.ended_within(LONG_S), "no agent ever came"
        with pytest.raises(StoreUnavailable):
            observer.transact(READ_ALL, timeout_ms=LONG_MS)
        with pytest.raises(StoreRefused):
            observer.transact(READ_ALL, timeout_ms=LONG_MS)


def test_the_bye_of_an_observer_has_no_effect(server: RunningServer) -> None:
    store, observer = server.client("a"), server.client("a", role="observer")
    put(store, "x")
    observer.bye(timeout_ms=LONG_MS)
    assert not server.ended_within(0.5)
    put(store, "y")


def test_the_server_ignores_signals_to_end(server: RunningServer) -> None:
    store = server.client()
    put(store, "x")
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        os.kill(server.process.pid, signum)
    assert not server.ended_within(0.5)
    put(store, "y")


_PARENT = """
import os, sys, time
from pathlib import Path
from lmres.store.tcp.server import bind_endpoint, start_server
listener = bind_endpoint(["127.0.0.1"], 0)
port = listener.getsockname()[1]
process = start_server(listener, log_path=Path(sys.argv[1]))
print(port, process.pid, flush=True)
time.sleep(60)
"""


def test_the_server_outlives_the_process_that_started_it(tmp_path: Path) -> None:
    parent = subprocess.Popen(
        [sys.executable, "-c", _PARENT, str(tmp_path / "log")],
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        assert parent.stdout is not None
        port, pid = map(int, parent.stdout.readline().split())
        store = TcpStore(("127.0.0.1", port), client_id="other")
        put(store, "x")
        assert os.getsid(pid) == pid
        os.killpg(parent.pid, signal.SIGINT)
        os.killpg(parent.pid, signal.SIGKILL)
        parent.wait(LONG_S)
        put(store, "y")
        store.bye(timeout_ms=LONG_MS)
        eventually(lambda: gone(pid))
    finally:
        parent.kill()
        parent.communicate(timeout=LONG_S)


def test_a_killed_client_counts_as_one_that_left_without_a_bye(tmp_path: Path) -> None:
    code = (
        "import sys, time; from lmres.store.tcp.client import TcpStore; "
        "TcpStore(('127.0.0.1', int(sys.argv[1])), client_id='c').connect_probe(timeout_ms=20000); "
        "s = TcpStore(('127.0.0.1', int(sys.argv[1])), client_id='c'); s.connect_probe(timeout_ms=20000); "
        "print('up', flush=True); time.sleep(60)"
    )
    with running_server(tmp_path, linger_ms=500) as server:
        client = subprocess.Popen([sys.executable, "-c", code, str(server.port)], stdout=subprocess.PIPE, text=True)
        try:
            assert client.stdout is not None
            assert client.stdout.readline() == "up\n"
            assert not server.ended_within(1.5)
        finally:
            client.kill()
            client.communicate(timeout=LONG_S)
        assert server.ended_within(LONG_S)


def test_the_server_does_not_import_torch(server: RunningServer) -> None:
    put(server.client(), "x")
    maps = Path(f"/proc/{server.process.pid}/maps").read_text()
    assert "torch" not in maps
    inherited = open_files(server.process.pid).values()
    assert sum(target.startswith("socket:") for target in inherited) <= 5, inherited
    assert not [target for target in inherited if "store-" not in target and target.startswith("/tmp")]


def test_a_restarted_server_is_reported_as_a_lost_store(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:
        store = server.client()
        clone = store.clone()
        put(store, "x")
        put(clone, "y")
        fresh = store.clone()
        server.process.kill()
        server.process.wait()
        with pytest.raises(StoreUnavailable):
            store.transact(READ_ALL, timeout_ms=LONG_MS)
        with running_server(tmp_path, port=server.port) as second:
            for client in (store, fresh):
                with pytest.raises(StoreLost, match="another process"):
                    client.transact(READ_ALL, timeout_ms=LONG_MS)
            newcomer = second.client("new")
            assert newcomer.transact(READ_ALL, timeout_ms=LONG_MS).revision == 0
            newcomer.close()


# -- a frozen server


def test_calls_to_a_frozen_server_time_out_and_later_ones_succeed(tmp_path: Path) -> None:
    with running_server(tmp_path, linger_ms=1_000) as server:
        store = server.client("a")
        idle = server.client("idle")
        waiting = server.client("waiting")
        revision = put(store, "x")
        idle.connect_probe(timeout_ms=LONG_MS)
        woken: list[bool] = []
        waiter = threading.Thread(
            target=lambda: woken.append(waiting.wait(("y",), after_revision=revision, timeout_ms=LONG_MS))
        )
        waiter.start()
        with stopped(server.process.pid):
            for attempt in (store, server.client("b")):
                started = time.monotonic()
                with pytest.raises(StoreUnavailable, match="within 400 ms"):
                    attempt.transact(READ_ALL, timeout_ms=400)
                assert time.monotonic() - started > 0.3
            time.sleep(2.0)
        put(store, "y")
        put(idle, "z")
        waiter.join(LONG_S)
        assert woken == [True]
        waiting.close()
        idle.close()
        store.bye(timeout_ms=LONG_MS)


def test_the_linger_starts_at_the_wake_if_all_agents_left_during_a_freeze(tmp_path: Path) -> None:
    with running_server(tmp_path, linger_ms=2_000) as server:
        store = server.client("a")
        revision = put(store, "x")
        os.kill(server.process.pid, signal.SIGSTOP)
        store.close()
        time.sleep(3.0)  # longer than the linger
        os.kill(server.process.pid, signal.SIGCONT)
        assert not server.ended_within(0.5)
        again = server.client("a")
        assert again.transact(READ_ALL, timeout_ms=LONG_MS).revision == revision
        again.bye(timeout_ms=LONG_MS)
        assert server.ended_within(LONG_S)


def test_a_freeze_during_the_linger_does_not_count(tmp_path: Path) -> None:
    with running_server(tmp_path, linger_ms=2_000) as server:
        store = server.client("a")
        revision = put(store, "x")
        store.close()
        time.sleep(0.5)
        os.kill(server.process.pid, signal.SIGSTOP)
        time.sleep(2.5)
        reconnecting = server.client("a")
        results: list[int] = []
        thread = threading.Thread(
            target=lambda: results.append(reconnecting.transact(READ_ALL, timeout_ms=LONG_MS).revision)
        )
        thread.start()
        time.sleep(0.2)
        os.kill(server.process.pid, signal.SIGCONT)
        thread.join(LONG_S)
        assert results == [revision], "a client that connected during the freeze is served"
        assert not server.ended_within(2.5)
        reconnecting.bye(timeout_ms=LONG_MS)


def test_a_late_reply_is_not_taken_for_that_of_the_next_request(server: RunningServer) -> None:
    store = server.client()
    put(store, "x")
    os.kill(server.process.pid, signal.SIGSTOP)
    with pytest.raises(StoreUnavailable):
        store.transact(Txn(success=(Put(key="late", value=""),)), timeout_ms=100)
    os.kill(server.process.pid, signal.SIGCONT)
    for index in range(20):
        ((entry,),) = store.transact(
            Txn(success=(Put(key="k", value=str(index)), Get(key="k"))), timeout_ms=LONG_MS
        ).reads
        assert entry.value == str(index)


# -- hostile peers


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x00" * 100,
        os.urandom(5000),
        OPENING + os.urandom(4) + b"garbage" * 100,
        OPENING + struct.pack(">I", 5000) + b"x" * 5000,
        OPENING + plain_frame({"op": "txn"}),
        OPENING + plain_frame({"op": "hello", "client_id": "", "role": "agent"}),
        OPENING + plain_frame({"op": "hello", "client_id": "a", "role": "king"}),
        HELLO + struct.pack(">I", 0xFFFFFFFF),
        HELLO + struct.pack(">I", wire.MAX_FRAME_BYTES + 1),
        HELLO + struct.pack(">I", 3) + b"\xff\xfe\xfd",
        HELLO + struct.pack(">I", 100_000) + b"[" * 100_000,
        HELLO + plain_frame({"op": "txn", "id": 1, "txn": [[], [["steal", "x"]], []]}),
        HELLO + plain_frame({"op": "txn", "id": 1, "txn": [[], [["put", "x", 1]], []]}),
        HELLO + plain_frame({"op": "txn", "id": True, "txn": [[], [], []]}),
        HELLO + plain_frame({"op": "wait", "id": 1, "prefixes": "x", "after": 0, "timeout_ms": 1}),
        HELLO + plain_frame({"op": "wait", "id": 1, "prefixes": ["x"], "after": 0, "timeout_ms": 10**30}),
        HELLO + plain_frame({"op": "wait", "id": 1, "prefixes": ["absent"], "after": 0, "timeout_ms": 10**5}) * 2,
    ],
)
def test_a_client_with_invalid_data_is_dropped_with_one_short_log_line(server: RunningServer, data: bytes) -> None:
    store = server.client()
    put(store, "x")
    with raw(server) as sock:
        with contextlib.suppress(ConnectionError):
            sock.sendall(data)
        read_to_end(sock)
    assert put(store, "x") == 2
    lines = [line for line in server.log().splitlines() if "dropped" in line]
    assert len(lines) == 1
    assert len(lines[0]) < 400


def test_an_incomplete_frame_does_not_affect_other_clients(server: RunningServer) -> None:
    frame = HELLO + plain_frame({"op": "ping", "id": 5})
    store = server.client()
    with raw(server, frame[:-3]) as sock:
        assert put(store, "x") == 1
        sock.sendall(frame[-3:])
        sock.shutdown(socket.SHUT_WR)
        assert read_to_end(sock).endswith(b'{"id":5,"ok":true}')
    with raw(server, frame[:-3]):
        pass
    assert put(store, "x") == 2
    assert "dropped" not in server.log()


def test_a_client_without_a_hello_is_dropped(server: RunningServer) -> None:
    store = server.client()
    put(store, "x")
    with raw(server, OPENING[:5]) as sock:
        assert read_to_end(sock) == b""
    assert "no hello" in server.log()
    assert put(store, "x") == 2


def test_a_client_that_does_not_read_is_dropped_without_effect_on_others(tmp_path: Path) -> None:
    with running_server(tmp_path, stall_ms=700) as server:
        store = server.client()
        for index in range(12):
            put(store, f"big/{index}", "x" * (1 << 20))
        read = plain_frame({"op": "txn", "id": 1, "txn": [[], [["range", "big/", 0]], []]})
        with raw(server, HELLO + read * 50) as sock:
            eventually(lambda: "left unread" in server.log())
            assert len(read_to_end(sock)) < 40 << 20, "no more than a reply was held for it"
        assert put(store, "small") == 13
        resident = Path(f"/proc/{server.process.pid}/status").read_text().partition("VmHWM:")[2].split()[0]
        assert int(resident) < 200_000, "kB"


def test_a_slow_reader_is_not_dropped(tmp_path: Path) -> None:
    with running_server(tmp_path, stall_ms=1_000) as server:
        store = server.client()
        for index in range(8):
            put(store, f"big/{index}", "x" * (1 << 20))
        read = plain_frame({"op": "txn", "id": 1, "txn": [[], [["range", "big/", 0]], []]})
        received = 0
        with raw(server, HELLO + read) as sock:
            while received < 8 << 20:
                received += len(sock.recv(1 << 19))
                time.sleep(0.05)
        assert "left unread" not in server.log()


def test_a_reply_that_is_too_large_fails_only_its_request(server: RunningServer) -> None:
    store = server.client()
    for index in range(33):
        put(store, f"big/{index:02}", "x" * (1 << 20))
    put(store, "small/changed", "old")
    put(store, "small/deleted", "old")
    read_small = Txn(success=(Range(prefix="small/"), Range(prefix="small/", min_mod_revision=35)))
    before = store.transact(read_small, timeout_ms=LONG_MS)
    writes = (Put(key="small/changed", value="new"), Put(key="small/added", value="new"), Delete(key="small/deleted"))
    for txn in (READ_ALL, Txn(success=(*writes, *READ_ALL.success))):
        with pytest.raises(TxnRejected, match="read less"):
            store.transact(txn, timeout_ms=LONG_MS)
        assert store.transact(read_small, timeout_ms=LONG_MS) == before
    put(store, "other", "new")
    assert not store.wait(("small/",), after_revision=before.revision, timeout_ms=1_000)
    (entries,) = store.transact(Txn(success=(Range(prefix="big/0"),)), timeout_ms=LONG_MS).reads
    assert len(entries) == 10


def test_the_log_is_bounded(server: RunningServer) -> None:
    store = server.client()
    put(store, "x")
    with server.log_path.open("ab") as log:
        log.write(b"y" * (2 << 20))
    with raw(server, b"garbage") as sock:
        read_to_end(sock)
    eventually(lambda: server.log_path.stat().st_size < 1000)
    assert "garbage" in server.log()


def test_a_client_of_another_version_receives_the_servers_version(server: RunningServer) -> None:
    with raw(server, WireProtocol("store", 1).preamble) as sock:
        assert read_to_end(sock) == STORE.preamble


@pytest.mark.parametrize(("open_files", "limit"), [(1024, 960), (100, 50), (1 << 20, 32_768), (-1, 32_768)])
def test_the_limit_on_connections_leaves_files_to_refuse_clients(
    monkeypatch: pytest.MonkeyPatch, open_files: int, limit: int
) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda _: (open_files, open_files))
    assert connection_limit() == limit
