"""Write the run's ``QuorumHistory``, from which the status and the run's result count the untrained batches."""

import functools
import logging
import threading

from lmres.errors import RecordError
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.torch_store import RunStore
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.quorum_history import with_change
from lmres.rendezvous.protocol.records import QuorumHistory, RunKeys
from lmres.store.api import Store

log = logging.getLogger("lmres")


class HistoryWriter:
    """Adds each reconciliation to the history, if this process is the first rank of the first participant.

    One writer is enough. If it dies before the write, the other replicas reconcile again within their next step.

    Args:
        replicas: This process's quorum session.
        store: The run's store.
        keys: The layout of the run's keys.
    """

    def __init__(self, replicas: QuorumSession, store: Store, keys: RunKeys) -> None:
        self._replicas = replicas
        self._store = RunStore(store.clone(), "")
        self._key = keys.key(QuorumHistory)
        self._lock = threading.Lock()

    def on_reconciled(self, epoch: int, step: int, slots: tuple[int, ...]) -> None:
        """Record in the background that the replicas in ``slots`` train the steps after ``step``."""
        if self._replicas.rank == 0 and self._replicas.slot == slots[0]:
            self._replicas.threads.start(functools.partial(self._write, epoch, step, len(slots)), "lmres-history")

    def _write(self, epoch: int, step: int, live: int) -> None:
        try:
            with self._lock:
                stored = self._store.find(self._key) or b""
                while True:  # a write fails only if the writer of another epoch has succeeded
                    history = QuorumHistory(epoch=0, replicas=self._replicas.config.num_slots)
                    if stored:
                        history = decode(QuorumHistory, stored.decode())
                    desired = encode(with_change(history, epoch=epoch, step=step, live=live)).encode()
                    expected = stored
                    stored = self._store.compare_set(self._key, expected, desired)
                    if stored in (desired, expected):  # ``expected`` means that the run's records were deleted
                        return
        except (RuntimeError, RecordError) as error:
            log.warning(
                "failed to record that %d replicas train after step %d, so the count of untrained batches may be"
                " wrong: %s",
                live,
                step,
                error,
            )
