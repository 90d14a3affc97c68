"""A lasting connection to another vault. It reconnects every second, and notices a dead peer within two seconds.

A dead host does not close its connections. So each side sends at least one message every half second.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from functools import partial

from lmres.gemini.protocol import messages
from lmres.gemini.protocol.messages import VaultMessage, VaultPeer
from lmres.gemini.vault.services import Services
from lmres.gemini.wire.channel import VaultChannel
from lmres.system.handshake import VAULT, shake_hands

PING_S = 0.5
RETRY_S = 1.0
SILENCE_S = 2.0
_CONNECT_S = 2.0


class VaultLink:
    """A connection to one vault. ``on_up`` is called after each handshake, ``on_down`` when the connection is lost."""

    def __init__(
        self,
        services: Services,
        peer: VaultPeer,
        *,
        on_up: Callable[[], None],
        on_down: Callable[[str], None],
        on_message: Callable[[VaultMessage], None],
    ) -> None:
        self.peer = peer
        self.up = False
        self.reason = "no connection yet"
        self._services = services
        self._on_up = on_up
        self._on_down = on_down
        self._on_message = on_message
        self._channel: VaultChannel | None = None
        self._closed = False
        self._heard_s = 0.0
        self._last_reason = ""
        self._connect()

    def send(self, message: VaultMessage) -> None:
        """Send a message. It is dropped while there is no connection, since ``on_up`` sends everything again."""
        if self._channel is not None and self.up:
            self._channel.send(message)

    def close(self) -> None:
        self._closed = True
        if self._channel is not None:
            self._channel.close("it is no longer needed")

    # -- connecting

    def _connect(self) -> None:
        if not self._closed:
            self._services.connecting.run(self._open, self._connected)

    def _open(self) -> socket.socket:
        """Connect, in a thread. Raises OSError."""
        sock = socket.create_connection((self.peer.address, self.peer.port), _CONNECT_S)
        try:
            if sock.getsockname() == sock.getpeername():
                raise ConnectionRefusedError("no vault listens there")  # the socket has met itself on a free local port
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            shake_hands(sock, VAULT, self._services.secret)
        except OSError:
            sock.close()
            raise
        return sock

    def _connected(self, sock: socket.socket | None, error: Exception | None) -> None:
        if sock is None:
            self._failed(f"{getattr(error, 'strerror', None) or error}")
            return
        if self._closed:
            sock.close()
            return
        self._heard_s = self._services.loop.attended_s
        self._channel = VaultChannel(self._services.loop, sock, on_message=self._receive, on_close=self._lost)
        options = self._services.options
        self._channel.send(messages.VaultHello(run_id=options.run_id, node_id=options.node_id))
        self._services.loop.after(PING_S, partial(self._ping, self._channel))

    # -- connected

    def _receive(self, channel: VaultChannel, message: VaultMessage) -> None:
        self._heard_s = self._services.loop.attended_s
        match message:
            case messages.VaultWelcome():
                if message.node_id != self.peer.node_id:
                    channel.close(f"{message.node_id} answered instead")
                    return
                self.up = True
                self.reason = ""
                self._last_reason = ""
                self._on_up()
            case messages.ClientRefused():
                channel.close(message.why)
            case messages.Pong():
                pass
            case _:
                self._on_message(message)

    def _ping(self, channel: VaultChannel) -> None:
        if channel.closed:
            return
        silent_s = self._services.loop.attended_s - self._heard_s
        if silent_s > SILENCE_S:
            channel.close(f"no message for {silent_s:.1f} s")
            return
        channel.send(messages.Ping())
        self._services.loop.after(PING_S, partial(self._ping, channel))

    def _lost(self, channel: VaultChannel, reason: str) -> None:
        if channel is not self._channel:
            return
        self._channel = None
        self._failed(reason)

    def _failed(self, reason: str) -> None:
        was_up, self.up = self.up, False
        self.reason = reason
        if self._closed:
            return
        if reason != self._last_reason:
            self._last_reason = reason
            peer = self.peer
            self._services.log(f"no connection to {peer.node_id} at {peer.address}:{peer.port}: {reason}. Trying again")
        if was_up:
            self._on_down(reason)
        self._services.loop.after(RETRY_S, self._connect)
