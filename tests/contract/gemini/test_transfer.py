"""Transfers of parts: a part arrives complete and correct, or the pull fails, whatever the network and the peer do."""

import contextlib
import gc
import itertools
import multiprocessing
import random
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection

import pytest
import xxhash

from lmres.errors import DigestMismatch, PartMissing, TransferError, VaultError
from lmres.gemini.protocol.inventory import StatePart
from lmres.gemini.protocol.messages import AwaitSnapshot, GetPart, PartFollows
from lmres.gemini.vault.replication.transfer import CHUNK_BYTES, Puller, PullLimits
from lmres.gemini.wire.channel import pack
from lmres.system.handshake import PARTS, perform_handshake
from tests.contract.gemini.transfer_kit import RUN, Liar, Parts, Proxy, guards_hold, memory, noise, serving
from tests.support.open_files import descriptors
from tests.support.waiting import BOUND_S, until

MB = 1 << 20
LENGTH = 24 * MB + 5
USUAL = PullLimits()
QUICK = PullLimits(idle_s=0.3, attempts=3)
HUNDRED = StatePart(digest="0" * 32, length=100)


def pull(port: int, part: StatePart, into: memoryview | None = None, *, limits: PullLimits = USUAL) -> None:
    with Puller("127.0.0.1", port, run_id=RUN, limits=limits) as puller:
        puller.pull(part, memory(part.length) if into is None else into)


@pytest.fixture
def parts() -> Parts:
    return Parts()


# -- what comes is what was asked for


@pytest.mark.parametrize("length", [0, 1, 4097, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 100_000_000])
def test_parts_of_any_size_arrive_complete(parts: Parts, length: int) -> None:
    data = noise(length)
    part = parts.add(data)
    into = memory(length)
    with serving(parts) as server, Puller("127.0.0.1", server.port, run_id=RUN) as puller:
        puller.pull(part, into)
        assert into[:length] == data
        assert guards_hold(into)


def test_two_pulls_at_once_over_kept_connections(parts: Parts) -> None:
    first, second = noise(LENGTH, 1), noise(LENGTH // 3, 2)
    wanted = [(parts.add(data), data, memory(len(data))) for data in (first, second)]
    with serving(parts) as server, Puller("127.0.0.1", server.port, run_id=RUN) as puller:
        for _ in range(10):
            for _, data, into in wanted:
                into[: len(data)] = bytes(len(data))
            threads = [threading.Thread(target=puller.pull, args=(part, into)) for part, _, into in wanted]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join(BOUND_S)
            assert all(into[: len(data)] == data for _, data, into in wanted)
        assert len(server.connections) <= 8


# -- the network fails


@pytest.mark.parametrize("reset", [False, True])
def test_a_pull_resumes_where_the_connection_was_cut(parts: Parts, reset: bool) -> None:
    data = noise(LENGTH)
    part = parts.add(data)
    budgets = itertools.chain([5 * MB + 17, 3 * MB, 100, 2 * MB + 1], itertools.repeat(1 << 40))
    into = memory(LENGTH)
    with serving(parts) as server, Proxy(server.port, budgets, reset=reset) as proxy:
        pull(proxy.port, part, into)
        assert into[:LENGTH] == data and guards_hold(into)
        # Only bytes that had arrived but were not read yet are sent again.
        assert proxy.forwarded < LENGTH * 1.8


def test_bytes_received_before_a_cut_are_not_requested_again(parts: Parts) -> None:
    data = noise(2 * MB)
    into = memory(2 * MB)
    budgets = iter([MB, MB // 2, 300_000, 1 << 40])
    part = parts.add(data)
    with serving(parts) as server, Proxy(server.port, budgets) as proxy:
        pull(proxy.port, part, into)
        assert into[: 2 * MB] == data and proxy.connections == 4
        assert proxy.forwarded < 2 * MB + 4 * 200


@pytest.mark.parametrize("seed", range(12))
def test_cuts_anywhere(parts: Parts, seed: int) -> None:
    chance = random.Random(seed)
    length = chance.randrange(1, 20 * MB)
    data = noise(length, seed)
    part = parts.add(data)
    budgets = itertools.chain(
        (chance.choice([chance.randrange(1, 60), chance.randrange(60, 3 * MB)]) for _ in range(8)),
        itertools.repeat(1 << 40),
    )
    into = memory(length)
    with serving(parts) as server, Proxy(server.port, budgets, reset=chance.random() < 0.5) as proxy:
        pull(proxy.port, part, into, limits=PullLimits(attempts=9))
        assert into[:length] == data and guards_hold(into)


def test_a_pull_fails_if_the_peer_breaks_every_connection(parts: Parts) -> None:
    part = parts.add(noise(LENGTH))
    with serving(parts) as server, Proxy(server.port, itertools.repeat(9)) as proxy:
        why = rf"part {part.digest} could not be fetched: 127.0.0.1:{proxy.port} .* 3 times"
        with pytest.raises(TransferError, match=why):
            pull(proxy.port, part, limits=QUICK)
        assert proxy.connections <= 4 * 3


def test_no_server_listens() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    with pytest.raises(TransferError, match="was unreachable"):
        pull(port, HUNDRED, limits=QUICK)


def _serve_alone(told: Connection) -> None:
    parts = Parts()
    part = parts.add(noise(LENGTH))
    with serving(parts) as server:
        told.send((server.port, part))
        threading.Event().wait()


def test_a_killed_server_ends_the_pull_in_bounded_time() -> None:
    near, far = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=_serve_alone, args=(far,), daemon=True)
    process.start()
    try:
        port, part = near.recv()
        with Proxy(port, itertools.repeat(1 << 40), pace_s=0.01) as proxy:
            killer = threading.Thread(
                target=lambda: (until(lambda: proxy.forwarded > 2 * MB, "bytes flow"), process.kill())
            )
            killer.start()
            began = time.monotonic()
            with pytest.raises(TransferError, match="not be fetched"):
                pull(proxy.port, part, limits=QUICK)
            assert time.monotonic() - began < BOUND_S
            killer.join()
    finally:
        process.kill()
        process.join()


def test_a_restarted_server_is_used_again(parts: Parts) -> None:
    data = noise(MB)
    part = parts.add(data)
    into = memory(MB)
    with serving(parts) as server:
        port = server.port
        puller = Puller("127.0.0.1", port, run_id=RUN, limits=PullLimits(attempts=1))
        puller.pull(part, into)
    until(lambda: len(server.connections) == 0, "the port is free")
    into[:MB] = bytes(MB)
    listener = until(lambda: _listen(port), "the port can be used again")
    with serving(parts, listener=listener), puller:
        puller.pull(part, into)  # its kept connection has ended, which is no failed attempt
        assert into[:MB] == data


def _listen(port: int) -> socket.socket | None:
    with contextlib.suppress(OSError):
        return socket.create_server(("127.0.0.1", port))
    return None


# -- the peer is slow or wrong


def test_a_pull_from_a_silent_server_fails() -> None:
    def silent(sock: socket.socket) -> None:
        sock.sendall(pack(PartFollows(MB)) + b"x" * 50)
        sock.settimeout(3600)  # only the puller can end this
        sock.recv(1)

    with Liar(silent) as liar, pytest.raises(TransferError, match="timed out"):
        pull(liar.port, StatePart(digest="0" * 32, length=MB), limits=QUICK)


def test_a_pull_from_a_very_slow_server_fails_in_time() -> None:
    def trickle(sock: socket.socket) -> None:
        sock.sendall(pack(PartFollows(MB)))
        while True:
            sock.sendall(b"x")
            time.sleep(0.02)

    with Liar(trickle) as liar, pytest.raises(TransferError, match=r"arrive.*\b1 s"):
        pull(liar.port, StatePart(digest="0" * 32, length=MB), limits=PullLimits(idle_s=0.3, total_s=1.0))


def test_the_time_limit_ends_a_pull_that_never_gets_an_answer() -> None:
    def trickle(sock: socket.socket) -> None:
        sock.sendall(b"\0\0\xff\xff\0")
        while True:
            sock.sendall(b"x")
            time.sleep(0.02)

    limits = PullLimits(idle_s=3600, attempts=1000, total_s=0.3)
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        Liar(lambda sock: sock.shutdown(socket.SHUT_RDWR)) as closing,
        Liar(trickle) as slow,
    ):
        for port in (silent.getsockname()[1], closing.port, slow.port):
            with pytest.raises(TransferError, match=r"within 0\.3 s"):
                pull(port, HUNDRED, limits=limits)


def test_a_server_that_accepts_but_does_not_answer() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        pytest.raises(TransferError, match=r"timed out.*\b3 times"),
    ):
        pull(listener.getsockname()[1], HUNDRED, limits=QUICK)


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 400 Bad Request\r\n\r\n" + b"x" * 100,
        b"\xff" * 64,
        b"\0" * 3,
        pack(AwaitSnapshot()),
        pack(PartFollows(99)) + b"x" * 100,
    ],
)
def test_a_server_with_other_answers(answer: bytes) -> None:
    def lie(sock: socket.socket) -> None:
        sock.sendall(answer)
        sock.shutdown(socket.SHUT_WR)

    with Liar(lie) as liar, pytest.raises(TransferError):
        pull(liar.port, HUNDRED, limits=QUICK)


def test_a_flipped_byte_is_found(parts: Parts) -> None:
    data = bytearray(noise(LENGTH))
    digest = xxhash.xxh3_128_hexdigest(bytes(data))
    data[LENGTH // 2] ^= 4
    part = parts.add(bytes(data), digest=digest)
    found = xxhash.xxh3_128_hexdigest(bytes(data))
    with serving(parts) as server, pytest.raises(DigestMismatch) as raised:
        pull(server.port, part)
    for word in (f"127.0.0.1:{server.port}", digest, found):
        assert word in str(raised.value)
    assert isinstance(raised.value, TransferError) and isinstance(raised.value, VaultError)


def test_a_missing_part_is_reported_at_once(parts: Parts) -> None:
    part = parts.add(noise(MB))
    with serving(parts) as server, Puller("127.0.0.1", server.port, run_id=RUN) as puller:
        with pytest.raises(PartMissing, match=HUNDRED.digest):
            puller.pull(HUNDRED, memory(LENGTH))
        puller.pull(part, memory(MB))


@pytest.mark.parametrize("more", [1, -1])
def test_a_part_of_another_length_is_reported_at_once(parts: Parts, more: int) -> None:
    part = parts.add(noise(MB))
    with serving(parts) as server, pytest.raises(TransferError, match="part_length=1048576"):
        pull(server.port, StatePart(digest=part.digest, length=MB + more))


# -- who may talk to whom


def test_another_run_is_refused_by_name(parts: Parts) -> None:
    with (
        serving(parts) as server,
        Puller("127.0.0.1", server.port, run_id="other") as puller,
        pytest.raises(TransferError, match=r"'run/1'.*'other'"),
    ):
        puller.pull(HUNDRED, memory(100))


@pytest.mark.parametrize(
    "words", [b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 100, b"\0\0\0\4\0nope", pack(AwaitSnapshot()), b""]
)
@pytest.mark.parametrize("shakes_hands", [False, True])
def test_invalid_clients_cost_only_their_connection(parts: Parts, words: bytes, shakes_hands: bool) -> None:
    part = parts.add(b"abc")
    with serving(parts, idle_s=0.3) as server:
        with socket.create_connection(("127.0.0.1", server.port)) as sock:
            sock.settimeout(BOUND_S)
            if shakes_hands:
                perform_handshake(sock, PARTS, None)
            sock.sendall(words)
            with contextlib.suppress(ConnectionResetError):
                assert sock.recv(100) == b""
        pull(server.port, part)
        until(lambda: len(server.connections) == 0, "all are gone")


def test_a_client_that_requests_but_does_not_read_is_disconnected(parts: Parts) -> None:
    part = parts.add(noise(LENGTH))
    with serving(parts, stall_s=0.3) as server, socket.create_connection(("127.0.0.1", server.port)) as sock:
        perform_handshake(sock, PARTS, None)
        sock.sendall(pack(GetPart(run_id=RUN, digest=part.digest, start=0, length=LENGTH)) * 4)
        until(lambda: not parts.all_released(), "it is held")
        until(lambda: len(server.connections) == 0, "it is dropped")
        assert parts.all_released()


def test_clients_over_the_limit_wait_for_their_turn(parts: Parts) -> None:
    data = noise(LENGTH)
    part = parts.add(data)
    into = memory(LENGTH)
    with serving(parts, max_connections=2) as server:
        pull(server.port, part, into, limits=PullLimits(idle_s=0.3, attempts=9))
        assert into[:LENGTH] == data


# -- the end


def parts_threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name.startswith("parts-")]


def test_closing_the_server_ends_everything_in_bounded_time(parts: Parts) -> None:
    part = parts.add(noise(LENGTH))
    with serving(parts) as server:
        # Three clients that never read, and one that sends nothing.
        socks = [socket.create_connection(("127.0.0.1", server.port)) for _ in range(4)]
        for sock in socks[:3]:
            perform_handshake(sock, PARTS, None)
            sock.sendall(pack(GetPart(run_id=RUN, digest=part.digest, start=0, length=LENGTH)))
        until(lambda: len(server.connections) == 4, "all are served")
        server.close()
        until(lambda: not parts_threads(), "all threads have ended", 4)
        for sock in socks:
            sock.close()
    with pytest.raises(TransferError):
        pull(server.port, part, limits=QUICK)


def test_closing_the_puller_ends_a_handshake() -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen, ThreadPoolExecutor(1) as pool:
        frozen.settimeout(BOUND_S)
        puller = Puller(*frozen.getsockname(), run_id=RUN, limits=PullLimits(idle_s=3600))
        pulled = pool.submit(puller.pull, HUNDRED, memory(100))
        with frozen.accept()[0] as sock:
            sock.settimeout(BOUND_S)
            assert sock.recv(1)
            puller.close()
            with pytest.raises(TransferError, match="was cancelled"):
                pulled.result(BOUND_S)


def test_closing_the_puller_ends_its_pulls(parts: Parts) -> None:
    part = parts.add(noise(LENGTH))
    with serving(parts) as server, Proxy(server.port, itertools.repeat(1 << 40), pace_s=0.02) as proxy:
        puller = Puller("127.0.0.1", proxy.port, run_id=RUN)
        closer = threading.Thread(target=lambda: (until(lambda: proxy.forwarded > MB, "bytes flow"), puller.close()))
        closer.start()
        with pytest.raises(TransferError, match="was cancelled"):
            puller.pull(part, memory(LENGTH))
        closer.join()
        with pytest.raises(TransferError, match="was cancelled"):
            puller.pull(part, memory(LENGTH))


def test_a_failed_pull_holds_neither_memory_nor_descriptors(parts: Parts) -> None:
    part = parts.add(noise(LENGTH))
    kept: list[BaseException] = []
    with serving(parts) as server, Proxy(server.port, itertools.repeat(1000)) as proxy:
        before = descriptors()
        view = memory(LENGTH)
        try:
            pull(proxy.port, part, view, limits=QUICK)
        except TransferError as error:
            kept.append(error)
        underlying = view.obj
        view.release()
        underlying.close()  # raises if a view of it is still open
        assert kept
        proxy.close()
        until(lambda: (gc.collect(), descriptors() <= before)[1], "descriptors are back")
