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
from lmres.adapters.runtime.signals import is_among
from lmres.adapters.watch import phases
from lmres.adapters.watch.collectives import Collectives
from lmres.adapters.watch.marks import WorkerWatch
from lmres.link.messages import WatchStatus
from lmres.system import linux

SIGNAL = int(signal.SIGRTMAX) - 3
NAME = "lmres-stacks"
_HIGHEST = 1024
_BELOW = 32


def build(session: WorkerSession) -> WorkerWatch:
    """Wrap torch's functions and start recording. If this raises, the wrappers only pass calls on."""
    folder = os.path.join(os.path.dirname(os.path.abspath(torch.__file__)), "")  # noqa: PTH100, PTH118, PTH120
    watch = WorkerWatch(session, folder, lambda reason: session.send(WatchStatus(armed=False, reason=reason)))
    phases.install(watch)
    if torch.distributed.is_available():
        Collectives(watch, session.page).install()
    number, stacks = (0, -1) if is_among(SIGNAL, b"SigCgt", b"SigIgn") else (SIGNAL, _offer_stacks())
    watch.begin()

    def returned() -> None:
        watch.returned()
        atexit.register(watch.returned)  # it runs first, when the threads have ended; one may train until then

    # These calls are made when the main module has ended, the newest first. That of thread pools waits for their work.
    importlib.import_module("concurrent.futures.thread")
    vars(threading)["_register_atexit"](returned)
    atexit.register(_AfterExitHandlers(watch))
    session.send(WatchStatus(armed=True, signal=number, stacks_fd=stacks))
    return watch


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


def _offer_stacks() -> int:
    """Write the stacks of all threads when the agent asks (``rendezvous.workers.stacks``). Return their descriptor.

    ``faulthandler`` takes no lock, so it also answers while C code holds the interpreter lock. It writes to a file in
    memory. The descriptor is high, so that programs that close "all" descriptors up to some number do not close it.
    """
    memory = linux.memfd_create(NAME)
    try:
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        highest = _HIGHEST if limit == resource.RLIM_INFINITY else min(limit, _HIGHEST)
        number = fcntl.fcntl(memory, fcntl.F_DUPFD_CLOEXEC, max(3, highest - _BELOW))
    finally:
        os.close(memory)
    fcntl.fcntl(number, fcntl.F_SETFL, fcntl.fcntl(number, fcntl.F_GETFL) | os.O_APPEND)
    faulthandler.register(SIGNAL, file=number, all_threads=True, chain=False)
    os.register_at_fork(after_in_child=lambda: faulthandler.unregister(SIGNAL))  # the file belongs to the parent
    return number
