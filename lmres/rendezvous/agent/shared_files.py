"""Carry files between agents through the store, for compiler caches and code versions."""

import base64
import zlib

from lmres.rendezvous.protocol.records import FILE_AREAS, RunConfig, RunKeys
from lmres.store.api import Compare, DeletePrefix, Get, Put, Range, StoreClient, StoreEntry, Txn

CHUNK_CHARS = 512 << 10
REQUEST_TIMEOUT_MS = 10_000


def encode(content: bytes) -> str:
    return base64.b64encode(zlib.compress(content, level=1)).decode()


def decode(text: str, max_bytes: int = 0) -> bytes:
    """Reverse ``encode``. Raises ValueError or ``zlib.error`` if the text is damaged or exceeds a nonzero limit."""
    decompressor = zlib.decompressobj()
    content = decompressor.decompress(base64.b64decode(text, validate=True), max_bytes)
    if not decompressor.eof:
        raise ValueError("a file in the store is incomplete or too large")
    return content


class SharedFiles:
    """Reads and writes the keys of one area of a run. Methods raise StoreError.

    Args:
        store: A dedicated store connection, which ``close`` closes.
        keys: The run's keys.
        area: The name of the area, from ``FILE_AREAS``.
    """

    def __init__(self, store: StoreClient, keys: RunKeys, area: str) -> None:
        assert area in FILE_AREAS
        self._store = store
        self._config_key = keys.key(RunConfig)
        self._prefix = f"{keys.base}{area}/"

    def close(self) -> None:
        self._store.close()

    def get(self, name: str) -> StoreEntry | None:
        return self._read(Get(key=self._prefix + name))

    def get_if_newer(self, name: str, revision: int) -> StoreEntry | None:
        """Read a key only if it has changed after ``revision``. No other key may begin with ``name``."""
        return self._read(Range(prefix=self._prefix + name, min_mod_revision=revision + 1))

    def put(self, name: str, value: str, *, if_revision: int | None = None) -> bool:
        """Write a key if it has the given revision and the run's records still exist. Return whether it was written."""
        config = self._read(Get(key=self._config_key))
        if config is None:
            return False
        key = self._prefix + name
        compares = [Compare(key=config.key, mod_revision=config.mod_revision)]
        if if_revision is not None:
            compares.append(Compare(key=key, mod_revision=if_revision))
        txn = Txn(compares=tuple(compares), success=(Put(key=key, value=value),))
        return self._store.transact(txn, timeout_ms=REQUEST_TIMEOUT_MS).succeeded

    def delete_folder(self, name: str) -> None:
        txn = Txn(success=(DeletePrefix(prefix=f"{self._prefix}{name}/"),))
        self._store.transact(txn, timeout_ms=REQUEST_TIMEOUT_MS)

    def upload(self, name: str, encoded: str) -> bool:
        """Write the result of ``encode`` in chunks. Return whether all were written."""
        offsets = range(0, len(encoded), CHUNK_CHARS)
        return all(self.put(f"{name}/{offset}", encoded[offset : offset + CHUNK_CHARS]) for offset in offsets)

    def download(self, name: str, chars: int) -> bytes | None:
        """Return the content of an upload of ``chars`` characters, or None if the upload is incomplete."""
        chunks = []
        for offset in reversed(range(0, chars, CHUNK_CHARS)):
            chunk = self.get(f"{name}/{offset}")
            if chunk is None:
                return None
            chunks.append(chunk.value)
        if not chunks:
            return None
        return decode("".join(reversed(chunks)))

    def _read(self, request: Get | Range) -> StoreEntry | None:
        (entries,) = self._store.transact(Txn(success=(request,)), timeout_ms=REQUEST_TIMEOUT_MS).reads
        return entries[0] if entries else None
