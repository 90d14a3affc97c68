"""Workers that outlast SIGKILL, as they do while a driver unpins their memory."""

import contextlib
import ctypes
import mmap
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

PTRACE_DETACH = 17
PTRACE_SEIZE = 0x4206
PTRACE_O_TRACEEXIT = 0x40
BUFFER_MIB = 128
PROGRAM = f"""
import mmap, os, time
fd = os.memfd_create("slow-exit")
os.ftruncate(fd, {BUFFER_MIB} << 20)
buffer = mmap.mmap(fd, 0, mmap.MAP_SHARED | mmap.MAP_POPULATE)
print("mapped", os.getpid(), flush=True)
time.sleep(3600)
"""
"""A worker with memory that the test can take away."""


@contextlib.contextmanager
def held_at_exit(pids: Sequence[int]) -> Iterator[None]:
    """Keep these processes from completing an exit until the block ends, by tracing them."""
    libc = ctypes.CDLL(None, use_errno=True)
    for pid in pids:
        if libc.ptrace(PTRACE_SEIZE, pid, None, ctypes.c_void_p(PTRACE_O_TRACEEXIT)) != 0:
            pytest.skip(f"ptrace is not permitted: {os.strerror(ctypes.get_errno())}")
    try:
        yield
    finally:
        for pid in pids:
            libc.ptrace(PTRACE_DETACH, pid, None, None)


def free_memory(pid: int, mebibytes: int) -> None:
    """Free the beginning of the buffer of a worker that runs ``PROGRAM``."""
    path = next(path for path in Path(f"/proc/{pid}/fd").iterdir() if "slow-exit" in str(path.readlink()))
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as buffer:
        buffer.madvise(mmap.MADV_REMOVE, 0, mebibytes << 20)
