"""Read the last lines that a worker printed, if torchrun writes its output to files."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from lmres.rendezvous.protocol.plan import plain_text

MAX_LINES = 20
MAX_CHARS = 500
TRACEBACK = "Traceback (most recent call last)"
_COLOURS = re.compile(r"\x1b\[[0-9;]*m")


def last_lines(logs: Sequence[Path]) -> tuple[str, ...]:
    """Return the last lines of the first log that is not empty."""
    return next((tuple(lines[-MAX_LINES:]) for path in logs if (lines := _tail(path))), ())


def last_progress(logs: Sequence[Path], *, has_traceback: bool) -> tuple[str, ...]:
    """Return the last lines of all logs, which usually show step and loss.

    ``has_traceback``: an exception has ended the worker. Its traceback is left out, because the evidence has it.
    """
    found: list[str] = []
    for path in logs:
        lines = _tail(path)
        if has_traceback:
            lines = lines[: next((i for i, line in enumerate(lines) if TRACEBACK in line), None)]
        found += lines[-(MAX_LINES // len(logs)) :]
    return tuple(found)


def _tail(path: Path) -> list[str]:
    """Return the lines at the end of a file, without empty ones."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - MAX_LINES * MAX_CHARS))
            text = file.read(MAX_LINES * MAX_CHARS).decode(errors="replace")
    except OSError as error:
        text = f"{path} cannot be read: {error}"
    lines = (plain_text(_COLOURS.sub("", line)).rstrip() for line in text.splitlines())
    return [line[-MAX_CHARS:] for line in lines if line]
