"""The in-memory key-value map behind the TCP store. It implements the transactions of ``lmres.store.api``.

Rules:

1. All limits are checked before a transaction's first write, so a transaction is applied completely or not at all.
   Only the size of the reply is unknown until afterwards. The server calls ``roll_back`` if the reply is too large.
2. All writes in a transaction get the same revision, one higher than the previous one. A transaction without writes
   does not increment the revision. A ``Put`` always counts as a write, even if the value is unchanged. A deletion
   counts only if it matches a key.
3. Entries are kept in modification order. Most reads request only the changes since a revision, and scan backward from
   the newest entry in their area. Their cost is therefore independent of the size of the store and of other agents'
   heartbeats.
4. The last 1024 deletions are retained, only to serve waits. A wait from an older revision reports a change, because a
   spurious wake-up costs one read, whereas a missed wake-up costs a timeout.

Source of the semantics: etcd v3 API, KV.Txn and RangeRequest.min_mod_revision.
"""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator

from lmres.store.api import (
    MAX_STORE_BYTES,
    Delete,
    DeletePrefix,
    Get,
    Op,
    Put,
    Range,
    StoreEntry,
    Txn,
    TxnRejected,
    TxnResult,
    area_of,
    check_txn,
    entry_bytes,
)

MAX_DELETION_HISTORY = 1024


class StoreEngine:
    """An in-memory, transactional key-value map. Not thread-safe; the owner must serialize calls.

    Attributes:
        revision: The revision of the last transaction that wrote, initially 0.
    """

    def __init__(self, *, max_bytes: int = MAX_STORE_BYTES) -> None:
        self._max_bytes = max_bytes
        self._used_bytes = 0
        self.revision = 0
        self._entries: dict[str, StoreEntry] = {}  # in order of last change, oldest first
        self._entries_by_area: dict[str, dict[str, StoreEntry]] = {}  # each area's entries, in the same order
        self._sorted_keys: list[str] = []
        self._deletions: deque[tuple[int, str]] = deque()  # (revision, key), oldest first
        self._compacted_revision = 0
        self._undo_log: dict[str, StoreEntry | None] = {}  # the entries that the latest transaction replaced

    def apply(self, txn: Txn) -> TxnResult:
        """Apply a transaction. If it exceeds a limit, raise TxnRejected and leave the store unchanged."""
        self._undo_log = {}
        check_txn(txn)

        succeeded = True
        for compare in txn.compares:
            entry = self._entries.get(compare.key)
            mod_revision = 0 if entry is None else entry.mod_revision
            if mod_revision != compare.mod_revision:
                succeeded = False
                break
        branch = txn.success if succeeded else txn.failure
        self._check_capacity(branch)

        revision = self.revision + 1
        reads: list[tuple[StoreEntry, ...]] = []
        for op in branch:
            match op:
                case Put():
                    self._put(op, revision)
                case Delete():
                    if op.key in self._entries:
                        self._delete([op.key], revision)
                case DeletePrefix():
                    self._delete(self._keys_with_prefix(op.prefix), revision)
                case Range():
                    reads.append(self._range(op))
                case Get():
                    entry = self._entries.get(op.key)
                    reads.append(() if entry is None else (entry,))
        return TxnResult(succeeded=succeeded, revision=self.revision, reads=tuple(reads))

    def roll_back(self) -> None:
        """Undo the latest transaction, whose result no client may have seen. This rebuilds all indexes."""
        if not self._undo_log:
            return

        entries = [entry for entry in (self._entries | self._undo_log).values() if entry is not None]
        entries.sort(key=lambda entry: entry.mod_revision)
        self._entries = {entry.key: entry for entry in entries}
        self._entries_by_area = {}
        for entry in entries:
            self._entries_by_area.setdefault(area_of(entry.key), {})[entry.key] = entry
        self._sorted_keys = sorted(self._entries)
        self._used_bytes = sum(entry_bytes(entry.key, entry.value) for entry in entries)

        self.revision -= 1
        self._deletions = deque((revision, key) for revision, key in self._deletions if revision <= self.revision)
        self._compacted_revision = min(self._compacted_revision, self.revision)
        self._undo_log = {}

    def changed_since(self, prefixes: tuple[str, ...], after_revision: int) -> bool:
        """Return whether a key with one of the prefixes was written or deleted after this revision."""
        if after_revision >= self.revision:
            return False
        if after_revision < self._compacted_revision:
            return True

        for prefix in prefixes:
            if next(self._iter_changes(prefix, after_revision + 1), None) is not None:
                return True

        for revision, key in reversed(self._deletions):
            if revision <= after_revision:
                break
            if key.startswith(prefixes):
                return True
        return False

    def _put(self, put: Put, revision: int) -> None:
        self.revision = revision
        old_entry = self._entries.pop(put.key, None)  # reinserting the key moves it to the end
        self._undo_log.setdefault(put.key, old_entry)
        if old_entry is None:
            insort(self._sorted_keys, put.key)
            create_revision = revision
        else:
            self._used_bytes -= entry_bytes(old_entry.key, old_entry.value)
            create_revision = old_entry.create_revision
        self._used_bytes += entry_bytes(put.key, put.value)

        area_entries = self._entries_by_area.setdefault(area_of(put.key), {})
        area_entries.pop(put.key, None)
        entry = StoreEntry(key=put.key, value=put.value, create_revision=create_revision, mod_revision=revision)
        self._entries[put.key] = entry
        area_entries[put.key] = entry

    def _delete(self, keys: list[str], revision: int) -> None:
        """Delete the given keys, which must exist and be consecutive in key order."""
        if not keys:
            return

        self.revision = revision
        start = bisect_left(self._sorted_keys, keys[0])
        del self._sorted_keys[start : start + len(keys)]
        for key in keys:
            entry = self._entries.pop(key)
            self._undo_log.setdefault(key, entry)
            area = area_of(key)
            del self._entries_by_area[area][key]
            if not self._entries_by_area[area]:
                del self._entries_by_area[area]
            self._used_bytes -= entry_bytes(entry.key, entry.value)
            self._deletions.append((revision, key))

        while len(self._deletions) > MAX_DELETION_HISTORY:
            self._compacted_revision, _ = self._deletions.popleft()

    def _range(self, op: Range) -> tuple[StoreEntry, ...]:
        if op.min_mod_revision <= 1:
            entries = [self._entries[key] for key in self._keys_with_prefix(op.prefix)]
        else:
            entries = sorted(self._iter_changes(op.prefix, op.min_mod_revision), key=lambda entry: entry.key)

        if 0 < op.limit < len(entries):  # never split the entries of one revision
            revisions = sorted(entry.mod_revision for entry in entries)
            last_revision = revisions[op.limit - 1]
            entries = [entry for entry in entries if entry.mod_revision <= last_revision]
        return tuple(entries)

    def _iter_changes(self, prefix: str, first_revision: int) -> Iterator[StoreEntry]:
        """Yield the entries with this prefix that changed at or after the revision, newest first."""
        area = area_of(prefix)
        candidates = self._entries_by_area.get(area, {}) if area else self._entries
        for entry in reversed(candidates.values()):
            if entry.mod_revision < first_revision:
                return
            if entry.key.startswith(prefix):
                yield entry

    def _keys_with_prefix(self, prefix: str) -> list[str]:
        start = bisect_left(self._sorted_keys, prefix)
        end = start
        while end < len(self._sorted_keys) and self._sorted_keys[end].startswith(prefix):
            end += 1
        return self._sorted_keys[start:end]

    def _check_capacity(self, branch: tuple[Op, ...]) -> None:
        """Raise TxnRejected if the operations would grow the store beyond its size limit."""
        new_bytes = self._used_bytes
        for op in branch:
            if isinstance(op, Put):
                new_bytes += entry_bytes(op.key, op.value)
                old_entry = self._entries.get(op.key)
                if old_entry is not None:
                    new_bytes -= entry_bytes(old_entry.key, old_entry.value)

        if new_bytes > self._max_bytes and new_bytes > self._used_bytes:
            raise TxnRejected(
                f"the store would hold {new_bytes} bytes, at most {self._max_bytes} are allowed: delete keys first"
            )
