"""Helpers for the tests of transfers: parts in memory, a proxy that cuts connections, and servers that misbehave."""

from __future__ import annotations

import contextlib
import mmap
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import xxhash

from lmres.gemini.memory import PartIndex, Segment
from lmres.gemini.protocol.inventory import StatePart
from lmres.gemini.vault.replication.transfer import PartServer
from lmres.gemini.wire.channel import MessageReader
from lmres.system.handshake import PARTS, perform_handshake
from tests.support.waiting import BOUND_S, until

RUN = "run/1"


def noise(length: int, seed: int = 0) -> bytes:
    block = random.Random(f"{seed}-{length}").randbytes(min(length, 1 << 20) + 13)
    return (block * (length // len(block) + 1))[:length]


def memory(length: int) -> memoryview:
    """Writable memory, followed by guard bytes that must not change."""
    view = memoryview(mmap.mmap(-1, length + 64))
    view[length:] = b"\xa5" * 64
    return view


def guards_hold(view: memoryview) -> bool:
    return bytes(view[-64:]) == b"\xa5" * 64


class Parts:
    """Parts in memory, as a vault has them."""

    def __init__(self) -> None:
        self.contents = PartIndex()
        self.segments: list[Segment] = []

    def add(self, data: bytes, *, digest: str = "") -> StatePart:
        """Add a part. ``digest``: a false one."""
        segment = Segment(len(data))
        self.segments.append(segment)
        with segment.view(0, len(data)) as view:
            view[:] = data
        part = StatePart(digest=digest or xxhash.xxh3_128_hexdigest(data), length=len(data))
        self.contents.add(part, segment, 0)
        return part

    def all_released(self) -> bool:
        return not any(segment.readers for segment in self.segments)


@contextlib.contextmanager
def serving(parts: Parts, **options: Any) -> Iterator[PartServer]:
    listener = options.pop("listener", None) or socket.create_server(("127.0.0.1", 0))
    problems: list[str] = []
    server = PartServer(parts.contents, listener, run_id=RUN, log=problems.append, **options)
    server.problems = problems  # type: ignore[attr-defined]
    try:
        yield server
    finally:
        server.close()
        until(parts.all_released, "all parts are released")


class Proxy:
    """Forwards to a server. ``budgets`` yields for each connection the bytes after which it is cut, None for never."""

    def __init__(self, port: int, budgets: Iterator[int | None], *, pace_s: float = 0.0, reset: bool = False) -> None:
        self.target = port
        self.forwarded = 0
        self.connections = 0
        self.pace_s = pace_s
        self._budgets = budgets
        self._reset = reset
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._socks: list[socket.socket] = [self._listener]
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    def _accept(self) -> None:
        while True:
            try:
                near, _ = self._listener.accept()
                far = socket.create_connection(("127.0.0.1", self.target))
            except OSError:
                return
            self.connections += 1
            self._socks += [near, far]
            for run in ((near, far, None), (far, near, next(self._budgets))):
                thread = threading.Thread(target=self._forward, args=run, daemon=True)
                self._threads.append(thread)
                thread.start()

    def _forward(self, source: socket.socket, sink: socket.socket, budget: int | None) -> None:
        left = budget
        with contextlib.suppress(OSError):
            while left is None or left > 0:
                data = source.recv(1 << 16 if left is None else min(left, 1 << 16))
                if not data:
                    break
                if self.pace_s and budget is not None:
                    time.sleep(self.pace_s)
                sink.sendall(data)
                if left is not None:
                    left -= len(data)
                    self.forwarded += len(data)
        if budget is not None and self._reset:
            with contextlib.suppress(OSError):
                sink.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")
                sink.shutdown(socket.SHUT_RD)  # wakes the other thread, which keeps the socket open
                sink.close()
        for sock in (source, sink):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for sock in list(self._socks):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(BOUND_S)
        for sock in self._socks:
            sock.close()

    def __enter__(self) -> Proxy:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Liar:
    """A server that reads requests. ``behave`` answers them."""

    def __init__(self, behave: Callable[[socket.socket], None]) -> None:
        self.connections = 0
        self._behave = behave
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._socks: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                sock, _ = self._listener.accept()
            except OSError:
                return
            self._socks.append(sock)
            self.connections += 1
            threading.Thread(target=self._talk, args=(sock,), daemon=True).start()

    def _talk(self, sock: socket.socket) -> None:
        with contextlib.suppress(OSError):
            perform_handshake(sock, PARTS, None, is_server=True)
            MessageReader(sock).read()
            self._behave(sock)

    def __enter__(self) -> Liar:
        return self

    def __exit__(self, *_: object) -> None:
        for sock in (self._listener, *self._socks):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()
