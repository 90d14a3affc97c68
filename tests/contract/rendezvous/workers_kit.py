"""Helpers for tests with real processes. Every wait has a limit, and every process is identified by its pid."""

from __future__ import annotations

import contextlib
import os
import queue
import select
import signal
import sys
import time
from pathlib import Path
from typing import Any

import msgspec

from lmres.link.messages import LinkMessage
from lmres.rendezvous.workers.monitor import WorkerMonitor
from lmres.rendezvous.workers.process import WorkerProcess
from tests.support.processes import gone
from tests.support.waiting import BOUND_S, until

PYTHON = (sys.executable, "-S", "-E", "-c")

SLEEPER = "import time; print('up', flush=True); time.sleep(600)"


def read_when_there(path: Path) -> str:
    """Wait for a file that is renamed into place, and return its text."""
    return str(until(lambda: path.exists() and path.read_text(), f"{path} is written"))


def wait_gone(pid: int) -> None:
    until(lambda: gone(pid), f"process {pid} has ended")


def read_line(stream: Any) -> str:
    """Return one line from an unbuffered pipe."""
    text = b""
    end = time.monotonic() + BOUND_S
    while not text.endswith(b"\n"):
        ready, _, _ = select.select([stream], [], [], max(0.0, end - time.monotonic()))
        assert ready, f"no line within {BOUND_S} s, only {text!r}"
        byte = os.read(stream.fileno(), 1)
        assert byte, f"the stream ended after {text!r}"
        text += byte
    return text.decode().strip()


class Watched:
    """A monitor whose callbacks fill queues."""

    def __init__(self, **options: Any) -> None:
        self.exits: queue.Queue[tuple[WorkerProcess, int, int]] = queue.Queue()
        self.reports: queue.Queue[tuple[WorkerProcess, dict[str, Any]]] = queue.Queue()
        self.errors: queue.Queue[BaseException] = queue.Queue()
        self.order: list[str] = []
        self.open = True
        self.started: list[WorkerProcess] = []
        self.monitor = WorkerMonitor(
            **{
                "token": os.urandom(8).hex(),
                "on_exit": self._exit,
                "on_report": self._report,
                "on_error": self.errors.put,
                "is_exit_visible": lambda worker, status: self.open,
                **options,
            }
        )
        self.monitor.start()

    def _exit(self, worker: WorkerProcess, status: int, monotonic_ms: int) -> None:
        self.order.append("exit")
        self.exits.put((worker, status, monotonic_ms))

    def _report(self, worker: WorkerProcess, sent: LinkMessage) -> None:
        message = msgspec.to_builtins(sent)
        self.order.append(str(message.get("kind")))
        self.reports.put((worker, message))

    def launch(self, *args: str, env: dict[str, str] | None = None, **options: Any) -> WorkerProcess:
        worker = self.monitor.launch(args, {**os.environ, **(env or {})}, local_rank=0, **options)
        self.started.append(worker)
        return worker

    def python(self, script: str, *args: str, env: dict[str, str] | None = None, **options: Any) -> WorkerProcess:
        """Start a worker that runs ``script`` in a bare interpreter."""
        return self.launch(*PYTHON, script, *args, env=env, **options)

    def exit(self) -> tuple[WorkerProcess, int, int]:
        return self.exits.get(timeout=BOUND_S)

    def report(self, kind: str) -> dict[str, Any]:
        """Return the next report of this kind and skip others."""
        while True:
            _worker, message = self.reports.get(timeout=BOUND_S)
            if message.get("kind") == kind:
                return message

    def close(self) -> None:
        for worker in self.started:
            if worker.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(worker.pid, signal.SIGKILL)  # not reaped yet, so the group is still the worker's
                worker.wait(BOUND_S)
        self.monitor.close()
