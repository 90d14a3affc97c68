"""A store within one process, for tests. It passes the same contract tests as the real stores.

All connections (``clone``) share one engine behind one lock. A wait sleeps on the lock's condition, so a change wakes
it immediately. The store is always reachable, so StoreUnavailable is raised only after ``close``.
"""

from __future__ import annotations

import threading

from lmres.errors import StoreUnavailable
from lmres.store.api import Txn, TxnResult, check_wait
from lmres.store.tcp.engine import StoreEngine


class _Shared:
    __slots__ = ("changed", "engine")

    def __init__(self) -> None:
        self.engine = StoreEngine()
        self.changed = threading.Condition()


class MemoryStore:
    """A connection to a new store. ``clone`` returns further connections to the same store."""

    def __init__(self) -> None:
        self._shared = _Shared()
        self._closed = False

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        """See ``lmres.store.api.Store``. The timeout is not needed."""
        del timeout_ms
        with self._shared.changed:
            self._check_open()
            before = self._shared.engine.revision
            result = self._shared.engine.apply(txn)
            if result.revision != before:
                self._shared.changed.notify_all()
            return result

    def wait(self, prefixes: tuple[str, ...], *, after_revision: int, timeout_ms: int) -> bool:
        """See ``lmres.store.api.Store``."""
        check_wait(prefixes)
        engine = self._shared.engine
        with self._shared.changed:
            self._shared.changed.wait_for(
                lambda: self._closed or engine.changed_since(prefixes, after_revision), timeout_ms / 1000
            )
            self._check_open()
            return engine.changed_since(prefixes, after_revision)

    def clone(self) -> MemoryStore:
        """See ``lmres.store.api.Store``."""
        other = MemoryStore()
        other._shared = self._shared
        return other

    def close(self) -> None:
        """See ``lmres.store.api.Store``."""
        with self._shared.changed:
            self._closed = True
            self._shared.changed.notify_all()

    def _check_open(self) -> None:
        if self._closed:
            raise StoreUnavailable("this connection to the memory store is closed: open another one")
