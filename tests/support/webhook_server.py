"""A server on loopback that stands for a chat service."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

from lmres.drill.cluster import wait_until

SECRET = "T0KEN-of-the-chat"


class Chat(HTTPServer):
    """``answers``: status and headers for the first requests; later ones get 200. Answers wait for ``awake``."""

    def __init__(self, answers: list[tuple[int, dict[str, str]]]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.answers = answers
        self.bodies: list[dict[str, Any]] = []
        self.headers: list[Any] = []
        self.awake = threading.Event()
        self.awake.set()
        self.url = f"http://127.0.0.1:{self.server_port}/hooks/{SECRET}"

    @property
    def events(self) -> list[str]:
        return [body["event"] for body in self.bodies]

    def wait(self, event: str, count: int = 1) -> dict[str, Any]:
        """Wait for so many messages about this event, and return the last of them."""
        wait_until(f"message {count} about {event}", lambda: self.events.count(event) >= count)
        return [body for body in self.bodies if body["event"] == event][count - 1]


class Handler(BaseHTTPRequestHandler):
    server: Chat

    def do_POST(self) -> None:
        self.server.headers.append(self.headers)
        self.server.bodies.append(json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}"))
        self.server.awake.wait(120)
        status, headers = self.server.answers.pop(0) if self.server.answers else (200, {})
        with suppress(ConnectionError):  # the client has stopped waiting
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()

    def do_GET(self) -> None:
        self.do_POST()

    def log_message(self, *_: Any) -> None:
        """Log nothing."""


@contextmanager
def chat(*answers: tuple[int, dict[str, str]]) -> Iterator[Chat]:
    with Chat(list(answers)) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.awake.set()
            server.shutdown()
            thread.join()
