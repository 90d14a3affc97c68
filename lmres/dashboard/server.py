"""The HTTP server of ``lmres dashboard``, built on the standard library.

| request | response | requires the token |
| --- | --- | --- |
| ``GET /`` | the page, without any data of the run | no |
| ``GET /status``, ``GET /incidents`` | the data, as JSON | yes |
| ``POST /hold`` | drains or readmits a node | yes |

The page sends the token in a custom header. Other origins cannot set this header and no cookies are used, which
prevents cross-site request forgery. On loopback, the ``Host`` header must also be an IP address or ``localhost``, so
that other sites cannot reach the server through DNS rebinding.
"""

import hmac
import ipaddress
import secrets
import socket
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import TCPServer
from typing import Literal

import msgspec

from lmres.dashboard.page import build_page, content_security_policy, encode_json
from lmres.errors import ConfigError, LmresError
from lmres.observer.live_run import LiveRun, RecordedRun
from lmres.observer.requests import HoldKind, HoldResult

TOKEN_HEADER = "X-Lmres-Token"
MAX_BODY_BYTES = 4096
MAX_CONNECTIONS = 100
TIMEOUT_S = 10.0
_Request = socket.socket | tuple[bytes, socket.socket]
"""The type of the ``request`` argument in ``socketserver`` methods."""


class HoldRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``POST /hold``."""

    kind: Literal["drain", "readmit"]
    node_id: str
    reason: str | None = None


@dataclass
class RequestRefused(Exception):
    """Raised by a handler to reject the request with an HTTP status and a plain-text message."""

    status: HTTPStatus
    message: str


def is_address_or_localhost(header: str) -> bool:
    """Return whether a ``Host`` header names an IP address or ``localhost``."""
    if not header.endswith("]") and ":" in header:
        host, _, _port = header.rpartition(":")
    else:
        host = header
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return host.lower() == "localhost"
    return True


class Dashboard(ThreadingHTTPServer):
    """The HTTP server for one run's dashboard. Connections beyond ``MAX_CONNECTIONS`` are closed immediately.

    Args:
        host: The address to listen on.
        port: The port to listen on, or 0 for any free port.
        run: Provides the current view and incidents.
        drain_or_readmit: Drains or readmits a node of this run, given the node id, the action and a reason. See
            ``hold_node``.

    Raises:
        ConfigError: If the server cannot listen on the address.
    """

    def __init__(
        self,
        host: str,
        port: int,
        run: LiveRun | RecordedRun,
        drain_or_readmit: Callable[[str, HoldKind, str | None], HoldResult],
    ) -> None:
        self.run = run
        self.drain_or_readmit = drain_or_readmit
        self.token = secrets.token_urlsafe(24)
        self._connection_slots = threading.BoundedSemaphore(MAX_CONNECTIONS)
        try:
            addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            self.address_family, *_ = addresses[0]
            super().__init__((host, port), PageHandler)
        except OSError as error:
            message = f"cannot listen on {host} port {port}: {error.strerror}; use another --host or --port"
            raise ConfigError(message) from error

        bound_host = str(self.server_address[0])
        self.is_loopback = ipaddress.ip_address(bound_host).is_loopback

    def server_bind(self) -> None:
        """Bind the socket without the host name lookup of ``HTTPServer``, which can take seconds."""
        TCPServer.server_bind(self)

    @property
    def url(self) -> str:
        """The URL to open. The token is in the fragment, which browsers never include in requests."""
        host = str(self.server_address[0])
        port = self.server_address[1]
        if ipaddress.ip_address(host).is_unspecified:
            host = socket.gethostname()
        if ":" in host:
            host = f"[{host}]"
        return f"http://{host}:{port}/#token={self.token}"

    def process_request(self, request: _Request, client_address: tuple[str, int]) -> None:
        if self._connection_slots.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: _Request, client_address: tuple[str, int]) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._connection_slots.release()

    def handle_error(self, request: _Request, client_address: tuple[str, int]) -> None:
        """Print a handler's error, unless the client merely disconnected or timed out."""
        _, error, _ = sys.exc_info()
        if not isinstance(error, (ConnectionError, TimeoutError)):
            super().handle_error(request, client_address)


class PageHandler(BaseHTTPRequestHandler):
    """Authorizes and serves one request to the dashboard."""

    server: Dashboard
    timeout = TIMEOUT_S
    server_version = "lmres"
    sys_version = ""

    def _get(self) -> bytes:
        dashboard = self.server
        if self.path == "/":
            return build_page("lmres").encode()
        if self.path not in ("/status", "/incidents"):
            raise RequestRefused(HTTPStatus.NOT_FOUND, "no such page")
        self._check_token()

        if self.path == "/status":
            return encode_json(dashboard.run.view)
        return encode_json(dashboard.run.incidents)

    def _post(self) -> bytes:
        self._check_token()
        if self.path != "/hold":
            raise RequestRefused(HTTPStatus.NOT_FOUND, "no such action")

        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > MAX_BODY_BYTES:
            message = f"the request must have a Content-Length of at most {MAX_BODY_BYTES} bytes"
            raise RequestRefused(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, message)

        try:
            request = msgspec.json.decode(self.rfile.read(int(length)), type=HoldRequest)
            result = self.server.drain_or_readmit(request.node_id, request.kind, request.reason)
        except (msgspec.MsgspecError, LmresError) as error:
            raise RequestRefused(HTTPStatus.BAD_REQUEST, str(error)) from error
        return encode_json(result)

    def _check_token(self) -> None:
        token = self.headers.get(TOKEN_HEADER, "")
        if not hmac.compare_digest(token.encode(), self.server.token.encode()):
            if token:
                message = "wrong token: use the token that lmres dashboard printed at startup"
            else:
                message = "missing token: use the token that lmres dashboard printed at startup"
            raise RequestRefused(HTTPStatus.FORBIDDEN, message)

    def _respond(self) -> None:
        status = HTTPStatus.OK
        if self.path == "/":
            content_type = "text/html; charset=utf-8"
        else:
            content_type = "application/json"

        try:
            if self.server.is_loopback and not is_address_or_localhost(self.headers.get("Host", "")):
                message = "host name not allowed: open this page via localhost or an IP address"
                raise RequestRefused(HTTPStatus.MISDIRECTED_REQUEST, message)
            if self.command == "GET":
                body = self._get()
            else:
                body = self._post()
        except RequestRefused as refused:
            status = refused.status
            content_type = "text/plain; charset=utf-8"
            body = refused.message.encode(errors="backslashreplace")

        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", f"{content_security_policy()}; frame-ancestors 'none'")
        self.send_header("Cache-Control", "no-store")
        self.send_header("Referrer-Policy", "no-referrer")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Cross-Origin-Resource-Policy", "same-origin")
        self.end_headers()
        self.wfile.write(body)

    do_GET = _respond
    do_POST = _respond

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log, because every open page polls once per second."""
