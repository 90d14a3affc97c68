"""Keep connections to the neighbours in the ring, to learn at once that an agent has died (``peer_loss``).

After the handshake each side greets the other with its run, node and incarnation. The caller adds the incarnation that
it expects. Then the connection is silent until one side sends ``bye``, which says that its end is no failure.

If a connection breaks without a goodbye, the peer is called again. If it answers, it is alive and the new connection
replaces the old one. If it does not, the next round publishes ``PeerLoss``, and withdraws it when the peer is heard
again. So only a peer that was connected before can be reported: an address that was never reached proves nothing.

Each connection has its own task, in one thread. Without a listener, or if this thread fails, the agent continues, and
dead agents are noticed when their leases expire.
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

from lmres.errors import NotTrusted, RecordError
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.peer_loss import DisconnectKind, ReconnectResult, indicates_peer_death, ring_neighbours
from lmres.rendezvous.protocol.records import Member, PeerLoss
from lmres.system.auth import Secret
from lmres.system.framing import FrameReader, frame
from lmres.system.handshake import PEERS, ForeignService, Handshake
from lmres.system.listen import ANY_PORT, PortRange, listen_on

log = logging.getLogger("lmres")

MAX_FRAME_BYTES = 4096
BYE = b"bye"
CONNECT_TIMEOUT_S = 0.5
"""How long the peer's kernel may take to answer a call."""
HELLO_TIMEOUT_S = 5.0
FIRST_RETRY_S = 0.25
MAX_RETRY_S = 15.0
MAX_EARLY_CLOSES = 3
"""Number of calls that may be accepted and closed without a word. The listener may be closing, or about to return."""
MAX_ACCEPTED = 64
CLOSE_TIMEOUT_S = 2.0
KEEPALIVE = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 3),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 3),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 5),
)
"""A host that has rebooted answers a keepalive with a reset, which shows the death early. Nothing depends on it."""
_CLOSED_ERRNOS = frozenset({errno.ECONNRESET, errno.EPIPE, errno.ECONNABORTED, errno.ENOTCONN})

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerHello:
    """A greeting. ``to``: the incarnation that the caller expects, empty in the answer."""

    run: str
    node_id: str
    incarnation: str
    to: str = ""

    def encode(self) -> bytes:
        return frame(encode(self).encode())


def read_hello(body: bytes) -> PeerHello | None:
    """Return the greeting, or None if the frame is not a valid one."""
    try:
        return decode(PeerHello, body.decode("utf-8", "replace"))
    except RecordError:
        return None


@dataclass(slots=True, eq=False)
class _Peer:
    """One peer.

    - ``wanted``: this agent keeps a connection to it.
    - ``how``: how a connection broke, while this is being checked. ``parted``: the last report of a break.
    - ``caller``: the task that calls it.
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
    """The thread that keeps the connections to the neighbours.

    Other threads may call ``follow`` and ``close`` and read ``port``, ``parted`` and ``connected``.

    ``parted``: records for the other agents. ``connected``: the incarnations to which a connection is open.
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
        """``secret``: that of the run. Peers that do not know it are not heard."""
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
        self._accepted: dict[asyncio.Task[None], _Peer | None] = {}  # the connections that others have opened
        self._loss_count = 0
        self._loop = asyncio.new_event_loop()
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=self._run_guarded, name="lmres-peers", daemon=True)

    # -- for other threads --------------------------------------------------------------------------------------------

    def start(self) -> None:
        self._thread.start()

    def set_members(self, me: Member, members: tuple[Member, ...]) -> None:
        """Pass on the live members. ``me`` is not among them while this agent is not registered."""
        if self._last_membership is not None:
            previous_me, previous_members = self._last_membership
            if previous_me is me and previous_members is members:
                return
        self._last_membership = (me, members)
        with contextlib.suppress(RuntimeError):  # the thread has ended
            self._loop.call_soon_threadsafe(self._apply_members, me, members)

    def close(self) -> None:
        """Say goodbye and close all connections, within a limited time."""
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

    # -- the thread ---------------------------------------------------------------------------------------------------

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
            # Repeated, because ``wait_for`` loses a cancellation that comes with its result (until Python 3.12).
            await asyncio.wait(tasks, timeout=0.1)
        await asyncio.sleep(0)  # the loop closes the sockets in its next turn

    def _publish(self) -> None:
        self.connected = frozenset(self._connection_counts)
        reports = [peer.loss_report for peer in self._peers.values() if peer.loss_report is not None]
        loss_reports = tuple(sorted(reports, key=lambda report: report.number))
        if loss_reports != self.loss_reports:
            self.loss_reports = loss_reports
            self._wake()

    # -- members ------------------------------------------------------------------------------------------------------

    def _apply_members(self, me: Member, members: tuple[Member, ...]) -> None:
        """Close the connections to members that have left, and call new neighbours."""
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

    # -- connections that this agent opens ----------------------------------------------------------------------------

    def _connect_now(self, peer: _Peer) -> None:
        peer.retry_now.set()
        if peer.connect_task is None or peer.connect_task.done():
            peer.connect_task = self._loop.create_task(self._maintain_connection(peer))

    async def _maintain_connection(self, peer: _Peer) -> None:
        """Keep a connection to a neighbour. If the peer is not wanted, only find out whether it is alive."""
        backoff_s = FIRST_RETRY_S
        while True:
            peer.retry_now.clear()
            result = await self._connect(peer)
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
        """Call a peer and greet it. Return the open connection, or the answer that says why there is none."""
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
            if body is None:  # it accepts calls but stays silent: a stopped process, which is not dead
                return ReconnectResult.LISTENING
            if body:  # another process has the port now
                return ReconnectResult.REFUSED
        return ReconnectResult.REFUSED

    def _report_if_dead(self, peer: _Peer, result: ReconnectResult) -> None:
        """Judge the result of a call, together with the break that caused the call."""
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

    # -- connections that others open ---------------------------------------------------------------------------------

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a peer's connection until it ends. If it breaks, find out whether the peer is alive."""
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
            if (
                disconnect is not None and not self._connection_counts[peer.incarnation]
            ):  # a dead peer breaks the other connection too
                peer.record_disconnect(disconnect)
                self._connect_now(peer)
        except asyncio.CancelledError:  # by this class; asyncio would report the end of such a task as an error
            return
        finally:
            del self._accepted[task]
            writer.close()

    async def _answer_hello(self, streams: Streams) -> _Peer | None:
        """Answer a greeting. Return the caller, or None if it does not look for this agent."""
        body = await _exchange_hello(streams, Handshake(PEERS, self._secret, is_server=True))
        hello = read_hello(body or b"")
        me = self._me
        if hello is None or me is None or hello.run != self._run_key:
            return None
        _, writer = streams
        writer.write(PeerHello(run=self._run_key, node_id=me.node_id, incarnation=me.incarnation).encode())
        if hello.to == me.incarnation:
            return self._get_or_add_peer(hello.node_id, hello.incarnation)
        return None

    # -- any connection -----------------------------------------------------------------------------------------------

    async def _wait_for_disconnect(self, peer: _Peer, streams: Streams) -> DisconnectKind | None:
        """Wait until an open connection ends. Return how it broke, or None after a goodbye."""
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
        except RecordError:  # a frame that is too long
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
    """Do the handshake, send ``hello``, and return the other side's first frame. Empty: the connection was closed.
    None: the other side stays silent. No valid greeting: it is not trusted."""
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
        if not isinstance(error, ForeignService):  # its text differs each time
            _warn_once(str(error))
        return b"not trusted"
    except (OSError, RecordError):  # it broke, or the frame is too long
        return b""
    except asyncio.CancelledError:
        _close_gracefully(streams)  # the other side may have the connection open already
        raise


@functools.cache
def _warn_once(reason: str) -> None:
    """Strangers may connect at any rate, and must not fill the log."""
    log.warning("a connection between agents was refused during the handshake (logged only once): %s", reason)


def _resolve(address: str, port: int) -> tuple[socket.AddressFamily, str]:
    """Resolve an address. It is numeric, unless the user gave a name (``--local-addr``)."""
    family, _, _, _, socket_address = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
    host, *_ = socket_address
    return family, str(host)
