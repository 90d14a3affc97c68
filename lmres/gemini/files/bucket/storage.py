"""The ``Storage`` implementation for URLs.

1. A ``Bucket`` instance caches responses for its own lifetime only. A folder listing also answers the metadata queries
   for all files in that folder.
2. Prefetched calls run concurrently, so a scan takes a few round trips instead of one per file.
3. A small file is not downloaded again as long as the service reports the same version.
4. Once a query has failed despite all retries, the instance fails further queries without sending them.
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
    """Return the cached client for a bucket and a process id.

    A forked process gets a new client. The parent's client stays in the cache, because closing it would wait for a
    thread.
    """
    service = SERVICES.get(root.scheme)
    if service is SERVICES["s3"]:
        return S3Client(root)
    if service is SERVICES["gs"]:
        return GcsClient(root)
    return BucketClient(root)


@functools.lru_cache(_MAX_CACHED_FILES)
def _read_cached(client: BucketClient, path: Url, size: int, version: str) -> bytes:
    """Download a small file, and cache its contents across scans.

    Args:
        client: The client for the file's bucket.
        path: The file.
        size: The size of the file in bytes.
        version: The file's version tag, which only serves as part of the cache key.
    """
    return client.get(path, 0, size) if size else b""


class Bucket:
    """Short-lived, caching access to the files in a bucket. See ``Storage`` for the methods.

    Args:
        place: Any URL in the bucket.
    """

    def __init__(self, place: Url) -> None:
        self._client = get_client(place.root, os.getpid())
        self._responses: dict[tuple[str, Url], Any] = {}
        self._failure: OSError | None = None
        self.is_atomic = self._client.is_object_store
        """Whether a file becomes visible only when it is completely written."""

    def _cached_request(self, operation: str, path: Url, request: Callable[[Url], T]) -> T:
        """Send a request at most once, and afterwards return its cached result or raise its cached error."""
        if (operation, path) not in self._responses:
            if self._failure is not None:
                raise self._failure.with_traceback(None)
            try:
                self._responses[operation, path] = request(path)
            except OSError as error:
                self._responses[operation, path] = error
                # A single object can be unreadable because it is archived.
                affects_one_file = operation == "read" and isinstance(error, PermissionError)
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
        """Do nothing, because only a read reveals whether an object is readable."""

    def read_small(self, path: Url) -> bytes:
        size = self.size(path)
        version = self._entry(path).version
        read = _read_cached if version else _read_cached.__wrapped__
        return self._cached_request("read", path, lambda _: read(self._client, path, size, version))

    def read(self, path: Url, offset: int, into: memoryview, reached: Callable[[int], None] = lambda _: None) -> None:
        """Download a byte range of an object with concurrent range requests.

        Args:
            path: The object to read.
            offset: The position of the first byte in the object.
            into: The destination, whose length is the number of bytes to read.
            reached: Called with the length of the filled prefix of ``into``, by one thread at a time.
        """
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
            with contextlib.suppress(OSError, RecordError):  # the actual call raises the error later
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
        """Test the permissions to list, write, read and delete.

        Listing comes first, because some servers create a missing bucket on a write.
        """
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
