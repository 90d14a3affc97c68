"""Tells whether the program is inside a call that may need the other replicas. Several of its threads may be."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class Presence:
    """Entered by the program with ``with``. It waits while another thread stands in for it."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._inside = 0
        self._is_replaced = False

    def __enter__(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._is_replaced)
            self._inside += 1

    def __exit__(self, *error: object) -> None:
        with self._changed:
            self._inside -= 1

    @contextmanager
    def replaced(self) -> Iterator[bool]:
        """Keep the program outside. Gives False if that is not possible now."""
        with self._changed:
            is_possible = not self._inside and not self._is_replaced
            self._is_replaced = self._is_replaced or is_possible
        try:
            yield is_possible
        finally:
            if is_possible:
                with self._changed:
                    self._is_replaced = False
                    self._changed.notify_all()
