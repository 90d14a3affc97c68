"""Write a state to files because the run goes on without it.

1. Training does not wait. The memory of the snapshots stays open and their slots are not written to, so the next
   capture waits.
2. The directories are tried in order, until one takes all snapshots. Each has a thread and the time of the order for
   itself, since it may never answer.
3. Only the first directory relies on other nodes for shared parts. They may not have come to the later ones.
4. Nothing is removed to make room.
5. The event ``set_aside`` reports the result.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

from lmres.errors import DurableError, VaultError
from lmres.gemini.files.write import mark_banned, mark_set_aside, write_image
from lmres.gemini.protocol.inventory import Copy, sharing_ranks, writers_by_rank
from lmres.gemini.protocol.messages import SetAside
from lmres.gemini.vault.persisting import WRITERS
from lmres.gemini.vault.services import Services
from lmres.gemini.wire.loop import Threads


class SetAsideJob:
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
        self._is_cancelled = False
        self._problems: list[str] = []  # one for each directory that was given up
        self._running = 0
        self._open = ExitStack()
        self._images: dict[int, tuple[Copy, dict[str, int]]] = {}
        self._lacking = dict.fromkeys(order.ranks, "this vault does not have it")
        self.is_over = False
        for copy in copies:
            if copy.key == order.key and copy.rank in self._lacking:
                self._take(copy.for_files(()))
            if copy.key == order.key and copy.rank in self._lacking and copy.rank in order.sharing:
                self._take(copy.for_files(order.sharing))
        self._try()

    def cancel(self) -> None:
        self._is_cancelled = True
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
        return place.segment.fd

    def _try(self) -> None:
        """Begin to write to the next directory."""
        number, order, loop = len(self._problems), self._order, self._services.loop
        directory, self._cancel = order.directories[number], threading.Event()
        write = partial(self._write_to, directory, *self._shaped(is_first=number == 0), self._cancel)
        self._running += 1
        Threads(loop, "aside", 1).run(write, partial(self._written, number))
        late = f"writing to {directory} did not end within {order.within_s:.0f} s"
        loop.after(order.within_s, partial(self._tried, number, late))

    def _shaped(self, *, is_first: bool) -> tuple[list[Copy], dict[int, int]]:
        """Return the snapshots to write, without the shared parts that another rank brings to the same directory, and
        for each rank that other one."""
        images = [image for _, (image, _) in sorted(self._images.items())]
        here = sharing_ranks({image.rank: image.shared for image in images if "shared" in image.has})
        sharing = self._order.sharing if is_first else here
        shared_by = writers_by_rank(self._order.sharing, self._order.shared_by) if is_first else here
        return [image.for_files(sharing) if "shared" in image.has else image for image in images], shared_by

    def _write_to(self, directory: str, images: list[Copy], shared_by: dict[int, int], cancel: threading.Event) -> None:
        """Write the snapshots, in a thread. Raises DurableError."""
        options = self._services.options

        def write(image: Copy) -> None:
            fds, writer = self._images[image.rank][1], shared_by.get(image.rank)
            if not write_image(directory, run_id=options.run_id, image=image, fds=fds, shared_by=writer, cancel=cancel):
                raise DurableError("it was cancelled")

        if self._order.is_abandoned and directory == options.durable_directory:
            # The marks come first: the job may end at any time, and neither continue from this step nor remove it.
            mark_banned(directory, options.run_id, self._order.key)
            mark_set_aside(directory, options.run_id, self._order.key)
        there = self._there(directory)
        with ThreadPoolExecutor(WRITERS, "aside") as writers:
            list(writers.map(write, [image for image in images if image.rank not in there]))
        if self._order.for_good and (images or there):
            mark_set_aside(directory, options.run_id, self._order.key)

    def _there(self, directory: str) -> Collection[int]:
        return self._on_disk if directory == self._services.options.durable_directory else ()

    def _written(self, number: int, _: None, error: Exception | None) -> None:
        self._running -= 1
        self._tried(number, "" if error is None else str(error))
        if self.is_over and not self._running:
            self._open.close()

    def _tried(self, number: int, problem: str) -> None:
        """Go on after the result of a directory, or after its time. Only the first of the two counts."""
        if self.is_over or number != len(self._problems):
            return
        self._cancel.set()
        directories = self._order.directories
        if not problem:
            there = self._there(directories[number])
            lacking = [f"rank {rank} is not written: {why}" for rank, why in self._lacking.items() if rank not in there]
            self._end(directories[number], "; ".join(lacking))
            return
        self._problems.append(problem)
        if self._is_cancelled or number + 1 == len(directories):
            self._end(directories[0], "; ".join(dict.fromkeys(self._problems)))
        else:
            self._try()

    def _end(self, directory: str, problem: str) -> None:
        self.is_over = True
        key, ranks = self._order.key, list(self._order.ranks)
        fields = {"step": key.step, "origin": key.origin, "ranks": ranks, "directory": directory, "problem": problem}
        self._services.emit("set_aside", fields)
        self._on_end()
