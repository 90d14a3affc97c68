"""One connection of a store client: connect, exchange hellos, then send one request at a time and read its reply.

Drop a channel after its first error and open another, because a late or invalid reply may still arrive on the old one.
Each step ends by its deadline. ``abort`` ends it immediately, from any thread.
"""

from __future__ import annotations

from typing import TypeVar

from lmres.errors import NotTrusted, RecordError, StoreProtocolError, StoreUnavailable
from lmres.store.api import TxnResult
from lmres.store.limits import TxnRejected
from lmres.store.tcp import wire
from lmres.system.auth import STORE, ChallengeAnswer, Secret
from lmres.system.sockets import Connection, Deadline, Target, connect_any

_CHUNK_BYTES = 1 << 16
_T = TypeVar("_T")


class StoreChannel(Connection):
    """``name`` identifies the store in error messages, for example ``store at host port 29400``. ``secret``: that of
    the run, None if it has none."""

    def __init__(self, name: str, secret: Secret | None = None) -> None:
        super().__init__()
        self._name = name
        self._secret = secret
        self._received = bytearray()

    def open(self, targets: tuple[Target, ...], hello: wire.StoreHello, deadline: Deadline) -> str:
        """Connect and send the hello. Return the id of the store that answers."""
        try:
            connect_any(targets, deadline, self._register)
        except StoreUnavailable as error:
            raise type(error)(f"{self._name}: {error}") from error
        self._send(wire.PREAMBLE + wire.encode_frame(hello), deadline)
        self._read_preamble(deadline)
        welcome = self._read_frame(deadline, wire.StoreWelcome)
        self._check_secret(welcome.challenge, deadline)
        return welcome.store_id

    def _check_secret(self, challenge: bytes, deadline: Deadline) -> None:
        """Prove that this client knows the run's secret, and check that the store does too."""
        if self._secret is None and not challenge:
            return
        if self._secret is None or not challenge:
            fault = "this process was given no secret" if challenge else "the store has no secret"
            raise StoreProtocolError(f"{self._name}: {fault}. Give every agent the same secret_file")
        answer = ChallengeAnswer(self._secret, STORE, challenge)
        self._send(wire.encode_frame(wire.StoreSecret(answer=answer.sent)), deadline)
        try:
            answer.check(self._read_frame(deadline, wire.StoreSecret).answer)
        except StoreUnavailable as error:
            if deadline.left_s() <= 0:  # it is frozen, and may wake up
                raise
            raise StoreProtocolError(f"{self._name} has another secret (secret_file), or has ended: {error}") from error
        except NotTrusted as error:
            raise StoreProtocolError(f"{self._name}: {error}") from error

    def request(self, request: wire.Request, deadline: Deadline) -> TxnResult | bool | None:
        """Send a request and return the result in its reply. The channel can still be used after TxnRejected."""
        frame = wire.encode_frame(request)
        if len(frame) > wire.MAX_FRAME_BYTES:
            raise TxnRejected(
                f"the request has {len(frame)} bytes, at most {wire.MAX_FRAME_BYTES} are allowed: split it"
            )
        self._send(frame, deadline)
        reply = self._read_frame(deadline, wire.Reply)
        if reply.id != request.id or self._received:
            raise self._foreign(f"it sent a reply that is not that of request {request.id}")
        if reply.rejected is not None:
            raise TxnRejected(f"{self._name}: {reply.rejected}")
        return reply.ok

    def _send(self, data: bytes, deadline: Deadline) -> None:
        assert self._sock is not None
        try:
            self._sock.settimeout(deadline.must_left_s(f"{self._name}: request not sent"))
            self._sock.sendall(data)
        except OSError as error:
            raise self._unavailable(error, "request not sent", deadline) from error

    def _read_preamble(self, deadline: Deadline) -> None:
        while len(self._received) < wire.PREAMBLE_BYTES:
            self._receive(deadline)
            head = bytes(self._received[: len(wire.MAGIC)])
            if head != wire.MAGIC[: len(head)]:
                raise self._foreign(f"it answers {bytes(self._received[:60])!r}")
        preamble = bytes(self._received[: wire.PREAMBLE_BYTES])
        del self._received[: wire.PREAMBLE_BYTES]
        version = wire.preamble_version(preamble)
        if version is None:
            raise self._foreign(f"it answers {preamble!r}")
        if version != wire.VERSION:
            raise StoreProtocolError(
                f"{self._name} speaks version {version} of the store protocol, but this host speaks version "
                f"{wire.VERSION}: install the same version of lmres on every host"
            )

    def _read_frame(self, deadline: Deadline, kind: type[_T]) -> _T:
        self._fill(wire.LENGTH.size, deadline)
        (length,) = wire.LENGTH.unpack_from(self._received)
        if length > wire.MAX_FRAME_BYTES:
            raise self._foreign(f"it sent a frame of {length} bytes, at most {wire.MAX_FRAME_BYTES} are allowed")
        end = wire.LENGTH.size + length
        self._fill(end, deadline)
        body = self._received[wire.LENGTH.size : end]
        del self._received[:end]
        try:
            return wire.decode_body(body, kind)
        except RecordError as error:
            raise self._foreign(str(error)) from error

    def _fill(self, count: int, deadline: Deadline) -> None:
        while len(self._received) < count:
            self._receive(deadline)

    def _receive(self, deadline: Deadline) -> None:
        assert self._sock is not None
        try:
            self._sock.settimeout(deadline.must_left_s(f"{self._name}: no answer"))
            data = self._sock.recv(_CHUNK_BYTES)
        except OSError as error:
            raise self._unavailable(error, "no answer", deadline) from error
        if not data:
            raise StoreUnavailable(
                f"{self._name}: the connection was closed before an answer: the store has ended, or another service "
                "uses this port"
            )
        self._received += data

    def _unavailable(self, error: OSError, failure: str, deadline: Deadline) -> StoreUnavailable:
        if isinstance(error, TimeoutError):
            return StoreUnavailable(f"{self._name}: {failure} within {deadline.timeout_ms} ms")
        return StoreUnavailable(f"{self._name}: {failure} ({error.strerror or error})")

    def _foreign(self, observed: str) -> StoreProtocolError:
        return StoreProtocolError(
            f"{self._name} is not a store of lmres: {observed}. Another service probably uses this port; "
            "check the rendezvous endpoint"
        )
