"""The connections of one communicator, over loopback. A dead peer is not reported: its messages never come."""

from __future__ import annotations

import collections
import contextlib
import pickle
import socket
import threading
from collections.abc import Iterable
from typing import Any

import torch.distributed as dist

_HOST = "127.0.0.1"


class Aborted(dist.DistBackendError):
    """The communicator was aborted meanwhile."""


class Links:
    """Carries messages between ranks. Those of one sender and one channel keep their order."""

    def __init__(self, store: dist.Store, rank: int, size: int) -> None:
        self.rank, self.size, self.is_aborted = rank, size, False
        self._store, self._key = store, ""
        self._changed, self._connecting = threading.Condition(), threading.Lock()
        self._inbox: dict[tuple[int, str], collections.deque[Any]] = collections.defaultdict(collections.deque)
        self._outgoing: dict[int, tuple[socket.socket, threading.Lock]] = {}
        self._sockets: list[socket.socket] = []

    def connect(self, peers: Iterable[int]) -> None:
        """Wait until these ranks have connected too. Raises Aborted."""
        with self._connecting:
            new = sorted({*peers} - {self.rank, *self._outgoing})
            for peer in new:
                self._key = self._key or self._listen()
                port = int(self._store.get(f"{self._key}/{peer}"))
                try:
                    link = socket.create_connection((_HOST, port))
                except OSError as error:
                    raise dist.DistBackendError(
                        "NCCL error: remote process exited or there was a network error\nncclRemoteError: A call failed"
                        " possibly due to a network error or a remote process exiting prematurely.\nLast error:\n"
                        f"socketStartConnect: Connect to {_HOST}<{port}> failed : {error.strerror}"
                    ) from error
                link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._sockets.append(link)
                self._outgoing[peer] = link, threading.Lock()
                self.put(peer, "hello", None)
            for peer in new:
                self.take(peer, "hello")

    def _listen(self) -> str:
        """Publish this rank's port. Return the folder of the keys, which is new for each group of the same name."""
        server = socket.create_server((_HOST, 0))
        self._sockets.append(server)
        threading.Thread(target=self._accept, args=(server,), name="fakecuda-nccl", daemon=True).start()
        key = f"nccl/{self._store.add(f'nccl/communicators/{self.rank}', 1)}"
        self._store.set(f"{key}/{self.rank}", str(server.getsockname()[1]))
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
                self._deliver(*pickle.load(file))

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
        link, lock = self._outgoing[peer]
        with lock, contextlib.suppress(OSError):  # the peer is dead
            link.sendall(pickle.dumps((self.rank, channel, message)))

    def take(self, peer: int, channel: str) -> Any:
        """Wait for the next message. Raises Aborted."""
        with self._changed:
            waiting = self._inbox[peer, channel]
            self._changed.wait_for(lambda: waiting or self.is_aborted)
            if self.is_aborted:
                raise Aborted
            return waiting.popleft()

    def abort(self) -> None:
        """End all waits, now and later."""
        with self._changed:
            self.is_aborted = True
            self._changed.notify_all()
        for each in self._sockets:
            with each, contextlib.suppress(OSError):  # not connected any more
                each.shutdown(socket.SHUT_RDWR)
