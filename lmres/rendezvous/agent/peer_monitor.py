"""Detect dead agents before their leases expire, through connections to the ring neighbours (see ``peer_loss``).

After the handshake, each side sends a ``PeerHello``. The connection then stays idle until one side sends ``BYE`` to
announce a graceful close.

If a connection breaks without ``BYE``, the monitor reconnects. If the peer responds, the new connection replaces the
broken connection. Otherwise the next control cycle publishes ``PeerLoss``, which is withdrawn if the peer reappears.
Only previously connected peers are reported, because an address that was never reachable proves nothing.

The same port answers the requests of the site check (``site.probe``) and of a group without its store
(``storeless_link``), so these need no ports of their own.

Each connection has an asyncio task, and all tasks share one thread. If the listener cannot be opened or the thread
fails, the agent keeps running, and dead agents are detected when their leases expire.
"""

import asyncio
import contextlib
import errno
import functools
import logging
import socket
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TypeVar

from lmres.errors import NotTrusted, RecordError
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.peer_loss import DisconnectKind, ReconnectResult, indicates_peer_death, ring_neighbours
from lmres.rendezvous.protocol.records import Member, PeerLoss
from lmres.system.auth import Secret
from lmres.system.daemon_threads import run_in_daemon_thread
from lmres.system.framing import FrameReader, frame
from lmres.system.handshake import PEERS, ForeignService, Handshake, perform_handshake
from lmres.system.listen import ANY_PORT, PortRange, listen_on

log = logging.getLogger("lmres")

MAX_FRAME_BYTES = 4096
BYE = b"bye"
CONNECT_TIMEOUT_S = 0.5
"""Timeout for the TCP handshake, which only involves the peer's kernel."""
HELLO_TIMEOUT_S = 5.0
FIRST_RETRY_S = 0.25
MAX_RETRY_S = 15.0
MAX_EARLY_CLOSES = 3
"""Maximum number of connection attempts while the peer accepts and then closes without a reply.

The peer's listener may be shutting down, or about to become available again.
"""
MAX_ACCEPTED = 64
CLOSE_TIMEOUT_S = 2.0
KEEPALIVE = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 3),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 3),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 5),
)
"""TCP keepalive options. Only an optimization: a rebooted host replies with a reset, which reveals the loss early."""
_NOT_TRUSTED = b"not trusted"
_CLOSED_ERRNOS = frozenset({errno.ECONNRESET, errno.EPIPE, errno.ECONNABORTED, errno.ENOTCONN})

T = TypeVar("T")
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerHello:
    """The first message in each direction, which identifies the sender.

    Attributes:
        to: The incarnation that the connecting agent expects to reach. Empty in the reply.
    """

    run: str
    node_id: str
    incarnation: str
    to: str = ""

    def encode(self) -> bytes:
        return frame(encode(self).encode())


def read_hello(body: bytes) -> PeerHello | None:
    """Decode a frame as a ``PeerHello``, or return None if it is invalid."""
    try:
        return decode(PeerHello, body.decode("utf-8", "replace"))
    except RecordError:
        return None


def request_from_peer(sock: socket.socket, secret: Secret | None, request: object, reply_type: type[T]) -> T:
    """Send one request on a new connection to another agent's port, within the socket's timeout, and return the reply.

    Args:
        sock: The connection, before the handshake.
        secret: The run's secret, if it has one.
        request: The message to send.
        reply_type: The type to decode the reply as.

    Raises:
        OSError, NotTrusted, RecordError: If no valid reply arrives.
    """
    perform_handshake(sock, PEERS, secret, timeout_s=sock.gettimeout() or HELLO_TIMEOUT_S)
    sock.sendall(frame(encode(request).encode()))
    frames = FrameReader(MAX_FRAME_BYTES)
    while (body := frames.next()) is None:
        data = sock.recv(frames.missing_bytes)
        if not data:
            raise ConnectionError("the connection was closed")
        frames.feed(data)
    return decode(reply_type, bytes(body).decode(errors="replace"))


@dataclass(slots=True, eq=False)
class _Peer:
    """The connection state for one incarnation of another agent.

    Attributes:
        is_neighbour: Whether this agent maintains an outbound connection to the peer.
        disconnect: How the last connection broke, until the reconnect attempt has finished.
        loss_report: The latest report that the peer was lost, which may have been withdrawn.
        connect_task: The task that connects to the peer.
        retry_now: Interrupts the backoff of that task.
    """

    node_id: str
    incarnation: str
    is_neighbour: bool = False
    disconnect: DisconnectKind | None = None
    loss_report: PeerLoss | None = None
    connect_task: asyncio.Task[None] | None = None
    retry_now: asyncio.Event = field(default_factory=asyncio.Event)

    def record_disconnect(self, disconnect: DisconnectKind) -> None:
        if self.disconnect is not DisconnectKind.CLOSED:
            self.disconnect = disconnect


class PeerMonitor:
    """Maintains connections to this agent's ring neighbours in a background thread, and reports dead peers.

    Other threads may call the public methods and read the public attributes.

    Args:
        run: The run's key. Peers of other runs are rejected.
        address: The local address to listen on.
        wake: Called when ``loss_reports`` changes.
        secret: The run's shared secret. Peers that do not know it are rejected.
        ports: The range from which the listening port is chosen.

    Attributes:
        port: The listening port, or 0 if none could be opened.
        loss_reports: The ``PeerLoss`` records to publish.
        connected: The incarnations to which a connection is open.
    """

    def __init__(
        self,
        *,
        run: str,
        address: str,
        wake: Callable[[], None],
        secret: Secret | None = None,
        ports: PortRange = ANY_PORT,
    ) -> None:
        self._run_key = run
        self._wake = wake
        self._secret = secret
        self.loss_reports: tuple[PeerLoss, ...] = ()
        self.connected: frozenset[str] = frozenset()
        self._listener: socket.socket | None = None
        self.port = 0
        try:
            _, host = _resolve(address, 0)
            self._listener = listen_on(host, ports)
        except OSError as error:
            log.warning(
                "failed to open a port on %s (%s); training continues, but if this agent dies, the other agents may "
                "not notice until heartbeat.timeout_s has passed",
                address,
                error,
            )
        else:
            _, self.port, *_ = self._listener.getsockname()

        self._last_membership: tuple[Member, tuple[Member, ...]] | None = None
        self._me: Member | None = None
        self._members: dict[str, Member] = {}
        self._peers: dict[str, _Peer] = {}
        self._connection_counts: Counter[str] = Counter()
        self._accepted: dict[asyncio.Task[None], _Peer | None] = {}  # Inbound connections.
        self._loss_count = 0
        self._responders: tuple[Callable[[bytes], bytes], ...] = ()
        self._loop = asyncio.new_event_loop()
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=self._run_guarded, name="lmres-peers", daemon=True)

    # -- called from other threads -------------------------------------------------------------------------------------

    def start(self, answer: Callable[[bytes], bytes] = lambda _: b"") -> None:
        """Start the thread. ``answer`` replies to a first frame that is no ``PeerHello``, in a thread of its own."""
        self._responders = (answer,)
        self._thread.start()

    def add_responder(self, answer: Callable[[bytes], bytes]) -> None:
        """Offer the frames that have got no reply to one more function. Call after ``start``."""
        self._responders += (answer,)

    def set_members(self, me: Member, members: tuple[Member, ...]) -> None:
        """Update the live members that form the ring. They exclude ``me`` while this agent is not registered."""
        if self._last_membership is not None:
            previous_me, previous_members = self._last_membership
            if previous_me is me and previous_members is members:
                return
        self._last_membership = (me, members)
        with contextlib.suppress(RuntimeError):  # The event loop is already closed.
            self._loop.call_soon_threadsafe(self._apply_members, me, members)

    def close(self) -> None:
        """Close all connections gracefully and stop the thread, with a timeout."""
        if self._thread.ident is None:
            self._release()
            return
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join(CLOSE_TIMEOUT_S)
        if self._thread.is_alive():
            log.warning(
                "the connections to other agents did not close within %.0f s; continuing the shutdown", CLOSE_TIMEOUT_S
            )

    # -- event loop thread ---------------------------------------------------------------------------------------------

    def _run_guarded(self) -> None:
        try:
            self._loop.run_until_complete(self._serve())
        except Exception:
            log.exception(
                "failed to monitor the connections to other agents; training continues, but a dead agent may not be "
                "noticed until heartbeat.timeout_s has passed"
            )
        finally:
            self._release()

    def _release(self) -> None:
        self.loss_reports = ()
        self.connected = frozenset()
        self._loop.close()
        if self._listener is not None:
            self._listener.close()

    async def _serve(self) -> None:
        server = None
        if self._listener is not None:
            server = await asyncio.start_server(self._accept, sock=self._listener, limit=MAX_FRAME_BYTES)
        await self._closing.wait()
        if server is not None:
            server.close()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            # Cancel repeatedly: before Python 3.12, ``wait_for`` swallows a cancellation that races with its result.
            await asyncio.wait(tasks, timeout=0.1)
        await asyncio.sleep(0)  # The event loop closes the sockets in its next tick.

    def _publish(self) -> None:
        """Refresh the public attributes, and wake the control thread if the loss reports have changed."""
        self.connected = frozenset(self._connection_counts)
        reports = [peer.loss_report for peer in self._peers.values() if peer.loss_report is not None]
        loss_reports = tuple(sorted(reports, key=lambda report: report.number))
        if loss_reports != self.loss_reports:
            self.loss_reports = loss_reports
            self._wake()

    # -- members ------------------------------------------------------------------------------------------------------

    def _apply_members(self, me: Member, members: tuple[Member, ...]) -> None:
        """Disconnect from members that have left, and connect to new neighbours."""
        is_new_incarnation = self._me is None or self._me.incarnation != me.incarnation
        self._me = me
        self._members = {member.incarnation: member for member in members}
        for peer in list(self._peers.values()):
            if is_new_incarnation or peer.incarnation not in self._members:
                self._remove_peer(peer)

        current_neighbours = {member.incarnation: member for member in ring_neighbours(members, me)}
        for peer in self._peers.values():
            if peer.is_neighbour and peer.incarnation not in current_neighbours:
                peer.is_neighbour = False
                if peer.connect_task is not None and peer.disconnect is None:
                    peer.connect_task.cancel()
                    peer.connect_task = None

        for incarnation, member in current_neighbours.items():
            peer = self._get_or_add_peer(member.node_id, incarnation)
            if not peer.is_neighbour:
                peer.is_neighbour = True
                self._connect_now(peer)
        self._publish()

    def _remove_peer(self, peer: _Peer) -> None:
        del self._peers[peer.incarnation]
        if peer.connect_task is not None:
            peer.connect_task.cancel()
        for task, inbound_peer in self._accepted.items():
            if inbound_peer is peer:
                task.cancel()

    def _get_or_add_peer(self, node_id: str, incarnation: str) -> _Peer:
        return self._peers.setdefault(incarnation, _Peer(node_id=node_id, incarnation=incarnation))

    def _mark_alive(self, peer: _Peer) -> None:
        peer.disconnect = None
        if peer.loss_report is not None:
            peer.loss_report = replace(peer.loss_report, back=True)
        self._publish()

    # -- outbound connections ------------------------------------------------------------------------------------------

    def _connect_now(self, peer: _Peer) -> None:
        peer.retry_now.set()
        if peer.connect_task is None or peer.connect_task.done():
            peer.connect_task = self._loop.create_task(self._maintain_connection(peer))

    async def _maintain_connection(self, peer: _Peer) -> None:
        """Keep a neighbour connected, retrying with backoff. Any other peer is only probed once for liveness."""
        backoff_s = FIRST_RETRY_S
        while True:
            peer.retry_now.clear()
            result = await self._connect(peer)
            # Before Python 3.12, ``wait_for`` swallows a cancellation that races with its result.
            if self._peers.get(peer.incarnation) is not peer:
                if not isinstance(result, ReconnectResult):
                    _close_gracefully(result)
                return
            if isinstance(result, ReconnectResult):
                self._report_if_dead(peer, result)
            else:
                backoff_s = FIRST_RETRY_S
                self._mark_alive(peer)
                if not peer.is_neighbour:
                    _close_gracefully(result)
                    return
                disconnect = await self._wait_for_disconnect(peer, result)
                if disconnect is not None:
                    peer.record_disconnect(disconnect)
                    continue

            if not peer.is_neighbour:
                return
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(peer.retry_now.wait(), backoff_s)
            backoff_s = min(2 * backoff_s, MAX_RETRY_S)

    async def _connect(self, peer: _Peer) -> Streams | ReconnectResult:
        """Connect to a peer and verify its identity. Return the open streams, or the reason for the failure."""
        member = self._members.get(peer.incarnation)
        me = self._me
        if member is None or me is None or not member.pulse_port:
            return ReconnectResult.NO_RESPONSE
        hello = PeerHello(run=self._run_key, node_id=me.node_id, incarnation=me.incarnation, to=peer.incarnation)
        for _ in range(MAX_EARLY_CLOSES):
            try:
                family, host = _resolve(member.address, member.pulse_port)
                connecting = asyncio.open_connection(host, member.pulse_port, family=family, limit=MAX_FRAME_BYTES)
                streams = await asyncio.wait_for(connecting, CONNECT_TIMEOUT_S)
            except asyncio.TimeoutError:
                return ReconnectResult.NO_RESPONSE
            except OSError as error:
                is_refusal = error.errno == errno.ECONNREFUSED or error.errno in _CLOSED_ERRNOS
                if is_refusal:
                    return ReconnectResult.REFUSED
                return ReconnectResult.NO_RESPONSE

            body = await _exchange_hello(streams, Handshake(PEERS, self._secret, is_server=False), hello.encode())
            reply = read_hello(body) if body else None
            if reply is not None and reply.run == self._run_key and reply.incarnation == peer.incarnation:
                return streams

            _, writer = streams
            writer.close()
            if body is None:  # Accepted without a reply: the process is stopped, not dead.
                return ReconnectResult.LISTENING
            if body:  # Another process owns the port now.
                return ReconnectResult.REFUSED
        return ReconnectResult.REFUSED

    def _report_if_dead(self, peer: _Peer, result: ReconnectResult) -> None:
        """Create a ``PeerLoss`` report if the disconnect and the failed reconnect show that the peer is dead."""
        disconnect = peer.disconnect
        peer.disconnect = None
        is_reported = peer.loss_report is not None and not peer.loss_report.back
        if disconnect is not None and not is_reported and indicates_peer_death(disconnect, result):
            self._loss_count += 1
            peer.loss_report = PeerLoss(
                node_id=peer.node_id,
                incarnation=peer.incarnation,
                by="",
                by_incarnation="",
                number=self._loss_count,
                refused=result is ReconnectResult.REFUSED,
            )
            self._publish()

    # -- inbound connections -------------------------------------------------------------------------------------------

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve an inbound connection until it closes. If it breaks, probe whether the peer is alive."""
        task = asyncio.current_task()
        assert task is not None
        self._accepted[task] = None
        try:
            if len(self._accepted) > MAX_ACCEPTED:
                return
            peer = await self._answer_hello((reader, writer))
            if peer is None:
                return

            self._accepted[task] = peer
            self._mark_alive(peer)
            disconnect = await self._wait_for_disconnect(peer, (reader, writer))
            # Probe only after the last connection has broken, since a dead peer breaks all its connections.
            if disconnect is not None and not self._connection_counts[peer.incarnation]:
                peer.record_disconnect(disconnect)
                self._connect_now(peer)
        except asyncio.CancelledError:  # Cancelled by this class. If re-raised, asyncio would log an error.
            return
        finally:
            del self._accepted[task]
            writer.close()

    async def _answer_hello(self, streams: Streams) -> _Peer | None:
        """Reply to an inbound hello. Return the peer, or None if the hello is invalid or meant for another agent."""
        body = await _exchange_hello(streams, Handshake(PEERS, self._secret, is_server=True))
        hello = read_hello(body or b"")
        _, writer = streams
        if hello is None and body and body is not _NOT_TRUSTED:
            writer.write(await asyncio.wrap_future(run_in_daemon_thread(lambda: self._answer(body))))
        me = self._me
        if hello is None or me is None or hello.run != self._run_key:
            return None
        writer.write(PeerHello(run=self._run_key, node_id=me.node_id, incarnation=me.incarnation).encode())
        if hello.to == me.incarnation:
            return self._get_or_add_peer(hello.node_id, hello.incarnation)
        return None

    def _answer(self, body: bytes) -> bytes:
        return next(filter(None, (answer(body) for answer in self._responders)), b"")

    # -- both directions -----------------------------------------------------------------------------------------------

    async def _wait_for_disconnect(self, peer: _Peer, streams: Streams) -> DisconnectKind | None:
        """Wait until an open connection ends. Return how it broke, or None if the peer closed it gracefully."""
        reader, writer = streams
        with contextlib.suppress(OSError):
            for option in KEEPALIVE:
                writer.get_extra_info("socket").setsockopt(*option)
        self._connection_counts[peer.incarnation] += 1
        self._publish()

        try:
            while (body := await _read_frame(reader)) != BYE:
                if not body:
                    return DisconnectKind.CLOSED
            return None
        except RecordError:  # Oversized frame.
            return DisconnectKind.CLOSED
        except OSError as error:
            if error.errno in _CLOSED_ERRNOS:
                return DisconnectKind.CLOSED
            return DisconnectKind.SILENT
        except asyncio.CancelledError:
            _close_gracefully(streams)
            raise
        finally:
            writer.close()
            self._connection_counts[peer.incarnation] -= 1
            if self._connection_counts[peer.incarnation] == 0:
                del self._connection_counts[peer.incarnation]
            self._publish()


def _close_gracefully(streams: Streams) -> None:
    _, writer = streams
    writer.write(frame(BYE))
    writer.close()


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    """Return the body of the next frame, empty at the end of the stream. Raises RecordError and OSError."""
    frames = FrameReader(MAX_FRAME_BYTES)
    while (body := frames.next()) is None:
        data = await reader.read(frames.missing_bytes)
        if not data:
            return b""
        frames.feed(data)
    return bytes(body)


async def _exchange_hello(streams: Streams, handshake: Handshake, hello: bytes = b"") -> bytes | None:
    """Perform the handshake, send ``hello``, and read the peer's first frame.

    Returns:
        The frame's body, empty bytes if the connection was closed, or None on a timeout. For an untrusted peer, a
        placeholder that is not a valid ``PeerHello``.
    """
    reader, writer = streams

    async def exchange() -> bytes:
        writer.write(handshake.take_output())
        while not handshake.is_done:
            try:
                handshake.feed(await reader.read(handshake.missing_bytes))
            finally:
                writer.write(handshake.take_output())
        writer.write(hello)
        return await _read_frame(reader)

    try:
        return await asyncio.wait_for(exchange(), HELLO_TIMEOUT_S)
    except asyncio.TimeoutError:
        return None
    except NotTrusted as error:
        if not isinstance(error, ForeignService):  # Its message varies, which would defeat the deduplication.
            _warn_once(str(error))
        return _NOT_TRUSTED
    except (OSError, RecordError):  # Broken connection or oversized frame.
        return b""
    except asyncio.CancelledError:
        _close_gracefully(streams)  # The peer may already consider the connection established.
        raise


@functools.cache
def _warn_once(reason: str) -> None:
    """Log a rejected handshake once per reason, so that untrusted clients cannot flood the log."""
    log.warning("a connection between agents was refused during the handshake (logged only once): %s", reason)


def _resolve(address: str, port: int) -> tuple[socket.AddressFamily, str]:
    """Resolve an address. It is numeric, unless the user gave a name (``--local-addr``)."""
    family, _, _, _, socket_address = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
    host, *_ = socket_address
    return family, str(host)
