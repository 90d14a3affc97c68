"""Find processes, and see whether they have ended."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil


def gone(pid: int) -> bool:
    """Return whether the process has ended. A zombie has."""
    try:
        line = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return True
    return line[line.rindex(")") + 2] in "ZX"


def processes_of(folder: Path, *, but: str | None = None) -> list[str]:
    """Return the processes with this folder in their command line or environment, except the program ``but``."""
    found = []
    for process in psutil.process_iter():
        try:
            words, values = process.cmdline(), process.environ().values()
        except (psutil.Error, OSError):
            continue
        if any(str(folder) in mark for mark in (*words, *values)) and but not in words:
            found.append(f"{process.pid}: {' '.join(words)[:150]}")
    return found


@contextlib.contextmanager
def stopped(pid: int) -> Iterator[None]:
    """Let the process stand still in this block."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)
