"""A proxy on loopback before the S3 server. It lets a test choose the request at which a fault happens."""

from __future__ import annotations

import contextlib
import http.client
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.s3_server import KEY, S3Server, environment, logged_in

SLOW_DOWN = b"<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>"
BOUND_S = 300.0


class Gate(ThreadingHTTPServer):
    """Patterns are searched in ``METHOD PATH``. ``busy``: a pattern of the requests that get the answer 503.

    ``is_refusing``: the server gets an access key that it does not know, as if the key had been revoked.
    """

    request_queue_size = 128

    def __init__(self, behind: int) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.behind = behind
        self.busy: str | None = None
        self.is_refusing = False
        self.step = 0
        """The highest step of which a write has been seen."""
        self.held: str | None = None
        self.holds = threading.Event()
        self.opened = threading.Event()

    def hold(self, pattern: str) -> None:
        """Pass on only half of each such request until ``release``. ``holds`` is set with the first."""
        self.holds, self.opened, self.held = threading.Event(), threading.Event(), pattern

    def release(self) -> None:
        self.held = None
        self.opened.set()


class _Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Gate

    def handle(self) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException):  # if one side is gone, the other is cut off
            super().handle()

    def pass_on(self) -> None:
        gate, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.command in ("PUT", "POST") and (found := re.search(r"/step-(\d+)", self.path)):
            gate.step = max(gate.step, int(found[1]))
        if self._matches(gate.busy):
            return self._answer(503, [("Content-Length", str(len(SLOW_DOWN)))], SLOW_DOWN * (self.command != "HEAD"))
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", gate.behind, timeout=BOUND_S)) as server:
            server.putrequest(self.command, self.path, skip_host=True, skip_accept_encoding=True)  # both are signed
            for name, value in self.headers.items():
                server.putheader(name, value.replace(KEY, "revoked") if gate.is_refusing else value)
            server.endheaders(body[: len(body) // 2])
            if self._matches(gate.held):
                gate.holds.set()
                gate.opened.wait(BOUND_S)
            server.send(body[len(body) // 2 :])
            answer = server.getresponse()
            data = answer.read()
        headers = [pair for pair in answer.getheaders() if pair[0] != "Transfer-Encoding"]
        length = [] if answer.getheader("Content-Length") else [("Content-Length", str(len(data)))]
        return self._answer(answer.status, headers + length, data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = pass_on

    def _matches(self, pattern: str | None) -> bool:
        return pattern is not None and re.search(pattern, f"{self.command} {self.path}") is not None

    def _answer(self, status: int, headers: list[tuple[str, str]], data: bytes) -> None:
        self.send_response_only(status)
        for name, value in [*headers, ("Connection", "close")]:  # no thread waits for a client that has ended
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)


@contextlib.contextmanager
def gate_before(server: S3Server) -> Iterator[Gate]:
    """Meanwhile this process and its children reach the server through the gate."""
    with Gate(server.port) as gate, logged_in(environment(gate.server_port)):
        threading.Thread(target=gate.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield gate
        finally:
            gate.release()
            gate.shutdown()
