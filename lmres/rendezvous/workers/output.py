"""Read a worker's last output from torchrun's log files, if any, and from the buffer of ``bootstrap.exit_capture``."""

import os
import re
import weakref
from collections.abc import Sequence
from pathlib import Path

from lmres.link.files import ABORT_BUFFER_BYTES, ABORT_BUFFER_NAME
from lmres.rendezvous.protocol.plan import sanitize_text
from lmres.system.credentials import redact

MAX_LINES = 20
MAX_CHARS = 500
TRACEBACK = "Traceback (most recent call last)"
_ANSI_COLORS = re.compile(r"\x1b\[[0-9;]*m")


def last_lines(logs: Sequence[Path]) -> tuple[str, ...]:
    """Return the last lines of the first log that is not empty."""
    for path in logs:
        if lines := _tail(path):
            return tuple(lines[-MAX_LINES:])
    return ()


def last_progress(logs: Sequence[Path], *, has_traceback: bool) -> tuple[str, ...]:
    """Return the last lines of each log, which usually show the step and the loss.

    Args:
        logs: The worker's log files.
        has_traceback: Whether the worker died from an exception. If so, the traceback is omitted, because the fault's
            evidence already includes it.
    """
    recent_lines: list[str] = []
    for path in logs:
        lines = _tail(path)
        if has_traceback:
            traceback_start = next((index for index, line in enumerate(lines) if TRACEBACK in line), len(lines))
            lines = lines[:traceback_start]
        lines_per_log = MAX_LINES // len(logs)
        recent_lines += lines[-lines_per_log:]
    return tuple(recent_lines)


class AbortMessageReader:
    """Reads the in-memory buffer that captures a process's abort message.

    The reader must be created while the process is running, and remains usable after the process exits.

    Args:
        pid: The process that owns the buffer.
        fd: The buffer's file descriptor in that process.

    Raises:
        OSError: If the descriptor cannot be opened, or refers to another file.
    """

    def __init__(self, pid: int, fd: int) -> None:
        path = Path(f"/proc/{pid}/fd/{fd}")
        if not str(path.readlink()).startswith(f"/memfd:{ABORT_BUFFER_NAME}"):
            raise OSError(f"file descriptor {fd} of process {pid} is not the buffer for its abort message")
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        weakref.finalize(self, os.close, self._fd)

    def read(self) -> str:
        text, _, _ = os.pread(self._fd, ABORT_BUFFER_BYTES, 0).partition(b"\0")
        return redact(text.decode(errors="replace"))


def log_tail(logs: Sequence[Path]) -> str:
    """Return enough of the end of the first log to include a C++ exception and its stack trace."""
    if not logs:
        return ""
    return "\n".join(_tail(logs[0], ABORT_BUFFER_BYTES))


def _tail(path: Path, max_bytes: int = MAX_LINES * MAX_CHARS) -> list[str]:
    """Return the non-empty lines in the last ``max_bytes`` of a file, redacted and shortened for display."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - max_bytes))
            text = redact(file.read(max_bytes).decode(errors="replace"))
    except OSError as error:
        text = f"{path} cannot be read: {error}"

    lines = (sanitize_text(_ANSI_COLORS.sub("", line)).rstrip() for line in text.splitlines())
    return [line[-MAX_CHARS:] for line in lines if line]
