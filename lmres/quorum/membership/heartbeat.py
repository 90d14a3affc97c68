"""Detect failed replicas by their heartbeats: an exited process immediately, a stopped process after a timeout.

Each worker has a small helper process (``heartbeat_main.py``) that sends a byte to every connected monitor several
times a second. The helper exits with the worker, and the kernel then closes its connections.
"""

import contextlib
import errno
import os
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from lmres.quorum.membership.heartbeat_main import HEARTBEAT_BYTE, INTERVAL_S, RECONNECT_BYTE
from lmres.system.daemon import signals_blocked
from lmres.system.listen import ANY_PORT, PortRange, listen_on
from lmres.system.oom_score import CRITICAL_SCORE, set_oom_score
from lmres.system.sockets import LISTEN_BACKLOG
from lmres.system.time_limit import TimeLimit

PROBE_AFTER_S = 4 * INTERVAL_S
"""After this silence, a monitor also tries new connections. When an outage ends, TCP's backoff can keep the old
connection silent for as long again.
"""
_MIN_CONNECT_S = 0.05
_LOCAL_ERRNOS = errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM
_SCRIPT_PATH = Path(__file__).with_name("heartbeat_main.py")


class Heartbeat:
    """Owns the helper process that sends heartbeats on behalf of this process.

    Attributes:
        address: Where monitors connect, in the format ``host port``.
    """

    def __init__(self, host: str, ports: PortRange = ANY_PORT) -> None:
        with listen_on(host, ports, backlog=LISTEN_BACKLOG) as listener, signals_blocked():
            port = listener.getsockname()[1]
            self.address = f"{host} {port}"
            listener_fd = str(listener.fileno())
            self._process = subprocess.Popen(
                [sys.executable, "-I", "-S", str(_SCRIPT_PATH), listener_fd, str(os.getpid())],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                cwd="/",
                pass_fds=(listener.fileno(),),
            )
        set_oom_score(self._process.pid, CRITICAL_SCORE)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


def _connect(address: str, timeout_s: float = 4 * INTERVAL_S) -> socket.socket:
    host, _, port = address.partition(" ")
    return socket.create_connection((host, int(port)), timeout_s)


def is_alive(address: str, timeout_s: float = 4 * INTERVAL_S) -> bool:
    """Return whether the process with this heartbeat address is currently sending heartbeats."""
    try:
        with _connect(address, timeout_s) as connection:
            received = connection.recv(64).removesuffix(RECONNECT_BYTE)
            return set(received) == set(HEARTBEAT_BYTE)  # another service may have the port by now
    except OSError:
        return False


def process_exists(address: str) -> bool:
    """Return whether the process with this heartbeat address exists. A stopped one still accepts connections."""
    try:
        with _connect(address):
            return True
    except OSError:
        return False


class HeartbeatMonitor:
    """Watches the heartbeats of one process in a background thread.

    Local errors, such as too many open files, do not count as missed heartbeats. Neither does time during which the
    monitoring process was suspended.

    Args:
        address: The heartbeat address of the process to watch.
        timeout_s: How long the process may send no heartbeat.
        on_death: Called with a reason when the process exits, and each time the timeout expires.
        extended_timeout_s: Returns a timeout that applies instead of ``timeout_s`` if it is longer.
        short_timeout_s: Returns a timeout that currently replaces ``timeout_s``, or 0. Called with each heartbeat.
    """

    def __init__(
        self,
        address: str,
        timeout_s: float,
        on_death: Callable[[str], None],
        extended_timeout_s: Callable[[], float] = lambda: 0.0,
        short_timeout_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.address = address
        self._timeout_s = timeout_s
        self._extended_timeout_s = extended_timeout_s
        self._short_timeout_s = short_timeout_s
        self._on_death = on_death
        self._silence = TimeLimit(self._current_timeout_s())
        self._expired_s = 0.0  # the sum of the timeouts that have expired since the last heartbeat
        self._connection: socket.socket | None = None
        self._is_closed = False
        threading.Thread(target=self._watch, name="lmres-watch", daemon=True).start()

    def close(self) -> None:
        self._is_closed = True
        if self._connection is not None:
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_RDWR)

    def _current_timeout_s(self) -> float:
        return self._short_timeout_s() or self._timeout_s

    def _watch(self) -> None:
        exit_reason = ""
        while not exit_reason and not self._is_closed:
            try:
                with self._silence.running():
                    connect_timeout_s = self._silence.remaining_s() + _MIN_CONNECT_S
                    connection = _connect(self.address, connect_timeout_s)
                with connection:
                    self._connection = connection
                    if not self._receive(connection):
                        exit_reason = "its process exited"
            except ConnectionError as error:
                exit_reason = f"its process exited ({error.strerror or error})"
            except OSError as error:
                if error.errno in _LOCAL_ERRNOS:
                    self._silence.restart()
                if not isinstance(error, TimeoutError):
                    time.sleep(INTERVAL_S)

            if not exit_reason and self._silence.is_expired():
                self._on_timeout()

        if not self._is_closed:
            self._on_death(exit_reason)

    def _receive(self, connection: socket.socket) -> bool:
        """Receive heartbeats until a timeout or a request to reconnect. Return False if the process has exited."""
        poller = select.poll()
        poller.register(connection, select.POLLIN)
        received_s = time.monotonic()
        while not self._is_closed:
            is_probing = time.monotonic() - received_s >= PROBE_AFTER_S
            if poller.poll(0 if is_probing else self._silence.next_tick_s() * 1000):
                received = connection.recv(64)
                if not received:
                    return False
                received_s = time.monotonic()
                if received != RECONNECT_BYTE:
                    self._on_heartbeat()
                if received.endswith(RECONNECT_BYTE):
                    break
            elif is_probing and self._probe():
                self._on_heartbeat()
                break
            elif self._silence.is_expired():
                break
        return True

    def _probe(self) -> bool:
        """Ask for a heartbeat on a new connection. Without one, this takes a tick."""
        tick_s = self._silence.next_tick_s() + _MIN_CONNECT_S
        end_s = time.monotonic() + tick_s
        if is_alive(self.address, tick_s):
            return True
        time.sleep(max(0.0, end_s - time.monotonic()))
        return False

    def _on_heartbeat(self) -> None:
        self._silence = TimeLimit(self._current_timeout_s())
        self._expired_s = 0.0

    def _on_timeout(self) -> None:
        """Report the silence, unless the timeout has become longer meanwhile. The process is watched further."""
        self._expired_s += self._silence.limit_s
        remaining_s = self._current_timeout_s() - self._expired_s
        if remaining_s <= 0 and self._expired_s >= self._extended_timeout_s() and not self._is_closed:
            self._on_death(f"its process sent no heartbeat for {self._expired_s:.1f} s")
        self._silence = TimeLimit(remaining_s if remaining_s > 0 else self._current_timeout_s())
