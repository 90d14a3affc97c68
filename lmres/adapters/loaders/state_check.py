"""Reach the position of an iterable dataset by a way that reproduces its last batches (see ``trail``).

1. The trail is replayed from its earlier state. If the batches match, the iterator is at its position, and it holds any
   pending data again, which the newest state may omit.
2. Otherwise the dataset is reread from the start of the pass, and the same batches are compared.
3. If those differ too, the caller loads the newest state. That is known to skip data only if loading a state changes
   the batches within this process. A mismatch alone may come from random augmentation, or from a changed setting.
"""

import time
from collections.abc import Callable
from enum import Enum, auto

from torch.utils.data.dataloader import _BaseDataLoaderIter as LoaderIterator

from lmres.adapters.capture import rng
from lmres.adapters.loaders.passes import LoaderPosition, begin_trail, get_ledger, get_loader_pass
from lmres.adapters.loaders.trail import STATE_ROOT, Trail, hash_data
from lmres.adapters.loaders.workers import WorkerNote
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.variables.serialization import restore_objects

TESTED_STATES = 8
QUICK_REREAD_S = 10.0
"""A reread of up to this duration is tried even if the state may not be the cause of a mismatch."""
_FAILED = 0
"""Stands for the hash of a batch whose fetch has failed."""


class CheckResult(Enum):
    """The result of a ``StateCheck``. After the first two, the iterator is at its position."""

    REPLAYED = auto()
    REREAD = auto()
    UNKNOWN = auto()
    OTHER_DATA = auto()
    """Both ways give the same batches, but not the recorded ones."""
    LOSES_DATA = auto()


class StateCheck:
    """Compares the batches of one pass with its trail.

    Args:
        iterator: The iterator, which is moved in place.
        position: The captured position, which has a trail.
        move: Restarts the pass at a position, given the saved state or None; see ``LoaderRestorer.move``.
        is_same_program: Whether the source and the settings are unchanged, so that the batches should be too.
    """

    def __init__(
        self,
        iterator: LoaderIterator,
        position: LoaderPosition,
        move: Callable[[LoaderPosition, object], None],
        *,
        is_same_program: bool,
    ) -> None:
        assert position.trail is not None
        self.trail = Trail(*position.trail)
        self._iterator = iterator
        self._position = position
        self._move = move
        self._is_same_program = is_same_program
        loader_pass = get_loader_pass(iterator)
        assert loader_pass is not None
        self._loader = loader_pass.loader()

    def run(self) -> CheckResult:
        """Move the iterator and compare its batches. This changes the global RNG states."""
        trail = self.trail
        count = len(trail.hashes)
        try:
            self._go_to(trail)
        except ValueError:  # the earlier state has an object that cannot be restored
            return CheckResult.UNKNOWN
        start_s = time.monotonic()
        replayed = self._fetch(count)
        if replayed == trail.hashes:
            return CheckResult.REPLAYED
        reread_s = (time.monotonic() - start_s) * self._position.delivered / count

        later_starts = self._replay_again(replayed)
        if later_starts is None:
            return CheckResult.UNKNOWN
        loses_data = any(self._differs_after(start, replayed) for start in later_starts)
        # The loop cannot influence the batches of workers, except through shared values.
        is_isolated = self._loader.num_workers and self._is_same_program and get_ledger(self._iterator) is None
        may_lose_data = _FAILED not in replayed and (is_isolated or reread_s <= QUICK_REREAD_S)
        if trail.start and (loses_data or may_lose_data):
            self._reread_to(trail.start)
            reread = self._fetch(count)
            if reread == trail.hashes:
                return CheckResult.REREAD
            if is_isolated and reread == replayed:
                return CheckResult.OTHER_DATA
        return CheckResult.LOSES_DATA if loses_data else CheckResult.UNKNOWN

    def _replay_again(self, replayed: list[int]) -> list[Trail] | None:
        """Return the states after the first batches of the trail, or None if the replay gives other batches now."""
        self._go_to(self.trail)
        starts = []
        hashes = []
        for _ in replayed[:TESTED_STATES]:
            hashes += self._fetch(1)
            starts.append(begin_trail(self._iterator))
        hashes += self._fetch(len(replayed) - len(hashes))
        if hashes != replayed:
            return None
        return [] if _FAILED in replayed else list(filter(None, starts))

    def _differs_after(self, start: Trail, replayed: list[int]) -> bool:
        """Return whether loading a state that was saved during the replay changes the batches after it."""
        expected = replayed[start.start - self.trail.start :]
        self._go_to(start)
        return self._fetch(len(expected)) != expected

    def _go_to(self, trail: Trail) -> None:
        if not trail.start:
            self._reread_to(0)
            return
        roots = {"dataset": self._loader.dataset}
        if trail.dataset:
            restore_objects(trail.dataset, roots)
        state = restore_objects(trail.state, roots)[STATE_ROOT]
        self._move(self._position._replace(delivered=trail.start, notes=trail.notes), state)
        if trail.rng:
            rng.set_rng(rng.unpack(trail.rng))

    def _reread_to(self, delivered: int) -> None:
        initial_notes = {worker: note for worker, note in self._position.notes.items() if not WorkerNote(*note).count}
        self._move(self._position._replace(delivered=delivered, notes=initial_notes), None)

    def _fetch(self, count: int) -> list[int]:
        """Fetch batches and return their hashes. After an error, nothing more is fetched."""
        hashes = []
        try:
            for _ in range(count):
                hashes.append(hash_data(next(self._iterator)))
        except Exception as error:  # a mismatch; the error reaches the program if it recurs at the restored position
            reraise_if_from_signal(error)
        return hashes + [_FAILED] * (count - len(hashes))
