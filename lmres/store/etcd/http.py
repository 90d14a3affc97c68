"""A connection to one etcd member: requests to its JSON gateway, watches, and the login.

It uses ``http.client`` alone: ``etcd3gw`` knows one endpoint only, has no time limit for a whole call, and needs a
thread for each watch.

- Each step ends by its deadline, also if the member sends its answer byte by byte.
- A watch is requested with HTTP 1.0. Then the answer has no chunks, each line is one message, and a wait that ends
  between two bytes loses nothing.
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
from lmres.system.auth import Secret
from lmres.system.sockets import Connection, Deadline, connect_any, lookup

_MAX_RESPONSE_BYTES = 256 << 20
_MAX_LINE_BYTES = 64 << 20
_CHUNK_BYTES = 1 << 16
_TLS_PROBE_TIMEOUT_MS = 1_000
_ROOT_NAME = "root"
"""etcd can not ask for logins without this user and this role."""


class MemberConnection(Connection):
    """A connection for requests, one at a time, or for one watch."""

    def __init__(self, host: str, port: int, access: EtcdAccess) -> None:
        super().__init__(f"etcd at {host} port {port}")
        self._host = host
        self._port = port
        self._access = access
        self._deadline = Deadline(0)
        self._receive_buffer = bytearray()
        self._has_responded = False
        """Whether the member has answered."""

    def open(self, deadline: Deadline, closed: threading.Event) -> None:
        """Connect. ``closed`` ends the lookup of the name."""
        context = tls_context(self._access) if self._access.has_tls else None
        sock = self._connect(lookup(self._host, self._port, deadline, closed), deadline)
        if context is not None:
            self._deadline = deadline
            with self._with_deadline(deadline, "TLS handshake not completed"):
                tls_sock = context.wrap_socket(sock, server_hostname=self._host, do_handshake_on_connect=False)
                self._register(tls_sock)
                tls_sock.do_handshake()

    def ensure_open(self, deadline: Deadline, closed: threading.Event) -> MemberConnection:
        """Return this connection, opened again if it can not be used."""
        if not self.is_usable():
            self.close()
            self._receive_buffer.clear()
            self._has_responded = False
            self.open(deadline, closed)
        return self

    def post(self, path: str, body: bytes, deadline: Deadline, *, token: str | None = None) -> bytes:
        """Send a request and return the reply. Raises the errors of ``check_status`` too."""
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
            self.close()  # the rest, or the end of the connection, would be taken for the next answer
        self._check_status(response.status, response_body)
        return response_body

    def watch(self, path: str, body: bytes, deadline: Deadline, *, token: str | None = None) -> None:
        """Start a watch, whose messages ``next_line`` returns. Raises the errors of ``check_status`` too."""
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
        """Return the next line of a watch that is not empty, None if there is none in time."""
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
        """Return whether a watch has received something that ``next_line`` has not returned, or has ended."""
        has_buffered_tls_data = isinstance(self._sock, ssl.SSLSocket) and self._sock.pending() > 0
        return b"\n" in self._receive_buffer or has_buffered_tls_data or not self._has_nothing_to_read()

    def _has_nothing_to_read(self) -> bool:
        assert self._sock is not None
        poll = select.poll()
        poll.register(self._sock, select.POLLIN)
        return not poll.poll(0)

    def is_usable(self) -> bool:
        """Return whether a further request may be sent. An idle connection with something to read was closed by the
        member, for example because it was restarted."""
        if self._sock is None or self._sock.fileno() < 0:
            return False
        return (
            not self._has_responded or self._has_nothing_to_read()
        )  # before an answer, what there is to read belongs to TLS

    def receive_into(self, buffer: Any) -> int:
        """Receive a part of the answer to the current request."""
        with self._with_deadline(self._deadline, "no answer") as sock:
            return sock.recv_into(buffer)

    def _check_status(self, status: int, body: bytes) -> None:
        try:
            messages.check_status(status, body)
        except StoreError as error:
            raise type(error)(f"{self._name}: {error}") from error

    def _send(self, version: str, path: str, body: bytes, deadline: Deadline, token: str | None) -> None:
        self._deadline = deadline
        header_lines = [f"POST {path} HTTP/{version}", f"Host: {join_host_port(self._host, self._port)}"]
        if token is not None:
            header_lines.append(f"Authorization: {token}")
        # A member that has lost the others must end a watch, not stay silent.
        header_lines += ["Grpc-Metadata-hasleader: true", f"Content-Length: {len(body)}", "", ""]

        with self._with_deadline(deadline, "request not sent") as sock:
            try:
                sock.sendall("\r\n".join(header_lines).encode() + body)
            except OSError:
                # With TLS 1.3 a member refuses a client only after the handshake. Reading raises the reason.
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
        if self._access.has_tls and not self._has_responded:  # a plain member answers a greeting of TLS in many ways
            return self._connection_closed_error()
        return super()._wrap_error(error, failure)

    def _connection_closed_error(self) -> StoreUnavailable:
        if not self._has_responded and self._probe_tls_mismatch():
            if self._access.has_tls:
                return StoreDenied(
                    f"{self._name} does not use TLS: remove etcd_ca_cert, etcd_cert and etcd_key from --rdzv-conf"
                )
            return StoreDenied(f"{self._name} needs TLS: set etcd_ca_cert, etcd_cert and etcd_key in --rdzv-conf")

        return StoreUnavailable(
            f"{self._name}: the connection was closed before an answer arrived; the etcd member exited, or another "
            "service uses this port"
        )

    def _probe_tls_mismatch(self) -> bool:
        """Return whether the member answers with TLS if this client uses none, and the other way round. Members close
        such connections without a word."""
        remaining_ms = max(1, int(self._deadline.remaining_s() * 1000))
        deadline = Deadline(min(_TLS_PROBE_TIMEOUT_MS, remaining_ms))
        with contextlib.suppress(StoreUnavailable, OSError):
            targets = lookup(self._host, self._port, deadline, threading.Event())
            with connect_any(targets, deadline, lambda _: None) as sock:
                if self._access.has_tls:
                    sock.sendall(b"GET /version HTTP/1.0\r\n\r\n")
                    return sock.recv(5) == b"HTTP/"

                context = ssl.create_default_context()
                context.check_hostname = False
                context.verify_mode = ssl.CERT_NONE
                context.wrap_socket(sock).close()
                return True
        return False

    def _protocol_error(self, detail: str) -> StoreProtocolError:
        return StoreProtocolError(f"{self._name} is not an etcd member: {detail}. Check the rendezvous endpoint")


class _ResponseStream(io.RawIOBase):
    """The part of a socket that ``http.client`` reads, and the stream of its file."""

    def __init__(self, connection: MemberConnection) -> None:
        self._connection = connection

    def makefile(self, _mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._connection.receive_into(buffer)


class EtcdAuth:
    """The login of a client and its clones. If the access names no user, the password is derived from ``secret``.

    etcd forgets logins after some minutes without a request and when a member restarts. A request that is refused for
    that has had no effect. So it is sent once more after a new login.
    """

    def __init__(self, access: EtcdAccess, secret: Secret | None) -> None:
        self._access = access
        self._secret = secret
        self._token: str | None = None  # "" if the cluster asks for no login

    def post(self, get_connection: Callable[[], MemberConnection], path: str, body: bytes, deadline: Deadline) -> bytes:
        """Send a request and return the reply. ``connected`` returns a connection that can be used."""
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
        """Return what the cluster has given for the password, None if there is no need for it."""
        user = self._access.user
        has_credentials = user is not None or self._secret is not None
        if self._token is None and has_credentials:
            if user is None:
                user = _ROOT_NAME
            body = msgspec.json.encode({"name": user, "password": self._password()})
            try:
                reply = get_connection().post("/v3/auth/authenticate", body, deadline)
                self._token = messages.decode(reply, messages.LoginReply).token
            except messages.AuthDisabled:
                self._token = ""
        return self._token or None

    def invalidate_token(self) -> None:
        """Log in again before the next request."""
        self._token = None

    def _password(self) -> str:
        if self._access.user is None and self._secret is not None:
            return derive_password(self._secret)
        try:
            return Path(self._access.password_file or "").read_text().rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as error:
            raise StoreDenied(f"cannot read etcd_password_file={self._access.password_file}: {error}") from error


def derive_password(secret: Secret) -> str:
    return secret.digest(b"etcd").hex()


def enable_auth(post: Callable[[str, bytes], object], secret: Secret) -> None:
    """Let a cluster answer only clients that know the secret. Doing it again has no effect."""
    requests: tuple[tuple[str, dict[str, str]], ...] = (
        ("auth/user/add", {"name": _ROOT_NAME, "password": derive_password(secret)}),
        ("auth/role/add", {"name": _ROOT_NAME}),
        ("auth/user/grant", {"user": _ROOT_NAME, "role": _ROOT_NAME}),
        ("auth/enable", {}),
    )
    for path, message in requests:
        with contextlib.suppress(messages.AlreadyExists):  # another agent was faster
            post(path, msgspec.json.encode(message))


def tls_context(access: EtcdAccess) -> ssl.SSLContext:
    """Return the settings of secure connections. Raises StoreDenied if a file can not be used."""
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
