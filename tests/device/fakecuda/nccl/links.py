"""The connections of one communicator, over TCP. A dead peer is not reported: its messages never come.

That is how NVLink and InfiniBand behave. ``cut`` plants a failure of the network, which NCCL may or may not notice.
"""

from __future__ import annotations

import collections
import contextlib
import os
import pickle
import socket
import threading
from collections.abc import Iterable
from typing import Any

import torch.distributed as dist

REMOTE_ERROR = "remote process exited or there was a network error"
"""``ncclGetErrorString(ncclRemoteError)``, in NCCL's ``src/init.cc``."""
_COMPLETION_ERROR = "NET/IB: Got completion from peer 10.0.0.2<41000> with status=12 opcode=0 len=0 vendor err 129"
"""What NCCL's ``src/transport/net_ib.cc`` logs when InfiniBand's retries are exhausted."""
_cut: bool | None = None
"""None while the network works. Afterwards, whether NCCL notices the failure."""


def cut(*, is_reported: bool) -> None:
    global _cut
    _cut = is_reported


class Unreachable(Exception):
    """A peer has ended before the connection was made. Each backend has its own exception for that."""


class Aborted(dist.DistBackendError):
    """The communicator was aborted meanwhile."""


class Links:
    """Carries messages between ranks. Those of one sender and one channel keep their order."""

    def __init__(self, store: dist.Store, rank: int, size: int) -> None:
        self.rank, self.size, self.is_aborted = rank, size, False
        self.async_error = ""
        """``ncclGetLastError``, once ``ncclCommGetAsyncError`` returns ``ncclRemoteError``."""
        self._store, self._key = store, ""
        self._changed, self._connecting = threading.Condition(), threading.Lock()
        self._inbox: dict[tuple[int, str], collections.deque[Any]] = collections.defaultdict(collections.deque)
        self._outgoing: dict[int, tuple[socket.socket, threading.Lock]] = {}
        self._sockets: list[socket.socket] = []

    def meet(self, timeout_s: float) -> None:
        """Wait until all ranks have called this. Raises Aborted or TimeoutError."""
        for peer in range(self.size):
            self.put(peer, "meeting", None)
        for peer in range(self.size):
            self.take(peer, "meeting", timeout_s)

    def connect(self, peers: Iterable[int]) -> None:
        """Wait until these ranks have connected too. Raises Aborted."""
        with self._connecting:
            new = sorted({*peers} - {self.rank, *self._outgoing})
            for peer in new:
                self._key = self._key or self._listen()
                host, port = self._store.get(f"{self._key}/{peer}").decode().split()
                try:
                    link = socket.create_connection((host, int(port)))
                except OSError as error:
                    # ``socketStartConnect`` in NCCL's ``src/misc/socket.cc``
                    message = f"socketStartConnect: Connect to {host}<{port}> failed : {error.strerror}"
                    raise Unreachable(message) from error
                link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._sockets.append(link)
                self._outgoing[peer] = link, threading.Lock()
                self.put(peer, "hello", None)
            for peer in new:
                self.take(peer, "hello")

    def _listen(self) -> str:
        """Publish this rank's address. Return the folder of the keys, which is new for each group of the same name."""
        host = os.environ.get("FAKECUDA_ADDRESS", "127.0.0.1")
        server = socket.create_server((host, 0))
        self._sockets.append(server)
        threading.Thread(target=self._accept, args=(server,), name="fakecuda-nccl", daemon=True).start()
        key = f"nccl/{self._store.add(f'nccl/communicators/{self.rank}', 1)}"
        self._store.set(f"{key}/{self.rank}", f"{host} {server.getsockname()[1]}")
        return key

    def _accept(self, server: socket.socket) -> None:
        with contextlib.suppress(OSError):  # closed
            while True:
                link, _ = server.accept()
                self._sockets.append(link)
                threading.Thread(target=self._read, args=(link,), name="fakecuda-nccl", daemon=True).start()

    def _read(self, link: socket.socket) -> None:
        with contextlib.suppress(OSError, EOFError, pickle.UnpicklingError), link.makefile("rb") as file:
            while True:
                message = pickle.load(file)
                if _cut is None:
                    self._deliver(*message)

    def _deliver(self, sender: int, channel: str, message: Any) -> None:
        with self._changed:
            self._inbox[sender, channel].append(message)
            self._changed.notify_all()

    def put(self, peer: int, channel: str, message: Any) -> None:
        """Send a message, which the peer keeps until it asks for it."""
        if self.is_aborted:
            raise Aborted
        if peer == self.rank:
            self._deliver(peer, channel, message)
            return
        if _cut is not None:
            self.async_error = _COMPLETION_ERROR if _cut else ""
            return
        link, lock = self._outgoing[peer]
        with lock, contextlib.suppress(OSError):  # the peer is dead
            link.sendall(pickle.dumps((self.rank, channel, message)))

    def take(self, peer: int, channel: str, timeout_s: float | None = None) -> Any:
        """Wait for the next message. Raises TimeoutError, or Aborted if the message is missing or invalid."""
        with self._changed:
            waiting, invalid = self._inbox[peer, channel], self._inbox[peer, "invalid"]
            if not self._changed.wait_for(lambda: waiting or invalid or self.is_aborted, timeout_s):
                raise TimeoutError
            if invalid or self.is_aborted:
                raise Aborted
            return waiting.popleft()

    def abort(self) -> None:
        """End all waits, now and later.

        An aborted kernel stops waiting, but may still write to its peers. With ``FAKECUDA_ABORT_SPREADS``, their
        kernels therefore end too, with wrong results and without an error.
        """
        if os.environ.get("FAKECUDA_ABORT_SPREADS") and not self.is_aborted:
            for peer in list(self._outgoing):
                self.put(peer, "invalid", None)
        with self._changed:
            self.is_aborted = True
            self._changed.notify_all()
        for each in self._sockets:
            with each, contextlib.suppress(OSError):  # not connected any more
                each.shutdown(socket.SHUT_RDWR)
