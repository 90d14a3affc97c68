"""The run's store as a ``torch.distributed.Store``, so that gloo groups need no store process of their own."""

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import TypeVar

import torch.distributed as dist

from lmres.errors import StoreError
from lmres.store.api import MAX_TXN_OPS, MAX_WAIT_PREFIXES, Compare, Get, Put, Store, StoreEntry, Txn
from lmres.system.time_limit import TimeLimit

_REQUEST_MS = 10_000
_LEAST_WAIT_MS = 250
_TURNS = 8
"""A long wait has at least so many requests, to notice when this process was stopped."""
_T = TypeVar("_T")


class RunStore(dist.Store):  # type: ignore[misc]
    """The keys of the run's store that begin with ``prefix``. It raises RuntimeError where torch's own stores do, and
    also if the store is lost."""

    def __init__(self, store: Store, prefix: str, wait_s: float = 300.0) -> None:
        super().__init__()
        self._store = store
        self._prefix = prefix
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
        return [entry.value.encode("latin-1") for entry in self._await(keys, self._wait_s)]

    def multi_set(self, keys: list[str], values: Sequence[bytes | str]) -> None:
        pairs = zip(keys, values, strict=True)
        puts = tuple(Put(key=self._prefix + key, value=_text(value)) for key, value in pairs)
        _ask(partial(self._store.transact, Txn(success=puts)), _REQUEST_MS)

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
            if self._replace(key, entries, str(total), may_repeat=False):  # it would add twice
                return total

    def compare_set(self, key: str, expected: bytes | str, desired: bytes | str) -> bytes:
        expected_text = _text(expected)
        desired_text = _text(desired)
        while True:
            entries, _ = self._read([key])
            if entries and entries[0].value != expected_text:
                return entries[0].value.encode("latin-1")
            if not entries and expected_text:  # torch's stores return the expected value for a missing key
                return expected_text.encode("latin-1")
            if self._replace(key, entries, desired_text, may_repeat=True):
                return desired_text.encode("latin-1")

    def _read(self, keys: Sequence[str]) -> tuple[list[StoreEntry], int]:
        """Return the entries of those keys that exist, and a revision of the store that is not newer than these."""
        results = []
        for start in range(0, max(1, len(keys)), MAX_TXN_OPS):
            reads = tuple(Get(key=self._prefix + key) for key in keys[start : start + MAX_TXN_OPS])
            results.append(_ask(partial(self._store.transact, Txn(success=reads)), _REQUEST_MS))

        entries: list[StoreEntry] = []
        for result in results:
            for read in result.reads:
                entries.extend(read)
        return entries, results[0].revision

    def _replace(self, key: str, found: Sequence[StoreEntry], value: str, *, may_repeat: bool) -> bool:
        """Write the value unless the key has changed since it was ``found``, and return whether it was written."""
        revision = found[0].mod_revision if found else 0
        unchanged = Compare(key=self._prefix + key, mod_revision=revision)
        txn = Txn(compares=(unchanged,), success=(Put(key=self._prefix + key, value=value),))
        return _ask(partial(self._store.transact, txn), _REQUEST_MS, may_repeat=may_repeat).succeeded

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        timeout_s = timeout.total_seconds() if timeout is not None else self._wait_s
        self._await(keys, timeout_s)

    def _await(self, keys: list[str], timeout_s: float) -> list[StoreEntry]:
        poll_interval_s = min(max(1.0, timeout_s / _TURNS), _REQUEST_MS / 1000)
        limit = TimeLimit(timeout_s, turn_s=poll_interval_s)
        while True:
            entries, revision = self._read(keys)
            if len(entries) == len(keys):
                return entries
            missing = sorted({self._prefix + key for key in keys} - {entry.key for entry in entries})
            if limit.is_over():
                raise dist.DistStoreError(f"no process set these store keys in time: {', '.join(missing)}")

            # All keys are needed, so a change of some missing ones must come first.
            wait = partial(self._store.wait, tuple(missing[:MAX_WAIT_PREFIXES]), after_revision=revision)
            wait_ms = max(_LEAST_WAIT_MS, round(limit.next_turn_s() * 1000))
            _ask(wait, wait_ms)


def _ask(request: Callable[..., _T], timeout_ms: int, *, may_repeat: bool = True) -> _T:
    """Return the store's answer. A request that has used up its time is sent once more, because this process may have
    been stopped meanwhile, and the store with it."""
    start_s = time.monotonic()
    try:
        return request(timeout_ms=timeout_ms)
    except StoreError as error:
        elapsed_ms = (time.monotonic() - start_s) * 1000
        if may_repeat and elapsed_ms >= timeout_ms / 2:
            return _ask(request, timeout_ms, may_repeat=False)
        raise dist.DistNetworkError(str(error)) from error


def _text(value: bytes | str) -> str:
    """Return a value as the run's store keeps it: each byte is one character."""
    if isinstance(value, str):
        return value
    return bytes(value).decode("latin-1")
