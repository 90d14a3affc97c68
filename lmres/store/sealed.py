"""Encrypt and authenticate the records in a store that other parties can also read and write.

Each value is sealed with the run's secret, and bound to its key. It therefore fails to open if it was written without
the secret or moved to another key. A replay of an older value of the same key is not detected. That does not affect
plans and evidence, because they are immutable. The keys remain readable.
"""

import base64
import logging

from msgspec.structs import replace

from lmres.errors import RecordError
from lmres.store.api import Op, Put, StoreEntry, Txn, TxnResult
from lmres.system.auth import Secret
from lmres.system.encryption import seal, unseal

log = logging.getLogger("lmres")

UNTRUSTED_VALUE = "a record that was not written with the secret of this run (secret_file)"
_MARK = "sealed:"


class RecordCipher:
    """Seals the values that a client writes, and opens the values that it reads. They become a third longer."""

    def __init__(self, secret: Secret) -> None:
        self._secret = secret
        self._has_warned = False

    def seal(self, txn: Txn) -> Txn:
        """Return a copy of the transaction in which each written value is sealed."""
        success = tuple(map(self._seal_op, txn.success))
        failure = tuple(map(self._seal_op, txn.failure))
        return replace(txn, success=success, failure=failure)

    def unseal(self, result: TxnResult) -> TxnResult:
        """Open the values in a result. Those that fail to open become ``UNTRUSTED_VALUE``."""
        reads = tuple(tuple(map(self._unseal_entry, entries)) for entries in result.reads)
        return replace(result, reads=reads)

    def value_of(self, entry: StoreEntry) -> str | None:
        """Return the original value of a stored entry, or None if it was not sealed with this secret."""
        try:
            sealed = base64.b64decode(entry.value.removeprefix(_MARK))
            return unseal(self._secret, sealed, context=entry.key.encode()).decode()
        except (RecordError, ValueError):
            return None

    def _seal_op(self, op: Op) -> Op:
        if not isinstance(op, Put):
            return op
        sealed = seal(self._secret, op.value.encode(), context=op.key.encode())
        return replace(op, value=_MARK + base64.b64encode(sealed).decode())

    def _unseal_entry(self, entry: StoreEntry) -> StoreEntry:
        value = self.value_of(entry)
        if value is not None:
            return replace(entry, value=value)

        if not self._has_warned:  # warn only once, because there may be any number of such records
            self._has_warned = True
            log.warning("store key %s holds %s; ignoring it and any other such record", entry.key, UNTRUSTED_VALUE)
        return replace(entry, value=UNTRUSTED_VALUE)


def is_sealed(value: str) -> bool:
    """Return whether a stored value has the format of a sealed record, whatever its secret is."""
    return value.startswith(_MARK)
