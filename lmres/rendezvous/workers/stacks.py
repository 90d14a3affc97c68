"""Read the stack of a worker's main thread without the worker's cooperation.

A watched worker has a signal handler in C (``faulthandler``). It writes the stacks of all threads into a file in
memory. It takes no lock, so it also works while a thread holds the interpreter lock. The worker reports the number of
the signal and the file's descriptor. Before each signal, this module checks that both are still valid: without the
handler the signal would kill the process, and the descriptor may refer to another file by now.
"""

import ctypes
import os
import re
import sys
import time
from pathlib import Path

FILE = "/memfd:lmres-stacks"
MAX_WAIT_S = 0.5
MAX_BYTES = 1 << 20

_POLL_S = 0.005
_QUIET_POLLS = 4
_UNTIL_MONOTONIC = ("0x1", "0x1")  # the first arguments of clock_nanosleep, as Python calls it since 3.11
_FRAME = re.compile(r'^  File "(.*)", line (\d+|\?\?\?) in (.*)$')


def read_stacks(pid: int, signal: int, fd: int, timeout_s: float = MAX_WAIT_S) -> tuple[str, ...]:
    """Return the frames of the main thread, outermost first, as ``FILE:LINE FUNCTION``.

    The result is empty if the process has no handler, is stopped, gone or does not answer in time, or if the
    descriptor refers to another file. The caller must ensure that ``pid`` is still the worker, for example as its
    parent that has not reaped it. Blocks for up to ``timeout_s``, at most half a second.
    """
    path = f"/proc/{pid}/fd/{fd}"
    try:
        if signal <= 0 or not _answers(pid, signal) or not _is_ours(path):
            return ()
        with open(os.open(path, os.O_RDWR | os.O_CLOEXEC), "rb", buffering=0) as opened:
            file = opened.fileno()
            if not _is_ours(f"/proc/self/fd/{file}"):
                return ()
            if os.fstat(file).st_size > MAX_BYTES:
                os.ftruncate(file, 0)  # the handler appends, so the file would grow without limit
            start = os.fstat(file).st_size
            tgkill = getattr(ctypes.CDLL(None), "tgkill", None)
            if tgkill is None:
                os.kill(pid, signal)
            elif tgkill(pid, pid, signal) != 0:  # to the main thread itself, so that it is marked as the current one
                return ()
            end = _settled(file, start, time.monotonic() + min(timeout_s, MAX_WAIT_S))
            return parse(os.pread(file, min(end - start, MAX_BYTES), start).decode("utf-8", "replace"))
    except (OSError, ValueError):
        return ()


def _is_ours(link: str) -> bool:
    return os.readlink(link).startswith(FILE)  # noqa: PTH115


def _answers(pid: int, signal: int) -> bool:
    """Return whether the process handles ``signal`` and its main thread can run."""
    with open(f"/proc/{pid}/status", "rb") as file:
        fields = dict(line.split(b":", 1) for line in file.read().splitlines() if b":" in line)
    caught = int(fields[b"SigCgt"], 16) >> (signal - 1) & 1
    blocked = int(fields[b"SigBlk"], 16) >> (signal - 1) & 1
    return bool(caught) and not blocked and fields[b"State"].split()[0] in (b"R", b"S", b"D")


def _settled(file: int, start: int, deadline_s: float) -> int:
    """Return the size of the file when it has stopped growing; ``start`` if nothing was written."""
    size, quiet = start, 0
    while time.monotonic() < deadline_s and quiet < _QUIET_POLLS:
        time.sleep(_POLL_S)
        now = os.fstat(file).st_size
        quiet = quiet + 1 if now == size and now > start else 0
        size = now
    return size


def parse(text: str) -> tuple[str, ...]:
    """Return the frames of the main thread from the output of ``faulthandler``: those of the last "current" thread."""
    frames: list[str] = []
    current = False
    for line in text.splitlines():
        if line.startswith("Current thread "):
            current, frames = True, []
        elif not line.startswith("  "):
            current = False
        elif current and (frame := _FRAME.match(line)) is not None:
            frames.append(f"{frame[1]}:{frame[2]} {frame[3]}")
        elif current and line == "  ...":  # it writes at most 100 frames
            frames.append("...")
    return tuple(frames[::-1])


def sleep_left_ms(pid: int) -> int:
    """Return how long the main thread will stay in ``time.sleep``. 0 if it is elsewhere, or that cannot be read."""
    try:
        _, clock, flags, address = Path(f"/proc/{pid}/syscall").read_text().split()[:4]
        if "nanosleep" not in Path(f"/proc/{pid}/wchan").read_text() or (clock, flags) != _UNTIL_MONOTONIC:
            return 0
        with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
            end_s = int.from_bytes(os.pread(memory.fileno(), 8, int(address, 16)), sys.byteorder)
    except (OSError, ValueError):
        return 0
    return max(0, round(1000 * (end_s - time.monotonic())))
