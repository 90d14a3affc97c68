"""A stand-in for an iterator that counts what the program takes from it. Walks and writes see through it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

_MAIN = threading.get_ident()


class Counted:
    """Stands for an iterator, or for the ``get`` of a queue. ``on_end``: called when the program has dropped it."""

    __slots__ = ("__weakref__", "at_forward", "feeds", "first_batch", "on_end", "since", "source", "taken")

    def __init__(self, source: Any, since: int, on_end: Callable[[int], None]) -> None:
        self.source, self.on_end = source, on_end
        self.since = since
        """The completed steps when the count began, at a forward. -1: the count says nothing about its place."""
        self.taken = self.at_forward = self.first_batch = 0
        self.feeds: list[Counted] = []
        """The counted iterators from which this one takes its items directly."""

    def __iter__(self) -> Counted:
        return self

    def __next__(self) -> Any:
        return self._count(next(self.source))

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._count(type(self.source).get(self.source, *args, **kwargs))

    def send(self, value: Any) -> Any:
        if value is not None:  # to read it again would need these values
            self.since = -1
        return self._count(self.source.send(value))

    def _count(self, item: Any) -> Any:
        for each in (self, *self.feeds) if threading.get_ident() == _MAIN else ():
            each.taken += 1
        return item

    def __getattr__(self, name: str) -> Any:
        return getattr(self.source, name)

    def __repr__(self) -> str:
        return repr(self.source)

    def __del__(self) -> None:
        self.on_end(self.since)


def bare(value: Any) -> Any:
    """Return the object for which this one stands."""
    return value.source if type(value) is Counted else value
