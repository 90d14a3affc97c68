"""A time limit for internal code that runs in the program's main thread.

Internal code that hangs would hang the training. So a thread sends ticks to the main thread as signals, whose handler
counts them and finally raises ``TookTooLong``. Waiting for the device or for another rank does not count:

* Python runs no handler during a call into C, such as a CUDA synchronization or a wait in the store. So such a call
  counts as one tick however long it takes, and so does a stop of the process (SIGSTOP). If it never returns, the agent
  detects a hang.
* A tick is ignored while the device has unfinished work, because we may wait for a thread that waits for the device.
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
"""These are neither sent nor counted, so that a block of ordinary length gets no signal."""


class TookTooLong(LmresError):
    """Internal code has used up its time."""

    def __init__(self, seconds: float) -> None:
        super().__init__(f"an internal lmres operation in a training step did not finish within {seconds:g} s")
        self.seconds = seconds


class InternalTimeLimit:
    """Limits the time of a ``with`` block in the main thread. Nested blocks count as one.

    ``more_s``: returns the time that a large state adds to ``seconds``. It must never return less than before.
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
            return  # the program uses the signal itself, so there is no limit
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
            if self._depth and training_thread.is_main():  # Python runs signal handlers only there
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
