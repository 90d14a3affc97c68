"""Write the stacks of all threads when the agent asks, by a signal handler in C.

This is the worker's side of ``lmres.rendezvous.workers.stacks``. ``faulthandler`` takes no lock, so it also
answers while C code holds the interpreter lock. It writes to a file in memory. The file's descriptor is high, so that
programs that close "all" descriptors up to some number do not close it.
"""

from __future__ import annotations

import faulthandler
import fcntl
import os
import resource
import signal

from lmres.system import linux

SIGNAL = int(signal.SIGRTMAX) - 3
NAME = "lmres-stacks"
_HIGHEST = 1024
_BELOW = 32


class Stacks:
    """``signal`` is 0 if no handler is installed, because none is wanted or the signal is in use."""

    def __init__(self, number: int) -> None:
        self.signal, self.fd = 0, -1
        if number and not _is_in_use(number):
            self.fd = _file()
            faulthandler.register(number, file=self.fd, all_threads=True, chain=False)
            self.signal = number

    def detach(self) -> None:
        """Remove the handler in a forked child: the file belongs to its parent."""
        if self.signal:
            faulthandler.unregister(self.signal)
            self.signal = 0


def _file() -> int:
    memory = linux.memfd_create(NAME)
    try:
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        highest = _HIGHEST if limit == resource.RLIM_INFINITY else min(limit, _HIGHEST)
        number = fcntl.fcntl(memory, fcntl.F_DUPFD_CLOEXEC, max(3, highest - _BELOW))
    finally:
        os.close(memory)
    fcntl.fcntl(number, fcntl.F_SETFL, fcntl.fcntl(number, fcntl.F_GETFL) | os.O_APPEND)
    return number


def _is_in_use(number: int) -> bool:
    """Return whether this process handles or ignores the signal."""
    with open("/proc/self/status", "rb") as file:
        masks = dict(line.split(b":", 1) for line in file.read().splitlines() if line.startswith(b"Sig"))
    return bool((int(masks[b"SigCgt"], 16) | int(masks[b"SigIgn"], 16)) >> (number - 1) & 1)
