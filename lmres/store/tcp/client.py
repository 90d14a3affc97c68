"""The client of the TCP store. It uses one blocking connection, which is opened on the first call.

Rules:

1. Every call ends by its deadline, which covers name resolution, connecting, sending and receiving. The client never
   retries, because only the caller knows what a retry may cost.
2. After a late, incomplete or unexpected reply, the client closes the connection, and the next call reconnects. A reply
   can therefore never be matched to the wrong request. The request and reply ids are compared as well.
3. Revisions are only meaningful within one store process. If a different process later answers at the endpoint, the old
   contents are gone, so the client raises StoreLost instead of returning results from an empty store.
4. The server ends a wait slightly before the caller's deadline. The "nothing changed" reply then arrives in time, and
   the server is not mistaken for unavailable.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from lmres.errors import (
    NotTrusted,
    RecordError,
    StoreError,
    StoreLost,
    StoreProtocolError,
    StoreSecretMismatch,
    StoreUnavailable,
)
from lmres.store.api import Txn, TxnRejected, TxnResult, check_txn, check_wait
from lmres.store.tcp import wire
from lmres.store.tcp.admission import Demand, Refusal
from lmres.system.auth import Secret
from lmres.system.encryption import KeyExchange, SessionCipher
from lmres.system.framing import FrameReader
from lmres.system.handshake import STORE, ForeignService, SecretMismatch, perform_handshake
from lmres.system.sockets import Connection, Deadline, SocketAddress, lookup, probe_hosts

_MAX_WAIT_SLACK_MS = 250
_CHUNK_BYTES = 1 << 16
_T = TypeVar("_T")


@dataclass(slots=True)
class StoreAccess:
    """What a client and its clones know of who can join the run (see ``admission``). Any thread may use it.

    Attributes:
        host_addresses: This host's addresses. The store gives the run's secret to no other client there.
        demand: What to report to the store, if this agent is the first decider.
        run_secret: The secret that the store hands out for its run, if any.
        first_guest: The address of the first host that the store has admitted without a proof, if any.
        is_store_proven: False if the store has not proven that it is the user's, so that its word counts for nothing.
        is_store_host_alive: Returns whether an agent of the run still answers on the store's host, at this address.
    """

    host_addresses: tuple[str, ...] = ()
    demand: Demand | None = None
    run_secret: Secret | None = None
    first_guest: str | None = None
    is_store_proven: bool = True
    is_store_host_alive: Callable[[str], bool] = lambda _: False

    @property
    def is_private(self) -> bool:
        """Whether only processes that have proven one of the user's secrets can have got the run's secret."""
        return self.is_store_proven and self.first_guest is None


class TcpStore:
    """A ``StoreClient`` for the TCP store.

    Args:
        endpoint: The host and port of the store process.
        client_id: A unique id for the agent or tool, shared by all of its connections.
        role: ``"agent"`` or ``"observer"``. Only agents keep the server alive.
        addresses: The host's IP addresses. If given, they are tried in order instead of resolving the host name. The
            attribute of the same name may be changed between calls.
        secret: The run's secret for the handshake, or None if the run has no secret. The attribute of the same name
            may be changed until the first call succeeds.
    """

    def __init__(
        self,
        endpoint: tuple[str, int],
        *,
        client_id: str,
        role: wire.Role = "agent",
        addresses: tuple[str, ...] = (),
        secret: Secret | None = None,
    ) -> None:
        self.secret = secret
        self._host, self._port = endpoint
        self.addresses = addresses
        self.access = StoreAccess()
        self._client_id = client_id
        self._role: wire.Role = role
        self._name = f"store at {self._host} port {self._port}"
        self.store_id: str | None = None
        """The id of the store process that this client uses, or None before the first connection."""
        self._next_id = 1
        self._channel: StoreChannel | None = None
        self._closed = threading.Event()
        self._call_lock = threading.Lock()

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        """Run a transaction. See ``Store.transact`` for the errors common to all backends.

        Raises:
            TxnRejected: If the transaction exceeds a limit.
            StoreLost: If the store process was replaced by a new one.
        """
        check_txn(txn)
        return self._call(wire.TxnRequest(txn=txn, demand=self.access.demand), TxnResult, timeout_ms)

    def wait(self, prefixes: tuple[str, ...], *, after_revision: int, timeout_ms: int) -> bool:
        """Wait for a change under one of the prefixes. Without one, return False up to 250 ms before the timeout."""
        check_wait(prefixes)
        request = wire.WaitRequest(prefixes=prefixes, after_revision=max(0, after_revision))
        return self._call(request, bool, timeout_ms)

    def connect_probe(self, *, timeout_ms: int) -> None:
        self._call(wire.PingRequest(), bool, timeout_ms)

    def ask_for_secret(self, *, timeout_ms: int) -> Secret | Refusal:
        """Ask for the run's secret without proving any. Raises StoreUnavailable if the store does not answer."""
        deadline = Deadline(timeout_ms)
        with contextlib.closing(StoreChannel(self._name, None, self.access)) as channel:
            return channel.ask_for_secret(self._targets(deadline), deadline)

    def hand_over(self, secret: Secret, first_guest: str | None, *, timeout_ms: int) -> None:
        """Make the store use the secret of a run that has outlived its own store (see ``following``)."""
        self._call(wire.HandOverRequest(secret=secret.key, first_guest=first_guest), bool, timeout_ms)

    def is_cut_off(self, *, timeout_ms: int) -> bool:
        hosts = self.addresses or (self._host,)
        endpoints = [(host, self._port) for host in hosts]
        return not any(probe_hosts(endpoints, timeout_ms))

    def bye(self, *, timeout_ms: int) -> None:
        with contextlib.suppress(StoreError):  # best effort: the server also exits without a bye
            self._call(wire.ByeRequest(), bool, timeout_ms)
        self.close()

    def local_address(self) -> str | None:
        channel = self._channel
        if channel is None:
            return None
        return channel.local_address()

    def clone(self) -> TcpStore:
        endpoint = (self._host, self._port)
        clone = type(self)(endpoint, client_id=self._client_id, role=self._role, secret=self.secret)
        clone.access = self.access
        clone.addresses = self.addresses
        clone.store_id = self.store_id
        return clone

    def close(self) -> None:
        self._closed.set()
        channel = self._channel
        if channel is not None:
            channel.abort()  # interrupt a call in another thread, so that it releases the lock
        with self._call_lock:
            self._close_channel()

    def _call(self, request: wire.Request, result_type: type[_T], timeout_ms: int) -> _T:
        """Send a request, connecting first if necessary, and return its result, which must be a ``result_type``."""
        deadline = Deadline(timeout_ms)
        with self._call_lock:
            try:
                channel = self._ensure_connected(deadline)
                self._next_id += 1
                request.id = self._next_id

                remaining_ms = int(deadline.remaining_s_or_raise(f"{self._name}: request not sent") * 1000)
                if isinstance(request, wire.WaitRequest):
                    slack_ms = min(remaining_ms // 4, _MAX_WAIT_SLACK_MS)
                    request.timeout_ms = remaining_ms - slack_ms

                result = channel.request(request, deadline)
                if not isinstance(result, result_type):
                    raise StoreProtocolError(f"{self._name} sent an invalid reply: {result!r:.100}")
                return result
            except TxnRejected:
                raise
            except BaseException as error:
                self._close_channel()
                if self._closed.is_set() and isinstance(error, StoreError):
                    raise StoreUnavailable(f"{self._name}: this connection was closed") from error
                raise

    def _ensure_connected(self, deadline: Deadline) -> StoreChannel:
        """Return an open channel. Raises StoreLost if reconnecting reaches a different store process."""
        is_new = self._channel is None
        channel = self._channel or StoreChannel(self._name, self.secret, self.access)
        self._channel = channel
        if self._closed.is_set():  # check after the assignment, because a concurrent close() may have missed it
            raise StoreUnavailable(f"{self._name}: this connection is closed")
        if not is_new:
            return channel

        store_id = self._open(channel, deadline)
        if self.store_id is not None and self.store_id != store_id:
            raise StoreLost(
                f"{self._name} was replaced by another process (id {store_id}, was {self.store_id}), so the run's "
                "records are lost; start the run again"
            )
        self.store_id = store_id
        return channel

    def _open(self, channel: StoreChannel, deadline: Deadline) -> str:
        """Open a channel, and return the id of the store process."""
        ipv4_first = sorted(self.access.host_addresses, key=lambda address: (":" in address, address))
        addresses = tuple(ipv4_first[: wire.MAX_HELLO_ADDRESSES])
        hello = wire.StoreHello(client_id=self._client_id, role=self._role, addresses=addresses)
        return channel.open(self._targets(deadline), hello, deadline)

    def _targets(self, deadline: Deadline) -> list[SocketAddress]:
        hosts = self.addresses or (self._host,)
        return [target for host in hosts for target in lookup(host, self._port, deadline, self._closed)]

    def _close_channel(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None


class StoreChannel(Connection):
    """One socket connection of a ``TcpStore``. After the handshake and hello, it carries one request at a time.

    Args:
        name: A description of the store for error messages.
        secret: The run's secret, if it has one.
        access: Receives what the store says about who can join the run.

    Attributes:
        peer_address: The address that has accepted the connection.
    """

    def __init__(self, name: str, secret: Secret | None, access: StoreAccess) -> None:
        super().__init__(name)
        self.peer_address = ""
        self._access = access
        self._secret = secret
        self._cipher = SessionCipher()
        self._frames = FrameReader(wire.MAX_FRAME_BYTES)

    def open(self, targets: Sequence[SocketAddress], hello: wire.StoreHello, deadline: Deadline) -> str:
        """Connect, perform the handshake and send the hello. Return the id of the store process."""
        self._connect(targets, deadline)
        with self._with_deadline(deadline, "no answer") as sock:
            self.peer_address, *_ = sock.getpeername()
            try:
                session_key = perform_handshake(sock, STORE, self._secret, timeout_s=deadline.remaining_s())
            except ForeignService as error:
                raise self._protocol_error(str(error)) from error
            except SecretMismatch as error:
                raise StoreSecretMismatch(f"{self._name}: {error}") from error
            except NotTrusted as error:
                raise StoreProtocolError(f"{self._name}: {error}") from error

        self._cipher = SessionCipher(session_key)
        welcome = self._exchange(wire.encode_body(hello), wire.StoreWelcome, deadline)
        if welcome.run_secret is not None and self._secret is not None:
            self._access.run_secret = Secret(welcome.run_secret)
        return welcome.store_id

    def ask_for_secret(self, targets: Sequence[SocketAddress], deadline: Deadline) -> Secret | Refusal:
        """Connect, and ask for the run's secret instead of performing the handshake."""
        exchange = KeyExchange()
        self._connect(targets, deadline)
        with self._with_deadline(deadline, "no answer") as sock:
            sock.sendall(wire.ASK + exchange.public_key)
            with sock.makefile("rb") as stream:
                answer = stream.read(wire.MAX_HELLO_BYTES)
            if not answer:
                raise ConnectionError
        try:
            if answer.startswith(wire.GRANTED):
                return wire.decode_grant(answer, exchange)
            return Refusal(answer.removeprefix(wire.REFUSED).decode())
        except (RecordError, ValueError) as error:
            raise self._protocol_error(f"it replied {answer[:40]!r}") from error

    def request(self, request: wire.Request, deadline: Deadline) -> TxnResult | bool | None:
        """Send a request and return its result. The channel remains usable after TxnRejected."""
        body = wire.encode_body(request)
        if len(body) > wire.MAX_BODY_BYTES:
            raise TxnRejected(f"the request has {len(body)} bytes, at most {wire.MAX_BODY_BYTES} are allowed: split it")

        reply = self._exchange(body, wire.Reply, deadline)
        if reply.id != request.id or not self._frames.is_empty:
            raise self._protocol_error(f"its reply does not match request {request.id}")
        if reply.first_guest is not None:
            self._access.first_guest = reply.first_guest
        if reply.rejected is not None:
            raise TxnRejected(f"{self._name}: {reply.rejected}")
        return reply.ok

    def _exchange(self, body: bytes, reply_type: type[_T], deadline: Deadline) -> _T:
        """Send one frame, then receive one frame and decode it as ``reply_type``."""

        def receive(_: int) -> bytes:
            with self._with_deadline(deadline, "no answer") as sock:
                data = sock.recv(_CHUNK_BYTES)
                if not data:
                    raise ConnectionError
                return data

        with self._with_deadline(deadline, "request not sent") as sock:
            sock.sendall(wire.encode_frame(body, self._cipher))
        try:
            return wire.decode_body(self._cipher.decrypt(self._frames.read(receive)), reply_type)
        except RecordError as error:
            raise self._protocol_error(str(error)) from error

    def _wrap_error(self, error: OSError, failure: str) -> StoreUnavailable:
        if not isinstance(error, ConnectionError):
            return super()._wrap_error(error, failure)
        return StoreUnavailable(
            f"{self._name}: the connection was closed before an answer arrived; the store process exited, or another "
            "service uses this port"
        )

    def _protocol_error(self, detail: str) -> StoreProtocolError:
        return StoreProtocolError(
            f"{self._name} is not an lmres store: {detail}. Another service probably uses this port; "
            "check the rendezvous endpoint"
        )
