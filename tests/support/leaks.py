"""Find the threads and processes that a test has left behind. They would slow or disturb the tests after it.

Threads and processes share one range of ids, so a look is the set of the ids in two folders of ``/proc``. That is cheap
enough for each test. Only new ids are examined. They count if they are

- a thread of Python, unless it is an idle one of a pool: that runs nothing, and ends when the pool is freed;
- a thread of gloo, which polls as long as its group exists. Other libraries keep their threads for the next call;
- a descendant of this process, or an orphan that has this process's mark in its environment.
"""

from __future__ import annotations

import contextlib
import gc
import os
import sys
import threading
import time
from concurrent.futures.thread import _worker
from pathlib import Path

import psutil
import pytest

MARK = "PYTEST_ANCESTOR"
GRACE_S = 10.0
"""How long a thread or process may need to end after it was told to."""
SHARED_PROGRAMS = ("multiprocessing.resource_tracker", "multiprocessing.forkserver", "torch_shm_manager")
"""Python and torch start these once, and they end with this process."""
SHARED_PROCESSES: set[int] = set()
"""Those of fixtures that last for the session."""
SHARED_THREADS = ("lmres-limits", "fsspecIO", "gcsfs-deferred-close")
"""Started once in a process: together with a signal handler, and by fsspec and its back ends."""

Owners = dict[int, str]
"""The test that has started a thread or process, by its id."""

_reported: set[int] = set()
"""Threads can not be ended from outside. Each fails only one test."""


def mark_descendants() -> None:
    os.environ[MARK] = str(os.getpid())


def running() -> set[int]:
    """Return the ids of this process's threads, and of all processes."""
    names = os.listdir("/proc") + os.listdir("/proc/self/task")  # noqa: PTH208
    return {int(name) for name in names if name.isdigit()}


def fail_if_left(before: set[int], owners: Owners, grace_s: float = GRACE_S) -> None:
    """Wait until all that was started since ``before`` has ended. Otherwise kill the processes, and fail the test."""
    began, is_collected = time.monotonic(), False
    while left := _left(before):
        waited_s = time.monotonic() - began
        if waited_s > grace_s:
            _reported.update(left)
            for number in left.keys() - _threads():
                with contextlib.suppress(psutil.Error):
                    psutil.Process(number).kill()
            lines = [what + (f", from {owners[n]}" if n in owners else "") for n, what in left.items()]
            pytest.fail("\n".join([f"still running {grace_s:g} s after the end:", *lines]), pytrace=False)
        if waited_s > 0.1 and not is_collected:  # groups end when they are freed; this takes a while
            gc.collect()
            is_collected = True
        time.sleep(0.01)


def excuse_gloo(before: set[int]) -> None:
    """Let the threads of gloo stay that were started since ``before``."""
    # By exclusion, because a new thread of gloo has not always taken its name yet.
    _reported.update(_threads() - before - {thread.native_id for thread in threading.enumerate()})


def _threads() -> set[int]:
    return set(map(int, os.listdir("/proc/self/task")))  # noqa: PTH208


def _left(before: set[int]) -> dict[int, str]:
    found = {}
    threads = _threads()
    for number in sorted(running() - before - _reported):
        with contextlib.suppress(psutil.Error, FileNotFoundError, ProcessLookupError):  # it has ended, or is another's
            if what := _thread(number) if number in threads else _process(number):
                found[number] = what
    return found


def _thread(number: int) -> str | None:
    for thread in threading.enumerate():
        if thread.native_id == number and not isinstance(thread, threading._DummyThread):
            frame = sys._current_frames().get(thread.ident or 0)
            if frame is None or frame.f_code is _worker.__code__ or thread.name in SHARED_THREADS:
                return None
            return f"thread {thread.name} in {frame.f_code.co_filename}:{frame.f_lineno}"
    name = Path(f"/proc/self/task/{number}/comm").read_text().strip()
    return f"thread {name}" if "gloo" in name else None


def _process(number: int) -> str | None:
    process, me = psutil.Process(number), os.getpid()
    helpers = getattr(sys.modules.get("tests.e2e.kit.forked"), "HELPERS", ())
    if number in helpers or number in SHARED_PROCESSES or process.status() == psutil.STATUS_ZOMBIE:
        return None
    if process.environ().get(MARK) != str(me) and all(parent.pid != me for parent in process.parents()):
        return None
    command = " ".join(process.cmdline())
    return None if any(name in command for name in SHARED_PROGRAMS) else f"process {number}: {command[:300]}"
