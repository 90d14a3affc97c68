"""The threads that work beside the training, and the one lock of all that they share with it."""

from __future__ import annotations

import threading
from collections.abc import Callable

from lmres.system.time_limit import TimeLimit


class ReplicaThreads:
    """The threads of one process that work beside the training.

    Attributes:
        changed: Guards what they share with the training, and is notified of each change.
        leaving: Once it is set, no thread starts.
    """

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.leaving = threading.Event()
        self._started: list[threading.Thread] = []

    def start(self, work: Callable[[], None], name: str) -> None:
        """Run ``work`` in a thread that ends before this process does."""
        with self.changed:
            if not self.leaving.is_set():
                thread = threading.Thread(target=work, name=name, daemon=True)
                thread.start()
                self._started = [*(each for each in self._started if each.is_alive()), thread]

    def leave(self) -> list[threading.Thread]:
        """Start no more threads. Return those that may still run."""
        with self.changed:
            self.leaving.set()
            return self._started

    def join(self, limit: TimeLimit) -> None:
        """Wait until all threads have ended, or the limit is over."""
        for thread in self._started:
            while thread.is_alive() and not limit.is_over():
                thread.join(limit.next_turn_s())
