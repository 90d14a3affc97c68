"""Keep a loader worker alive when all processes of a job get a signal. Its death would end the program in mid-step.

It still ends at once when its parent asks, as torch does. Only ``sigwaitinfo`` tells who has sent a signal, and that
needs the signal blocked. Another program would inherit the block, so a thread that starts one gives it up.
"""

from __future__ import annotations

import math
import multiprocessing
import os
import signal
import sys
import threading
import time

from lmres.adapters.runtime.signals import HOLD_S, inherited
from lmres.system.linux import END_SIGNALS, USER_SIGNALS

OUTLIVES_S = HOLD_S + 30
_DEFAULTS = (signal.SIG_DFL, signal.default_int_handler)
_POLL_S = 0.02
_STARTS = frozenset({"subprocess.Popen", "os.system", "os.posix_spawn", "os.exec", "os.fork", "os.forkpty"})


def outlive_signals() -> None:
    """Call it in a loader worker, before that has other threads. What it has set for itself stays in force."""
    if (parent := multiprocessing.parent_process()) is None:
        return
    actions = {number: signal.getsignal(number) for number in (*END_SIGNALS, *USER_SIGNALS)}
    blocked = {number for number, action in actions.items() if action in (*_DEFAULTS, inherited.get(number))}
    fatal = {number for number in END_SIGNALS if actions[number] in _DEFAULTS}

    def at_event(event: str, arguments: object) -> None:
        if event in _STARTS:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)

    def wait(first_parent: int) -> None:
        """That is another process than the program if a fork server has made this one."""
        found: signal.struct_siginfo | None = signal.sigwaitinfo(blocked)
        end_s = math.inf
        while os.getppid() == first_parent and not (
            found and found.si_pid == parent.pid and found.si_signo in END_SIGNALS
        ):
            if found is not None and found.si_signo in fatal:
                end_s = min(end_s, time.monotonic() + OUTLIVES_S)
            if time.monotonic() > end_s:
                os._exit(1)
            found = signal.sigtimedwait(blocked, _POLL_S)
        os._exit(0)

    signal.pthread_sigmask(signal.SIG_BLOCK, blocked)
    sys.addaudithook(at_event)
    threading.Thread(target=wait, args=(os.getppid(),), name="lmres-signals", daemon=True).start()
