"""The store interface, modelled on etcd v3.

A store maps string keys to string values. It has a single revision counter, which every writing transaction increments.
Each key records the revisions at which it was created and last modified. Revision 0 means that the key does not exist.

The agents' protocol only requires transactions, which atomically compare revisions and then write and read. Waiting for
a change reduces latency, but correctness never depends on it.

An *area* is a key prefix one level below the run's prefix, such as ``/lmres/RUN/ctl/``. Agents read the changes to an
area with every heartbeat. In every backend, the cost of that read must therefore depend only on those changes, and not
on the number of keys or on writes to other areas.

Source: etcd v3 API (KV.Txn, RangeRequest.min_mod_revision, Watch).
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Protocol, TypeAlias

import msgspec

from lmres.errors import StoreError

ROOT = "/lmres"
"""The prefix of all lmres keys."""
MAX_KEY_BYTES = 1024
MAX_VALUE_BYTES = 1 << 20
MAX_TXN_OPS = 128
"""etcd's default ``--max-txn-ops``."""
_AREA_PATTERN = re.compile(rf"{ROOT}/[^/]+/[^/]+/")
MARKER_AREA = "written"
"""The area in which the etcd client records the last write to each watched area. Its keys are hidden from reads."""
_UNWATCHED_AREAS = ("/lease/", "/outputs/", "/posted/", "/quorum/", "/site/", f"/{MARKER_AREA}/")
"""The areas that are read by key or in full, never incrementally."""
MAX_TXN_BYTES = 16 << 20
"""The maximum total size of the keys and values in a transaction."""
MAX_STORE_BYTES = 256 << 20
"""The maximum total size of the keys and values in a store.

Together with ``MAX_TXN_BYTES``, this limits the memory use and traffic that one client can cause.
"""
MAX_WAIT_PREFIXES = 128


class _Record(msgspec.Struct, frozen=True, array_like=True):
    """The base class of requests and results. The TCP store encodes each as a JSON array of its fields."""


class Compare(_Record, frozen=True, kw_only=True):
    """A transaction's condition that ``key`` was last modified at ``mod_revision``, or does not exist if that is 0."""

    key: str
    mod_revision: int


class Put(_Record, frozen=True, kw_only=True, tag="put"):
    """Set the value of a key, creating the key if necessary."""

    key: str
    value: str


class DeletePrefix(_Record, frozen=True, kw_only=True, tag="delete"):
    """Delete every key with this prefix. Later ``Range`` reads do not report deletions as changes."""

    prefix: str


class Delete(_Record, frozen=True, kw_only=True, tag="delete_key"):
    """Delete one key, if it exists."""

    key: str


class Range(_Record, frozen=True, kw_only=True, tag="range"):
    """Read the keys with a prefix, in key order.

    Attributes:
        prefix: The prefix of the keys to read.
        min_mod_revision: Only keys modified at or after this revision are returned.
        limit: If nonzero, the store may truncate the result to this many keys, keeping those modified earliest.
    """

    prefix: str
    min_mod_revision: int = 0
    limit: int = 0


class Get(_Record, frozen=True, kw_only=True, tag="get"):
    """Read one key. The result has zero or one entries."""

    key: str


Op: TypeAlias = Put | Delete | DeletePrefix | Range | Get


class Txn(_Record, frozen=True, kw_only=True):
    """An atomic transaction: run ``success`` if all compares hold, else ``failure``, in order.

    Reads see the earlier writes of the same transaction. As in etcd, one transaction writes a key at most once, and a
    deletion counts as a write, in either order.
    """

    compares: tuple[Compare, ...] = ()
    success: tuple[Op, ...] = ()
    failure: tuple[Op, ...] = ()


class StoreEntry(_Record, frozen=True, kw_only=True):
    """A key and its value, with the revisions at which the key was created and last modified."""

    key: str
    value: str
    create_revision: int
    mod_revision: int


class TxnResult(_Record, frozen=True, kw_only=True):
    """The result of a transaction.

    Attributes:
        succeeded: Whether all compares held, so that the ``success`` branch ran.
        revision: The store's revision after the transaction.
        reads: One tuple of entries for each ``Range`` and ``Get`` that ran, in order.
    """

    succeeded: bool
    revision: int
    reads: tuple[tuple[StoreEntry, ...], ...] = ()


def area_of(key: str) -> str:
    """Return the area that contains a key or key prefix, or an empty string if there is none."""
    match = _AREA_PATTERN.match(key)
    return match[0] if match else ""


def is_watched_area(prefix: str) -> bool:
    """Return whether the prefix is an area that agents read incrementally."""
    return _AREA_PATTERN.fullmatch(prefix) is not None and not prefix.endswith(_UNWATCHED_AREAS)


def watched_areas_written(ops: Iterable[Op]) -> list[str]:
    """Return the watched areas in which the operations put a key, in sorted order."""
    written_areas = {area_of(op.key) for op in ops if isinstance(op, Put)}
    return sorted(filter(is_watched_area, written_areas))


class Store(Protocol):
    """A connection to a store. Each thread needs a separate connection, which ``clone`` creates.

    Keys are limited to 1024 bytes of UTF-8, and values to 1 MiB. Every call returns or raises within its timeout.
    """

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        """Run a transaction and return its result.

        Raises:
            StoreUnavailable: If no reply arrives in time. The transaction may or may not have been applied.
            StoreRefused: If no process is listening at the endpoint.
            StoreProtocolError: If the server is not a supported store.
        """

    def wait(self, prefixes: tuple[str, ...], *, after_revision: int, timeout_ms: int) -> bool:
        """Wait until a key with one of the prefixes has changed after ``after_revision``.

        Return False on timeout. Raises the same errors as ``transact``.
        """

    def clone(self) -> Store:
        """Open a second, independent connection to the same store."""

    def close(self) -> None:
        """Close the connection. A call in progress in another thread raises StoreUnavailable."""


class StoreClient(Store, Protocol):
    """A ``Store`` with the connection management and diagnostics that an agent needs."""

    def connect_probe(self, *, timeout_ms: int) -> None:
        """Check that the store responds. Raises the same errors as ``transact``."""

    def is_cut_off(self, *, timeout_ms: int) -> bool:
        """Return whether this host may be partitioned from a store that still serves other agents.

        That is the case if the store's host, or a majority of the etcd hosts, is unreachable. A host that is reachable
        but does not answer requests is not serving other agents either.
        """

    def bye(self, *, timeout_ms: int) -> None:
        """Tell the store that this client will not reconnect, and close the connection. Never raises."""

    def clone(self) -> StoreClient:
        """Open a second, independent connection to the same store."""

    def local_address(self) -> str | None:
        """Return this host's address on the current connection, or None if not connected."""


class TxnRejected(StoreError):
    """The request exceeded a store limit and had no effect. Retrying will not help; the caller must be fixed."""


def check_txn(txn: Txn) -> None:
    """Raise TxnRejected if the transaction exceeds a limit. All backends call this, so they share the same limits."""
    counts = {"compares": len(txn.compares), "success": _op_count(txn.success), "failure": _op_count(txn.failure)}
    for name, count in counts.items():
        if count > MAX_TXN_OPS:
            raise TxnRejected(
                f"the transaction has {count} entries in {name}, at most {MAX_TXN_OPS} are allowed: split it"
            )

    size = _checked_branch_size(txn.success) + _checked_branch_size(txn.failure)
    for compare in txn.compares:
        size += _checked_key_size(compare.key)
        _check_revision(compare.mod_revision, f"compare of {compare.key!r}")
    if size > MAX_TXN_BYTES:
        raise TxnRejected(f"the transaction has {size} bytes, at most {MAX_TXN_BYTES} are allowed: split it")


def check_wait(prefixes: tuple[str, ...]) -> None:
    """Raise TxnRejected if a wait has no prefixes, too many, or an invalid prefix."""
    if not 1 <= len(prefixes) <= MAX_WAIT_PREFIXES:
        raise TxnRejected(f"cannot wait for {len(prefixes)} key prefixes, 1 to {MAX_WAIT_PREFIXES} are allowed")
    for prefix in prefixes:
        _checked_text_size("prefix", prefix, MAX_KEY_BYTES)


def entry_bytes(key: str, value: str) -> int:
    """Return the number of bytes that an entry counts toward ``MAX_STORE_BYTES``."""
    return len(key.encode()) + len(value.encode())


def _op_count(ops: tuple[Op, ...]) -> int:
    """Count the operations toward ``MAX_TXN_OPS``, including the marker writes that the etcd client adds."""
    if 2 * len(ops) <= MAX_TXN_OPS:  # within the limit even if every operation adds a marker
        return len(ops)
    return len(ops) + len(watched_areas_written(ops))


def _checked_branch_size(ops: tuple[Op, ...]) -> int:
    """Validate one branch of a transaction, and return the size of its keys and values in bytes."""
    size = 0
    put_keys: set[str] = set()
    for op in ops:
        match op:
            case Put():
                if op.key in put_keys:
                    raise TxnRejected(f"key {op.key!r} is put twice in one transaction, only one write is allowed")
                put_keys.add(op.key)
                size += _checked_key_size(op.key)
                size += _checked_text_size(f"value of key {op.key!r}", op.value, MAX_VALUE_BYTES)
            case Get() | Delete():
                size += _checked_key_size(op.key)
            case DeletePrefix():
                size += _checked_text_size("prefix", op.prefix, MAX_KEY_BYTES)
            case Range():
                size += _checked_text_size("prefix", op.prefix, MAX_KEY_BYTES)
                _check_revision(op.min_mod_revision, f"range of {op.prefix!r}")

    for op in ops:
        if isinstance(op, Delete) and op.key in put_keys:
            raise TxnRejected(f"key {op.key!r} is put and also deleted in one transaction, only one write is allowed")
        if isinstance(op, DeletePrefix):
            conflicts = [key for key in put_keys if key.startswith(op.prefix)]
            if conflicts:
                raise TxnRejected(
                    f"key {min(conflicts)!r} is put and also deleted (prefix {op.prefix!r}) in one transaction, "
                    "only one write of a key is allowed"
                )
    return size


def _check_revision(revision: int, context: str) -> None:
    if not 0 <= revision < 1 << 63:
        raise TxnRejected(f"{context} has revision {revision}, expected a number from 0 to 2**63 - 1")


def _checked_key_size(key: str) -> int:
    if not key:
        raise TxnRejected("the store key is empty, expected at least one byte")
    return _checked_text_size("key", key, MAX_KEY_BYTES)


def _checked_text_size(name: str, text: str, max_bytes: int) -> int:
    """Return the UTF-8 size of ``text``. Raises TxnRejected if the text is too long or cannot be encoded."""
    try:
        size = len(text.encode())
    except UnicodeEncodeError as error:
        raise TxnRejected(f"{name} {text[:80]!r} is not UTF-8 text: {error.reason}") from error
    if size > max_bytes:
        raise TxnRejected(f"{name} {text[:80]!r}… has {size} bytes, at most {max_bytes} are allowed")
    return size
