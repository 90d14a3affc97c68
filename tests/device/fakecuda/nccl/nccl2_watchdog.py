"""How ``nccl2`` learns that a kernel has ended or failed, and what it does then (``nccl2/ProcessGroupNCCLUtils.cpp``).

Works are checked once a second by the watchdog, before each launch, and by their ``wait`` and ``is_completed``. Only
then does the Flight Recorder learn that one has ended. After a timeout or an error, ``TORCH_NCCL_ASYNC_ERROR_HANDLING``
decides: 0 does nothing, 1 aborts the communicator and ends the process, 2 only aborts, 3 only ends the process.

The process ends ``TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC`` (15 s) *after* the abort, so the device runs on with wrong
results meanwhile. No C++ exception is printed. The abort hooks, which write the recorder to a file, are left out.
The abort waits for the communicator's kernels, so a process whose GPU hangs before one of them stays alive.
"""

from __future__ import annotations

import os
import threading
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from .. import context
from .communicator import Communicator
from .links import REMOTE_ERROR
from .native_log import log_error, setting
from .work import Kernel, in_background, release_works

POLL_S = 1.0


def exception_text(operation: str, last_error: str) -> str:
    """``NCCLException`` in ``nccl2/ProcessGroupNCCL.cpp``. Python gets it as a ``RuntimeError``."""
    return f"{operation}: {REMOTE_ERROR} \nNCCL Last Error: {last_error}"


class State:
    """``WorkNCCL::State`` in ``nccl2/WorkNCCL.cpp``. ``error`` names an ``ErrorType``.

    ``result`` is completed only by success. torch also completes it by a failure, which the recorder ignores.
    """

    def __init__(self, kernel: Kernel, watchdog: Watchdog) -> None:
        self.kernel, self.watchdog, self.error = kernel, watchdog, ""
        self.result: Any = torch.futures.Future()
        self._published = threading.Lock()

    def check(self, timeout: timedelta | None = None) -> bool:
        """``checkStatus``: return whether the work has ended or failed."""
        if self.error or self._published.locked():
            return True
        has_ended = self.kernel.ended.is_set()
        if self.watchdog.error:
            self.error = self.watchdog.error
        elif context.sticky:
            self.watchdog.log("WorkNCCL.cpp", f"CUDA error during end event query: {context.error(context.sticky)}")
            self.error = "COMM_ERROR"
        elif has_ended:
            if self._published.acquire(blocking=False):
                self.result.set_result(None)
        elif self.kernel.age_ms >= (timeout or self.kernel.timeout) / timedelta(milliseconds=1):
            self.watchdog.log("WorkNCCL.cpp", f"Operation timed out after {self.kernel.age_ms} ms")
            self.error = "TIMEOUT"
        return bool(self.error) or has_ended

    def exception(self) -> Exception:
        """``setTerminalStatus``."""
        if self.error == "TIMEOUT":
            return dist.DistBackendError("Watchdog caught collective operation timeout: NCCL operation timed out")
        return dist.DistBackendError("NCCL operation failed")


class Watchdog:
    """Watches the works of one group. ``error`` names the ``ErrorType`` of ``comm_state_``, and is empty at first."""

    def __init__(self, communicator: Communicator, name: str) -> None:
        self._communicator, self._links, self._name = communicator, communicator.links, name
        self._handling = setting("ASYNC_ERROR_HANDLING", 3)
        self._lock, self._stopped = threading.RLock(), threading.Event()
        self._states: list[State] = []
        self.error = ""

    def start(self) -> None:
        threading.Thread(target=self._run, name="fakecuda-watchdog", daemon=True).start()

    def log(self, place: str, text: str) -> None:
        """``TC_LOG(ERROR, this)`` in ``nccl2/Logging.hpp``."""
        log_error(place, f"[TC][rank={self._links.rank}][name={self._name}] {text}")

    def watch(self, state: State) -> None:
        with self._lock:
            self._states.append(state)

    def _check_works(self) -> None:
        """``checkWorkQueue``."""
        with self._lock:
            self._states = [state for state in self._states if not state.check() or state.error]
            self.error = next((state.error for state in self._states if state.error), self.error)

    def _run(self) -> None:
        """``timeoutWatchdog``."""
        while not self._stopped.wait(POLL_S):
            in_background(self._check_works)
            in_background(release_works)
            if self.error == "TIMEOUT":
                self._handle_failure("timeout - timeout watchdog detected operation timeout")
            elif self.error:
                self._handle_failure("error - timeout watchdog detected operation error")
            elif self._links.async_error:
                self.error = "COMM_ERROR"
                text = f"nccl hit async error on rank {self._links.rank}: {REMOTE_ERROR}"
                self.log("ProcessGroupNCCLUtils.cpp", text)
                self._handle_failure(f"error - nccl hit async error: {REMOTE_ERROR}")

    def check_before_launch(self) -> None:
        """``checkAndAbortIfTimedOutOrError``."""
        self._check_works()
        if self.error == "TIMEOUT":
            self._handle_failure("timeout - collective operation timed out")
            raise RuntimeError("NCCL operation timed out")
        if self._links.is_aborted:
            raise RuntimeError("NCCL communicator was aborted after a previous error")
        if self.error:
            text = exception_text("NCCL Async Error", self._links.async_error)
            if not self._links.async_error:
                text = text.replace(REMOTE_ERROR, "no error")
            self._handle_failure(f"error - {text}")
            raise RuntimeError(text)

    def _handle_failure(self, reason: str) -> None:
        """``handleWatchdogFailure`` and ``abortProcess`` in ``nccl2/ProcessGroupNCCL.cpp``."""
        if self._handling in (1, 2):
            self._stopped.set()
            try:
                self._communicator.abort()
            except RuntimeError as error:  # a sticky error
                self.log("ProcessGroupNCCL.cpp", f"Failed to clean up NCCL communicator after {reason}: {error}")
        if self._handling in (1, 3):
            wait_ms = setting("WAIT_TIMEOUT_DUMP_MILSEC", 15_000)
            self.log("ProcessGroupNCCL.cpp", f"Aborting process on rank {self._links.rank} due to {reason}")
            text = f"Waiting {wait_ms}ms for health check and flight recorder dump before aborting"
            self.log("ProcessGroupNCCL.cpp", text)
            time.sleep(wait_ms / 1000)
            os.abort()

    def handle_blocking_wait_failure(self, error: str) -> None:
        """``handleBlockingWaitFailure``."""
        self.error = error
        self._communicator.abort()

    def abort(self) -> None:
        """``ProcessGroupNCCL::abort`` publishes an error, but never ends the process."""
        self._stopped.set()
        self.error = "COMM_ERROR"
        self._communicator.abort()

    def finalize(self) -> None:
        """``ProcessGroupNCCL::finalize`` waits until each work has ended or timed out."""
        self._stopped.set()
        for state in list(self._states):
            while not state.check():
                state.kernel.ended.wait(0.01)
