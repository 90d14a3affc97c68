"""The ``Storage`` of a URL.

1. Each answer is remembered for one look at the directory, and no longer. A listing answers for all files in it.
2. Calls that are announced are made at the same time, so a scan takes a few round trips, not one for each file.
3. A small file is not read again while the store names the same version of it.
4. When the store has failed a request in spite of all tries, this look asks it nothing more.
"""

import contextlib
import errno
import functools
import os
import secrets
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from lmres.errors import RecordError
from lmres.gemini.files.bucket.client import BucketClient, BucketEntry, FillCallback
from lmres.gemini.files.bucket.gcs import GcsClient
from lmres.gemini.files.bucket.parallel import run_in_parallel
from lmres.gemini.files.bucket.s3 import S3Client
from lmres.gemini.files.mount import StorageProbeResult
from lmres.gemini.files.storage_path import Url
from lmres.system.storage_url import SERVICES

T = TypeVar("T")
MAX_CONCURRENT_REQUESTS = 16
RANGE_BYTES = 8 << 20
_MAX_CONCURRENT_RANGES = 4
_MAX_CACHED_FILES = 1 << 15


@functools.cache
def get_client(root: Url, pid: int) -> BucketClient:
    """A forked process gets its own. It keeps that of its parent, since closing it would wait for a thread."""
    service = SERVICES.get(root.scheme)
    if service is SERVICES["s3"]:
        return S3Client(root)
    if service is SERVICES["gs"]:
        return GcsClient(root)
    return BucketClient(root)


@functools.lru_cache(_MAX_CACHED_FILES)
def _read_cached(client: BucketClient, path: Url, size: int, version: str) -> bytes:
    return client.get(path, 0, size) if size else b""


class Bucket:
    """One look at the files under a URL. ``place``: any URL in the bucket."""

    def __init__(self, place: Url) -> None:
        self._client = get_client(place.root, os.getpid())
        self._responses: dict[tuple[str, Url], Any] = {}
        self._failure: OSError | None = None
        self.is_atomic = self._client.is_object_store
        """Whether a file appears with all its bytes, or not at all."""

    def _cached_request(self, operation: str, path: Url, request: Callable[[Url], T]) -> T:
        if (operation, path) not in self._responses:
            if self._failure is not None:
                raise self._failure.with_traceback(None)
            try:
                self._responses[operation, path] = request(path)
            except OSError as error:
                self._responses[operation, path] = error
                affects_one_file = operation == "read" and isinstance(error, PermissionError)  # it may be archived
                if not affects_one_file and not isinstance(error, FileNotFoundError):
                    self._failure = error

        response: T = self._responses[operation, path]
        if isinstance(response, OSError):
            raise response.with_traceback(None)
        return response

    def _entry(self, path: Url) -> BucketEntry:
        if ("list", path.parent) not in self._responses:
            return self._cached_request("entry", path, self._client.entry)
        entry = self._cached_request("list", path.parent, self._client.list).get(path.name)
        if entry is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return entry

    def list(self, folder: Url) -> Sequence[Url]:
        return [folder / name for name in sorted(self._cached_request("list", folder, self._client.list))]

    def look(self, path: Url) -> None:
        self._entry(path)

    def size(self, path: Url) -> int:
        size = self._entry(path).size
        if size is None:
            raise RecordError(f"{path.name} is not a regular file")
        return size

    def check_readable(self, path: Url) -> None:
        """Only reading shows that."""

    def read_small(self, path: Url) -> bytes:
        size = self.size(path)
        version = self._entry(path).version
        read = _read_cached if version else _read_cached.__wrapped__
        return self._cached_request("read", path, lambda _: read(self._client, path, size, version))

    def read(self, path: Url, offset: int, into: memoryview, reached: Callable[[int], None] = lambda _: None) -> None:
        lock = threading.Lock()
        received_offsets = set[int]()
        contiguous_bytes = 0

        def read_range(start: int) -> None:
            nonlocal contiguous_bytes
            end = min(start + RANGE_BYTES, len(into))
            data = self._client.get(path, offset + start, offset + end)
            if len(data) != end - start:
                raise RecordError(f"{path.name} is truncated: it has fewer than {offset + len(into)} bytes")
            into[start:end] = data
            with lock:
                received_offsets.add(start)
                while contiguous_bytes in received_offsets:
                    contiguous_bytes += RANGE_BYTES
                reached(min(contiguous_bytes, len(into)))

        starts = range(0, len(into), RANGE_BYTES)
        run_in_parallel(read_range, starts, min(_MAX_CONCURRENT_RANGES, len(starts)))

    def ahead(self, call: Callable[[Url], object], paths: Iterable[Url]) -> None:
        def prefetch(path: Url) -> None:
            with contextlib.suppress(OSError, RecordError):  # the call that was announced raises it
                call(path)

        run_in_parallel(prefetch, paths, MAX_CONCURRENT_REQUESTS)

    def put(self, path: Url, data: bytes = b"") -> None:
        self._responses.clear()
        self._client.put(path, data)

    def upload(self, path: Url, length: int, fill: FillCallback) -> None:
        self._responses.clear()
        self._client.upload(path, length, fill)

    def remove(self, path: Url) -> None:
        self._responses.clear()
        self._client.remove(path)

    def remove_folder(self, folder: Url, first: Callable[[str], bool]) -> None:
        paths = self.list(folder)
        early = [path for path in paths if first(path.name)]
        late = [path for path in paths if not first(path.name)]
        for group in (early[1:], early[:1], late):
            run_in_parallel(self._client.remove, group, MAX_CONCURRENT_REQUESTS)
        self._responses["list", folder] = {}
        self._client.remove_empty(folder)
        if not paths:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(folder))

    def sweep(self, parent: Url) -> Sequence[str]:
        return ()

    def probe(self, directory: Url) -> StorageProbeResult:
        """Try each right that snapshots need. The listing is first, since some servers create a bucket for a write."""
        path = directory / f".probe-{secrets.token_hex(8)}"
        data = secrets.token_bytes(64)
        operation = "list files"
        try:
            self._client.list(path)
            operation = "write a file"
            self.put(path, data)
            try:
                operation = "read a file"
                if self.read_small(path) != data:
                    raise OSError(errno.EIO, "the data read back differs from the data written")
                operation = "remove a file"
            finally:
                self.remove(path)
        except OSError as error:
            return StorageProbeResult(
                problem=f"cannot {operation} in {directory}: {error.strerror or error}", renames=False
            )
        return StorageProbeResult(renames=False)
