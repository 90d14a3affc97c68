"""Capture a ``multiprocessing.Value`` that loader workers change, as of the states that the workers have saved.

Workers fetch ahead of the training, and after a resume they fetch those batches again. Each worker therefore adds up
its own changes in a ledger in shared memory, and sends the totals with each saved state. A snapshot stores the value
without the changes that came after these states.
"""

import contextlib
import mmap
import os
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from lmres.system.linux import memfd_create

MAX_VALUES = 32
"""The number of shared values that one worker's ledger can hold."""
LOCK_TIMEOUT_S = 0.1
_ENTRY_BYTES = 16
Totals = Mapping[float, float]
"""The sum of a worker's changes, by the key of each value."""


class Ledger:
    """The changes that the workers of one loader iterator have made to shared values.

    Attributes:
        path: The path under which a worker opens the ledger.
        settled: Returns a worker's totals at the state from which it would resume, or None if it would fetch nothing.
    """

    def __init__(self, num_workers: int, settled: Callable[[int], Totals | None]) -> None:
        fd = memfd_create("lmres-shared-values")
        weakref.finalize(self, os.close, fd)
        os.ftruncate(fd, num_workers * MAX_VALUES * _ENTRY_BYTES)
        self.path = f"/proc/{os.getpid()}/fd/{fd}"
        self.settled = settled
        self._rows = [WorkerLedger(self.path, worker) for worker in range(num_workers)]
        self._marks: list[tuple[Any, float]] = []
        _ledgers.add(self)

    def unsettled(self, value: Any) -> float:
        """Return the sum of the changes that the workers would make again after a resume."""
        key = _key_of(value)
        return sum(
            row.totals().get(key, 0) - settled.get(key, 0)
            for worker, row in enumerate(self._rows)
            if (settled := self.settled(worker)) is not None
        )

    def mark(self, value: Any) -> None:
        """Remember the changes so far, for ``undo_since_mark``."""
        self._marks.append((value, self._total(value)))

    def undo_since_mark(self) -> None:
        """Take back what the workers have changed since the values were restored. They must have exited."""
        for value, total in self._marks:
            if change := self._total(value) - total:
                with _locked(value):
                    value.get_obj().value = _minus(value.get_obj().value, change)
        self._marks = []

    def _total(self, value: Any) -> float:
        return sum(row.totals().get(_key_of(value), 0) for row in self._rows)


class WorkerLedger:
    """One worker's row in a ledger: pairs of a key and a total, up to the first key that is 0."""

    def __init__(self, path: str, worker: int) -> None:
        fd = os.open(path, os.O_RDWR)
        try:
            cells = memoryview(mmap.mmap(fd, 0)).cast("d")
        finally:
            os.close(fd)
        self._cells = cells[2 * MAX_VALUES * worker : 2 * MAX_VALUES * (worker + 1)]

    def totals(self) -> dict[float, float]:
        return {key: total for key, total in zip(self._cells[::2], self._cells[1::2], strict=True) if key}

    def counting_property(self, original: property) -> property:
        """Return a replacement for ``Synchronized.value`` that adds each change to this row."""

        def assign(value: Any, new: Any) -> None:
            with value.get_lock():
                old = value.get_obj().value
                if type(old) in (int, float) and type(new) in (int, float):
                    self._add(_key_of(value), new - old)
                value.get_obj().value = new

        return property(original.fget, assign)

    def _add(self, key: float, change: float) -> None:
        for index in range(0, len(self._cells), 2):
            if self._cells[index] in (0, key):
                self._cells[index + 1] += change
                self._cells[index] = key
                return


_ledgers: weakref.WeakSet[Ledger] = weakref.WeakSet()


def settled_value(value: Any) -> object:
    """Return the value to capture."""
    if not _ledgers:
        return value.get_obj().value
    with _locked(value):
        return _minus(value.get_obj().value, sum(ledger.unsettled(value) for ledger in list(_ledgers)))


def restore(value: Any, captured: object) -> None:
    """Set a value, before the loaders are restored. Their present workers may still change it until then."""
    with _locked(value):
        value.get_obj().value = captured
        for ledger in list(_ledgers):
            ledger.mark(value)


def _minus(number: Any, change: float) -> Any:
    return type(number)(number - change) if change else number


def _key_of(value: Any) -> float:
    """Return a number that identifies a shared value in every process: its place in the shared heap."""
    wrapper = getattr(value.get_obj(), "_wrapper", None)
    if wrapper is None:  # the program has allocated the memory itself
        return -1.0
    (arena, start, _), _ = wrapper._state
    return float((arena.size << 20) + start)


@contextlib.contextmanager
def _locked(value: Any) -> Iterator[None]:
    """Hold a value's lock if it can be had soon. A worker may have died with it."""
    lock = value.get_lock()
    is_held = lock.acquire(True, LOCK_TIMEOUT_S)
    try:
        yield
    finally:
        if is_held:
            lock.release()
