"""The wire protocol of the TCP store.

After the handshake (``lmres.system.handshake``), each frame holds one JSON object. If the run has a secret, the
object is encrypted (``lmres.system.encryption``)::

    client                                server
    hello {client_id, role, …}        ──▶
                                      ◀── welcome {store_id, …}
    {id, op, …}                       ──▶
                                      ◀── {id, ok} or {id, rejected}

Instead of the handshake, an agent may ask for the run's secret (see ``admission``), which a key exchange hides::

    LMRES-ASK PUBLIC_KEY              ──▶
                                      ◀── +PUBLIC_KEY SEALED_SECRET or -REFUSAL

Rules:

1. A connection handles one request at a time. The reply has the request's id.
2. Received data is not trusted: msgspec checks each field. Invalid data raises RecordError.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypeAlias, TypeVar

import msgspec

from lmres.errors import RecordError
from lmres.store.api import Txn, TxnResult
from lmres.store.tcp.admission import Demand
from lmres.system.auth import MAX_SECRET_BYTES, MIN_SECRET_BYTES, Secret
from lmres.system.encryption import PUBLIC_KEY_BYTES, TAG_BYTES, KeyExchange, SessionCipher, seal, unseal
from lmres.system.framing import frame

MAX_FRAME_BYTES = 32 << 20
MAX_BODY_BYTES = MAX_FRAME_BYTES - TAG_BYTES
MAX_HELLO_BYTES = 4096
MAX_HELLO_ADDRESSES = 64
ASK = b"LMRES-ASK "
GRANTED = b"+"
REFUSED = b"-"

Role: TypeAlias = Literal["agent", "observer"]
NonNegativeInt: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_T = TypeVar("_T")


class _StoreMessage(msgspec.Struct, tag_field="op"):
    pass


class StoreHello(_StoreMessage, kw_only=True, tag="hello"):
    """The client's first message, which identifies the client, its role, and the addresses of an agent's host."""

    client_id: Annotated[str, msgspec.Meta(min_length=1, max_length=512)]
    role: Role
    addresses: tuple[str, ...] = ()


class StoreWelcome(_StoreMessage, kw_only=True, tag="welcome"):
    """The server's reply to a hello.

    Attributes:
        store_id: A random value, by which clients detect that the server was replaced.
        run_secret: The secret that the store hands out for its run, if any.
    """

    store_id: str
    run_secret: bytes | None = None


class _StoreRequest(_StoreMessage):
    """The base class of requests. The client assigns ``id`` when it sends the request."""

    id: NonNegativeInt = 0


class TxnRequest(_StoreRequest, kw_only=True, omit_defaults=True, tag="txn"):
    """A request to run a transaction. The first decider adds the run's ``demand`` for hosts."""

    txn: Txn
    demand: Demand | None = None


class WaitRequest(_StoreRequest, kw_only=True, tag="wait"):
    """A request to wait until a key with one of the prefixes has changed after ``after_revision``."""

    prefixes: tuple[str, ...]
    after_revision: NonNegativeInt = msgspec.field(name="after")
    timeout_ms: NonNegativeInt = 0


class ByeRequest(_StoreRequest, tag="bye"):
    """A notification that the client will not reconnect."""

    pass


class PingRequest(_StoreRequest, tag="ping"):
    """A request that only checks whether the server responds."""

    pass


class HandOverRequest(_StoreRequest, kw_only=True, tag="hand_over"):
    """A request to replace the run's secret by that of a run which has outlived its store (see ``following``)."""

    secret: Annotated[bytes, msgspec.Meta(min_length=MIN_SECRET_BYTES, max_length=MAX_SECRET_BYTES)]
    first_guest: Annotated[str, msgspec.Meta(max_length=64)] | None


Request: TypeAlias = TxnRequest | WaitRequest | ByeRequest | PingRequest | HandOverRequest


class Reply(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The server's reply to a request.

    Attributes:
        id: The id of the request.
        ok: The result, unless the request was rejected.
        rejected: A description of the limit that the request exceeded, if any.
        first_guest: ``Admission.first_guest``. So no client reads a stranger's record before it knows of the stranger.
    """

    id: NonNegativeInt
    ok: TxnResult | bool | None = None
    rejected: str | None = None
    first_guest: str | None = None


def encode_body(message: object) -> bytes:
    """Encode a message. If it may be large, the caller must check its size against ``MAX_BODY_BYTES``."""
    return msgspec.json.encode(message)


def encode_frame(body: bytes, cipher: SessionCipher) -> bytes:
    """Return the frame for the next message of a connection. The caller must send it."""
    return frame(cipher.encrypt(body))


def encode_grant(secret: Secret, request: bytes) -> bytes:
    """Return the reply that gives the secret to the sender of a request. Raises RecordError if that is invalid."""
    exchange = KeyExchange()
    common_secret = exchange.common_secret(request.removeprefix(ASK))
    return GRANTED + exchange.public_key + seal(common_secret, secret.key, context=GRANTED)


def decode_grant(reply: bytes, exchange: KeyExchange) -> Secret:
    """Return the secret in a reply of ``encode_grant``. Raises RecordError if the reply is invalid."""
    data = reply.removeprefix(GRANTED)
    common_secret = exchange.common_secret(data[:PUBLIC_KEY_BYTES])
    return Secret(unseal(common_secret, data[PUBLIC_KEY_BYTES:], context=GRANTED))


def decode_body(body: bytes | bytearray, message_type: type[_T] | Any) -> _T:
    """Decode a frame's body as ``message_type``, a class or union. Raises RecordError if the body is invalid."""
    try:
        message: _T = msgspec.json.decode(body, type=message_type)
    except (ValueError, RecursionError) as error:
        raise RecordError(f"frame {bytes(body[:40])!r} is not valid: {error!s:.200}") from error
    return message
