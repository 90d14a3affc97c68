"""Adapt the run's store to ``torch.distributed.Store``, so that process groups need no separate store server."""

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import TypeVar

import torch.distributed as dist

from lmres.errors import StoreError
from lmres.store.api import MAX_TXN_OPS, MAX_WAIT_PREFIXES, Compare, Get, Put, Store, StoreEntry, Txn
from lmres.system.time_limit import TimeLimit

_REQUEST_TIMEOUT_MS = 10_000
_MIN_WAIT_MS = 250
_MIN_POLLS = 8
"""Minimum number of requests into which a long wait is split, to notice when this process was suspended."""
_T = TypeVar("_T")


class RunStore(dist.Store):  # type: ignore[misc]
    """A ``torch.distributed.Store`` backed by the run's store.

    It raises RuntimeError where torch's stores do, and also if the run's store is lost.

    Args:
        store: A connection to the run's store. ``close`` closes it.
        prefix: Prepended to every key.
        timeout_s: How long ``get`` and ``wait`` wait for missing keys.
    """

    def __init__(self, store: Store, prefix: str, timeout_s: float = 300.0) -> None:
        super().__init__()
        self._store = store
        self._prefix = prefix
        self._timeout_s = timeout_s
        self.is_closed = False

    def close(self) -> None:
        self.is_closed = True
        self._store.close()

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout_s = timeout.total_seconds()

    @property
    def timeout(self) -> timedelta:
        return timedelta(seconds=self._timeout_s)

    def set(self, key: str, value: bytes | str) -> None:
        self.multi_set([key], [value])

    def get(self, key: str) -> bytes:
        return self.multi_get([key])[0]

    def find(self, key: str) -> bytes | None:
        """Return the value of a key, None if it does not exist. Unlike ``get``, this does not wait."""
        entries, _ = self._read([key])
        if not entries:
            return None
        return entries[0].value.encode("latin-1")

    def has_extended_api(self) -> bool:
        return True

    def multi_get(self, keys: list[str]) -> list[bytes]:
        return [entry.value.encode("latin-1") for entry in self._wait_for_entries(keys, self._timeout_s)]

    def multi_set(self, keys: list[str], values: Sequence[bytes | str]) -> None:
        pairs = zip(keys, values, strict=True)
        puts = tuple(Put(key=self._prefix + key, value=_to_text(value)) for key, value in pairs)
        _send_request(partial(self._store.transact, Txn(success=puts)), _REQUEST_TIMEOUT_MS)

    def check(self, keys: list[str]) -> bool:
        entries, _ = self._read(keys)
        return len(entries) == len(keys)

    def add(self, key: str, amount: int) -> int:
        while True:
            entries, _ = self._read([key])
            current = 0
            if entries and entries[0].value:
                current = int(entries[0].value)
            total = current + amount
            if self._put_if_unchanged(key, entries, str(total), can_retry=False):  # a retry could add twice
                return total

    def compare_set(self, key: str, expected: bytes | str, desired: bytes | str) -> bytes:
        expected_text = _to_text(expected)
        desired_text = _to_text(desired)
        while True:
            entries, _ = self._read([key])
            if entries and entries[0].value != expected_text:
                return entries[0].value.encode("latin-1")
            if not entries and expected_text:  # torch's stores return the expected value for a missing key
                return expected_text.encode("latin-1")
            if self._put_if_unchanged(key, entries, desired_text, can_retry=True):
                return desired_text.encode("latin-1")

    def _read(self, keys: Sequence[str]) -> tuple[list[StoreEntry], int]:
        """Return the entries of the keys that exist, and the store's revision at the first of the reads."""
        results = []
        for start in range(0, max(1, len(keys)), MAX_TXN_OPS):
            reads = tuple(Get(key=self._prefix + key) for key in keys[start : start + MAX_TXN_OPS])
            results.append(_send_request(partial(self._store.transact, Txn(success=reads)), _REQUEST_TIMEOUT_MS))

        entries: list[StoreEntry] = []
        for result in results:
            for read in result.reads:
                entries.extend(read)
        return entries, results[0].revision

    def _put_if_unchanged(self, key: str, entries: Sequence[StoreEntry], value: str, *, can_retry: bool) -> bool:
        """Write a value unless the key has changed since it was read, and return whether it was written.

        Args:
            key: The key, without the prefix.
            entries: The entries that ``_read`` returned for the key; empty if the key did not exist.
            value: The new value.
            can_retry: Whether the request may be resent after a timeout.
        """
        revision = entries[0].mod_revision if entries else 0
        unchanged = Compare(key=self._prefix + key, mod_revision=revision)
        txn = Txn(compares=(unchanged,), success=(Put(key=self._prefix + key, value=value),))
        return _send_request(partial(self._store.transact, txn), _REQUEST_TIMEOUT_MS, can_retry=can_retry).succeeded

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        timeout_s = timeout.total_seconds() if timeout is not None else self._timeout_s
        self._wait_for_entries(keys, timeout_s)

    def _wait_for_entries(self, keys: list[str], timeout_s: float) -> list[StoreEntry]:
        """Wait until all keys exist, and return their entries. Raises DistStoreError on timeout."""
        poll_interval_s = min(max(1.0, timeout_s / _MIN_POLLS), _REQUEST_TIMEOUT_MS / 1000)
        limit = TimeLimit(timeout_s, tick_s=poll_interval_s)
        while True:
            entries, revision = self._read(keys)
            if len(entries) == len(keys):
                return entries
            missing = sorted({self._prefix + key for key in keys} - {entry.key for entry in entries})
            if limit.is_expired():
                raise dist.DistStoreError(f"no process set these store keys in time: {', '.join(missing)}")

            # All keys are needed, so it is enough to watch a subset of the missing keys.
            wait = partial(self._store.wait, tuple(missing[:MAX_WAIT_PREFIXES]), after_revision=revision)
            wait_ms = max(_MIN_WAIT_MS, round(limit.next_tick_s() * 1000))
            _send_request(wait, wait_ms)


def _send_request(request: Callable[..., _T], timeout_ms: int, *, can_retry: bool = True) -> _T:
    """Send a request to the store and return the response. Raises DistNetworkError if it fails.

    If ``can_retry`` is set, a request that timed out is resent once, because this process and the store may both have
    been suspended meanwhile.
    """
    start_s = time.monotonic()
    try:
        return request(timeout_ms=timeout_ms)
    except StoreError as error:
        elapsed_ms = (time.monotonic() - start_s) * 1000
        if can_retry and elapsed_ms >= timeout_ms / 2:
            return _send_request(request, timeout_ms, can_retry=False)
        raise dist.DistNetworkError(str(error)) from error


def _to_text(value: bytes | str) -> str:
    """Convert a value to the text that the run's store holds, with one character per byte."""
    if isinstance(value, str):
        return value
    return bytes(value).decode("latin-1")
