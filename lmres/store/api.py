"""The interface of a store, in the terms of etcd v3.

A store maps text keys to text values. It has one revision counter, which rises by one with each transaction that
writes. A key remembers the revision of its creation and of its last change. Revision 0 means "no such key".

The protocol needs only one kind of request, the transaction: compare revisions, then write and read in one atomic step.
Waiting for a change only saves time; correctness never depends on it.

The *areas* are the folders directly below a run's folder, such as ``/lmres/RUN/ctl/``. Agents ask for the changes of an
area with each heartbeat. So every type of store answers that at a cost that depends only on these changes, and not on
the number of keys or on the writes to other areas.

Source: etcd v3 API (KV.Txn, RangeRequest.min_mod_revision, Watch).
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Protocol, TypeAlias

import msgspec

from lmres.errors import StoreError

ROOT = "/lmres"
"""All keys of lmres begin with this."""
MAX_KEY_BYTES = 1024
MAX_VALUE_BYTES = 1 << 20
MAX_TXN_OPS = 128
"""etcd's default ``--max-txn-ops``."""
_AREA_PATTERN = re.compile(rf"{ROOT}/[^/]+/[^/]+/")
MARKER_AREA = "written"
"""The area in which etcd's client notes the last write to each other area. No read returns its keys."""
_UNWATCHED_AREAS = ("/lease/", "/posted/", "/quorum/", f"/{MARKER_AREA}/")
"""These are read by key or as a whole."""
MAX_TXN_BYTES = 16 << 20
"""Keys and values of all operations of a transaction."""
MAX_STORE_BYTES = 256 << 20
"""Keys and values of a whole store. These two bound the memory and the traffic that one client can cause."""
MAX_WAIT_PREFIXES = 128


class _Record(msgspec.Struct, frozen=True, array_like=True):
    """A request or a result. The store process exchanges it as a JSON array of its fields."""


class Compare(_Record, frozen=True, kw_only=True):
    """A condition: the key's last change has this revision. 0 means that the key does not exist."""

    key: str
    mod_revision: int


class Put(_Record, frozen=True, kw_only=True, tag="put"):
    key: str
    value: str


class DeletePrefix(_Record, frozen=True, kw_only=True, tag="delete"):
    """Delete every key with this prefix. A later ``Range`` does not report that."""

    prefix: str


class Delete(_Record, frozen=True, kw_only=True, tag="delete_key"):
    """Delete one key, if it exists."""

    key: str


class Range(_Record, frozen=True, kw_only=True, tag="range"):
    """Read the keys with this prefix that changed at or after ``min_mod_revision``, in key order.

    ``limit``: unless it is 0, the store may leave out all but so many keys: those that changed first.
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
    key: str
    value: str
    create_revision: int
    mod_revision: int


class TxnResult(_Record, frozen=True, kw_only=True):
    """The result of a transaction. ``reads`` has a tuple of entries for each Range and Get that ran, in order."""

    succeeded: bool
    revision: int
    reads: tuple[tuple[StoreEntry, ...], ...] = ()


def area_of(key: str) -> str:
    """Return the area of a key, or that of all keys with a prefix. Empty if there is none."""
    match = _AREA_PATTERN.match(key)
    return match[0] if match else ""


def is_watched_area(prefix: str) -> bool:
    """Return whether this prefix is an area whose changes agents ask for."""
    return _AREA_PATTERN.fullmatch(prefix) is not None and not prefix.endswith(_UNWATCHED_AREAS)


def watched_areas_written(ops: Iterable[Op]) -> list[str]:
    """Return the followed areas in which these operations put a key."""
    written_areas = {area_of(op.key) for op in ops if isinstance(op, Put)}
    return sorted(filter(is_watched_area, written_areas))


class Store(Protocol):
    """One connection to a store. Each thread needs its own: see ``clone``.

    Keys have at most 1024 bytes of UTF-8, values at most 1 MiB. Every call ends within its timeout.
    """

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        """Run one transaction.

        Raises StoreUnavailable if no answer comes in time (the outcome is unknown), StoreRefused if no process
        listens, and StoreProtocolError if the other side is not a store of this package.
        """

    def wait(self, prefixes: tuple[str, ...], *, after_revision: int, timeout_ms: int) -> bool:
        """Wait for a change, after the revision, of a key with one of the prefixes.

        Returns False if there is none in time. Raises the same errors as ``transact``.
        """

    def clone(self) -> Store:
        """Open a second, independent connection to the same store."""

    def close(self) -> None:
        """Close the connection. An unfinished call in another thread raises StoreUnavailable."""


class StoreClient(Store, Protocol):
    """A store, and what an agent needs to know of its connection."""

    def connect_probe(self, *, timeout_ms: int) -> None:
        """Return if the store answers now, else raise the errors of ``transact``."""

    def is_cut_off(self, *, timeout_ms: int) -> bool:
        """Return whether the store may work for others, although it does not answer here: its hosts, or with etcd most
        of them, can not be reached. A host that can be reached but does not answer requests serves no others."""

    def bye(self, *, timeout_ms: int) -> None:
        """Tell the store that this client will not return, and close. Never raises."""

    def clone(self) -> StoreClient:
        """See ``Store``."""

    def local_address(self) -> str | None:
        """Return this host's address on the current connection, or None if there is none."""


class TxnRejected(StoreError):
    """The request breaks a limit of the store and had no effect. Do not repeat it; correct the caller."""


def check_txn(txn: Txn) -> None:
    """Raise TxnRejected if the transaction breaks a limit. All types of store call this, so all accept the same."""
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
    """Raise TxnRejected if the store cannot wait for these prefixes."""
    if not 1 <= len(prefixes) <= MAX_WAIT_PREFIXES:
        raise TxnRejected(f"cannot wait for {len(prefixes)} key prefixes, 1 to {MAX_WAIT_PREFIXES} are allowed")
    for prefix in prefixes:
        _checked_text_size("prefix", prefix, MAX_KEY_BYTES)


def entry_bytes(key: str, value: str) -> int:
    """Return how many bytes of MAX_STORE_BYTES an entry uses."""
    return len(key.encode()) + len(value.encode())


def _op_count(ops: tuple[Op, ...]) -> int:
    """Count the operations, with the marker that etcd's client adds for each area."""
    if 2 * len(ops) <= MAX_TXN_OPS:  # within the limit even if every operation adds a marker
        return len(ops)
    return len(ops) + len(watched_areas_written(ops))


def _checked_branch_size(ops: tuple[Op, ...]) -> int:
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
    try:
        size = len(text.encode())
    except UnicodeEncodeError as error:
        raise TxnRejected(f"{name} {text[:80]!r} is not UTF-8 text: {error.reason}") from error
    if size > max_bytes:
        raise TxnRejected(f"{name} {text[:80]!r}… has {size} bytes, at most {max_bytes} are allowed")
    return size
