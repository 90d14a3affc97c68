"""Mark the files of steps that the run has abandoned, so that a new job does not continue from them.

Later plans of this job know these steps by their ``Doubt``, but a new job has only the files. Rules:

1. One vault does it, that of rank 0. No step is complete without the files of that rank.
2. A step that this vault was still writing is marked when that has ended.
3. After an error the vault tries again, until it gets another order.

All vaults also write the step that the run goes back to, if files have no older one (``core``).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from lmres.errors import DurableError
from lmres.gemini.files import layout
from lmres.gemini.files.write import mark
from lmres.gemini.protocol.inventory import Doubt
from lmres.gemini.vault.services import Services
from lmres.gemini.wire.loop import Threads

_AGAIN_S = 1.0
_Order: TypeAlias = tuple[tuple[Doubt, ...], int]


class Abandoner:
    """Marks abandoned steps. ``is_writing``: returns whether files are being written in the background."""

    def __init__(self, services: Services, *, is_writing: Callable[[], bool]) -> None:
        self._services = services
        self._is_writing = is_writing
        self._threads: Threads | None = None
        self._order: _Order = ((), 0)
        self._has_reported = self._is_busy = False

    def abandon(self, doubts: tuple[Doubt, ...], history: int) -> None:
        """Start to mark the steps of this history that these doubts cover."""
        self._order, self._has_reported = (doubts, history), False
        if not self._is_busy:
            self._begin()

    def _begin(self) -> None:
        directory, self._is_busy = self._services.options.durable_directory, False
        if directory is not None and self._order[0]:
            self._is_busy = True
            self._threads = self._threads or Threads(self._services.loop, "abandon", 1)
            done = partial(self._done, self._order, self._is_writing())
            self._threads.run(partial(self._mark, directory, *self._order), done)

    def _mark(self, directory: str, doubts: tuple[Doubt, ...], history: int) -> None:
        """Mark the steps, in a thread. Raises DurableError."""
        run_id = self._services.options.run_id
        found = layout.scan(directory, run_id, (0,))
        for copy in found.copies:
            if not copy.is_banned and copy.history in (0, history) and any(d.covers(copy.key) for d in doubts):
                mark(directory, run_id, copy.key, layout.BANNED)
        if problem := found.unlisted or found.unreadable:
            raise DurableError(problem)

    def _done(self, order: _Order, was_writing: bool, _: None, error: Exception | None) -> None:
        if error is not None and not self._has_reported:
            self._has_reported = True
            reason = f"until this works, a new job may continue from a step that this one has abandoned: {error}"
            self._services.emit("problem", {"reason": reason})
        if order != self._order:
            self._begin()
        elif error is not None or was_writing:
            self._services.loop.after(_AGAIN_S, self._begin)
        else:
            self._is_busy = False
