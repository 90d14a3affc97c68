"""Send requests to an fsspec file system, with timeouts and with retries after transient failures.

Retries use exponential backoff with jitter, as S3, Google Cloud Storage and Azure all recommend. The backoff is longer
after throttling.
"""

from __future__ import annotations

import contextlib
import errno
import inspect
import logging
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from lmres.gemini.files.bucket.failures import TRANSIENT_KINDS, StoreRefusal, classify_error, translate_error
from lmres.gemini.files.storage_path import Url
from lmres.system.daemon_threads import call_with_timeout
from lmres.system.storage_url import SERVICES, missing_backend_message

if TYPE_CHECKING:
    from fsspec.spec import AbstractFileSystem

T = TypeVar("T")
FillCallback = Callable[[memoryview], None]
"""Fills a buffer with the next bytes of a file. If the data is corrupt, it raises before delivering the end."""

MAX_ATTEMPTS = 5
BACKOFF_S = 0.25
THROTTLED_BACKOFF_S = 1.0
RETRY_WINDOW_S = 30.0
"""The time after which a request is no longer retried. The first retry is exempt from this limit."""
REQUEST_TIMEOUT_S = 60.0
MIN_BYTES_PER_S = 256 << 10
PART_BYTES = 16 << 20
MAX_PARTS = 10_000
ABORT_TIMEOUT_S = 5.0
_RECONNECT_AFTER_S = 10.0
_AZURE_BLOCKS = 4
# The jitter must differ between hosts, and must not advance the program's random number generator.
_jitter = random.SystemRandom()


@dataclass(frozen=True, slots=True)
class BucketEntry:
    """The metadata of a file or folder.

    Attributes:
        size: The size of the file in bytes, or None for a folder.
        version: A tag that changes with the contents, or an empty string if the service provides none.
    """

    size: int | None
    version: str = ""


def part_bytes(length: int) -> int:
    """Return the part size for a multipart upload of ``length`` bytes. It is a multiple of 1 MiB."""
    min_part_mib = -(-length // (MAX_PARTS << 20))  # rounded up
    return max(PART_BYTES, min_part_mib << 20)


def request_timeout_s(length: int = 0) -> float:
    """Return the timeout for a request that transfers ``length`` bytes."""
    return REQUEST_TIMEOUT_S + length / MIN_BYTES_PER_S


class BucketClient:
    """A thread-safe client for one bucket or server. Its methods raise the errors of ``translate_error``."""

    reports_http_status = False
    """Whether every error from the service carries an HTTP status."""

    def __init__(self, root: Url) -> None:
        self.root = root
        self._service = SERVICES.get(root.scheme)
        self.is_object_store = self._service is not None
        """Whether the service has no real folders, and creates objects atomically."""
        self._is_azure = self._service is not None and self._service.extra == "azure"
        self._lock = threading.Lock()
        self._fs: AbstractFileSystem | None = None
        self._connected_at_s = 0.0

    def options(self, configured: dict[str, object]) -> dict[str, object]:
        """Return the keyword arguments for the fsspec backend, given those from the user's fsspec configuration."""
        timeouts: dict[str, object] = {"connection_timeout": 10, "read_timeout": int(REQUEST_TIMEOUT_S)}
        if not self._is_azure:
            return {}
        return {**timeouts, "max_concurrency": _AZURE_BLOCKS, **configured}

    def _key(self, url: Url) -> str:
        """Return a URL's object key within the bucket."""
        return str(url)[len(str(self.root)) + 1 :]

    def _connect(self) -> AbstractFileSystem:
        import fsspec

        configured = {}
        if self._service is not None:
            # Without a handler, Python would print the backend's errors, including their signed URLs.
            logging.getLogger(self._service.package).addHandler(logging.NullHandler())
            configured = fsspec.config.conf.get(self._service.section, {})
        options = self.options(configured)
        fs, _ = fsspec.url_to_fs(f"{self.root}/", **options, use_listings_cache=False, skip_instance_cache=True)
        return fs

    def request(self, url: Url, call: Callable[[AbstractFileSystem], T], *, max_attempts: int | None = None) -> T:
        """Run an operation on the file system, connecting if needed and retrying transient failures.

        Args:
            url: The target of the operation, for error messages.
            call: The operation, which must enforce its own timeout.
            max_attempts: Overrides ``MAX_ATTEMPTS``.
        """
        deadline_s = time.monotonic() + RETRY_WINDOW_S
        attempts = 0
        while True:
            fs = None
            try:
                with self._lock:
                    if self._fs is None:
                        connected = call_with_timeout(REQUEST_TIMEOUT_S, self._connect)
                        self._connected_at_s = time.monotonic()
                        self._fs = connected
                    fs = self._fs
                return call(fs)
            except ImportError as error:
                problem = (
                    missing_backend_message(str(url)) or f"failed to import a package for {url.scheme}:// URLs: {error}"
                )
                raise StoreRefusal(errno.EACCES, problem) from None
            except Exception as error:
                kind = classify_error(error, may_be_absent=fs is not None and not self.reports_http_status)
                last_error = translate_error(kind, error, url)

            # Backends cache the first credentials that they find, and some never reconnect, so drop a stale one.
            is_stale = kind == "refused" or (kind in TRANSIENT_KINDS and not self.is_object_store)
            if kind == "no login" or (is_stale and time.monotonic() > self._connected_at_s + _RECONNECT_AFTER_S):
                self._fs = None

            attempts += 1
            is_out_of_time = attempts > 1 and time.monotonic() > deadline_s
            if kind not in TRANSIENT_KINDS or attempts >= (max_attempts or MAX_ATTEMPTS) or is_out_of_time:
                raise last_error
            backoff_s = THROTTLED_BACKOFF_S if kind == "throttled" else BACKOFF_S
            time.sleep(_jitter.uniform(0, backoff_s) * 2 ** (attempts - 1))

    def _call(self, method: str, url: Url, *arguments: object, length: int = 0, **options: object) -> Any:
        """Call an fsspec method on a URL, with retries and a timeout that allows for ``length`` bytes."""

        def call(fs: AbstractFileSystem) -> object:
            operation = partial(getattr(fs, method), fs._strip_protocol(str(url)), *arguments, **options)
            # fsspec can cancel an asynchronous method itself.
            if inspect.iscoroutinefunction(getattr(operation.func, "__wrapped__", None)):
                return operation(timeout=request_timeout_s(length))
            return call_with_timeout(request_timeout_s(length), operation)

        return self.request(url, call)

    def list(self, folder: Url) -> dict[str, BucketEntry]:
        """Return all entries of a folder, and none if it does not exist."""
        try:
            listing = self._call("ls", folder, detail=True)
        except FileNotFoundError:
            try:
                if self.is_object_store:
                    self._call("info", self.root)
            except FileNotFoundError as error:
                raise translate_error("no bucket", error, self.root) from None
            except PermissionError:
                pass  # permission to use objects does not imply permission to inspect their bucket
            return {}

        folder_path = self.request(folder, lambda fs: fs._strip_protocol(str(folder))).strip("/")
        names = ((info["name"].strip("/"), info) for info in listing)
        return {name.rpartition("/")[2]: _parse_entry(info) for name, info in names if name != folder_path}

    def entry(self, url: Url) -> BucketEntry:
        return _parse_entry(self._call("info", url))

    def get(self, url: Url, start: int, end: int) -> bytes:
        data: bytes = self._call("cat_file", url, start=start, end=end, length=end - start)
        return data

    def put(self, url: Url, data: bytes) -> None:
        self._make_parent(url)
        self._call("pipe_file", url, data, length=len(data))

    def upload(self, url: Url, length: int, fill: FillCallback) -> None:
        """Upload ``length`` bytes from ``fill``. In an object store, a failure leaves the object unchanged."""
        size = part_bytes(length)
        if length <= size:
            data = bytearray(length)
            fill(memoryview(data))
            self.put(url, bytes(data))
        else:
            self.upload_parts(url, length, size, fill)

    def upload_parts(self, url: Url, length: int, part_size: int, fill: FillCallback) -> None:
        """Upload a large file sequentially, through the backend's file object.

        Retries are left to the backend, because only it knows which bytes have arrived.

        Args:
            url: The destination.
            length: The size of the file in bytes.
            part_size: The size of each uploaded part in bytes.
            fill: Supplies the contents.
        """

        def request_once(call: Callable[[AbstractFileSystem], T], custom_timeout_s: float = 0) -> T:
            result: T = self.request(
                url,
                lambda fs: call_with_timeout(custom_timeout_s or request_timeout_s(chunk_bytes), partial(call, fs)),
                max_attempts=1,
            )
            return result

        chunk_bytes = part_size
        if self._is_azure:
            chunk_bytes *= _AZURE_BLOCKS

        self._make_parent(url)
        file = request_once(lambda fs: fs.open(str(url), "wb", block_size=part_size))
        try:
            buffer = memoryview(bytearray(min(chunk_bytes, length)))
            for start in range(0, length, chunk_bytes):
                fill(buffer[: length - start])
                request_once(lambda _: file.write(buffer[: length - start]))  # noqa: B023  (it is called at once)
            request_once(lambda _: file.close())
        except BaseException:
            if self.is_object_store:
                file.closed = True  # otherwise garbage collection would commit the truncated object
            with contextlib.suppress(OSError):  # do not mask the original error
                request_once(lambda _: file.discard() if self.is_object_store else file.close(), ABORT_TIMEOUT_S)
            raise

    def _make_parent(self, url: Url) -> None:
        if not self.is_object_store:  # in an object store, ``makedirs`` would create the bucket
            self._call("makedirs", url.parent, exist_ok=True)

    def remove(self, url: Url) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._call("rm_file", url)

    def remove_empty(self, folder: Url) -> None:
        """Try to delete an empty folder. Errors are ignored, because a writer may have added files again."""

        def remove(fs: AbstractFileSystem) -> None:
            if self._service is None:
                fs.rmdir(str(folder))
            else:
                # Hierarchical GCS buckets keep empty folders, and flat buckets reject this request. The ``rmdir`` of
                # older gcsfs versions cannot delete such folders.
                fs.call("DELETE", "b/{}/folders/{}", self.root.name, f"{self._key(folder)}/")

        if self._service is None or self._service.extra == "gcs":
            with contextlib.suppress(OSError):
                self.request(
                    folder, lambda fs: call_with_timeout(REQUEST_TIMEOUT_S, partial(remove, fs)), max_attempts=1
                )


def _parse_entry(info: dict[str, Any]) -> BucketEntry:
    version = info.get("generation") or info.get("etag") or info.get("ETag") or ""
    return BucketEntry(info["size"] if info["type"] == "file" else None, str(version))
