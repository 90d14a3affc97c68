"""A proxy that counts the items that the program takes from an iterator or a queue.

Capture and restore both unwrap the proxy, so it never appears in an object graph.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lmres.adapters.capture import rng
from lmres.adapters.interpose import training_thread

UNKNOWN_START = -1
"""The value of ``CountedSource.since`` if the count does not give the source's position."""


class RngUse:
    """Finds out whether fetching an item draws from the global random generators. Only the first fetches are tested."""

    __slots__ = ("is_found", "tests_left")

    def __init__(self) -> None:
        self.is_found = False
        self.tests_left = 2

    def fetch(self, next_item: Callable[[Any], object], source: object) -> object:
        if not self.tests_left:
            return next_item(source)
        self.tests_left -= 1
        before = rng.pack(rng.get_rng())
        item = next_item(source)
        self.is_found |= before != rng.pack(rng.get_rng())
        return item


class EvaluationUse:
    """Finds out whether only evaluations read a source.

    That is so if a model was called without training after the items were taken, in each step that took any, and if
    some step took none. The second condition excludes the batches that a teacher model sees before its student.
    """

    __slots__ = ("feeds_training", "has_idle_step", "is_evaluated")

    def __init__(self, *, is_known: bool = False) -> None:
        self.feeds_training = False
        self.has_idle_step = is_known
        self.is_evaluated = is_known
        """Whether an evaluation has followed the items that were taken since the last training forward."""

    def end_step(self, *, has_taken: bool) -> None:
        if not has_taken:
            self.has_idle_step = True
        elif not self.is_evaluated:
            self.feeds_training = True
        self.is_evaluated = False


class CountedSource:
    """Wraps an iterator or a queue's ``get`` method, and counts the items that the training thread takes.

    Args:
        source: The iterator or queue.
        since: The number of steps completed so far, or ``UNKNOWN_START``.
        on_end: Called with ``since`` when the proxy is garbage collected.
        hash_item: Computes ``last_item``.

    Attributes:
        taken: The number of items taken so far.
        at_forward: The value of ``taken`` that was last recorded at a forward pass.
        first_batch: The hash of the batch at which counting started, or 0 if unknown.
    """

    __slots__ = (
        "__weakref__",
        "at_forward",
        "evaluation_use",
        "feeds",
        "first_batch",
        "first_sketch",
        "has_puts",
        "hash_item",
        "is_hashed",
        "last_item",
        "last_value",
        "on_end",
        "repeats",
        "rng_use",
        "runs_ahead",
        "since",
        "source",
        "taken",
    )

    def __init__(
        self, source: Any, since: int, on_end: Callable[[int], None], hash_item: Callable[[object], int]
    ) -> None:
        self.source = source
        self.on_end = on_end
        self.since = since
        """The number of completed steps at the forward pass where counting started, or ``UNKNOWN_START``."""
        self.rng_use = RngUse()
        self.evaluation_use = EvaluationUse()
        self.hash_item = hash_item
        self.last_item = 0
        """The hash of the last item, if only evaluations read the source or ``is_hashed`` was set. Otherwise 0."""
        self.is_hashed = False
        self.last_value: object = None
        """The last item, if ``is_hashed`` was set."""
        self.repeats = 0
        """How often the iterator still returns that item again, without counting it."""
        self.has_puts = False
        """Whether the training thread has put an item into this queue."""
        self.runs_ahead = False
        """Whether this queue was seen full, or with items before any step, so that it is filled without requests."""
        self.taken = 0
        self.at_forward = 0
        self.first_batch = 0
        self.first_sketch = 0
        """Identifies the first batch up to rounding errors, if the batch has floating-point values on a GPU."""
        self.feeds: list[CountedSource] = []
        """Counted upstream sources that this source may read directly, bypassing their proxies."""

    @property
    def is_for_evaluation(self) -> bool:
        """Whether no training step has used an item since counting started."""
        use = self.evaluation_use
        if use.feeds_training or self.has_puts:
            return False
        return not self.taken or (use.has_idle_step and (use.is_evaluated or self.taken == self.at_forward))

    def __iter__(self) -> CountedSource:
        return self

    def __next__(self) -> object:
        if self.repeats:
            self.repeats -= 1
            return self.last_value
        counts = [feed.taken for feed in self.feeds]
        item = self.rng_use.fetch(next, self.source)
        bypassed = [feed for feed, count in zip(self.feeds, counts, strict=True) if feed.taken == count]
        return self._count(item, bypassed)

    def __call__(self, *args: object, **kwargs: object) -> object:
        item = type(self.source).get(self.source, *args, **kwargs)
        return self._count(item, self.feeds)

    def put_in_queue(self, *args: object, **kwargs: object) -> object:
        """Replace a queue's ``put`` method, to avoid counting items that the training thread sends to itself."""
        if training_thread.is_current():
            self.taken -= 1
            self.has_puts = True
        return type(self.source).put(self.source, *args, **kwargs)

    def send(self, value: object) -> object:
        if value is not None:  # reading the source again would require the values that were sent
            self.since = UNKNOWN_START
        return self._count(self.source.send(value), self.feeds)

    def _count(self, item: object, feeds: list[CountedSource]) -> object:
        if training_thread.is_current():
            self.taken += 1
            use = self.evaluation_use
            is_hashed = self.is_hashed or (use.has_idle_step and not use.feeds_training)
            self.last_item = self.hash_item(item) if is_hashed else 0
            self.last_value = item if self.is_hashed else None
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
    """Return the source of a ``CountedSource``, or any other value unchanged."""
    return value.source if type(value) is CountedSource else value
