"""Start recording progress in this worker, before any code of the program runs."""

from __future__ import annotations

import atexit
import importlib
import os
import threading

import torch

from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.watch import phases
from lmres.adapters.watch.collectives import Collectives
from lmres.adapters.watch.marks import WorkerWatch
from lmres.adapters.watch.stacks import SIGNAL, Stacks
from lmres.link.messages import WatchStatus


def build(session: WorkerSession, *, stacks_signal: int = SIGNAL) -> WorkerWatch:
    """Wrap torch's functions and start recording. If this raises, the wrappers only pass calls on."""
    folder = os.path.join(os.path.dirname(os.path.abspath(torch.__file__)), "")  # noqa: PTH100, PTH118, PTH120
    watch = WorkerWatch(session, folder, lambda reason: _report_unwatched(session, reason))
    session.watch = watch
    phases.install(watch)
    if torch.distributed.is_available():
        collectives = Collectives(watch)
        collectives.install()
        watch.parts.append(collectives)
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
