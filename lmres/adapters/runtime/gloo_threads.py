"""Let gloo's threads free their last operations before a process group or the interpreter is taken down.

A thread of gloo frees an operation after the program has got its result. For that it needs the interpreter lock, since
the operation holds Python objects. On a busy host the program may be at its end by then, and torch fails in two ways:

- DDP's reducer drops the last reference to a destroyed group, and waits for the group's threads while it holds the
  interpreter lock. The process hangs where the model is freed, usually when ``main`` returns.
- The interpreter is already exiting and ends the thread, which aborts the process.

So the main thread waits until these threads sleep: after ``destroy_process_group``, and when the interpreter exits.
"""

import atexit
import contextlib
import time
from pathlib import Path

import torch.distributed as dist

from lmres.adapters.interpose import patches, table

IDLE_TIMEOUT_S = 2.0
_POLL_INTERVAL_S = 0.001
_RUNNABLE = b"(pt_gloo_runloop) R"


def install() -> None:
    if not dist.is_available():
        return
    original = dist.destroy_process_group

    @patches.replacing(table.DESTROY_GROUPS, dist, "destroy_process_group", dist.distributed_c10d)
    def destroy_process_group(*args: object, **kwargs: object) -> None:
        original(*args, **kwargs)
        wait_until_idle()

    atexit.register(wait_until_idle)


def wait_until_idle() -> None:
    """Wait without the interpreter lock until no thread of gloo can run, for at most ``IDLE_TIMEOUT_S``."""
    deadline_s = time.monotonic() + IDLE_TIMEOUT_S
    # Twice, since a thread may wake one that was just read.
    while (_any_runnable() or _any_runnable()) and time.monotonic() < deadline_s:
        time.sleep(_POLL_INTERVAL_S)


def _any_runnable() -> bool:
    for stat in Path("/proc/self/task").glob("*/stat"):
        with contextlib.suppress(OSError):  # the thread has ended
            if _RUNNABLE in stat.read_bytes():
                return True
    return False
