"""The agent's side of its guardian, a process that survives a SIGKILL of the agent (see ``guardian_main``).

Any thread may call any method, and none raises because of the guardian. If the guardian dies, it is restarted up to
three times. After that the run continues without it. ``on_problem`` is called with a message each time.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from lmres.link.environment import FDS_VARIABLE, TOKEN_VARIABLE
from lmres.rendezvous.workers.proctree import read_process
from lmres.system.daemon import signals_blocked
from lmres.system.oom_score import VITAL, set_score

RESTARTS = 3

_PROGRAM = Path(__file__).with_name("guardian_main.py")
# The first two would mark the guardian as a worker. A preloaded library would only increase its memory.
_NOT_INHERITED = (TOKEN_VARIABLE, FDS_VARIABLE, "LD_PRELOAD")
_BYE_S = 2.0


class Guardian:
    """The guardian of this agent in this run."""

    def __init__(self, *, token: str, timeout_s: float, on_problem: Callable[[str], None]) -> None:
        """``timeout_s``: if the agent sends no pulse for this long, the guardian kills its workers. It is the length
        of the lease."""
        self._token = token
        self._timeout_s = timeout_s
        self._on_problem = on_problem
        self._lock = threading.RLock()
        self._workers: dict[int, int] = {}  # pid: start time
        self._process: subprocess.Popen[bytes] | None = None
        self._channel: socket.socket | None = None
        self._restarts_left = RESTARTS
        self._pulsed_at: float | None = None
        self._fenced_s: float | None = None
        self._behind = False

    @property
    def pid(self) -> int | None:
        """The pid of the guardian, or None while there is none."""
        return self._process.pid if self._process is not None else None

    def start(self) -> None:
        """Start the guardian. It begins to measure the agent's silence at the first pulse or worker."""
        with self._lock:
            if self._process is None:
                self._spawn()

    def pulse(self) -> None:
        """Report that this agent is alive. Never blocks, even if the guardian does not read."""
        with self._lock:
            self._read_messages()
            self._pulsed_at = time.monotonic()
            if self._behind:
                self._send_state()  # some messages were lost because the guardian did not read for a long time
            self._send_or_restart("pulse")

    def register(self, pid: int) -> None:
        """Make the guardian responsible for this worker and its descendants. The worker must not be reaped yet."""
        process = read_process(pid)
        with self._lock:
            if process is not None:
                self._workers[pid] = process.started
                self._send_or_restart(f"worker {pid} {process.started}")

    def unregister(self, pid: int) -> None:
        with self._lock:
            if self._workers.pop(pid, None) is not None:
                self._send_or_restart(f"gone {pid}")

    def take_fenced(self) -> float | None:
        """Return how many seconds this agent was silent if the guardian killed its workers for that since the last
        call, else None."""
        with self._lock:
            self._read_messages()
            seconds, self._fenced_s = self._fenced_s, None
            return seconds

    def close(self) -> None:
        """End the guardian. The caller is responsible for the workers from now on."""
        with self._lock:
            self._restarts_left = 0
            process, self._process = self._process, None
            if process is None:
                return
            self._send("bye")
            try:
                process.wait(_BYE_S)
            except subprocess.TimeoutExpired:
                process.kill()  # before its channel closes, which would look like the agent's death
                process.wait()
            self._drop_channel()

    def _spawn(self) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            env = {name: value for name, value in os.environ.items() if name not in _NOT_INHERITED}
            with signals_blocked():
                self._process = subprocess.Popen(
                    [sys.executable, "-I", "-S", str(_PROGRAM), str(theirs.fileno()), str(os.getpid())],
                    env=env,
                    cwd="/",
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,  # stderr is inherited, so that a traceback is not lost
                    pass_fds=(theirs.fileno(),),
                    start_new_session=True,
                )
        except OSError as error:
            ours.close()
            self._on_problem(f"cannot start the guardian ({error}): workers may outlive a killed agent")
            return
        finally:
            theirs.close()
        set_score(self._process.pid, VITAL)
        ours.setblocking(False)
        self._channel = ours
        self._send_state()

    def _send_state(self) -> None:
        self._behind = False
        self._send(f"token {self._token}")
        self._send(f"timeout {self._timeout_s}")
        for pid, started in self._workers.items():
            self._send(f"worker {pid} {started}")

    def _send_or_restart(self, line: str) -> None:
        if self._process is not None and not self._send(line):
            self._restart()

    def _send(self, line: str) -> bool:
        """Return False if the guardian is gone."""
        if self._channel is None:
            return False
        try:
            self._channel.send(line.encode("ascii"), socket.MSG_NOSIGNAL)
        except BlockingIOError:
            self._behind = True
        except OSError:
            return False
        return True

    def _restart(self) -> None:
        process, self._process = self._process, None
        self._drop_channel()
        if process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(0)
        status = process.returncode if process is not None else None
        if self._restarts_left <= 0:
            self._on_problem(
                f"the guardian died again (status {status}) and is not restarted: workers may outlive a killed agent"
            )
            return
        self._restarts_left -= 1
        self._on_problem(f"the guardian died (status {status}) and is restarted")
        self._spawn()

    def _read_messages(self) -> None:
        if self._channel is None:
            return
        with contextlib.suppress(OSError):
            while message := self._channel.recv(4096):
                if message.startswith(b"fenced "):
                    silent_s = float(message.split()[1])
                    if self._pulsed_at is not None:
                        silent_s = max(silent_s, time.monotonic() - self._pulsed_at)
                    self._fenced_s = silent_s

    def _drop_channel(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None
