"""Print as torch's C++ code does: through the C library's ``stderr``, whatever ``sys.stderr`` is."""

from __future__ import annotations

import ctypes
import os
import time

_libc = ctypes.CDLL(None)
_WITH_OLDER_NAME = ("ASYNC_ERROR_HANDLING", "BLOCKING_WAIT", "ENABLE_TIMING")


def log_error(place: str, text: str) -> None:
    """``LOG(ERROR)`` in the format of ``MessageLogger`` (``c10/util/Logging.cpp``). All line numbers are 0 here."""
    now = f"{time.strftime('%m%d %H:%M:%S')}.{time.time_ns() % 10**9:09d}"
    write(f"[rank{os.environ.get('RANK', '0')}]:[E{now} {place}:0] {text}\n")


def write(text: str) -> None:
    stream = ctypes.c_void_p.in_dll(_libc, "stderr")
    _libc.fputs(text.encode(), stream)
    _libc.fflush(stream)


def setting(name: str, default: int) -> int:
    """Read a variable by the names that ``ProcessGroupNCCL.hpp`` lists for it."""
    older = os.environ.get(f"NCCL_{name}", default) if name in _WITH_OLDER_NAME else default
    return int(os.environ.get(f"TORCH_NCCL_{name}", older))
