"""The run's store as a ``torch.distributed.Store``, so that gloo groups need no store process of their own."""

from __future__ import annotations

import time
from datetime import timedelta

import torch.distributed as dist

from lmres.errors import StoreError
from lmres.store.api import MAX_TXN_OPS, Compare, Get, Put, Store, StoreEntry, Txn
from lmres.store.limits import MAX_WAIT_PREFIXES

_REQUEST_MS = 10_000


class RunStore(dist.Store):  # type: ignore[misc]
    """``prefix``: the folder of all keys. Raises RuntimeError where torch's own stores do, also if the store is
    lost."""

    def __init__(self, store: Store, prefix: str, wait_s: float = 300.0) -> None:
        super().__init__()
        self._store, self._prefix = store, prefix
        self._wait_s = wait_s
        self.is_closed = False

    def close(self) -> None:
        self.is_closed = True
        self._store.close()

    def set_timeout(self, timeout: timedelta) -> None:
        self._wait_s = timeout.total_seconds()

    @property
    def timeout(self) -> timedelta:
        return timedelta(seconds=self._wait_s)

    def set(self, key: str, value: bytes | str) -> None:
        self._transact(Txn(success=(Put(key=self._prefix + key, value=_text(value)),)))

    def get(self, key: str) -> bytes:
        return self.multi_get([key])[0]

    def has_extended_api(self) -> bool:
        return True

    def multi_get(self, keys: list[str]) -> list[bytes]:
        return [entry.value.encode("latin-1") for entry in self._await(keys, self._wait_s)]

    def multi_set(self, keys: list[str], values: list[bytes]) -> None:
        pairs = zip(keys, values, strict=True)
        self._transact(Txn(success=tuple(Put(key=self._prefix + key, value=_text(value)) for key, value in pairs)))

    def check(self, keys: list[str]) -> bool:
        return len(self._entries(keys)) == len(keys)

    def add(self, key: str, amount: int) -> int:
        while True:
            entry = next(iter(self._entries([key])), None)
            total = (int(entry.value) if entry is not None else 0) + amount
            before = Compare(key=self._prefix + key, mod_revision=entry.mod_revision if entry is not None else 0)
            if self._transact(Txn(compares=(before,), success=(Put(key=self._prefix + key, value=str(total)),)))[0]:
                return total

    def compare_set(self, key: str, expected: bytes | str, desired: bytes | str) -> bytes:
        while True:
            entry = next(iter(self._entries([key])), None)
            if (entry.value if entry is not None else "") != _text(expected):
                return entry.value.encode("latin-1") if entry is not None else _text(expected).encode("latin-1")
            before = Compare(key=self._prefix + key, mod_revision=entry.mod_revision if entry is not None else 0)
            change = Put(key=self._prefix + key, value=_text(desired))
            if self._transact(Txn(compares=(before,), success=(change,)))[0]:
                return _text(desired).encode("latin-1")

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys exist. Raises RuntimeError after ``timeout``."""
        self._await(keys, timeout.total_seconds() if timeout is not None else self._wait_s)

    def _await(self, keys: list[str], timeout_s: float) -> tuple[StoreEntry, ...]:
        end = time.monotonic() + timeout_s
        while True:
            found: list[StoreEntry] = []
            revision = 0
            for first in range(0, len(keys), MAX_TXN_OPS):
                reads = tuple(Get(key=self._prefix + key) for key in keys[first : first + MAX_TXN_OPS])
                _, now, entries = self._transact(Txn(success=reads))
                found += entries
                revision = revision or now
            left_ms = round((end - time.monotonic()) * 1000)
            if len(found) == len(keys):
                return tuple(found)
            missing = sorted({self._prefix + key for key in keys} - {entry.key for entry in found})
            if left_ms <= 0:
                raise dist.DistStoreError(f"no process has set these keys in time: {', '.join(missing)}")
            # All keys are needed, so a change of some missing ones must come first.
            self._wait_for_change(tuple(missing[:MAX_WAIT_PREFIXES]), revision, min(left_ms, _REQUEST_MS))

    def _wait_for_change(self, keys: tuple[str, ...], revision: int, timeout_ms: int) -> None:
        try:
            self._store.wait(keys, after_revision=revision, timeout_ms=timeout_ms)
        except StoreError as error:
            raise dist.DistNetworkError(str(error)) from error

    def _entries(self, keys: list[str]) -> tuple[StoreEntry, ...]:
        return self._transact(Txn(success=tuple(Get(key=self._prefix + key) for key in keys)))[2]

    def _transact(self, txn: Txn) -> tuple[bool, int, tuple[StoreEntry, ...]]:
        try:
            result = self._store.transact(txn, timeout_ms=_REQUEST_MS)
        except StoreError as error:
            raise dist.DistNetworkError(str(error)) from error
        return result.succeeded, result.revision, tuple(entry for read in result.reads for entry in read)


def _text(value: bytes | str) -> str:
    """Return a value as the run's store keeps it: each byte is one character."""
    return value if isinstance(value, str) else bytes(value).decode("latin-1")
