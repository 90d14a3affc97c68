"""A time limit for lmres code that runs in the program's main thread.

A hang in that code would also hang the training. A background thread therefore sends periodic signals, called ticks, to
the main thread. The signal handler counts them and eventually raises ``TookTooLong``. Time spent waiting for the device
or for another rank does not count:

* Python runs no signal handler during a call into C, such as a CUDA synchronization or a wait on the store. Such a call
  counts as one tick however long it takes, as does a suspension by SIGSTOP. If the call never returns, the agent
  detects a hang.
* Ticks are ignored while the device is busy, because lmres may be waiting for a thread that waits for the device.
"""

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType

from lmres.adapters.interpose import training_thread
from lmres.adapters.runtime import device_waits
from lmres.errors import LmresError

TICK_SIGNAL = int(signal.SIGRTMAX) - 4
TICK_S = 0.5
GRACE_TICKS = 10
"""The number of initial ticks that are neither sent nor counted, so that a block of normal duration gets no signal."""


class TookTooLong(LmresError):
    """Raised when internal code exceeds its time limit."""

    def __init__(self, seconds: float) -> None:
        super().__init__(f"an internal lmres operation in a training step did not finish within {seconds:g} s")
        self.seconds = seconds


class InternalTimeLimit:
    """A context manager that limits the duration of a block in the main thread. Nested blocks share one limit.

    Args:
        seconds: The base timeout.
        extra_s: Returns the additional time allowed for a large training state. The result must never decrease.
    """

    def __init__(self, seconds: float, extra_s: Callable[[], float] = lambda: 0.0) -> None:
        self._base_s = seconds
        self._extra_s = extra_s
        self._depth = 0
        self._elapsed_s = 0.0
        self._ticks = 0
        self._is_tick_pending = False
        self._main_thread_id = threading.get_ident()
        if signal.getsignal(TICK_SIGNAL) != signal.SIG_DFL or threading.current_thread() is not threading.main_thread():
            return  # the program uses the signal, or no handler can be set from this thread, so there is no limit
        signal.signal(TICK_SIGNAL, self._on_tick)
        self._pid = os.getpid()
        threading.Thread(target=self._send_ticks, name="lmres-limits", daemon=True).start()

    @property
    def _timeout_s(self) -> float:
        return self._base_s + self._extra_s()

    def __enter__(self) -> None:
        if self._depth == 0:
            self._elapsed_s = 0.0
            self._ticks = 0
        self._depth += 1

    def __exit__(self, *error: object) -> None:
        self._depth -= 1

    def _send_ticks(self) -> None:
        timer = threading.Event()
        while not timer.wait(TICK_S):
            if self._depth and training_thread.is_main():  # Python runs signal handlers only in the main thread
                self._ticks += 1
                if self._ticks > GRACE_TICKS and not self._is_tick_pending:
                    self._is_tick_pending = True
                    signal.pthread_kill(self._main_thread_id, TICK_SIGNAL)

    def _on_tick(self, number: int, frame: FrameType | None) -> None:
        self._is_tick_pending = False
        if not self._depth or os.getpid() != self._pid or device_waits.is_device_busy():
            return
        self._elapsed_s += TICK_S
        if self._elapsed_s >= self._timeout_s:
            self._elapsed_s = 0.0
            raise TookTooLong(self._timeout_s)
