"""Keep a loader worker alive when all processes of a job get a signal. Its death would end the program in mid-step.

It still ends at once when its parent asks, as torch does. Only ``sigwaitinfo`` tells who has sent a signal, and that
needs the signal blocked. Another program would inherit the block, so a thread that starts one gives it up.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import threading
import time

from lmres.system.linux import END_SIGNALS

OUTLIVES_S = 60.0
_POLL_S = 0.02
_STARTS = frozenset({"subprocess.Popen", "os.system", "os.posix_spawn", "os.exec", "os.fork", "os.forkpty"})


def outlive_signals() -> None:
    """Call it in a loader worker, before that has other threads."""
    if (parent := multiprocessing.parent_process()) is None:
        return
    signal.pthread_sigmask(signal.SIG_BLOCK, END_SIGNALS)
    sys.addaudithook(lambda event, _: _unblock() if event in _STARTS else None)
    threading.Thread(target=_wait, args=(parent.pid, os.getppid()), name="lmres-signals", daemon=True).start()


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, END_SIGNALS)


def _wait(program: int | None, parent: int) -> None:
    """``parent`` is another process than the ``program`` if a fork server has made this one."""
    first = signal.sigwaitinfo(END_SIGNALS)
    sender, end_s = first.si_pid, time.monotonic() + OUTLIVES_S
    while sender != program and os.getppid() == parent:
        if time.monotonic() > end_s:
            os._exit(128 + first.si_signo)
        found = signal.sigtimedwait(END_SIGNALS, _POLL_S)
        sender = found.si_pid if found is not None else 0
    os._exit(0)
