"""Choose the one agent that posts a message.

With the store, it is the first agent that writes the message's key. It writes the key again while it tries to post, and
a last time when it is done. If these writes stop too early, that agent has died, and another one takes over. The
agent that has posted a message deletes the keys of all but the newest ``KEPT_KEYS`` messages.

Without the store, it is the first living agent in an order that all agents know.
"""

import contextlib
import hashlib
import json
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from lmres.observer.webhook.messages import Message
from lmres.store.api import MAX_TXN_OPS, Compare, Delete, Get, Put, Range, Store, Txn

STORE_TIMEOUT_MS = 2_000
PROBE_TIMEOUT_S = 1.0
KEPT_KEYS = 2048
"""An agent that joins reports the plans that the store keeps. Their keys must still be there."""
_POSTING = "posting"


@dataclass(slots=True, kw_only=True)
class Claim:
    """One agent's part in one message. ``new``: the store was not asked yet. ``posted``: the others do not know yet."""

    message: Message
    state: Literal["new", "theirs", "mine", "posted", "done"] = "new"
    revision: int = 0
    changed_s: float = 0.0

    def advance(self, store: Store, prefix: str, now_s: float, takeover_timeout_s: float) -> None:
        """Make the next request. ``now_s`` is monotonic. Raises StoreError, and may be called again then."""
        key = prefix + hashlib.sha256(json.dumps(self.message.key).encode()).hexdigest()[:32]
        # Always read first: the last write may have had effect without an answer, and a run's keys go when it ends.
        (entries,) = store.transact(Txn(success=(Get(key=key),)), timeout_ms=STORE_TIMEOUT_MS).reads
        entry = next(iter(entries), None)
        revision = entry.mod_revision if entry is not None else 0

        if self.state == "mine":
            if entry is not None:
                _compare_and_set(store, key, revision, _POSTING)
            return

        if self.state == "posted":
            if entry is not None:
                _compare_and_set(store, key, revision, str(self.message.event["time"]))
            self.state = "done"
            _prune_claims(store, prefix)
            return

        if entry is None or entry.value != _POSTING:
            can_claim = self.state == "new" and (entry is None or self._may_repeat(entry.value))
            if not can_claim:
                self.state = "done"
                return
        elif revision == self.revision:
            can_claim = now_s - self.changed_s >= takeover_timeout_s
        else:
            can_claim = False
            self.revision = revision
            self.changed_s = now_s

        if can_claim and _compare_and_set(store, key, revision, _POSTING):
            self.state = "mine"
        else:
            self.state = "theirs"

    def _may_repeat(self, posted_time: str) -> bool:
        try:
            age_s = float(self.message.event["time"]) - float(posted_time)
        except ValueError:  # not written by an agent of this run
            return True
        return self.message.repeat_after_s is not None and age_s >= self.message.repeat_after_s


def _prune_claims(store: Store, prefix: str) -> None:
    (entries,) = store.transact(Txn(success=(Range(prefix=prefix),)), timeout_ms=STORE_TIMEOUT_MS).reads
    oldest_first = sorted(entries, key=lambda entry: entry.mod_revision)
    expired = oldest_first[:-KEPT_KEYS]
    batch = expired[:MAX_TXN_OPS]
    if batch:
        unchanged = tuple(Compare(key=entry.key, mod_revision=entry.mod_revision) for entry in batch)
        deletions = tuple(Delete(key=entry.key) for entry in batch)
        store.transact(Txn(compares=unchanged, success=deletions), timeout_ms=STORE_TIMEOUT_MS)


def _compare_and_set(store: Store, key: str, revision: int, value: str) -> bool:
    txn = Txn(compares=(Compare(key=key, mod_revision=revision),), success=(Put(key=key, value=value),))
    return store.transact(txn, timeout_ms=STORE_TIMEOUT_MS).succeeded


def is_first_alive(node_id: str, agents: Mapping[str, tuple[str, int]]) -> bool:
    """Return whether no agent before this one accepts a connection. ``agents``: the host and port of each.

    The order is that of the names, backwards, because the first host usually has the store and may be ending with it.
    Those at the distances 1, 2, 4 and so on are tried, and the first of all.
    """
    predecessors = sorted(name for name in agents if name > node_id)
    to_probe = [predecessors[2**power - 1] for power in range(len(predecessors).bit_length())]
    if predecessors and predecessors[-1] not in to_probe:
        to_probe.append(predecessors[-1])

    for name in to_probe:
        with contextlib.suppress(OSError, OverflowError, ValueError):  # the address comes from the store
            socket.create_connection(agents[name], timeout=PROBE_TIMEOUT_S).close()
            return False
    return True
