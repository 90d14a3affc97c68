"""Serialize store records to JSON, and deserialize them with strict validation.

A record is a frozen dataclass. It is encoded as one JSON object whose ``record`` field names its type (see ``tag_of``).
Decoding ignores unknown fields, so that newer releases can add fields. A missing required field, a wrong field type or
a wrong record type raises ``RecordError``. Nothing is unpickled or evaluated.

A long record may be compressed. Its JSON object then contains only the type and a ``zlib`` field, which holds the
compressed JSON in base64.
"""

import base64
import functools
import json
import math
import zlib
from dataclasses import fields, is_dataclass
from typing import Any, TypeVar

import msgspec

from lmres.errors import RecordError

T = TypeVar("T")
TYPE_KEY = "record"
_COMPRESSED_KEY = "zlib"
_COMPRESSION_THRESHOLD = 2048
_MAX_DECOMPRESSED_BYTES = 64 << 20


def tag_of(cls: type) -> str:
    """Return the name under which records of this class are stored: its ``TAG`` if it has one, else its name."""
    return str(getattr(cls, "TAG", cls.__name__))


def encode(record: object) -> str:
    """Encode a record as one line of JSON. Keys are sorted to make it deterministic, and unset fields are omitted."""
    assert is_dataclass(record)
    cls: type = type(record)
    body = to_plain(record)
    for name, default in _optional_fields(cls):
        if body[name] == default:
            del body[name]
    assert TYPE_KEY not in body
    body[TYPE_KEY] = tag_of(cls)
    return json.dumps(body, sort_keys=True, separators=(",", ":"), allow_nan=False)


@functools.cache
def _optional_fields(cls: type) -> list[tuple[str, object]]:
    """Return the name and default of each field that defaults to None or an empty tuple."""
    return [(field.name, field.default) for field in fields(cls) if field.default in (None, ())]


def encode_compressed(record: object) -> str:
    """Encode a record, compressing the result if it is long."""
    text = encode(record)
    if len(text) < _COMPRESSION_THRESHOLD:
        return text
    compressed = base64.b64encode(zlib.compress(text.encode())).decode()
    body = {TYPE_KEY: tag_of(type(record)), _COMPRESSED_KEY: compressed}
    return json.dumps(body, separators=(",", ":"))


def decode(cls: type[T], text: str) -> T:
    """Decode a record of type ``cls`` from plain or compressed JSON.

    Raises:
        RecordError: If ``text`` is not a complete, valid record of that type.
    """
    expected = f"expected a {tag_of(cls)} record"
    try:
        body = parse_json(text)
        if isinstance(body, dict) and isinstance(body.get(_COMPRESSED_KEY), str):
            compressed = base64.b64decode(body[_COMPRESSED_KEY], validate=True)
            decompressor = zlib.decompressobj()
            data = decompressor.decompress(compressed, _MAX_DECOMPRESSED_BYTES)
            if not decompressor.eof:
                raise ValueError("the compressed record is truncated or too large")
            body = parse_json(data.decode())
    except (ValueError, RecursionError, zlib.error) as error:
        raise RecordError(f"{expected}, found text that is not JSON: {text[:80]!r}") from error

    if not isinstance(body, dict) or body.get(TYPE_KEY) != tag_of(cls):
        raise RecordError(f"{expected}, found {text[:80]!r}")
    try:
        return msgspec.convert(body, cls)
    except (msgspec.ValidationError, OverflowError, RecursionError) as error:
        raise RecordError(f"{expected}: {error!s:.200}") from error


def to_plain(record: object) -> dict[str, Any]:
    """Return the record as plain JSON values."""
    plain: dict[str, Any] = msgspec.to_builtins(record)
    return plain


def parse_json(text: str) -> Any:
    """Parse JSON that may contain lone surrogates. Raises ``ValueError`` if the text is not JSON."""
    try:
        return msgspec.json.decode(text)
    except (ValueError, msgspec.DecodeError):  # the slower parser also accepts the surrogates of undecodable file names
        return _JSON_DECODER.decode(text)


def _parse_finite(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"{text[:20]} is not a finite number")
    return number


_JSON_DECODER = json.JSONDecoder(parse_float=_parse_finite, parse_constant=_parse_finite)
