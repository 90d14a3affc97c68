"""One connection of a store client: connect, exchange hellos, then send one request at a time and read its reply.

Drop a channel after its first error and open another, because a late or invalid reply may still arrive on the old one.
Each step ends by its deadline. ``abort`` ends it immediately, from any thread.
"""

from __future__ import annotations

from functools import partial
from typing import TypeVar

from lmres.errors import NotTrusted, RecordError, StoreProtocolError, StoreUnavailable
from lmres.store.api import TxnResult
from lmres.store.limits import TxnRejected
from lmres.store.tcp import wire
from lmres.system.auth import Secret
from lmres.system.framing import FrameReader
from lmres.system.handshake import STORE, ForeignService, Handshake
from lmres.system.sockets import Connection, Deadline, SocketAddress, connect_any

_CHUNK_BYTES = 1 << 16
_T = TypeVar("_T")


class StoreChannel(Connection):
    """``name`` identifies the store in error messages, for example ``store at host port 29400``. ``secret``: that of
    the run, None if it has none."""

    def __init__(self, name: str, secret: Secret | None = None) -> None:
        super().__init__()
        self._name = name
        self._secret = secret
        self._frames = FrameReader(wire.MAX_FRAME_BYTES)

    def open(self, targets: tuple[SocketAddress, ...], hello: wire.StoreHello, deadline: Deadline) -> str:
        """Connect and send the hello. Return the id of the store that answers."""
        try:
            connect_any(targets, deadline, self._register)
        except StoreUnavailable as error:
            raise type(error)(f"{self._name}: {error}") from error
        try:
            handshake = Handshake(STORE, self._secret, listens=False)
            handshake.run(partial(self._send, deadline), partial(self._receive, deadline))
        except ForeignService as error:
            raise self._foreign(str(error)) from error
        except NotTrusted as error:
            raise StoreProtocolError(f"{self._name}: {error}") from error
        self._send(deadline, wire.encode_frame(hello))
        return self._read_frame(deadline, wire.StoreWelcome).store_id

    def request(self, request: wire.Request, deadline: Deadline) -> TxnResult | bool | None:
        """Send a request and return the result in its reply. The channel can still be used after TxnRejected."""
        frame = wire.encode_frame(request)
        if len(frame) > wire.MAX_FRAME_BYTES:
            raise TxnRejected(
                f"the request has {len(frame)} bytes, at most {wire.MAX_FRAME_BYTES} are allowed: split it"
            )
        self._send(deadline, frame)
        reply = self._read_frame(deadline, wire.Reply)
        if reply.id != request.id or not self._frames.is_empty:
            raise self._foreign(f"it sent a reply that is not that of request {request.id}")
        if reply.rejected is not None:
            raise TxnRejected(f"{self._name}: {reply.rejected}")
        return reply.ok

    def _send(self, deadline: Deadline, data: bytes) -> None:
        assert self._sock is not None
        try:
            self._sock.settimeout(deadline.must_left_s(f"{self._name}: request not sent"))
            self._sock.sendall(data)
        except OSError as error:
            raise self._unavailable(error, "request not sent", deadline) from error

    def _read_frame(self, deadline: Deadline, kind: type[_T]) -> _T:
        try:
            return wire.decode_body(self._frames.read(lambda _: self._receive(deadline)), kind)
        except RecordError as error:
            raise self._foreign(str(error)) from error

    def _receive(self, deadline: Deadline, count: int = _CHUNK_BYTES) -> bytes:
        assert self._sock is not None
        try:
            self._sock.settimeout(deadline.must_left_s(f"{self._name}: no answer"))
            data = self._sock.recv(count)
        except OSError as error:
            raise self._unavailable(error, "no answer", deadline) from error
        if not data:
            raise StoreUnavailable(
                f"{self._name}: the connection was closed before an answer: the store has ended, or another service "
                "uses this port"
            )
        return data

    def _unavailable(self, error: OSError, failure: str, deadline: Deadline) -> StoreUnavailable:
        if isinstance(error, TimeoutError):
            return StoreUnavailable(f"{self._name}: {failure} within {deadline.timeout_ms} ms")
        return StoreUnavailable(f"{self._name}: {failure} ({error.strerror or error})")

    def _foreign(self, observed: str) -> StoreProtocolError:
        return StoreProtocolError(
            f"{self._name} is not a store of lmres: {observed}. Another service probably uses this port; "
            "check the rendezvous endpoint"
        )
