"""Set up the agent's logging, and make its stdout and stderr non-blocking.

A write can block for a long time on a pipe to a dead log collector, a paused terminal or an unresponsive disk. Each
stream is therefore written by a background thread. This covers everything that Python prints in the agent: the lmres
log, torch's log and the output of ``--tee``. Lines that overflow the queue or cannot be written are dropped and
counted. The file descriptors are not modified, because the workers inherit them.

Similar messages from several ranks are logged only for the first rank, unless the log level is ``debug``.
"""

from __future__ import annotations

import atexit
import contextlib
import io
import logging
import os
import re
import select
import stat
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple, TextIO

from lmres.system.formatting import pluralize

if TYPE_CHECKING:
    from typing_extensions import Buffer

MAX_QUEUED_BYTES = 4 << 20
FLUSH_TIMEOUT_S = 2.0
"""At exit, the agent stops waiting for queued lines once nothing has been written for this long."""
_PREFIX = "[lmres "

log = logging.getLogger("lmres")

OnDropped = Callable[[str, int], None]
"""A callback that receives a stream's name and the number of dropped lines. It must not block."""
DEDUP_WINDOW_S = 30.0
"""How long a line about one rank suppresses similar lines about other ranks."""


class QueuedOutput(io.RawIOBase):
    """A raw stream that writes to a file descriptor in the background. ``write`` is thread-safe and signal-safe."""

    def __init__(self, descriptor: int, name: str) -> None:
        self.name = name
        self._on_dropped: OnDropped = lambda name, lines: None
        self._descriptor = descriptor
        self._pid = os.getpid()
        self._changed = threading.Condition(threading.RLock())
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._dropped = 0
        threading.Thread(target=self._run, name=f"lmres-{name}", daemon=True).start()

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, data: Buffer) -> int:
        text = bytes(data)
        # A forked child, which is a worker with a function entry point, has no writer thread.
        if os.getpid() != self._pid:
            self._write_all(text)
            return len(text)
        with self._changed:
            if self._queued_bytes < MAX_QUEUED_BYTES:
                self._queue.append(text)
                self._queued_bytes += len(text)
                self._changed.notify_all()
            else:
                self._dropped += text.count(b"\n")
        return len(text)

    def set_drop_handler(self, on_dropped: OnDropped) -> None:
        """Set the callback for dropped lines. The output is created before the agent that handles them."""
        self._on_dropped = on_dropped

    def report_dropped(self) -> None:
        """Report the lines that were dropped since the last report, if there are any."""
        with self._changed:
            lines = self._dropped
            self._dropped = 0
        if lines:
            log.warning("dropped %s of this agent's %s, because nothing read it", pluralize(lines, "line"), self.name)
            self._on_dropped(self.name, lines)

    def drain(self, stream: TextIO) -> None:
        """Flush the text stream that wraps this output, and wait until the queue is empty or writing stalls."""
        if not stream.closed:
            stream.flush()
        with self._changed:
            while self._queued_bytes and os.getpid() == self._pid:
                if not self._changed.wait(FLUSH_TIMEOUT_S):
                    break

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue)
                text = self._queue.popleft()
                # Batch only up to the atomic write size of a pipe, so that worker output cannot interleave.
                while self._queue and len(text) + len(self._queue[0]) <= select.PIPE_BUF:
                    text += self._queue.popleft()

            if text.startswith(_PREFIX.encode()):
                self._write_all(_line_break_if_needed(self._descriptor))
            unwritten = self._write_all(text)
            if not unwritten and not self._queue:
                self.report_dropped()

            with self._changed:
                self._dropped += unwritten.count(b"\n")
                self._queued_bytes -= len(text)
                self._changed.notify_all()

    def _write_all(self, data: bytes) -> bytes:
        """Write the data, blocking as long as necessary. Return the bytes that an error left unwritten."""
        while data:
            try:
                written = os.write(self._descriptor, data)
                data = data[written:]
            except BlockingIOError:  # Another process has made the descriptor non-blocking.
                select.select([], [self._descriptor], [])
            except OSError:  # The reader is gone, or the disk is full.
                break
        return data


def _line_break_if_needed(descriptor: int) -> bytes:
    """Return the bytes that terminate an unfinished output line, such as a worker's progress bar.

    The result is always empty for a pipe, whose previous output cannot be inspected.
    """
    with contextlib.suppress(OSError):
        if os.isatty(descriptor):  # A full row of spaces wraps only if the current line is not empty.
            columns = os.get_terminal_size(descriptor).columns
            if not columns:
                return b""
            return b" " * columns + b"\r"

        file_stat = os.fstat(descriptor)
        if stat.S_ISREG(file_stat.st_mode) and file_stat.st_size:
            with open(f"/proc/self/fd/{descriptor}", "rb", buffering=0) as file:
                file.seek(-1, os.SEEK_END)
                if file.read(1) != b"\n":
                    return b"\n"
    return b""


class _LoggedLine(NamedTuple):
    """The rank for which a line was logged, and when it was last logged."""

    rank: int
    at_s: float


class RankDedupFilter(logging.Filter):
    """Drops a log line that differs only in numbers from a recent line about another rank of the same generation."""

    def __init__(self) -> None:
        super().__init__()
        self._lock = threading.RLock()
        self._recent: dict[tuple[int, str], _LoggedLine] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        worker = getattr(record, "worker", None)
        if worker is None or log.isEnabledFor(logging.DEBUG):
            return True

        generation, rank = worker
        now_s = time.monotonic()
        text_without_numbers = re.sub(r"\b[a-f]*\d[\da-f]*", "", record.getMessage())
        key = (generation, text_without_numbers)
        with self._lock:
            self._recent = {
                line_key: line for line_key, line in self._recent.items() if now_s - line.at_s < DEDUP_WINDOW_S
            }
            if key in self._recent and self._recent[key].rank != rank:
                return False
            self._recent[key] = _LoggedLine(rank, now_s)
        return True


_outputs: list[QueuedOutput] = []


def setup_logging(level: str) -> None:
    """Make this process's output non-blocking, and send the lmres log to stderr unless it already has handlers."""
    if not _outputs:
        log.addFilter(RankDedupFilter())
        _install_queued_output(sys.__stderr__, "stderr")
        if sys.stdout is sys.__stdout__:  # Code that has replaced sys.stdout may also move its descriptor.
            _install_queued_output(sys.__stdout__, "stdout")
    log.setLevel(level.upper())
    if not log.handlers:
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter(f"{_PREFIX}%(asctime)s] %(message)s", datefmt="%H:%M:%S"))
        log.addHandler(handler)
        log.propagate = False


def set_drop_handler(on_dropped: OnDropped) -> None:
    """Set the callback for dropped lines, which runs when output resumes and in ``report_dropped``."""
    for output in _outputs:
        output.set_drop_handler(on_dropped)


def report_dropped() -> None:
    """Report the dropped lines of both streams without waiting for output to resume. Called when the agent exits."""
    for output in _outputs:
        output.report_dropped()


def _install_queued_output(stream: TextIO | None, name: str) -> None:
    if not isinstance(stream, io.TextIOWrapper) or stream.closed:
        return
    output = QueuedOutput(stream.fileno(), name)
    stream.flush()
    # Reinitialize the stream in place, because torch's log handlers already hold references to it.
    io.TextIOWrapper.__init__(stream, output, stream.encoding, stream.errors, "\n", line_buffering=True)
    atexit.register(output.drain, stream)
    _outputs.append(output)
