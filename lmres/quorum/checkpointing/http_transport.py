"""A checkpoint transport that serves a state dict over HTTP to any number of receivers."""

from __future__ import annotations

import hmac
import io
import logging
import os
import secrets
import socket
import threading
import urllib.request
from datetime import timedelta
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from lmres.adapters.capture.tensors import writable_view
from lmres.quorum.checkpointing.transport import CheckpointTransport, T
from lmres.quorum.collectives import transport
from lmres.quorum.lighthouse.client import LOCAL_ADDR_ENV
from lmres.store.address import join_host_port
from lmres.system.addresses import advertised_address
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

_POLL_S = 0.05


class _StagedCheckpoint(NamedTuple):
    step: int
    state: transport.PackedObject


class HTTPTransport(CheckpointTransport[T]):
    """Serves a state dict over HTTP.

    The first call of ``metadata`` starts the server. Receivers need the URL that it returns, and get CPU tensors.

    Args:
        timeout: How long a request may wait for ``send_checkpoint``, and how long a connection may be idle.
        num_chunks: Ignored, with a warning if greater than 1. Tensors are sent directly from their memory, without a
            copy.
    """

    def __init__(self, timeout: timedelta = timedelta(seconds=60), num_chunks: int = 0) -> None:
        if num_chunks > 1:
            log.warning("HTTPTransport does not use num_chunks: it sends a state over one connection")
        self._timeout_s = timeout.total_seconds()
        self._token = secrets.token_urlsafe(16)
        self._condition = threading.Condition()
        self._staged: _StagedCheckpoint | None = None
        self._active_connections: set[socket.socket] = set()
        self._server: ThreadingHTTPServer | None = None

    def metadata(self) -> str:
        """Return the server's URL, which includes an access token. The first call starts the server."""
        with self._condition:
            if self._server is None:
                self._server = self._start_server()
            host, port = self._server.server_address[:2]
        return f"http://{join_host_port(str(host), port)}/{self._token}/"

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: T, timeout: timedelta) -> None:
        """Make a state dict available for download until ``disallow_checkpoint``, without waiting for receivers.

        Args:
            dst_ranks: Ignored. Any receiver that has the URL can download the state.
            step: The step that receivers must request.
            state_dict: The state to serve.
            timeout: Ignored. The transport's timeout applies.
        """
        staged = _StagedCheckpoint(step, transport.pack(state_dict))
        with self._condition:
            self._staged = staged
            self._condition.notify_all()

    def disallow_checkpoint(self) -> None:
        self._unstage(self._timeout_s)

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> T:
        """Download a state dict from another replica.

        Args:
            src_rank: The rank of the sender.
            metadata: The URL that the sender's ``metadata`` returned.
            step: The step to request.
            timeout: The timeout for connecting and for each read.
        """
        if not metadata.startswith("http://"):
            raise ValueError(f"metadata: found {metadata!r:.80}; expected what metadata() of an HTTPTransport returns")
        proxyless_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with proxyless_opener.open(f"{metadata}{int(step)}", timeout=timeout.total_seconds()) as body:
            return transport.receive(_StreamLink(body, "recv"), src_rank)  # type: ignore[no-any-return]

    def shutdown(self, wait: bool = True) -> None:
        self._unstage(self._timeout_s if wait else 0.0)
        with self._condition:
            server, self._server = self._server, None
            self._condition.notify_all()
        if server is not None:
            server.shutdown()
            server.server_close()

    def _unstage(self, timeout_s: float) -> None:
        """Stop serving the state, and wait up to ``timeout_s`` for the transfers in progress.

        Remaining transfers are disconnected, because their receivers would get tensors that have since changed.
        """
        with self._condition:
            self._staged = None
            if not self._condition.wait_for(lambda: not self._active_connections, timeout_s):
                for connection in self._active_connections:
                    connection.shutdown(socket.SHUT_RDWR)

    def _start_server(self) -> ThreadingHTTPServer:
        host = advertised_address(
            local_addr=os.environ.get(LOCAL_ADDR_ENV), endpoint_host="", connected_address="127.0.0.1"
        )
        handle_request = self._handle_request

        class _Handler(BaseHTTPRequestHandler):
            timeout = self._timeout_s

            def do_GET(self) -> None:
                handle_request(self)

            def log_message(self, format: str, *args: object) -> None:
                # Do not log the path, which contains the access token.
                log.debug("HTTPTransport: request from %s", self.client_address[0])

        class _Server(ThreadingHTTPServer):
            address_family = socket.AF_INET6 if ":" in host else socket.AF_INET

        server = _Server((host, 0), _Handler)
        threading.Thread(target=server.serve_forever, args=(_POLL_S,), name="lmres-http", daemon=True).start()
        return server

    def _handle_request(self, request: BaseHTTPRequestHandler) -> None:
        """Serve ``GET /TOKEN/STEP``, waiting for ``send_checkpoint`` if no state is staged yet."""
        token, _, step = request.path.removeprefix("/").partition("/")
        is_authorized = hmac.compare_digest(token.encode(), self._token.encode())
        if not is_authorized or not step.removeprefix("-").isdecimal():
            request.send_error(HTTPStatus.NOT_FOUND)
            return

        with self._condition:
            self._condition.wait_for(lambda: self._staged is not None or self._server is None, self._timeout_s)
            staged = self._staged
            if staged is not None and str(staged.step) == step:
                self._active_connections.add(request.connection)

        try:
            if staged is None:
                request.send_error(HTTPStatus.GATEWAY_TIMEOUT, "timed out waiting for the sender's send_checkpoint()")
            elif str(staged.step) != step:
                request.send_error(HTTPStatus.BAD_REQUEST, f"serving {staged.step} but got step={step}")
            else:
                request.send_response(HTTPStatus.OK)
                request.end_headers()
                transport.send(_StreamLink(request.wfile, "send"), 0, staged.state)
        except OSError as error:
            log.info("HTTPTransport: failed to send the state to %s: %s", request.client_address[0], error)
        finally:
            with self._condition:
                self._active_connections.discard(request.connection)
                self._condition.notify_all()


class _StreamLink:
    """A one-way ``ByteLink`` over a stream. It ignores the opposite direction, so nothing is acknowledged."""

    def __init__(self, file: io.BufferedIOBase, direction: str) -> None:
        self._file = file
        self._direction = direction

    def start(self, collective: str, *args: Any) -> None:
        tensors = args[0]
        buffer = writable_view(tensors[0])
        if collective != self._direction:
            return
        if collective == "send":
            self._file.write(buffer)
            return

        while buffer:
            num_bytes = self._file.readinto(buffer)
            if not num_bytes:
                raise ConnectionError("the sender closed the connection before the state was complete")
            buffer = buffer[num_bytes:]

    def wait(self, works: object, limit: TimeLimit) -> None:
        """Do nothing, because ``start`` is synchronous."""
