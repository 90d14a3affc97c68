"""Exchange digests of the variables with the next replica, and keep this rank's own values, through the run's store."""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple, Protocol, TypeVar

import msgspec

from lmres.autoresume.replica.variable_records import CounterRecord, DigestTable, RankRecord

log = logging.getLogger("lmres")

WRITE_WAIT_S = 1.0
"""How long training waits for a record that must not be lost."""
MAX_RECORD_BYTES = 512 << 10
MIN_RECORD_BYTES = 4 << 10
MAX_TOTAL_BYTES = 32 << 20
"""The space for the values of all ranks. It decides the limit of one record, between the two bounds above."""
_POLL_DELAYS_S = (0.01, 0.04, 0.2, 0.75, 2.0)
"""The pauses before each attempt to read the peer's table."""
_TABLE_KEYS = 5
"""A rank's tables take turns in this many keys, because the peer may read one a few steps later."""
_Record = TypeVar("_Record", CounterRecord, DigestTable, RankRecord)


class KeyValueStore(Protocol):
    """The operations on the run's store that this module needs. They raise RuntimeError on failure."""

    def find(self, key: str) -> bytes | None: ...
    def set(self, key: str, value: bytes) -> None: ...


class Comparison(NamedTuple):
    """The result of an exchange: the variables that differ between ranks, and those that awaited a comparison."""

    differing: set[int]
    variables: Collection[int]


class VariableStore:
    """One rank's keys in the store. Only the reads block; the other requests run in background threads.

    Args:
        store: The run's store.
        run_in_thread: Runs a function in a background thread with the given name.
        rank: The worker's global rank, as the program sees it.
        world_size: The number of ranks in all replicas.

    Attributes:
        comparisons: The results of finished exchanges, which the caller consumes.
        max_bytes: The space for the values in this rank's record.
    """

    def __init__(
        self, store: KeyValueStore, run_in_thread: Callable[[Callable[[], None], str], None], rank: int, world_size: int
    ) -> None:
        self.rank = rank
        self.world_size = world_size
        self.comparisons: deque[Comparison] = deque()
        self.max_bytes = min(MAX_RECORD_BYTES, max(MIN_RECORD_BYTES, MAX_TOTAL_BYTES // world_size))
        self._store = store
        self._run_in_thread = run_in_thread
        self._lock = threading.Lock()
        self._queue_lock = threading.Lock()
        self._unwritten: dict[str, bytes] = {}

    def read_record(self) -> RankRecord:
        """Return the record of this rank's previous process. Raises RuntimeError if the store fails."""
        return self._read(f"variables/{self.rank}", RankRecord)

    def read_counters(self) -> CounterRecord:
        """Return the last counters of this rank's previous process. Raises RuntimeError if the store fails."""
        return self._read(f"counters/{self.rank}", CounterRecord)

    def write_record(self, record: RankRecord | CounterRecord, *, must_wait: bool) -> None:
        """Replace this rank's record. If ``must_wait`` is true, wait up to ``WRITE_WAIT_S`` for the store."""
        key = f"{'variables' if isinstance(record, RankRecord) else 'counters'}/{self.rank}"
        is_done = threading.Event()

        def write() -> None:
            try:
                with self._lock:
                    with self._queue_lock:
                        newest = self._unwritten.pop(key, None)
                    if newest is not None:  # another thread may have written this record, or a newer one
                        self._store.set(key, newest)
            except RuntimeError as error:  # a newer record follows
                log.debug("failed to write this rank's variables to the store: %s; retrying later", error)
            finally:
                is_done.set()

        data = msgspec.msgpack.encode(record)
        with self._queue_lock:
            is_queued = key in self._unwritten  # while the store is slow, each step would add a thread
            self._unwritten[key] = data
        if must_wait or not is_queued:
            self._run_in_thread(write, "lmres-variables")
        if must_wait:
            is_done.wait(WRITE_WAIT_S)

    def exchange(self, table: DigestTable, digests: Mapping[int, int], awaited: Collection[int], peer: int) -> None:
        """Offer a table, and compare the peer's table of the same step, if it has one.

        Args:
            table: The digests to offer.
            digests: The digests of all variables at that step.
            awaited: The variables that the result names as compared.
            peer: The global rank whose table is read.
        """
        data = msgspec.msgpack.encode(table)
        suffix = table.step % _TABLE_KEYS

        def run() -> None:
            try:
                with self._lock:
                    self._store.set(f"digests/{self.rank}/{suffix}", data)
                for delay_s in _POLL_DELAYS_S:
                    time.sleep(delay_s)
                    other = self._read(f"digests/{peer}/{suffix}", DigestTable)
                    if other.step == table.step:
                        differing = {key for key, digest in other.digests.items() if digests.get(key, digest) != digest}
                        self.comparisons.append(Comparison(differing | other.differing, awaited))
                        return
            except RuntimeError as error:  # the next exchange compares the variables
                log.debug("failed to compare the variables after step %d: %s", table.step, error)

        self._run_in_thread(run, "lmres-digests")

    def _read(self, key: str, kind: type[_Record]) -> _Record:
        with self._lock:
            data = self._store.find(key)
        try:
            return kind() if data is None else msgspec.msgpack.decode(data, type=kind)
        except msgspec.DecodeError as error:
            raise RuntimeError(f"the store key {key} has invalid data: {error}") from error
