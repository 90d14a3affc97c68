"""The client of the store process: one blocking connection, opened at the first call.

Rules:

1. A call ends by its deadline, which covers the lookup, connecting, sending and reading. The client does not retry,
   because only the caller knows what a retry may cost.
2. After a late, incomplete or unexpected reply the connection is closed and the next call opens a new one. So a reply
   cannot be taken for that of another request. The ids of request and reply are compared as well.
3. Revisions belong to one store process. If another process answers at the endpoint later, the old contents are lost
   and the caller's revisions have no meaning. The client then raises StoreLost instead of showing an empty store.
4. The server ends a wait slightly before the caller's deadline. So the reply "nothing changed" arrives in time and the
   server does not seem lost.
"""

from __future__ import annotations

import contextlib
import threading
from typing import TypeVar

from lmres.errors import StoreError, StoreLost, StoreProtocolError, StoreUnavailable
from lmres.store.api import Txn, TxnResult
from lmres.store.limits import TxnRejected, check_txn, check_wait
from lmres.store.tcp import wire
from lmres.store.tcp.connection import StoreChannel
from lmres.system.auth import Secret
from lmres.system.sockets import Deadline, SocketAddress, lookup, reached

_MAX_WAIT_SLACK_MS = 250
_T = TypeVar("_T")


class TcpStore:
    """A connection to the store process at an endpoint.

    ``endpoint`` is host and port. ``addresses``, if given, are the host's IP addresses; they are tried in order
    without a name lookup, and may be changed between two calls. All connections of one agent share a ``client_id``
    that no other agent has. Only clients with the ``role`` "agent" keep the server alive.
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
        self._secret = secret
        self._host, self._port = endpoint
        self.addresses = addresses
        self._hello = wire.StoreHello(client_id=client_id, role=role)
        self._name = f"store at {self._host} port {self._port}"
        self._store_id: str | None = None
        self._next_id = 1
        self._channel: StoreChannel | None = None
        self._closed = threading.Event()
        self._calls = threading.Lock()

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        """See ``lmres.store.api.Store``. Also raises TxnRejected (a limit is broken) and StoreLost (rule 3)."""
        check_txn(txn)
        return self._call(wire.TxnRequest(txn=txn), TxnResult, timeout_ms)

    def wait(self, prefixes: tuple[str, ...], *, after_revision: int, timeout_ms: int) -> bool:
        """See ``Store``. The result "nothing changed" comes up to 250 ms before the timeout (rule 4)."""
        check_wait(prefixes)
        return self._call(wire.WaitRequest(prefixes=prefixes, after_revision=max(0, after_revision)), bool, timeout_ms)

    def connect_probe(self, *, timeout_ms: int) -> None:
        """Return if a store of this version answers now, else raise the errors of ``transact``. The connection stays
        open."""
        self._call(wire.PingRequest(), bool, timeout_ms)

    def is_cut_off(self, *, timeout_ms: int) -> bool:
        """See ``StoreClient``."""
        return not any(reached([(host, self._port) for host in self.addresses or (self._host,)], timeout_ms))

    def bye(self, *, timeout_ms: int) -> None:
        """Tell the server that this client will not return, and close. Never raises, because the server does not
        depend on it."""
        with contextlib.suppress(StoreError):
            self._call(wire.ByeRequest(), bool, timeout_ms)
        self.close()

    def local_address(self) -> str | None:
        """Return this host's address on the current connection, or None if there is none."""
        channel = self._channel
        return None if channel is None else channel.local_address()

    @property
    def store_id(self) -> str | None:
        """The id of the store process that this client uses, or None before the first connection."""
        return self._store_id

    def clone(self) -> TcpStore:
        """See ``lmres.store.api.Store``."""
        other = TcpStore(
            (self._host, self._port),
            client_id=self._hello.client_id,
            role=self._hello.role,
            addresses=self.addresses,
            secret=self._secret,
        )
        other._store_id = self._store_id
        return other

    def close(self) -> None:
        """See ``lmres.store.api.Store``."""
        self._closed.set()
        channel = self._channel
        if channel is not None:
            channel.abort()  # a call in another thread ends now and releases the lock
        with self._calls:
            self._drop()

    def _call(self, request: wire.Request, kind: type[_T], timeout_ms: int) -> _T:
        """Send a request and return the result in its reply, which must be of this kind."""
        deadline = Deadline(timeout_ms)
        with self._calls:
            try:
                channel = self._connected(deadline)
                self._next_id += 1
                request.id = self._next_id
                left_ms = int(deadline.must_left_s(f"{self._name}: no time left for a request") * 1000)
                if isinstance(request, wire.WaitRequest):
                    request.timeout_ms = left_ms - min(left_ms // 4, _MAX_WAIT_SLACK_MS)
                result = channel.request(request, deadline)
                if not isinstance(result, kind):
                    raise StoreProtocolError(f"{self._name} sent an invalid reply: {result!r:.100}")
                return result
            except TxnRejected:
                raise
            except BaseException as error:
                self._drop()
                if self._closed.is_set() and isinstance(error, StoreError):
                    raise StoreUnavailable(f"{self._name}: this connection was closed") from error
                raise

    def _connected(self, deadline: Deadline) -> StoreChannel:
        if self._closed.is_set():
            raise StoreUnavailable(f"{self._name}: this connection is closed")
        if self._channel is not None:
            return self._channel
        targets = self._targets(deadline)
        channel = self._channel = StoreChannel(self._name, self._secret)
        if self._closed.is_set():  # close() may have run just before the line above
            raise StoreUnavailable(f"{self._name}: this connection is closed")
        store_id = channel.open(targets, self._hello, deadline)
        if self._store_id is not None and self._store_id != store_id:
            raise StoreLost(
                f"{self._name} is another process than before (id {store_id}, was {self._store_id}), so the run's "
                "records are lost: start the run again"
            )
        self._store_id = store_id
        return channel

    def _targets(self, deadline: Deadline) -> tuple[SocketAddress, ...]:
        targets: list[SocketAddress] = []
        for host in self.addresses or (self._host,):
            targets += lookup(host, self._port, deadline, self._closed)
        return tuple(targets)

    def _drop(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None
