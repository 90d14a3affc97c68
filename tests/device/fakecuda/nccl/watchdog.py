"""torch's watchdog: it ends the process if a kernel has not ended within its group's timeout, counted from the launch.

``TORCH_NCCL_ASYNC_ERROR_HANDLING`` says how: 0 only reports, 1 aborts the communicator and ends the process, 2 only
aborts, 3 only ends the process. Before that torch sleeps for four times ``TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC``, by
default a minute. Here the default is not to sleep.
"""

from __future__ import annotations

import atexit
import os
import threading
import time
from collections.abc import Callable
from datetime import timedelta

from .. import context
from .work import Kernel, release_works

POLL_S = 0.1
_releasing = threading.Lock()
atexit.register(_releasing.acquire, timeout=5)  # to free a tensor while the interpreter ends would abort the process


def setting(name: str, default: int) -> int:
    return int(os.environ.get(f"TORCH_NCCL_{name}", default))


class Watchdog:
    """Watches the kernels of one group. ``prefix`` returns its name for the log. ``abort`` ends its kernels."""

    def __init__(self, rank: int, prefix: Callable[[], str], abort: Callable[[], None]) -> None:
        self._rank, self._prefix, self._abort = rank, prefix, abort
        self._handling = setting("ASYNC_ERROR_HANDLING", 3)
        self._sleep = timedelta(milliseconds=4 * setting("WAIT_TIMEOUT_DUMP_MILSEC", 0))
        self._lock, self._stopped = threading.Lock(), threading.Event()
        self._kernels: list[Kernel] = []
        self._last_enqueued = self._last_completed = -1
        self.has_timed_out = False
        threading.Thread(target=self._run, name="fakecuda-watchdog", daemon=True).start()

    def watch(self, kernel: Kernel) -> None:
        with self._lock:
            self._kernels.append(kernel)
            self._last_enqueued = kernel.number

    def running(self) -> list[Kernel]:
        """Return the kernels that have not ended."""
        with self._lock:
            ended = [kernel for kernel in self._kernels if kernel.ended.is_set()]
            if ended:
                self._last_completed = ended[-1].number
                self._kernels = [kernel for kernel in self._kernels if kernel not in ended]
            return list(self._kernels)

    def stop(self) -> None:
        self._stopped.set()

    def _run(self) -> None:
        while not self._stopped.wait(POLL_S):
            if _releasing.acquire(blocking=False):
                release_works()
                _releasing.release()
            if context.sticky and self.running():  # torch asks the events of its works
                self._end(str(context.error(context.sticky)))
            late = next((kernel for kernel in self.running() if kernel.age_ms >= kernel.timeout_ms), None)
            if late is not None and not self.has_timed_out:
                self.has_timed_out = True
                self._handle(late)

    def _handle(self, kernel: Kernel) -> None:
        rank = f"[Rank {self._rank}]"
        error = (
            f"{rank} Watchdog caught collective operation timeout: {kernel} ran for {kernel.age_ms} milliseconds before"
            " timing out."
        )
        _log(688, error)
        _log(
            2277,
            f"{self._prefix()}  failure detected by watchdog at work sequence id: {kernel.number} PG status: last"
            f" enqueued work: {self._last_enqueued}, last completed work: {self._last_completed}",
        )
        time.sleep(self._sleep.total_seconds())
        if self._handling in (1, 2):
            self._abort()
        _log(
            749,
            f"{rank} Some NCCL operations have failed or timed out. Due to the asynchronous nature of CUDA kernels,"
            " subsequent GPU operations might run on corrupted/incomplete data.",
        )
        if self._handling in (1, 3):
            _log(763, f"{rank} To avoid data inconsistency, we are taking the entire process down.")
            self._end(error)

    def _end(self, error: str) -> None:
        fatal = f"{self._prefix()} Process group watchdog thread terminated with exception: {error}"
        _log(2093, fatal)
        _write(f"terminate called after throwing an instance of 'c10::DistBackendError'\n  what():  {fatal}")
        os.abort()


def _log(line: int, text: str) -> None:
    now = f"{time.strftime('%m%d %H:%M:%S')}.{time.time_ns() % 10**9:09d}"
    _write(f"[rank{os.environ.get('RANK', '0')}]:[E{now} ProcessGroupNCCL.cpp:{line}] {text}")


def _write(text: str) -> None:
    os.write(2, f"{text}\n".encode())  # as C++ does, whatever ``sys.stderr`` is
