"""A time limit for internal code that runs in the program's main thread.

Internal code that hangs would hang the training. So a thread counts the seconds and then interrupts the main thread
with a signal, whose handler raises ``TookTooLong``. The internal code fails, and training goes on without it. The
thread counts the seconds itself, so a process that was stopped (SIGSTOP) does not run out of time. A call into C that
does not return (a device, a dead file system) cannot be interrupted; the agent detects it as a hang.
"""

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType

from lmres.adapters.interpose import training_thread
from lmres.errors import LmresError

SIGNAL = int(signal.SIGRTMAX) - 4
TICK_S = 0.5


class TookTooLong(LmresError):
    """Internal code has used up its time."""


class Limits:
    """Limits the time of a ``with`` block in the main thread. Nested blocks count as one.

    ``more_s``: returns the time that a large state adds to ``seconds``. It must never return less than before.
    """

    def __init__(self, seconds: float, more_s: Callable[[], float] = lambda: 0.0) -> None:
        self._least_s = seconds
        self._more_s = more_s
        self._depth = 0
        self._spent_s = 0.0
        self._main = threading.get_ident()
        if signal.getsignal(SIGNAL) != signal.SIG_DFL or threading.current_thread() is not threading.main_thread():
            return  # the program uses the signal itself, so there is no limit
        signal.signal(SIGNAL, self._interrupt)
        self._pid = os.getpid()
        threading.Thread(target=self._count, name="lmres-limits", daemon=True).start()

    @property
    def _seconds(self) -> float:
        return self._least_s + self._more_s()

    def __enter__(self) -> None:
        if self._depth == 0:
            self._spent_s = 0.0
        self._depth += 1

    def __exit__(self, *error: object) -> None:
        self._depth -= 1

    def _count(self) -> None:
        pause = threading.Event()
        while not pause.wait(TICK_S):
            if self._depth and training_thread.is_main():  # Python runs signal handlers only there
                self._spent_s += TICK_S
                if self._spent_s >= self._seconds:
                    signal.pthread_kill(self._main, SIGNAL)

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        if self._depth and self._spent_s >= self._seconds and os.getpid() == self._pid:
            self._spent_s = 0.0
            raise TookTooLong(f"not finished within {self._seconds:g} s")
