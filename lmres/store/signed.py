"""Records in a store that others can write too: each value carries a digest with the run's secret.

The digest covers the key and the value. So a foreign record, or one that was moved to another key, is unreadable. An
older record of the same key is accepted again: plans and evidence never change, so that has no effect on them.
"""

from __future__ import annotations

import hmac
import logging
import re

import msgspec

from lmres.store.api import Put, StoreClient, StoreEntry, Txn, TxnResult
from lmres.system.auth import Secret

log = logging.getLogger("lmres")

DIGEST_CHARS = 64
FOREIGN = "a record that was not written with the secret of this run (secret_file)"


class SignedStore:
    """A store in which all values are signed. See ``StoreClient`` for the methods."""

    def __init__(self, store: StoreClient, secret: Secret) -> None:
        self._store, self._secret = store, secret
        self._has_reported = False

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        success, failure = (
            tuple(
                msgspec.structs.replace(op, value=self._digest(op.key, op.value) + op.value)
                if isinstance(op, Put)
                else op
                for op in ops
            )
            for ops in (txn.success, txn.failure)
        )
        signed = msgspec.structs.replace(txn, success=success, failure=failure)
        result = self._store.transact(signed, timeout_ms=timeout_ms)
        reads = tuple(tuple(self._checked(entry) for entry in entries) for entries in result.reads)
        return msgspec.structs.replace(result, reads=reads)

    def wait(self, prefixes: tuple[str, ...], *, after_revision: int, timeout_ms: int) -> bool:
        return self._store.wait(prefixes, after_revision=after_revision, timeout_ms=timeout_ms)

    def connect_probe(self, *, timeout_ms: int) -> None:
        self._store.connect_probe(timeout_ms=timeout_ms)

    def is_cut_off(self, *, timeout_ms: int) -> bool:
        return self._store.is_cut_off(timeout_ms=timeout_ms)

    def bye(self, *, timeout_ms: int) -> None:
        self._store.bye(timeout_ms=timeout_ms)

    def local_address(self) -> str | None:
        return self._store.local_address()

    def close(self) -> None:
        self._store.close()

    def clone(self) -> SignedStore:
        return SignedStore(self._store.clone(), self._secret)

    def _digest(self, key: str, value: str) -> str:
        return self._secret.digest(b"record", key.encode(), value.encode()).hex()

    def _checked(self, entry: StoreEntry) -> StoreEntry:
        digest, value = entry.value[:DIGEST_CHARS], entry.value[DIGEST_CHARS:]
        is_ours = hmac.compare_digest(digest.encode(), self._digest(entry.key, value).encode())
        if not is_ours:
            self._report(entry.key)
        return msgspec.structs.replace(entry, value=value if is_ours else FOREIGN)

    def _report(self, key: str) -> None:
        """Log the first record of others. There may be any number."""
        if not self._has_reported:
            self._has_reported = True
            log.warning("%s is %s. It is ignored, and so are all others", key, FOREIGN)


def is_signed(value: str) -> bool:
    """Return whether a record was written by an agent that has a secret."""
    return re.match(rf"[0-9a-f]{{{DIGEST_CHARS}}}\{{", value) is not None
