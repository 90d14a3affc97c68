"""Let in only vaults that know the run's secret, without a thread for each: strangers may connect in any number."""

from __future__ import annotations

import socket
from collections.abc import Callable

from lmres.errors import NotTrusted
from lmres.gemini.wire.loop import Loop
from lmres.system.auth import ANSWER_BYTES, TIMEOUT_S, VAULT, Challenge, Secret

MAX_WAITING = 1024


class Entrance:
    """``admit`` gets each connection that is trusted; without a secret, all are."""

    def __init__(
        self, loop: Loop, secret: Secret | None, *, admit: Callable[[socket.socket], None], log: Callable[[str], None]
    ) -> None:
        self._loop, self._secret, self._admit, self._log = loop, secret, admit, log
        self._waiting: set[socket.socket] = set()

    def open(self, sock: socket.socket) -> None:
        """Handle a new connection."""
        if self._secret is None:
            self._admit(sock)
            return
        if len(self._waiting) >= MAX_WAITING:
            sock.close()
            return
        challenge, received = Challenge(self._secret, VAULT), bytearray()

        def read(_: int) -> None:
            try:
                data = sock.recv(ANSWER_BYTES - len(received))
                if not data:
                    raise NotTrusted("it has closed the connection")
                received.extend(data)
                if len(received) < ANSWER_BYTES:
                    return
                sock.sendall(challenge.check(bytes(received)))
            except BlockingIOError:
                return
            except OSError as error:
                self._drop(sock, str(error))
                return
            self._leave(sock)
            self._admit(sock)

        self._waiting.add(sock)
        sock.setblocking(False)
        self._loop.watch(sock, read)
        self._loop.after(TIMEOUT_S, lambda: self._drop(sock, "it has sent nothing"))
        try:
            sock.sendall(challenge.sent)  # the buffer of a new connection has room
        except OSError as error:
            self._drop(sock, str(error))

    def close(self) -> None:
        for sock in list(self._waiting):
            self._leave(sock)
            sock.close()

    def _drop(self, sock: socket.socket, why: str) -> None:
        if sock in self._waiting:
            self._log(f"refused a connection: {why}")
            self._leave(sock)
            sock.close()

    def _leave(self, sock: socket.socket) -> None:
        self._waiting.discard(sock)
        self._loop.unwatch(sock)
