"""Write a state to files because the run goes on without it.

1. Training does not wait. The memory of the snapshots stays open and their slots are not written to, so the next
   capture waits. The logs are copied at once, since new workers write to them.
2. The directories are tried in order, until one takes all snapshots.
3. Nothing is removed to make room.
4. The event ``set_aside`` reports the result, at the latest when the time of the order is over.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

from lmres.errors import DurableError, VaultError
from lmres.gemini.edge.durable_write import mark_set_aside, write_image
from lmres.gemini.edge.loop import Threads
from lmres.gemini.edge.memory import Segment, copy_bytes
from lmres.gemini.edge.services import Services
from lmres.gemini.inventory import PART_NAMES, Copy
from lmres.gemini.session import SetAside

_WRITERS = 4


class Aside:
    """Carries out one order. ``on_end`` is called when the memory may be reused.

    ``copies``: all snapshots in memory. ``on_disk``: the ranks that have this key in the run's directory already.
    """

    def __init__(
        self,
        services: Services,
        order: SetAside,
        copies: Iterable[Copy],
        *,
        on_disk: Collection[int],
        on_end: Callable[[], None],
    ) -> None:
        self._services = services
        self._order = order
        self._on_disk = on_disk
        self._on_end = on_end
        self._cancel = threading.Event()
        self._open = ExitStack()
        self._images: dict[int, tuple[Copy, dict[str, int]]] = {}
        self._lacking = dict.fromkeys(order.ranks, "this vault does not have it")
        self.is_over = False
        for copy in copies:
            if copy.key == order.key and copy.rank in self._lacking:
                self._take(replace(copy, has=("own", "log") if copy.rank in order.sharing else PART_NAMES))
        Threads(services.loop, "aside", 1).run(self._write, self._written)
        late = f"writing did not end within {order.within_s:.0f} s"
        services.loop.after(order.within_s, lambda: self._end(order.directories[0], late))

    def cancel(self) -> None:
        self._cancel.set()

    def _take(self, image: Copy) -> None:
        try:
            self._images[image.rank] = image, {name: self._descriptor(image, name) for name in image.has}
            del self._lacking[image.rank]
        except VaultError as error:
            self._lacking[image.rank] = str(error)

    def _descriptor(self, image: Copy, name: str) -> int:
        """Return memory that keeps the bytes of this part. Raises VaultError."""
        part = image.part(name)
        place = self._open.enter_context(self._services.contents.reading(part.digest))
        if place is None:
            raise VaultError(f"its {name} part is no longer in this vault")
        if name != "log":
            return place.segment.fd
        log = Segment(part.length)
        self._open.callback(log.close)
        with place.segment.view(0, part.length) as here, log.view(0, part.length) as there:
            copy_bytes(here, there)
        return log.fd

    def _write(self) -> str:
        """Return the directory that has taken the snapshots, in a thread. Raises DurableError."""
        problems = []
        with self._open:
            for directory in self._order.directories:
                try:
                    self._write_to(directory)
                except DurableError as error:
                    problems.append(str(error))
                else:
                    return directory
        raise DurableError("; ".join(dict.fromkeys(problems)))

    def _write_to(self, directory: str) -> None:
        options = self._services.options

        def write(rank: int) -> None:
            if rank in self._lacking:
                raise DurableError(f"rank {rank} is not written: {self._lacking[rank]}")
            image, fds = self._images[rank]
            if not write_image(directory, run_id=options.run_id, image=image, fds=fds, cancel=self._cancel):
                raise DurableError("it was cancelled")

        there = self._on_disk if directory == options.durable_directory else ()
        with ThreadPoolExecutor(_WRITERS, "aside") as writers:
            list(writers.map(write, [rank for rank in self._order.ranks if rank not in there]))
        if self._order.for_good:
            mark_set_aside(directory, options.run_id, self._order.key)

    def _written(self, directory: str | None, error: Exception | None) -> None:
        self._end(directory or self._order.directories[0], "" if error is None else str(error))

    def _end(self, directory: str, problem: str) -> None:
        if self.is_over:
            return
        self.is_over = True
        self.cancel()
        key, ranks = self._order.key, list(self._order.ranks)
        fields = {"step": key.step, "origin": key.origin, "ranks": ranks, "directory": directory, "problem": problem}
        self._services.emit("set_aside", fields)
        self._on_end()
