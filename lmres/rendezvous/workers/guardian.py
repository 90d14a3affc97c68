"""The agent's interface to its guardian, a process that kills the workers if the agent dies or freezes.

The guardian (see ``guardian_main``) survives a SIGKILL of the agent. If the guardian itself dies, it is restarted up to
three times, after which the run continues without it. Each death is logged.
"""

import contextlib
import logging
import os
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

from lmres.link.environment import TOKEN_VARIABLE, WORKER_FDS_VARIABLE
from lmres.rendezvous.workers.proctree import read_process
from lmres.system.daemon import signals_blocked
from lmres.system.oom_score import CRITICAL_SCORE, set_oom_score

log = logging.getLogger("lmres")

MAX_RESTARTS = 3

_PROGRAM = Path(__file__).with_name("guardian_main.py")
# The first two would mark the guardian as a worker, and a preloaded library would only increase its memory usage.
_NOT_INHERITED = (TOKEN_VARIABLE, WORKER_FDS_VARIABLE, "LD_PRELOAD")


class Guardian:
    """Starts the guardian process, and sends it heartbeats and the current list of workers.

    Methods may be called from any thread, and do not raise if the guardian process fails.

    Args:
        token: The value of ``LMRES_WORKER_TOKEN`` that identifies this agent's workers and their descendants.
        timeout_s: The time without a heartbeat after which the guardian kills the workers. It equals the lease timeout.
        private_dirs: The directories to remove if the agent dies.
    """

    def __init__(self, *, token: str, timeout_s: float, private_dirs: tuple[Path, ...] = ()) -> None:
        self._arguments = str(os.getpid()), token, str(timeout_s), *map(str, private_dirs)
        self._timeout_s = timeout_s
        self._lock = threading.RLock()
        self._workers: dict[int, int] = {}  # start times by pid
        self._running: tuple[subprocess.Popen[bytes], socket.socket] | None = None  # the process and its socket
        self._restarts_left = MAX_RESTARTS
        self._last_heartbeat_s = time.monotonic()

    @property
    def pid(self) -> int | None:
        """The pid of the guardian process, or None if it is not running."""
        running = self._running
        if running is None:
            return None
        process, _ = running
        return process.pid

    def start(self) -> None:
        """Start the guardian process. Its timeout begins with the first heartbeat or worker registration."""
        agent_end, guardian_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        agent_end.setblocking(False)
        try:
            with guardian_end, signals_blocked():
                process = subprocess.Popen(
                    [sys.executable, "-I", "-S", str(_PROGRAM), str(guardian_end.fileno()), *self._arguments],
                    env={name: value for name, value in os.environ.items() if name not in _NOT_INHERITED},
                    cwd="/",
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,  # stderr is inherited, so that a traceback is not lost
                    pass_fds=(guardian_end.fileno(),),
                    start_new_session=True,
                )
        except OSError as error:
            agent_end.close()
            log.warning(
                "failed to start the guardian process (%s); workers may be left running if this agent is killed",
                error,
            )
            return

        set_oom_score(process.pid, CRITICAL_SCORE)
        self._running = process, agent_end

    def heartbeat(self, longer_timeout_s: float = 0.0, short_timeout_s: float = 0.0) -> float | None:
        """Tell the guardian that this agent is alive. Never blocks, even if the guardian is not reading.

        Args:
            longer_timeout_s: Replaces the guardian's timeout until the next heartbeat, if it is longer.
            short_timeout_s: Replaces both until the next heartbeat, unless it is 0.

        Returns:
            The number of seconds for which the agent was silent, if that made the guardian kill the workers. Otherwise
            None.
        """
        with self._lock:
            silent_s = None
            now_s = time.monotonic()
            if self._running is not None:
                _, channel = self._running
                with contextlib.suppress(OSError):  # no message is pending
                    while message := channel.recv(64):
                        silent_s = max(float(message), now_s - self._last_heartbeat_s)

            self._last_heartbeat_s = now_s
            self._send(f"pulse={short_timeout_s or max(self._timeout_s, longer_timeout_s)}")
            return silent_s

    def register(self, pid: int) -> None:
        """Make the guardian responsible for this worker and its descendants. The worker must not be reaped yet."""
        process = read_process(pid)
        with self._lock:
            if process is not None:
                self._workers[pid] = process.started
                self._send("workers")

    def unregister(self, pid: int) -> None:
        with self._lock:
            if self._workers.pop(pid, None) is not None:
                self._send("workers")

    def close(self) -> None:
        """Kill the guardian process. From then on, the caller is responsible for stopping the workers."""
        with self._lock:
            if self._running is None:
                return
            process, channel = self._running
            self._running = None

            process.kill()  # before closing the socket, which the guardian would take for the agent's death
            process.wait()
            channel.close()

    def _send(self, verb: str) -> None:
        """Send ``verb`` and the full worker list, restarting the guardian if it has died. Requires the lock."""
        if self._running is None:
            return

        process, channel = self._running
        fields = [verb, *(f"{pid}:{started}" for pid, started in self._workers.items())]
        try:
            channel.send(" ".join(fields).encode(), socket.MSG_NOSIGNAL)
        except BlockingIOError:
            pass  # the guardian has not read for a long time; the next heartbeat repeats the worker list
        except OSError:
            self._running = None
            channel.close()
            if self._restarts_left <= 0:
                log.warning(
                    "the guardian process died again (exit status %s) and will not be restarted; workers may "
                    "be left running if this agent is killed",
                    process.poll(),
                )
                return

            self._restarts_left -= 1
            log.warning("the guardian process died (exit status %s); restarting it", process.poll())
            self.start()
            self._send(verb)
