"""A progress page within one process."""

from __future__ import annotations

import itertools
import mmap
from types import SimpleNamespace
from typing import Any

from lmres.adapters.detectors.watch.worker_watch import WorkerWatch
from lmres.link import page
from lmres.rendezvous.workers.progress import PageView, ProgressPage

PID = 4321


class Pages:
    """A progress page with its writer and its reader."""

    def __init__(self) -> None:
        self.reader = ProgressPage()
        self.memory = mmap.mmap(self.reader.fd, page.PAGE_BYTES)
        page.HEADER.pack_into(self.memory, 0, page.PAGE_MAGIC, page.PAGE_VERSION, PID)
        self.told: list[str] = []
        inner: Any = SimpleNamespace(send=lambda message: True, page=self.memory, event_counter=itertools.count(1))
        self.watch = WorkerWatch(inner, "/nowhere/torch/", self.told.append)
        self.watch.start()

    def view(self) -> PageView:
        view = self.reader.read(PID)
        assert view is not None, self.reader.read_error
        return view

    def close(self) -> None:
        self.watch.detach()
        self.memory.close()
        self.reader.close()
