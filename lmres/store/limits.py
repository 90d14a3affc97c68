"""The limits of a store, checked before anything is sent or written.

Every type of store uses the same check, so all accept the same transactions. A rejected transaction has no effect. As
in etcd v3, a key may be written only once in a transaction, and a deletion counts as a write: a Put is rejected if a
DeletePrefix in the same branch covers its key, in either order.

Two limits are not part of the interface ``lmres.store.api.Store``: the size of one transaction and the size of a whole
store. They bound the memory and the traffic that one client can cause.
"""

from __future__ import annotations

from lmres.errors import StoreError
from lmres.store.api import (
    MAX_KEY_BYTES,
    MAX_TXN_OPS,
    MAX_VALUE_BYTES,
    Delete,
    DeletePrefix,
    Get,
    Op,
    Put,
    Range,
    Txn,
    followed_areas,
)

MAX_TXN_BYTES = 16 << 20
"""Keys and values of all operations of a transaction."""
MAX_STORE_BYTES = 256 << 20
"""Keys and values of a whole store."""
MAX_WAIT_PREFIXES = 128


class TxnRejected(StoreError):
    """The request breaks a limit of the store and had no effect. Do not repeat it; correct the caller."""


def check_txn(txn: Txn) -> None:
    """Raise TxnRejected if the transaction breaks a limit."""
    counts = {"compares": len(txn.compares), "success": _op_count(txn.success), "failure": _op_count(txn.failure)}
    for name, count in counts.items():
        if count > MAX_TXN_OPS:
            raise TxnRejected(
                f"the transaction has {count} entries in {name}, at most {MAX_TXN_OPS} are allowed: split it"
            )
    size = _branch_bytes(txn.success) + _branch_bytes(txn.failure)
    for compare in txn.compares:
        size += _key_bytes(compare.key)
        _check_revision(compare.mod_revision, f"compare of {compare.key!r}")
    if size > MAX_TXN_BYTES:
        raise TxnRejected(f"the transaction has {size} bytes, at most {MAX_TXN_BYTES} are allowed: split it")


def check_wait(prefixes: tuple[str, ...]) -> None:
    """Raise TxnRejected if the store cannot wait for these prefixes."""
    if not 1 <= len(prefixes) <= MAX_WAIT_PREFIXES:
        raise TxnRejected(f"cannot wait for {len(prefixes)} prefixes, 1 to {MAX_WAIT_PREFIXES} are allowed")
    for prefix in prefixes:
        _text_bytes("prefix", prefix, MAX_KEY_BYTES)


def entry_bytes(key: str, value: str) -> int:
    """Return how many bytes of MAX_STORE_BYTES an entry uses."""
    return _utf8_length(key) + _utf8_length(value)


def _op_count(ops: tuple[Op, ...]) -> int:
    """Count the operations, with the marker that etcd's client adds for each area."""
    return len(ops) + (len(followed_areas(ops)) if 2 * len(ops) > MAX_TXN_OPS else 0)


def _branch_bytes(ops: tuple[Op, ...]) -> int:
    size = 0
    put: set[str] = set()
    for op in ops:
        match op:
            case Put():
                if op.key in put:
                    raise TxnRejected(f"key {op.key!r} is put twice in one transaction, once is allowed")
                put.add(op.key)
                size += _key_bytes(op.key) + _text_bytes(f"value of key {op.key!r}", op.value, MAX_VALUE_BYTES)
            case Get() | Delete():
                size += _key_bytes(op.key)
            case DeletePrefix():
                size += _text_bytes("prefix", op.prefix, MAX_KEY_BYTES)
            case Range():
                size += _text_bytes("prefix", op.prefix, MAX_KEY_BYTES)
                _check_revision(op.min_mod_revision, f"range of {op.prefix!r}")
    for op in ops:
        if isinstance(op, Delete) and op.key in put:
            raise TxnRejected(f"key {op.key!r} is put and also deleted in one transaction, only one write is allowed")
        if isinstance(op, DeletePrefix) and (covered := [key for key in put if key.startswith(op.prefix)]):
            raise TxnRejected(
                f"key {min(covered)!r} is put and also deleted (prefix {op.prefix!r}) in one transaction, "
                "only one write of a key is allowed"
            )
    return size


def _check_revision(revision: int, where: str) -> None:
    if not 0 <= revision < 1 << 63:
        raise TxnRejected(f"{where} has revision {revision}, expected a number from 0 to 2**63 - 1")


def _key_bytes(key: str) -> int:
    if not key:
        raise TxnRejected("the key is empty, at least one byte is needed")
    return _text_bytes("key", key, MAX_KEY_BYTES)


def _text_bytes(name: str, text: str, most: int) -> int:
    try:
        size = _utf8_length(text)
    except UnicodeEncodeError as error:
        raise TxnRejected(f"{name} {text[:80]!r} is not UTF-8 text: {error.reason}") from error
    if size > most:
        raise TxnRejected(f"{name} {text[:80]!r}… has {size} bytes, at most {most} are allowed")
    return size


def _utf8_length(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode())
