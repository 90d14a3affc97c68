"""Waits for gloo's threads to become idle before a process group or the interpreter is torn down.

A gloo thread frees an operation after the program has received the result. This needs the GIL, because the operation
holds Python objects. On a busy host the program may already be exiting by then, and torch fails in one of two ways:

- DDP's reducer drops the last reference to a destroyed group, and joins the group's threads while holding the GIL. The
  process hangs when the model is freed, usually when ``main`` returns.
- The interpreter is already shutting down and terminates the thread, which aborts the process.

To avoid both, the main thread waits until these threads are asleep.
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
    """Call ``wait_until_idle`` after ``destroy_process_group`` and at interpreter exit."""
    if not dist.is_available():
        return
    original = dist.destroy_process_group

    @patches.replacing(table.DESTROY_GROUPS, dist, "destroy_process_group", dist.distributed_c10d)
    def destroy_process_group(*args: object, **kwargs: object) -> None:
        original(*args, **kwargs)
        wait_until_idle()

    atexit.register(wait_until_idle)


def wait_until_idle() -> None:
    """Wait with the GIL released until no gloo thread is runnable, for at most ``IDLE_TIMEOUT_S``."""
    deadline_s = time.monotonic() + IDLE_TIMEOUT_S
    # Scan twice, because a thread may wake another thread that the scan has already passed.
    while (_any_runnable() or _any_runnable()) and time.monotonic() < deadline_s:
        time.sleep(_POLL_INTERVAL_S)


def _any_runnable() -> bool:
    for stat in Path("/proc/self/task").glob("*/stat"):
        with contextlib.suppress(OSError):  # the thread has ended
            if _RUNNABLE in stat.read_bytes():
                return True
    return False
