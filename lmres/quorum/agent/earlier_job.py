"""Deal with the records that an agent finds under its run id, if it or their job has ``mode: quorum``.

- A job holds the id with one key: the list of its agents in mode quorum, else its ``RunConfig``. Each is created only
  while the other is missing. So two modes never share an id, even if their agents start together.
- A job lives while it sends heartbeats, or one of its listed agents answers. It refuses agents of the other mode.
- A job that is silent for its heartbeat timeout is dead, and its records are deleted. The new job would take them for
  its own: lost nodes, a training that has begun, or one that is complete.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from lmres.errors import ConfigError, RecordError, StoreLost, StoreUnavailable
from lmres.quorum.agent.agents import has_leaver, read_run
from lmres.quorum.epoch import Epoch
from lmres.quorum.membership.heartbeat import is_alive
from lmres.rendezvous.options import encode_run_id
from lmres.rendezvous.protocol.admission import config_difference
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import Keys, RegistrationFence, RunConfig
from lmres.store.api import MAX_TXN_OPS, Compare, DeletePrefix, Get, Op, Put, Store, Txn

log = logging.getLogger("lmres")

_REQUEST_MS = 5_000
_LOOK_S = 0.2
_PROBES = 64


class EarlierJob:
    """``config``: this agent's settings. ``replicas``: how many its job has, 0 in mode restart."""

    def __init__(self, store: Store, run_id: str, config: RunConfig, replicas: int = 0) -> None:
        self._store, self._run_id, self._config, self._replicas = store, run_id, config, replicas
        self._keys = Keys(run=encode_run_id(run_id))
        self._revision: int | None = None
        """That of the job's newest heartbeat or registration. None: the next look begins to watch."""
        self._heard_s = self._stays_since_s = 0.0

    def wait(self, lost_after_s: float) -> None:
        """Wait until this agent may join. Raises ConfigError if it is refused, and StoreLost."""
        answered_s = time.monotonic()
        while True:
            try:
                if self.look():
                    return
                answered_s = time.monotonic()
            except StoreUnavailable as error:
                if time.monotonic() - answered_s >= lost_after_s:
                    raise StoreLost(f"the store has not answered for {lost_after_s:g} s: {error}") from error
            time.sleep(_LOOK_S)

    def look(self) -> bool:
        """Return whether this agent may join now. Raises ConfigError if it is refused, and StoreError."""
        before, self._revision = self._revision, None  # while the store fails, no job can send heartbeats
        names = self._keys.quorum_agents, self._keys.of(RunConfig), self._keys.of(RegistrationFence)
        found = self._store.transact(Txn(success=tuple(Get(key=key) for key in names)), timeout_ms=_REQUEST_MS).reads
        unchanged = tuple(
            Compare(key=key, mod_revision=entries[0].mod_revision if entries else 0)
            for key, entries in zip(names, found, strict=True)
        )
        listed, registered, _ = found
        if not listed and not self._replicas:
            return True
        if not listed and not registered:
            return self._begin(unchanged)
        epoch = theirs = None
        with contextlib.suppress(RecordError):
            epoch = decode(Epoch, listed[0].value) if listed else None
            theirs = epoch.config if epoch else decode(RunConfig, registered[0].value)
        is_same_mode, answers = bool(listed and self._replicas), epoch is not None and _any_answers(epoch)
        if is_same_mode and (answers or epoch is None or epoch.number == 0):
            return True  # the rules of the list apply

        now_s, config = time.monotonic(), theirs or self._config
        timeout_s = config.heartbeat_timeout_ms / 1000
        runs = self._runs(config.max_nodes) if listed else [self._keys]
        views, leases = zip(*(read_run(self._store, keys) for keys in runs), strict=True)
        self._revision = max(entry.mod_revision for entries in (*found, *leases) for entry in entries)
        if before is None or any(map(has_leaver, views)):  # a job that is ending refuses no agent
            self._stays_since_s = now_s
        if answers or self._revision != before:
            self._heard_s = now_s
            if now_s - self._stays_since_s < timeout_s:
                return False
            if is_same_mode:
                return True
            raise ConfigError(config_difference(self._config, theirs) or "a run with another mode has this --rdzv-id")
        folders = dict.fromkeys(keys.base for keys in (*runs, self._keys))
        if now_s - self._heard_s < timeout_s or not self._write(unchanged, [DeletePrefix(prefix=f) for f in folders]):
            return False
        log.info("cleared the records of an earlier run with this id")
        self._revision = None
        return self.look()

    def _begin(self, unchanged: tuple[Compare, ...]) -> bool:
        """Create the list of the agents. Even a job that has ended well leaves the records of its lost replicas."""
        first = Put(key=self._keys.quorum_agents, value=encode(Epoch(number=0, members=(), config=self._config)))
        return self._write(unchanged, [*(DeletePrefix(prefix=keys.base) for keys in self._runs(self._replicas)), first])

    def _runs(self, replicas: int) -> list[Keys]:
        return [Keys(run=encode_run_id(replica_run_id(self._run_id, slot))) for slot in range(replicas)]

    def _write(self, unchanged: tuple[Compare, ...], ops: Sequence[Op]) -> bool:
        """Write in this order. Return False if another agent was faster."""
        parts = (tuple(ops[at : at + MAX_TXN_OPS]) for at in range(0, len(ops), MAX_TXN_OPS))
        txns = (Txn(compares=unchanged, success=part) for part in parts)
        return all(self._store.transact(txn, timeout_ms=_REQUEST_MS).succeeded for txn in txns)


def replica_run_id(run_id: str, slot: int) -> str:
    """Return the id of the run of one replica."""
    return f"{run_id}.{slot}"


def _any_answers(epoch: Epoch) -> bool:
    pulses = [member.heartbeat(0) for member in epoch.members]
    with ThreadPoolExecutor(_PROBES) as pool:  # the first one usually answers, but each lost host takes a second
        return any(map(is_alive, pulses[:1])) or any(pool.map(is_alive, pulses[1:]))
