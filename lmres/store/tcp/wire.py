"""The messages on a store connection, after the handshake (``lmres.system.handshake``). Each frame is one JSON object.

::

    client                                server
    hello {client_id, role}           ──▶
                                      ◀── welcome {store_id}
    {id, op, …}                       ──▶
                                      ◀── {id, ok} or {id, rejected}

Rules:

1. A connection handles one request at a time. The reply has the request's id.
2. Received data is not trusted: msgspec checks each field. Invalid data raises RecordError.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypeAlias, TypeVar

import msgspec

from lmres.errors import RecordError
from lmres.store.api import Txn, TxnResult
from lmres.system.framing import frame

MAX_FRAME_BYTES = 32 << 20
MAX_HELLO_BYTES = 4096

Role: TypeAlias = Literal["agent", "observer"]
NonNegativeInt: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_T = TypeVar("_T")


class _StoreMessage(msgspec.Struct, tag_field="op"):
    pass


class StoreHello(_StoreMessage, kw_only=True, tag="hello"):
    client_id: Annotated[str, msgspec.Meta(min_length=1, max_length=512)]
    role: Role


class StoreWelcome(_StoreMessage, kw_only=True, tag="welcome"):
    store_id: str


class _StoreRequest(_StoreMessage):
    """``id``: set by the client when it sends the request."""

    id: NonNegativeInt = 0


class TxnRequest(_StoreRequest, kw_only=True, tag="txn"):
    txn: Txn


class WaitRequest(_StoreRequest, kw_only=True, tag="wait"):
    prefixes: tuple[str, ...]
    after_revision: NonNegativeInt = msgspec.field(name="after")
    timeout_ms: NonNegativeInt = 0


class ByeRequest(_StoreRequest, tag="bye"):
    pass


class PingRequest(_StoreRequest, tag="ping"):
    pass


Request: TypeAlias = TxnRequest | WaitRequest | ByeRequest | PingRequest


class Reply(msgspec.Struct, kw_only=True, omit_defaults=True):
    """``ok``: the result. ``rejected``: which limit the request breaks."""

    id: NonNegativeInt
    ok: TxnResult | bool | None = None
    rejected: str | None = None


def encode_frame(message: object) -> bytes:
    """Return the frame of a message. Callers with large messages must compare its length with MAX_FRAME_BYTES."""
    return frame(msgspec.json.encode(message))


def decode_body(body: bytes | bytearray, message_type: type[_T] | Any) -> _T:
    """Return the message in a frame. ``kind``: the class or union that is expected. Raises RecordError."""
    try:
        message: _T = msgspec.json.decode(body, type=message_type)
    except (ValueError, RecursionError) as error:
        raise RecordError(f"frame {bytes(body[:40])!r} is not valid: {error!s:.200}") from error
    return message
