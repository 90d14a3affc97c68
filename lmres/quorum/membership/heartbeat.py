"""Notice at once that another process has ended, and within a time limit that it is frozen.

Each process has a small one beside it (``heartbeat_main.py``) that sends a byte to those that watch it, several times a
second. If a process ends, this one ends too, and the kernel closes its connections.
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

from lmres.quorum.membership.heartbeat_main import HEARTBEAT_BYTE, INTERVAL_S
from lmres.system.daemon import signals_blocked
from lmres.system.listen import ANY_PORT, PortRange, listen_on
from lmres.system.oom_score import CRITICAL_SCORE, set_oom_score
from lmres.system.sockets import LISTEN_BACKLOG
from lmres.system.time_limit import TimeLimit

_LOCAL_ERRNOS = errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM
_SCRIPT_PATH = Path(__file__).with_name("heartbeat_main.py")


class Heartbeat:
    """Shows to others that this process is alive. ``address`` is where they connect: ``host port``."""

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


def is_alive(address: str) -> bool:
    """Return whether the process with this heartbeat runs now."""
    try:
        with _connect(address) as connection:
            return set(connection.recv(64)) == set(HEARTBEAT_BYTE)  # another service may have the port by now
    except OSError:
        return False


def process_exists(address: str) -> bool:
    """Return whether the process with this heartbeat runs or is stopped. The kernel takes the connection for both."""
    try:
        with _connect(address):
            return True
    except OSError:
        return False


class HeartbeatMonitor:
    """Watches one process and calls ``on_death`` with the reason if it ends, and each time that it has been silent for
    ``timeout_s``, or longer if ``patience_s`` returns more. Errors of this host, such as too many open files, are no
    sign of its death, and time in which this process was stopped does not count."""

    def __init__(
        self,
        address: str,
        timeout_s: float,
        on_death: Callable[[str], None],
        extended_timeout_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.address = address
        self._timeout_s = timeout_s
        self._extended_timeout_s = extended_timeout_s
        self._on_death = on_death
        self._connection: socket.socket | None = None
        self._is_closed = False
        threading.Thread(target=self._watch, name="lmres-watch", daemon=True).start()

    def close(self) -> None:
        self._is_closed = True
        if self._connection is not None:
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_RDWR)

    def _watch(self) -> None:
        silence = TimeLimit(self._timeout_s)
        exit_reason = ""
        silent_s = 0.0  # of the limits that have ended since the last sign
        while not exit_reason and not self._is_closed:
            try:
                with silence.running():
                    connection = _connect(self.address, self._timeout_s)
                with connection:
                    self._connection = connection
                    poller = select.poll()
                    poller.register(connection, select.POLLIN)
                    while not self._is_closed and silence.wait(lambda wait_s: poller.poll(wait_s * 1000)):  # noqa: B023
                        if not connection.recv(64):
                            exit_reason = "its process exited"
                            break
                        silence.restart()
                        silent_s = 0.0
            except ConnectionError as error:
                exit_reason = f"its process exited ({error.strerror or error})"
            except OSError as error:
                if error.errno in _LOCAL_ERRNOS:
                    silence.restart()
                if not isinstance(error, TimeoutError):
                    time.sleep(INTERVAL_S)

            if not exit_reason and silence.is_expired():
                silent_s += self._timeout_s
                if silent_s >= self._extended_timeout_s() and not self._is_closed:
                    self._on_death(f"its process sent no heartbeat for {silent_s:.1f} s")  # it may come back
                silence.restart()

        if not self._is_closed:
            self._on_death(exit_reason)
