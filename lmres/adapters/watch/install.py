"""Start recording progress in this worker, before any code of the program runs."""

from __future__ import annotations

import atexit
import faulthandler
import fcntl
import importlib
import os
import resource
import signal
import threading

import torch

from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.watch import phases
from lmres.adapters.watch.collectives import Collectives
from lmres.adapters.watch.marks import WorkerWatch
from lmres.link.messages import WatchStatus
from lmres.system import linux

SIGNAL = int(signal.SIGRTMAX) - 3
NAME = "lmres-stacks"
_HIGHEST = 1024
_BELOW = 32


def build(session: WorkerSession, *, stacks_signal: int = SIGNAL) -> WorkerWatch:
    """Wrap torch's functions and start recording. If this raises, the wrappers only pass calls on."""
    folder = os.path.join(os.path.dirname(os.path.abspath(torch.__file__)), "")  # noqa: PTH100, PTH118, PTH120
    watch = WorkerWatch(session, folder, lambda reason: _report_unwatched(session, reason))
    session.watch = watch
    phases.install(watch)
    if torch.distributed.is_available():
        Collectives(watch, session.page).install()
    stacks = Stacks(stacks_signal)
    watch.on_detach.append(stacks.detach)
    watch.begin()
    _watch_exit(watch)
    session.send(WatchStatus(armed=True, signal=stacks.signal, stacks_fd=stacks.fd))
    return watch


def _report_unwatched(session: WorkerSession, reason: str) -> None:
    session.send(WatchStatus(armed=False, reason=reason))


def _watch_exit(watch: WorkerWatch) -> None:
    """Record the end of the main module, and the end of the last exit handler."""

    def returned() -> None:
        watch.returned()
        atexit.register(watch.returned)  # it runs first, when the threads have ended; one may train until then

    # These calls are made when the main module has ended, the newest first. That of thread pools waits for their work.
    importlib.import_module("concurrent.futures.thread")
    vars(threading)["_register_atexit"](returned)
    atexit.register(_AfterExitHandlers(watch))


class _AfterExitHandlers:
    """Handlers that were registered earlier run later. But ``atexit`` frees its handlers only when all have run."""

    def __init__(self, watch: WorkerWatch) -> None:
        self._watch = watch
        self._is_exiting = False

    def __call__(self) -> None:
        self._is_exiting = True

    def __del__(self) -> None:
        if self._is_exiting:
            self._watch.ending()


class Stacks:
    """Writes the stacks of all threads when the agent asks (``rendezvous.workers.stacks``), by a signal handler in C.

    ``faulthandler`` takes no lock, so it also answers while C code holds the interpreter lock. It writes to a file in
    memory. The file's descriptor is high, so that programs that close "all" descriptors up to some number do not close
    it. ``signal`` is 0 if no handler is installed, because none is wanted or the signal is in use.
    """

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
