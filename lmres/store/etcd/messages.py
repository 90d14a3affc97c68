"""Encode requests for etcd's JSON gateway, decode its replies, and map its errors to exceptions.

The gateway uses protobuf's JSON mapping: bytes are base64, integers may be strings, and fields with default values are
omitted. Replies are not trusted, so msgspec validates each field.

Source: etcd documentation, "Why gRPC gateway"; ``rpc.proto`` and ``rpctypes/error.go`` of etcd 3.4 to 3.6.
"""

from collections.abc import Container
from typing import TypeVar

import msgspec

from lmres.errors import StoreDenied, StoreError, StoreProtocolError, StoreUnavailable
from lmres.store.api import Delete, DeletePrefix, Get, Op, Put, Range, StoreEntry, Txn, TxnRejected
from lmres.store.etcd.members import ClusterMember

T = TypeVar("T")

_GRPC_INVALID_ARGUMENT = 3
_GRPC_PERMISSION_DENIED = 7


# The client handles these errors itself. If one recurs immediately, callers see it as an ordinary outage.


class KeyMissing(StoreUnavailable):
    """A put was to keep the lease of a key that does not exist. The request had no effect."""


class LeaseMissing(StoreUnavailable):
    """The lease of the run has expired or was never granted. The request had no effect."""


class AlreadyExists(StoreUnavailable):
    """Another agent has already created the lease or the member."""


class TokenExpired(StoreUnavailable):
    """The client's auth token is invalid or has expired. The request had no effect."""


class AuthDisabled(StoreUnavailable):
    """The client tried to log in, but the cluster has authentication disabled."""


class LoginNeeded(StoreDenied):
    """The cluster requires authentication. The request had no effect."""


class Header(msgspec.Struct):
    """etcd's response header: the store's revision, and the ids of the cluster and member that replied."""

    revision: int = 0
    cluster_id: str = ""
    member_id: int = 0


class _KeyValue(msgspec.Struct):
    key: bytes = b""
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0


class RangeReply(msgspec.Struct):
    """The reply to a range request."""

    header: Header = msgspec.field(default_factory=Header)
    kvs: list[_KeyValue] = []


class _OpReply(msgspec.Struct):
    response_range: RangeReply | None = None


class TxnReply(msgspec.Struct):
    """The reply to a transaction, with one response for each operation that ran."""

    header: Header
    succeeded: bool = False
    responses: list[_OpReply] = []


class LoginReply(msgspec.Struct):
    """The reply to an authentication request."""

    token: str


class LeaseReply(msgspec.Struct):
    """The result of granting or renewing a lease. ``ttl`` is the remaining seconds, or 0 if there is no such lease."""

    ttl: int = msgspec.field(name="TTL", default=0)


class KeepAliveReply(msgspec.Struct):
    """The reply to a lease renewal."""

    result: LeaseReply


class _Event(msgspec.Struct):
    kv: _KeyValue


class _WatchResult(msgspec.Struct):
    header: Header = msgspec.field(default_factory=Header)
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""
    events: list[_Event] = []


class _WatchReply(msgspec.Struct):
    result: _WatchResult | None = None


class MembersReply(msgspec.Struct):
    """The reply to a request that lists, adds or removes members."""

    header: Header
    members: tuple[ClusterMember, ...] = ()


class _ErrorReply(msgspec.Struct):
    """The reply to a failed request. Older etcd versions put the text in ``error``, and newer ones in ``message``."""

    code: int
    message: str = ""
    error: str = ""


# -- requests ---------------------------------------------------------------------------------------------------------


def txn_request(txn: Txn, *, prefix: str, lease: int, attached: Container[str] = ()) -> bytes:
    """Encode a transaction.

    Args:
        txn: The transaction.
        prefix: Prepended to each key.
        lease: The lease to which the written keys are attached.
        attached: The keys that keep their lease instead. A put of one that does not exist fails with KeyMissing.
    """
    compares = [
        {
            "key": (prefix + compare.key).encode(),
            "target": "MOD",
            "result": "EQUAL",
            "mod_revision": compare.mod_revision,
        }
        for compare in txn.compares
    ]
    success = [_encode_op(op, prefix, lease, attached) for op in txn.success]
    failure = [_encode_op(op, prefix, lease, attached) for op in txn.failure]
    return msgspec.json.encode({"compare": compares, "success": success, "failure": failure})


def watch_request(prefixes: tuple[str, ...], *, first_revision: int) -> bytes:
    """Encode a request that watches all of the prefixes in one stream, starting at ``first_revision``."""
    requests = [{"create_request": {**_prefix_range(prefix), "start_revision": first_revision}} for prefix in prefixes]
    return b"\n".join(map(msgspec.json.encode, requests))


def range_request(op: Range, *, prefix: str, revision: int) -> bytes:
    """Encode a request that reads a range as of the given revision."""
    request = _encode_op(op, prefix, lease=0)["request_range"]
    return msgspec.json.encode({**request, "revision": revision})


def member_read_request(key: str) -> bytes:
    """Encode a read that one member answers by itself, even if it has no majority."""
    return msgspec.json.encode({"key": key.encode(), "serializable": True})


def newest_key_request(prefix: str) -> bytes:
    """Encode a range request for the most recently modified key with the prefix."""
    options = {"limit": 1, "sort_target": "MOD", "sort_order": "DESCEND", "keys_only": True}
    return msgspec.json.encode({**_prefix_range(prefix), **options})


def _encode_op(op: Op, prefix: str, lease: int, attached: Container[str] = ()) -> dict[str, dict[str, object]]:
    match op:
        case Put():
            attachment = {"ignore_lease": True} if op.key in attached else {"lease": lease}
            return {"request_put": {"key": (prefix + op.key).encode(), "value": op.value.encode(), **attachment}}
        case Delete():
            return {"request_delete_range": {"key": (prefix + op.key).encode()}}
        case DeletePrefix():
            return {"request_delete_range": _prefix_range(prefix + op.prefix)}
        case Range():
            return {"request_range": {**_prefix_range(prefix + op.prefix), "min_mod_revision": op.min_mod_revision}}
        case Get():
            return {"request_range": {"key": (prefix + op.key).encode()}}


def _prefix_range(prefix: str) -> dict[str, object]:
    """Return etcd's key range for a prefix. Incrementing the last byte is safe, because UTF-8 never contains 0xFF."""
    range_start = prefix.encode()
    if not range_start:
        return {"key": b"\0", "range_end": b"\0"}  # all keys
    range_end = range_start[:-1] + bytes([range_start[-1] + 1])
    return {"key": range_start, "range_end": range_end}


# -- replies ----------------------------------------------------------------------------------------------------------


def decode(body: bytes, reply_type: type[T]) -> T:
    """Decode a response body as ``reply_type``. Raises StoreProtocolError if the body is invalid."""
    try:
        return msgspec.json.decode(body, type=reply_type, strict=False)  # integers arrive as strings
    except (ValueError, RecursionError) as error:
        raise StoreProtocolError(f"the reply {body[:60]!r} is not a valid etcd response: {error!s:.200}") from error


def decode_entries(kvs: list[_KeyValue], prefix: str) -> tuple[StoreEntry, ...]:
    """Convert etcd key-value pairs to store entries, stripping ``prefix`` from the keys.

    Invalid UTF-8 can only come from other programs. It is decoded with replacement characters, and readers then ignore
    the entry as an invalid record.
    """
    prefix_length = len(prefix.encode())
    return tuple(
        StoreEntry(
            key=kv.key[prefix_length:].decode(errors="replace"),
            value=kv.value.decode(errors="replace"),
            create_revision=kv.create_revision,
            mod_revision=kv.mod_revision,
        )
        for kv in kvs
    )


def decode_watch_result(line: bytes) -> _WatchResult | None:
    """Decode one line of a watch stream. Return None if the requested revisions were compacted.

    Raises:
        StoreUnavailable: If etcd closed or canceled the watch.
    """
    response = decode(line, _WatchReply).result
    if response is None:
        raise StoreUnavailable(f"etcd closed the watch: {line[:200].decode(errors='replace')}")
    if response.compact_revision:
        return None
    if "permission" in response.cancel_reason or "token" in response.cancel_reason:
        raise TokenExpired(response.cancel_reason)
    if response.canceled:
        raise StoreUnavailable(f"etcd canceled the watch: {response.cancel_reason or 'no reason given'}")
    return response


def check_status(status: int, body: bytes) -> None:
    """Raise the StoreError that matches an error response. After a plain StoreUnavailable, the outcome is unknown."""
    if status == 200:
        return

    try:
        failure = msgspec.json.decode(body, type=_ErrorReply)
    except ValueError:
        raise _unexpected_response_error(status, body) from None

    message = (failure.message or failure.error).removeprefix("etcdserver: ")
    if "invalid auth token" in message or "revision of auth store is old" in message:
        raise TokenExpired(message)
    if "authentication is not enabled" in message:
        raise AuthDisabled(message)
    if "key not found" in message:
        raise KeyMissing(message)
    if "lease not found" in message:
        raise LeaseMissing(message)
    if "already exists" in message:
        raise AlreadyExists(message)
    if "user name is empty" in message:
        raise LoginNeeded("authentication is required: set etcd_user and etcd_password_file")
    if "authentication failed" in message:
        raise StoreDenied("authentication failed: check etcd_user and etcd_password_file")
    if failure.code == _GRPC_PERMISSION_DENIED:
        raise StoreDenied(f"{message} for the keys below etcd_prefix: check etcd_user and etcd_password_file")
    if "space exceeded" in message:
        raise StoreUnavailable(
            f"etcd has no space left ({message}): compact and defragment it, or raise its --quota-backend-bytes; then"
            " run: etcdctl alarm disarm"
        )
    if failure.code == _GRPC_INVALID_ARGUMENT or "larger than max" in message:
        raise TxnRejected(f"etcd rejected the request: {message}")
    raise StoreUnavailable(f"etcd is currently unavailable: {message}")


def _unexpected_response_error(status: int, body: bytes) -> StoreError:
    """Build the exception for an error response whose body is not an etcd JSON error."""
    if b"CommonName" in body:  # the gateway cannot forward a certificate's identity, so etcd rejects the request
        return StoreDenied(
            "with authentication enabled, etcd's JSON gateway rejects client certificates that have a common name "
            "(CN): set etcd_cert to a certificate without a common name"
        )
    if status in (404, 501):
        return StoreProtocolError(
            "the server has no etcd v3 API at /v3: etcd 3.4 or newer is needed, with its gRPC gateway enabled"
        )
    return StoreProtocolError(
        f"unexpected response (HTTP status {status}: {body[:60]!r}); another service probably uses this port"
    )
