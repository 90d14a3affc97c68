"""The processes that have had the training state, so that a replica without it knows for which ones it must wait.

One key for each lane has the heartbeat of each such process, and a step that it has reached. An entry stays while that
process exists, also after the others have gone on without it.
"""

from __future__ import annotations

import logging
from collections.abc import Collection

import msgspec

from lmres.errors import StoreError
from lmres.quorum.membership.heartbeat import exists
from lmres.store.api import Get, Put, Store, Txn

log = logging.getLogger("lmres")

_REQUEST_MS = 5_000


class StateHolders:
    """Reads and writes the key of one lane."""

    def __init__(self, store: Store, key: str) -> None:
        self._store, self._key = store, key

    def read(self) -> dict[str, int]:
        """Return the steps by heartbeat. Raises StoreError."""
        (found,) = self._store.transact(Txn(success=(Get(key=self._key),)), timeout_ms=_REQUEST_MS).reads
        try:
            return msgspec.json.decode(found[0].value, type=dict[str, int]) if found else {}
        except msgspec.DecodeError as error:
            log.warning("others have written where the replicas with a state are noted: %s", error)
            return {}

    def note(self, heartbeats: Collection[str], step: int) -> None:
        """Note that these processes train on from this step, and all others are behind. It takes a second for each
        host that has vanished."""
        try:
            gone = {each for each in self.read() if each not in heartbeats and not exists(each)}
            behind = {each: min(at, step - 1) for each, at in self.read().items() if each not in gone}
            put = Put(key=self._key, value=msgspec.json.encode(behind | dict.fromkeys(heartbeats, step)).decode())
            self._store.transact(Txn(success=(put,)), timeout_ms=_REQUEST_MS)
        except StoreError as error:  # the next epoch writes them again
            log.debug("the replicas with a state can not be noted: %s", error)
