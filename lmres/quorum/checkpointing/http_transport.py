"""Offer a state over HTTP, for any number of receivers."""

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
    """Offers a state over HTTP, from the first ``metadata`` on. A receiver needs that text, and gets CPU tensors.

    Args:
        timeout: How long a receiver may wait for the state to be offered, or be silent.
        num_chunks: Not needed, and a warning says so: the tensors are sent from their own memory, without a copy.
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
        with self._condition:
            if self._server is None:
                self._server = self._start_server()
            host, port = self._server.server_address[:2]
        return f"http://{join_host_port(str(host), port)}/{self._token}/"

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: T, timeout: timedelta) -> None:
        staged = _StagedCheckpoint(step, transport.pack(state_dict))
        with self._condition:
            self._staged = staged
            self._condition.notify_all()

    def disallow_checkpoint(self) -> None:
        self._unstage(self._timeout_s)

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> T:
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
        """Cut the transfers that do not end in time: their receivers would get tensors that have changed."""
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
                log.debug("HTTPTransport: request from %s", self.client_address[0])  # the path has the token

        class _Server(ThreadingHTTPServer):
            address_family = socket.AF_INET6 if ":" in host else socket.AF_INET

        server = _Server((host, 0), _Handler)
        threading.Thread(target=server.serve_forever, args=(_POLL_S,), name="lmres-http", daemon=True).start()
        return server

    def _handle_request(self, request: BaseHTTPRequestHandler) -> None:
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
    """A link in one direction. Nothing confirms what is sent."""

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
        """Do nothing: ``start`` has waited."""
