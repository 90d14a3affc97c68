"""Read the directory for files without ever waiting for it.

1. One thread reads at a time. It may take any time, or never return.
2. Whoever asks gets an answer within ``PROMPT_S``. If the directory is not read by then, the answer says so.
3. After an error the directory is read again, until it works. Each later result that differs is announced.
4. In a large run a vault looks only at the files of its own ranks, unless it is the one that is asked for all.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial

from lmres.gemini.files import layout
from lmres.gemini.vault.services import Services

PROMPT_S = 2.0
_FAILING_S = 0.2
_AGAIN_S = 1.0


class Listing:
    """``found``: the newest result. ``on_begin`` is called before each reading, ``on_found`` after it.

    ``ranks``: those whose files are read, None for all.
    """

    def __init__(
        self, services: Services, *, on_begin: Callable[[], None], on_found: Callable[[layout.Scanned], None]
    ) -> None:
        self._services = services
        self._on_begin = on_begin
        self._on_found = on_found
        self.found = layout.Scanned()
        self.ranks: frozenset[int] | None = None
        self._waiting: list[Callable[[], None]] = []
        self._is_reading = False
        self._is_outdated = False

    def refresh(self, answer: Callable[[], None] = lambda: None, *, is_failing: bool = False) -> None:
        """Read the directory. Call ``answer`` when that is done or takes too long; the event ``listed`` follows.

        ``is_failing``: the directory is known to fail, so it gets less time.
        """
        directory = self._services.options.durable_directory
        if directory is None:
            answer()
            return
        self.found = replace(self.found, unlisted=f"{directory} has not answered yet")
        self._waiting.append(answer)
        self._services.loop.after(_FAILING_S if is_failing else PROMPT_S, partial(self._answer, answer))
        self._read(directory)

    def restrict(self, ranks: frozenset[int] | None) -> None:
        """Read the files of these ranks from now on."""
        if ranks != self.ranks:
            self.ranks = ranks
            self.outdate()

    def outdate(self) -> None:
        """Note that files may be written from now on, which a reading that has begun would miss."""
        self._is_outdated = True

    def _answer(self, answer: Callable[[], None]) -> None:
        if answer in self._waiting:
            self._waiting.remove(answer)
            answer()

    def _read(self, directory: str) -> None:
        if not self._is_reading:
            self._is_reading, self._is_outdated = True, False
            self._on_begin()
            scan = partial(layout.scan, directory, self._services.options.run_id, self.ranks)
            self._services.scanning.run(scan, partial(self._done, directory))

    def _done(self, directory: str, found: layout.Scanned | None, error: Exception | None) -> None:
        self._is_reading = False
        if self._is_outdated:
            self._read(directory)
            return
        found = found or layout.Scanned(unlisted=f"{directory} cannot be read: {error!r}")
        before, self.found = self.found, found
        self._on_found(found)
        if found != before:
            self._services.emit("listed", {"damage": list(map(asdict, found.damage))})
        for answer in list(self._waiting):
            self._answer(answer)
        if found.unlisted:
            self._services.loop.after(_AGAIN_S, lambda: self._read(directory) if self.found is found else None)
