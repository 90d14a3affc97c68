"""Keep the fork server of ``multiprocessing`` alive when a signal is sent to all processes of a job.

From Python 3.14 on, that server starts DataLoader workers by default. If it dies, the program considers its workers
dead, and fails before the snapshot for the signal is taken. The server still exits when its last client has exited.

The worker adds this module to the modules that the server preloads, and importing it there installs the protection.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.system.linux import TERMINATION_SIGNALS, USER_SIGNALS


def install() -> None:
    """Make each fork server that this process starts import this module."""

    def wrap_start(original: Callable[..., object]) -> Callable[..., object]:
        def ensure_running(server: Any) -> object:
            preloaded = server._preload_modules
            if __name__ not in preloaded:
                # Come last, so that subprocesses of the program's modules do not inherit the blocked signals.
                server._preload_modules = [*preloaded, __name__]
            return original(server)

        return ensure_running

    when_imported(
        "multiprocessing.forkserver",
        lambda module: patches.wrap(table.FORK_SERVER, module.ForkServer, "ensure_running", wrap_start),
        "a signal to all processes of the job may end the program before its state is saved",
    )


def _survive_signals() -> None:
    """Ignore the job's signals in this process, and give its children the previous handlers and mask.

    The signals are blocked too, so that a signal to a new child stays pending until its handler is back. Blocking alone
    is not enough, because a preloaded module may have started threads.
    """
    numbers = {*TERMINATION_SIGNALS, *USER_SIGNALS} - {signal.SIGINT}  # the server ignores SIGINT by itself
    numbers = {number for number in numbers if signal.getsignal(number) is not None}  # C handlers cannot be restored
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    handlers = {number: signal.signal(number, signal.SIG_IGN) for number in numbers}

    def restore() -> None:
        if not handlers:  # this is a child of a child
            return
        while handlers:
            signal.signal(*handlers.popitem())
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    os.register_at_fork(after_in_child=restore)


if any("from multiprocessing.forkserver " in argument for argument in sys.orig_argv):
    _survive_signals()
