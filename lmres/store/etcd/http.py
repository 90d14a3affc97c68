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
from lmres.store.address import EtcdAccess, joined
from lmres.store.etcd import messages
from lmres.system.auth import Secret
from lmres.system.sockets import Connection, Deadline, connect_any, lookup

_MAX_ANSWER_BYTES = 256 << 20
_MAX_LINE_BYTES = 64 << 20
_CHUNK_BYTES = 1 << 16
_PROBE_MS = 1_000
_ROOT = "root"
"""etcd can not ask for logins without this user and this role."""


class MemberConnection(Connection):
    """A connection for requests, one at a time, or for one watch."""

    def __init__(self, host: str, port: int, access: EtcdAccess) -> None:
        super().__init__(f"etcd at {host} port {port}")
        self._host = host
        self._port = port
        self._access = access
        self._deadline = Deadline(0)
        self._received = bytearray()
        self._is_proven = False
        """Whether the member has answered."""

    def open(self, deadline: Deadline, closed: threading.Event) -> None:
        """Connect. ``closed`` ends the lookup of the name."""
        context = tls_context(self._access) if self._access.has_tls else None
        sock = self._connect(lookup(self._host, self._port, deadline, closed), deadline)
        if context is not None:
            self._deadline = deadline
            with self._within(deadline, "TLS handshake not completed"):
                tls_sock = context.wrap_socket(sock, server_hostname=self._host, do_handshake_on_connect=False)
                self._register(tls_sock)
                tls_sock.do_handshake()

    def opened(self, deadline: Deadline, closed: threading.Event) -> MemberConnection:
        """Return this connection, opened again if it can not be used."""
        if not self.is_usable():
            self.close()
            self._received.clear()
            self._is_proven = False
            self.open(deadline, closed)
        return self

    def post(self, path: str, body: bytes, deadline: Deadline, *, token: str | None = None) -> bytes:
        """Send a request and return the reply. Raises the errors of ``check_status`` too."""
        self._send("1.1", path, body, deadline, token)
        response = http.client.HTTPResponse(cast(socket.socket, _Answer(self)), method="POST")
        try:
            response.begin()
            response_body = response.read(_MAX_ANSWER_BYTES)
        except (http.client.RemoteDisconnected, http.client.IncompleteRead) as error:
            raise self._closed() from error
        except http.client.HTTPException as error:
            raise self._foreign(repr(error)) from error

        self._is_proven = True
        if not response.isclosed() or response.will_close:
            self.close()  # the rest, or the end of the connection, would be taken for the next answer
        self._check(response.status, response_body)
        return response_body

    def watch(self, path: str, body: bytes, deadline: Deadline, *, token: str | None = None) -> None:
        """Start a watch, whose messages ``next_line`` returns. Raises the errors of ``check_status`` too."""
        self._send("1.0", path, body, deadline, token)
        while (header_end := self._received.find(b"\r\n\r\n")) < 0:
            self._receive(deadline)
        header = bytes(self._received[:header_end])
        del self._received[: header_end + 4]

        fields = header.split(maxsplit=2)  # version, status, rest
        if not header.startswith(b"HTTP/") or len(fields) < 2 or not fields[1].isdigit():
            raise self._foreign(repr(header[:60]))

        status = int(fields[1])
        if status != 200:
            with contextlib.suppress(StoreUnavailable):  # the member closes the connection after the body
                while len(self._received) < _CHUNK_BYTES:
                    self._receive(deadline)
            self._check(status, bytes(self._received))

    def next_line(self, deadline: Deadline) -> bytes | None:
        """Return the next line of a watch that is not empty, None if there is none in time."""
        while True:
            while (line_end := self._received.find(b"\n")) < 0:
                if len(self._received) > _MAX_LINE_BYTES:
                    raise self._foreign(f"it sent a line of more than {_MAX_LINE_BYTES} bytes")
                try:
                    self._receive(deadline)
                except StoreUnavailable:
                    if deadline.left_s() > 0:
                        raise
                    return None

            line = bytes(self._received[:line_end])
            del self._received[: line_end + 1]
            if line.strip():
                return line

    def has_news(self) -> bool:
        """Return whether a watch has received something that ``next_line`` has not returned, or has ended."""
        has_buffered_tls_data = isinstance(self._sock, ssl.SSLSocket) and self._sock.pending() > 0
        return b"\n" in self._received or has_buffered_tls_data or not self._is_silent()

    def _is_silent(self) -> bool:
        assert self._sock is not None
        poll = select.poll()
        poll.register(self._sock, select.POLLIN)
        return not poll.poll(0)

    def is_usable(self) -> bool:
        """Return whether a further request may be sent. An idle connection with something to read was closed by the
        member, for example because it was restarted."""
        if self._sock is None or self._sock.fileno() < 0:
            return False
        return not self._is_proven or self._is_silent()  # before an answer, what there is to read belongs to TLS

    def receive_into(self, buffer: Any) -> int:
        """Receive a part of the answer to the current request."""
        with self._within(self._deadline, "no answer") as sock:
            return sock.recv_into(buffer)

    def _check(self, status: int, answer: bytes) -> None:
        try:
            messages.check_status(status, answer)
        except StoreError as error:
            raise type(error)(f"{self._name}: {error}") from error

    def _send(self, version: str, path: str, body: bytes, deadline: Deadline, token: str | None) -> None:
        self._deadline = deadline
        header_lines = [f"POST {path} HTTP/{version}", f"Host: {joined(self._host, self._port)}"]
        if token is not None:
            header_lines.append(f"Authorization: {token}")
        # A member that has lost the others must end a watch, not stay silent.
        header_lines += ["Grpc-Metadata-hasleader: true", f"Content-Length: {len(body)}", "", ""]

        with self._within(deadline, "request not sent") as sock:
            try:
                sock.sendall("\r\n".join(header_lines).encode() + body)
            except OSError:
                # With TLS 1.3 a member refuses a client only after the handshake. Reading raises the reason.
                if self._access.has_tls and not self._is_proven:
                    sock.recv(1)
                raise

    def _receive(self, deadline: Deadline) -> None:
        self._deadline = deadline
        with self._within(deadline, "no answer") as sock:
            data = sock.recv(_CHUNK_BYTES)
        if not data:
            raise self._closed()
        self._received += data

    def _failed(self, error: OSError, failure: str) -> StoreUnavailable:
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
        if self._access.has_tls and not self._is_proven:  # a plain member answers a greeting of TLS in many ways
            return self._closed()
        return super()._failed(error, failure)

    def _closed(self) -> StoreUnavailable:
        if not self._is_proven and self._uses_other_protocol():
            if self._access.has_tls:
                return StoreDenied(
                    f"{self._name} does not use TLS: remove etcd_ca_cert, etcd_cert and etcd_key from --rdzv-conf"
                )
            return StoreDenied(f"{self._name} needs TLS: set etcd_ca_cert, etcd_cert and etcd_key in --rdzv-conf")

        return StoreUnavailable(
            f"{self._name}: the connection was closed before an answer arrived; the etcd member exited, or another "
            "service uses this port"
        )

    def _uses_other_protocol(self) -> bool:
        """Return whether the member answers with TLS if this client uses none, and the other way round. Members close
        such connections without a word."""
        remaining_ms = max(1, int(self._deadline.left_s() * 1000))
        deadline = Deadline(min(_PROBE_MS, remaining_ms))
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

    def _foreign(self, observed: str) -> StoreProtocolError:
        return StoreProtocolError(f"{self._name} is not an etcd member: {observed}. Check the rendezvous endpoint")


class _Answer(io.RawIOBase):
    """The part of a socket that ``http.client`` reads, and the stream of its file."""

    def __init__(self, connection: MemberConnection) -> None:
        self._connection = connection

    def makefile(self, _mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._connection.receive_into(buffer)


class Login:
    """The login of a client and its clones. If the access names no user, the password is derived from ``secret``.

    etcd forgets logins after some minutes without a request and when a member restarts. A request that is refused for
    that has had no effect. So it is sent once more after a new login.
    """

    def __init__(self, access: EtcdAccess, secret: Secret | None) -> None:
        self._access = access
        self._secret = secret
        self._token: str | None = None  # "" if the cluster asks for no login

    def post(self, connected: Callable[[], MemberConnection], path: str, body: bytes, deadline: Deadline) -> bytes:
        """Send a request and return the reply. ``connected`` returns a connection that can be used."""
        for is_last_attempt in (False, True):
            token = self.token(connected, deadline)
            try:
                return connected().post(f"/v3/{path}", body, deadline, token=token)
            except (messages.TokenExpired, messages.LoginNeeded):
                self.forget()
                if is_last_attempt:
                    raise
        raise AssertionError("unreachable")

    def token(self, connected: Callable[[], MemberConnection], deadline: Deadline) -> str | None:
        """Return what the cluster has given for the password, None if there is no need for it."""
        user = self._access.user
        has_credentials = user is not None or self._secret is not None
        if self._token is None and has_credentials:
            if user is None:
                user = _ROOT
            body = msgspec.json.encode({"name": user, "password": self._password()})
            try:
                reply = connected().post("/v3/auth/authenticate", body, deadline)
                self._token = messages.decode(reply, messages.LoginReply).token
            except messages.AuthDisabled:
                self._token = ""
        return self._token or None

    def forget(self) -> None:
        """Log in again before the next request."""
        self._token = None

    def _password(self) -> str:
        if self._access.user is None and self._secret is not None:
            return password_of(self._secret)
        try:
            return Path(self._access.password_file or "").read_text().rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as error:
            raise StoreDenied(f"cannot read etcd_password_file={self._access.password_file}: {error}") from error


def password_of(secret: Secret) -> str:
    return secret.digest(b"etcd").hex()


def ask_for_logins(post: Callable[[str, bytes], object], secret: Secret) -> None:
    """Let a cluster answer only clients that know the secret. Doing it again has no effect."""
    requests: tuple[tuple[str, dict[str, str]], ...] = (
        ("auth/user/add", {"name": _ROOT, "password": password_of(secret)}),
        ("auth/role/add", {"name": _ROOT}),
        ("auth/user/grant", {"user": _ROOT, "role": _ROOT}),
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
