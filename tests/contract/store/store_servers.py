"""Helpers for the tests of stores: store processes and small clients. Every process is ended by its pid."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from lmres.store.tcp import wire
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.server import bind_endpoint, start_server
from lmres.store.tcp.wire import Role
from lmres.system.auth import Secret
from lmres.system.encryption import SessionCipher
from lmres.system.handshake import STORE, Handshake

LONG_MS = 20_000
OPENING = Handshake(STORE, None, is_server=False).take_output()
"""What either end sends in the handshake if the run has no secret."""
"""A timeout that only a failed test reaches, on a busy machine too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningServer:
    process: subprocess.Popen[bytes]
    host: str
    port: int
    log_path: Path

    def client(self, client_id: str = "a", role: Role = "agent", secret: Secret | None = None) -> TcpStore:
        return TcpStore((self.host, self.port), client_id=client_id, role=role, secret=secret)

    def ended_within(self, seconds: float) -> bool:
        try:
            self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            return False
        return True

    def log(self) -> str:
        return self.log_path.read_text()


@contextlib.contextmanager
def running_server(
    folder: Path, *, host: str = "127.0.0.1", port: int = 0, **options: int | str
) -> Iterator[RunningServer]:
    listener = bind_endpoint([host], port)
    assert listener is not None
    port = listener.getsockname()[1]
    log_path = folder / f"store-{port}.log"
    process = start_server(listener, log_path=log_path, **options)
    try:
        yield RunningServer(process=process, host=host, port=port, log_path=log_path)
    finally:
        if process.poll() is None:
            os.kill(process.pid, signal.SIGKILL)
        process.wait(10)


def run_python(code: str, *arguments: str) -> subprocess.Popen[str]:
    """Start a child process that runs the code, with its standard output in a pipe. The caller ends it."""
    return subprocess.Popen(
        [sys.executable, "-c", code, *arguments], stdout=subprocess.PIPE, stdin=subprocess.DEVNULL, text=True
    )


def plain_frame(message: object) -> bytes:
    """Return the frame of a message in a run without a secret."""
    return wire.encode_frame(wire.encode_body(message), SessionCipher())


def read_to_end(sock: socket.socket) -> bytes:
    """Return all data until the other side closes or resets the connection."""
    received = bytearray()
    with contextlib.suppress(ConnectionResetError):
        while chunk := sock.recv(1 << 16):
            received += chunk
    return bytes(received)
