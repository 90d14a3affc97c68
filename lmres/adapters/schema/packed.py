"""A record that is stored in compressed form, because it is large and many snapshots carry it unchanged."""

from __future__ import annotations

import base64
import zlib
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec

_T = TypeVar("_T")


@dataclass(frozen=True)
class Packed(Generic[_T]):
    """A copy of a value, as compressed MessagePack in Base64. Unlike JSON, that tells bytes from text."""

    text: str

    @staticmethod
    def of(value: _T) -> Packed[_T]:
        return Packed(base64.b64encode(zlib.compress(msgspec.msgpack.encode(value), 1)).decode())

    def unpack(self, kind: type[_T]) -> _T:
        """Return a new copy of the value. Raises ``MsgspecError`` if it is not of that type."""
        return msgspec.msgpack.decode(zlib.decompress(base64.b64decode(self.text)), type=kind)
