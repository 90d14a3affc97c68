"""A stand-in for an iterator that counts what the program takes from it. Walks and writes see through it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lmres.adapters.interpose import training_thread

UNKNOWN_START = -1
"""The value of ``CountedSource.since`` if the count does not give the source's position."""


class CountedSource:
    """Stands for an iterator, or for the ``get`` of a queue. ``on_end``: called when the program has dropped it."""

    __slots__ = (
        "__weakref__",
        "at_forward",
        "feeds",
        "first_batch",
        "first_sketch",
        "on_end",
        "since",
        "source",
        "taken",
    )

    def __init__(self, source: Any, since: int, on_end: Callable[[int], None]) -> None:
        self.source = source
        self.on_end = on_end
        self.since = since
        """The completed steps when the count began, at a forward, or ``UNKNOWN_START``."""
        self.taken = 0
        self.at_forward = 0
        self.first_batch = 0
        self.first_sketch = 0
        """Identifies the first batch up to rounding errors, if it has floats on a GPU."""
        self.feeds: list[CountedSource] = []
        """The counted iterators from which this one may take its items directly, past their stand-ins."""

    def __iter__(self) -> CountedSource:
        return self

    def __next__(self) -> object:
        counts = [feed.taken for feed in self.feeds]
        item = next(self.source)
        bypassed = [feed for feed, count in zip(self.feeds, counts, strict=True) if feed.taken == count]
        return self._count(item, bypassed)

    def __call__(self, *args: object, **kwargs: object) -> object:
        item = type(self.source).get(self.source, *args, **kwargs)
        return self._count(item, self.feeds)

    def put_in_queue(self, *args: object, **kwargs: object) -> object:
        """Stand for the ``put`` of a queue. Items that the training thread sends to itself are not input data."""
        if training_thread.is_current():
            self.taken -= 1
        return type(self.source).put(self.source, *args, **kwargs)

    def send(self, value: object) -> object:
        if value is not None:  # to read it again would need these values
            self.since = UNKNOWN_START
        return self._count(self.source.send(value), self.feeds)

    def _count(self, item: object, feeds: list[CountedSource]) -> object:
        if training_thread.is_current():
            self.taken += 1
            for feed in feeds:
                feed.taken += 1
        return item

    def __getattr__(self, name: str) -> object:
        return getattr(self.source, name)

    def __repr__(self) -> str:
        return repr(self.source)

    def __del__(self) -> None:
        self.on_end(self.since)


def unwrap_proxy(value: Any) -> Any:
    """Return the object for which this one stands."""
    return value.source if type(value) is CountedSource else value
