"""Run the user's ``detection.health.command``, a shell command whose exit code says whether the host is healthy.

The command runs in a new session without stdin. Its stdout and stderr share one pipe, and only the first line is
reported. On a timeout or at agent shutdown, the command is killed with all its descendants. Descendants that have left
the process tree are found by a marker in their environment. A command that cannot run says nothing about the host.
"""

import contextlib
import os
import signal
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import psutil

from lmres.scout.health.probes.readers import CannotRead

MAX_OUTPUT_BYTES = 4096
CLOSE_TIMEOUT_S = 3.0
MARKER_ENV = "LMRES_HEALTH_COMMAND"
_POLL_S = 0.05
_MAX_READS = 64
_NOT_FOUND = (126, 127)
_SHUTDOWN_REASON = "the agent is shutting down"


@dataclass
class SiteCommand:
    """Runs the user's health command with a timeout. Call ``run`` from one thread only; ``close`` is thread-safe.

    Attributes:
        env: Extra environment variables for the command.
        on_spawn: Called with the command's pid after it starts.
        on_exit: Called with the command's pid after it ends.
    """

    command: str
    timeout_s: float
    env: Mapping[str, str] = field(default_factory=dict)
    on_spawn: Callable[[int], None] = lambda pid: None
    on_exit: Callable[[int], None] = lambda pid: None

    def __post_init__(self) -> None:
        self._mark = uuid.uuid4().hex
        self._stopped = threading.Event()
        self._idle = threading.Event()
        self._idle.set()
        self._lock = threading.Lock()
        self._has_run = False

    def run(self) -> tuple[int, str]:
        """Run the command once, and return its exit code and the start of its output.

        This blocks for at most slightly longer than ``timeout_s``.

        Raises:
            CannotRead: If the command cannot be run, times out, is killed by a signal, or ``close`` was called.
        """
        with self._lock:
            if self._stopped.is_set():
                raise CannotRead(_SHUTDOWN_REASON)
            try:
                process = subprocess.Popen(
                    ["/bin/sh", "-c", self.command],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    env={**os.environ, **self.env, MARKER_ENV: self._mark},
                    start_new_session=True,
                )
            except OSError as error:
                raise CannotRead(f"the health command cannot be started: {error.strerror or error}") from error
            self._has_run = True
            self._idle.clear()
        try:
            self.on_spawn(process.pid)
            return self._wait_for_exit(process)
        finally:
            _kill_process_tree(process)
            self._idle.set()
            self.on_exit(process.pid)

    def close(self, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Kill the command and its descendants, and refuse further runs. Wait up to ``timeout_s`` for ``run``."""
        with self._lock:
            self._stopped.set()
        self._idle.wait(timeout_s)
        if not self._has_run:
            return

        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                if process.environ().get(MARKER_ENV) == self._mark:
                    process.kill()

    def _wait_for_exit(self, process: subprocess.Popen[bytes]) -> tuple[int, str]:
        assert process.stdout is not None
        output_fd = process.stdout.fileno()
        os.set_blocking(output_fd, False)
        head = b""
        deadline_s = time.monotonic() + self.timeout_s
        # The process is not reaped here: its pid and group must stay reserved until ``_kill_process_tree``.
        while os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            if self._stopped.wait(_POLL_S):
                raise CannotRead(_SHUTDOWN_REASON)
            if time.monotonic() >= deadline_s:
                raise CannotRead(f"the health command did not finish within {self.timeout_s:g} s")
            head = _drain_output(output_fd, head)

        head = _drain_output(output_fd, head)
        _kill_process_tree(process)
        code = process.returncode
        text = head.decode("utf-8", "replace")
        if code in _NOT_FOUND:
            raise CannotRead(f"the health command cannot be run (exit code {code}): {text}")
        if code < 0:
            raise CannotRead(f"the health command was killed by signal {-code}")
        return code, text


def _drain_output(output: int, head: bytes) -> bytes:
    """Append the pipe's pending output to ``head``, and return the first ``MAX_OUTPUT_BYTES`` of the result."""
    with contextlib.suppress(BlockingIOError):
        for _ in range(_MAX_READS):  # bounded, because the command may never stop writing
            head = (head + os.read(output, 1 << 16))[:MAX_OUTPUT_BYTES]
    return head


def _kill_process_tree(process: subprocess.Popen[bytes]) -> None:
    """Kill the process with its process group and descendants, and reap it. Do nothing if it is already reaped."""
    if process.returncode is not None:
        return
    descendants: list[psutil.Process] = []
    with contextlib.suppress(psutil.Error):
        descendants = psutil.Process(process.pid).children(recursive=True)
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    for child in descendants:
        with contextlib.suppress(psutil.Error):
            child.kill()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(5.0)
    if process.stdout is not None:
        process.stdout.close()
