"""Outgoing connections to other vaults: persistent control links, and clients for fetching parts.

A dead host does not close its connections, so a control link exchanges a ping every second. The link detects a dead
peer within three seconds, and then tries to reconnect every second.
"""

import math
import socket
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from functools import partial

from lmres.gemini.protocol import messages
from lmres.gemini.protocol.messages import VaultMessage, VaultPeer
from lmres.gemini.vault.replication.transfer import Puller, PullLimits
from lmres.gemini.vault.services import VaultServices
from lmres.gemini.wire.channel import VaultChannel
from lmres.system.handshake import VAULT, perform_handshake

RECONNECT_INTERVAL_S = 1.0
IDLE_TIMEOUT_S = 2.0
_CONNECT_TIMEOUT_S = 2.0


@dataclass(eq=False)
class VaultLink:
    """A control connection to another vault that reconnects automatically until it is closed.

    Attributes:
        on_connected: Called after each successful handshake.
        on_message: Called with each message other than handshake replies and pings.
        on_disconnected: Called when an established connection is lost.
    """

    services: VaultServices
    peer: VaultPeer
    _: KW_ONLY
    on_connected: Callable[[], None]
    on_message: Callable[[VaultMessage], None]
    on_disconnected: Callable[[], None] = lambda: None
    is_connected: bool = False
    disconnect_reason: str = "no connection yet"
    _channel: VaultChannel | None = None
    _closed: bool = False
    _last_message_s: float = 0.0

    def __post_init__(self) -> None:
        self._connect()

    def send(self, message: VaultMessage) -> None:
        """Send a message, or drop it while disconnected. The owner must resend its state in ``on_connected``."""
        if self._channel is not None and self.is_connected:
            self._channel.send(message)

    def close(self) -> None:
        self._closed = True
        if self._channel is not None:
            self._channel.close("the connection is no longer needed")

    def _connect(self) -> None:
        if not self._closed:
            self.services.connect_executor.run(self._open_socket, self._on_socket_opened)

    def _open_socket(self) -> socket.socket:
        """Connect and authenticate on a background thread. Raise OSError on failure."""
        with socket.create_connection((self.peer.address, self.peer.port), _CONNECT_TIMEOUT_S) as sock:
            if sock.getsockname() == sock.getpeername():
                # The socket has connected to itself on a free local port.
                raise ConnectionRefusedError("no snapshot process is listening on this port")
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            perform_handshake(sock, VAULT, self.services.secret)
            return sock.dup()

    def _on_socket_opened(self, sock: socket.socket | None, error: Exception | None) -> None:
        if sock is None:
            self._on_failure(f"{getattr(error, 'strerror', None) or error}")
            return
        if self._closed:
            sock.close()
            return

        self._last_message_s = self.services.loop.active_time_s
        self._channel = VaultChannel(
            self.services.loop, sock, on_message=self._receive, on_close=lambda _, reason: self._on_failure(reason)
        )
        options = self.services.options
        self._channel.send(messages.VaultHello(run_id=options.run_id, node_id=options.node_id))
        self.services.loop.call_at_next_tick(partial(self._ping, self._channel))

    def _receive(self, channel: VaultChannel, message: VaultMessage) -> None:
        self._last_message_s = self.services.loop.active_time_s
        match message:
            case messages.VaultWelcome() if message.node_id != self.peer.node_id:
                channel.close(f"the vault at this address belongs to {message.node_id}")
            case messages.VaultWelcome():
                self.is_connected = True
                self.disconnect_reason = ""
                self.on_connected()
            case messages.ClientRefused():
                channel.close(message.why)
            case messages.Ping():
                pass
            case _:
                self.on_message(message)

    def _ping(self, channel: VaultChannel) -> None:
        """Send a ping every second, and close the channel if the peer is silent for more than ``IDLE_TIMEOUT_S``."""
        if channel.closed:
            return
        silent_s = self.services.loop.active_time_s - self._last_message_s
        if silent_s > IDLE_TIMEOUT_S:
            channel.close(f"no message received for {silent_s:.1f} s")
            return
        channel.send(messages.Ping())
        self.services.loop.call_at_next_tick(partial(self._ping, channel))

    def _on_failure(self, reason: str) -> None:
        was_up = self.is_connected
        previous_reason = self.disconnect_reason
        self.is_connected = False
        self.disconnect_reason = reason
        self._channel = None
        if self._closed:
            return

        if reason != previous_reason:
            peer = self.peer
            self.services.log(f"no connection to {peer.node_id} at {peer.address}:{peer.port}: {reason}. Trying again")
        if was_up:
            self.on_disconnected()
        self.services.loop.call_later(RECONNECT_INTERVAL_S, self._connect)


def create_puller(
    services: VaultServices, address: str, port: int, further: messages.PartAddresses, *, is_copy: bool
) -> Puller:
    """Create a client that fetches snapshot parts from another vault, over the fastest link.

    Args:
        services: This vault's shared resources.
        address: The other vault's main address.
        port: The port of the other vault's part server.
        further: The other vault's further addresses.
        is_copy: Whether the parts are for peer copies. If those are rate-limited, the per-chunk deadline is disabled.
    """
    options = services.options
    is_rate_limited = is_copy and options.copy_bytes_per_s is not None
    return Puller(
        address,
        port,
        run_id=options.run_id,
        secret=services.secret,
        limits=PullLimits(total_s=math.inf) if is_rate_limited else PullLimits(),
        links=services.links.get(address, further, options.part_addresses),
        spares_fast_link=lambda: is_copy and services.links.spares_fast_link,
        is_copy=is_copy,
    )
