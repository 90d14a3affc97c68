"""The watchdog of ``ProcessGroupNCCL`` (``Watchdog::runLoop`` in ``ProcessGroupNCCL.cpp``).

It ends the process if a kernel has not ended within its group's timeout, counted from the launch, or if NCCL reports an
error while a kernel is pending. ``TORCH_NCCL_ASYNC_ERROR_HANDLING`` says how: 0 only reports, 1 aborts the communicator
and ends the process, 2 only aborts, 3 only ends the process. Before that torch sleeps for four times
``TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC``, by default a minute. Here the default is not to sleep.
The abort waits for the communicator's kernels, so a process whose GPU hangs before one of them stays alive.
With ``TORCH_NCCL_BLOCKING_WAIT`` there is no watchdog, and the group's status never changes.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from .. import context
from .communicator import Communicator
from .links import REMOTE_ERROR
from .native_log import log_error, setting, write
from .work import Kernel, in_background, release_works

POLL_S = 0.1
"""``kWatchdogThreadSleepMillis``."""
_log = partial(log_error, "ProcessGroupNCCL.cpp")


def remote_error_text(last_error: str) -> str:
    """``ncclGetErrorWithVersion`` and ``getNcclErrorDetailStr`` in ``NCCLUtils.cpp``."""
    return (
        f"{REMOTE_ERROR}, NCCL version 2.28.9\nncclRemoteError: A call failed possibly due to a network error or a"
        f" remote process exiting prematurely.\nLast error:\n{last_error}"
    )


@dataclass(eq=False)
class Status:
    """``ProcessGroupStatus``. It mixes the numbers of collectives with those of sends and receives."""

    enqueued: int = -1
    started: int = -1
    completed: int = -1


class Watchdog:
    """Watches the kernels of one group. ``prefix`` returns its name for the log. ``error`` names an ``ErrorType``."""

    def __init__(self, communicator: Communicator, prefix: Callable[[], str]) -> None:
        self._communicator, self._links, self._prefix = communicator, communicator.links, prefix
        self._handling = setting("ASYNC_ERROR_HANDLING", 3)
        self._sleep_s = 4 * setting("WAIT_TIMEOUT_DUMP_MILSEC", 0) / 1000
        self._lock, self._stopped = threading.Lock(), threading.Event()
        self._kernels: list[Kernel] = []
        self.status, self.error = Status(), "SUCCESS"
        self._is_absent = bool(setting("BLOCKING_WAIT", 0))
        if not self._is_absent:
            threading.Thread(target=self._run, name="fakecuda-watchdog", daemon=True).start()

    def watch(self, kernel: Kernel) -> None:
        """``workEnqueue``."""
        if self._is_absent:
            return
        with self._lock:
            self._kernels.append(kernel)
            self.status.enqueued = kernel.number

    def stop(self) -> None:
        self._stopped.set()

    def _retire(self) -> list[Kernel]:
        """Retire the kernels that have ended, and return the others."""
        with self._lock:
            for kernel in self._kernels:
                if kernel.is_timed and kernel.started_ns:
                    self.status.started = max(self.status.started, kernel.number)
                if kernel.ended.is_set():
                    self.status.completed, kernel.is_retired = kernel.number, True
            self._kernels = [kernel for kernel in self._kernels if not kernel.is_retired]
            return list(self._kernels)

    def _run(self) -> None:
        while not self._stopped.wait(POLL_S):
            in_background(release_works)
            running = self._retire()
            if context.sticky and running:  # torch asks the events of its works
                self._end(str(context.error(context.sticky)))
            if self.error != "SUCCESS" or not running:
                continue
            if self._links.async_error:
                self._handle_network_error(running[0])
            elif late := next((kernel for kernel in running if kernel.age_ms >= kernel.timeout_ms), None):
                self._handle_timeout(late)

    def _handle_network_error(self, kernel: Kernel) -> None:
        """``checkForNCCLErrorsInternal``."""
        self.error = "COMM_ERROR"
        error = f"NCCL error: {remote_error_text(self._links.async_error)}"
        # ``WorkNCCL::checkAndSetException``
        _log(f"[Rank {self._links.rank}] Collective {kernel} raised the following async exception: {error}")
        self._handle(kernel, error)

    def _handle_timeout(self, kernel: Kernel) -> None:
        """``WorkNCCL::checkTimeout``."""
        self.error = "TIMEOUT"
        error = (
            f"[Rank {self._links.rank}] Watchdog caught collective operation timeout: {kernel} ran for {kernel.age_ms}"
            " milliseconds before timing out."
        )
        _log(error)
        self._handle(kernel, error)

    def _handle(self, kernel: Kernel, error: str) -> None:
        _log(
            f"{self._prefix()}  failure detected by watchdog at work sequence id: {kernel.number} PG status: last"
            f" enqueued work: {self.status.enqueued}, last completed work: {self.status.completed}"
        )
        time.sleep(self._sleep_s)
        if self._handling in (1, 2):
            try:
                self._communicator.abort()
            except RuntimeError as sticky:
                self._end(str(sticky))
        rank = f"[Rank {self._links.rank}]"
        _log(  # ``WorkNCCL::handleException``
            f"{rank} Some NCCL operations have failed or timed out. Due to the asynchronous nature of CUDA kernels,"
            " subsequent GPU operations might run on corrupted/incomplete data."
        )
        if self._handling in (1, 3):
            _log(f"{rank} To avoid data inconsistency, we are taking the entire process down.")
            self._end(error)

    def _end(self, error: str) -> None:
        """``Watchdog::run`` throws the error again, and libstdc++ prints it."""
        fatal = f"{self._prefix()} Process group watchdog thread terminated with exception: {error}"
        _log(fatal)
        write("terminate called after throwing an instance of 'c10::DistBackendError'\n")
        write(f"  what():  {fatal}\nException raised from run at ProcessGroupNCCL.cpp:0 (most recent call first):\n")
        write("\n")
        os.abort()
