"""The server for ``store_type=tcp``. It runs a ``StoreEngine`` in an asyncio event loop, and does not import torch.

The server is a separate process so that it outlives the agent that started it. It is the last process of a run to exit.

Rules:

1. The agent that binds the port hosts the store, and the server inherits the socket. If two agents on one host race,
   one of them fails to bind immediately, and clients that connect early wait in the listen queue.
2. The server exits once no agent needs it (see ``ServerLifetime``). It ignores termination signals that are sent to a
   whole terminal or job, because the agents receive them too and must still commit their last plan. SIGKILL always
   works.
3. A faulty client affects only its own connection. Frame sizes and output buffers are limited. A client that sends
   invalid data is disconnected with one log line, and a client that stops reading is disconnected after a timeout.
4. Timeouts only count ticks during which the process was running. After the process was suspended (by SIGSTOP, or with
   the machine), it reads all pending data before it checks for client timeouts.
5. If the run has a secret, the server only accepts clients that know it, and encrypts their traffic. Without a
   ``secret_file`` from the user, it creates that secret, and ``admission`` decides who gets it.
"""

import asyncio
import contextlib
import errno
import ipaddress
import json
import os
import resource
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from lmres.errors import ConfigError, NotTrusted, RecordError
from lmres.store.api import Delete, DeletePrefix, Op, Put, TxnRejected, TxnResult, area_of, check_wait
from lmres.store.tcp import wire
from lmres.store.tcp.admission import Admission, Demand, Refusal
from lmres.store.tcp.engine import StoreEngine
from lmres.store.tcp.host_list import HostList
from lmres.system import oom_score
from lmres.system.addresses import local_addresses, parse_address
from lmres.system.auth import Secret, random_secret, read_secret
from lmres.system.daemon import init_daemon, log, start_detached
from lmres.system.encryption import SessionCipher
from lmres.system.framing import FrameReader
from lmres.system.handshake import STORE, Handshake
from lmres.system.sockets import LISTEN_BACKLOG, enable_keepalive
from lmres.system.user_secret import try_read_secret

MAX_CONNECTIONS = 32_768
"""An agent has up to five connections. The hard limit on open files may allow fewer (see ``connection_limit``)."""
_RESERVED_FILES = 64
MAX_OPEN_FILES = MAX_CONNECTIONS + _RESERVED_FILES
_TICK_S = 0.05
_DISMISSED_TIMEOUT_S = 3
_STEADY_TICK_S = 0.8
"""The tick interval while all agents are connected. It is longer because each tick takes CPU time from training."""
_SUSPEND_THRESHOLD_S = 1.0
_RECEIVE_BYTES = 256 << 10
_HELLO_TIMEOUT_MS = 5_000
_MAX_WAIT_MS = 24 * 60 * 60 * 1000
SHUTDOWN_GRACE_MS = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    """The settings of the store server.

    Attributes:
        linger_ms: How long to wait for an agent that disconnected without a bye to reconnect.
        cut_off_ms: How long to wait instead if the last connection has timed out.
        first_agent_ms: How long to wait for the first agent to connect.
        stall_ms: How long a client may leave a reply unread before it is disconnected.
        secret_file: The path of the secret that clients must know. If None, any process may connect.
        user_secret_files: If there are any, the server gives the run's secret to the clients that know one of these,
            and to the hosts that it admits. Without ``secret_file``, it creates that secret.
        hosts_file: A file from ``write_host_list``, if only the hosts of the scheduler's job may be admitted.
        is_full: Whether to admit no host until an agent has reported a vacancy.
    """

    linger_ms: int = 5_000
    cut_off_ms: int = 660_000
    first_agent_ms: int = 60_000
    stall_ms: int = 10_000
    secret_file: str | None = None
    user_secret_files: Sequence[str] = ()
    hosts_file: str | None = None
    is_full: bool = False


class ServerLifetime:
    """Tracks the connected agents to decide when the server can exit. Observers, such as the CLI, are not counted.

    An agent is identified by its client id, and is present while it has at least one connection. After a bye, the
    server still waits ``SHUTDOWN_GRACE_MS``, because another agent's hello may already be in the listen queue. Time
    only advances through ``advance_time``.

    If the last connection times out instead of being closed, this host may be cut off from agents that are still
    retrying. The server then waits for as long as they do.

    Args:
        linger_ms: How long to wait for an agent that disconnected without a bye to reconnect.
        first_agent_ms: How long to wait for the first agent to connect.
        cut_off_ms: How long to wait after the last connection has timed out.
    """

    def __init__(self, *, linger_ms: int, first_agent_ms: int, cut_off_ms: int = 0) -> None:
        self._cut_off_ms = cut_off_ms
        self._linger_ms = linger_ms
        self._first_agent_ms = first_agent_ms  # the remaining wait for any agent; 0 while one is connected
        self._connection_counts = Counter[str]()
        self._leaving_agents: set[str] = set()
        self._reconnect_wait_ms: dict[str, int] = {}  # the remaining wait for each agent that left

    def on_connect(self, client_id: str) -> None:
        """Record that an agent sent its hello on a new connection."""
        self._first_agent_ms = 0
        self._connection_counts[client_id] += 1
        self._leaving_agents.discard(client_id)
        self._reconnect_wait_ms.pop(client_id, None)

    def on_bye(self, client_id: str) -> None:
        """Record that an agent will not reconnect once its connections are closed."""
        self._leaving_agents.add(client_id)

    def on_disconnect(self, client_id: str, *, has_timed_out: bool = False) -> None:
        """Record that one of an agent's connections closed. Must follow a matching ``on_connect``."""
        self._connection_counts[client_id] -= 1
        if self._connection_counts[client_id]:
            return

        del self._connection_counts[client_id]
        if client_id in self._leaving_agents:
            self._reconnect_wait_ms[client_id] = SHUTDOWN_GRACE_MS
        else:
            self._reconnect_wait_ms[client_id] = self._linger_ms
            if has_timed_out and not self._connection_counts:
                self._first_agent_ms = self._cut_off_ms
        self._leaving_agents.discard(client_id)

    def advance_time(self, elapsed_ms: int) -> None:
        """Advance the timeouts by a period during which the server was able to receive messages."""
        self._first_agent_ms = max(0, self._first_agent_ms - elapsed_ms)
        self._reconnect_wait_ms = {
            client_id: remaining_ms - elapsed_ms
            for client_id, remaining_ms in self._reconnect_wait_ms.items()
            if remaining_ms > elapsed_ms
        }

    @property
    def is_steady(self) -> bool:
        """Whether at least one agent is connected, and no agent is expected to reconnect."""
        return bool(self._connection_counts) and not self._reconnect_wait_ms

    @property
    def should_exit(self) -> bool:
        """Whether no agent is present or expected."""
        return not (self._connection_counts or self._reconnect_wait_ms or self._first_agent_ms)


def connection_limit() -> int:
    """Return how many connections this process can serve. Some descriptors stay free, to refuse further clients."""
    open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if open_files == resource.RLIM_INFINITY:
        return MAX_CONNECTIONS
    return min(MAX_CONNECTIONS, max(open_files - _RESERVED_FILES, open_files // 2))


class StoreServer:
    """Serves a ``StoreEngine`` over TCP. All connections share one event loop, so each request is atomic."""

    def __init__(self, options: ServerOptions, log: Callable[[str], None] = log) -> None:
        self.options = options
        self.log = log
        self.secret = read_secret(options.secret_file)
        self.user_secrets: list[Secret] = []
        self.admission: Admission | None = None
        if options.user_secret_files:
            self.secret = self.secret or random_secret()
            found = (try_read_secret(file, may_be_exposed=True) for file in options.user_secret_files)
            self.user_secrets = [secret for secret in found if secret is not None]
            self.admission = Admission(local_addresses(), Demand.FULL if options.is_full else Demand.NEEDED)
        self.host_list = HostList(options.hosts_file)
        self.engine = StoreEngine()
        self.lifetime = ServerLifetime(
            linger_ms=options.linger_ms, first_agent_ms=options.first_agent_ms, cut_off_ms=options.cut_off_ms
        )
        self.store_id = os.urandom(8).hex()
        self.connections: set[ClientConnection] = set()
        self.max_connections = connection_limit()
        self.waiters_by_area: dict[str, set[ClientConnection]] = {}
        """The connections with a pending wait, by the areas they wait on. Prefixes outside any area use the key ""."""
        self.receive_buffer = memoryview(bytearray(_RECEIVE_BYTES))
        """Shared by all connections. Without it, asyncio maps and unmaps a buffer of this size for each request."""
        self._tick_due = asyncio.Event()
        self._last_tick_s = 0.0
        self._stop_requested = False

    async def serve(self, listener: socket.socket) -> None:
        """Serve clients until no agent needs the store, or until ``stop`` is called."""
        loop = asyncio.get_running_loop()
        log = self.log
        loop.set_exception_handler(lambda _, context: log(f"event loop error: {context.get('message')}"))
        server = await loop.create_server(lambda: ClientConnection(self), sock=listener, backlog=LISTEN_BACKLOG)
        host_and_port = listener.getsockname()[:2]
        log(f"store {self.store_id} is listening on {host_and_port}, process {os.getpid()}")

        self._last_tick_s = loop.time()
        while not (self.lifetime.should_exit or self._stop_requested):
            tick_s = _STEADY_TICK_S if self.lifetime.is_steady else _TICK_S
            timer = loop.call_later(tick_s, self._tick_due.set)  # wait_for would create and cancel a task
            await self._tick_due.wait()
            timer.cancel()
            self._tick_due.clear()
            self._advance_time()

        server.close()
        for connection in list(self.connections):
            connection.transport.abort()
        log(f"store {self.store_id} is shutting down at revision {self.engine.revision}, because no agent is left")

    def stop(self) -> None:
        self._stop_requested = True
        self._tick_due.set()

    def _advance_time(self) -> None:
        """Advance the timeouts of the server and of all connections by the running time since the last call."""
        now_s = asyncio.get_running_loop().time()
        elapsed_s = now_s - self._last_tick_s
        self._last_tick_s = now_s
        # A long gap means that the process was suspended, which does not count toward timeouts.
        if elapsed_s < _SUSPEND_THRESHOLD_S:
            elapsed_ms = round(elapsed_s * 1000)
        else:
            elapsed_ms = 0

        self.lifetime.advance_time(elapsed_ms)
        if self.admission is not None:
            self.admission.advance_time(elapsed_ms)
        for connection in list(self.connections):
            connection.advance_time(elapsed_ms)

    def on_agent_disconnect(self, client_id: str, *, has_timed_out: bool) -> None:
        """Record that one of an agent's connections closed, and wake the main loop."""
        self._advance_time()  # so that earlier time does not count against this agent
        self.lifetime.on_disconnect(client_id, has_timed_out=has_timed_out)
        self._tick_due.set()

    def wake_waiters(self, previous_revision: int, ops: tuple[Op, ...]) -> None:
        """Complete the pending waits affected by operations that were applied after ``previous_revision``."""
        if any(isinstance(op, DeletePrefix) for op in ops):
            areas = set(self.waiters_by_area)
        else:
            areas = {""}
            areas.update(area_of(op.key) for op in ops if isinstance(op, (Put, Delete)))

        # Collect the connections first, because waking one removes it from its sets.
        waiting = [connection for area in areas for connection in self.waiters_by_area.get(area, ())]
        for connection in waiting:
            connection.wake_if_changed(previous_revision)


class ClientConnection(asyncio.BufferedProtocol):
    """The server side of a client connection. After the handshake and hello, it handles one request at a time."""

    transport: asyncio.Transport

    def __init__(self, server: StoreServer) -> None:
        self._server = server
        self._peer = "?"
        self._handshake = Handshake(STORE, server.secret, is_server=True, other_secrets=server.user_secrets)
        self._frames = FrameReader(wire.MAX_HELLO_BYTES)
        self._cipher = SessionCipher()
        self._admission_task: asyncio.Task[None] | None = None
        self._received_hello = False
        self._agent_id = ""  # the client id of an agent; empty for an observer
        self._is_dismissed = False
        self._agent_addresses: tuple[str, ...] = ()
        self._pending_wait: wire.WaitRequest | None = None
        self._wait_timer: asyncio.TimerHandle | None = None
        self._is_write_paused = False  # backpressure: no requests are read until the client reads its replies
        self._age_ms = 0
        self._unread_bytes = 0
        self._stalled_ms = 0

    # -- asyncio.BufferedProtocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self._server.connections.add(self)

        peer = transport.get_extra_info("peername")
        if peer:
            host, port = peer[:2]
            self._peer = f"{host}:{port}"

        with contextlib.suppress(OSError):  # the client may have disconnected already
            enable_keepalive(transport.get_extra_info("socket"))
        limit = self._server.max_connections
        if len(self._server.connections) > limit:
            advice = "; raise the hard limit on open files (ulimit -Hn) on this host" if limit < MAX_CONNECTIONS else ""
            self._disconnect(f"more than {limit} connections{advice}")

    def connection_lost(self, exc: Exception | None) -> None:
        self._clear_wait()
        self._server.connections.discard(self)
        if self._agent_id:
            has_timed_out = isinstance(exc, OSError) and not isinstance(exc, ConnectionError)
            if has_timed_out and self._is_dismissed:
                has_timed_out = False
                self._server.lifetime.on_bye(self._agent_id)
            self._server.on_agent_disconnect(self._agent_id, has_timed_out=has_timed_out)
            if self._server.admission is not None:
                self._server.admission.on_agent_disconnect(self._agent_addresses)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._server.receive_buffer

    def buffer_updated(self, nbytes: int) -> None:
        data = bytes(self._server.receive_buffer[:nbytes])
        if not self._handshake.is_done and data.startswith(wire.ASK):
            self.transport.pause_reading()
            self._admission_task = asyncio.create_task(self._answer_request_for_secret(data))
            return
        if not self._handshake.is_done:
            try:
                data = self._handshake.feed(data)
            except NotTrusted as error:
                self._disconnect(str(error), final_message=self._handshake.take_output())
                return
            self.transport.write(self._handshake.take_output())
            if not self._handshake.missing_bytes:
                self._cipher = SessionCipher(self._handshake.session_key(), is_server=True)
        self._frames.feed(data)
        self._read_frames()

    def pause_writing(self) -> None:
        self._is_write_paused = True
        self.transport.pause_reading()

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._stalled_ms = 0
        self.transport.resume_reading()
        self._read_frames()

    def dismiss(self) -> None:
        """Give the client's host only seconds to answer, until its next request. A lost host must not keep the port."""
        if self._agent_id:
            self._is_dismissed = True
            with contextlib.suppress(OSError):  # the client may have disconnected already
                enable_keepalive(self.transport.get_extra_info("socket"), _DISMISSED_TIMEOUT_S)

    # -- time

    def advance_time(self, elapsed_ms: int) -> None:
        """Advance the connection's timeouts, and disconnect a client that sends no hello or stops reading."""
        self._age_ms += elapsed_ms
        if not self._received_hello and self._age_ms > _HELLO_TIMEOUT_MS:
            self._disconnect(f"the client sent no hello message within {_HELLO_TIMEOUT_MS} ms")
        elif self._is_write_paused:
            unread_bytes = self.transport.get_write_buffer_size()
            if unread_bytes < self._unread_bytes:
                self._stalled_ms = 0
            else:
                self._stalled_ms += elapsed_ms
            self._unread_bytes = unread_bytes

            if self._stalled_ms > self._server.options.stall_ms:
                self._disconnect(
                    f"the client stopped reading ({unread_bytes} bytes left unread for {self._stalled_ms} ms)"
                )

    # -- requests

    def _read_frames(self) -> None:
        try:
            while not self._is_write_paused:
                data = self._frames.next()
                if data is None:
                    break
                body = self._cipher.decrypt(data)
                if self._received_hello:
                    self._handle_request(wire.decode_body(body, wire.Request))
                else:
                    self._handle_hello(wire.decode_body(body, wire.StoreHello))
        except RecordError as error:
            self._disconnect(str(error))

    async def _answer_request_for_secret(self, request: bytes) -> None:
        admission = self._server.admission
        secret = self._server.secret
        own_host, *_ = self.transport.get_extra_info("sockname")
        peer_host, _, _ = self._peer.rpartition(":")
        peer = parse_address(peer_host)
        if admission is None or secret is None:
            refusal: Refusal | None = Refusal.FIXED
        elif peer is None or peer.is_loopback or peer_host == own_host:
            refusal = Refusal.STORE_HOST
        else:
            is_listed = await self._server.host_list.has_address(str(peer))
            refusal = admission.decide(str(peer), is_listed=is_listed)

        if refusal is not None:
            answer = wire.REFUSED + refusal.value.encode()
            self._disconnect(f"its request for the secret was refused ({refusal.value})", final_message=answer)
        elif secret is not None:
            try:
                answer = wire.encode_grant(secret, request)
            except RecordError as error:
                self._disconnect(str(error))
                return
            self._disconnect("it has asked for the secret, and got it", final_message=answer)

    def _handle_hello(self, hello: wire.StoreHello) -> None:
        server = self._server
        self._received_hello = True
        self._frames.limit = wire.MAX_FRAME_BYTES
        if hello.role == "agent":
            self._agent_id = hello.client_id
            server.lifetime.on_connect(self._agent_id)

        welcome = wire.StoreWelcome(store_id=server.store_id)
        if server.admission is not None:
            assert server.secret is not None
            welcome.run_secret = server.secret.key
            if self._agent_id:
                self._agent_addresses = hello.addresses
                server.admission.on_agent_connect(hello.addresses)
        self._send(wire.encode_body(welcome))

    def _handle_request(self, request: wire.Request) -> None:
        if self._pending_wait is not None:
            raise RecordError("the client sent a request before its last one was answered")
        if self._is_dismissed:
            self._is_dismissed = False
            with contextlib.suppress(OSError):
                enable_keepalive(self.transport.get_extra_info("socket"))

        try:
            match request:
                case wire.TxnRequest():
                    self._run_transaction(request)
                case wire.WaitRequest():
                    check_wait(request.prefixes)
                    self._start_wait(request)
                case wire.ByeRequest():
                    if self._agent_id:
                        self._server.lifetime.on_bye(self._agent_id)
                    self._reply(request.id, True)
                case wire.PingRequest():
                    self._reply(request.id, True)
                case wire.HandOverRequest():
                    self._take_over_secret(request)
        except TxnRejected as error:
            self._send(self._encode_reply(request.id, rejected=str(error)))

    def _take_over_secret(self, request: wire.HandOverRequest) -> None:
        """Replace the secret that this server has created, and close the connections that were opened with it."""
        server = self._server
        if server.admission is None or server.options.secret_file is not None or not self._agent_id:
            raise TxnRejected("only an agent can replace the secret, and only one that the store has created")
        server.secret = Secret(request.secret)
        server.admission.first_guest = server.admission.first_guest or request.first_guest
        for connection in server.connections - {self}:
            connection.transport.abort()
        server.log(f"took over the secret of the run that {self._peer} has brought from an earlier store")
        self._reply(request.id, True)

    def _run_transaction(self, request: wire.TxnRequest) -> None:
        """Apply a transaction, reply, and wake the waiting clients. After TxnRejected, the store is unchanged."""
        if request.demand is not None and self._server.admission is not None:
            self._server.admission.demand = request.demand
        engine = self._server.engine
        previous_revision = engine.revision
        result = engine.apply(request.txn)
        body = self._encode_reply(request.id, result)
        if len(body) > wire.MAX_BODY_BYTES:
            engine.roll_back()
            raise TxnRejected(
                f"the reply has {len(body)} bytes, at most {wire.MAX_BODY_BYTES} are allowed: read less at once"
            )

        self._send(body)
        if result.revision != previous_revision:
            executed_ops = request.txn.success if result.succeeded else request.txn.failure
            self._server.wake_waiters(previous_revision, executed_ops)
            if any(isinstance(op, DeletePrefix) and not area_of(op.prefix) for op in executed_ops):  # a run has ended
                for connection in self._server.connections - {self}:
                    connection.dismiss()

    def _start_wait(self, request: wire.WaitRequest) -> None:
        """Reply immediately if a matching key has already changed. Otherwise register the wait and start its timer."""
        if self._server.engine.changed_since(request.prefixes, request.after_revision):
            self._reply(request.id, True)
            return

        self._pending_wait = request
        for prefix in request.prefixes:
            self._server.waiters_by_area.setdefault(area_of(prefix), set()).add(self)
        delay_s = min(request.timeout_ms, _MAX_WAIT_MS) / 1000
        self._wait_timer = asyncio.get_running_loop().call_later(delay_s, self._finish_wait, False)

    def wake_if_changed(self, previous_revision: int) -> None:
        """Complete the pending wait if a matching key changed after ``previous_revision``."""
        if self._pending_wait is not None:
            after_revision = max(self._pending_wait.after_revision, previous_revision)
            if self._server.engine.changed_since(self._pending_wait.prefixes, after_revision):
                self._finish_wait(True)

    def _finish_wait(self, changed: bool) -> None:
        assert self._pending_wait is not None
        self._reply(self._pending_wait.id, changed)
        self._clear_wait()

    def _clear_wait(self) -> None:
        if self._pending_wait is not None:
            waiters = self._server.waiters_by_area
            for area in set(map(area_of, self._pending_wait.prefixes)):
                waiters[area].discard(self)
                if not waiters[area]:
                    del waiters[area]
            self._pending_wait = None

        if self._wait_timer is not None:
            self._wait_timer.cancel()
            self._wait_timer = None

    # -- writing

    def _reply(self, request_id: int, result: bool) -> None:
        self._send(self._encode_reply(request_id, result))

    def _send(self, body: bytes) -> None:
        self.transport.write(wire.encode_frame(body, self._cipher))

    def _encode_reply(self, request_id: int, ok: TxnResult | bool | None = None, rejected: str | None = None) -> bytes:
        admission = self._server.admission
        first_guest = admission.first_guest if admission is not None else None
        return wire.encode_body(wire.Reply(id=request_id, ok=ok, rejected=rejected, first_guest=first_guest))

    def _disconnect(self, reason: str, *, final_message: bytes = b"") -> None:
        self._server.log(f"dropped the connection from {self._peer}: {reason}")
        if final_message:
            self.transport.write(final_message)
            self.transport.close()
        else:
            self.transport.abort()


def bind_endpoint(addresses: Sequence[str], port: int, *, is_public: bool = False) -> socket.socket | None:
    """Open the store's listening socket.

    If all addresses are loopback addresses, the socket only listens on loopback. IPv4 is preferred, so that every
    process on this host picks the same loopback address.

    Args:
        addresses: The IP addresses to which the endpoint's host name resolves.
        port: The port to listen on.
        is_public: Listen on all interfaces regardless, because other hosts may resolve the name differently.

    Returns:
        The listening socket, or None if the port is in use.

    Raises:
        ConfigError: If binding fails for any other reason.
    """
    if is_public:
        ip_addresses = []
    else:
        ip_addresses = [ipaddress.ip_address(address.partition("%")[0]) for address in addresses]

    try:
        if ip_addresses and all(address.is_loopback for address in ip_addresses):
            loopback = min(ip_addresses, key=lambda address: (address.version, address))
            family = socket.AF_INET if loopback.version == 4 else socket.AF_INET6
            return socket.create_server((str(loopback), port), family=family, backlog=LISTEN_BACKLOG)
        if socket.has_dualstack_ipv6():
            return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=LISTEN_BACKLOG)
        return socket.create_server(("", port), backlog=LISTEN_BACKLOG)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return None
        raise ConfigError(
            f"cannot listen on port {port} for addresses {', '.join(addresses)}: {error.strerror or error}; "
            "choose another port in the rendezvous endpoint"
        ) from error


def start_server(listener: socket.socket, *, log_path: Path, **options: object) -> subprocess.Popen[bytes]:
    """Start the store server as a detached process.

    Args:
        listener: A socket from ``bind_endpoint``. The server inherits it, and it is closed in this process.
        log_path: The server's log file.
        **options: Fields of ``ServerOptions``.

    Returns:
        The server process. The caller never needs to stop it, but should poll it to avoid a zombie if it exits first.
    """
    try:
        return start_detached(
            "lmres.store.tcp.server",
            [str(listener.fileno()), json.dumps(options)],
            libraries=[msgspec],
            listener=listener,
            log_path=log_path,
            oom_score=oom_score.CRITICAL_SCORE,
            inherit_sys_path=True,  # for cryptography and its dependencies
        )
    except OSError as error:
        raise ConfigError(f"cannot start the store process ({error}); its log is {log_path}") from error


def main(argv: list[str]) -> None:
    """Run the server. The arguments are the listening socket's file descriptor and the ``ServerOptions`` as JSON."""
    listener_fd = int(argv[0])
    listener = init_daemon(listener_fd, max_open_files=MAX_OPEN_FILES)
    options = ServerOptions(**json.loads(argv[1]))
    asyncio.run(StoreServer(options).serve(listener))


if __name__ == "__main__":
    main(sys.argv[1:])
