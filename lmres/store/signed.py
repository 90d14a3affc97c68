"""Authenticate records in a store that other parties can also write to.

Each value is prefixed with a digest of its key and value, keyed with the run's secret. Verification therefore fails for
a record that was written without the secret or moved to another key. A replay of an older value of the same key is not
detected. That does not affect plans and evidence, because they are immutable.
"""

import hmac
import logging
import re

from msgspec.structs import replace

from lmres.store.api import Op, Put, StoreEntry, Txn, TxnResult
from lmres.system.auth import Secret

log = logging.getLogger("lmres")

DIGEST_CHARS = 64
UNTRUSTED_VALUE = "a record that was not written with the secret of this run (secret_file)"


class Signer:
    """Signs the values that a client writes, and verifies the values that it reads."""

    def __init__(self, secret: Secret) -> None:
        self._secret = secret
        self._has_warned = False

    def sign(self, txn: Txn) -> Txn:
        """Return a copy of the transaction with a digest prepended to each written value."""
        success = tuple(map(self._sign_op, txn.success))
        failure = tuple(map(self._sign_op, txn.failure))
        return replace(txn, success=success, failure=failure)

    def verify(self, result: TxnResult) -> TxnResult:
        """Verify and strip the digests in a result. Values that fail verification become ``UNTRUSTED_VALUE``."""
        reads = tuple(tuple(map(self._verify_entry, entries)) for entries in result.reads)
        return replace(result, reads=reads)

    def is_valid(self, entry: StoreEntry) -> bool:
        """Return whether a stored entry was signed with this secret."""
        expected_digest = self._digest(entry.key, entry.value[DIGEST_CHARS:])
        return hmac.compare_digest(entry.value[:DIGEST_CHARS].encode(), expected_digest.encode())

    def _digest(self, key: str, value: str) -> str:
        return self._secret.digest(b"record", key.encode(), value.encode()).hex()

    def _sign_op(self, op: Op) -> Op:
        if isinstance(op, Put):
            return replace(op, value=self._digest(op.key, op.value) + op.value)
        return op

    def _verify_entry(self, entry: StoreEntry) -> StoreEntry:
        if self.is_valid(entry):
            return replace(entry, value=entry.value[DIGEST_CHARS:])

        if not self._has_warned:  # warn only once, because there may be any number of such records
            self._has_warned = True
            log.warning("store key %s holds %s; ignoring it and any other such record", entry.key, UNTRUSTED_VALUE)
        return replace(entry, value=UNTRUSTED_VALUE)


def is_signed(value: str) -> bool:
    """Return whether a stored value has the format of a signed record. The digest is not verified."""
    return re.match(rf"[0-9a-f]{{{DIGEST_CHARS}}}\{{", value) is not None
