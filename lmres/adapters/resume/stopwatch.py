"""A stopwatch for the processor time of one thread."""

from __future__ import annotations

from time import thread_time


class Stopwatch:
    """Runs from its creation. Starting it while it runs, or stopping it while it stands, does nothing."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._since: float | None = thread_time()

    def start(self) -> None:
        if self._since is None:
            self._since = thread_time()

    def stop(self) -> None:
        if self._since is not None:
            self.seconds += thread_time() - self._since
            self._since = None
