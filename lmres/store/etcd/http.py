"""The HTTP transport to an etcd member's JSON gateway: requests, watch streams and authentication.

It is built on ``http.client`` because ``etcd3gw`` supports only one endpoint, has no deadline for a whole call, and
needs a thread per watch.

- Every operation ends by its deadline, even if the member sends its response one byte at a time.
- Watches use HTTP/1.0, so the response is not chunked and each line is one message. A wait can therefore time out in
  the middle of a message without losing data.
"""

from __future__ import annotations

import contextlib
import http.client
import io
import select
import socket
import ssl
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import msgspec

from lmres.errors import StoreDenied, StoreError, StoreProtocolError, StoreUnavailable
from lmres.store.address import EtcdAccess, join_host_port
from lmres.store.etcd import messages
from lmres.system.advice import option_names
from lmres.system.auth import Secret
from lmres.system.sockets import Connection, Deadline, connect_any, lookup

_MAX_RESPONSE_BYTES = 256 << 20
_MAX_LINE_BYTES = 64 << 20
_CHUNK_BYTES = 1 << 16
_TLS_PROBE_TIMEOUT_MS = 1_000
_NO_TLS_HANDSHAKE = "TLS handshake not completed"


class MemberConnection(Connection):
    """An HTTP connection to one etcd member, which carries either sequential requests or a single watch.

    Args:
        host: The member's host.
        port: The member's client port.
        access: The user's TLS settings.
        secret: The run's secret, from which the certificates of an embedded cluster are derived.
    """

    def __init__(self, host: str, port: int, access: EtcdAccess, secret: Secret | None = None) -> None:
        super().__init__(f"etcd at {host} port {port}")
        self._host = host
        self._port = port
        self._access = access
        self._secret = secret if access.may_be_embedded else None
        self._deadline = Deadline(0)
        self._receive_buffer = bytearray()
        self._has_responded = False
        """Whether the member has responded to a request on this connection."""

    def open(self, deadline: Deadline, closed: threading.Event) -> None:
        """Connect to the member, with TLS if it or the settings ask for that. ``closed`` cancels the name lookup."""
        context = tls_context(self._access) if self._access.has_tls else None
        targets = lookup(self._host, self._port, deadline, closed)
        self._connect(targets, deadline)
        self._deadline = deadline
        if context is not None:
            with self._with_deadline(deadline, _NO_TLS_HANDSHAKE) as sock:
                self._start_tls(sock, context)
        elif self._secret is not None and not self._try_embedded_tls(self._secret, deadline):
            self.close()  # a cluster that the user runs; the records are sealed in any case
            self._connect(targets, deadline)

    def _start_tls(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        tls_sock = context.wrap_socket(sock, server_hostname=self._host, do_handshake_on_connect=False)
        self._register(tls_sock)
        tls_sock.do_handshake()

    def _try_embedded_tls(self, secret: Secret, deadline: Deadline) -> bool:
        """Start TLS with the certificates of an embedded cluster. Return False if the peer does not speak TLS."""
        from lmres.store.etcd.certificates import client_context  # slow to import, and only etcd needs it

        context = client_context(secret)
        with self._with_deadline(deadline, _NO_TLS_HANDSHAKE) as sock:
            try:
                self._start_tls(sock, context)
            except ssl.SSLCertVerificationError as error:
                raise StoreDenied(
                    f"{self._name} belongs to a run with another secret, or needs etcd_ca_cert: give every agent and "
                    "command the same secret_file"
                ) from error
            except (ssl.SSLError, ConnectionError):  # etcd without TLS closes the connection
                return False
        return True

    def ensure_open(self, deadline: Deadline, closed: threading.Event) -> MemberConnection:
        """Open or reopen the connection if it is not usable, and return it."""
        if not self.is_usable():
            self.close()
            self._receive_buffer.clear()
            self._has_responded = False
            self.open(deadline, closed)
        return self

    def post(self, path: str, body: bytes, deadline: Deadline, *, token: str | None = None) -> bytes:
        """Send a POST request and return the response body.

        Args:
            path: The full URL path, such as ``/v3/kv/txn``.
            body: The JSON request body.
            deadline: The deadline for sending the request and receiving the whole response.
            token: The auth token, if the cluster requires one.

        Raises:
            StoreError: If the connection fails, or etcd returns an error (see ``messages.check_status``).
        """
        self._send("1.1", path, body, deadline, token)
        response = http.client.HTTPResponse(cast(socket.socket, _ResponseStream(self)), method="POST")
        try:
            response.begin()
            response_body = response.read(_MAX_RESPONSE_BYTES)
        except (http.client.RemoteDisconnected, http.client.IncompleteRead) as error:
            raise self._connection_closed_error() from error
        except http.client.HTTPException as error:
            raise self._protocol_error(repr(error)) from error

        self._has_responded = True
        if not response.isclosed() or response.will_close:
            self.close()  # leftover data or an EOF would be mistaken for the next response
        self._check_status(response.status, response_body)
        return response_body

    def watch(self, path: str, body: bytes, deadline: Deadline, *, token: str | None = None) -> None:
        """Start a watch on this connection. Use ``next_line`` to read its messages.

        Args:
            path: The full URL path of the watch API.
            body: The JSON request body.
            deadline: The deadline for sending the request and receiving the response headers.
            token: The auth token, if the cluster requires one.

        Raises:
            StoreError: If the connection fails, or etcd returns an error (see ``messages.check_status``).
        """
        self._send("1.0", path, body, deadline, token)
        while (header_end := self._receive_buffer.find(b"\r\n\r\n")) < 0:
            self._receive(deadline)
        header = bytes(self._receive_buffer[:header_end])
        del self._receive_buffer[: header_end + 4]

        fields = header.split(maxsplit=2)  # version, status, rest
        if not header.startswith(b"HTTP/") or len(fields) < 2 or not fields[1].isdigit():
            raise self._protocol_error(repr(header[:60]))

        status = int(fields[1])
        if status != 200:
            with contextlib.suppress(StoreUnavailable):  # the member closes the connection after the body
                while len(self._receive_buffer) < _CHUNK_BYTES:
                    self._receive(deadline)
            self._check_status(status, bytes(self._receive_buffer))

    def next_line(self, deadline: Deadline) -> bytes | None:
        """Return the next non-empty line of the watch stream, or None if the deadline passes first."""
        while True:
            while (line_end := self._receive_buffer.find(b"\n")) < 0:
                if len(self._receive_buffer) > _MAX_LINE_BYTES:
                    raise self._protocol_error(f"it sent a line of more than {_MAX_LINE_BYTES} bytes")
                try:
                    self._receive(deadline)
                except StoreUnavailable:
                    if deadline.remaining_s() > 0:
                        raise
                    return None

            line = bytes(self._receive_buffer[:line_end])
            del self._receive_buffer[: line_end + 1]
            if line.strip():
                return line

    def has_pending_data(self) -> bool:
        """Return whether the watch stream has unread data or was closed by the member."""
        has_buffered_tls_data = isinstance(self._sock, ssl.SSLSocket) and self._sock.pending() > 0
        return b"\n" in self._receive_buffer or has_buffered_tls_data or not self._has_nothing_to_read()

    def _has_nothing_to_read(self) -> bool:
        assert self._sock is not None
        poll = select.poll()
        poll.register(self._sock, select.POLLIN)
        return not poll.poll(0)

    def is_usable(self) -> bool:
        """Return whether another request can be sent on this connection.

        If an idle connection is readable, the member has closed it, for example during a restart.
        """
        if self._sock is None or self._sock.fileno() < 0:
            return False
        # Before the first response, any pending data belongs to the TLS protocol.
        return not self._has_responded or self._has_nothing_to_read()

    def receive_into(self, buffer: Any) -> int:
        """Receive part of the current response into ``buffer``, and return the number of bytes received."""
        with self._with_deadline(self._deadline, "no answer") as sock:
            return sock.recv_into(buffer)

    def _check_status(self, status: int, body: bytes) -> None:
        try:
            messages.check_status(status, body)
        except StoreError as error:
            raise type(error)(f"{self._name}: {error}") from error

    def _send(self, version: str, path: str, body: bytes, deadline: Deadline, token: str | None) -> None:
        """Write a POST request to the socket.

        Args:
            version: The HTTP version, ``"1.0"`` or ``"1.1"``.
            path: The full URL path.
            body: The JSON request body.
            deadline: The deadline for sending. ``receive_into`` also applies it to the response.
            token: The value of the ``Authorization`` header, or None to omit the header.
        """
        self._deadline = deadline
        header_lines = [f"POST {path} HTTP/{version}", f"Host: {join_host_port(self._host, self._port)}"]
        if token is not None:
            header_lines.append(f"Authorization: {token}")
        # Require a leader, so that a partitioned member cancels a watch instead of staying silent.
        header_lines += ["Grpc-Metadata-hasleader: true", f"Content-Length: {len(body)}", "", ""]

        with self._with_deadline(deadline, "request not sent") as sock:
            try:
                sock.sendall("\r\n".join(header_lines).encode() + body)
            except OSError:
                # With TLS 1.3, a member rejects a client only after the handshake. A read raises the actual TLS error.
                if self._access.has_tls and not self._has_responded:
                    sock.recv(1)
                raise

    def _receive(self, deadline: Deadline) -> None:
        self._deadline = deadline
        with self._with_deadline(deadline, "no answer") as sock:
            data = sock.recv(_CHUNK_BYTES)
        if not data:
            raise self._connection_closed_error()
        self._receive_buffer += data

    def _wrap_error(self, error: OSError, failure: str) -> StoreUnavailable:
        if isinstance(error, ssl.SSLCertVerificationError):
            return StoreDenied(
                f"{self._name}: its certificate is not trusted ({error.verify_message}): check etcd_ca_cert, and that "
                f"the certificate is for {self._host}"
            )
        if isinstance(error, ssl.SSLError) and "ALERT" in (error.reason or ""):
            return StoreDenied(
                f"{self._name}: it does not accept the certificate of this client ({error.reason}): "
                "check etcd_cert and etcd_key"
            )
        if self._access.has_tls and not self._has_responded:  # TLS to a plaintext member can fail in many ways
            return self._connection_closed_error()
        return super()._wrap_error(error, failure)

    def _connection_closed_error(self) -> StoreUnavailable:
        """Build the error for an unexpectedly closed connection, after checking for a TLS mismatch."""
        if not self._has_responded and self._secret is None and self._probe_tls_mismatch():
            if self._access.has_tls:
                return StoreDenied(
                    f"{self._name} does not use TLS: remove etcd_ca_cert, etcd_cert and etcd_key from "
                    f"{option_names().conf}"
                )
            return StoreDenied(
                f"{self._name} needs TLS: set etcd_ca_cert, etcd_cert and etcd_key in {option_names().conf}, or "
                "secret_file if lmres has started this cluster"
            )

        return StoreUnavailable(
            f"{self._name}: the connection was closed before an answer arrived; the etcd member exited, or another "
            "service uses this port"
        )

    def _probe_tls_mismatch(self) -> bool:
        """Return whether the member uses TLS while this client does not, or vice versa.

        Members close such connections without an error message, so this reconnects with the opposite setting.
        """
        remaining_ms = max(1, int(self._deadline.remaining_s() * 1000))
        deadline = Deadline(min(_TLS_PROBE_TIMEOUT_MS, remaining_ms))
        with contextlib.suppress(StoreUnavailable, OSError):
            targets = lookup(self._host, self._port, deadline, threading.Event())
            with connect_any(targets, deadline, lambda _: None) as sock:
                if self._access.has_tls:
                    sock.sendall(b"GET /version HTTP/1.0\r\n\r\n")
                    return sock.recv(5) == b"HTTP/"

                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                context.check_hostname = False
                context.verify_mode = ssl.CERT_NONE
                try:
                    context.wrap_socket(sock).close()
                except ssl.SSLError as error:  # with TLS 1.2, a member demands the certificate during the handshake
                    return "ALERT" in (error.reason or "")
                return True
        return False

    def _protocol_error(self, detail: str) -> StoreProtocolError:
        return StoreProtocolError(f"{self._name} is not an etcd member: {detail}. Check the rendezvous endpoint")


class _ResponseStream(io.RawIOBase):
    """Adapts a ``MemberConnection`` to the socket and file interfaces that ``http.client.HTTPResponse`` reads from."""

    def __init__(self, connection: MemberConnection) -> None:
        self._connection = connection

    def makefile(self, _mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._connection.receive_into(buffer)


class EtcdAuth:
    """Obtains and caches the etcd auth token that a client shares with its clones.

    etcd invalidates a token after several idle minutes, and when a member restarts. A request that is rejected for that
    reason has had no effect, so it is retried once with a new token.

    Args:
        access: The configured user and password file.
    """

    def __init__(self, access: EtcdAccess) -> None:
        self._access = access
        self._token: str | None = None  # "" if the cluster has authentication disabled

    def post(self, get_connection: Callable[[], MemberConnection], path: str, body: bytes, deadline: Deadline) -> bytes:
        """Send an authenticated request and return the response body.

        Args:
            get_connection: Returns a usable connection to a member.
            path: The gateway path below ``/v3/``, such as ``kv/txn``.
            body: The JSON request body.
            deadline: The deadline for the whole call, including authentication and the retry.
        """
        for is_last_attempt in (False, True):
            token = self.get_token(get_connection, deadline)
            try:
                return get_connection().post(f"/v3/{path}", body, deadline, token=token)
            except (messages.TokenExpired, messages.LoginNeeded):
                self.invalidate_token()
                if is_last_attempt:
                    raise
        raise AssertionError("unreachable")

    def get_token(self, get_connection: Callable[[], MemberConnection], deadline: Deadline) -> str | None:
        """Return the auth token, logging in if necessary. Return None without credentials or if auth is disabled."""
        user = self._access.user
        if self._token is None and user is not None:
            body = msgspec.json.encode({"name": user, "password": self._password()})
            try:
                reply = get_connection().post("/v3/auth/authenticate", body, deadline)
                self._token = messages.decode(reply, messages.LoginReply).token
            except messages.AuthDisabled:
                self._token = ""
        return self._token or None

    def invalidate_token(self) -> None:
        """Discard the cached token, so that the next request logs in again."""
        self._token = None

    def _password(self) -> str:
        try:
            return Path(self._access.password_file or "").read_text().rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as error:
            raise StoreDenied(f"cannot read etcd_password_file={self._access.password_file}: {error}") from error


def tls_context(access: EtcdAccess) -> ssl.SSLContext:
    """Create the client's TLS context. Raises StoreDenied if a certificate or key cannot be loaded."""
    try:
        context = ssl.create_default_context(cafile=access.ca_cert)
    except OSError as error:
        raise StoreDenied(f"cannot load etcd_ca_cert={access.ca_cert}: {error.strerror or error}") from error

    if access.cert is not None:
        try:
            context.load_cert_chain(access.cert, access.key, password="")
        except OSError as error:
            files = f"etcd_cert={access.cert}, etcd_key={access.key}"
            raise StoreDenied(f"cannot load {files}: {error.strerror or error}") from error
    return context
